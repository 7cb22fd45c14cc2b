"""Build a source, or pull an image, in a job, and register the result as an artifact.

This module keeps no state. If a build is interrupted, its job and blobs are removed.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import json
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline import images, previous
from buildpack.receive.pipeline.build_log import BuildLogRelay
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S, JobRunner
from buildpack.receive.pipeline.layers import DependencyRecord, commit_layers, slug_of, stored_layers
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings, BuildSource, ProgressCallback
from buildpack.receive.setup.apply import app_json_path, apply_app_json, upload_and_read
from buildpack.types import DEPENDENCY_LAYERS_MAX, LAYERS_MAX, BuildResult, BuiltLayer
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobMalformed, BlobNotFound
from controller.blobstore.types import part_name
from controller.client.asynchronous import ControllerClient
from controller.model.apps import COMPOSE_PROJECT_META_KEY, REVIEW_TEMPLATE_META_KEY, App
from controller.model.builds import BUILD_COMMAND, build_variables
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.artifacts import CREATE_ARTIFACT
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.generated_secrets import generated_variables, has_secret_key, may_hold_secret_key
from controller.model.jobs import NewJob
from controller.model.releases import APP_ENV_MAX_BYTES, Artifact, NewArtifact, Release
from discovery.wire.errors import ServiceError
from hostd.errors import MemoryShortage
from hostd.types.images import ImageDefaults, LayerRef
from hostd.types.limits import Resources
from hostd.types.volumes import VolumeMount

SLUG_MAX_BYTES = 1024**3
IMAGE_MAX_BYTES = 8 * 1024**3
RESULT_MAX_BYTES = 1024**2
ENVIRONMENT_MAX_BYTES = 100 * 1024  # Linux limits one environment variable to 128 KiB


@dataclass(frozen=True)
class _TemporaryBlobs:
    """The temporary blobs of one build, on one blob store instance.

    `lfs` names the build's ticket for Git LFS objects, which is registered at each of `lfs_instances`. The
    layers of an image or of the dependencies are the parts of `slug`, except for the `known_layers`, which need no
    upload. The ticket also covers `key_layer`, from which the build takes a secret key that version 1.0.0 put there.
    """

    instance: str
    source: str
    slug: str
    result: str
    lfs: str
    lfs_instances: Sequence[str]
    known_layers: Mapping[str, LayerRef]
    key_layer: LayerRef | None


class Builder:
    """Builds sources, which `releaser` then deploys. One instance can serve concurrent pushes."""

    def __init__(self, controller: ControllerClient, blobstore: BlobClient, settings: BuildSettings) -> None:
        self._controller = controller
        self._blobstore = blobstore
        self._settings = settings
        self.jobs = JobRunner(controller, settings.timeout_s)
        self.releaser = Releaser(controller, settings)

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
        prefix = secrets.token_hex(16)
        current_slug, key_layer = await slug_of(self._controller, current_release, report), None
        is_keyless = current_release and not has_secret_key(current_release.env)
        if is_keyless and current_slug and may_hold_secret_key(current_slug) and not source.app.fork:
            key_layer = current_slug.layers[-1]  # In a fork, it would have the key of the original.
        instance, lfs_instances = (
            await self._blobstore.pick_instance(),
            await self._blobstore.instance_urls() if source.lfs_objects or key_layer else [],
        )
        known_layers = await self._known_layers(current_slug, report) if source.may_be_image else {}
        blobs = _TemporaryBlobs(
            instance,
            f"{prefix}-source",
            f"{prefix}-slug",
            f"{prefix}-result",
            f"{prefix}-lfs",
            lfs_instances,
            known_layers,
            key_layer,
        )
        try:
            await self.jobs.stop_orphans(source.app)
            if source.image_reference:
                request = images.image_pull_job(await self._job_request(source, {}, blobs), source.image_reference)
                await self._pull(source.app, request, report)
            else:
                source = await self._upload_and_set_up(source, current_release, blobs, report)
                env = await self.releaser.app_env(source)
                mounted = await self._reusable_dependencies(source, env, DependencyRecord.of(current_slug), report)
                if mounted and await self._compile_on(tuple(mounted.values()), source, env, blobs, report):
                    blobs = replace(blobs, known_layers=mounted)
                else:
                    await self._compile(source, env, blobs, report)
            return BuildOutput(*await self._collect_result(source, env, blobs), env, source.app_json)
        finally:
            await self._clean_up(blobs)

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

    async def _known_layers(self, slug: Artifact | None, report: ProgressCallback) -> dict[str, LayerRef]:
        """Return the current release's layers that need no upload, by digest."""
        try:
            return await stored_layers(self._blobstore, slug.layers if slug else ())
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

    async def _compile_on(
        self,
        layers: tuple[LayerRef, ...],
        source: BuildSource,
        env: Mapping[str, str],
        blobs: _TemporaryBlobs,
        report: ProgressCallback,
    ) -> bool:
        """Run the build job on dependency layers. Return False if it must run without them. Raises `AppBuildFailed`."""
        # No release uses this artifact, so the controller collects it. Its user marks it as having no launcher.
        new = NewArtifact(kind="slug", layers=layers, config=ImageDefaults(user="0"))
        artifact = await self._controller.send(CREATE_ARTIFACT(body=new))
        request = await self._job_request(source, env, blobs, has_dependencies=True)
        described = msgspec.convert(layers, list[BuiltLayer], from_attributes=True)
        request = msgspec.structs.replace(
            request,
            artifact_ids=(*request.artifact_ids, artifact.id),
            env={**request.env, "DEPENDENCY_LAYERS": msgspec.json.encode(described).decode()},
        )
        output = BuildLogRelay(source, report)
        job = await self.jobs.run(source.app, request, output)
        if job.state == "failed" and job.error_code != MemoryShortage.code:
            await report(f"-----> Not reusing the dependencies, because the build could not start: {job.error}")
            return False
        await output.check(job)
        with contextlib.suppress(BlobNotFound, BlobMalformed):  # `_collect_result` reports these
            if (await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)).has_stale_dependencies:
                await self._blobstore.delete_temp(blobs.instance, blobs.result)
                return False
        return True

    async def _compile(
        self, source: BuildSource, env: Mapping[str, str], blobs: _TemporaryBlobs, report: ProgressCallback
    ) -> None:
        """Run the build job. If it asks for images that need a registry login, pull them and run it again."""
        request = await self._job_request(source, env, blobs)
        output = BuildLogRelay(source, report)
        await output.check(await self.jobs.run(source.app, request, output))
        references: tuple[str, ...] = ()
        if source.has_dockerfile:
            with contextlib.suppress(BlobNotFound, BlobMalformed):  # `_collect_result` reports these
                result = await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)
                references = result.required_images
        if references:
            await self._pull(source.app, images.base_pull_job(request, references), report)
            await self._blobstore.delete_temp(blobs.instance, blobs.result)
            request = await self._job_request(source, env, blobs)
            request = msgspec.structs.replace(request, env={**request.env, "HAS_PULLED_IMAGES": "1"})
            await output.check(await self.jobs.run(source.app, request, output))

    async def _pull(self, app: App, request: NewJob, report: ProgressCallback) -> None:
        job = await self.jobs.run(app, request, report)
        if job.exit_status != 0:
            hint = job.error or "see the output; nothing was released"
            raise AppBuildFailed("failed to pull the image", hint=hint)

    async def _job_request(
        self, source: BuildSource, env: Mapping[str, str], blobs: _TemporaryBlobs, *, has_dependencies: bool = False
    ) -> NewJob:
        settings, blobstore = self._settings, self._blobstore
        ttl_s = settings.timeout_s + CLEANUP_TIMEOUT_S
        cache_bytes = settings.layer_cache_bytes if source.has_dockerfile else settings.cache_bytes
        may_restart = source.has_dockerfile or has_dependencies
        create_ticket, key_layer = blobstore.create_ticket, blobs.key_layer
        readable_digests = {*source.lfs_objects, key_layer.digest} if key_layer else source.lfs_objects
        return NewJob(
            args=BUILD_COMMAND,
            artifact_ids=(settings.build_artifact,),
            inherits_env=False,
            is_detached=True,
            env={
                **_source_variables(source, env),
                "STACK_ID": settings.stack_artifact,
                "PREVIOUS_BUILD": await self.releaser.previous_build(source),
                "BLOBSTORE_CA": blobstore.ca_pem(),
                "BLOBSTORES": " ".join(blobs.lfs_instances),
                "LFS_TICKET": await blobstore.create_read_ticket(
                    blobs.lfs_instances, blobs.lfs, readable_digests, ttl_s=ttl_s
                ),
                "KEY_LAYER": f"{key_layer.digest.removeprefix('sha256:')} {key_layer.size_bytes}" if key_layer else "",
                "SLUG_UNPACKED_MAX_BYTES": str(settings.slug_unpacked_max_bytes),
                "SOURCE_URL": await create_ticket(
                    blobs.instance, "GET", blobs.source, ttl_s=ttl_s, keeps_blob=may_restart
                ),
                "SLUG_URL": await create_ticket(
                    blobs.instance, "PUT", blobs.slug, ttl_s=ttl_s, max_bytes=SLUG_MAX_BYTES
                ),
                **({} if has_dependencies else await self._layer_variables(source, blobs, ttl_s)),
                "RESULT_URL": await create_ticket(
                    blobs.instance, "PUT", blobs.result, ttl_s=ttl_s, max_bytes=RESULT_MAX_BYTES
                ),
            },
            volumes=(VolumeMount(name="build-cache", path="/cache", size_bytes=cache_bytes),),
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

    async def _layer_variables(self, source: BuildSource, blobs: _TemporaryBlobs, ttl_s: float) -> dict[str, str]:
        count = LAYERS_MAX if source.may_be_image else DEPENDENCY_LAYERS_MAX
        max_bytes = IMAGE_MAX_BYTES if source.may_be_image else count * SLUG_MAX_BYTES
        url = await self._blobstore.create_ticket(
            blobs.instance, "PUT", blobs.slug, ttl_s=ttl_s, max_bytes=max_bytes, part_count=count
        )
        return {"LAYERS_URL": url, "KNOWN_LAYERS": " ".join(blobs.known_layers)}

    async def _collect_result(
        self, source: BuildSource, env: Mapping[str, str], blobs: _TemporaryBlobs
    ) -> tuple[BuildResult, Artifact]:
        try:
            result: BuildResult = await self._blobstore.read_temp(blobs.instance, blobs.result, BuildResult)
            layers, dependencies = await self._store_layers(result, blobs, source)
        except BlobNotFound as error:
            raise AppBuildFailed("the build ended without a slug", hint="deploy again") from error
        except BlobMalformed as error:  # the job ran the app's code, so its result is untrusted
            raise AppBuildFailed(f"failed to parse the build result: {error}") from error
        record = DependencyRecord(self._dependency_scope(source, env), dependencies)
        artifact = await self._controller.send(
            CREATE_ARTIFACT(
                body=NewArtifact(
                    kind="slug",
                    layers=layers,
                    config=result.image or ImageDefaults(env={"HOME": "/app"}, working_dir="/app"),
                    meta={"git.commit": source.commit, **previous.artifact_meta(result), **record.as_meta()},
                )
            )
        )
        lfs_digests = tuple(sorted(source.lfs_objects.intersection(result.lfs_digests)))  # never another app's objects
        return msgspec.structs.replace(result, lfs_digests=lfs_digests), artifact

    async def _store_layers(
        self, result: BuildResult, blobs: _TemporaryBlobs, source: BuildSource
    ) -> tuple[tuple[LayerRef, ...], tuple[LayerRef, ...]]:
        """Make the new layers permanent at the app's expense. Return those of the release and of the dependencies."""
        app_id, limit_bytes = source.repository_id or source.app.id, self._settings.slug_unpacked_max_bytes
        is_image = bool(result.layers) and source.may_be_image
        layers = await commit_layers(
            result.layers if is_image else result.dependency_layers,
            blobs.known_layers,
            lambda index: self._blobstore.commit_temp(blobs.instance, part_name(blobs.slug, index), app_id=app_id),
            self._blobstore.layer_url,
            self._settings.image_unpacked_max_bytes if is_image else DEPENDENCY_LAYERS_MAX * limit_bytes,
        )
        if is_image:
            return layers, ()
        released = layers[: result.released_layer_count]
        remaining_bytes = limit_bytes - sum(layer.unpacked_max_bytes for layer in released)
        if remaining_bytes <= 0:
            raise AppBuildFailed("the dependencies exceed the size limit of a slug", hint="use a Dockerfile")
        blob = await self._blobstore.commit_temp(blobs.instance, blobs.slug, app_id=app_id)
        if blob.digest != result.digest:
            raise AppBuildFailed("the uploaded slug does not match the digest in the build result", hint="deploy again")
        layer = LayerRef(
            digest=blob.digest,
            size_bytes=blob.size_bytes,
            media_type=result.media_type,
            url=self._blobstore.layer_url(blob.digest),
            unpacked_max_bytes=remaining_bytes,  # enforced by hosts; the job is untrusted
        )
        return (*released, layer), layers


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
