"""The steps of a deploy that protect the data which an app's jobs have written outside their volumes."""

from __future__ import annotations

import asyncio
import shlex
import signal
from collections.abc import Iterable, Mapping
from contextlib import suppress

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.apps import App
from controller.model.errors import ChangeFailed, DataAtRisk
from controller.model.jobs import NewJob
from controller.model.releases import Release
from controller.server import job_files
from controller.server.changes.engine.run import ChangeRun
from controller.state.fleet.kept_paths import COPY_PURPOSE
from controller.state.fleet.translate import state_of
from discovery.kit.stored_task import Attempt
from discovery.wire.errors import ServiceError, Unavailable
from hostd.types.jobs import Job
from hostd.types.volumes import VolumeMount

COPY_TIMEOUT_S = 1800.0
_INSPECTED_TYPES_MAX = 8


def _running_jobs(run: ChangeRun, release: Release) -> list[Job]:
    return [
        job
        for job in run.api.forks.hosts.jobs_of(release.app_id)
        if job.spec.labels.get("release") == release.id and job.spec.labels.get("type") and job.status == "running"
    ]


async def check(run: ChangeRun, app: App, base: Release, release: Release, *, refuses: bool) -> None:
    """Warn if replacing the jobs of `base` would lose data, or with `refuses` raise `DataAtRisk`."""
    jobs_by_type = {job.spec.labels["type"]: job for job in _running_jobs(run, base) if state_of(job) == "up"}

    linked = {path: mount for type in jobs_by_type for path, mount in _kept_paths(base, type).items()}

    async def find(job: Job) -> list[str]:
        try:
            own_links = list(_kept_paths(base, job.spec.labels["type"]))
            return await job_files.find_data(run.api.forks.hosts, job, release, own_links)
        except Unavailable as error:  # An overloaded app must not hold up its fix.
            run.print(f" !     Not checking for data outside a volume, because {error.message}", is_notice=True)
            return []

    found = await asyncio.gather(*map(find, list(jobs_by_type.values())[:_INSPECTED_TYPES_MAX]))
    if not (paths := sorted({path for job_paths in found for path in job_paths})):
        return
    subject, flynn = f"{app.name} has written to {', '.join(paths)}, which no volume keeps", f"flynn -a {app.name}"
    keep = f"{flynn} volume keep {shlex.join(paths)}"
    if not refuses:
        run.print(f" !     {subject}. That data is now lost. To keep it in future: {keep}", is_notice=True)
        return
    name = job_files.DISPOSABLE_VARIABLE
    value = shlex.quote(shlex.join(paths))
    discard = f"add it to {name}" if name in release.env else f"{flynn} env set {name}={value}"
    remedy = f"To fix it, run: {keep}"
    if replaced := next((path for path in paths if path in linked), None):
        remedy = (
            f"The app has replaced the link {replaced} with a file, so it must use the volume directly. Copy the file "
            f"to {linked[replaced].path}{replaced} with `flynn exec`, configure that path, and discard the old one."
        )
    raise DataAtRisk(
        f"{subject}. This deploy would lose that data, so the current release keeps running",
        hint=f"if that data may be lost: {discard}\n{remedy}",
    )


def _kept_paths(release: Release, type: str) -> dict[str, VolumeMount]:
    mounts = release.processes[type].volumes if type in release.processes else ()
    return {path: mount for mount in mounts for path in mount.kept_paths or ()}


def newly_kept_paths(base: Release, release: Release) -> dict[str, dict[str, VolumeMount]]:
    """Return the volume of each path that only `release` keeps, by process type."""
    by_type = {
        type: {path: mount for path, mount in _kept_paths(release, type).items() if path not in _kept_paths(base, type)}
        for type in base.processes.keys() & release.processes.keys()
    }
    return {type: mounts for type, mounts in by_type.items() if mounts}


async def find_holders(run: ChangeRun, base: Release, release: Release) -> dict[str, Job]:
    """Return the job that has written to each newly kept path, if any. Raises `ServiceError`."""
    kept, holders = newly_kept_paths(base, release), dict[str, Job]()
    for job in _running_jobs(run, base):
        paths = list(kept.get(job.spec.labels["type"], ()))
        for path in await job_files.changed_paths(run.api.forks.hosts, job, paths) if paths else ():
            if path in holders:
                raise ChangeFailed(
                    f"the jobs {holders[path].spec.id} and {job.spec.id} each have their own {path}",
                    hint="save both with `flynn cp`, and scale the app down to the one job whose data it should keep",
                )
            holders[path] = job
    return holders


async def move(run: ChangeRun, app: App, base: Release, release: Release, holders: Mapping[str, Job]) -> None:
    """Copy the paths to their volumes. The jobs stay paused, so that they acknowledge no write that the copy lacks.

    Raises `ServiceError`, after which they run again.
    """
    kept, paths_by_copy = newly_kept_paths(base, release), dict[tuple[str, VolumeMount], list[str]]()
    for path, job in holders.items():
        paths_by_copy.setdefault((job.spec.id, kept[job.spec.labels["type"]][path]), []).append(path)
    try:
        for (job_id, mount), paths in paths_by_copy.items():
            run.print(f"Pausing {job_id}, and copying {', '.join(paths)} to the volume")
            await _copy(run, app, release, holders[paths[0]], mount, paths)
    except BaseException:
        await resume(run, [job.spec.id for job in holders.values()])
        raise


async def _copy(run: ChangeRun, app: App, release: Release, job: Job, mount: VolumeMount, paths: list[str]) -> None:
    jobs = run.api.forks.jobs
    new = NewJob(args=("tar",), release_id=release.id, volumes=(replace(mount, kept_paths=UNSET),), has_log=False)
    host_id, spec = await jobs.place(app, new, name="keep")
    args, labels = job_files.receive_args(mount.path, paths), spec.labels | {"purpose": COPY_PURPOSE}
    spec = replace(spec, args=args, user=job.spec.user, labels=labels)
    await jobs.track(app, Attempt(spec.id, host_id), timeout_s=COPY_TIMEOUT_S, is_migration=False)
    receiver = await jobs.start(host_id, spec)
    try:
        async with asyncio.timeout(COPY_TIMEOUT_S):
            await job_files.send(run.api.forks.hosts, job, paths, receiver)
    except (ServiceError, TimeoutError) as error:
        reason = error.message if isinstance(error, ServiceError) else f"it took more than {COPY_TIMEOUT_S:g} s"
        hint = f"the files are only in {job.spec.id}, for as long as it runs"
        raise ChangeFailed(f"failed to copy {', '.join(paths)}: {reason}", hint=hint) from error
    finally:
        with suppress(ServiceError):
            await jobs.stop(app, spec.id)


async def resume(run: ChangeRun, job_ids: Iterable[str]) -> None:
    """Let paused jobs continue, because their release stays current."""
    for job_id in set(job_ids):
        await job_files.resume(run.api.forks.hosts, job_id)


async def kill(run: ChangeRun, job_ids: Iterable[str]) -> None:
    """End paused jobs that were replaced. They cannot act on their stop signal, and their clients are waiting."""
    for job_id in job_ids:
        with suppress(ServiceError):
            await run.api.forks.hosts.host_of(job_id).client.signal(job_id, signal.SIGKILL)
