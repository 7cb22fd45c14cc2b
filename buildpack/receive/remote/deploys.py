"""Deploy an uploaded archive, an image or a branch of a remote repository, with the build lock and queue of a push.

The app's stored git repository is not changed. Only jobs without keys unpack archives and contact remote servers.
"""

from __future__ import annotations

import asyncio
import io
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from typing import IO

from buildpack.errors import AppBuildFailed
from buildpack.receive.archives import store_archive
from buildpack.receive.attempts import AttemptRecorder
from buildpack.receive.bundles import BundleStore, GitLock
from buildpack.receive.fair_queue import BuildQueue
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.types import BuildOutput, BuildSource, ProgressCallback, ProgressTracker
from buildpack.receive.push import PUSH_TIMEOUT_S
from buildpack.receive.remote.fetch import BranchFetcher
from buildpack.receive.remote.runtimes import RuntimePlanner
from buildpack.receive.repositories import CHUNK_BYTES
from buildpack.receive.review_resources import wait_for_resources
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.model.builds import (
    SOURCE_DIGEST_META_KEY,
    SOURCE_META_KEY,
    UNRELEASED_DETAIL,
    BuildOutcome,
    NewBuild,
    UploadInfo,
)
from controller.model.endpoints.apps import GET_APP
from controller.model.forks import ForkKind
from controller.model.sources import PushedAttempt

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BuildOrder:
    """Who wants code for which app. With `is_build_only`, the outcome has the code, and the caller deploys it.

    The caller then records the attempt too, as it does with `is_recorded`.
    """

    app_id: str
    requester: str
    is_build_only: bool = False
    is_recorded: bool = False
    progress: ProgressTracker = field(default_factory=ProgressTracker)


class RemoteDeploys:
    """Runs deploys. Each method returns once the app is serving, and raises `ServiceError` otherwise."""

    def __init__(
        self,
        controller: ControllerClient,
        builder: Builder,
        fetcher: BranchFetcher,
        blobstore: BlobClient,
        bundles: BundleStore,
        build_slots: BuildQueue,
    ) -> None:
        self._controller = controller
        self._builder = builder
        self._fetcher = fetcher
        self._blobstore = blobstore
        self._bundles = bundles
        self._build_slots = build_slots

    async def deploy_upload(
        self, order: BuildOrder, info: UploadInfo, archive: IO[bytes], report: ProgressCallback
    ) -> BuildOutcome:
        """Deploy a tar archive, which may be compressed with gzip."""
        pushed = PushedAttempt(requester=order.requester, commit=info.commit)
        return await self._recorded(order, pushed, partial(self._deploy_upload, order, info, archive), report)

    async def deploy(self, order: BuildOrder, new: NewBuild, report: ProgressCallback) -> BuildOutcome:
        """Deploy an image, or the latest commit of a branch."""
        branch = new.git.branch if new.git else ""
        pushed = PushedAttempt(requester=order.requester, branch=branch, image_reference=new.image_reference)
        return await self._recorded(order, pushed, partial(self._deploy, order, new), report)

    async def fetch(self, order: BuildOrder, new: NewBuild, report: ProgressCallback) -> BuildOutcome:
        """Store the files of a branch's commit, from which the controller deploys a compose project."""
        assert new.git is not None
        async with (
            self._admitted(order, new, report) as base,
            self._fetcher.fetched(replace(base, commit=new.commit or ""), new.git, report) as source,
        ):
            if source.commit == new.skip_commit:
                return await _skipped(source, report)
            blob = await store_archive(self._blobstore, source.repository_id, source.content)
        return BuildOutcome(commit=source.commit, archive_digest=blob.digest)

    async def plan_runtimes(self, order: BuildOrder, report: ProgressCallback) -> BuildOutcome:
        """Decide which runtimes of the current release can be replaced.

        The build lock keeps a push from stopping these jobs as orphans, and the controller from collecting a runtime.
        """
        async with self._admitted(order, UploadInfo(), report) as source:
            planner = RuntimePlanner(self._controller, self._builder, self._blobstore)
            return BuildOutcome(runtime_plan=await planner.plan(source.app, report))

    async def _recorded(
        self,
        order: BuildOrder,
        pushed: PushedAttempt,
        deploy: Callable[[ProgressCallback], Awaitable[BuildOutcome]],
        report: ProgressCallback,
    ) -> BuildOutcome:
        if order.is_build_only or order.is_recorded:
            return await deploy(report)
        recorder = AttemptRecorder(self._controller, order.app_id, order.progress, report)
        async with recorder.recording(pushed):
            recorder.outcome = await deploy(recorder.report)
        return recorder.outcome

    async def _deploy_upload(
        self, order: BuildOrder, info: UploadInfo, archive: IO[bytes], report: ProgressCallback
    ) -> BuildOutcome:
        meta = {SOURCE_META_KEY: "upload", SOURCE_DIGEST_META_KEY: info.digest}
        async with self._admitted(order, info, report) as base:
            source = replace(
                base,
                content=file_chunks(archive),
                directory=info.directory or "",
                commit=info.commit,
                has_dockerfile=info.has_dockerfile,
                meta=meta,
            )
            output = await self._builder.build(source, report)
        return await self._release(order, source, output, report)

    async def _deploy(self, order: BuildOrder, new: NewBuild, report: ProgressCallback) -> BuildOutcome:
        async with self._admitted(order, new, report) as base, AsyncExitStack() as stack:
            if new.git is None:
                source = replace(base, image_reference=new.image_reference, meta={SOURCE_META_KEY: "image"})
            else:
                fetched = self._fetcher.fetched(replace(base, commit=new.commit or ""), new.git, report)
                source = replace(await stack.enter_async_context(fetched), meta={SOURCE_META_KEY: "git"})
                if source.commit == new.skip_commit:
                    return await _skipped(source, report)
            output = await self._builder.build(source, report)
        return await self._release(order, source, output, report)

    async def _release(
        self, order: BuildOrder, source: BuildSource, output: BuildOutput, report: ProgressCallback
    ) -> BuildOutcome:
        if order.is_build_only:
            return BuildOutcome(commit=source.commit, code=self._builder.releaser.built_code(source, output))
        outcome = await self._builder.releaser.deploy(source, output, report)
        log.info("deploy to %s by %s is release %d", source.app.name, source.pusher, outcome.release_number)
        return outcome

    @asynccontextmanager
    async def _admitted(
        self, order: BuildOrder, request: NewBuild | UploadInfo, report: ProgressCallback
    ) -> AsyncIterator[BuildSource]:
        """Hold the build lock and a build slot, and yield a source without content."""

        async def report_position(position: int) -> None:
            await report(f"-----> Waiting for other builds: position {position} in the queue")

        app_id, requester = order.app_id, order.requester
        app = await self._controller.send(GET_APP(app_id))
        # A review app uses the repository of its parent. A fork has a repository of its own.
        repository_id = app.parent_id if app.fork_kind is ForkKind.REVIEW else app.id
        if repository_id != app.id:
            await wait_for_resources(self._controller, app, report)
        lock = self._bundles.lock(GitLock.BUILD, app.id, f"a build by {requester}", report)
        is_cached, is_copy = await self._builder.is_cached(app), bool(app.fork)
        async with lock, self._build_slots.slot(requester, report_position, is_cached=is_cached, is_copy=is_copy):
            try:
                async with asyncio.timeout(PUSH_TIMEOUT_S):
                    yield BuildSource(
                        app=await self._controller.send(GET_APP(app_id)),  # It may have changed during the wait.
                        commit="",
                        branch="",
                        pusher=requester,
                        content=file_chunks(io.BytesIO()),
                        repository_id=repository_id,
                        progress=order.progress,
                        staged_release_id=request.staged_release_id,
                        is_rehearsed=bool(request.is_rehearsed),
                        discards_files=bool(request.discards_files),
                    )
            except TimeoutError as error:
                raise AppBuildFailed(f"the build timed out after {PUSH_TIMEOUT_S:g} s") from error
            except AppBuildFailed as error:
                error.detail[UNRELEASED_DETAIL] = True
                raise


async def _skipped(source: BuildSource, report: ProgressCallback) -> BuildOutcome:
    await report(f"=====> Commit {source.commit[:12]} is not new, keeping the current release")
    return BuildOutcome(commit=source.commit)


async def file_chunks(file: IO[bytes]) -> AsyncIterator[bytes]:
    """Yield the rest of a file."""
    while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
        yield chunk
