"""Run a mask in a private fork, and copy the files of its volumes to the fork that users get."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import PurePosixPath

from msgspec.structs import replace

from controller.model.apps import App
from controller.model.errors import AppJobNotFound, ChangeFailed
from controller.model.forks import MASK_TIMEOUT_S
from controller.model.jobs import AppJob, NewJob
from controller.model.masking import shorten_output
from controller.model.programs import python_arguments
from controller.model.releases import Release
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps import operations
from controller.state import ownership
from controller.state.fleet.log_tail import LINE_CHARS_MAX, read_tail
from controller.state.forks import AppCopy, ForkService
from controller.state.jobs.service import AppJobs
from controller.state.resources.images import ApplianceImages
from discovery.wire.errors import Conflict
from hostd.types.jobs import JobSpec
from hostd.types.volumes import VolumeMount

_SOURCE_DIR, _TARGET_DIR = "/volumes/source", "/volumes/target"
_COPY_ARGS = ("python3", *python_arguments("volume-copy"), _SOURCE_DIR, _TARGET_DIR)


def mask_volumes(release: Release) -> tuple[VolumeMount, ...]:
    """Return the mounts of the mask's job. Raises `Conflict` if two volumes have the same path."""
    mounts: dict[str, VolumeMount] = {}
    for mount in (mount for process in release.processes.values() for mount in process.volumes):
        if mount.name in ownership.per_node_volumes(release):
            continue
        if mounts.setdefault(mount.path, replace(mount, is_read_only=False)).name != mount.name:
            message = f"two volumes are mounted at {mount.path}, so the mask could reach only one"
            raise Conflict(message, hint="mount them at different paths")
    return tuple(mounts.values())


def check_volumes_reachable(copy: AppCopy) -> None:
    """Raise `Conflict` if another volume would hide copied files from the mask."""
    mounts = mask_volumes(copy.release)
    for name in copy.copied_volumes:
        paths = {PurePosixPath(mount.path) for mount in mounts if mount.name == f"{copy.app.id}.{name}"}
        if inner := next((mount for mount in mounts if paths.intersection(PurePosixPath(mount.path).parents)), None):
            raise Conflict(
                f"the volume at {inner.path} hides a directory of the volume {name}, so the mask could not reach it",
                hint=f"mount them side by side, or start that volume empty with --omit {copy.volume_item(name)}",
            )


async def run_mask(run: ChangeRun, forks: ForkService, private: App, args: Sequence[str]) -> None:
    """Run the mask once. It has no log, because it may print real data, which a drain or a viewer must not get."""
    release = await forks.store.release(private.id, private.release_id)
    request = NewJob(args=tuple(args), is_detached=True, has_log=False, volumes=mask_volumes(release))
    if web := release.processes.get("web"):
        request = replace(request, resources=web.resources)
    run.print("Masking the data")
    job = await _run_once(
        run, forks.jobs, private, "fork mask", lambda: forks.jobs.place(private, request, name="mask")
    )
    if job.exit_status != 0:
        hint = (
            "its output is not kept, as it may quote real data. To debug it, use `flynn run` in a fork without --mask"
        )
        raise ChangeFailed(f"the mask {operations.job_failure(job)}, so the fork was discarded", hint=hint)


async def rebuild_volume(run: ChangeRun, forks: ForkService, private: App, app: App, name: str) -> None:
    """Fill a volume of `app` with the files of the masked one, in a confined job of the private fork."""

    async def place() -> tuple[str, JobSpec]:
        release = await forks.store.release(private.id, private.release_id)
        mount = next(item for item in mask_volumes(release) if item.name == f"{private.id}.{name}")
        source = (await forks.store.volumes(private.id))[mount.name]
        request = NewJob(
            args=_COPY_ARGS,
            artifact_ids=await ApplianceImages(forks.store).artifact_ids(""),
            inherits_env=False,
            is_detached=True,
            user="0",  # to read and set every owner
            volumes=(VolumeMount(name=name, path=_SOURCE_DIR, size_bytes=mount.size_bytes),),
        )
        host_id, spec = await forks.jobs.place(private, request, name="volume-copy")
        client = forks.hosts.by_id[host_id].client
        target = await forks.volumes.ensure_volume(app, f"{app.id}.{name}", host_id, client)
        size_bytes = max(mount.size_bytes, (await client.get_volume(source.name_on_host)).size_bytes)
        target_mount = VolumeMount(name=target.name_on_host, path=_TARGET_DIR, size_bytes=size_bytes)
        return host_id, replace(spec, volumes=(*spec.volumes, target_mount))

    job = await _run_once(run, forks.jobs, private, f"fork volume {name}", place)
    if job.exit_status != 0:
        lines = await read_tail(forks.hosts, await forks.jobs.find(private, job.id), 1)
        reason = shorten_output("".join(lines), LINE_CHARS_MAX) or operations.job_failure(job)
        hint = "the fork was discarded. Have the mask delete that file, or leave the volume out with --omit APP/VOLUME"
        raise ChangeFailed(f"the masked volume {name} could not be copied: {reason}", hint=hint)


async def _run_once(
    run: ChangeRun, jobs: AppJobs, app: App, key: str, place: Callable[[], Awaitable[tuple[str, JobSpec]]]
) -> AppJob:
    """Return the ended job of this or an earlier attempt. It runs again if it was not started, or its node is lost."""
    if job_id := run.recall(key):
        with suppress(AppJobNotFound):
            return await _wait_for_job(jobs, app, job_id)
    host_id, spec = await place()
    await run.remember(key, spec.id)
    await jobs.start(host_id, spec)
    return await _wait_for_job(jobs, app, spec.id)


async def _wait_for_job(jobs: AppJobs, app: App, job_id: str) -> AppJob:
    try:
        async with asyncio.timeout(MASK_TIMEOUT_S):
            return [job async for job in jobs.wait(app, job_id)][-1]
    except TimeoutError:
        message = f"the mask did not finish in {MASK_TIMEOUT_S / 3600:g} hours, so the fork was discarded"
        raise ChangeFailed(message, hint="make it faster") from None
