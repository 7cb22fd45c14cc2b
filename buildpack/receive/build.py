"""Turn a commit into a running release: run a build job, create the release and deploy it, reporting each step.

This module keeps no state. If a push is interrupted before the release exists, its job and blobs are removed. After the
deployment starts, the controller completes it without the client.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import logging
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TypeVar

import msgspec

from buildpack.errors import AppBuildFailed, DeploymentFailed
from buildpack.receive import images
from buildpack.receive.layers import commit_layers, reusable_layers
from buildpack.receive.setup.first_deploy import app_json_path, set_up_app, upload_and_read
from buildpack.receive.verification import verify
from buildpack.types import LAYERS_MAX, BuildResult
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound
from controller.blobstore.types import part_name
from controller.client import ControllerClient
from controller.errors import DeploymentInProgress, NoRelease, ReleaseOutdated
from controller.types import (
    APP_ENV_MAX_BYTES,
    BUILD_COMMAND,
    COMPOSE_PROJECT_META_KEY,
    POSTDEPLOY_PURPOSE,
    PULL_COMMAND,
    RELEASE_COMMAND,
    RELEASE_PROCESS,
    SOURCE_META_KEY,
    App,
    AppJob,
    AppSetup,
    Artifact,
    Deployment,
    NewArtifact,
    NewDeployment,
    NewJob,
    NewRelease,
    ProcessType,
    Release,
    common_volumes,
    initial_counts,
    is_web,
    service_name,
)
from discovery.wire import clock
from discovery.wire.errors import NotFound, ServiceError, Unavailable
from hostd.types import MIB, ImageDefaults, LayerRef, Port, Resources, VolumeMount

log = logging.getLogger(__name__)

T = TypeVar("T")
ProgressCallback = Callable[[str], Awaitable[None]]

SHELL_COMMAND = ("/bin/sh", "-c")
LAUNCHER_COMMAND = ("/bin/sh", "/app/.hostd/start")
SLUG_MAX_BYTES = 1024**3
IMAGE_MAX_BYTES = 8 * 1024**3
RESULT_MAX_BYTES = 1024**2
ENVIRONMENT_MAX_BYTES = 100 * 1024  # Linux limits one environment variable to 128 KiB
PATHS_CHARS_MAX = 4096  # the controller's limit for a meta value
RECONNECT_TIMEOUT_S = 60.0
RETRY_DELAY_S = 0.5
SLOW_START_NOTICE_S = 2.0
CLEANUP_TIMEOUT_S = 10.0
_ENV_META_KEY, _PATHS_META_KEY = "build.env", "build.paths"
"""Release meta keys: a digest of the build's variables and images, and its pathspecs (empty means all files)."""
_KEEPS_BUILDPACK_META_KEY = "build.keeps_buildpack"
_TERMINAL_JOB_STATES = frozenset({"down", "crashed", "failed"})


@dataclass(frozen=True, kw_only=True)
class BuildSettings:
    """The resource limits of a build job, and the artifact IDs of the `build` and `stack` images."""

    build_artifact: str
    stack_artifact: str
    memory_bytes: int = 2048 * MIB  # replaced by `controller.apps.builds`, except by an older controller
    cpu_weight: int = 500
    pids_max: int = 2048
    temp_disk_bytes: int = 16384 * MIB
    cache_bytes: int = 4096 * MIB
    layer_cache_bytes: int = 30720 * MIB
    slug_unpacked_max_bytes: int = 4096 * MIB
    image_unpacked_max_bytes: int = 20480 * MIB
    timeout_s: float = 1800.0


@dataclass(frozen=True, kw_only=True)
class BuildSource:
    """The input of a build.

    `content` is a tar of the commit's files, and `pusher` names the SSH key that pushed it. `submodules` is the output
    of `Repositories.submodules`. The build may create mounts only if `has_dockerfile` is set. `repository_id` is the
    app whose repository has the commit, which for a review app is its parent. `lfs_objects` are the digests of that
    repository's Git LFS objects, the only stored blobs that the build may read.

    With `image_reference`, the job copies that image from its registry instead, and `content` is not read.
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
    staged_release_id: str = ""
    """A release whose settings are deployed with the code. See `controller.types.STAGED_ON_META_KEY`."""
    meta: Mapping[str, str] = field(default_factory=dict)
    """Additional metadata for the release."""
    image_reference: str = ""

    @property
    def may_be_image(self) -> bool:
        """Whether the build can produce a complete image instead of a slug."""
        return self.has_dockerfile or bool(self.image_reference)


@dataclass(frozen=True)
class _TemporaryBlobs:
    """The temporary blobs of one build, on one blob store instance.

    `lfs` names the build's ticket for Git LFS objects, which is registered at each of `lfs_instances`. The
    layers of an image are the parts of `slug`, except for the `known_layers`, which need no upload.
    """

    instance: str
    source: str
    slug: str
    result: str
    lfs: str
    lfs_instances: Sequence[str]
    known_layers: Mapping[str, LayerRef]


@dataclass(frozen=True)
class BuildOutput:
    """A build's result, its slug artifact, and the app environment that it was built with."""

    result: BuildResult
    slug: Artifact
    env: Mapping[str, str]
    postdeploy: str = ""
    """The shell command of app.json's `postdeploy` script, if it has yet to succeed."""


class Builder:
    """Builds and deploys commits. One instance can serve concurrent pushes."""

    def __init__(self, controller: ControllerClient, blobstore: BlobClient, settings: BuildSettings) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._settings = settings

    async def build(self, source: BuildSource, report: ProgressCallback) -> BuildOutput:
        """Build a slug from the source. Raises `AppBuildFailed`."""
        await report(f"-----> {'Deploying' if source.image_reference else 'Building'} {source.app.name}...")
        current_release = await self._current_release(source.app)
        env, postdeploy = await self._app_env(source), ""
        if env.get("DOCKERFILE_PATH") and not source.image_reference:  # the file can have any name
            source = replace(source, has_dockerfile=True)
        prefix = secrets.token_hex(16)
        instance, lfs_instances = (
            await self._blobstore.pick_instance(),
            await self._blobstore.instance_urls() if source.lfs_objects else [],
        )
        known_layers = await reusable_layers(
            self._controller, self._blobstore, current_release if source.may_be_image else None
        )
        blobs = _TemporaryBlobs(
            instance,
            f"{prefix}-source",
            f"{prefix}-slug",
            f"{prefix}-result",
            f"{prefix}-lfs",
            lfs_instances,
            known_layers,
        )
        try:
            await self._stop_orphans(source.app)
            if source.image_reference:
                request = images.image_pull_job(await self._job_request(source, {}, blobs), source.image_reference)
                await self._pull(source.app, request, report)
            else:
                postdeploy = await self._upload_and_set_up(source, current_release, blobs, report)
                env = await self._app_env(source)
                await self._compile(source, env, blobs, report)
            return BuildOutput(*await self._collect_result(source, blobs), env, postdeploy)
        finally:
            await self._clean_up(blobs)

    async def _app_env(self, source: BuildSource) -> dict[str, str]:
        release = await self._staged_release(source) or await self._current_release(source.app)
        return release.env if release else {}

    async def _staged_release(self, source: BuildSource) -> Release | None:
        """Return the settings that replace those of the current release, if any. Raises `ReleaseOutdated`."""
        id = source.staged_release_id
        return await self._controller.staged_release(source.app.id, id) if id else None

    async def _upload_and_set_up(
        self, source: BuildSource, release: Release | None, blobs: _TemporaryBlobs, report: ProgressCallback
    ) -> str:
        """Upload the source. At the first deploy, apply its app.json and return `BuildOutput.postdeploy`."""
        is_configured = source.staged_release_id or (release and release.artifact_ids)
        path = "" if is_configured else app_json_path(release.env if release else {})
        upload = partial(self._blobstore.put_temp, blobs.instance, blobs.source)
        content = await upload_and_read(source.content, upload, path)
        return await set_up_app(self._controller, source.app, content, report)

    async def deployed_commit_and_paths(self, app: App) -> tuple[str, list[str]]:
        """Return the commit of the app's current release, and its `BuildResult.paths` (empty means all files).

        The commit is empty if the app's environment or the platform's images have changed since that build.
        """
        current_release = await self._current_release(app)
        if current_release is None or current_release.meta.get(_ENV_META_KEY) != self._inputs_digest(
            current_release.env
        ):
            return "", []
        if SOURCE_META_KEY in current_release.meta:  # It was not pushed, so its files may differ from its commit.
            return "", []
        return current_release.meta["git.commit"], current_release.meta[_PATHS_META_KEY].splitlines()

    def _inputs_digest(self, env: Mapping[str, str]) -> str:
        inputs = [env, self._settings.build_artifact, self._settings.stack_artifact]
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    async def deploy(self, source: BuildSource, build_output: BuildOutput, report: ProgressCallback) -> Release:
        """Create a release from the slug, deploy it, and return it once it is serving.

        The `web` type is scaled to one process when it first appears. Raises `DeploymentFailed` or `AppNotServing`.
        """
        await report("-----> Creating release...")
        # The configuration may have changed during the build.
        current_release = await self._current_release(source.app)
        release = await self._create_release(source, current_release, build_output)
        if COMPOSE_PROJECT_META_KEY not in source.app.meta:  # `flynn compose up` adds the volumes itself.
            for line in images.image_notices(source.app.name, release, build_output.slug.config):
                await report(line)
        if RELEASE_PROCESS in release.processes:
            await self._run_release_command(source.app, release, build_output.result, report)
        if build_output.postdeploy:
            await self._run_postdeploy(source.app, release, build_output, report)
        # If another deployment interferes, rebase the release on its result and retry.
        while (deployment := await self._start_deployment(release, current_release)) is None:
            await asyncio.sleep(RETRY_DELAY_S)
            if (latest_release := await self._current_release(source.app)) != current_release:
                current_release, release = (
                    latest_release,
                    await self._create_release(source, latest_release, build_output),
                )
        await self._follow_deployment(
            deployment, report, has_old_release=bool(current_release and current_release.artifact_ids)
        )
        await verify(self._controller, source.app, report, "Application deployed")
        return release

    async def _start_deployment(self, release: Release, base: Release | None) -> Deployment | None:
        """Start a deployment. Return `None` if another one is in progress or has replaced the base release."""
        initial_scale = initial_counts(release, base)
        request = NewDeployment(release_id=release.id, base_id=base.id if base else "", processes=initial_scale)
        try:
            return await self._controller.create_deployment(release.app_id, request)
        except (DeploymentInProgress, ReleaseOutdated):
            return None

    async def _run_release_command(
        self, app: App, release: Release, result: BuildResult, report: ProgressCallback
    ) -> None:
        """Run the Procfile's `release` command, such as a database migration. Raises `DeploymentFailed`."""
        await report("-----> Running release command...")
        process = release.processes[RELEASE_PROCESS]
        request = NewJob(
            args=(*SHELL_COMMAND, result.processes[RELEASE_PROCESS]) if result.image else RELEASE_COMMAND,
            release_id=release.id,
            is_detached=True,
            env=process.env,
            resources=process.resources,
            labels={"purpose": RELEASE_PROCESS},
        )
        await self._run_script("the release command", app, request, report)

    async def _run_postdeploy(self, app: App, release: Release, output: BuildOutput, report: ProgressCallback) -> None:
        """Run the script before the processes start, because it typically creates the tables that they need."""
        await report("-----> Running the postdeploy script of app.json...")
        request = NewJob(
            args=("/bin/sh" if output.result.image else "/bin/bash", "-c", output.postdeploy),
            release_id=release.id,
            is_detached=True,
            labels={"purpose": POSTDEPLOY_PURPOSE},
        )
        await self._run_script("the postdeploy script", app, request, report)
        await self._controller.set_up_app(app.id, AppSetup(is_postdeploy_done=True))

    async def _run_script(self, name: str, app: App, request: NewJob, report: ProgressCallback) -> None:
        job = await self.run_job(app, request, report)
        if job.exit_status != 0:
            outcome = f"exited with status {job.exit_status}" if job.exit_status else f"could not start: {job.error}"
            raise DeploymentFailed(f"{name} {outcome}", hint="see its output above; the new release was not deployed")

    async def _current_release(self, app: App) -> Release | None:
        try:
            return await self._controller.current_release(app.id)
        except NoRelease:
            return None

    # The build job

    async def _clean_up(self, blobs: _TemporaryBlobs) -> None:
        """Delete the temporary blobs and revoke the tickets. They expire anyway, so errors are ignored."""
        with contextlib.suppress(ServiceError, TimeoutError):
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                await asyncio.gather(
                    *(
                        self._blobstore.delete_temp(blobs.instance, name)
                        for name in (blobs.source, blobs.slug, blobs.result)
                    ),
                    *(self._blobstore.delete_temp(instance, blobs.lfs) for instance in blobs.lfs_instances),
                    return_exceptions=True,
                )

    async def run_job(self, app: App, request: NewJob, report: ProgressCallback) -> AppJob:
        """Run a job, relay its output, and return it once it has ended. Raises `AppBuildFailed` on timeout."""
        job = await self._controller.run_job(app.id, request)
        finished_job: AppJob | None = None
        try:
            async with asyncio.timeout(self._settings.timeout_s):
                finished_job = await self._follow_job(app, job, report)
        except TimeoutError as error:
            raise AppBuildFailed(f"the job timed out after {self._settings.timeout_s:g} s and was stopped") from error
        finally:
            if finished_job is None:
                await self._stop_job(app, job)
        return finished_job

    async def _compile(
        self, source: BuildSource, env: Mapping[str, str], blobs: _TemporaryBlobs, report: ProgressCallback
    ) -> None:
        """Run the build job. If it asks for images that need a registry login, pull them and run it again."""
        request = await self._job_request(source, env, blobs)
        _check_build_job(await self.run_job(source.app, request, report))
        references: tuple[str, ...] = ()
        if source.has_dockerfile:
            with contextlib.suppress(BlobNotFound, msgspec.MsgspecError):  # `_collect_result` reports these
                result = await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)
                references = result.required_images
        if references:
            await self._pull(source.app, images.base_pull_job(request, references), report)
            await self._blobstore.delete_temp(blobs.instance, blobs.result)
            request = await self._job_request(source, env, blobs)
            request = msgspec.structs.replace(request, env={**request.env, "HAS_PULLED_IMAGES": "1"})
            _check_build_job(await self.run_job(source.app, request, report))

    async def _pull(self, app: App, request: NewJob, report: ProgressCallback) -> None:
        job = await self.run_job(app, request, report)
        if job.exit_status != 0:
            hint = job.error or "see the output above; nothing was released"
            raise AppBuildFailed("failed to pull the image", hint=hint)

    async def _stop_orphans(self, app: App) -> None:
        """Stop the jobs of an interrupted deploy. Two builds must not share the cache, nor two migrations overlap."""
        for job in await self._controller.jobs(app.id):
            is_build = job.args in (BUILD_COMMAND, PULL_COMMAND)
            # An image's release command has no fixed arguments. The controller refuses to stop a user's one-off job.
            may_be_release_command = not job.type and job.release_id not in ("", app.release_id)
            if (is_build or may_be_release_command) and job.state not in _TERMINAL_JOB_STATES:
                log.warning("stopping job %s if an interrupted deploy left it", job.id)
                await self._stop_job(app, job)

    async def _job_request(self, source: BuildSource, env: Mapping[str, str], blobs: _TemporaryBlobs) -> NewJob:
        settings, blobstore = self._settings, self._blobstore
        app_environment = json.dumps(env)
        if len(app_environment.encode()) > APP_ENV_MAX_BYTES:
            raise AppBuildFailed(
                f"the app's environment is too large for a build (over {APP_ENV_MAX_BYTES} bytes)",
                hint="remove unused variables: flynn env unset NAME",
            )
        if len(source.submodules) > ENVIRONMENT_MAX_BYTES:
            raise AppBuildFailed("the commit has too many submodules")
        ttl_s = settings.timeout_s + CLEANUP_TIMEOUT_S
        cache_bytes = settings.layer_cache_bytes if source.has_dockerfile else settings.cache_bytes
        create_ticket = blobstore.create_ticket
        return NewJob(
            args=BUILD_COMMAND,
            artifact_ids=(settings.build_artifact,),
            inherits_env=False,
            is_detached=True,
            env={
                "APP_NAME": source.app.name,
                "APP_ENV": app_environment,
                "KEEPS_BUILDPACK": json.dumps(_keeps_buildpack(await self._current_release(source.app))),
                "SOURCE_VERSION": source.commit,
                "SUBMODULES": source.submodules,
                "BLOBSTORE_CA": blobstore.ca_pem(),
                "BLOBSTORES": " ".join(blobs.lfs_instances),
                "LFS_TICKET": await blobstore.create_read_ticket(
                    blobs.lfs_instances, blobs.lfs, source.lfs_objects, ttl_s=ttl_s
                ),
                "SLUG_UNPACKED_MAX_BYTES": str(settings.slug_unpacked_max_bytes),
                "SOURCE_URL": await create_ticket(
                    blobs.instance, "GET", blobs.source, ttl_s=ttl_s, keeps_blob=source.has_dockerfile
                ),
                "SLUG_URL": await create_ticket(
                    blobs.instance, "PUT", blobs.slug, ttl_s=ttl_s, max_bytes=SLUG_MAX_BYTES
                ),
                **(await self._image_variables(blobs, ttl_s) if source.may_be_image else {}),
                "RESULT_URL": await create_ticket(
                    blobs.instance, "PUT", blobs.result, ttl_s=ttl_s, max_bytes=RESULT_MAX_BYTES
                ),
            },
            volumes=(VolumeMount(name="build-cache", path="/cache", size_bytes=cache_bytes),),
            resources=Resources(
                memory_bytes=settings.memory_bytes,
                cpu_weight=settings.cpu_weight,
                is_batch=True,
                pids_max=settings.pids_max,
                temp_disk_bytes=settings.temp_disk_bytes,
            ),
            can_bind_mount=source.has_dockerfile,
            inherits_proxy=True,
            labels={"purpose": "build"},
        )

    async def _image_variables(self, blobs: _TemporaryBlobs, ttl_s: float) -> dict[str, str]:
        url = await self._blobstore.create_ticket(
            blobs.instance, "PUT", blobs.slug, ttl_s=ttl_s, max_bytes=IMAGE_MAX_BYTES, part_count=LAYERS_MAX
        )
        return {"LAYERS_URL": url, "KNOWN_LAYERS": " ".join(blobs.known_layers)}

    async def _follow_job(self, app: App, job: AppJob, report: ProgressCallback) -> AppJob:
        """Relay each line of the job's log exactly once, and return the job when it has ended."""
        last_sequence = -1

        async def relay(*, is_following: bool) -> None:
            nonlocal last_sequence
            async for line in self._controller.job_log(app.id, job.id, is_following=is_following):
                if line.sequence > last_sequence:
                    last_sequence = line.sequence
                    await report(line.text)

        async def relay_live() -> None:
            while True:
                with contextlib.suppress(Unavailable, NotFound):  # the controller may be restarting
                    await relay(is_following=True)
                await asyncio.sleep(RETRY_DELAY_S)

        async def report_slow_start() -> None:
            await asyncio.sleep(SLOW_START_NOTICE_S)
            if last_sequence < 0:
                await report("-----> Waiting for the job to start (the first one on a host takes longer)...")

        try:
            async with asyncio.TaskGroup() as tasks:
                relay_tasks = [tasks.create_task(relay_live()), tasks.create_task(report_slow_start())]
                finished_job = await self._wait_for_job(app, job)
                for task in relay_tasks:
                    task.cancel()
        except ExceptionGroup as group:  # not `except*`, which before Python 3.11.4 wraps the exception raised in it
            raise group.exceptions[0] from None
        await relay(is_following=False)
        return finished_job

    async def _wait_for_job(self, app: App, job: AppJob) -> AppJob:
        """Return the job once it has ended. Tolerates a brief controller outage."""
        try:
            changes = _reconnecting(lambda: self._controller.wait_job(app.id, job.id))
            return await anext(update async for update in changes if update.state in _TERMINAL_JOB_STATES)
        except NotFound as error:
            raise AppBuildFailed(
                "the build job no longer exists", hint="its host may have stopped; push again"
            ) from error

    async def _stop_job(self, app: App, job: AppJob) -> None:
        try:
            async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                await self._controller.stop_job(app.id, job.id)
        except (ServiceError, TimeoutError) as error:
            log.warning("failed to stop build job %s: %s", job.id, error)

    async def _collect_result(self, source: BuildSource, blobs: _TemporaryBlobs) -> tuple[BuildResult, Artifact]:
        try:
            result: BuildResult = await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)
            layers = await self._store_layers(result, blobs, source.repository_id or source.app.id)
        except BlobNotFound as error:
            raise AppBuildFailed("the build ended without a slug", hint="push again") from error
        except msgspec.MsgspecError as error:  # the job ran the app's code, so its result is untrusted
            raise AppBuildFailed(f"failed to parse the build result: {error}") from error
        artifact = await self._controller.create_artifact(
            NewArtifact(
                kind="slug",
                layers=layers,
                config=result.image or ImageDefaults(env={"HOME": "/app"}, working_dir="/app"),
                meta={"git.commit": source.commit, "buildpack": result.buildpack[:100]},
            )
        )
        lfs_digests = tuple(sorted(source.lfs_objects.intersection(result.lfs_digests)))  # never another app's objects
        return msgspec.structs.replace(result, lfs_digests=lfs_digests), artifact

    async def _store_layers(self, result: BuildResult, blobs: _TemporaryBlobs, app_id: str) -> tuple[LayerRef, ...]:
        """Make the image's layers or the slug permanent, and charge them to the app's quota."""
        if result.layers:
            return await commit_layers(
                result.layers,
                blobs.known_layers,
                lambda index: self._blobstore.commit_temp(blobs.instance, part_name(blobs.slug, index), app_id=app_id),
                self._blobstore.layer_url,
                self._settings.image_unpacked_max_bytes,
            )
        blob = await self._blobstore.commit_temp(blobs.instance, blobs.slug, app_id=app_id)
        if blob.digest != result.digest:
            raise AppBuildFailed("the uploaded slug does not match the digest in the build result", hint="push again")
        layer = LayerRef(
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            media_type=result.media_type,
            url=self._blobstore.layer_url(blob.digest),
            unpacked_max_bytes=self._settings.slug_unpacked_max_bytes,  # enforced by hosts; the job is untrusted
        )
        return (layer,)

    # The release

    async def _create_release(
        self, source: BuildSource, current_release: Release | None, build_output: BuildOutput
    ) -> Release:
        paths = "\n".join(build_output.result.paths)
        current_release = await self._staged_release(source) or current_release
        previous_processes = current_release.processes if current_release else {}
        result = build_output.result
        processes = _process_types(source.app, previous_processes, result)
        if not processes.keys() - {RELEASE_PROCESS}:
            raise AppBuildFailed(
                f"{source.app.name} has nothing to run, so nothing was released",
                hint="give the image a CMD, or add a Procfile"
                if result.image
                else "add a Procfile with a line such as `web: COMMAND`",
            )
        return await self._controller.create_release(
            source.app.id,
            NewRelease(
                artifact_ids=(build_output.slug.id,)
                if result.image
                else (self._settings.stack_artifact, build_output.slug.id),
                env=current_release.env if current_release else {},
                processes=processes,
                meta={
                    **source.meta,
                    "git": "true",
                    "git.commit": source.commit,
                    "git.branch": source.branch,
                    "git.pusher": source.pusher,
                    **images.release_meta(source.image_reference, result.image_digest),
                    _ENV_META_KEY: self._inputs_digest(build_output.env),
                    _KEEPS_BUILDPACK_META_KEY: json.dumps(result.keeps_buildpack),
                    _PATHS_META_KEY: paths if len(paths) <= PATHS_CHARS_MAX else "",
                },
            ),
        )

    async def _follow_deployment(
        self, deployment: Deployment, report: ProgressCallback, *, has_old_release: bool
    ) -> None:
        reported_states: set[tuple[str, str]] = set()
        async for event in _reconnecting(lambda: self._controller.deployment_events(deployment.id)):
            if event.job_id and (event.job_id, event.job_state) not in reported_states:
                reported_states.add((event.job_id, event.job_state))
                await report(f"       {event.job_type} {event.job_id} is {event.job_state}")
            if event.status == "complete":
                return
            if event.status == "failed":
                raise DeploymentFailed(
                    f"the new release failed to start: {event.error}",
                    hint="the old release keeps serving" if has_old_release else "fix the error and push again",
                )


async def _reconnecting(follow: Callable[[], AsyncIterator[T]]) -> AsyncIterator[T]:
    """Yield from a controller stream, and reconnect whenever it ends.

    Raises `Unavailable` if a reconnect fails and nothing was received for `RECONNECT_TIMEOUT_S`.
    """
    last_item_s = clock.monotonic_s()
    while True:
        try:
            async for item in follow():
                last_item_s = clock.monotonic_s()
                yield item
        except Unavailable:
            if clock.monotonic_s() - last_item_s > RECONNECT_TIMEOUT_S:
                raise
        await asyncio.sleep(RETRY_DELAY_S)


def _keeps_buildpack(release: Release | None) -> bool:
    """Return `BuildResult.keeps_buildpack` of a release. It is true for a slug that predates the field."""
    if release is None or len(release.artifact_ids) < 2:  # a buildpack's release has the stack and a slug
        return False
    return release.meta.get(_KEEPS_BUILDPACK_META_KEY) != "false"


def _process_types(app: App, previous: Mapping[str, ProcessType], result: BuildResult) -> dict[str, ProcessType]:
    """Return the types that the build defines, and those for which the operator chose a command.

    An image's default command is assumed to be `web` only if the operator has not given it other types instead.
    """
    own_commands = {type: "" for type, process in previous.items() if process.has_override}
    commands = own_commands | result.processes
    if own_commands and "web" not in previous and commands.get("web") == "":
        del commands["web"]
    result = msgspec.structs.replace(result, processes=commands)
    default = ProcessType(volumes=common_volumes(previous.values()))
    return {type: _build_process_type(app, type, previous.get(type, default), result) for type in sorted(commands)}


def _build_process_type(app: App, type: str, previous: ProcessType, result: BuildResult) -> ProcessType:
    """Return a process type with its previous settings, and arguments that start it through the slug's launcher.

    For an image, run its default command, or pass the Procfile's command to its entrypoint as `docker run` does.
    """
    args: tuple[str, ...] = (*LAUNCHER_COMMAND, type)
    if result.image:
        command = result.processes[type]
        args = (*result.image.entrypoint, *SHELL_COMMAND, command) if command else ()
    ports = previous.ports or ((Port(service=service_name(app.name, type)),) if is_web(type) else ())
    return msgspec.structs.replace(previous, args=args, ports=ports)


def _check_build_job(job: AppJob) -> None:
    if job.state == "failed":
        raise AppBuildFailed(f"the build job could not be started: {job.error}", hint="push again")
    if job.exit_status == 137:
        raise AppBuildFailed(
            "the build was killed",
            hint="if the output above says that it ran out of memory: flynn limit set build memory=SIZE",
        )
    if job.exit_status != 0:
        raise AppBuildFailed("the build failed", hint="see the output above; nothing was released")
