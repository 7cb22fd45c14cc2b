"""Decide which runtimes of an app's release `hostd rebase` may replace without a build.

Nothing is deployed here. The caller makes the new release, under the app's lock.
"""

from __future__ import annotations

import secrets
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Annotated, cast, get_args

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline import previous
from buildpack.receive.pipeline.build import RESULT_MAX_BYTES, Builder
from buildpack.receive.pipeline.shared import SharedArtifact, SharedArtifacts
from buildpack.receive.pipeline.types import ProgressCallback
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.builds import BUILD_COMMAND
from controller.model.endpoints.artifacts import CREATE_ARTIFACT, GET_ARTIFACT
from controller.model.jobs import NewJob
from controller.model.releases import Artifact, NewArtifact
from controller.model.shared_layers import (
    Runtime,
    RuntimeDecision,
    RuntimePlan,
    content_of,
    line_request,
    reason_to_keep,
)
from discovery import clock
from discovery.wire.errors import ServiceError
from hostd.types.images import ImageDefaults, ImageMount, ReplaceableRuntime
from hostd.types.limits import Resources
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount

ANSWER_MAX_AGE_S = 300.0
"""For this long, the answer of a runtime's source is reused, so that one run does not ask again for each app."""
_REASON_CHARS_MAX = 400
_OLD_RUNTIMES_DIR = "/run/old-runtimes"

_StoredRuntime = SharedArtifact[Runtime]


class _Findings(msgspec.Struct, frozen=True):
    """The untrusted result of `buildpack.builder.inspection`."""

    obstacles: dict[ReplaceableRuntime, str]
    embedded: Annotated[frozenset[ReplaceableRuntime], msgspec.Meta(max_length=2)]


class RuntimePlanner:
    """Runs the pull jobs and the inspection job for one app at a time. The caller must hold the app's build lock."""

    def __init__(self, controller: ControllerClient, builder: Builder, blobstore: BlobClient) -> None:
        self._controller = controller
        self._builder = builder
        self._blobstore = blobstore
        self._settings = builder.settings

    async def plan(self, app: App, report: ProgressCallback) -> RuntimePlan:
        """Decide on each Node.js and Python of the current release. Raises `ServiceError` if the inspection fails."""
        release = await self._builder.releaser.current_release(app)
        if release is None or len(release.artifact_ids) < 2:
            return RuntimePlan()
        *artifacts, slug = [await self._controller.send(GET_ARTIFACT(id)) for id in release.artifact_ids[1:]]
        await self._builder.jobs.stop_orphans(app)
        shared = await self._builder.shared_artifacts(app, report)
        decisions = []
        swaps = []
        for old in _replaceable(artifacts):
            try:
                new = await _newest_of_line(shared, old)
            except ServiceError as error:
                decisions.append(_kept(old, f"its source could not be asked: {error.message}"))
                continue
            if new.content.identity == old.content.identity:
                decisions.append(RuntimeDecision(name=_name_of(old), old_id=old.artifact.id))
            elif reason := reason_to_keep(old.content, new.content):
                decisions.append(_kept(old, reason))
            else:
                swaps.append((old, new))
        if swaps or previous.may_embed_runtime(slug):
            decisions += _decisions(swaps, await self._inspect(app, slug, swaps, report))
        return RuntimePlan(slug_id=slug.id, decisions=tuple(decisions))

    async def _inspect(
        self, app: App, slug: Artifact, swaps: Sequence[tuple[_StoredRuntime, _StoredRuntime]], report: ProgressCallback
    ) -> _Findings:
        instance = await self._blobstore.pick_instance()
        result_name = f"{secrets.token_hex(16)}-result"
        try:
            result_url = await self._blobstore.create_ticket(
                instance, "PUT", result_name, ttl_s=self._settings.timeout_s, max_bytes=RESULT_MAX_BYTES
            )
            env = {"BLOBSTORE_CA": self._blobstore.ca_pem(), "RESULT_URL": result_url}
            job = await self._builder.jobs.run(app, await self._job_request(slug, swaps, env), report)
            if job.exit_status != 0:
                raise AppBuildFailed(f"job {job.id} failed to inspect the slug", hint=job.error or "see its log")
            return await self._blobstore.read_temp(instance, result_name, _Findings)
        finally:
            with suppress(ServiceError):  # A temporary blob expires anyway.
                await self._blobstore.delete_temp(instance, result_name)

    async def _job_request(
        self, slug: Artifact, swaps: Sequence[tuple[_StoredRuntime, _StoredRuntime]], env: Mapping[str, str]
    ) -> NewJob:
        settings = self._settings
        # The slug's own artifact would start the job through the app's launcher, which runs the app's scripts. A copy
        # with a user has no launcher. No release uses the copy, so the controller collects it.
        copy = NewArtifact(kind="slug", layers=slug.layers, config=ImageDefaults(user="0"))
        slug_id = (await self._controller.send(CREATE_ARTIFACT(body=copy))).id
        described = []
        old_mounts = []
        for old, new in swaps:
            name = old.content.request.name
            mount = ImageMount(path=f"{_OLD_RUNTIMES_DIR}/{name}", layers=old.artifact.layers)
            old_mounts.append(mount)
            described.append(
                {
                    "name": name,
                    "old_version": old.content.version,
                    "version": new.content.version,
                    "prefix": new.content.prefix,
                    "old_dir": mount.path + old.content.prefix,
                }
            )
        return NewJob(
            args=BUILD_COMMAND,
            artifact_ids=(settings.build_artifact, *(new.artifact.id for _, new in swaps), slug_id),
            inherits_env=False,
            is_detached=True,
            env={**env, "INSPECT_RUNTIMES": msgspec.json.encode(described).decode()},
            # The controller admits only build jobs that mount the cache. This one never reads it.
            volumes=(VolumeMount(name=BUILD_CACHE_VOLUME, path="/cache", size_bytes=settings.cache_bytes),),
            image_mounts=tuple(old_mounts) or msgspec.UNSET,
            resources=Resources(memory_bytes=settings.memory_bytes, is_batch=True, pids_max=settings.pids_max),
            labels={"purpose": "build"},
        )


def _replaceable(artifacts: Sequence[Artifact]) -> list[_StoredRuntime]:
    runtimes = []
    for artifact in artifacts:
        runtime = content_of(artifact, Runtime)
        if runtime and runtime.request.name in get_args(ReplaceableRuntime):
            runtimes.append(SharedArtifact(artifact, runtime))
    return runtimes


def _name_of(runtime: _StoredRuntime) -> ReplaceableRuntime:
    """Return the name of one of the results of `_replaceable`."""
    return cast(ReplaceableRuntime, runtime.content.request.name)


async def _newest_of_line(shared: SharedArtifacts, old: _StoredRuntime) -> _StoredRuntime:
    """Return the source's answer for the line of a runtime. Raises `ServiceError`."""
    request = line_request(old.content)
    for answer in await shared.only_stored(filter(None, [shared.newest(request)])):
        # Another machine's clock has dated the artifact. If one of the clocks is wrong, we only ask once too often.
        is_recent = abs(clock.now_s() - answer.artifact.created_at) < ANSWER_MAX_AGE_S
        # Two builds of one Python version have no order, so an answer from before the app's own could lead backwards.
        if is_recent and answer.artifact.created_at >= old.artifact.created_at:
            return answer
    return await shared.fetch_runtime(request)


def _decisions(swaps: Sequence[tuple[_StoredRuntime, _StoredRuntime]], findings: _Findings) -> list[RuntimeDecision]:
    decisions = []
    for old, new in swaps:
        name = _name_of(old)
        if name in findings.obstacles:
            decisions.append(_kept(old, findings.obstacles[name]))
        else:
            decisions.append(RuntimeDecision(name=name, old_id=old.artifact.id, new_id=new.artifact.id))
    for name in sorted(findings.embedded):
        reason = "it is inside a slug from hostd 1.1.0 or older; build the app again"
        decisions.append(RuntimeDecision(name=name, obstacle=reason))
    return decisions


def _kept(old: _StoredRuntime, reason: str) -> RuntimeDecision:
    """Return the decision to keep a runtime. An app may have written the reason, which root's terminal will show."""
    printable = "".join(char if char.isprintable() else " " for char in reason[:_REASON_CHARS_MAX])
    return RuntimeDecision(name=_name_of(old), old_id=old.artifact.id, obstacle=printable or "unknown")
