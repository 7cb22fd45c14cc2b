"""The steps that create an app and change its settings outside the release, and their undos.

Routes and some other settings can be edited without the app's lock. Each undo therefore reverses only its own step,
instead of restoring a snapshot of the whole app.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, ClassVar

from msgspec.structs import asdict, replace

from controller.model.apps import App, AppChange, NewApp
from controller.model.catalog import InstalledTemplate
from controller.model.changes import UndoResult
from controller.model.endpoints.apps import CREATE_APP, GET_APP, UPDATE_APP
from controller.model.endpoints.autoscaling import REMOVE_AUTOSCALE_RULE, SET_AUTOSCALE_RULE
from controller.model.endpoints.base import EndpointCall, JsonCall
from controller.model.endpoints.catalog import SET_INSTALLED_TEMPLATE
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.routes import REMOVE_ROUTE
from controller.model.errors import AutoscaleRuleNotFound
from controller.model.formations import NewAutoscaleRule
from controller.model.grants import GrantEdit
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, Undo
from controller.state.shared_names import restoring_rule
from controller.state.store import event_put, require_app
from discovery.kit.table import Transaction, transact
from hostd.types.volumes import BUILD_CACHE_VOLUME
from router.errors import RouteNotFound
from router.routes import Routes
from router.types import Route

CREATOR_META_KEY = "compose.change"
"""Identifies the change that created an app. It is stored with the app, so that no crash can separate the two."""
MetaChanges = Mapping[str, str | None]
"""New values for an app's metadata. `None` removes a key."""


@dataclass(frozen=True)
class CreateApp(DeployStep):
    """Create an app, and hold its lock until the change ends."""

    new: NewApp

    @property
    def app_name(self) -> str:
        return self.new.name

    def describe(self) -> str:
        return "create the app"

    async def undo(self, run: ChangeRun) -> Undo:
        return DeleteNewApp(app_id="", name=self.new.name)

    async def run(self, run: ChangeRun) -> None:
        new = replace(self.new, meta=self.new.meta | {CREATOR_META_KEY: creator_id(run)})
        app = await run.api.send(CREATE_APP(body=new))
        await run.lock_new_app(app.id)
        run.print(f"Created {app.name}")


def creator_id(run: ChangeRun) -> str:
    """Return the value of `CREATOR_META_KEY`. It is not the change's ID, which a later change can have again."""
    return run.derived_id("creator")


def is_created_by(run: ChangeRun, app: App) -> bool:
    """Return whether this change has created an app."""
    return app.meta.get(CREATOR_META_KEY) == creator_id(run)


class DeleteNewApp(Undo, frozen=True, kw_only=True):
    """Delete an app that the change has created, unless it has been deployed or may have data."""

    name: str

    async def run(self, run: ChangeRun) -> UndoResult | None:
        store = run.api.store
        app = await run.api.send(GET_APP(self.name))
        if not is_created_by(run, app):  # Another team took the name before the step ran.
            return None
        has_volumes = any(volume.name != BUILD_CACHE_VOLUME for volume in (await store.volumes(app.id)).values())
        if app.release_id or has_volumes or await store.resource_env(app.id):
            return UndoResult(notes=(f"The new app {app.name} is kept, without jobs.",), has_effects=True)
        await run.api.send(DELETE_APP(app.id, query={"temporary": "", "volumes": ""}))
        return None


@dataclass(frozen=True, kw_only=True)
class ChangeSetting(DeployStep):
    """Change one setting of an app.

    Attributes:
        description: Is empty for bookkeeping that the user need not see.
        call: The request that the caller must be allowed to make. Every step is checked before the first one runs.
        action: Carries out the step. By default, `call` is sent.
        reversal: The undo, or a function that reads what it needs. Steps that only add data, such as a database or
            disk space, have none. Neither do the steps that run after the verification.
    """

    app: App
    description: str = ""
    call: EndpointCall[Any] | None = None
    action: Callable[[ChangeRun], Awaitable[object]] | None = None
    reversal: Undo | Callable[[ChangeRun], Awaitable[Undo | None]] | None = None

    @property
    def app_name(self) -> str:
        return self.app.name

    def describe(self) -> str:
        return self.description

    async def undo(self, run: ChangeRun) -> Undo | None:
        return await self.reversal(run) if callable(self.reversal) else self.reversal

    async def run(self, run: ChangeRun) -> None:
        if self.action:
            await self.action(run)
        else:
            assert isinstance(self.call, JsonCall)
            await run.api.send(self.call)


def meta_update(app: App, changes: MetaChanges) -> JsonCall[App] | None:
    """Return the call that changes an app's metadata, or `None` if it already has these values."""
    meta = {key: value for key, value in {**app.meta, **changes}.items() if value is not None}
    return None if meta == app.meta else UPDATE_APP(app.id, body=AppChange(meta=meta))


async def set_meta(app_id: str, changes: MetaChanges, run: ChangeRun) -> None:
    """Change an app's metadata, and keep its other keys as they are now."""
    if call := meta_update(await run.api.send(GET_APP(app_id)), changes):
        await run.api.send(call)


class RestoreMeta(Undo, frozen=True, kw_only=True):
    values: dict[str, str | None]

    async def run(self, run: ChangeRun) -> None:
        await set_meta(self.app_id, self.values, run)


class RestoreAppFields(Undo, frozen=True, kw_only=True):
    """Restore an app's links, networks or deploy timeout."""

    change: AppChange

    runs_first: ClassVar[bool] = True
    """A job reads its links and networks when it starts, so they must be back before the previous release is."""

    async def run(self, run: ChangeRun) -> None:
        await run.api.send(UPDATE_APP(self.app_id, body=self.change))


class WithdrawGrants(Undo, frozen=True, kw_only=True):
    names: tuple[str, ...]

    async def run(self, run: ChangeRun) -> None:
        app = await run.api.send(GET_APP(self.app_id))
        if is_created_by(run, app) and app.release_id:  # A new app that was deployed stays, and needs its grants.
            return
        if names := tuple(name for name in self.names if name in (app.grants or ())):
            await run.api.send(EDIT_GRANTS(self.app_id, body=GrantEdit(remove=names)))


class RestoreAutoscaleRule(Undo, frozen=True, kw_only=True):
    """Restore the rule of a process type, or remove it if there was none."""

    type: str
    rule: NewAutoscaleRule | None

    async def run(self, run: ChangeRun) -> None:
        if self.rule:
            await run.api.send(SET_AUTOSCALE_RULE(self.app_id, self.type, body=self.rule))
        else:
            with suppress(AutoscaleRuleNotFound):
                await run.api.send(REMOVE_AUTOSCALE_RULE(self.app_id, self.type))


class RemoveAddedRoute(Undo, frozen=True, kw_only=True):
    """Remove a route that a step has added. The API chooses its ID, so it is found by its other fields."""

    kind: str
    domain: str
    service: str
    earlier_ids: tuple[str, ...] = ()

    async def matching_ids(self, run: ChangeRun) -> tuple[str, ...]:
        routes = await Routes(run.api.store.raw).list(self.app_id)
        fields = (self.kind, self.domain, self.service)
        return tuple(route.id for route in routes if (route.kind, route.domain, route.service) == fields)

    async def run(self, run: ChangeRun) -> None:
        for id in await self.matching_ids(run):
            if id not in self.earlier_ids:
                await run.api.send(REMOVE_ROUTE(self.app_id, id))


class RestoreRoute(Undo, frozen=True, kw_only=True):
    """Store a route again that a step has removed.

    It writes the record itself, because the API takes only passwords, and we have only their digests.
    """

    route: Route
    is_default: bool

    async def run(self, run: ChangeRun) -> None:
        store = run.api.store
        routes = Routes(store.raw)
        if is_created_by(run, await run.api.send(GET_APP(self.app_id))):
            return  # This is the default route of a new app, which must not become public.

        async def add(transaction: Transaction) -> None:
            may_share = restoring_rule(transaction, await require_app(transaction, self.app_id))
            await routes.add_in(transaction, self.route, is_default=self.is_default, may_share=may_share)

        if all(route.id != self.route.id for route in await routes.list(self.app_id)):
            await transact(store.raw, add)
            await store.add_events([event_put("route", self.app_id, self.route.id)])


class RestoreRouteOptions(Undo, frozen=True, kw_only=True):
    """Reverse the options that a step has changed, from their values `after` it to those `before` it.

    An admin may have edited the route during the deploy, for example to restrict it. An option that no longer has the
    step's value therefore stays. The new digests of passwords are not known before the step, so `user_names` stands
    for the logins that it has set.
    """

    before: Route
    after: Route
    user_names: tuple[str, ...]

    async def run(self, run: ChangeRun) -> None:
        store = run.api.store
        if is_created_by(run, await run.api.send(GET_APP(self.app_id))):
            return  # This is the default route of a new app, which must not lose its restrictions.

        def restore(current: Route) -> Route:
            if current.owner != self.app_id:  # The route was moved to another app during the deploy.
                return current
            before = asdict(self.before)
            after = asdict(self.after)
            values = {name: before[name] for name, value in asdict(current).items() if value == after[name]}
            if {user.username for user in current.basic_auth} == set(self.user_names):
                values["basic_auth"] = self.before.basic_auth
            return replace(current, **values)

        with suppress(RouteNotFound):
            await Routes(store.raw).change(self.before.id, restore)
            await store.add_events([event_put("route", self.app_id, self.before.id)])


class RestoreTemplate(Undo, frozen=True, kw_only=True):
    """Store the catalog template that a project had before an upgrade."""

    project: str
    template: InstalledTemplate

    async def run(self, run: ChangeRun) -> None:
        await run.api.send(SET_INSTALLED_TEMPLATE(self.project, body=self.template))
