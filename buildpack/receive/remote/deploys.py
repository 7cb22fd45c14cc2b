"""Deploy an uploaded archive, an image or a branch of a remote repository, with the build lock and queue of a push.

The app's stored git repository is not changed. Only jobs without keys unpack archives and contact remote servers.
"""

from __future__ import annotations

import asyncio
import io
import logging
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from typing import IO

from buildpack.errors import AppBuildFailed
from buildpack.receive.bundles import BundleStore, GitLock
from buildpack.receive.fair_queue import BuildQueue
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.types import BuildOutput, BuildSource, ProgressCallback
from buildpack.receive.push import PUSH_TIMEOUT_S
from buildpack.receive.remote.fetch import BranchFetcher
from buildpack.receive.repositories import CHUNK_BYTES
from buildpack.receive.review_resources import wait_for_resources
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

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class BuildOrder:
    """Who wants code for which app. With `is_build_only`, the outcome has the code, and the caller deploys it."""

    app_id: str
    requester: str
    is_build_only: bool = False


class RemoteDeploys:
    """Runs deploys. Each method returns once the app is serving, and raises `ServiceError` otherwise."""

    def __init__(
        self,
        controller: ControllerClient,
        builder: Builder,
        fetcher: BranchFetcher,
        bundles: BundleStore,
        build_slots: BuildQueue,
    ) -> None:
        self._controller = controller
        self._builder = builder
        self._fetcher = fetcher
        self._bundles = bundles
        self._build_slots = build_slots

    async def deploy_upload(
        self, order: BuildOrder, info: UploadInfo, archive: IO[bytes], report: ProgressCallback
    ) -> BuildOutcome:
        """Deploy a tar archive, which may be compressed with gzip."""
        meta = {SOURCE_META_KEY: "upload", SOURCE_DIGEST_META_KEY: info.digest}
        async with self._admitted(order, info, report) as base:
            content = file_chunks(archive)
            source = replace(base, content=content, commit=info.commit, has_dockerfile=info.has_dockerfile, meta=meta)
            output = await self._builder.build(source, report)
        return await self._release(order, source, output, report)

    async def deploy(self, order: BuildOrder, new: NewBuild, report: ProgressCallback) -> BuildOutcome:
        """Deploy an image, or the latest commit of a branch."""
        async with self._admitted(order, new, report) as base, AsyncExitStack() as stack:
            if new.git is None:
                source = replace(base, image_reference=new.image_reference, meta={SOURCE_META_KEY: "image"})
            else:
                fetched = self._fetcher.fetched(replace(base, commit=new.commit or ""), new.git, report)
                source = replace(await stack.enter_async_context(fetched), meta={SOURCE_META_KEY: "git"})
                if source.commit == new.skip_commit:
                    await report(f"=====> Commit {source.commit[:12]} is not new, keeping the current release")
                    return BuildOutcome(commit=source.commit)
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
                        staged_release_id=request.staged_release_id,
                        is_rehearsed=bool(request.is_rehearsed),
                        discards_files=bool(request.discards_files),
                    )
            except TimeoutError as error:
                raise AppBuildFailed(f"the build timed out after {PUSH_TIMEOUT_S:g} s") from error
            except AppBuildFailed as error:
                error.detail[UNRELEASED_DETAIL] = True
                raise


async def file_chunks(file: IO[bytes]) -> AsyncIterator[bytes]:
    """Yield the rest of a file."""
    while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
        yield chunk
