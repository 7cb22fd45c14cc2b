"""Handlers for current usage, its history, and Prometheus."""

from __future__ import annotations

import asyncio

from starlette.responses import Response

from controller.model.endpoints.metrics import GET_APP_METRICS, GET_NODE_METRICS, GET_USAGE, SCRAPE_METRICS
from controller.model.metrics import DEFAULT_RANGE, ClusterUsage, MetricSeries
from controller.model.permissions import Permission
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.cluster_status import current_problems
from controller.server.metrics.service import merge
from hostd.types.stats import NODE_SERIES

endpoints = EndpointGroup()


@endpoints.add(GET_APP_METRICS)
async def get_app_metrics(request: ApiRequest[None]) -> MetricSeries:
    """Get the history of an app's traffic, CPU and memory, with its deployments."""
    return await request.backend.metrics.app_series(request.app, request.http.query.get("range", DEFAULT_RANGE))


@endpoints.add(GET_NODE_METRICS)
async def get_node_metrics(request: ApiRequest[None]) -> MetricSeries:
    """Get the history of a node's traffic, CPU and memory."""
    range_name = request.http.query.get("range", DEFAULT_RANGE)
    return await request.backend.metrics.node_series(request.http.path["node"], range_name)


@endpoints.add(GET_USAGE)
async def get_usage(request: ApiRequest[None]) -> ClusterUsage:
    """Get the current traffic, CPU and memory of the apps and nodes that the caller can see."""
    snapshot = await request.backend.metrics.snapshot()
    can_read_all = request.can(Permission.APP_READ, None)
    app_ids = {app.id for app in snapshot.apps if can_read_all or request.can(Permission.APP_READ, app)}
    reports = snapshot.reports if request.can(Permission.NODE_READ, None) else {}
    return ClusterUsage(
        apps={id: usage for id, usage in snapshot.app_usage.items() if id in app_ids},
        nodes={id: usage for id, report in reports.items() if (usage := merge([report.latest.get(NODE_SERIES)]))},
        missing_nodes=snapshot.missing_nodes,
    )


@endpoints.add(SCRAPE_METRICS)
async def scrape_metrics(request: ApiRequest[None]) -> Response:
    """Get Prometheus metrics of the apps and nodes that the caller can see."""
    # Only a scraped controller loads prometheus_client.
    from controller.server.metrics.prometheus import ClusterCollector, controller_task_metrics

    snapshot = await request.backend.metrics.snapshot()
    collector = ClusterCollector(
        snapshot=snapshot,
        apps=[app for app in snapshot.apps if request.can(Permission.APP_READ, app)],
        jobs=list(request.backend.hosts.fleet.jobs.values()),
        problems=await current_problems(request.backend.store, request.backend.failing_tasks()),
        tasks=controller_task_metrics(request.backend.health, request.backend.controller_id),
        includes_nodes=request.can(Permission.NODE_READ, None),
    )
    return Response(await asyncio.to_thread(collector.render), media_type="text/plain; version=0.0.4")
