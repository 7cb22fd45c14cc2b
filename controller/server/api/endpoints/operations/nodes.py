"""Handlers that list, drain and add nodes."""

from __future__ import annotations

from controller.model.alerts import JoinCommand, NodeList
from controller.model.endpoints.nodes import CREATE_JOIN_TOKEN, DRAIN_NODE, LIST_NODES, UNDRAIN_NODE
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.server.cluster_status import describe_nodes, set_draining
from controller.state.fleet.hosts import reachable_host
from discovery.wire.errors import Conflict

JOIN_TOKEN_TTL_S = 30 * 60
"""The token must still be valid after the new machine has installed its packages."""

endpoints = EndpointGroup()


@endpoints.add(LIST_NODES)
async def list_nodes(request: ApiRequest[None]) -> NodeList:
    """List the nodes with their conditions and jobs."""
    return await describe_nodes(request.backend.store, request.backend.hosts)


@endpoints.add(DRAIN_NODE)
async def drain_node(request: ApiRequest[None]) -> None:
    """Start moving a node's jobs elsewhere, and schedule no new ones on it."""
    node_id, hosts = request.http.path["node"], request.backend.hosts.fleet.hosts
    if [host.id for host in hosts.values() if host.info.is_reachable and not host.info.is_draining] == [node_id]:
        hint = f"add or undrain another node first. `hostd drain {node_id}` drains it anyway"
        raise Conflict(f"{node_id} is the only node that accepts jobs", hint=hint)
    await set_draining(request.backend.store, node_id, True)


@endpoints.add(UNDRAIN_NODE)
async def undrain_node(request: ApiRequest[None]) -> None:
    """Allow new jobs on a drained node."""
    await set_draining(request.backend.store, request.http.path["node"], False)


@endpoints.add(CREATE_JOIN_TOKEN)
async def create_join_token(request: ApiRequest[None]) -> JoinCommand:
    """Create the command that joins one machine to the cluster within 30 minutes."""
    host = reachable_host(request.backend.hosts)
    token = await host.client.create_join_token(JOIN_TOKEN_TTL_S)
    if not token.command:
        raise Conflict(f"node {host.id} runs an older version", hint="run `hostd update` first")
    return JoinCommand(command=token.command, expires_at=token.expires_at)
