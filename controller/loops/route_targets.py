"""Report the routes whose service is missing from their app's current release. Runs in the controller leader."""

from __future__ import annotations

from collections.abc import Iterable
from typing import get_args

from controller.model.apps import App, is_system
from controller.model.names import is_web
from controller.model.releases import Release
from controller.model.route_targets import routable_services
from controller.state.desired import DesiredState
from controller.state.leader import fencing_token
from controller.state.store import ControllerStore
from discovery.kit.index import RecordIndex
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from hostd.problems import publish_problems
from hostd.types.conditions import Condition
from router.routes import route_name
from router.settings import read_settings
from router.tables import ROUTES
from router.types import Route, RouteKind

CHECK_DELAY_S = 30.0
"""A change adds its routes before it deploys, and removes the old ones afterwards. Most have finished by this time."""
REPORTED_ROUTES_MAX = 10
"""The limit for one app, which can have thousands of routes to the same service."""


class RouteTargetCheck:
    """Publish the problem `route-target` for each app."""

    def __init__(self, store: ControllerStore, desired: DesiredState) -> None:
        self._store = store
        self._desired = desired
        self._published: dict[str, list[Condition]] = {}

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Check an app after its release or one of its routes has changed."""
        queue = supervisor.queue("route targets", self._reconcile)
        self._informers = informers
        self._routes = RecordIndex(informers.of(ROUTES), lambda route: [route.owner])
        self._routes.subscribe(lambda app_id: queue.add_after(app_id, CHECK_DELAY_S))
        self._desired.subscribe(lambda app_id: queue.add_after(app_id, CHECK_DELAY_S))

    async def _reconcile(self, app_id: str) -> None:
        await self._desired.wait_synced()
        await self._informers.wait_synced(ROUTES)
        if self._desired.is_held(app_id) or self._desired.active_deployment(app_id):
            return
        app = self._desired.apps.get(app_id)
        conditions = []
        if app and app.release_id and not is_system(app):
            release = await self._store.release(app.id, app.release_id)
            conditions = await self._conditions(app, release, self._routes.get(app_id).values())
        if conditions != self._published.get(app_id, []):
            await publish_problems(self._store.raw, f"route-targets/{app_id}", conditions, lease=fencing_token())
            self._published[app_id] = conditions

    async def _conditions(self, app: App, release: Release, routes: Iterable[Route]) -> list[Condition]:
        if not release.artifact_ids:
            return []
        services = {kind: routable_services(app.name, release, kind) for kind in get_args(RouteKind)}
        lost = [route for route in routes if not route.redirect_host and route.service not in services[route.kind]]
        if lost and not any(map(is_web, release.processes)):
            # Every app gets a default route, also one that only has workers and never wanted visitors.
            default_domain = f"{app.name}.{(await read_settings(self._store.raw)).domain}"
            lost = [route for route in lost if route.domain != default_domain]
        return [_condition(app, route, services[route.kind]) for route in lost[:REPORTED_ROUTES_MAX]]


def _condition(app: App, route: Route, services: list[str]) -> Condition:
    message = f"The route {route_name(route)} leads to {route.service}, which the release of app {app.name} lacks."
    hint = f"Remove it with `flynn -a {app.name} route remove {route.id}`."
    if services:
        command = f"flynn -a {app.name} route update {route.id} --service {services[0]}"
        hint = f"Choose one of {', '.join(services)}, as in `{command}`."
    return Condition("route-target", message, hint, app=app.name, subject=route.id)
