"""Fetch a branch of a remote repository in a job of its own, so that the app's build never sees the token."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import Annotated

import msgspec

from buildpack.errors import AppBuildFailed
from buildpack.receive.pipeline.build import RESULT_MAX_BYTES, Builder
from buildpack.receive.pipeline.jobs import CLEANUP_TIMEOUT_S
from buildpack.receive.pipeline.types import BuildSettings, BuildSource, ProgressCallback
from controller.blobstore.client import BlobClient
from controller.model.builds import BUILD_COMMAND, COMMIT_INFO_FORMAT, UPLOAD_MAX_BYTES, CommitInfo, GitBranch
from controller.model.jobs import NewJob
from discovery.wire.errors import ServiceError
from hostd.types.limits import MIB, Resources
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount

FETCH_MEMORY_BYTES = 1024 * MIB


class _FetchResult(msgspec.Struct, frozen=True):
    commit: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{40}\Z")]
    has_dockerfile: bool
    commit_log: str = ""


class BranchFetcher:
    """Runs fetch jobs (`buildpack.builder.fetch`)."""

    def __init__(self, builder: Builder, blobstore: BlobClient, settings: BuildSettings) -> None:
        self._builder = builder
        self._blobstore = blobstore
        self._settings = settings

    @asynccontextmanager
    async def fetched(self, base: BuildSource, git: GitBranch, report: ProgressCallback) -> AsyncIterator[BuildSource]:
        """Yield `base` with the files of its commit, or else of the branch's latest one. Raises `AppBuildFailed`."""
        instance, prefix = await self._blobstore.pick_instance(), secrets.token_hex(16)
        archive_name, result_name = f"{prefix}-source", f"{prefix}-result"
        try:
            request = await self._job_request(git, base.commit, instance, archive_name, result_name)
            job = await self._builder.jobs.run(base.app, request, report)
            if job.exit_status != 0:
                raise AppBuildFailed(f"failed to fetch {git.branch} of {git.url}", hint=job.error or "see the output")
            result = await self._blobstore.read_temp(instance, result_name, _FetchResult)
            base.progress.update(commit=result.commit, commit_info=CommitInfo.from_log(result.commit_log))
            yield replace(
                base,
                commit=result.commit,
                branch=git.branch,
                content=self._blobstore.stream_temp(instance, archive_name),
                has_dockerfile=result.has_dockerfile,
            )
        finally:
            with suppress(ServiceError, TimeoutError):  # Temporary blobs expire anyway.
                async with asyncio.timeout(CLEANUP_TIMEOUT_S):
                    for name in (archive_name, result_name):
                        await self._blobstore.delete_temp(instance, name)

    async def _job_request(
        self, git: GitBranch, commit: str, instance: str, archive_name: str, result_name: str
    ) -> NewJob:
        settings = self._settings

        async def upload_url(name: str, max_bytes: int) -> str:
            ttl_s = settings.timeout_s
            return await self._blobstore.create_ticket(instance, "PUT", name, ttl_s=ttl_s, max_bytes=max_bytes)

        return NewJob(
            args=BUILD_COMMAND,
            artifact_ids=(settings.build_artifact,),
            inherits_env=False,
            is_detached=True,
            env={
                "FETCH_URL": git.url,
                "FETCH_BRANCH": git.branch,
                "FETCH_COMMIT": commit,
                "FETCH_TOKEN": git.token,
                "FETCH_CONFINES_TOKEN": "true" if git.is_token_confined else "",
                "FETCH_LOG_FORMAT": COMMIT_INFO_FORMAT,
                "BLOBSTORE_CA": self._blobstore.ca_pem(),
                "ARCHIVE_URL": await upload_url(archive_name, UPLOAD_MAX_BYTES),
                "RESULT_URL": await upload_url(result_name, RESULT_MAX_BYTES),
            },
            # The controller admits only build jobs that mount the cache. This one never reads it.
            volumes=(VolumeMount(name=BUILD_CACHE_VOLUME, path="/cache", size_bytes=settings.cache_bytes),),
            resources=Resources(
                memory_bytes=FETCH_MEMORY_BYTES,
                temp_disk_bytes=settings.temp_disk_bytes,
            ),
            inherits_proxy=True,
            labels={"purpose": "build"},
        )
