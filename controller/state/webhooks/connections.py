"""Store the forge connections of each team. An empty `team_id` stands for the apps without a team.

A source that uses a connection has its own copy of the token, so nothing that deploys has to know about connections.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from controller import tables
from controller.model.ci import StoredSource
from controller.model.forges import CONNECTIONS_MAX, ForgeConnection, origin_of
from controller.state.shared_variables import record_name
from controller.state.store import ControllerStore
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict, Invalid


async def read_connections(store: ControllerStore, team_id: str) -> dict[str, ForgeConnection]:
    """Return a team's connections by their `host`."""
    return await tables.FORGE_CONNECTIONS.get(store.raw, record_name(team_id)) or {}


async def put_connection(store: ControllerStore, team_id: str, new: ForgeConnection) -> None:
    """Add or replace a connection. The team's sources that have its old token get the new one.

    The sources are changed first. If the controller fails in between, the old token is still stored, so that a repeated
    request finds the remaining ones.
    """
    old = (await read_connections(store, team_id)).get(new.host)
    if old:
        await _replace_tokens(store, team_id, old, new)

    async def put(transaction: Transaction) -> None:
        if team_id and not await transaction.exists(tables.TEAMS, team_id):
            raise Conflict("the team has been deleted")
        connections = await transaction.get(tables.FORGE_CONNECTIONS, record_name(team_id)) or {}
        connections = connections | {new.host: new}
        if len(connections) > CONNECTIONS_MAX:
            raise Invalid(f"a team can connect at most {CONNECTIONS_MAX} forges", hint="disconnect one")
        await transaction.put(tables.FORGE_CONNECTIONS, record_name(team_id), connections)

    await transact(store.raw, put)


async def remove_connection(store: ControllerStore, team_id: str, host: str) -> None:
    """Remove a connection, if it exists. Sources keep their copies of its token."""

    async def remove(transaction: Transaction) -> None:
        connections = await transaction.get(tables.FORGE_CONNECTIONS, record_name(team_id)) or {}
        remaining = {name: connection for name, connection in connections.items() if name != host}
        if remaining:
            await transaction.put(tables.FORGE_CONNECTIONS, record_name(team_id), remaining)
        else:
            transaction.delete(tables.FORGE_CONNECTIONS, record_name(team_id))

    await transact(store.raw, remove)


async def _replace_tokens(store: ControllerStore, team_id: str, old: ForgeConnection, new: ForgeConnection) -> None:
    def has_old_token(source: StoredSource) -> bool:
        return bool(source.git and source.git.token == old.token and origin_of(source.git.url) == origin_of(new.url))

    async def replace_token(app_id: str, transaction: Transaction) -> None:
        app = await transaction.get(tables.APPS, app_id)
        source = await transaction.get(tables.SOURCES, app_id)
        if app and (app.team_id or "") == team_id and source and source.git and has_old_token(source):
            await transaction.put(tables.SOURCES, app_id, replace(source, git=replace(source.git, token=new.token)))

    for app_id, source in (await tables.SOURCES.list(store.raw)).readable.items():
        if has_old_token(source):
            await transact(store.raw, partial(replace_token, app_id))
