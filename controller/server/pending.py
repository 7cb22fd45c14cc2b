"""Find the settings of an app that are stored but not yet in effect.

Most settings are part of a release, which becomes current only once its jobs run. Routes, networks and schedules apply
to running jobs. The rest is found by comparing what is stored with what the app has, whichever command caused the gap.
"""

from __future__ import annotations

import functools
from collections.abc import Iterable

from controller import tables
from controller.model.apps import App, PendingSetting, is_system
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV, EDIT_TEAM_ENV
from controller.model.quotas import format_amount
from controller.model.releases import SHARED_PREFIX, Release
from controller.model.remedies import remedy_with_call, restart_remedy, volume_resize_remedy
from controller.model.shared_variables import SharedEnvEdit
from controller.state import shared_variables
from controller.state.admission.usage import mount_sizes
from controller.state.fleet import translate
from controller.state.fleet.hosts import HostTracker
from controller.state.fleet.volume_sizes import VolumeSizes
from controller.state.provisioning import AppProvisioner
from controller.state.rollout import is_active
from controller.state.store import ControllerStore
from discovery.text import join_first
from discovery.wire.errors import Invalid, Remedy
from hostd.types.jobs import JobSpec
from hostd.types.volumes import is_volume_smaller

_NAMES_SHOWN_MAX = 5


async def pending_settings(
    store: ControllerStore, hosts: HostTracker, provisioner: AppProvisioner, app: App, *, can_read_secrets: bool
) -> list[PendingSetting]:
    """Return an app's pending settings. There are none during a deployment, which may be applying them."""
    if not app.release_id or is_system(app) or await tables.DEPLOYMENT_LOCKS.get(store.raw, app.id):
        return []
    release = await store.release(app.id, app.release_id)
    return [
        *await _outdated_jobs(store, hosts, app, release),
        *await _outdated_references(store, provisioner, app, release, can_read_secrets=can_read_secrets),
        *await _small_volumes(VolumeSizes(store, hosts), app, release),
    ]


async def _outdated_jobs(
    store: ControllerStore, hosts: HostTracker, app: App, release: Release
) -> list[PendingSetting]:
    """Compare each running job with the one that the scheduler would start in its place."""
    try:
        release = translate.with_resource_env(release, await store.resource_env(app.id))
    except Invalid:
        return []  # The scheduler would start none.
    artifacts = {type: await store.artifacts(release.artifact_ids_of(type)) for type in release.processes}

    @functools.cache
    def current_spec(type: str, host_id: str) -> JobSpec:
        host = hosts.by_id[host_id].target
        return translate.job_spec(app=app, release=release, type=type, artifacts=artifacts[type], host=host, id="")

    variable_names, has_old_links = set[str](), False
    for job in filter(is_active, hosts.jobs_of(app.id)):
        old, type = job.spec, job.spec.labels.get("type", "")
        if old.labels.get("release") == release.id and type in release.processes:
            new = current_spec(type, job.host_id)
            variable_names.update(name for name, _ in old.env.items() ^ new.env.items())
            has_old_links |= old.links != new.links
    restart = restart_remedy("restart the app", app)
    pending = []
    if variable_names:
        message = f"Running jobs do not have the current {_listed(variable_names)}."
        pending.append(_setting("variables", message, restart))
    if has_old_links:
        pending.append(_setting("links", "Running jobs do not have the current links.", restart))
    return pending


async def _outdated_references(
    store: ControllerStore, provisioner: AppProvisioner, app: App, release: Release, *, can_read_secrets: bool
) -> list[PendingSetting]:
    """A fork keeps its values. A comparison of shared values could confirm a guessed one."""
    values = {} if app.fork else release.referenced_values or {}
    keys = [key for key in values if can_read_secrets or not key.startswith(SHARED_PREFIX)]
    current = await shared_variables.current_values(store, provisioner, app.team_id or "", keys)
    current |= await shared_variables.own_values(store, app.id, keys)
    outdated = [f"${{{{{key}}}}}" for key, value in current.items() if value != values[key]]
    if not outdated:
        return []
    team = await tables.TEAMS.get(store.raw, app.team_id) if app.team_id else None
    command = f"flynn team env refresh {f'--team {team.name}' if team else '--no-team'}"
    call = EDIT_TEAM_ENV(team.name, body=SharedEnvEdit()) if team else EDIT_CLUSTER_ENV(body=SharedEnvEdit())
    remedy = remedy_with_call("deploy all apps with outdated shared values", command, call)
    return [_setting("variables", f"The release does not have the current {_listed(outdated)}.", remedy)]


async def _small_volumes(sizes: VolumeSizes, app: App, release: Release) -> list[PendingSetting]:
    wanted_bytes = mount_sizes(app, (mount for process in release.processes.values() for mount in process.volumes))
    real_bytes = {
        copy.name: copy.volume.size_bytes
        for copy in (await sizes.measure(app) if wanted_bytes else ())
        if is_volume_smaller(copy.volume.size_bytes, wanted_bytes[copy.name])
    }
    return [
        _setting(
            "volumes",
            f"Volume {name} has {format_amount('disk_bytes', size_bytes)} "
            f"instead of {format_amount('disk_bytes', wanted_bytes[name])}.",
            volume_resize_remedy(app, name, wanted_bytes[name]),
        )
        for name, size_bytes in sorted(real_bytes.items())
    ]


def _setting(kind: str, message: str, remedy: Remedy) -> PendingSetting:
    return PendingSetting(kind=kind, message=message, command=remedy.command, remedy=remedy)


def _listed(names: Iterable[str]) -> str:
    return join_first(sorted(names), _NAMES_SHOWN_MAX)
