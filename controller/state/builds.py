"""Validate requests to build and deploy, and pass them to an instance of git-receive."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing

import msgspec

from controller.blobstore.types import Blob
from controller.model.apps import App
from controller.model.builds import UPLOAD_MAX_BYTES, BuildEvent, NewBuild, UploadInfo, check_git_branch
from discovery import clock
from discovery.client import Services
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer, TlsFiles

BUILD_SERVICE = "gitreceive--api"
CONNECT_TIMEOUT_S = 40.0
START_TIMEOUT_S = 15.0
"""How long one instance may take to start and respond."""
SILENCE_TIMEOUT_S = 60.0
UPLOAD_TIMEOUT_S = 3600.0
RETRY_DELAY_S = 0.5


class BuildClient:
    """A client of `buildpack.receive.remote.api`.

    A stream of events either ends with an outcome or raises `ServiceError`. Closing it cancels the build. `requester`
    is recorded in the release, and identifies the caller in the build queue. Without `deploys`, the outcome has the
    built code, and nothing is released.
    """

    def __init__(self, services: Services, key: str, tls: TlsFiles | None) -> None:
        self._services = services
        self._key = key
        # A service's certificate is valid only for a server, so it must not be offered as a client certificate.
        self._peer = ServicePeer("gitreceive", TlsFiles(tls.ca_file)) if tls else None

    def build(
        self, app: App, new: NewBuild, requester: str, *, deploys: bool = True, is_recorded: bool = False
    ) -> AsyncGenerator[BuildEvent, None]:
        """Deploy an image or a branch. Raises `Invalid` at once for a malformed request.

        git-receive records the attempt, unless it `is_recorded` by the caller.
        """
        if bool(new.image_reference) == bool(new.git):
            raise Invalid("a build needs either an image reference or a git branch")
        if new.git:
            check_git_branch(new.git)
        query = _query(requester, deploys=deploys) | ({"is_recorded": "true"} if is_recorded else {})
        return self._events(f"/apps/{app.id}/builds", query, msgspec.json.encode(new), SILENCE_TIMEOUT_S)

    def fetch(self, app: App, new: NewBuild, requester: str) -> AsyncGenerator[BuildEvent, None]:
        """Store the files of a branch in the blob store, without building them. The outcome has `archive_digest`."""
        query = _query(requester, deploys=False)
        return self._events(f"/apps/{app.id}/fetches", query, msgspec.json.encode(new), SILENCE_TIMEOUT_S)

    def plan_runtimes(self, app: App, requester: str) -> AsyncGenerator[BuildEvent, None]:
        """Decide which runtimes of the current release can be replaced. The outcome has `runtime_plan`."""
        return self._events(f"/apps/{app.id}/runtime-plans", _query(requester, deploys=False), b"", SILENCE_TIMEOUT_S)

    async def read_stored(self, digest: str) -> AsyncGenerator[bytes, None]:
        """Yield a stored archive. Raises `NotFound` if it has expired."""
        async with (
            HttpClient(await self._start_instance(), key=self._key, peer=self._peer) as http,
            http.stream("GET", f"/uploads/{digest}") as chunks,
        ):
            async for chunk in chunks:
                yield chunk

    def upload(
        self, app: App, info: UploadInfo, archive: AsyncIterator[bytes], requester: str
    ) -> AsyncGenerator[BuildEvent, None]:
        """Deploy a tar archive. The first event follows the end of the upload."""
        query = info.as_query() | _query(requester, deploys=True)
        return self._events(f"/apps/{app.id}/builds/upload", query, _limited(archive), UPLOAD_TIMEOUT_S)

    async def store(self, owner: str, archive: AsyncIterator[bytes]) -> str:
        """Store a tar archive in the blob store at the expense of `owner`, and return its digest."""
        async with HttpClient(await self._start_instance(), key=self._key, peer=self._peer) as http:
            blob = await http.request(
                "POST",
                "/uploads",
                into=Blob,
                query={"owner": owner},
                data=_limited(archive),
                timeout_s=UPLOAD_TIMEOUT_S,
            )
        return blob.digest

    def build_stored(
        self, app: App, info: UploadInfo, digest: str, requester: str, *, deploys: bool = True
    ) -> AsyncGenerator[BuildEvent, None]:
        """Deploy an archive that `store` has stored."""
        path = f"/apps/{app.id}/builds/stored/{digest}"
        return self._events(path, info.as_query() | _query(requester, deploys=deploys), b"", SILENCE_TIMEOUT_S)

    async def _events(
        self, path: str, query: dict[str, str], data: bytes | AsyncIterator[bytes], timeout_s: float
    ) -> AsyncGenerator[BuildEvent, None]:
        async with (
            HttpClient(await self._start_instance(), key=self._key, peer=self._peer) as http,
            aclosing(http.events(path, BuildEvent, query, method="POST", data=data)) as events,
        ):
            event = BuildEvent()
            while event.outcome is None:
                try:
                    async with asyncio.timeout(timeout_s):
                        event = await anext(events)
                except (TimeoutError, StopAsyncIteration) as error:
                    raise Unavailable("git-receive stopped responding during the deploy") from error
                timeout_s = SILENCE_TIMEOUT_S
                yield event

    async def _start_instance(self) -> str:
        """Return the URL of an instance that is running now. Raises `Unavailable`."""
        deadline_s = clock.monotonic_s() + CONNECT_TIMEOUT_S
        reason = "it has no instance"
        while clock.monotonic_s() < deadline_s:
            instances = await self._services.instances(BUILD_SERVICE)
            for instance in random.sample(instances, len(instances)):
                url = f"{'https' if self._peer else 'http'}://{instance.host}:{instance.port}"
                try:
                    async with HttpClient(url, key=self._key, peer=self._peer, timeout_s=START_TIMEOUT_S) as http:
                        await http.request("GET", "/ready")
                    return url
                except Unavailable as error:
                    reason = error.message
            await asyncio.sleep(RETRY_DELAY_S)
        raise Unavailable(f"git-receive, which runs builds, is unavailable: {reason}", hint="run `hostd doctor`")


def _query(requester: str, *, deploys: bool) -> dict[str, str]:
    return {"requester": requester} | ({} if deploys else {"build_only": "true"})


async def _limited(archive: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    total_bytes = 0
    async for chunk in archive:
        total_bytes += len(chunk)
        if total_bytes > UPLOAD_MAX_BYTES:
            raise Invalid(
                f"the archive is larger than {UPLOAD_MAX_BYTES // 1024**2} MiB",
                hint="omit generated files and dependencies",
            )
        yield chunk
    if not total_bytes:
        raise Invalid("the request has no body", hint="send a tar archive, optionally compressed with gzip")
