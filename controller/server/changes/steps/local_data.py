"""Check and copy the data that an app's jobs have written outside their volumes. The steps are in `files.py`."""

from __future__ import annotations

import asyncio
import shlex
import signal
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.config_patch import KEPT_VOLUME, KEPT_VOLUME_PATH, ConfigPatch, Rollback, VolumeEdit
from controller.model.endpoints.changes import DISCARD_FILES_PARAMETER, PATCH_CONFIG
from controller.model.endpoints.jobs import LIST_RETAINED_FILES
from controller.model.errors import ChangeFailed, DataAtRisk
from controller.model.jobs import NewJob
from controller.model.releases import NewRelease, Release
from controller.model.remedies import remedy_with_call
from controller.server import job_files
from controller.server.changes.engine.run import ChangeRun
from controller.state.fleet.kept_paths import COPY_PURPOSE
from discovery.kit.stored_task import Attempt
from discovery.text import format_bytes
from discovery.wire.errors import Remedy, ServiceError, Unavailable
from hostd.client import HostClient
from hostd.errors import JobNotFound, JobNotRunning
from hostd.types.files import FileGroup, FileScan, FileSelection, FileSummary
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount

COPY_TIMEOUT_S = 1800.0
SOURCE_JOB_KEY = "files from"
"""In the journal of a change that keeps the retained files of this ended job, instead of those of a running job."""
KEEP_PURPOSE = "fix it"
DISCARD_PURPOSE = "discard the files this once"
"""The purposes of the two remedies for a refused deploy."""
SPARE_DISK_BYTES = 512 * MIB
"""What a copy must leave free. On a full disk the store stops, and nothing could then end the pause of the job."""
_NOT_RETAINED = "The node's disk is too full to retain them, so discarded files are lost for good"
_REPORT_TIMEOUT_S = 10.0
_INSPECTED_JOBS_MAX = 16
_SHOWN_PATHS_MAX = 8


@dataclass(frozen=True, kw_only=True)
class FileHolder:
    """A job with files that must move to a volume. If it has ended, they come from what its node has retained."""

    job_id: str
    host_id: str
    process_type: str
    user: str
    size_bytes: int
    has_ended: bool = False


def _running_jobs(run: ChangeRun, release: Release) -> list[Job]:
    return [
        job
        for job in run.api.forks.hosts.jobs_of(release.app_id)
        if job.spec.labels.get("release") == release.id and job.spec.labels.get("type") and job.status == "running"
    ]


def _kept_paths(release: NewRelease, type: str) -> dict[str, VolumeMount]:
    mounts = release.processes[type].volumes if type in release.processes else ()
    return {path: mount for mount in mounts for path in mount.kept_paths or ()}


# Checking a deploy


async def check(
    run: ChangeRun, app: App, base: Release, release: Release, *, refuses: bool, is_only_release: bool
) -> None:
    """Report the files that replacing the jobs of `base` would discard.

    With `refuses`, raise `DataAtRisk` if there is a database or an upload directory among them. A change that was
    told to discard files is never refused. Files that could not be examined refuse nothing, because an overloaded app
    must not hold up its own fix. The output says so.

    `is_only_release` says that the change does nothing but deploy `release`. The error can then offer to deploy that.
    """
    jobs = _running_jobs(run, base)
    summaries = await asyncio.gather(*(_summarize(run, job, base, release) for job in jobs[:_INSPECTED_JOBS_MAX]))
    gaps = {summary.gap for summary in summaries if summary.gap}
    if len(jobs) > _INSPECTED_JOBS_MAX:
        gaps.add(f"only {_INSPECTED_JOBS_MAX} of its jobs were examined")
    data = _merge([summary.data for summary in summaries])
    code = _merge([summary.code for summary in summaries])
    others = _merge([summary.others for summary in summaries])

    def notify(text: str) -> None:
        run.print(f" !     {text}", is_notice=True)

    can_retain = all(summary.can_retain for summary in summaries)
    retained = f"`flynn -a {app.name} volume retained` lists the files of ended jobs" if can_retain else _NOT_RETAINED
    for gap in sorted(gaps):
        notify(f"It is unknown whether {app.name} has data outside a volume, because {gap}.")
    if code.count:
        notify(f"Unexpected code: {app.name} has written {_describe(code)}. A deploy discards it.")
        notify("If the app does not generate this code itself, it may be a sign of a break-in.")
    if others.count:
        notify(f"A deploy discards {_describe(others)}, which {app.name} has written. {retained}.")
    if not data.count:
        return
    subject = f"{app.name} has written to {_describe(data)}, which no volume keeps"
    if not refuses or run.change.discards_files:
        notify(f"{subject}. The new jobs start without that data. {retained}.")
        return
    links = {path: mount for job in jobs for path, mount in _kept_paths(base, job.spec.labels["type"]).items()}
    has_shell = all(summary.has_shell for summary in summaries)
    code_directories = tuple(path for summary in summaries for path in summary.code_directories)
    merged = FileSummary(data=data, code_directories=code_directories, has_shell=has_shell)
    hint, remedies = _ways_out(app, release, merged, links)
    if not can_retain:
        hint = f"{_NOT_RETAINED}; download them first with `flynn cp`.\n{hint}"
    if is_only_release:
        remedies.insert(0, _discard_remedy(app, base, release))
    message = f"{subject}. This deploy would lose that data, so the current release keeps running"
    run.report = replace(run.report, has_data_at_risk=True)
    raise DataAtRisk(message, hint=hint, remedies=remedies)


async def _summarize(run: ChangeRun, job: Job, base: Release, release: Release) -> FileSummary:
    linked_paths = list(_kept_paths(base, job.spec.labels["type"]))
    return await job_files.summarize(run.api.forks.hosts, job, release, linked_paths=linked_paths)


def _merge(groups: Sequence[FileGroup]) -> FileGroup:
    """Combine the files of several jobs. They mostly write the same paths, so their counts are not added."""
    paths = sorted({path for group in groups for path in group.paths})
    count = max([len(paths), *(group.count for group in groups)])
    return FileGroup(count=count, paths=tuple(paths[:_SHOWN_PATHS_MAX]))


def _describe(group: FileGroup) -> str:
    text = ", ".join(path if job_files.is_plain(path) else ascii(path[:100]) for path in group.paths)
    unnamed_count = group.count - len(group.paths)
    return f"{text} and {unnamed_count} more" if unnamed_count else text


def _ways_out(
    app: App, release: Release, summary: FileSummary, links: Mapping[str, VolumeMount]
) -> tuple[str, list[Remedy]]:
    """Return the hint and the remedies of a refusal. `links` are the paths that the base release already keeps."""
    data = summary.data
    flynn = f"flynn -a {app.name}"
    variable = job_files.DISPOSABLE_VARIABLE
    paths = job_files.keepable_paths(summary)
    is_compose_app = COMPOSE_PROJECT_META_KEY in app.meta
    lines = ["to discard it this once, repeat the command with --discard-files, or push with -o discard-files"]
    if is_compose_app or variable in release.env or not paths:
        lines.append(f"If it may always be lost, list its paths in the variable {variable}.")
    else:
        lines.append(f"If it may always be lost: {flynn} env set {variable}={shlex.quote(shlex.join(paths))}")
    if any(path in summary.code_directories for path in data.paths):
        lines.append("An upload directory contains code. Remove that with `flynn exec` before you keep the directory.")
    remedies = []
    replaced_link = next((path for path in paths if path in links), None)
    if replaced_link:
        lines.append(
            f"The app has replaced the link {replaced_link} with a file, so it must use the volume directly. Copy the "
            f"file to {links[replaced_link].path}{replaced_link} with `flynn exec`, configure that path, and discard "
            "the old one."
        )
    elif is_compose_app or not summary.has_shell:  # `volume keep` needs a shell, and a compose file would undo it.
        add_volume = "in the compose file" if is_compose_app else "with `flynn volume add`"
        lines.append(
            f"To keep it, mount a volume at its directory {add_volume}, and deploy that with --discard-files. The "
            f"volume starts without the data. `{flynn} volume retained` then shows how to download it, "
            "and `flynn cp` uploads it again."
        )
    elif data.count > len(data.paths):
        lines.append(f"To keep all of it, name the directories that hold it: {flynn} volume keep DIRECTORY/")
    elif paths:
        edit = VolumeEdit(name=KEPT_VOLUME, path=KEPT_VOLUME_PATH, kept_paths=tuple(paths))
        command = f"{flynn} volume keep {shlex.join(paths)}"
        remedies.append(remedy_with_call(KEEP_PURPOSE, command, PATCH_CONFIG(app.name, body=ConfigPatch(volume=edit))))
        lines.append(remedies[-1].sentence())
    return "\n".join(lines), remedies


def _discard_remedy(app: App, base: Release, release: Release) -> Remedy:
    """The refused command is not known here, and may contain secrets. Its release exists, so that can be deployed."""
    patch = ConfigPatch(rollback=Rollback(release_id=release.id, base_id=base.id))
    command = f"flynn -a {app.name} release rollback v{release.number} --discard-files"
    call = PATCH_CONFIG(app.name, body=patch, query={DISCARD_FILES_PARAMETER: "true"})
    return remedy_with_call(DISCARD_PURPOSE, command, call, loses_data=True)


# Moving files to a volume


def newly_kept_paths(base: Release, release: NewRelease) -> dict[str, dict[str, VolumeMount]]:
    """Return the volume of each path that only `release` keeps, by process type."""
    by_type = {
        type: {path: mount for path, mount in _kept_paths(release, type).items() if path not in _kept_paths(base, type)}
        for type in base.processes.keys() & release.processes.keys()
    }
    return {type: mounts for type, mounts in by_type.items() if mounts}


async def find_holders(run: ChangeRun, base: Release, release: Release) -> dict[str, FileHolder]:
    """Return the job that has written to each newly kept path, if any. Raises `ServiceError`."""
    kept = newly_kept_paths(base, release)
    if source_job_id := run.recall(SOURCE_JOB_KEY):
        return await _retained_holders(run, base.app_id, source_job_id, kept)
    holders: dict[str, FileHolder] = {}
    for job in _running_jobs(run, base):
        type = job.spec.labels["type"]
        if type not in kept:
            continue
        summary = await job_files.scan(run.api.forks.hosts, job, FileScan(watched_paths=tuple(kept[type])))
        if summary.gap:
            hint = "name only the file or directory that holds the data"
            raise ChangeFailed(f"cannot examine the files of {job.spec.id}, because {summary.gap}", hint=hint)
        if summary.code.count:
            raise _contains_code(_describe(summary.code), "remove it with `flynn exec`, or keep only the data files")
        for path in summary.written_paths:
            if path in holders:
                raise ChangeFailed(
                    f"the jobs {holders[path].job_id} and {job.spec.id} each have their own {path}",
                    hint="save both with `flynn cp`, and scale the app down to the one job whose data it should keep",
                )
            holders[path] = FileHolder(
                job_id=job.spec.id,
                host_id=job.host_id,
                process_type=type,
                user=job.spec.user,
                size_bytes=summary.written_bytes,
            )
    return holders


def _contains_code(paths: str, advice: str) -> ChangeFailed:
    """A volume would carry an intruder's script through every later deploy."""
    message = f"the files to keep include code, which a deploy must be able to replace: {paths}"
    return ChangeFailed(message, hint=f"{advice}. If you did not expect this code, it may be a sign of a break-in")


async def _retained_holders(
    run: ChangeRun, app_id: str, job_id: str, kept: Mapping[str, Mapping[str, VolumeMount]]
) -> dict[str, FileHolder]:
    """The list comes from the API, which checks that the caller may read the files."""
    records = await run.api.send(LIST_RETAINED_FILES(app_id))
    record = next((item for item in records if item.job_id == job_id and item.process_type in kept), None)
    if record is None:
        message = f"no reachable node has files of a job {job_id!r} of the app's process types"
        raise ChangeFailed(message, hint="`flynn volume retained` lists the jobs")
    for directory in filter(job_files.is_plain, record.summary.code_directories):
        if job_files.is_below(directory, kept[record.process_type]):
            raise _contains_code(directory, "download it with `flynn cp`, and upload only its data files")
    holder = FileHolder(
        job_id=job_id,
        host_id=record.host_id,
        process_type=record.process_type,
        user=record.user,
        size_bytes=record.size_bytes,
        has_ended=True,
    )
    return dict.fromkeys(kept[record.process_type], holder)


async def check_retained(run: ChangeRun, app: App, paths: Collection[str]) -> None:
    """Raise `DataAtRisk` if only an ended job has some of these paths, for example after a crash.

    The caller is about to keep the paths, and no running job has written them. The volume would start without the
    data, although the user probably expects it there.
    """
    if not paths or run.change.discards_files:
        return
    for record in await job_files.retained_files(run.api.forks.hosts, app):
        known_paths = (*record.summary.data.paths, *record.summary.others.paths)
        found = [path for path in sorted(paths) if any(job_files.is_below(known, [path]) for known in known_paths)]
        if found:
            remedy = keep_retained_remedy(app, record.job_id, found)
            raise DataAtRisk(
                f"no running job has written to {', '.join(found)}, but the ended job {record.job_id} has",
                hint=f"to start without that data, repeat the command with --discard-files\n{remedy.sentence()}",
                remedies=[remedy],
            )


def keep_retained_remedy(app: App, job_id: str, paths: Sequence[str]) -> Remedy:
    """Return the command that gives the retained files of an ended job back to its app."""
    edit = VolumeEdit(name=KEPT_VOLUME, path=KEPT_VOLUME_PATH, kept_paths=tuple(paths), source_job_id=job_id)
    command = shlex.join(["flynn", "-a", app.name, "volume", "keep", "--from", job_id, *paths])
    return remedy_with_call("give it that job's files", command, PATCH_CONFIG(app.name, body=ConfigPatch(volume=edit)))


async def move(run: ChangeRun, app: App, base: Release, release: Release, holders: Mapping[str, FileHolder]) -> None:
    """Pause the jobs, and copy the paths to their volumes. Raises `ServiceError`.

    The jobs stay paused even after an error, so that they acknowledge no write that the copy lacks. The caller must
    end the pause with `resume` or `kill`.
    """
    kept = newly_kept_paths(base, release)
    paths_by_copy: dict[tuple[FileHolder, VolumeMount], list[str]] = {}
    for path, holder in holders.items():
        paths_by_copy.setdefault((holder, kept[holder.process_type][path]), []).append(path)
    for (holder, mount), paths in paths_by_copy.items():
        run.print(f"Copying {', '.join(paths)} from {holder.job_id} to the volume")
        await _copy(run, app, release, holder, mount, paths)


async def _copy(
    run: ChangeRun, app: App, release: Release, holder: FileHolder, mount: VolumeMount, paths: list[str]
) -> None:
    jobs = run.api.forks.jobs
    hosts = run.api.forks.hosts
    new = NewJob(args=("tar",), release_id=release.id, volumes=(replace(mount, kept_paths=UNSET),), has_log=False)
    host_id, spec = await jobs.place(app, new, name="keep")
    await _check_space(job_files.host_by_id(hosts, host_id).client, host_id, holder.size_bytes)
    args = job_files.receive_args(mount.path, paths)
    spec = replace(spec, args=args, user=holder.user, labels=spec.labels | {"purpose": COPY_PURPOSE})
    await jobs.track(app, Attempt(spec.id, host_id), timeout_s=COPY_TIMEOUT_S, is_migration=False)
    receiver = await jobs.start(host_id, spec)
    try:
        async with asyncio.timeout(COPY_TIMEOUT_S):
            client = job_files.host_by_id(hosts, holder.host_id).client
            selection = FileSelection(paths=tuple(paths))
            if holder.has_ended:
                await job_files.send(hosts, client.export_retained_files(holder.job_id, selection), receiver)
            else:
                await client.pause(holder.job_id)  # While the receiver exists, no loop replaces an unresponsive job.
                await job_files.send(hosts, client.export_files(holder.job_id, selection), receiver)
    except (ServiceError, TimeoutError) as error:
        reason = error.message if isinstance(error, ServiceError) else f"it took more than {COPY_TIMEOUT_S:g} s"
        hint = f"the files of {holder.job_id} are unchanged. The copy needs /bin/sh and tar in the app's image"
        raise ChangeFailed(f"failed to copy {', '.join(paths)}: {reason}", hint=hint) from error
    finally:
        with suppress(ServiceError):
            await jobs.stop(app, spec.id)


async def _check_space(client: HostClient, host_id: str, size_bytes: int) -> None:
    """Raise `ChangeFailed` unless the node of the volume has room for a copy."""
    needed_bytes = size_bytes + SPARE_DISK_BYTES
    free_bytes = (await client.report(timeout_s=_REPORT_TIMEOUT_S)).disk_free_bytes
    if free_bytes < needed_bytes:
        raise ChangeFailed(
            f"the copy needs {format_bytes(needed_bytes)} free on node {host_id}, which has {format_bytes(free_bytes)}",
            hint="free some space on that node, and repeat the command. The app's files are unchanged",
        )


async def resume(run: ChangeRun, job_ids: Iterable[str]) -> None:
    """Let jobs continue, because their release stays current. See `_end_pause`."""
    await _end_pause(run, job_ids, lambda client, job_id: client.resume(job_id))


async def kill(run: ChangeRun, job_ids: Iterable[str]) -> None:
    """End paused jobs that were replaced. They cannot act on their stop signal, and their clients are waiting."""
    await _end_pause(run, job_ids, lambda client, job_id: client.signal(job_id, signal.SIGKILL))


async def _end_pause(
    run: ChangeRun, job_ids: Iterable[str], command: Callable[[HostClient, str], Awaitable[None]]
) -> None:
    """Send a command for each job that has not ended. This is safe to repeat, and for a job that is not paused.

    Raises `Unavailable` if a job may still be paused, after trying all the others.
    """
    hosts = run.api.forks.hosts
    await hosts.wait_reported()  # A new leader must not mistake a job that it has not seen yet for one that has ended.
    failure = None
    for job_id in sorted(set(job_ids)):
        job = hosts.job(job_id) or next((item for item in hosts.jobs_on_down_nodes() if item.spec.id == job_id), None)
        if job is None or job.status in TERMINAL_JOB_STATUSES:
            continue
        try:
            await command(job_files.host_by_id(hosts, job.host_id).client, job_id)
        except (JobNotFound, JobNotRunning):
            continue
        except ServiceError as error:
            failure = Unavailable(f"job {job_id} may still be paused: {error.message}", hint=error.hint)
    if failure:
        raise failure
