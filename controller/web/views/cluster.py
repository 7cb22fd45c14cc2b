"""The cluster's nodes, their jobs and problems, draining, and adding a node."""

from __future__ import annotations

from collections import Counter

from starlette.responses import Response

from controller.model.endpoints.alerts import LIST_PROBLEMS
from controller.model.endpoints.nodes import CREATE_JOIN_TOKEN, DRAIN_NODE, LIST_NODES, UNDRAIN_NODE
from controller.model.permissions import Permission
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import NotFound

pages = PageGroup()


@pages.add("GET", "/cluster", Permission.NODE_READ)
async def show_cluster(request: PageRequest) -> Response:
    listing = await request.api.send(LIST_NODES())
    placement: dict[tuple[str, str], Counter[str]] = {}
    for node in listing.nodes:
        for job in node.jobs:
            placement.setdefault((job.app, job.type), Counter())[node.id] += 1
    problems = await request.api.send(LIST_PROBLEMS())
    return request.render("cluster/index.html", listing=listing, placement=sorted(placement.items()), problems=problems)


@pages.add("GET", "/cluster/nodes/{node}", Permission.NODE_READ)
async def show_node(request: PageRequest) -> Response:
    node_id, listing = request.http.path["node"], await request.api.send(LIST_NODES())
    node = next((node for node in listing.nodes if node.id == node_id), None)
    if node is None:
        raise NotFound(f"node {node_id[:80]!r} not found", hint="the Cluster page lists the nodes")
    problems = [item for item in await request.api.send(LIST_PROBLEMS()) if item.node == node_id]
    memory_bytes = (node.usage.job_memory_bytes if node.usage else None) or {}
    jobs = sorted(node.jobs, key=lambda job: -memory_bytes.get(job.id, 0))
    return request.render("cluster/node.html", node=node, jobs=jobs, problems=problems)


@pages.add("POST", "/cluster/nodes/{node}/drain", Permission.NODE_DRAIN)
async def drain_node(request: PageRequest) -> Response:
    node_id = request.http.path["node"]
    await request.api.send(DRAIN_NODE(node_id))
    return request.redirect(fill_path("/cluster/nodes/{}", node_id), f"{node_id} is draining.")


@pages.add("POST", "/cluster/nodes/{node}/undrain", Permission.NODE_DRAIN)
async def undrain_node(request: PageRequest) -> Response:
    node_id = request.http.path["node"]
    await request.api.send(UNDRAIN_NODE(node_id))
    return request.redirect(fill_path("/cluster/nodes/{}", node_id), f"{node_id} is no longer draining.")


@pages.add("POST", "/cluster/join", Permission.NODE_JOIN)
async def create_join_command(request: PageRequest) -> Response:
    return request.render("cluster/join.html", join=await request.api.send(CREATE_JOIN_TOKEN()))
