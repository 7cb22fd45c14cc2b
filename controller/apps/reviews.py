"""Makes and finds review apps: ordinary apps, one for each branch that is pushed to an app that has asked for them.

A review app begins with its parent's limits, with empty volumes at the same places, and with the variables that choose
what is built and where it listens. The parent's other variables stay out, or a branch would migrate the real database.
If the parent names a template, all variables and limits are that app's. Called by `api`.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from controller.errors import AppNotFound
from controller.state import ownership, validation
from controller.state.store import ControllerStore
from controller.types import (
    APP_NAME_LETTERS_MAX,
    REVIEW_BRANCH,
    REVIEW_OF,
    REVIEW_TEMPLATE,
    App,
    NewApp,
    NewRelease,
    Release,
    service_name,
)
from discovery.wire import clock
from discovery.wire.errors import AlreadyExists, Conflict

REVIEW_APPS_MAX = 10
"""Of one app: whoever may push to it makes them."""
_INHERITED = ("APP_BASE", "BUILDPACK_URL", "PORT")


def names(parent: App, branch: str) -> tuple[str, str]:
    """Return the name of a branch's review app, and another in case that one is taken. Pure."""
    words = "-".join(re.findall(r"[a-z0-9]+", f"{parent.name}-review-{branch}".lower()))
    mark = hashlib.sha256(f"{parent.id}/{branch}".encode()).hexdigest()[:6]
    marked = f"{words[: APP_NAME_LETTERS_MAX - len(mark) - 1].rstrip('-')}-{mark}"
    return words if len(words) <= APP_NAME_LETTERS_MAX else marked, marked


def settings_for(app: App, model: Release, *, has_env: bool) -> NewRelease:
    """Return another app's settings with this one's own volumes and services, and nothing to run yet. Pure."""
    processes = {}
    for type, process in model.processes.items():
        volumes = [replace(each, name=each.name.removeprefix(f"{model.app_id}.")) for each in process.volumes]
        ports = [replace(each, number=0, service=service_name(app.name, type)) for each in process.ports[:1]]
        env = process.env if has_env else {}
        processes[type] = replace(process, volumes=ownership.own_volumes(app.id, volumes), ports=tuple(ports), env=env)
    env = {name: value for name, value in model.env.items() if has_env or name in _INHERITED}
    return NewRelease(artifact_ids=(), env=env, processes=processes)


class Reviews:
    """The review apps of all apps; `create` makes an app with its route."""

    def __init__(self, store: ControllerStore, create: Callable[[NewApp], Awaitable[App]]) -> None:
        self._store = store
        self._create = create

    async def of_app(self, parent: App) -> list[App]:
        return [app for app in await self._store.apps() if app.meta.get(REVIEW_OF) == parent.id]

    async def ensure(self, parent: App, branch: str) -> App:
        """Return a branch's review app; make it, or finish making it.

        Raises `Conflict`: the app has not asked for any, has too many, or its template cannot be used.
        """
        if REVIEW_TEMPLATE not in parent.meta:
            raise Conflict(f"{parent.name} has not asked for review apps", hint="flynn review enable")
        known = await self.of_app(parent)
        app = next((each for each in known if each.meta.get(REVIEW_BRANCH) == branch), None)
        if app is not None and app.release_id:
            return app
        if app is None and len(known) >= REVIEW_APPS_MAX:
            hint = "flynn review lists them; flynn -a NAME delete removes one"
            raise Conflict(f"{parent.name} has {REVIEW_APPS_MAX} review apps already", hint=hint)
        model = await self._model(parent)
        app = app or await self._make(parent, branch)
        if model is None:
            return app
        new = settings_for(app, model, has_env=bool(parent.meta[REVIEW_TEMPLATE]))
        release = await self._store.create_release(validation.release(new, app, clock.now_s()))

        def changed(app: App) -> App:
            return replace(app, release_id=app.release_id or release.id, deploy_timeout_s=parent.deploy_timeout_s)

        return await self._store.change_app(app.id, changed)

    async def _model(self, parent: App) -> Release | None:
        try:
            app = await self._store.app(parent.meta[REVIEW_TEMPLATE] or parent.id)
        except AppNotFound as error:
            raise Conflict("the template for review apps is deleted", hint="flynn review enable --from APP") from error
        validation.check_changeable(app)  # the variables of the platform's own apps are its keys
        return await self._store.release(app.id, app.release_id) if app.release_id else None

    async def _make(self, parent: App, branch: str) -> App:
        meta = {REVIEW_OF: parent.id, REVIEW_BRANCH: branch}
        first, second = names(parent, branch)
        try:
            return await self._create(NewApp(name=first, meta=meta))
        except AlreadyExists:
            return await self._create(NewApp(name=second, meta=meta))
