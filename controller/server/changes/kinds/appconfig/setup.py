"""Set up an app from its `app.json`, before its first deploy.

Every pusher controls the request. It therefore never replaces a setting of the operator or attaches an existing
resource, and the numbers of resources and jobs are limited. Repeating it creates nothing twice.
"""

from __future__ import annotations

import secrets
from collections.abc import Collection, Sequence

from msgspec import UNSET
from msgspec.structs import replace

from controller.appliances.providers.registry import find_provider
from controller.model.app_config import NO_RELEASE
from controller.model.apps import SETUP_COUNT_MAX, App, AppSetup, AppSetupResult
from controller.model.releases import (
    NewRelease,
    ProcessType,
    Release,
    ReleaseRef,
    check_expansion,
    common_volumes,
    inherited_values,
)
from controller.model.resources import NewResource
from controller.state import validation
from controller.state.admission import specs
from controller.state.admission.references import check_references, references_of
from controller.state.resources import records
from controller.state.resources.service import ResourceService
from controller.state.shared_variables import with_own_values
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Conflict, Invalid

RESOURCES_MAX, JOBS_MAX, VARIABLES_MAX = 4, 16, 500
_POSTDEPLOY_META_KEY = "setup.postdeploy"
_BASE_META_KEY = "setup.base"
_REASON = "app.json"


async def set_up_app(store: ControllerStore, service: ResourceService, app: App, setup: AppSetup) -> AppSetupResult:
    """Add the variables, counts and resources that the app lacks. The resources may not be ready on return.

    Raises:
        Conflict: The app has been deployed, or was changed concurrently.
        Invalid: The request exceeds a limit, or a required variable is not set. Nothing was changed.
    """
    current = await store.release(app.id, app.release_id) if app.release_id else NO_RELEASE
    if current.artifact_ids:
        raise Conflict(f"{app.name} is already deployed", hint="app.json applies only to the first deploy")
    if setup.is_postdeploy_done:
        await store.change_app(app.id, lambda app: replace(app, meta=app.meta | {_POSTDEPLOY_META_KEY: "done"}))
        return AppSetupResult(is_postdeploy_done=True)
    base = _operator_settings(current, await store.releases(app.id))
    resource_env = await store.resource_env(app.id)
    new_resources = {name: kind for name, kind in setup.resources.items() if name not in base.env | resource_env}
    provided = {*base.env, *resource_env, *new_resources}
    _check_limits(setup, len(await service.list_resources(app)) + len(new_resources) if new_resources else 0)
    _check_required(app, setup, provided)
    release = specs.validate_settings(_release_with_setup(base, current, setup, provided), app, clock.now_s())
    validation.check_env_size(release.env, current.env)
    release = await with_own_values(store, replace(release, referenced_values=inherited_values(release, current)))
    check_expansion(release.all_envs, resource_env | (release.referenced_values or {}))
    await check_references(store, app, references_of(release) - references_of(current), new_resources, release)
    if (release.env, release.processes) != (current.env, current.processes):
        await store.create_release(replace(release, reason=_REASON, meta={_BASE_META_KEY: current.id}))

        def set_release(latest: App) -> App:
            validation.check_base_release(ReleaseRef(release_id=release.id, base_id=current.id), latest)
            return replace(latest, release_id=release.id)

        app = await store.change_app(app.id, set_release, is_between_deployments=True)
    for variable, provider in new_resources.items():
        await service.add(app, NewResource(provider=provider, variable=variable), attachments_max=RESOURCES_MAX)
    names_by_label = {
        "Default values": setup.defaults.keys() - provided,
        "Generated secrets": set(setup.generated) - provided,
        "Already set": base.env.keys() & {*setup.defaults, *setup.generated, *setup.resources},
        "Formation": {f"{type}={release.processes[type].initial_count}" for type in setup.counts},
    }
    summary = tuple(f"{label}: {', '.join(sorted(names))}" for label, names in names_by_label.items() if names)
    return AppSetupResult(summary=summary, is_postdeploy_done=_POSTDEPLOY_META_KEY in app.meta)


def _operator_settings(current: Release, releases: Sequence[Release]) -> Release:
    """Return `current` without the values that earlier setups added, so that a corrected file takes effect."""
    env, processes = dict(current.env), dict(current.processes)
    releases_by_id = {item.id: item for item in (NO_RELEASE, *releases)}
    for after in releases:
        # Clients choose a release's metadata, but only the controller sets its reason.
        if after.reason != _REASON or (before := releases_by_id.get(after.meta[_BASE_META_KEY])) is None:
            continue
        for name, _ in (after.env.items() - before.env.items()) & env.items():
            del env[name]
        for type in after.processes.keys() & processes.keys():
            old_count = before.processes.get(type, ProcessType()).initial_count
            if old_count != after.processes[type].initial_count == processes[type].initial_count:
                processes[type] = replace(processes[type], initial_count=UNSET)
    return replace(current, env=env, processes=processes)


def _release_with_setup(base: Release, current: Release, setup: AppSetup, provided: Collection[str]) -> NewRelease:
    # A failed deploy may have stored data that depends on a secret, so each one is generated only once.
    values = setup.defaults | {name: current.env.get(name) or secrets.token_hex(32) for name in setup.generated}
    processes = dict(base.processes)
    for type, count in setup.counts.items():
        process = base.processes.get(type, ProcessType(volumes=common_volumes(base.processes.values())))
        if process.initial_count is UNSET:
            processes[type] = replace(process, initial_count=min(count, validation.process_count_max(process)))
    env = base.env | {name: value for name, value in values.items() if name not in provided}
    return NewRelease(artifact_ids=(), env=env, processes=processes)


def _check_limits(setup: AppSetup, resource_count: int) -> None:
    names = [*setup.defaults, *setup.generated, *setup.required]
    for subject, count, count_max, command in (
        ("variables", len(names), VARIABLES_MAX, "env set"),
        ("databases", resource_count, RESOURCES_MAX, "resource add"),
        ("jobs", sum(max(count, 0) for count in setup.counts.values()), JOBS_MAX, "scale"),
        ("jobs of one type", max(setup.counts.values(), default=0), SETUP_COUNT_MAX, "scale"),
    ):
        if count > count_max:
            raise Invalid(
                f"app.json would give the app {count} {subject}, and the limit is {count_max}",
                hint=f"remove some from the file, and add them with `flynn {command}`",
            )
    validation.check_env(dict.fromkeys(names, ""))
    for variable, provider in setup.resources.items():
        records.check_variable(variable)
        find_provider(provider)


def _check_required(app: App, setup: AppSetup, provided: Collection[str]) -> None:
    if missing := {name: text for name, text in setup.required.items() if name not in provided}:
        lines = ["".join(filter(str.isprintable, f"  {name}  {text[:200]}")).rstrip() for name, text in missing.items()]
        assignments = " ".join(f"{name}=VALUE" for name in missing)
        raise Invalid(
            "\n".join(["app.json requires variables that are not set:", *lines]),
            hint=f"run `flynn -a {app.name} env set {assignments}`, then deploy again",
        )
