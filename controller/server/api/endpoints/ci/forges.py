"""Handlers for the forge connections of a team. No response contains a token."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any

from controller.model.builds import GitBranch
from controller.model.endpoints.forges import (
    LIST_CLUSTER_BRANCHES,
    LIST_CLUSTER_FORGES,
    LIST_CLUSTER_REPOSITORIES,
    LIST_TEAM_BRANCHES,
    LIST_TEAM_FORGES,
    LIST_TEAM_REPOSITORIES,
    REMOVE_CLUSTER_FORGE,
    REMOVE_TEAM_FORGE,
    SET_CLUSTER_FORGE,
    SET_TEAM_FORGE,
)
from controller.model.errors import ForgeError
from controller.model.forges import ForgeConnection, ForgeInfo, RepositoryInfo
from controller.server.api.routing import ApiRequest, EndpointGroup
from controller.state.shared_variables import record_name
from controller.state.webhooks.connections import put_connection, read_connections, remove_connection
from discovery.wire.errors import Invalid, NotFound
from hostd import cluster_version

if TYPE_CHECKING:
    from controller.state.webhooks.forge_client import ForgeSender

_SEARCH_CHARS_MAX = 100
_FORGE_HINT = "check the kind of forge and its URL, and that the token is valid and may read repositories"

endpoints = EndpointGroup()


@endpoints.add(LIST_CLUSTER_FORGES)
@endpoints.add(LIST_TEAM_FORGES)
async def list_forges(request: ApiRequest[None]) -> list[ForgeInfo]:
    """List the connected forges."""
    connections = await read_connections(request.backend.store, _team_id(request))
    return [connections[host].info() for host in sorted(connections)]


@endpoints.add(SET_CLUSTER_FORGE)
@endpoints.add(SET_TEAM_FORGE)
async def set_forge(request: ApiRequest[ForgeConnection]) -> ForgeInfo:
    """Connect a forge, or replace its token here and in the sources that use it. The forge must accept the token."""
    connection = request.body
    await cluster_version.require(request.backend.store.raw, cluster_version.RELEASE_1_2, "forge connections")
    connection.check()
    request.audit.details["forge"] = connection.host
    await _find_repositories(request, connection, "")
    await put_connection(request.backend.store, _team_id(request), connection)
    return connection.info()


@endpoints.add(REMOVE_CLUSTER_FORGE)
@endpoints.add(REMOVE_TEAM_FORGE)
async def remove_forge(request: ApiRequest[None]) -> None:
    """Disconnect a forge. The sources that use its token keep it."""
    connection = await _connection(request)
    await remove_connection(request.backend.store, _team_id(request), connection.host)


@endpoints.add(LIST_CLUSTER_REPOSITORIES)
@endpoints.add(LIST_TEAM_REPOSITORIES)
async def list_repositories(request: ApiRequest[None]) -> list[RepositoryInfo]:
    """List the most recently changed repositories that a forge's token can read."""
    search = request.http.query.get("search", "")[:_SEARCH_CHARS_MAX]
    return await _find_repositories(request, await _connection(request), search)


@endpoints.add(LIST_CLUSTER_BRANCHES)
@endpoints.add(LIST_TEAM_BRANCHES)
async def list_branches(request: ApiRequest[None]) -> list[str]:
    """List the branches of a repository in a connected forge."""
    from controller.state.webhooks.forge_client import ForgeClient  # A cluster without forges does not load it.

    connection = await _connection(request)
    git = GitBranch(url=connection.repository_url(request.http.query.get("repository", "")), token=connection.token)
    try:
        return sorted(await ForgeClient(_sender(request), git, connection.kind).refs("heads", ""))
    except ForgeError as error:
        raise Invalid(f"cannot list the branches of {git.url}: {error}", hint=_FORGE_HINT) from error


def _team_id(request: ApiRequest[Any]) -> str:
    return request.target.id if request.target else ""


def _sender(request: ApiRequest[Any]) -> ForgeSender:
    return partial(request.backend.forge_transport.send_for, record_name(_team_id(request)))


async def _connection(request: ApiRequest[Any]) -> ForgeConnection:
    host = request.http.path["forge"]
    connections = await read_connections(request.backend.store, _team_id(request))
    if host not in connections:
        raise NotFound(f"the forge {host[:80]!r} is not connected", hint="connect it under New app in the dashboard")
    return connections[host]


async def _find_repositories(
    request: ApiRequest[Any], connection: ForgeConnection, search: str
) -> list[RepositoryInfo]:
    from controller.state.webhooks.forge_client import find_repositories  # A cluster without forges does not load it.

    try:
        return await find_repositories(_sender(request), connection, search)
    except ForgeError as error:
        raise Invalid(f"cannot list the repositories of {connection.host}: {error}", hint=_FORGE_HINT) from error
