"""Fork an app: check everything, copy the chosen settings and the data, and start the copy.

With a mask, the data first goes to a private fork, in which the mask runs. The fork that users get is filled with dumps
and files of the result. It therefore never holds a value, a job, a log or a disk block that it may not have.

It acts through `ForkService` and not with the caller's rights, because a rehearsal's caller may be unable to fork.
"""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from controller import tables
from controller.model import progress
from controller.model.apps import App
from controller.model.auth import Team
from controller.model.envfile import check_value
from controller.model.errors import ChangeFailed
from controller.model.forks import ForkKind, NewFork, StoredFork
from controller.model.generated_secrets import SECRET_KEY_VARIABLE, may_hold_secret_key
from controller.model.history import RestorePlan
from controller.model.permissions import Permission
from controller.model.releases import HIDDEN_VALUE, OWN_KEYS, TEAM_REFERENCE, Release
from controller.model.resources import format_time
from controller.model.volume_backups import VolumeBackupState
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps import mask, operations
from controller.server.volume_backups import VolumeBackupService
from controller.state import fork_settings
from controller.state.admission.forecast import PlanForecast
from controller.state.forks import AppCopy, ForkService, fork_deleted
from controller.state.resources.service import ResourceService
from controller.state.store import new_id
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid, ServiceError
from hostd import cluster_version

_CREATED_KEY, _MASKED_KEY = "fork", "fork is masked"
_KEY_NOTICE = f"its files may contain the {SECRET_KEY_VARIABLE} of production"
_POLL_INTERVAL_S = 0.25


def _backups(forks: ForkService) -> VolumeBackupService:
    return VolumeBackupService(forks.store, forks.hosts)


@dataclass(frozen=True)
class _ForkPlan:
    """The apps of a fork, and with a mask the only app of the private fork."""

    copies: Sequence[AppCopy]
    private: AppCopy | None

    @property
    def unmasked_items(self) -> list[str]:
        """The copied data that the mask cannot reach, because it belongs only to other apps of the project."""
        first, *others = self.copies
        return sorted(
            {item for copy in others for item in copy.data_items} - first.data_items - {*first.selection.omitted}
        )


async def _plan(
    forks: ForkService,
    originals: Sequence[App],
    new: NewFork,
    kind: ForkKind,
    new_id: Callable[[str], str],
    first_releases: Mapping[str, Release] | None = None,
) -> _ForkPlan:
    copies = await forks.plan(originals, new, kind, lambda id: new_id(f"fork {id}"), first_releases)
    if not new.mask:
        return _ForkPlan(copies, None)
    id = new_id("mask")
    (private,) = await forks.plan(originals[:1], replace(new, name=f"mask-{id[:12]}"), ForkKind.MASK, lambda _: id)
    if private.data_items != copies[0].data_items:
        raise _data_changed(originals[0])
    return _ForkPlan(copies, dataclasses.replace(private, schedules=()))


def _data_changed(original: App) -> ChangeFailed:
    """Return the error for data that would otherwise be copied without the mask."""
    return ChangeFailed(f"the resources or volumes of {original.name} have just changed", hint="repeat the command")


async def check_fork(api: CallerApi, originals: Sequence[App], new: NewFork) -> list[RestorePlan]:
    """Return the plans of a user's fork from the backups, or raise why it would be refused now. Changes nothing."""
    plan = await _plan(api.forks, originals, new, ForkKind.STANDALONE, lambda _: new_id())
    await _check(api, plan, new)
    return [_with_fork_notes(copy.restore) for copy in plan.copies if copy.restore]


def _with_fork_notes(plan: RestorePlan) -> RestorePlan:
    code = ["The fork gets the current code and variables instead."] if plan.parts[0].problem else []
    return replace(
        plan, notes=(*code, *plan.notes, "Routes, schedules and the choice of workers are the current ones.")
    )


async def _check(api: CallerApi, plan: _ForkPlan, new: NewFork) -> None:
    forks, forecast, first = api.forks, PlanForecast(), plan.copies[0]
    _check_items(plan, new)
    names = sorted(name for copy in plan.copies for name in copy.app.grants or ())
    if names and first.app.fork_kind is ForkKind.STANDALONE:
        await cluster_version.require(forks.store.raw, cluster_version.RELEASE_1_1, "grants")
        team = Team(id=first.app.team_id, name="") if first.app.team_id else None
        if not await api.can(Permission.SECRET_READ, team):
            hint = f"this needs a role with access to secrets on the whole {'team' if team else 'cluster'}; use --set"
            raise Forbidden(f"you may not grant the shared variable {names[0]} to a fork", hint=hint)
    for copy in plan.copies if new.mask else ():
        if await _may_hold_key(forks, copy):
            message = f"v{copy.source.number} of {copy.original.name} was built by an older version, and {_KEY_NOTICE}"
            raise Conflict(message, hint=f"build {copy.original.name} again with `git push -o rebuild`, and fork that")
    await forks.jobs.wait_for_hosts()
    for copy in plan.copies if new.is_from_backup else ():
        for name in copy.copied_volumes:
            await _backups(forks).check_restorable(copy.original, name, copy.backup_id(name))
    await forks.check(plan.copies, new, forecast)
    if plan.private:
        await cluster_version.require(forks.store.raw, cluster_version.RELEASE_1_1, "a mask")
        mask.check_volumes_reachable(first)
        await forks.check([plan.private], new, forecast)


async def _may_hold_key(forks: ForkService, copy: AppCopy) -> bool:
    return any(map(may_hold_secret_key, await forks.store.artifacts(copy.source.artifact_ids[-1:])))


def _check_items(plan: _ForkPlan, new: NewFork) -> None:
    """Raise `Invalid` for a choice that would not do what it says, and `Conflict` for data beyond the mask's reach."""
    for name, value in new.values.items():
        check_value(name, value)
        if value == HIDDEN_VALUE or set(TEAM_REFERENCE.findall(value)) - OWN_KEYS:
            hint = "pass a real value, or pass the original's variable on with --keep"
            raise Invalid(f"the value of {name} is a placeholder, or refers to a shared variable or an app", hint=hint)
    if managed := new.values.keys() & {variable for copy in plan.copies for variable in copy.resources}:
        raise Invalid(f"{min(managed)} is set by a resource", hint="the fork gets its own copy of that resource")
    if twice := {*new.omitted} & {*new.kept, *new.values} | {*new.kept} & new.values.keys():
        raise Invalid(f"{min(twice)[:80]} is named by more than one of --set, --keep and --omit", hint="choose one")
    items = {item for copy in plan.copies for item in (*_setting_items(copy), *copy.data_items)}
    if unknown := {*new.omitted, *(item for item in new.kept if not item.endswith("*"))} - items:
        hint = "name a variable, the path of a mounted file, a schedule, a resource, or a volume with data as APP/NAME"
        raise Invalid(f"{plan.copies[0].original.name} has no {min(unknown)[:80]!r}", hint=hint)
    if new.mask and (unnamed := [item for item in plan.unmasked_items if item not in new.kept]):
        raise Conflict(
            f"the mask runs in {plan.copies[0].original.name}, so it cannot reach {', '.join(unnamed)}",
            hint=f"start each of them empty, as with --omit {unnamed[0]}, or pass on its real data with --keep",
        )


def _setting_items(copy: AppCopy) -> set[str]:
    return {*(name for name, _ in fork_settings.settings_of(copy.source)), *(item.name for item in copy.schedules)}


async def create_fork(
    run: ChangeRun,
    forks: ForkService,
    original: App,
    new: NewFork,
    kind: ForkKind,
    first_releases: Mapping[str, Release],
) -> dict[str, App]:
    """Create or resume the change's fork, and return its apps by the IDs of their originals. A failure deletes it.

    `first_releases` is for a rehearsal. By app ID, it has a release for each further app that is not deployed yet.
    The copies of those apps get no jobs and no routes, and in a rehearsal neither does the copy of `original`.
    """
    fork_id, is_standalone = run.derived_id(f"fork {original.id}"), kind is ForkKind.STANDALONE
    try:
        record = await forks.record(fork_id)
        if (record is None and run.recall(_CREATED_KEY)) or (record and record.expires_in_s <= 0):
            raise fork_deleted()
        if record is None or not record.is_prepared:
            record = await _prepare(run, forks, original, new, kind, record, first_releases)
        if new.mask:
            await forks.delete(run.derived_id("mask"))
        apps = {id: (await forks.store.app_with_revision(copy_id))[0] for id, copy_id in record.app_ids.items()}
        idle_ids = {*first_releases, *([] if is_standalone else [original.id])}
        await _start(run, forks, [app for id, app in apps.items() if id not in idle_ids], new)
        if is_standalone:
            await forks.mark_ready(fork_id)
        return {id: (await forks.store.app_with_revision(app.id))[0] for id, app in apps.items()}
    except ServiceError as error:
        if not error.retry:
            await forks.delete(run.derived_id("mask"))
            await forks.delete(fork_id)
        raise


async def _prepare(
    run: ChangeRun,
    forks: ForkService,
    original: App,
    new: NewFork,
    kind: ForkKind,
    record: StoredFork | None,
    first_releases: Mapping[str, Release],
) -> StoredFork:
    originals = await forks.originals_of(original)
    originals += [(await forks.store.app_with_revision(id))[0] for id in first_releases]
    originals = [app for app in originals if record is None or app.id in record.app_ids]
    plan = await _plan(forks, originals, new, kind, run.derived_id, first_releases)
    if record is None:
        await _check(run.api, plan, new)
        for line in (line for copy in plan.copies if copy.restore for line in _with_fork_notes(copy.restore).lines()):
            run.print(line)
        record = _new_record(run, plan.copies, new)
        if new.mask:
            record = replace(record, is_masked=not plan.unmasked_items, unmasked=tuple(plan.unmasked_items))
    elif new.mask and tuple(plan.unmasked_items) != record.unmasked:
        raise _data_changed(original)
    await forks.create_apps(plan.copies, record)
    await run.remember(_CREATED_KEY, plan.copies[0].app.id)
    await _describe(run, forks, plan.copies, new)
    masked = await _mask_privately(run, forks, plan.private, new) if plan.private else None
    await _copy_data(run, forks, plan.copies, new, masked)
    for copy in (plan.private, *plan.copies):
        if copy and copy.restore:
            await _check_result(forks, copy)
    await forks.update_record(plan.copies[0].app.id, is_prepared=True)
    return record


async def _check_result(forks: ForkService, copy: AppCopy) -> None:
    """Check that a copy has the planned code and volumes. The restore of a database checks its own time."""
    app, _ = await forks.store.app_with_revision(copy.app.id)
    state = await tables.VOLUME_BACKUPS.get(forks.store.raw, app.id) or VolumeBackupState()
    restored_ids = {
        name: status.last_restore.backup.id for name, status in state.volumes.items() if status.last_restore
    }
    release = await forks.store.release(app.id, app.release_id)
    has_planned_files = all(copy.backup_id(name) == id for name, id in restored_ids.items())
    if release.all_artifact_ids != copy.source.all_artifact_ids or not has_planned_files:
        raise ChangeFailed(
            f"the backups of {copy.original.name} have changed during the fork", hint="repeat the command"
        )


def _new_record(run: ChangeRun, copies: Sequence[AppCopy], new: NewFork) -> StoredFork:
    return StoredFork(
        app_ids={copy.original.id: copy.app.id for copy in copies},
        change_id=run.change.id,
        created_by=run.change.actor,
        expires_in_s=new.ttl_s,
        target_at=new.target_at,
    )


async def _describe(run: ChangeRun, forks: ForkService, copies: Sequence[AppCopy], new: NewFork) -> None:
    leftovers = await forks.leftovers(copies)
    for copy in copies:
        run.print(f"Created {copy.app.name} from {copy.original.name} v{copy.source.number}")
        if copy.app.fork_kind is ForkKind.STANDALONE:
            for line in _selection_lines(copy):
                run.print(f"  {line}")
            if await _may_hold_key(forks, copy):
                run.print(f"  An older version has built the code, and {_KEY_NOTICE}", is_notice=True)
        for description, texts in leftovers.items():
            if names := fork_settings.settings_containing(copy.release, texts):
                run.print(f"  These settings still contain {description}: {', '.join(names)}", is_notice=True)
        if fork_settings.settings_containing(copy.release, set().union(*leftovers.values())):
            run.print(f"  To change a variable: flynn -a {copy.app.name} env set NAME=VALUE", is_notice=True)


def _selection_lines(copy: AppCopy) -> Iterator[str]:
    """Yield the names of everything that a copy gets from its original's settings, and of what it does not get."""
    schedules = [item.name for item in copy.schedules if copy.selection.passes(item.name)]
    present = {*(name for name, _ in fork_settings.settings_of(copy.release)), *schedules, *copy.resources}
    lists = {
        "Values passed on": fork_settings.passed_settings(copy.release, copy.selection),
        "Shared variables granted": copy.app.grants or (),
        "Commands passed on": fork_settings.types_with_commands(copy.release),
        "Schedules passed on": schedules,
        "Left out": sorted(_setting_items(copy) - present | copy.data_items & {*copy.selection.omitted}),
    }
    yield from (f"{title}: {', '.join(names)}" for title, names in lists.items() if names)
    yield "The code is passed on with the description of its commit, and with any value that its build wrote into it"


@dataclass(frozen=True)
class _MaskedData:
    """The private fork's app after the mask, and the names of its resources by those of the originals."""

    app: App
    resource_names: Mapping[str, str]


async def _mask_privately(run: ChangeRun, forks: ForkService, private: AppCopy, new: NewFork) -> _MaskedData:
    """The private fork never becomes prepared or ready, so the API only reads it, and it ends with the change."""
    await forks.create_apps([private], _new_record(run, [private], new))
    items = str(sorted(private.data_items))
    if (run.recall(_MASKED_KEY) or items) != items:  # The mask of an earlier attempt has not seen the new data.
        raise _data_changed(private.original)
    names = await _copy_data(run, forks, [private], new, None)
    await run.remember(_MASKED_KEY, items)
    app, _ = await forks.store.app_with_revision(private.app.id)
    await mask.run_mask(run, forks, app, new.mask)
    return _MaskedData(app, {name: copy for name, copy in names.items() if name not in private.selection.omitted})


async def _copy_data(
    run: ChangeRun, forks: ForkService, copies: Sequence[AppCopy], new: NewFork, masked: _MaskedData | None
) -> dict[str, str]:
    """Return the names of the new resources by the originals'. Their servers copy data while the volumes are copied."""
    names = await forks.add_resources(copies, new, masked.resource_names if masked else {})
    for copy in copies:
        for name in copy.copied_volumes:
            if masked and copy.original.id == masked.app.parent_id:
                await mask.rebuild_volume(run, forks, masked.app, copy.app, name)
                run.print(f"Copied the masked files of volume {name} to {copy.app.name}")
            elif new.is_from_backup:
                backup = await _backups(forks).restore_into(copy.original, copy.app, name, copy.backup_id(name))
                run.print(f"Restored volume {name} of {copy.original.name} as of {format_time(backup.finished_at)}")
            else:
                await forks.volumes.copy(copy.original, copy.app, name)
                run.print(f"Copied volume {name} of {copy.original.name}")
    for source_name, name in names.items():
        await _wait_for_copy(run, forks.resources, name)
        if masked and source_name in masked.resource_names:
            run.print(f"Loaded a dump of the masked {source_name} into {name}")
        else:
            is_empty = any(source_name in copy.selection.omitted for copy in copies)
            run.print(f"Created the empty {name}" if is_empty else f"Copied {source_name} to {name}")
    await forks.share_resources(copies, names)
    return names


async def _wait_for_copy(run: ChangeRun, resources: ResourceService, name: str) -> None:
    available_s, last_message = clock.monotonic_s(), ""
    while (resource := await resources.get(name)).state != "ready":
        available_s = available_s if resource.state == "unavailable" else clock.monotonic_s()
        is_lost = clock.monotonic_s() - available_s > operations.RESOURCE_UNAVAILABLE_TIMEOUT_S
        if is_lost or resource.state in ("failed", "removed"):
            message = progress.resource_not_ready(resource).message
            raise ChangeFailed(message, hint="the fork was discarded; fix the cause, and repeat the command")
        if resource.message not in ("", last_message):
            last_message = resource.message
            run.print(f"  {name}: {resource.message}", is_notice=True)
        await asyncio.sleep(_POLL_INTERVAL_S)
    if resource.copy_notice:
        run.print(resource.copy_notice, is_notice=True)


async def _start(run: ChangeRun, forks: ForkService, apps: Sequence[App], new: NewFork) -> None:
    """Start the apps together, as they may need each other. A fork that does not come up is kept for debugging."""
    types = {app.id: await forks.start(app) for app in apps}
    if apps and apps[0].fork and new.allowed:
        await forks.change_allowances(apps[0].fork.id, allow=new.allowed)

    def missing_types(app: App) -> list[str]:
        return sorted(
            types[app.id] - {job.group.type for job in forks.hosts.fleet.jobs_of(app.id) if job.state == "up"}
        )

    timeout_s = max((app.deploy_timeout_s for app in apps), default=0)
    await forks.hosts.notifier.wait_until(lambda: not any(map(missing_types, apps)), timeout_s)
    for app in filter(missing_types, apps):
        warning = f"Warning: {', '.join(missing_types(app))} of {app.name} did not start"
        run.print(f"{warning}; see `flynn -a {app.name} log`", is_notice=True)
