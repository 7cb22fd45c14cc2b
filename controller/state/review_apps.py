"""Create and list review apps. An app that enables them gets one for each branch that is pushed to it.

A review app is a fork without code, which lasts as long as its branch. It inherits its parent's limits, its mount
points (with empty volumes) and the variables that select the build and the port. It does not inherit other variables,
because a branch could otherwise migrate the production database. If the parent names a template app, the limits and
all variables without shared values come from the template. `controller.state.resources.review` adds its databases.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.app_config import NO_RELEASE
from controller.model.apps import (
    REVIEW_COPY_META_KEY,
    REVIEW_TEMPLATE_META_KEY,
    App,
    check_changeable,
)
from controller.model.errors import AppNotFound
from controller.model.forks import FORK_TTL_MAX_S, ForkAllowance, ForkKind, ForkOrigin, ForkSettings, StoredFork
from controller.model.generated_secrets import generated_variables
from controller.model.names import APP_NAME_LENGTH_MAX, service_name
from controller.model.releases import BUILT_SOURCE_PREFIX, NewRelease, Release
from controller.state import fork_settings
from controller.state.admission import specs
from controller.state.fork_settings import Selection
from controller.state.store import ControllerStore, new_id
from discovery import clock
from discovery.wire.errors import AlreadyExists, Conflict

if TYPE_CHECKING:
    from controller.state.forks import ForkService

REVIEW_APPS_MAX = 10
"""The limit per parent app. It is needed because every pusher can create review apps."""


def candidate_names(parent: App, branch: str) -> tuple[str, str]:
    """Return the preferred name for a branch's review app, and a fallback in case that name is taken."""
    name = "-".join(re.findall(r"[a-z0-9]+", f"{parent.name}-review-{branch}".lower()))
    suffix = hashlib.sha256(f"{parent.id}/{branch}".encode()).hexdigest()[:6]
    hashed_name = f"{name[: APP_NAME_LENGTH_MAX - len(suffix) - 1].rstrip('-')}-{suffix}"
    return name if len(name) <= APP_NAME_LENGTH_MAX else hashed_name, hashed_name


def initial_release(app: App, template: Release, *, copy_env: bool) -> NewRelease:
    """Return a release with the settings of `template`, the app's own volumes and services, and no artifacts."""
    processes = {}
    for type, process in template.processes.items():
        if process.image and process.image.source.startswith(BUILT_SOURCE_PREFIX):
            continue  # A push does not rebuild it, so it would run the parent's code.
        ports = [replace(item, number=0, service=service_name(app.name, type)) for item in process.ports[:1]]
        processes[type] = replace(process, ports=tuple(ports), initial_count=UNSET)
    settings = NewRelease(artifact_ids=(), env=template.env, processes=processes)
    selection = Selection(passes_all=copy_env, omitted=generated_variables(template))  # Its deploy generates its own.
    return fork_settings.copied_release(app, settings, template.app_id, selection, {})


class ReviewApps:
    """Manage review apps. `forks` is called on first use, so that a cluster without any does not load the service."""

    def __init__(self, store: ControllerStore, forks: Callable[[], ForkService]) -> None:
        self._store = store
        self._forks = forks
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def list_review_apps(self, parent: App) -> list[App]:
        """Return one app for each branch. For a project, that is the copy of its source app."""
        copies = [app for app in await self._store.forks_of(parent.id) if app.fork_kind is ForkKind.REVIEW]
        return [app for app in copies if app.fork and app.fork.id == app.id]

    async def delete(self, review_app: App) -> None:
        """Delete a review app with its data, and with the apps of its services if it copies a project."""
        await self._forks().delete(review_app.id)

    async def ensure(self, parent: App, branch: str) -> App:
        """Return the review app of a branch. Create it, or complete an interrupted creation, if necessary.

        Raises:
            Conflict: Review apps are disabled, the limit is reached, or the template is deleted or in another team.
            AppProtected: The template is a system app.
        """
        if REVIEW_TEMPLATE_META_KEY not in parent.meta:
            raise Conflict(f"review apps are not enabled for {parent.name}", hint="run `flynn review enable`")
        if parent.fork:  # They would be neither moved nor deleted with the first parent.
            raise Conflict(f"{parent.name} is a review app or a fork", hint="push the branch to its parent")
        async with self._locks.setdefault(parent.id, asyncio.Lock()):
            return await self._ensure(parent, branch)

    async def _ensure(self, parent: App, branch: str) -> App:
        review_apps = await self.list_review_apps(parent)
        app = next((review for review in review_apps if review.branch == branch), None)
        if app is not None and app.release_id:
            return app
        if app is None and len(review_apps) >= REVIEW_APPS_MAX:
            hint = "list them with `flynn review`, and delete one with `flynn -a NAME delete`"
            raise Conflict(f"{parent.name} already has {REVIEW_APPS_MAX} review apps", hint=hint)
        forks, template, is_new = self._forks(), await self._template_release(parent), app is None
        app = app or await self._plan_app(parent, branch)
        settings = initial_release(app, template, copy_env=bool(parent.meta[REVIEW_TEMPLATE_META_KEY]))
        specs.validate_settings(settings, app, 0)  # An older version may have stored the template.
        release = replace(await forks.release_of(app, parent, settings, template), id=app.id)
        if is_new:
            app_ids = {parent.id: app.id}
            record = StoredFork(
                app_ids=app_ids, change_id="", created_by="", expires_in_s=FORK_TTL_MAX_S, is_prepared=True
            )
            await forks.add_app(app, record)
        if await forks.record(app.id):  # Release 1.0.0 created a review app with its route, and without a record.
            await forks.add_routes(app)
        await forks.set_first_release(release)
        return (await self._store.app_with_revision(app.id))[0]

    async def _template_release(self, parent: App) -> Release:
        try:
            app = await self._store.app(parent.meta[REVIEW_TEMPLATE_META_KEY] or parent.id)
        except AppNotFound as error:
            raise Conflict(
                "the template for review apps was deleted", hint="choose another with `flynn review enable --from APP`"
            ) from error
        check_changeable(app)  # The variables of a system app contain the cluster's keys.
        if app.team_id != parent.team_id:
            hint = "choose an app of the same team with `flynn review enable --from APP`"
            raise Conflict("the template for review apps belongs to another team", hint=hint)
        return await self._store.release(app.id, app.release_id) if app.release_id else NO_RELEASE

    async def _plan_app(self, parent: App, branch: str) -> App:
        """It is ready at once, because it runs nothing before its first deploy. With data, it is fully restricted."""
        id, is_empty = new_id(), not parent.meta.get(REVIEW_COPY_META_KEY)
        allowed = tuple(sorted(map(str, ForkAllowance if is_empty else [ForkAllowance.WORKERS])))
        origin = ForkOrigin(parent_id=parent.id, kind=ForkKind.REVIEW, branch=branch, is_empty=is_empty)

        async def named(name: str) -> App:
            (app,) = fork_settings.copied_apps([parent], [id], name, origin, clock.now_s())
            await self._forks().check_names(app, parent)
            return replace(app, fork=ForkSettings(id=id, allowed=allowed, is_ready=True, origin=origin))

        preferred_name, fallback_name = candidate_names(parent, branch)
        with suppress(AppNotFound):  # If its record is unreadable, the branch must not get a second app.
            await self._store.app(preferred_name)
        with suppress(AlreadyExists):
            return await named(preferred_name)
        return await named(fallback_name)
