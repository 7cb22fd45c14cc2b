"""git-receive's HTTPS API, through which the controller starts deploys that do not come from `git push`.

The controller has already authorized and validated each request. It authenticates with git-receive's own key, whose
holder can deploy code anyway. A response is a stream of `BuildEvent`. Closing it cancels the build.
"""

from __future__ import annotations

import asyncio
import errno
import hmac
import logging
import socket
import tempfile
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from typing import IO

from msgspec import UNSET
from starlette.requests import HTTPConnection
from starlette.responses import Response, StreamingResponse

from buildpack.receive.archives import store_archive
from buildpack.receive.pipeline.progress import deploy_progress
from buildpack.receive.pipeline.types import ProgressCallback
from buildpack.receive.remote.deploys import BuildOrder, RemoteDeploys, file_chunks
from buildpack.receive.repositories import Repositories
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound, InsufficientStorage
from controller.blobstore.types import Blob
from controller.model.builds import BuildEvent, BuildOutcome, NewBuild, UploadInfo, upload_not_found
from discovery.kit.sanitize import escape_controls
from discovery.wire.errors import Internal, ServiceError, Unauthorized
from discovery.wire.fields import convert_query
from discovery.wire.http import server
from discovery.wire.http.server import Endpoint, RequestContext
from discovery.wire.tls.services import TlsFiles
from discovery.wire.version import VERSION

log = logging.getLogger(__name__)

CONNECTIONS_MAX = 128
HEARTBEAT_INTERVAL_S = 1.0
"""The longest silence in a response. A proxy may notice that its client has left only when it writes."""
BUFFERED_LINES_MAX = 16


class BuildApi:
    """Serves the API. `on_request` is called for each authenticated request."""

    def __init__(
        self,
        deploys: RemoteDeploys,
        repositories: Repositories,
        blobstore: BlobClient,
        keys: Sequence[str],
        on_request: Callable[[], None],
    ) -> None:
        self._deploys = deploys
        self._repositories = repositories
        self._blobstore = blobstore
        self._keys = keys
        self._on_request = on_request
        self.has_clients: Callable[[], bool] = lambda: False

    @asynccontextmanager
    async def listening(
        self, listener: socket.socket, clients: Sequence[socket.socket], tls: TlsFiles | None
    ) -> AsyncIterator[None]:
        """Serve a listening socket, which is closed on exit, and `clients` that were already accepted from it."""
        endpoints = [
            Endpoint("GET", "/ready", self._ready, "Start git-receive and keep it running"),
            Endpoint("POST", "/apps/{app}/builds", self._build, "Deploy an image or a branch", request=NewBuild),
            Endpoint("POST", "/apps/{app}/builds/upload", self._upload, "Deploy a tar archive", request=bytes),
            Endpoint("POST", "/apps/{app}/fetches", self._fetch, "Store the files of a branch", request=NewBuild),
            Endpoint("POST", "/apps/{app}/runtime-plans", self._plan_runtimes, "Find newer runtimes for a release"),
            Endpoint("GET", "/uploads/{digest}", self._read_stored, "Read a stored archive"),
            Endpoint("POST", "/uploads", self._store, "Store a tar archive", Blob, request=bytes),
            Endpoint("POST", "/apps/{app}/builds/stored/{digest}", self._build_stored, "Deploy a stored archive"),
        ]
        application = server.application("gitreceive", VERSION, endpoints, self._authorize)
        context = tls.server_context if tls else None
        with listener:
            async with server.serve_listener(
                application, listener, context, clients, connections_max=CONNECTIONS_MAX
            ) as served:
                self.has_clients = served.has_clients
                yield

    async def _authorize(self, request: HTTPConnection) -> None:
        password = (server.password_of(request.headers.get("Authorization", "")) or "").encode()
        if not password or not any(hmac.compare_digest(password, key.encode()) for key in self._keys):
            raise Unauthorized("git-receive's key is missing or invalid", hint="deploy through the controller")
        self._on_request()

    async def _ready(self, http: RequestContext) -> None:
        """Do nothing. Authenticating the request has already postponed the idle exit."""

    async def _build(self, http: RequestContext) -> Response:
        order = _order(http)
        return await server.send_events(http, _events(order, partial(self._deploys.deploy, order, http.body)))

    async def _upload(self, http: RequestContext) -> Response:
        order, info = _order(http), _upload_info(http)
        async with self._received(http) as archive:
            deploy = partial(self._deploys.deploy_upload, order, info, archive)
            return await server.send_events(http, _events(order, deploy))

    async def _store(self, http: RequestContext) -> Blob:
        async with self._received(http) as archive:
            return await store_archive(self._blobstore, http.query["owner"], file_chunks(archive))

    async def _fetch(self, http: RequestContext) -> Response:
        order = _order(http)
        return await server.send_events(http, _events(order, partial(self._deploys.fetch, order, http.body)))

    async def _plan_runtimes(self, http: RequestContext) -> Response:
        order = _order(http)
        return await server.send_events(http, _events(order, partial(self._deploys.plan_runtimes, order)))

    async def _read_stored(self, http: RequestContext) -> Response:
        async with self._stored(http.path["digest"]) as archive:
            await StreamingResponse(file_chunks(archive))(http.raw.scope, http.raw.receive, http.send)
        return server.RESPONSE_SENT

    async def _build_stored(self, http: RequestContext) -> Response:
        order, info = _order(http), _upload_info(http)

        async def deploy(report: ProgressCallback) -> BuildOutcome:
            async with self._stored(http.path["digest"]) as archive:
                return await self._deploys.deploy_upload(order, info, archive, report)

        return await server.send_events(http, _events(order, deploy))

    @asynccontextmanager
    async def _stored(self, digest: str) -> AsyncIterator[IO[bytes]]:
        """Yield a copy of a stored archive. The file has no name, so that a crash cannot leave it behind."""
        self._repositories.check_space()
        with tempfile.TemporaryFile(dir=self._repositories.directory) as archive:
            try:
                await self._blobstore.fetch(digest, Path(f"/proc/self/fd/{archive.fileno()}"))
            except BlobNotFound:
                raise upload_not_found() from None
            yield archive

    @asynccontextmanager
    async def _received(self, http: RequestContext) -> AsyncIterator[IO[bytes]]:
        """Store the whole upload first, so that a slow client holds neither a lock nor a slot."""
        try:
            with tempfile.TemporaryFile(dir=self._repositories.directory) as archive:
                async for chunk in server.iter_body(http):
                    self._repositories.check_space()
                    await asyncio.to_thread(archive.write, chunk)
                archive.seek(0)
                yield archive
        except OSError as error:
            if error.errno not in (errno.ENOSPC, errno.EDQUOT):
                raise
            raise InsufficientStorage("the disk of the git server is full", hint="free space on the host") from error


def _order(http: RequestContext) -> BuildOrder:
    return BuildOrder(
        http.path["app"], http.query["requester"], http.query_flag("build_only"), http.query_flag("is_recorded")
    )


def _upload_info(http: RequestContext) -> UploadInfo:
    query = {name: value for name, value in http.query.items() if name not in ("requester", "build_only")}
    return convert_query(query, UploadInfo)


async def _events(
    order: BuildOrder,
    deploy: Callable[[ProgressCallback], Coroutine[None, None, BuildOutcome]],
) -> AsyncIterator[BuildEvent]:
    """Run a deploy, and yield its output and then its outcome. Closing the iterator cancels the deploy."""
    lines: asyncio.Queue[str] = asyncio.Queue(BUFFERED_LINES_MAX)
    changed = asyncio.Event()

    async def report(text: str) -> None:
        await lines.put(escape_controls(text))
        changed.set()

    async def run() -> BuildOutcome:
        async with deploy_progress(report) as relay:
            return await deploy(relay)

    # A TaskGroup must not span a `yield` (PEP 789).
    task = asyncio.ensure_future(run())
    task.add_done_callback(lambda _: changed.set())
    sent_progress = order.progress.value
    try:
        while not (task.done() and lines.empty()):
            heartbeat = asyncio.get_running_loop().call_later(HEARTBEAT_INTERVAL_S, changed.set)
            await changed.wait()
            changed.clear()
            heartbeat.cancel()
            progress = order.progress.value
            new_lines = tuple(lines.get_nowait() for _ in range(lines.qsize()))
            yield BuildEvent(lines=new_lines, progress=progress if progress != sent_progress else UNSET)
            sent_progress = progress
        yield BuildEvent(outcome=task.result())
    except ServiceError:
        raise
    except Exception as error:
        log.exception("deploy failed")
        raise Internal("internal error", hint="see the log of the gitreceive app") from error
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
