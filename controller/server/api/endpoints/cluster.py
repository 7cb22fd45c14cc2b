"""Handlers that describe the cluster."""

from __future__ import annotations

from controller import tables
from controller.model.cluster import ClusterInfo, DashboardInfo, ProductionReadiness
from controller.model.endpoints.cluster import GET_CLUSTER, GET_DASHBOARD, GET_READINESS
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.readiness import production_readiness
from controller.state.dashboard import dashboard_origins
from controller.state.domains import external_address
from discovery.wire.version import VERSION
from hostd.client import NodeRecords

_GIT_HOST_KEY_STEP = "gitreceive-key"
"""The store key under which the bootstrap step `gitreceive-key` saves git-receive's SSH host key."""

endpoints = EndpointGroup()


@endpoints.add(GET_CLUSTER)
async def get_cluster(request: ApiRequest[None]) -> ClusterInfo:
    """Get the version, domain and addresses of the cluster."""
    backend = request.backend
    nodes = await NodeRecords(backend.store.raw).list()
    outputs = await tables.BOOTSTRAP_OUTPUTS.list(backend.store.raw, _GIT_HOST_KEY_STEP)
    host_key = outputs.readable.get(_GIT_HOST_KEY_STEP)
    return ClusterInfo(
        version=VERSION,
        domain=(await backend.provisioner.edge_settings()).domain,
        git_address=backend.git_address,
        host_count=len(backend.hosts.by_id) + len(backend.hosts.down_nodes()),
        member_count=len(nodes),
        addresses=tuple(external_address(node) for node in nodes),
        git_host_keys=tuple(host_key["public_key"].splitlines()) if host_key else (),
    )


@endpoints.add(GET_READINESS)
async def get_readiness(request: ApiRequest[None]) -> ProductionReadiness:
    """Check whether the cluster has a domain, HTTPS, a recovery kit and an alert channel."""
    return await production_readiness(request.backend.store.raw)


@endpoints.add(GET_DASHBOARD)
async def get_dashboard(request: ApiRequest[None]) -> DashboardInfo:
    """Get the origins at which the dashboard is served."""
    return DashboardInfo(origins=await dashboard_origins(request.backend.store, request.http.query.get("address", "")))
