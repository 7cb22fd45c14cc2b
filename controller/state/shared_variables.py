"""Look up what `${{shared.NAME}}`, `${{apps.NAME.url}}` and `${{self.url}}` stand for, and find the apps that use them.

A *key* is the text between the braces. A release stores the values of its keys, so its jobs never see another value.
A shared variable also needs a grant (`controller.state.grants`). An empty team ID selects the apps without a team.
A fork keeps the values that it was given, so it does not count as a user.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.model.apps import App, is_system
from controller.model.errors import AppNotFound
from controller.model.releases import OWN_HOST_KEY, OWN_KEYS, OWN_URL_KEY, SHARED_PREFIX, Release, team_references
from controller.state import domains
from controller.state.provisioning import AppProvisioner
from controller.state.store import ControllerStore
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Conflict
from hostd import cluster_version
from hostd.client import NodeRecords
from router.routes import Routes
from router.settings import read_settings
from router.types import EdgeSettings, Route

_NAMED_APPS_MAX = 10


def record_name(team_id: str) -> str:
    return team_id or "no-team"


def url_key(app_name: str) -> str:
    return f"apps.{app_name}.url"


async def read_variables(store: ControllerStore, team_id: str) -> dict[str, str]:
    return await tables.SHARED_VARIABLES.get(store.raw, record_name(team_id)) or {}


async def referenced_app(store: ControllerStore, team_id: str, key: str) -> App | None:
    """Return the app of a team whose URL a key stands for."""
    with suppress(AppNotFound):
        app = await store.app(key.split(".")[1])
        if (app.team_id or "") == team_id and key == url_key(app.name) and not is_system(app):
            return app
    return None


async def current_values(
    store: ControllerStore, provisioner: AppProvisioner, team_id: str, keys: Collection[str]
) -> dict[str, str]:
    """Return the values that exist for `keys` in a team."""
    shared_keys = {key for key in keys if key.startswith(SHARED_PREFIX)}
    variables = await read_variables(store, team_id) if shared_keys else {}
    values = {SHARED_PREFIX + name: value for name, value in variables.items() if SHARED_PREFIX + name in shared_keys}
    if url_keys := sorted({*keys} - shared_keys - OWN_KEYS):
        settings = await provisioner.edge_settings()
        for key in url_keys:
            app = await referenced_app(store, team_id, key)
            if app and (url := await _main_url(store, await Routes(store.raw).list(app.id), settings)):
                values[key] = url
    return values


async def _main_url(store: ControllerStore, routes: Sequence[Route], settings: EdgeSettings) -> str:
    nodes = await NodeRecords(store.raw).list()
    address = domains.choose_address(nodes, ())  # A URL must not change whenever a node is down.
    urls = await domains.route_urls(store.raw, routes, domains.with_aliases(settings, nodes), address)
    return next((url.url for url in urls if not url.is_wildcard), "")


async def own_values(
    store: ControllerStore, app_id: str, keys: Collection[str], routes: Sequence[Route] | None = None
) -> dict[str, str]:
    """Return the values of the `OWN_KEYS` among `keys`, if the app has a URL. `routes` are those that it will get."""
    if not (own_keys := OWN_KEYS.intersection(keys)):
        return {}
    routes = await Routes(store.raw).list(app_id) if routes is None else routes
    url = await _main_url(store, routes, await read_settings(store.raw))
    values = {OWN_URL_KEY: url, OWN_HOST_KEY: urlsplit(url).netloc}
    return {key: values[key] for key in sorted(own_keys)} if url else {}


async def with_own_values(
    store: ControllerStore, release: Release, routes: Sequence[Route] | None = None, *, is_copy: bool = False
) -> Release:
    """Return a release in which `${{self.url}}` and `${{self.host}}` have their current values. Raises `Conflict`.

    An app without a URL keeps its last one, unless the release `is_copy` of another app's.
    """
    if not (keys := OWN_KEYS.intersection(team_references(release.all_envs))):
        return release
    await cluster_version.require(store.raw, cluster_version.RELEASE_1_1, "${{self.url}} and ${{self.host}}")
    values = {key: value for key, value in (release.referenced_values or {}).items() if not (is_copy and key in keys)}
    values |= await own_values(store, release.app_id, keys, routes)
    return replace(release, referenced_values=values or UNSET)


async def users_in(store: ControllerStore, team_id: str) -> tuple[list[tuple[App, Mapping[str, str]]], list[App]]:
    """Return a team's apps that have referenced values, with those, and its apps whose release is unreadable."""
    users: list[tuple[App, Mapping[str, str]]] = []
    unreadable = []
    for app in await store.apps():
        if (app.team_id or "") == team_id and app.release_id and not app.fork:
            try:
                if values := (await store.release(app.id, app.release_id)).referenced_values:
                    users.append((app, values))
            except RecordUnreadable:
                unreadable.append(app)
    return users, unreadable


async def check_unused(store: ControllerStore, team_id: str, keys: Collection[str], *, except_id: str = "") -> None:
    """Raise `Conflict` if an app of the team refers to one of the keys."""
    users, _ = await users_in(store, team_id)  # An app that is overlooked keeps its last value.
    for key in sorted(keys):
        if names := [app.name for app, values in users if key in values and app.id != except_id]:
            raise Conflict(
                f"${{{{{key}}}}} is used by {', '.join(names[:_NAMED_APPS_MAX])}",
                hint=f"first change the variables that contain it; `flynn -a {names[0]} env` lists them",
            )
