"""Build a source, or pull an image, in a job, and register the result as an artifact.

If a build is interrupted, its job and blobs are removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline import images, previous
from buildpack.receive.pipeline.build_log import BuildLogRelay, check_end
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S, JobRunner
from buildpack.receive.pipeline.layers import DependencyRecord, LayerCollector, slug_of, stored_layers
from buildpack.receive.pipeline.progress import WARNING_PREFIX
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.shared import BuildMounts, SharedArtifacts
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource, ProgressCallback
from buildpack.receive.setup.apply import app_json_path, apply_app_json, upload_and_read
from buildpack.types import DEPENDENCY_LAYERS_MAX, LAYERS_MAX, BuildResult, BuiltLayer
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobMalformed, BlobNotFound
from controller.client.asynchronous import ControllerClient
from controller.model.apps import COMPOSE_PROJECT_META_KEY, REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import BUILD_COMMAND, build_variables
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.artifacts import CREATE_ARTIFACT, UNPACK_LAYERS
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.forks import ForkKind
from controller.model.generated_secrets import generated_variables, has_secret_key, may_hold_secret_key
from controller.model.jobs import NewJob
from controller.model.releases import APP_ENV_MAX_BYTES, Artifact, NewArtifact, Release
from controller.model.shared_layers import BUILT_WITH_META_KEY, built_with
from discovery.wire.errors import ServiceError
from hostd.errors import MemoryShortage
from hostd.types.images import ImageDefaults, ImageMount, LayerRef
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeMount

SLUG_MAX_BYTES = 1024**3
IMAGE_MAX_BYTES = 8 * 1024**3
RESULT_MAX_BYTES = 1024**2
ENVIRONMENT_MAX_BYTES = 100 * 1024  # Linux limits one environment variable to 128 KiB
_RUNS_MAX = 12
"""How often one build may run its job. Each run but the last ends by asking for other layers."""
_JOB_TIMEOUTS_PER_BUILD = 3
_PREVIOUS_SLUG_DIR = "/run/previous-slug"


@dataclass(frozen=True)
class _TemporaryBlobs:
    """The temporary blobs of one build, on one blob store instance. Their names start with `prefix`.

    The layers of an image or of the dependencies are the parts of `slug`. `lfs` names the build's ticket for Git LFS
    objects, which is registered at each of `lfs_instances`.
    """

    instance: str
    lfs_instances: Sequence[str] = ()
    prefix: str = field(default_factory=lambda: secrets.token_hex(16))

    @property
    def source(self) -> str:
        return f"{self.prefix}-source"

    @property
    def slug(self) -> str:
        return f"{self.prefix}-slug"

    @property
    def result(self) -> str:
        return f"{self.prefix}-result"

    @property
    def lfs(self) -> str:
        return f"{self.prefix}-lfs"


@dataclass(frozen=True)
class _CurrentCode:
    """What a build may take from the app's current release.

    Attributes:
        known_layers: The layers of an image that need no upload, by digest.
        key_layer: The layer from which the build takes a secret key that version 1.0.0 put there.
        unrecorded_layers: A slug that the build must look into, to learn which kind of SQLite the app has.
        shared_ids: The shared artifacts of the last build, and then the runtimes that the release has now.
    """

    known_layers: Mapping[str, LayerRef]
    key_layer: LayerRef | None
    unrecorded_layers: tuple[LayerRef, ...]
    dependencies: DependencyRecord
    shared_ids: Sequence[str]


@dataclass(frozen=True)
class _BuildRun:
    """The input of one run of a build job. `dependencies` are the layers that it starts on, by digest."""

    source: BuildSource
    env: Mapping[str, str]
    blobs: _TemporaryBlobs
    current: _CurrentCode
    mounts: BuildMounts
    dependencies: Mapping[str, LayerRef]


class Builder:
    """Builds sources, which `releaser` then deploys. One instance can serve concurrent pushes."""

    def __init__(self, controller: ControllerClient, blobstore: BlobClient, settings: BuildSettings) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._settings = settings
        self.jobs = JobRunner(controller, settings.timeout_s)
        self.releaser = Releaser(controller, settings)
        self._unpack_tasks: set[asyncio.Task[None]] = set()

    @property
    def settings(self) -> BuildSettings:
        """The images and the limits of build jobs."""
        return self._settings

    async def is_cached(self, app: App) -> bool:
        """Return whether an app has been built before, so that its next build is probably short."""
        release = await self.releaser.current_release(app)
        return bool(release and release.artifact_ids)

    async def build(self, source: BuildSource, report: ProgressCallback) -> BuildOutput:
        """Build a slug from the source. Raises `AppBuildFailed`."""
        await report(f"-----> {'Deploying' if source.image_reference else 'Building'} {source.app.name}...")
        current_release = await self.releaser.current_release(source.app)
        env = await self.releaser.app_env(source)
        if env.get("DOCKERFILE_PATH") and not source.image_reference:  # the file can have any name
            source = replace(source, has_dockerfile=True)
        await self._report_missing_variables(source, env, report)
        current = await self._current_code(source, current_release, report)
        await self.jobs.stop_orphans(source.app)
        if source.image_reference:
            variables = {"PULL_IMAGE": source.image_reference}
            result, layers = await self._pull(source.app, variables, report, current.known_layers)
            return BuildOutput(result, await self._create_slug(source, result, layers, {}), env)
        instance = await self._blobstore.pick_instance()
        lfs_instances = await self._blobstore.instance_urls() if source.lfs_objects or current.key_layer else []
        blobs = _TemporaryBlobs(instance, lfs_instances)
        try:
            source = await self._upload_and_set_up(source, current_release, blobs, report)
            env = await self.releaser.app_env(source)
            mounts = BuildMounts(await self.shared_artifacts(source.app, report), report, is_rebuild=source.is_rebuild)
            dependencies = await self._reusable_dependencies(source, env, current.dependencies, report)
            return await self._compile_in_time(_BuildRun(source, env, blobs, current, mounts, dependencies), report)
        finally:
            await self._clean_up(blobs)

    async def shared_artifacts(self, app: App, report: ProgressCallback) -> SharedArtifacts:
        """Return the cluster's runtimes and base images. Pull jobs of `app` fetch the missing ones."""
        shared = SharedArtifacts(self._controller, self._blobstore, partial(self._pull, app, report=report))
        await shared.load()
        return shared

    async def _current_code(
        self, source: BuildSource, release: Release | None, report: ProgressCallback
    ) -> _CurrentCode:
        slug = await slug_of(self._controller, release, report)
        if release is None or slug is None:
            return _CurrentCode({}, None, (), DependencyRecord(), ())
        # In a fork, the slug would have the key of the original.
        has_key = not has_secret_key(release.env) and may_hold_secret_key(slug) and not source.app.fork
        is_unrecorded = previous.may_have_unrecorded_sqlite(release, slug)
        if is_unrecorded:  # An error must end the build, which would otherwise record the default kind for good.
            known_layers = await stored_layers(self._blobstore, slug.layers)
        else:
            known_layers = await self._known_layers(slug, report) if source.may_be_image else {}
        is_readable = all(layer.digest in known_layers for layer in slug.layers)
        if is_unrecorded and not is_readable:
            await report(
                f"{WARNING_PREFIX}The current slug is lost. If the app uses SQLite, run REINDEX after this deploy."
            )
        return _CurrentCode(
            known_layers=known_layers,
            key_layer=slug.layers[-1] if has_key else None,
            unrecorded_layers=slug.layers if is_unrecorded and is_readable else (),
            dependencies=DependencyRecord.of(slug),
            shared_ids=(*built_with(slug), *release.artifact_ids[1:-1]),
        )

    async def _upload_and_set_up(
        self, source: BuildSource, release: Release | None, blobs: _TemporaryBlobs, report: ProgressCallback
    ) -> BuildSource:
        """Upload the source, and return it with its app.json."""
        is_compose_app = COMPOSE_PROJECT_META_KEY in source.app.meta
        path = "" if is_compose_app else app_json_path(await self.releaser.app_env(source))
        upload = partial(self._blobstore.put_temp, blobs.instance, blobs.source)
        content, is_staged = await upload_and_read(source.content, upload, path), bool(source.staged_release_id)
        app_json = await apply_app_json(self._controller, source.app, content, release, report, is_staged=is_staged)
        return replace(source, app_json=app_json)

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

    async def _report_missing_variables(
        self, source: BuildSource, env: Mapping[str, str], report: ProgressCallback
    ) -> None:
        """Name the variables that a review app lacks, because they are shared or its template got them later."""
        if source.repository_id in ("", source.app.id):
            return
        with contextlib.suppress(ServiceError):  # This is only a notice.
            parent = await self._controller.send(GET_APP(source.repository_id))
            if template_id := parent.meta.get(REVIEW_TEMPLATE_META_KEY):
                template = await self._controller.send(GET_CURRENT_RELEASE(template_id))
                if names := ", ".join(sorted(template.env.keys() - {*env, *generated_variables(template)})):
                    await report(f"-----> {source.app.name} lacks these variables of its template: {names}")

    async def _known_layers(self, slug: Artifact, report: ProgressCallback) -> dict[str, LayerRef]:
        """Return the current release's layers that need no upload, by digest."""
        try:
            return await stored_layers(self._blobstore, slug.layers)
        except ServiceError as error:
            await report(f"-----> Not reusing the stored layers, because {error.message}")
            return {}

    def _dependency_scope(self, source: BuildSource, env: Mapping[str, str]) -> str:
        inputs = [source.app.id, env, self._settings.build_artifact, self._settings.stack_artifact]
        return hashlib.sha256(json.dumps(inputs, sort_keys=True).encode()).hexdigest()

    async def _reusable_dependencies(
        self, source: BuildSource, env: Mapping[str, str], record: DependencyRecord, report: ProgressCallback
    ) -> dict[str, LayerRef]:
        """Return the layers that the build can start on, by digest. Only the job can compare them with the source."""
        if source.is_rebuild or not record.layers:
            return {}
        if record.scope != self._dependency_scope(source, env):
            await report("-----> Not reusing the dependencies, because the variables or the platform have changed")
            return {}
        try:
            layers = await stored_layers(self._blobstore, record.layers)
        except ServiceError as error:
            await report(f"-----> Not reusing the dependencies, because {error.message}")
            return {}
        if len(layers) < len(record.layers):
            await report("-----> Not reusing the dependencies, because the blob store no longer has them")
            return {}
        return layers

    async def _compile_in_time(self, run: _BuildRun, report: ProgressCallback) -> BuildOutput:
        """Limit all jobs of a build together. An app could otherwise hold a build slot by requesting more layers."""
        timeout_s = _JOB_TIMEOUTS_PER_BUILD * self._settings.timeout_s
        try:
            async with asyncio.timeout(timeout_s) as deadline:
                return await self._compile(run, report)
        except TimeoutError as error:
            if not deadline.expired():
                raise
            raise AppBuildFailed(f"the build timed out after {timeout_s:g} s and was stopped") from error

    async def _compile(self, run: _BuildRun, report: ProgressCallback) -> BuildOutput:
        """Run the build job until it has all the layers that it needs. Raises `AppBuildFailed`."""
        mounts = run.mounts
        guess = partial(mounts.guess, run.current.shared_ids, has_dockerfile=run.source.has_dockerfile)
        await (mounts.keep_runtimes(run.current.shared_ids) if run.dependencies else guess())
        relay = BuildLogRelay(run.source, report)
        for _ in range(_RUNS_MAX):
            known_layers = {**run.current.known_layers, **mounts.base_layers, **run.dependencies}
            is_image = run.source.may_be_image
            async with self._collector(run.source.app, run.blobs, known_layers, is_image=is_image) as collector:
                result = await self._run_job(run, collector, relay, report)
                if result.has_stale_dependencies:
                    run = replace(run, dependencies={})
                    await guess()
                elif result.required_runtime:
                    await mounts.add_runtime(result.required_runtime)
                elif result.required_images:
                    await mounts.add_images(result.required_images)
                else:
                    return await self._store_output(run, result, collector)
            await self._blobstore.delete_temp(run.blobs.instance, run.blobs.result)
        raise AppBuildFailed(f"the build still asked for other layers after {_RUNS_MAX} runs", hint="deploy again")

    async def _run_job(
        self, run: _BuildRun, collector: LayerCollector, relay: BuildLogRelay, report: ProgressCallback
    ) -> BuildResult:
        async def read_line(line: str) -> None:
            if not collector.observe(line):
                await relay(line)

        job = await self.jobs.run(run.source.app, await self._job_request(run), read_line)
        # A job fails to start if its node cannot fetch or unpack a layer. The build can do without the dependencies.
        if run.dependencies and job.state == "failed" and job.error_code != MemoryShortage.code:
            await report(f"-----> Not reusing the dependencies, because the build could not start: {job.error}")
            return BuildResult(buildpack="", processes={}, has_stale_dependencies=True)
        await relay.check(job)
        return await self._read_result(run.blobs)

    async def _pull(
        self, app: App, variables: Mapping[str, str], report: ProgressCallback, known: Mapping[str, LayerRef] = {}
    ) -> tuple[BuildResult, tuple[LayerRef, ...]]:
        """Run a pull job, and return its result and its layers. Raises `AppBuildFailed`.

        The job has temporary blobs of its own. A build that has ended may still hold unused tickets for the build's.
        """
        blobs = _TemporaryBlobs(await self._blobstore.pick_instance())
        try:
            env = {**variables, **await self._upload_variables(blobs, known, is_image=True)}
            async with self._collector(app, blobs, known, is_image=True) as collector:
                error_lines = []

                async def read_line(line: str) -> None:
                    if line.startswith(WARNING_PREFIX) and "PULL_RUNTIME" in variables:
                        error_lines.append(line.removeprefix(WARNING_PREFIX))  # The build may have another choice.
                    elif not (collector.observe(line) or line.startswith("hostd: ended with exit status")):
                        await report(line)

                job = await self.jobs.run(app, images.pull_job(self._settings, env), read_line)
                check_end(job)
                if job.exit_status != 0 and error_lines:
                    raise AppBuildFailed(error_lines[0], hint="\n".join(error_lines[1:]))
                if job.exit_status != 0:
                    subject = "runtime" if "PULL_RUNTIME" in variables else "image"
                    hint = job.error or "see the output; nothing was released"
                    raise AppBuildFailed(f"failed to pull the {subject}", hint=hint)
                result = await self._read_result(blobs)
                return result, await collector.collect(result.layers)
        finally:
            await self._clean_up(blobs)

    def _collector(
        self, app: App, blobs: _TemporaryBlobs, known: Mapping[str, LayerRef], *, is_image: bool
    ) -> contextlib.aclosing[LayerCollector]:
        settings = self._settings
        collector = LayerCollector(
            self._blobstore,
            blobs.instance,
            blobs.slug,
            app_id=app.parent_id if app.fork_kind is ForkKind.REVIEW else app.id,  # whose quota is charged
            known=known,
            unpacked_max_bytes=settings.image_unpacked_max_bytes if is_image else settings.slug_unpacked_max_bytes,
            unpack=partial(self._unpack_in_background, app),
        )
        return contextlib.aclosing(collector)

    def _unpack_in_background(self, app: App, layer: LayerRef) -> None:
        """Have the app's nodes unpack a layer. This outlives the build, so that the deploy need not wait to begin."""

        async def unpack() -> None:
            with contextlib.suppress(ServiceError):  # A node tries again when it starts a job, and reports the error.
                await self._controller.send(UNPACK_LAYERS(app.id, body=NewArtifact(kind="slug", layers=(layer,))))

        task = asyncio.ensure_future(unpack())
        self._unpack_tasks.add(task)
        task.add_done_callback(self._unpack_tasks.discard)

    async def _job_request(self, run: _BuildRun) -> NewJob:
        settings = self._settings
        source = run.source
        artifact_ids = [settings.build_artifact, *run.mounts.runtime_ids]
        env = {**_source_variables(source, run.env), **await self._job_variables(run)}
        if run.dependencies:
            layers = tuple(run.dependencies.values())
            # No release uses this artifact, so the controller collects it. Its user marks it as having no launcher.
            new = NewArtifact(kind="slug", layers=layers, config=ImageDefaults(user="0"))
            artifact_ids.append((await self._controller.send(CREATE_ARTIFACT(body=new))).id)
            described = msgspec.convert(layers, list[BuiltLayer], from_attributes=True)
            env["DEPENDENCY_LAYERS"] = msgspec.json.encode(described).decode()
        image_mounts = run.mounts.image_mounts
        if run.current.unrecorded_layers:
            image_mounts.append(ImageMount(path=_PREVIOUS_SLUG_DIR, layers=run.current.unrecorded_layers))
            env["PREVIOUS_SLUG_DIR"] = _PREVIOUS_SLUG_DIR
        cache_bytes = settings.layer_cache_bytes if source.has_dockerfile else settings.cache_bytes
        return NewJob(
            args=BUILD_COMMAND,
            artifact_ids=tuple(artifact_ids),
            inherits_env=False,
            is_detached=True,
            env=env,
            volumes=(VolumeMount(name="build-cache", path="/cache", size_bytes=cache_bytes),),
            image_mounts=tuple(image_mounts) or msgspec.UNSET,
            resources=Resources(
                memory_bytes=settings.memory_bytes,
                is_batch=True,
                pids_max=settings.pids_max,
                temp_disk_bytes=settings.temp_disk_bytes,
            ),
            can_bind_mount=source.has_dockerfile,
            inherits_proxy=True,
            labels={"purpose": "build"},
        )

    async def _job_variables(self, run: _BuildRun) -> dict[str, str]:
        blobs = run.blobs
        key_layer = run.current.key_layer
        readable_digests = {*run.source.lfs_objects, key_layer.digest} if key_layer else run.source.lfs_objects
        create_ticket = partial(self._blobstore.create_ticket, blobs.instance, ttl_s=self._ticket_ttl_s)
        variables = {
            "STACK_ID": self._settings.stack_artifact,
            "PREVIOUS_BUILD": await self.releaser.previous_build(run.source),
            "SHARED_LAYERS": run.mounts.describe(),
            "BLOBSTORES": " ".join(blobs.lfs_instances),
            "LFS_TICKET": await self._blobstore.create_read_ticket(
                blobs.lfs_instances, blobs.lfs, readable_digests, ttl_s=self._ticket_ttl_s
            ),
            "KEY_LAYER": f"{key_layer.digest.removeprefix('sha256:')} {key_layer.size_bytes}" if key_layer else "",
            "SLUG_UNPACKED_MAX_BYTES": str(self._settings.slug_unpacked_max_bytes),
            "SOURCE_URL": await create_ticket("GET", blobs.source, keeps_blob=True),  # The job may have to run again.
            "SLUG_URL": await create_ticket("PUT", blobs.slug, max_bytes=SLUG_MAX_BYTES),
        }
        return variables | await self._upload_variables(
            blobs, run.current.known_layers, is_image=run.source.may_be_image
        )

    async def _upload_variables(
        self, blobs: _TemporaryBlobs, known_layers: Mapping[str, LayerRef], *, is_image: bool
    ) -> dict[str, str]:
        """Return the variables with which a job uploads its layers and its result."""
        count = LAYERS_MAX if is_image else DEPENDENCY_LAYERS_MAX
        max_bytes = IMAGE_MAX_BYTES if is_image else SLUG_MAX_BYTES
        create_ticket = partial(self._blobstore.create_ticket, blobs.instance, "PUT", ttl_s=self._ticket_ttl_s)
        return {
            "BLOBSTORE_CA": self._blobstore.ca_pem(),
            "KNOWN_LAYERS": " ".join(known_layers),
            "LAYERS_URL": await create_ticket(blobs.slug, max_bytes=max_bytes, part_count=count),
            "RESULT_URL": await create_ticket(blobs.result, max_bytes=RESULT_MAX_BYTES),
        }

    @property
    def _ticket_ttl_s(self) -> float:
        return self._settings.timeout_s + CLEANUP_TIMEOUT_S

    async def _read_result(self, blobs: _TemporaryBlobs) -> BuildResult:
        try:
            return await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)
        except BlobNotFound as error:
            raise AppBuildFailed("the build ended without a slug", hint="deploy again") from error
        except BlobMalformed as error:  # the job ran the app's code, so its result is untrusted
            raise AppBuildFailed(f"failed to parse the build result: {error}") from error

    async def _store_output(self, run: _BuildRun, result: BuildResult, collector: LayerCollector) -> BuildOutput:
        """Make the layers of a finished build durable, and register them."""
        source = run.source
        dependencies: Sequence[LayerRef] = ()
        if result.layers and source.may_be_image:
            layers = await collector.collect(result.layers)
        else:
            *dependencies, slug_layer = await collector.collect(result.dependency_layers, self._slug_layer(result))
            layers = (*dependencies[: result.released_layer_count], slug_layer)
        meta = DependencyRecord(self._dependency_scope(source, run.env), tuple(dependencies)).as_meta()
        if used_ids := run.mounts.used_ids(result):
            meta[BUILT_WITH_META_KEY] = " ".join(used_ids)
        slug = await self._create_slug(source, result, layers, meta)
        lfs_digests = tuple(sorted(source.lfs_objects.intersection(result.lfs_digests)))  # never another app's objects
        result = msgspec.structs.replace(result, lfs_digests=lfs_digests)
        return BuildOutput(result, slug, run.env, source.app_json, run.mounts.released_ids(result))

    def _slug_layer(self, result: BuildResult) -> BuiltLayer:
        """Describe a slug. The job is untrusted, so the hosts enforce what its dependencies leave of the size limit."""
        released = result.dependency_layers[: result.released_layer_count]
        remaining_bytes = self._settings.slug_unpacked_max_bytes - sum(layer.unpacked_max_bytes for layer in released)
        if remaining_bytes <= 0:
            raise AppBuildFailed("the dependencies exceed the size limit of a slug", hint="use a Dockerfile")
        return BuiltLayer(
            digest=result.digest,
            size_bytes=result.size_bytes,
            media_type=result.media_type,
            unpacked_max_bytes=remaining_bytes,
        )

    async def _create_slug(
        self, source: BuildSource, result: BuildResult, layers: tuple[LayerRef, ...], meta: Mapping[str, str]
    ) -> Artifact:
        new = NewArtifact(
            kind="slug",
            layers=layers,
            config=result.image or ImageDefaults(env={"HOME": "/app"}, working_dir="/app"),
            meta={"git.commit": source.commit, **previous.artifact_meta(result), **meta},
        )
        return await self._controller.send(CREATE_ARTIFACT(body=new))


def _source_variables(source: BuildSource, env: Mapping[str, str]) -> dict[str, str]:
    app_environment = json.dumps(build_variables(env))
    if len(app_environment.encode()) > APP_ENV_MAX_BYTES:
        raise AppBuildFailed(
            f"the app's environment is too large for a build (over {APP_ENV_MAX_BYTES} bytes)",
            hint="remove unused variables: flynn env unset NAME",
        )
    if len(source.submodules) > ENVIRONMENT_MAX_BYTES:
        raise AppBuildFailed("the commit has too many submodules")
    return {
        "APP_NAME": source.app.name,
        "APP_ENV": app_environment,
        "APP_JSON": json.dumps(
            {"buildpacks": source.app_json.buildpacks, "predeploy": source.app_json.dokku_predeploy}
        ),
        "SOURCE_VERSION": source.commit,
        "SOURCE_DIRECTORY": source.directory,
        "SUBMODULES": source.submodules,
        "IS_REBUILD": json.dumps(source.is_rebuild),
    }
