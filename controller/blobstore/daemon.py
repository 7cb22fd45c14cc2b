"""The blob store ("shelf"): puts and gets blobs by hash over HTTP, as a job of the platform on each node.

Every request needs authorization. The key permits everything. A node's certificate permits reading stored blobs. A
ticket (`controller.blobstore.tickets`) permits one transfer of a temporary blob, or reading the stored blobs that
it lists.
A blob is acknowledged once it is on two disks, where there are two, or in an S3 bucket
(`controller.blobstore.replication`,
`controller.blobstore.s3`). A client that does not find it at one instance asks the next. The store refuses content that
does
not match its digest, and anything that would fill the disk. Started as `python3 -m controller.blobstore.daemon`.

Environment: `PORT`, `BLOBSTORE_KEY` (comma list: new keys first), `BLOBSTORE_DATA` (/data/blobs), `BLOBSTORE_URL`
(where all instances are: https://blobstore.discoverd; empty: there is one), `BLOBSTORE_BUCKET` (a `BucketAccess`),
`TLS_DIR` (with it the store is served over TLS only),
`BLOBSTORE_RESERVE_MIB` (how much of the disk stays free; by default 5 %, at most 2 GiB),
`BLOBSTORE_APP_MIB` (10240: the slugs and bundles that one app may store through an instance in three hours).
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import math
import os
import re
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import FileResponse, Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from controller.blobstore import disk as blobs
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import QuotaExceeded, TooManyTransfers
from controller.blobstore.replication import Copies
from controller.blobstore.tickets import Ticket, Tickets
from controller.blobstore.transfer_limits import AppBudgets, TransferPool
from controller.blobstore.types import Blob, DiskStatus, NewTicket
from controller.types import BucketAccess
from discovery.wire import clock
from discovery.wire import logging as wire_logging
from discovery.wire.acceptor import run_until_signal
from discovery.wire.errors import Invalid, ServiceError, Unauthorized
from discovery.wire.http.server import (
    SENT,
    Application,
    Endpoint,
    RequestContext,
    application,
    iter_body,
    listen_tcp,
    password_of,
)
from discovery.wire.tls import identity as roles
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.types import MIB

if TYPE_CHECKING:
    from controller.blobstore.s3 import Bucket  # with a library that only an instance with a bucket needs

log = logging.getLogger("controller.blobstore.daemon")  # it is started as __main__

VERSION = "1"
HELD_S = 3600
SWEEP_S = 60.0
APP_BYTES = 10240 * MIB
TRANSFERS_MAX = 32
"""For each of three pools: downloads and uploads by the platform, and transfers by build jobs."""
TRANSFERS_PER_TICKET = 2
STALL_S = 30.0
UPLOAD_STALL_S = 300.0
"""For uploads with the key: git sends nothing while it compresses a bundle."""
_SEND_BUFFER_BYTES = 128 * 1024
_OCTETS = "application/octet-stream"


class _File(FileResponse):
    """A blob on its way out."""

    chunk_size = blobs.CHUNK_BYTES


class _ReadOnce(_File):
    """One that is removed just before its last piece is sent: who has all of it cannot ask again."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        left_bytes = 0

        async def counted(message: Message) -> None:
            nonlocal left_bytes
            if message["type"] == "http.response.start":
                left_bytes = int(dict(message["headers"])[b"content-length"])
            elif not (left_bytes := left_bytes - len(message["body"])):
                Path(self.path).unlink(missing_ok=True)
            await send(message)

        await super().__call__(scope, receive, counted)


class BlobStore:
    """The HTTP face of a folder of blobs, of which `copies` makes the second ones, and of a bucket, if there is one."""

    def __init__(
        self,
        folder: blobs.Blobs,
        copies: Copies,
        keys: Sequence[str],
        bucket: Bucket | None = None,
        *,
        app_bytes: int = APP_BYTES,
    ) -> None:
        self._blobs = folder
        self._copies = copies
        self._keys = tuple(keys)
        self._bucket = bucket
        self._tickets = Tickets()
        self._budgets = AppBudgets(app_bytes)
        self._downloads = TransferPool(TRANSFERS_MAX, STALL_S)
        self._uploads = TransferPool(TRANSFERS_MAX, UPLOAD_STALL_S)
        self._ticket_transfers = TransferPool(TRANSFERS_MAX, STALL_S)

    def application(self) -> Application:
        """Make the application that serves it."""
        return application("hostd blob store", VERSION, self._endpoints(), self.authorize)

    def _endpoints(self) -> list[Endpoint]:
        """Return the table. The endpoints marked public accept more than the key, and authorize requests themselves."""
        kept, held = "/sha256/{hex}", "/temp/{name}"
        before = {"min_age_s": "a blob that was stored more recently, by this instance's clock, stays"}
        copy = {"kept_at": "when another instance has kept it: this is the second copy"}
        ticket = {"ticket": "the token of a ticket, instead of the key"}
        app = {"app": "the ID of the app whose budget the blob counts against"}
        read = "Read a temporary blob, by ticket once"
        return [
            Endpoint("GET", "/disk", self._disk, "Say where blobs are written", DiskStatus),
            Endpoint("GET", "/sha256", self._list, "List kept blobs", list[Blob]),
            Endpoint("GET", kept, self._read, "Read a blob", bytes, kind="bytes", is_public=True, query=ticket),
            Endpoint("PUT", kept, self._store, "Store a blob", Blob, request=bytes, query=copy),
            Endpoint("DELETE", kept, self._remove, "Remove a blob", query=before),
            Endpoint("GET", "/bucket", self._list_bucket, "List what lies in the S3 store", list[Blob]),
            Endpoint("POST", "/bucket", self._try_bucket, "See whether an S3 store can be used", request=BucketAccess),
            Endpoint("GET", held, self._read_held, read, bytes, kind="bytes", is_public=True, query=ticket),
            Endpoint("PUT", held, self._hold, "Store it", Blob, request=bytes, is_public=True, query=ticket),
            Endpoint("DELETE", held, self._drop, "Remove it, and revoke its tickets"),
            Endpoint("POST", f"{held}/tickets", self._add_ticket, "Register a ticket", request=NewTicket),
            Endpoint("POST", f"{held}/keep", self._keep, "Keep it by its hash", Blob, query=app),
        ]

    async def authorize(self, request: HTTPConnection) -> str:
        """Accept a key as bearer token or as basic password.

        Raises:
            Unauthorized: it is neither.
        """
        given = _given_key(request.headers.get("Authorization", ""))
        raw = given.encode("utf-8", "surrogateescape")  # a header may hold any bytes
        if not any(hmac.compare_digest(raw, key.encode()) for key in self._keys):
            raise Unauthorized("the blob store's key is needed")
        return "key"

    async def _permit_temporary(self, call: RequestContext, name: str) -> Ticket | None:
        """Spend and return the request's ticket; `None` if it has the key instead. Raises `Unauthorized`."""
        if "ticket" in call.query:
            return self._tickets.use(call.query["ticket"], call.method, name)
        await self.authorize(call.raw)
        return None

    async def _permit_read(self, call: RequestContext, hexadecimal: str) -> Ticket | None:
        """Return the request's ticket; `None` if it comes from a node or has the key. Raises `Unauthorized`."""
        if "ticket" in call.query:
            return self._tickets.permit_read(call.query["ticket"], f"sha256:{hexadecimal}")
        if roles.unit_of(roles.peer_certificate(call.transport) or {}) != roles.MEMBER:
            await self.authorize(call.raw)
        return None

    @asynccontextmanager
    async def _transfer(self, call: RequestContext, ticket: Ticket | None) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot for a transfer, and yield the function to call after each chunk.

        Build jobs run tenants' code, so they have a pool of their own, and one ticket cannot fill it.
        """
        if ticket is None:
            async with (self._uploads if call.method == "PUT" else self._downloads).slot(call.transport) as progress:
                yield progress
            return
        if ticket.transfers >= TRANSFERS_PER_TICKET:
            raise TooManyTransfers(f"the ticket already has {TRANSFERS_PER_TICKET} downloads in progress")
        # The kernel would otherwise buffer megabytes for each client that does not read, and charge them to this job.
        call.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        ticket.transfers += 1
        try:
            async with self._ticket_transfers.slot(call.transport) as progress:

                def checked_progress() -> None:
                    ticket.check_valid()
                    progress()

                yield checked_progress
        finally:
            ticket.transfers -= 1

    async def _add_ticket(self, call: RequestContext) -> None:
        self._tickets.add(blobs.parse_name(call.path["name"]), call.body)

    async def _disk(self, _: RequestContext) -> DiskStatus:
        return self._blobs.disk()

    async def _list(self, call: RequestContext) -> list[Blob]:
        found = {blob.digest: blob for blob in await self._list_bucket(call)}
        return list((found | {blob.digest: blob for blob in await asyncio.to_thread(self._blobs.list)}).values())

    async def _list_bucket(self, _: RequestContext) -> list[Blob]:
        return await self._bucket.blobs() if self._bucket else []

    async def _try_bucket(self, call: RequestContext) -> None:
        from controller.blobstore.s3 import Bucket

        await Bucket(call.body).trial()

    async def _read(self, call: RequestContext) -> Response:
        hexadecimal = blobs.parse_hex(call.path["hex"])
        async with self._transfer(call, await self._permit_read(call, hexadecimal)) as progress:
            return await _send(call, await self._content(call, hexadecimal), progress)

    async def _content(self, call: RequestContext, hexadecimal: str) -> Response:
        headers = {"Cache-Control": "private, max-age=31536000, immutable", "Accept-Ranges": "bytes"}
        if self._bucket and not self._blobs.has(hexadecimal):
            resumed = re.fullmatch(r"bytes=([0-9]{1,15})-", call.raw.headers.get("Range", ""))
            offset_bytes = int(resumed[1]) if resumed and call.method == "GET" else 0
            size_bytes, pieces = await self._bucket.read(hexadecimal, offset_bytes)
            headers["Content-Length"] = str(size_bytes - offset_bytes)
            if call.method == "HEAD":
                return Response(headers=headers, media_type=_OCTETS)
            if offset_bytes:
                headers["Content-Range"] = f"bytes {offset_bytes}-{size_bytes - 1}/{size_bytes}"
            return StreamingResponse(pieces, 206 if offset_bytes else 200, headers=headers, media_type=_OCTETS)
        path = self._blobs.find(hexadecimal)
        if call.method == "HEAD" or "Range" in call.raw.headers:
            return _File(path, headers=headers, media_type=_OCTETS)
        headers["Content-Length"] = str(path.stat().st_size)
        return StreamingResponse(self._blobs.read(hexadecimal), headers=headers, media_type=_OCTETS)

    async def _store(self, call: RequestContext) -> Blob:
        hexadecimal, kept_at = blobs.parse_hex(call.path["hex"]), call.query_int("kept_at", 0) or None
        async with self._received(call, None) as incoming:
            blob = await asyncio.to_thread(self._blobs.keep, incoming, hexadecimal, kept_at=kept_at)
        if kept_at is None:
            await self._copies.make(blob.digest)
        return blob

    async def _remove(self, call: RequestContext) -> None:
        hexadecimal, min_age_s = blobs.parse_hex(call.path["hex"]), call.query_int("min_age_s", 0)
        kept_before = clock.now_s() - min_age_s if min_age_s else math.inf
        if self._bucket:
            await self._bucket.drop(hexadecimal, kept_before=kept_before)
        if not self._bucket or self._blobs.has(hexadecimal):
            self._blobs.drop_kept(hexadecimal, kept_before=kept_before)

    async def _read_held(self, call: RequestContext) -> Response:
        name = blobs.parse_name(call.path["name"])
        ticket = await self._permit_temporary(call, name)
        async with self._transfer(call, ticket) as progress:
            kind = _ReadOnce if ticket else _File
            response = kind(self._blobs.find_held(name), headers={"Cache-Control": "no-store"}, media_type=_OCTETS)
            return await _send(call, response, progress)

    async def _hold(self, call: RequestContext) -> Blob:
        name = blobs.parse_name(call.path["name"])
        async with self._received(call, await self._permit_temporary(call, name)) as incoming:
            # Not in a thread: a removal of the name must not come between the ticket's last check and the rename.
            return self._blobs.hold(incoming, name, ends_at=clock.now_s() + HELD_S)

    async def _drop(self, call: RequestContext) -> None:
        name = blobs.parse_name(call.path["name"])
        self._tickets.revoke(name)
        self._blobs.find_held(name).unlink(missing_ok=True)

    async def _keep(self, call: RequestContext) -> Blob:
        name = blobs.parse_name(call.path["name"])
        if app_id := call.query.get("app"):
            path = self._blobs.find_held(name)
            try:
                self._budgets.charge(app_id, path.stat().st_size)
            except QuotaExceeded:
                path.unlink()
                raise
        blob = await asyncio.to_thread(self._blobs.keep_held, name)
        await self._copies.make(blob.digest)
        return blob

    @asynccontextmanager
    async def _received(self, call: RequestContext, ticket: Ticket | None) -> AsyncIterator[blobs.Incoming]:
        """Write the request's body to disk and yield it whole."""
        size_bytes = int(call.raw.headers.get("Content-Length", 0))
        async with self._transfer(call, ticket) as progress:
            with self._blobs.receive(
                size_bytes=size_bytes, bytes_max=ticket.terms.bytes_max if ticket else 0
            ) as incoming:
                buffer = bytearray()
                async for chunk in iter_body(call):
                    progress()
                    buffer += chunk
                    if len(buffer) >= blobs.CHUNK_BYTES:
                        await asyncio.to_thread(incoming.write, bytes(buffer))
                        buffer.clear()
                await asyncio.to_thread(incoming.write, bytes(buffer))
                progress()
                yield incoming

    async def sweep(self) -> None:
        """Remove for ever what has ended."""
        while True:
            try:
                count = await asyncio.to_thread(self._blobs.sweep, clock.now_s(), HELD_S)
                if count:
                    log.info("removed %d temporary blobs whose time was over", count)
            except OSError:
                log.exception("temporary blobs cannot be removed")
            await asyncio.sleep(SWEEP_S)


async def _send(call: RequestContext, response: Response, progress: Callable[[], None]) -> Response:
    """Send a response now, so that the caller's slot is held until the last chunk has left the write buffer."""
    has_started = False

    async def send(message: Message) -> None:
        nonlocal has_started
        has_started = True
        if message["type"] == "http.response.body" and not message.get("more_body"):
            await call.send({**message, "more_body": True})
            message = {"type": "http.response.body"}  # the server drains its buffer before a message, not after it
        await call.send(message)
        progress()

    try:
        await response(call.raw.scope, call.raw.receive, send)
    except ServiceError:
        if not has_started:
            raise
        call.transport.abort()  # too late for an error response: the client sees a truncated body
    return SENT


def _given_key(header: str) -> str:
    scheme, _, value = header.partition(" ")
    return value.strip() if scheme.lower() == "bearer" else password_of(header) or ""


@asynccontextmanager
async def running(environment: Mapping[str, str], host: str = "0.0.0.0") -> AsyncIterator[int]:  # noqa: S104
    """Run the store and yield its port.

    Raises:
        Invalid: the environment lacks the key.
    """
    keys = [key for key in environment.get("BLOBSTORE_KEY", "").split(",") if key]
    if not keys:
        raise Invalid("BLOBSTORE_KEY is not set")
    reserve_mib = environment.get("BLOBSTORE_RESERVE_MIB")
    reserve_bytes = int(reserve_mib) * MIB if reserve_mib else None
    folder = blobs.Blobs(Path(environment.get("BLOBSTORE_DATA", "/data/blobs")), reserve_bytes=reserve_bytes)
    shelf = BlobClient(
        environment.get("BLOBSTORE_URL", ""), keys[0], peer=ServicePeer.from_environment("blobstore", environment)
    )
    access, tls = environment.get("BLOBSTORE_BUCKET"), TlsFiles.from_environment(environment, is_server=True)
    copies, bucket = Copies(folder, shelf), None
    if access:
        from controller.blobstore.s3 import Bucket, Returns, Uploads

        known = msgspec.json.decode(access, type=BucketAccess)
        bucket = Bucket(known)
        copies = (Returns if known.is_draining else Uploads)(folder, shelf, bucket)
    app_bytes = int(environment.get("BLOBSTORE_APP_MIB", APP_BYTES // MIB)) * MIB
    store = BlobStore(folder, copies, keys, bucket, app_bytes=app_bytes)
    async with asyncio.TaskGroup() as tasks:
        background = [tasks.create_task(store.sweep()), tasks.create_task(copies.restore())]
        try:
            port, context = int(environment.get("PORT", "0")), tls.server_context if tls else None
            async with listen_tcp(store.application(), host, port, context=context) as port:
                log.info("blob store listens on %d", port)
                yield port
        finally:
            for task in background:
                task.cancel()


def main() -> None:
    """Start the daemon."""
    wire_logging.configure()
    asyncio.run(run_until_signal(running(os.environ)))


if __name__ == "__main__":
    main()
