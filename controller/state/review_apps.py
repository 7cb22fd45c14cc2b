"""Create and list review apps. An app that enables them gets one for each branch that is pushed to it.

A review app inherits its parent's limits, its mount points (with empty volumes) and the variables that select the build
and the port. It does not inherit other variables, because a branch could otherwise migrate the production database. If
the parent names a template app, all variables and limits come from the template. `controller.state.resources.review`
adds its databases. It sleeps when it is idle. Its route starts with the users and allowed networks of the parent.
If the parent names a resource to copy, a new review app is a fork, which lasts as long as its branch.
"""

from __future__ import annotations

import asyncio
import hashlib
import re
from contextlib import suppress
from weakref import WeakValueDictionary

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import (
    REVIEW_BRANCH_META_KEY,
    REVIEW_COPY_META_KEY,
    REVIEW_PARENT_META_KEY,
    REVIEW_TEMPLATE_META_KEY,
    TEAM_NETWORK,
    App,
    NewApp,
    ProcessNetworks,
    check_changeable,
    is_standalone_fork,
)
from controller.model.errors import AppNotFound
from controller.model.formations import DEFAULT_SLEEP_AFTER_S
from controller.model.generated_secrets import generated_variables
from controller.model.names import APP_NAME_LENGTH_MAX, service_name
from controller.model.releases import BUILT_SOURCE_PREFIX, NewRelease, Release, inherited_values
from controller.state import ownership
from controller.state.admission import specs
from controller.state.provisioning import AppProvisioner
from controller.state.shared_variables import with_own_values
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import AlreadyExists, Conflict
from router.settings import update_policy
from router.types import AppPolicy

REVIEW_APPS_MAX = 10
"""The limit per parent app. It is needed because every pusher can create review apps."""
_INHERITED_VARIABLES = (
    "APP_BASE",
    "APP_JSON_PATH",
    "APTFILE_PACKAGES",
    "BUILDPACK_URL",
    "BUILD_NODE_VERSION",
    "BUILD_PYTHON_VERSION",
    "DISABLE_ASSET_BUILD",
    "DISABLE_COLLECTSTATIC",
    "DOCKERFILE_CONTEXT",
    "DOCKERFILE_PATH",
    "DOCKERFILE_TARGET",
    "PORT",
    "SLUGIGNORE",
    "STATICFILE_ROOT",
)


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
        env = process.env if copy_env else {}
        processes[type] = replace(
            ownership.copied_process(process, template.app_id, app),
            ports=tuple(ports),
            initial_count=UNSET,
            env=env,
            files=process.files if copy_env else UNSET,  # They hold secrets, as variables do.
        )
    env = {name: value for name, value in template.env.items() if copy_env or name in _INHERITED_VARIABLES}
    for name in generated_variables(template):  # The first deploy generates the app's own.
        env.pop(name, None)
    return NewRelease(artifact_ids=(), env=env, processes=processes)


def _own_networks(app: App, parent: App) -> dict[str, ProcessNetworks]:
    """Return the parent's networks under new names, so that a branch is as confined but reaches none of its peers."""

    def rename(name: str) -> str:
        suffix = hashlib.sha256(f"{app.id}/{name}".encode()).hexdigest()[:16]
        return name if name == TEAM_NETWORK else f"review-{suffix}"

    return {type: replace(item, names=tuple(map(rename, item.names))) for type, item in (parent.networks or {}).items()}


def _with_default_sleep(policy: AppPolicy) -> AppPolicy:
    return replace(policy, sleep_after_s=policy.sleep_after_s or DEFAULT_SLEEP_AFTER_S)


class ReviewApps:
    """Manage review apps."""

    def __init__(self, store: ControllerStore, provisioner: AppProvisioner) -> None:
        self._store = store
        self._provisioner = provisioner
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def list_review_apps(self, parent: App) -> list[App]:
        return [app for app in await self.list_children(parent) if not is_standalone_fork(app)]

    async def list_children(self, parent: App) -> list[App]:
        """Return an app's review apps, and its copies in forks."""
        return [app for app in await self._store.apps() if app.meta.get(REVIEW_PARENT_META_KEY) == parent.id]

    async def ensure(self, parent: App, branch: str) -> App:
        """Return the review app of a branch. Create it, or complete an interrupted creation, if necessary.

        Raises:
            Conflict: Review apps are disabled, the limit is reached, or the template is deleted or in another team.
            AppProtected: The template is a system app.
        """
        if REVIEW_TEMPLATE_META_KEY not in parent.meta:
            raise Conflict(f"review apps are not enabled for {parent.name}", hint="run `flynn review enable`")
        if REVIEW_PARENT_META_KEY in parent.meta:  # They would be neither moved nor deleted with the first parent.
            raise Conflict(f"{parent.name} is a review app or a fork", hint="push the branch to its parent")
        async with self._locks.setdefault(parent.id, asyncio.Lock()):
            return await self._ensure(parent, branch)

    async def _ensure(self, parent: App, branch: str) -> App:
        review_apps = await self.list_review_apps(parent)
        app = next((review for review in review_apps if review.meta.get(REVIEW_BRANCH_META_KEY) == branch), None)
        if app is not None and app.release_id:
            return app
        if app is None and len(review_apps) >= REVIEW_APPS_MAX:
            hint = "list them with `flynn review`, and delete one with `flynn -a NAME delete`"
            raise Conflict(f"{parent.name} already has {REVIEW_APPS_MAX} review apps", hint=hint)
        template = await self._template_release(parent)
        if template:  # A template that an older version stored must not leave an app without settings behind.
            specs.validate_settings(initial_release(parent, template, copy_env=False), parent, 0)
        app = app or await self._create_review(parent, branch)
        await update_policy(self._store.raw, app.id, _with_default_sleep)
        if networks := _own_networks(app, parent):
            app = await self._store.change_app(app.id, lambda latest: replace(latest, networks=networks))
        if template is None:
            return app
        new = initial_release(app, template, copy_env=bool(parent.meta[REVIEW_TEMPLATE_META_KEY]))
        release = specs.validate_settings(new, app, clock.now_s())
        release = replace(release, referenced_values=inherited_values(new, template))
        release = await self._store.create_release(await with_own_values(self._store, release, is_copy=True))

        def set_release(app: App) -> App:
            return replace(app, release_id=app.release_id or release.id, deploy_timeout_s=parent.deploy_timeout_s)

        return await self._store.change_app(app.id, set_release)

    async def _template_release(self, parent: App) -> Release | None:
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
        return await self._store.release(app.id, app.release_id) if app.release_id else None

    async def _create_review(self, parent: App, branch: str) -> App:
        meta = {REVIEW_PARENT_META_KEY: parent.id, REVIEW_BRANCH_META_KEY: branch}
        preferred_name, fallback_name = candidate_names(parent, branch)
        with suppress(AppNotFound):  # If its record is unreadable, the branch must not get a second app.
            await self._store.app(preferred_name)
        has_data = bool(parent.meta.get(REVIEW_COPY_META_KEY))
        create = self._provisioner.create_review_fork if has_data else self._provisioner.create_app
        try:
            return await create(NewApp(name=preferred_name, meta=meta), parent)
        except AlreadyExists:
            return await create(NewApp(name=fallback_name, meta=meta), parent)
