"""The blob store ("shelf"): puts and gets blobs by hash over HTTP, as a job of the platform on each node.

Whoever knows a blob's SHA-256 may read it; storing, listing and removing need the key, or a ticket (a signed URL)
for one temporary blob. A temporary blob that was read by ticket is gone. What is kept lies on two disks, where there
are two, or in a bucket of an S3 store, before that is answered (`buildpack.copies`, `buildpack.bucket`); who does not
find it at one instance asks the next. Refuses content that is not what its name says, and anything that would fill the
disk. Started as `python3 -m buildpack.blobstore`; called by hosts (layers), by `buildpack.shelf`, and by `compile`
inside build jobs.

Environment: `PORT`, `BLOBSTORE_KEY` (comma list: new keys first), `BLOBSTORE_DATA` (/data/blobs), `BLOBSTORE_URL`
(where all instances are: https://blobstore.discoverd; empty: there is one), `BLOBSTORE_BUCKET` (a `BucketAccess`),
`TLS_DIR` (with it the store is served over TLS only),
`BLOBSTORE_RESERVE_MIB` (how much of the disk stays free; by default 5 %, at most 2 GiB).
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import math
import os
import re
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import FileResponse, Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from buildpack import blobs, tickets
from buildpack.copies import Copies
from buildpack.shelf import Shelf
from buildpack.types import Blob, Disk
from controller.types import BucketAccess
from discovery.wire import clock
from discovery.wire import logging as wire_logging
from discovery.wire.door import until_stopped
from discovery.wire.errors import Invalid, Unauthorized
from discovery.wire.serve import (
    Application,
    Call,
    Endpoint,
    application,
    listen_tcp,
    parts_of,
    password_of,
)
from discovery.wire.service_tls import Peer, TlsFiles
from hostd.types import MIB

if TYPE_CHECKING:
    from buildpack.bucket import Bucket  # with a library that only an instance with a bucket needs

log = logging.getLogger("buildpack.blobstore")  # it is started as __main__

VERSION = "1"
HELD_S = 3600
SWEEP_S = 60.0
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

    def __init__(self, folder: blobs.Blobs, copies: Copies, keys: Sequence[str], bucket: Bucket | None = None) -> None:
        self._blobs = folder
        self._copies = copies
        self._keys = tuple(keys)
        self._bucket = bucket

    def application(self) -> Application:
        """Make the application that serves it."""
        return application("hostd blob store", VERSION, self._endpoints(), self.authorize)

    def _endpoints(self) -> list[Endpoint]:
        """Return the table; who has a ticket has no key, so the handlers of temporary blobs look at both."""
        kept, held = "/sha256/{hex}", "/temp/{name}"
        before = {"kept_before": "a time: one that was kept later stays"}
        copy = {"kept_at": "when another instance has kept it: this is the second copy"}
        ticket = {"ends": "ticket", "max": "ticket", "signature": "ticket"}
        read = "Read a temporary blob, by ticket once"
        return [
            Endpoint("GET", "/disk", self._disk, "Say where blobs are written", Disk),
            Endpoint("GET", "/sha256", self._list, "List kept blobs", list[Blob]),
            Endpoint("GET", kept, self._read, "Read a blob, or look at it (HEAD)", bytes, kind="bytes", is_public=True),
            Endpoint("PUT", kept, self._store, "Store a blob", Blob, request=bytes, query=copy),
            Endpoint("DELETE", kept, self._remove, "Remove a blob", query=before),
            Endpoint("GET", "/bucket", self._list_bucket, "List what lies in the S3 store", list[Blob]),
            Endpoint("POST", "/bucket", self._try_bucket, "See whether an S3 store can be used", request=BucketAccess),
            Endpoint("GET", held, self._read_held, read, bytes, kind="bytes", is_public=True, query=ticket),
            Endpoint("PUT", held, self._hold, "Store it", Blob, request=bytes, is_public=True, query=ticket),
            Endpoint("DELETE", held, self._drop, "Remove it"),
            Endpoint("POST", f"{held}/keep", self._keep, "Keep it by its hash", Blob),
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

    async def _permit(self, call: Call) -> tuple[int, bool]:
        """Return the size limit of a request (0 = none) and whether it came by ticket."""
        if "signature" not in call.query:
            await self.authorize(call.raw)
            return 0, False
        return tickets.check(self._keys, call.method, call.target, call.query, now_s=clock.now_s()), True

    async def _disk(self, _: Call) -> Disk:
        return self._blobs.disk()

    async def _list(self, call: Call) -> list[Blob]:
        found = {blob.digest: blob for blob in await self._list_bucket(call)}
        return list((found | {blob.digest: blob for blob in await asyncio.to_thread(self._blobs.list)}).values())

    async def _list_bucket(self, _: Call) -> list[Blob]:
        return await self._bucket.blobs() if self._bucket else []

    async def _try_bucket(self, call: Call) -> None:
        from buildpack.bucket import Bucket

        await Bucket(call.body).trial()

    async def _read(self, call: Call) -> Response:
        hexadecimal = blobs.parse_hex(call.path["hex"])
        headers = {"Cache-Control": "public, max-age=31536000, immutable", "Accept-Ranges": "bytes"}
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

    async def _store(self, call: Call) -> Blob:
        hexadecimal, kept_at = blobs.parse_hex(call.path["hex"]), call.number("kept_at", 0) or None
        async with self._received(call, 0) as incoming:
            blob = await asyncio.to_thread(self._blobs.keep, incoming, hexadecimal, kept_at=kept_at)
        if kept_at is None:
            await self._copies.make(blob.digest)
        return blob

    async def _remove(self, call: Call) -> None:
        hexadecimal, before = blobs.parse_hex(call.path["hex"]), call.number("kept_before", -1, low=-1)
        kept_before = math.inf if before < 0 else before
        if self._bucket:
            await self._bucket.drop(hexadecimal, kept_before=kept_before)
        if not self._bucket or self._blobs.has(hexadecimal):
            self._blobs.drop_kept(hexadecimal, kept_before=kept_before)

    async def _read_held(self, call: Call) -> Response:
        _, is_ticket = await self._permit(call)
        path = self._blobs.find_held(blobs.parse_name(call.path["name"]))
        kind = _ReadOnce if is_ticket else _File
        return kind(path, headers={"Cache-Control": "no-store"}, media_type=_OCTETS)

    async def _hold(self, call: Call) -> Blob:
        bytes_max, _ = await self._permit(call)
        name = blobs.parse_name(call.path["name"])
        ends_at = clock.now_s() + call.number("ttl_s", HELD_S, low=1, high=24 * 3600)
        async with self._received(call, bytes_max) as incoming:
            return await asyncio.to_thread(self._blobs.hold, incoming, name, ends_at=ends_at)

    async def _drop(self, call: Call) -> None:
        self._blobs.find_held(blobs.parse_name(call.path["name"])).unlink(missing_ok=True)

    async def _keep(self, call: Call) -> Blob:
        blob = await asyncio.to_thread(self._blobs.keep_held, blobs.parse_name(call.path["name"]))
        await self._copies.make(blob.digest)
        return blob

    @asynccontextmanager
    async def _received(self, call: Call, bytes_max: int) -> AsyncIterator[blobs.Incoming]:
        """Write the request's body to disk and yield it whole."""
        size_bytes = int(call.raw.headers.get("Content-Length", 0))
        with self._blobs.receive(size_bytes=size_bytes, bytes_max=bytes_max) as incoming:
            buffer = bytearray()
            async for chunk in parts_of(call):
                buffer += chunk
                if len(buffer) >= blobs.CHUNK_BYTES:
                    await asyncio.to_thread(incoming.write, bytes(buffer))
                    buffer.clear()
            await asyncio.to_thread(incoming.write, bytes(buffer))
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
    shelf = Shelf(environment.get("BLOBSTORE_URL", ""), keys[0], peer=Peer.of_job("blobstore", environment))
    access, tls = environment.get("BLOBSTORE_BUCKET"), TlsFiles.of_job(environment, is_server=True)
    copies, bucket = Copies(folder, shelf), None
    if access:
        from buildpack.bucket import Bucket, Returns, Uploads

        known = msgspec.json.decode(access, type=BucketAccess)
        bucket = Bucket(known)
        copies = (Returns if known.is_left else Uploads)(folder, shelf, bucket)
    store = BlobStore(folder, copies, keys, bucket)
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
    asyncio.run(until_stopped(running(os.environ)))


if __name__ == "__main__":
    main()
