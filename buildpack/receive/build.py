"""Turns a commit into a running release: a build job, the release, its deployment; the pusher sees every step.

Keeps no state. A push that is cut off before the release exists leaves neither job nor blob; afterwards the controller
continues alone. Called by `push`; raises the controller's own errors, `BuildFailed` and `DeploymentFailed`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import msgspec

from buildpack.errors import BuildFailed, DeploymentFailed
from buildpack.types import BuildResult
from controller.blobstore.client import Shelf
from controller.blobstore.errors import BlobNotFound
from controller.client import ControllerClient
from controller.errors import DeploymentInProgress, NoRelease, ReleaseOutdated
from controller.types import (
    BUILD_COMMAND,
    RELEASE_COMMAND,
    RELEASE_PROCESS,
    App,
    AppJob,
    Artifact,
    Deployment,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewRelease,
    ProcessType,
    Release,
    is_web,
    service_name,
)
from discovery.wire import clock
from discovery.wire.errors import NotFound, ServiceError, Unavailable
from hostd.types import MIB, ImageConfig, Layer, Port, Resources, VolumeMount

log = logging.getLogger(__name__)

T = TypeVar("T")
Say = Callable[[str], Awaitable[None]]

COMPILE = BUILD_COMMAND
SHELL = ("/bin/sh", "-c")
RUNNER = ("/bin/sh", "/app/.hostd/start")
SLUG_BYTES_MAX = 1024**3
RESULT_BYTES_MAX = 1024**2
ENVIRONMENT_BYTES_MAX = 100 * 1024  # one variable of a process may have 128 KiB
PATHS_LETTERS_MAX = 4096  # what the controller takes as a value of meta
PATIENCE_S = 60.0
RETRY_S = 0.5
SILENCE_S = 2.0
TIDY_S = 10.0
PREPARING = RELEASE_PROCESS
"""The process type that is a command to run once, before a release serves."""
_ENV, _PATHS = "build.env", "build.paths"
"""In a release's meta: a digest of the variables and images of its build, and what mattered to it; nothing is all."""
_ENDED = frozenset({"down", "crashed", "failed"})


@dataclass(frozen=True, kw_only=True)
class BuildSettings:
    """The limits of a build job, and the ids of the artifacts of images `build` and `stack`."""

    build_artifact: str
    stack_artifact: str
    memory_bytes: int = 2048 * MIB
    cpu_millis: int = 500
    pids_max: int = 2048
    temp_disk_bytes: int = 16384 * MIB
    cache_bytes: int = 4096 * MIB
    slug_unpacked_bytes_max: int = 4096 * MIB
    timeout_s: float = 1800.0


@dataclass(frozen=True, kw_only=True)
class Source:
    """What is to be built; `content` is a tar of the commit's files, `pusher` the SSH key that it came with.

    `submodules` are those of the commit, as `Repositories.submodules` says them.
    Only a build of one that `has_dockerfile` may make mounts.
    `repository_id` is the app whose repository has the commit; for a review app that is its parent.
    `lfs_objects` are the digests of that repository's Git LFS objects, the only stored blobs that the build may read.
    """

    app: App
    commit: str
    branch: str
    pusher: str
    content: AsyncIterator[bytes]
    submodules: str = ""
    has_dockerfile: bool = False
    repository_id: str = ""
    lfs_objects: frozenset[str] = frozenset()


@dataclass(frozen=True)
class _Blobs:
    """The temporary blobs of one build, on one instance of the blob store.

    `lfs` names the build's ticket for Git LFS objects, which is registered at each of `lfs_places`.
    """

    place: str
    source: str
    slug: str
    result: str
    lfs: str
    lfs_places: Sequence[str]


@dataclass(frozen=True)
class Built:
    """A slug, what the build says of it, and the variables that it had."""

    result: BuildResult
    slug: Artifact
    env: Mapping[str, str]


class Builder:
    """Builds and deploys; safe for many pushes at once."""

    def __init__(self, controller: ControllerClient, shelf: Shelf, settings: BuildSettings) -> None:
        self._controller = controller
        self._shelf = shelf
        self._settings = settings

    async def build(self, source: Source, say: Say) -> Built:
        """Make a slug of the source. Raises `BuildFailed`."""
        await say(f"-----> Building {source.app.name}...")
        current = await self._current(source.app)
        env = current.env if current else {}
        stem = secrets.token_hex(16)
        place, lfs_places = await self._shelf.place(), await self._shelf.places() if source.lfs_objects else []
        blobs = _Blobs(place, f"{stem}-source", f"{stem}-slug", f"{stem}-result", f"{stem}-lfs", lfs_places)
        try:
            await self._shelf.put(blobs.place, blobs.source, source.content)
            await self._stop_orphans(source.app)
            _judge(await self._watched(source.app, await self._job(source, env, blobs), say))
            return Built(*await self._take_result(source, blobs), env)
        finally:
            await self._tidy(blobs)

    async def built_from(self, app: App) -> tuple[str, list[str]]:
        """Return the commit of an app's release, and what of it matters, as `BuildResult.paths`; nothing is everything.

        The commit is empty if a variable or the platform's images have changed since, which can change what is built.
        """
        current = await self._current(app)
        if current is None or current.meta.get(_ENV) != self._digest(current.env):
            return "", []
        return current.meta["git.commit"], current.meta[_PATHS].splitlines()

    def _digest(self, env: Mapping[str, str]) -> str:
        known = [env, self._settings.build_artifact, self._settings.stack_artifact]
        return hashlib.sha256(json.dumps(known, sort_keys=True).encode()).hexdigest()

    async def deploy(self, source: Source, built: Built, say: Say) -> Release:
        """Make a release of the slug, and return it once it serves; an app's first one starts a web process.

        Raises `DeploymentFailed`.
        """
        await say("-----> Creating release...")
        current = await self._current(source.app)  # settings may have changed while it was built
        release = await self._release(source, current, built)
        kinds = release.processes.keys() - {PREPARING}
        if PREPARING in release.processes:
            await self._prepare(source.app, release, built.result, say)
        while (deployment := await self._begin(release, current)) is None:  # settings have changed again, or do so now
            await asyncio.sleep(RETRY_S)
            if (latest := await self._current(source.app)) != current:
                current, release = latest, await self._release(source, latest, built)
        await self._follow_deployment(deployment, say, has_old=bool(current and current.artifact_ids))
        await say("=====> Application deployed")
        if kinds and not any(deployment.processes.values()):
            kind = "web" if "web" in kinds else min(kinds)
            await say(f"       No process of it runs yet; start one: flynn scale {kind}=1")
        return release

    async def _begin(self, release: Release, base: Release | None) -> Deployment | None:
        """Begin to deploy a release; `None` if another deployment is under way, or has replaced its base."""
        start = {"web": 1} if "web" in release.processes and not (base and base.artifact_ids) else {}
        new = NewDeployment(release_id=release.id, base_id=base.id if base else "", processes=start)
        try:
            return await self._controller.create_deployment(release.app_id, new)
        except (DeploymentInProgress, ReleaseOutdated):
            return None

    async def _prepare(self, app: App, release: Release, result: BuildResult, say: Say) -> None:
        """Run what the Procfile calls `release`, such as a database's migration. Raises `DeploymentFailed`."""
        await say("-----> Running the release command...")
        process = release.processes[PREPARING]
        new = NewJob(
            args=(*SHELL, result.processes[PREPARING]) if result.image else RELEASE_COMMAND,
            release_id=release.id,
            is_detached=True,
            env=process.env,
            resources=process.resources,
            labels={"purpose": PREPARING},
        )
        job = await self._watched(app, new, say)
        if job.exit_status != 0:
            how = f"ended with status {job.exit_status}" if job.exit_status else f"could not start: {job.error}"
            raise DeploymentFailed(
                f"the release command {how}", hint="the lines above say why; nothing of the app was changed"
            )

    async def _current(self, app: App) -> Release | None:
        try:
            return await self._controller.current_release(app.id)
        except NoRelease:
            return None

    # the build job

    async def _tidy(self, blobs: _Blobs) -> None:
        """Remove the temporary blobs and revoke the tickets; if that fails, they end by themselves."""
        with contextlib.suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(TIDY_S):
                await asyncio.gather(
                    *(self._shelf.drop(blobs.place, name) for name in (blobs.source, blobs.slug, blobs.result)),
                    *(self._shelf.drop(place, blobs.lfs) for place in blobs.lfs_places),
                    return_exceptions=True,
                )

    async def _watched(self, app: App, new: NewJob, say: Say) -> AppJob:
        """Run a job, say what it prints, and return it once it has ended. Raises `BuildFailed`: it took too long."""
        job = await self._controller.run_job(app.id, new)
        ended: AppJob | None = None
        try:
            async with asyncio.timeout(self._settings.timeout_s):
                ended = await self._follow_job(app, job, say)
        except TimeoutError as error:
            raise BuildFailed(f"this took longer than {self._settings.timeout_s:g} s and was stopped") from error
        finally:
            if ended is None:
                await self._stop(app, job)
        return ended

    async def _stop_orphans(self, app: App) -> None:
        """Stop build jobs of the app that a crashed git-receive left: two builds must not share one cache."""
        for job in await self._controller.jobs(app.id):
            if job.args == COMPILE and job.state not in _ENDED:
                log.warning("stopping the build job %s that nobody waits for", job.id)
                await self._stop(app, job)

    async def _job(self, source: Source, env: Mapping[str, str], blobs: _Blobs) -> NewJob:
        settings, shelf = self._settings, self._shelf
        app_environment = json.dumps(env)
        if len(app_environment.encode()) > ENVIRONMENT_BYTES_MAX:
            raise BuildFailed(
                f"the app's environment is too large to build with (above {ENVIRONMENT_BYTES_MAX} bytes)",
                hint="unset what is not needed: flynn env unset NAME",
            )
        if len(source.submodules) > ENVIRONMENT_BYTES_MAX:
            raise BuildFailed("the commit has too many submodules")
        lasts_s = settings.timeout_s + TIDY_S
        ticket = shelf.ticket
        return NewJob(
            args=COMPILE,
            artifact_ids=(settings.build_artifact,),
            inherits_env=False,
            is_detached=True,
            env={
                "APP_NAME": source.app.name,
                "APP_ENV": app_environment,
                "SOURCE_VERSION": source.commit,
                "SUBMODULES": source.submodules,
                "BLOBSTORE_CA": shelf.ca_pem(),
                "BLOBSTORES": " ".join(blobs.lfs_places),
                "LFS_TICKET": await shelf.read_ticket(blobs.lfs_places, blobs.lfs, source.lfs_objects, for_s=lasts_s),
                "SLUG_UNPACKED_BYTES_MAX": str(settings.slug_unpacked_bytes_max),
                "SOURCE_URL": await ticket(blobs.place, "GET", blobs.source, for_s=lasts_s),
                "SLUG_URL": await ticket(blobs.place, "PUT", blobs.slug, for_s=lasts_s, bytes_max=SLUG_BYTES_MAX),
                "RESULT_URL": await ticket(blobs.place, "PUT", blobs.result, for_s=lasts_s, bytes_max=RESULT_BYTES_MAX),
            },
            volumes=(VolumeMount(name="build-cache", path="/cache", size_bytes=settings.cache_bytes),),
            resources=Resources(
                memory_bytes=settings.memory_bytes,
                cpu_millis=settings.cpu_millis,
                is_batch=True,
                pids_max=settings.pids_max,
                temp_disk_bytes=settings.temp_disk_bytes,
            ),
            has_own_mounts=source.has_dockerfile or msgspec.UNSET,
            inherits_proxy=True,
            labels={"purpose": "build"},
        )

    async def _follow_job(self, app: App, job: AppJob, say: Say) -> AppJob:
        """Relay the job's log until it has ended, every line once and none left out."""
        seen = -1

        async def relay(*, is_follow: bool) -> None:
            nonlocal seen
            async for line in self._controller.job_log(app.id, job.id, is_following=is_follow):
                if line.sequence > seen:
                    seen = line.sequence
                    await say(line.text)

        async def relay_live() -> None:
            while True:
                with contextlib.suppress(Unavailable, NotFound):  # the controller may be restarting
                    await relay(is_follow=True)
                await asyncio.sleep(RETRY_S)

        async def reassure() -> None:
            await asyncio.sleep(SILENCE_S)
            if seen < 0:
                await say("-----> Waiting for the job to start; the first on a host takes longer...")

        try:
            async with asyncio.TaskGroup() as tasks:
                live = [tasks.create_task(relay_live()), tasks.create_task(reassure())]
                ended = await self._wait(app, job)
                for task in live:
                    task.cancel()
        except ExceptionGroup as group:  # not `except*`: Python before 3.11.4 wraps what is raised there
            raise group.exceptions[0] from None
        await relay(is_follow=False)
        return ended

    async def _wait(self, app: App, job: AppJob) -> AppJob:
        """Return the job once it has ended, also if the controller is away for a while."""
        try:
            changes = _followed(lambda: self._controller.wait_job(app.id, job.id))
            return await anext(seen async for seen in changes if seen.state in _ENDED)
        except NotFound as error:
            raise BuildFailed("the build job is gone", hint="did its host stop? push again") from error

    async def _stop(self, app: App, job: AppJob) -> None:
        try:
            async with asyncio.timeout(TIDY_S):
                await self._controller.stop_job(app.id, job.id)
        except (ServiceError, TimeoutError) as error:
            log.warning("build job %s cannot be stopped: %s", job.id, error)

    async def _take_result(self, source: Source, blobs: _Blobs) -> tuple[BuildResult, Artifact]:
        try:
            result: BuildResult = await self._shelf.read(blobs.place, blobs.result, BuildResult)
            blob = await self._shelf.keep(blobs.place, blobs.slug, app_id=source.repository_id or source.app.id)
        except BlobNotFound as error:
            raise BuildFailed("the build ended without a slug", hint="push again") from error
        except msgspec.MsgspecError as error:  # the job ran the app's code, so its result is untrusted
            raise BuildFailed(f"the build's result does not parse: {error}") from error
        if blob.digest != result.digest:
            raise BuildFailed("the slug is not the one that the build made", hint="push again")
        layer = Layer(
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            media_type=result.media_type,
            url=self._shelf.layer_url(blob.digest),
            unpacked_bytes_max=self._settings.slug_unpacked_bytes_max,  # hosts check it: the job ran the app's code
        )
        artifact = await self._controller.create_artifact(
            NewArtifact(
                kind="slug",
                layers=(layer,),
                config=result.image or ImageConfig(env={"HOME": "/app"}, working_dir="/app"),
                meta={"git.commit": source.commit, "buildpack": result.buildpack[:100]},
            )
        )
        files = tuple(sorted(source.lfs_objects.intersection(result.files)))  # or it could claim another app's objects
        return msgspec.structs.replace(result, files=files), artifact

    # the release

    async def _release(self, source: Source, current: Release | None, built: Built) -> Release:
        paths = "\n".join(built.result.paths)
        kept = current.processes if current else {}
        result = built.result
        new = ProcessType(volumes=_common_volumes(kept.values()))
        processes = {type: _process(source.app, type, kept.get(type, new), result) for type in sorted(result.processes)}
        return await self._controller.create_release(
            source.app.id,
            NewRelease(
                artifact_ids=(built.slug.id,) if result.image else (self._settings.stack_artifact, built.slug.id),
                env=current.env if current else {},
                processes=processes,
                meta={
                    "git": "true",
                    "git.commit": source.commit,
                    "git.branch": source.branch,
                    "git.pusher": source.pusher,
                    _ENV: self._digest(built.env),
                    _PATHS: paths if len(paths) <= PATHS_LETTERS_MAX else "",
                },
            ),
        )

    async def _follow_deployment(self, deployment: Deployment, say: Say, *, has_old: bool) -> None:
        said: set[tuple[str, str]] = set()
        async for event in _followed(lambda: self._controller.deployment_events(deployment.id)):
            if event.job_id and (event.job_id, event.job_state) not in said:
                said.add((event.job_id, event.job_state))
                await say(f"       {event.job_type} {event.job_id} is {event.job_state}")
            if event.status == "complete":
                return
            if event.status == "failed":
                raise DeploymentFailed(
                    f"the new release did not come up: {event.error}",
                    hint="the old release keeps serving" if has_old else "mend it and push again",
                )


async def _followed(follow: Callable[[], AsyncIterator[T]]) -> AsyncIterator[T]:
    """Yield what the controller says, and ask again whenever that ends. Raises `Unavailable` after `PATIENCE_S`."""
    heard_s = clock.monotonic_s()
    while True:
        try:
            async for item in follow():
                heard_s = clock.monotonic_s()
                yield item
        except Unavailable:
            if clock.monotonic_s() - heard_s > PATIENCE_S:
                raise
        await asyncio.sleep(RETRY_S)


def _common_volumes(processes: Iterable[ProcessType]) -> tuple[VolumeMount, ...]:
    """Return the volumes that a new process type gets: those that all types have, other than the global ones."""
    first, *others = [process.volumes for process in processes if not process.is_global] or [()]
    return tuple(volume for volume in first if all(volume in volumes for volumes in others))


def _process(app: App, type: str, before: ProcessType, result: BuildResult) -> ProcessType:
    """Return how a process type runs: as in the release before, but through the slug's runner.

    In an image it is what the image says, or a command of the Procfile after its entrypoint, as `docker run` has it.
    """
    args: tuple[str, ...] = (*RUNNER, type)
    if result.image:
        command = result.processes[type]
        args = (*result.image.entrypoint, *SHELL, command) if command else ()
    ports = before.ports or ((Port(service=service_name(app.name, type)),) if is_web(type) else ())
    return msgspec.structs.replace(before, args=args, ports=ports)


def _judge(job: AppJob) -> None:
    if job.state == "failed":
        raise BuildFailed(f"the build job could not be started: {job.error}", hint="push again")
    if job.exit_status == 137:
        raise BuildFailed(
            "the build was killed", hint="most likely it took more memory than a build may have; its log is above"
        )
    if job.exit_status != 0:
        raise BuildFailed("the build failed", hint="the lines above say why; nothing was released")
