"""The blob store: a content-addressed HTTP store for slugs, git bundles and LFS objects that runs on every node.

Every request needs authorization. The key permits everything. A node's certificate permits reading permanent blobs. A
ticket permits one transfer of a temporary blob, or reading the permanent blobs that it lists.

A blob is acknowledged once it is in the S3 bucket, or on two disks if the cluster has two. A client that does not find
a blob on one instance tries the next. The store refuses content that does not match its digest or would fill the disk.

Under `discovery.kit.activator`, the only instance of a cluster exits when it is idle. With several nodes, the instances
keep running, because they watch each other's copies.

Environment:
    PORT: the port to listen on.
    BLOBSTORE_KEY: a comma-separated list of accepted keys. The first is sent to other instances.
    BLOBSTORE_DATA: the data directory (default /data/blobs).
    BLOBSTORE_URL: the service address, such as https://blobstore.discoverd. Empty for a single instance.
    BLOBSTORE_BUCKET: a `BucketAccess` as JSON, to store blobs in S3.
    BLOBSTORE_RESERVE_MIB: disk space to leave free (default 5 % of the disk, at most 2 GiB).
    BLOBSTORE_APP_MIB: how much one app may store through an instance in three hours (default 10240).
    STORE_URL, STORE_CERT, STORE_KEY, STORE_CA: where to read the bucket's keys and report failing tasks. Blobs on
        disk, and those whose key was read before, are served without the store.
    TLS_DIR: the directory with the job's certificate. If set, the store accepts only TLS.
"""

from __future__ import annotations

import asyncio
import hmac
import logging
import math
import os
import re
import signal
import socket
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import FileResponse, Response, StreamingResponse
from starlette.types import Message, Receive, Scope, Send

from controller.blobstore.client import BlobClient
from controller.blobstore.disk import CHUNK_BYTES, BlobDisk, Upload, parse_hex_digest, parse_temp_name, read_in_thread
from controller.blobstore.errors import QuotaExceeded, RangeNotSatisfiable, TooManyTransfers
from controller.blobstore.replication import Replicator
from controller.blobstore.tickets import Ticket, TicketRegistry
from controller.blobstore.transfer_limits import AppQuotas, TransferPool
from controller.blobstore.types import Blob, DiskStatus, NewTicket
from controller.model.cluster import BlobKey, BucketAccess
from discovery import clock
from discovery.client import Store, service_of
from discovery.kit import activator
from discovery.kit import logging as wire_logging
from discovery.kit.health import TaskHealth
from discovery.kit.heap import with_heap_trimming
from discovery.kit.supervisor import supervise
from discovery.wire.acceptor import run_until_signal
from discovery.wire.errors import Invalid, ServiceError, Unauthorized
from discovery.wire.http.server import (
    RESPONSE_SENT,
    Application,
    Endpoint,
    RequestContext,
    ServedListener,
    application,
    iter_body,
    password_of,
    serve_listener,
)
from discovery.wire.tls import identity
from discovery.wire.tls.contexts import store_context
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.problems import report_task_failures
from hostd.types.limits import MIB

if TYPE_CHECKING:
    from controller.blobstore.s3 import Bucket  # imported lazily: only S3 setups need its library

log = logging.getLogger("controller.blobstore.daemon")  # __name__ is "__main__" when run with -m

API_VERSION = "1"
TEMP_TTL_S = 3600
CLEANUP_INTERVAL_S = 60.0
APP_QUOTA_BYTES = 10240 * MIB
TRANSFERS_MAX = 32
"""The size of each of three pools: platform downloads, platform uploads, and transfers by build jobs."""
TRANSFERS_PER_TICKET_MAX = 2
STALL_TIMEOUT_S = 30.0
UPLOAD_STALL_TIMEOUT_S = 300.0
"""The stall timeout of uploads with the key. It is long because git sends nothing while it compresses a bundle."""
REQUEST_LINGER_S, UPLOAD_LINGER_S = 10.0, 300.0
"""How long the daemon keeps running after an authorized request, and after an upload. More pushes often follow."""
_SEND_BUFFER_BYTES = 128 * 1024
_OCTET_STREAM = "application/octet-stream"
_RANGE = re.compile(r"bytes=(?P<first>[0-9]{1,15})-(?P<last>[0-9]{0,15})")


class _BlobResponse(FileResponse):
    """Send a blob from a file."""

    chunk_size = CHUNK_BYTES


class _ReadOnceResponse(_BlobResponse):
    """Send a blob and delete it just before the last chunk, so a client cannot download all of it twice."""

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        remaining_bytes = 0

        async def counting_send(message: Message) -> None:
            nonlocal remaining_bytes
            if message["type"] == "http.response.start":
                remaining_bytes = int(dict(message["headers"])[b"content-length"])
            elif not (remaining_bytes := remaining_bytes - len(message["body"])):
                Path(self.path).unlink(missing_ok=True)
            await send(message)

        await super().__call__(scope, receive, counting_send)


class BlobStore:
    """The HTTP API of one blob store instance."""

    def __init__(
        self,
        disk: BlobDisk,
        replicator: Replicator,
        keys: Sequence[str],
        bucket: Bucket | None = None,
        *,
        app_quota_bytes: int = APP_QUOTA_BYTES,
    ) -> None:
        self._disk = disk
        self._replicator = replicator
        self._keys = tuple(keys)
        self._bucket = bucket
        self._tickets = TicketRegistry()
        self._quotas = AppQuotas(app_quota_bytes)
        self._downloads = TransferPool(TRANSFERS_MAX, STALL_TIMEOUT_S)
        self._uploads = TransferPool(TRANSFERS_MAX, UPLOAD_STALL_TIMEOUT_S)
        self._ticket_transfers = TransferPool(TRANSFERS_MAX, STALL_TIMEOUT_S)
        self._linger_until_s = clock.monotonic_s() + REQUEST_LINGER_S

    @property
    def needed_until_s(self) -> float:
        """When the daemon may exit at the earliest, on the monotonic clock. Tickets and quotas end with it."""
        return max(self._linger_until_s, self._tickets.last_deadline_s, self._quotas.paid_off_s)

    def _linger(self, duration_s: float) -> None:
        self._linger_until_s = max(self._linger_until_s, clock.monotonic_s() + duration_s)

    def application(self) -> Application:
        """Create the ASGI application."""
        return application("hostd blob store", API_VERSION, self._endpoints(), self.authorize)

    def _endpoints(self) -> list[Endpoint]:
        """Return the endpoints. Those marked public also accept other credentials, and do their own authorization."""
        blob_path, temp_path = "/sha256/{hex}", "/temp/{name}"
        min_age_query = {"min_age_s": "keep the blob if it is younger than this, by the instance's clock"}
        replica_query = {"stored_at": "marks a replica: the Unix time at which the original was stored"}
        ticket_query = {"ticket": "a ticket's token, instead of the key"}
        commit_query = {"app": "the ID of the app whose quota is charged", "local": "do not replicate the blob yet"}
        read_summary, write_summary = "Read a temporary blob; a ticket permits one read", "Store a temporary blob"
        return [
            Endpoint("GET", "/disk", self._disk_status, "Get the disk's identity and free space", DiskStatus),
            Endpoint("GET", "/sha256", self._list, "List permanent blobs", list[Blob]),
            Endpoint(
                "GET", blob_path, self._read, "Read a blob", bytes, kind="bytes", is_public=True, query=ticket_query
            ),
            Endpoint("PUT", blob_path, self._store, "Store a blob", Blob, request=bytes, query=replica_query),
            Endpoint("POST", f"{blob_path}/replicate", self._replicate, "Replicate a blob of this instance"),
            Endpoint("DELETE", blob_path, self._delete, "Delete a blob", query=min_age_query),
            Endpoint("GET", "/bucket", self._list_bucket, "List the blobs in the S3 bucket", list[Blob]),
            Endpoint("POST", "/bucket", self._probe_bucket, "Test access to an S3 bucket", request=BucketAccess),
            Endpoint(
                "GET", temp_path, self._read_temp, read_summary, bytes, kind="bytes", is_public=True, query=ticket_query
            ),
            Endpoint(
                "PUT",
                temp_path,
                self._store_temp,
                write_summary,
                Blob,
                request=bytes,
                is_public=True,
                query=ticket_query,
            ),
            Endpoint("DELETE", temp_path, self._delete_temp, "Delete a temporary blob and revoke its tickets"),
            Endpoint("POST", f"{temp_path}/tickets", self._add_ticket, "Register a ticket", request=NewTicket),
            Endpoint(
                "POST", f"{temp_path}/commit", self._commit_temp, "Make a blob permanent", Blob, query=commit_query
            ),
        ]

    async def authorize(self, connection: HTTPConnection) -> str:
        """Check for a valid key, sent as a bearer token or a basic auth password. Raises `Unauthorized`."""
        presented_key = _presented_key(connection.headers.get("Authorization", ""))
        raw = presented_key.encode("utf-8", "surrogateescape")  # a header may contain arbitrary bytes
        if not any(hmac.compare_digest(raw, key.encode()) for key in self._keys):
            raise Unauthorized("the blob store key is missing or invalid")
        self._linger(REQUEST_LINGER_S)
        return "key"

    async def _authorize_temp(self, request: RequestContext, name: str) -> Ticket | None:
        """Redeem and return the request's ticket, or return `None` if it has the key. Raises `Unauthorized`."""
        if "ticket" in request.query:
            return self._tickets.redeem(request.query["ticket"], request.method, name)
        await self.authorize(request.raw)
        return None

    async def _authorize_read(self, request: RequestContext, hex_digest: str) -> Ticket | None:
        """Return the request's ticket, or `None` if it comes from a node or has the key. Raises `Unauthorized`."""
        if "ticket" in request.query:
            return self._tickets.authorize_read(request.query["ticket"], f"sha256:{hex_digest}")
        if (
            identity.organizational_unit_of(identity.peer_certificate(request.transport) or {})
            != identity.OU_RAFT_MEMBER
        ):
            await self.authorize(request.raw)
        return None

    @asynccontextmanager
    async def _transfer(self, request: RequestContext, ticket: Ticket | None) -> AsyncIterator[Callable[[], None]]:
        """Hold a slot for a transfer, and yield the function to call after each chunk.

        Build jobs run untrusted code, so they have a separate pool. A single ticket cannot fill that pool.
        """
        if ticket is None:
            pool = self._uploads if request.method == "PUT" else self._downloads
            async with pool.slot(request.transport) as report_progress:
                yield report_progress
            return
        if ticket.active_transfer_count >= TRANSFERS_PER_TICKET_MAX:
            raise TooManyTransfers(f"the ticket already has {TRANSFERS_PER_TICKET_MAX} downloads in progress")
        # The kernel would otherwise buffer megabytes for each client that does not read, and charge them to this job.
        request.transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SEND_BUFFER_BYTES)
        ticket.active_transfer_count += 1
        try:
            async with self._ticket_transfers.slot(request.transport) as report_progress:

                def checked_progress() -> None:
                    ticket.check_valid()
                    report_progress()

                yield checked_progress
        finally:
            ticket.active_transfer_count -= 1

    async def _add_ticket(self, request: RequestContext) -> None:
        self._tickets.add(parse_temp_name(request.path["name"]), request.body)

    async def _disk_status(self, _: RequestContext) -> DiskStatus:
        return self._disk.status()

    async def _list(self, request: RequestContext) -> list[Blob]:
        bucket_blobs = {blob.digest: blob for blob in await self._list_bucket(request)}
        return list((bucket_blobs | {blob.digest: blob for blob in await asyncio.to_thread(self._disk.list)}).values())

    async def _list_bucket(self, _: RequestContext) -> list[Blob]:
        return await self._bucket.list_blobs() if self._bucket else []

    async def _probe_bucket(self, request: RequestContext) -> None:
        from controller.blobstore.s3 import Bucket

        await Bucket(request.body).probe()

    async def _read(self, request: RequestContext) -> Response:
        hex_digest = parse_hex_digest(request.path["hex"])
        async with self._transfer(request, await self._authorize_read(request, hex_digest)) as report_progress:
            return await _send(request, await self._blob_response(request, hex_digest), report_progress)

    async def _blob_response(self, request: RequestContext, hex_digest: str) -> Response:
        """Serve a blob or one range of it. Other forms of `Range` are ignored, as RFC 9110, 14.2 permits."""
        byte_range = _RANGE.fullmatch(request.raw.headers.get("Range", "")) if request.method == "GET" else None
        start = int(byte_range["first"]) if byte_range else 0
        if self._bucket and not self._disk.has(hex_digest):
            size_bytes, chunks = await self._bucket.read(hex_digest, start)
        else:
            size_bytes = self._disk.find(hex_digest).stat().st_size
            chunks = read_in_thread(self._disk.read(hex_digest, start))
        end = min(size_bytes, int(byte_range["last"]) + 1) if byte_range and byte_range["last"] else size_bytes
        headers = {
            "Cache-Control": "private, max-age=31536000, immutable",
            "Accept-Ranges": "bytes",
            "Content-Length": str(end - start),
        }
        if request.method == "HEAD":
            return Response(headers=headers, media_type=_OCTET_STREAM)
        if not byte_range:
            return StreamingResponse(chunks, headers=headers, media_type=_OCTET_STREAM)
        if start >= end:
            raise RangeNotSatisfiable(f"blob sha256:{hex_digest} has {size_bytes} bytes, and none is in the range")
        headers["Content-Range"] = f"bytes {start}-{end - 1}/{size_bytes}"
        return StreamingResponse(_first_bytes(chunks, end - start), 206, headers=headers, media_type=_OCTET_STREAM)

    async def _store(self, request: RequestContext) -> Blob:
        hex_digest, stored_at = parse_hex_digest(request.path["hex"]), request.query_int("stored_at", 0) or None
        async with self._receive_upload(request, None) as upload:
            blob = await asyncio.to_thread(self._disk.commit, upload, hex_digest, stored_at=stored_at)
        if stored_at is None:
            await self._replicator.replicate(blob.digest)
        return blob

    async def _delete(self, request: RequestContext) -> None:
        hex_digest, min_age_s = parse_hex_digest(request.path["hex"]), request.query_int("min_age_s", 0)
        stored_before_s = clock.now_s() - min_age_s if min_age_s else math.inf
        was_in_bucket = self._bucket and await self._bucket.expire(hex_digest, stored_before_s=stored_before_s)
        if not was_in_bucket or self._disk.has(hex_digest):
            self._disk.delete(hex_digest, stored_before_s=stored_before_s)

    async def _read_temp(self, request: RequestContext) -> Response:
        name = parse_temp_name(request.path["name"])
        ticket = await self._authorize_temp(request, name)
        async with self._transfer(request, ticket) as report_progress:
            response_class = _ReadOnceResponse if ticket and not ticket.spec.keeps_blob else _BlobResponse
            response = response_class(
                self._disk.find_temp(name), headers={"Cache-Control": "no-store"}, media_type=_OCTET_STREAM
            )
            return await _send(request, response, report_progress)

    async def _store_temp(self, request: RequestContext) -> Blob:
        name = parse_temp_name(request.path["name"])
        async with self._receive_upload(request, await self._authorize_temp(request, name)) as upload:
            # Run on the event loop, so that no DELETE can come between the ticket's last check and the rename.
            return self._disk.store_temp(upload, name, expires_at=clock.now_s() + TEMP_TTL_S)

    async def _delete_temp(self, request: RequestContext) -> None:
        name = parse_temp_name(request.path["name"])
        self._tickets.revoke(name)
        self._disk.delete_temp_parts(name)
        self._disk.find_temp(name).unlink(missing_ok=True)

    async def _commit_temp(self, request: RequestContext) -> Blob:
        name = parse_temp_name(request.path["name"])
        if app_id := request.query.get("app"):
            path = self._disk.find_temp(name)
            try:
                self._quotas.charge(app_id, path.stat().st_size)
            except QuotaExceeded:
                path.unlink()
                raise
        blob = await asyncio.to_thread(self._disk.commit_temp, name)
        if not request.query_flag("local"):
            await self._replicator.replicate(blob.digest)
        return blob

    async def _replicate(self, request: RequestContext) -> None:
        await self._replicator.replicate(f"sha256:{parse_hex_digest(request.path['hex'])}")

    @asynccontextmanager
    async def _receive_upload(self, request: RequestContext, ticket: Ticket | None) -> AsyncIterator[Upload]:
        """Write the request body to disk, and yield the complete upload."""
        size_bytes = int(request.raw.headers.get("Content-Length", 0))
        async with self._transfer(request, ticket) as report_progress:
            max_bytes = ticket.spec.max_bytes if ticket else 0
            with self._disk.begin_upload(size_bytes=size_bytes, max_bytes=max_bytes) as upload:
                buffer = bytearray()
                async for chunk in iter_body(request):
                    report_progress()
                    if ticket:
                        ticket.count_upload(len(chunk))
                    buffer += chunk
                    if len(buffer) >= CHUNK_BYTES:
                        await asyncio.to_thread(upload.write, bytes(buffer))
                        buffer.clear()
                await asyncio.to_thread(upload.write, bytes(buffer))
                report_progress()
                self._linger(UPLOAD_LINGER_S)
                yield upload

    async def delete_expired(self) -> None:
        """Delete expired temporary blobs."""
        if count := await asyncio.to_thread(self._disk.delete_expired, clock.now_s(), TEMP_TTL_S):
            log.info("deleted %d expired temporary blobs", count)


async def _first_bytes(chunks: AsyncIterator[bytes], remaining_bytes: int) -> AsyncIterator[bytes]:
    async for chunk in chunks:
        yield chunk[:remaining_bytes]
        remaining_bytes -= len(chunk)
        if remaining_bytes <= 0:
            return


async def _send(request: RequestContext, response: Response, report_progress: Callable[[], None]) -> Response:
    """Send a response now, so that the caller's slot is held until the last chunk has left the write buffer."""
    has_started = False

    async def send(message: Message) -> None:
        nonlocal has_started
        has_started = True
        if message["type"] == "http.response.body" and not message.get("more_body"):
            await request.send({**message, "more_body": True})
            message = {"type": "http.response.body"}  # the server drains its buffer before a message, not after it
        await request.send(message)
        report_progress()

    try:
        await response(request.raw.scope, request.raw.receive, send)
    except ServiceError:
        if not has_started:
            raise
        request.transport.abort()  # too late for an error response: the client sees a truncated body
    return RESPONSE_SENT


def _presented_key(header: str) -> str:
    scheme, _, value = header.partition(" ")
    return value.strip() if scheme.lower() == "bearer" else password_of(header) or ""


async def _read_blob_keys(store: Store) -> dict[str, BlobKey]:
    from controller.tables import BLOB_KEYS  # imported lazily: it loads the controller's whole model

    keys = await BLOB_KEYS.list(store)
    return keys.readable or keys.complete()  # An unreadable key must not turn encryption off.


async def _exit_if_idle(store: BlobStore, replicator: Replicator, served: ServedListener, health: TaskHealth) -> float:
    if await replicator.has_work():
        return CLEANUP_INTERVAL_S
    # A failing task keeps the daemon running, because its problem would end with the process.
    if not (health.problems() or served.has_clients() or clock.monotonic_s() < store.needed_until_s):
        served.stop_accepting()
        signal.raise_signal(signal.SIGTERM)
    return REQUEST_LINGER_S / 2


@asynccontextmanager
async def running(
    environment: Mapping[str, str],
    host: str = "0.0.0.0",  # noqa: S104
    inherited_listener: socket.socket | None = None,
    clients: Sequence[socket.socket] = (),
) -> AsyncIterator[int]:
    """Run the blob store and yield its port. Raises `Invalid` if `BLOBSTORE_KEY` is not set.

    With a listener from the activator, it sends SIGTERM to this process when it is idle.
    """
    keys = [key for key in environment.get("BLOBSTORE_KEY", "").split(",") if key]
    if not keys:
        raise Invalid("BLOBSTORE_KEY is not set")
    reserve_mib = environment.get("BLOBSTORE_RESERVE_MIB")
    reserve_bytes = int(reserve_mib) * MIB if reserve_mib else None
    disk = BlobDisk(Path(environment.get("BLOBSTORE_DATA", "/data/blobs")), reserve_bytes=reserve_bytes)
    client = BlobClient(
        environment.get("BLOBSTORE_URL", ""), keys[0], peer=ServicePeer.from_environment("blobstore", environment)
    )
    encoded_access, tls = environment.get("BLOBSTORE_BUCKET"), TlsFiles.from_environment(environment, is_server=True)
    app_quota_bytes = int(environment.get("BLOBSTORE_APP_MIB", APP_QUOTA_BYTES // MIB)) * MIB
    port, context = int(environment.get("PORT", "0")), tls.server_context if tls else None
    own_port = port if port and tls and service_of(client.address) else None
    async with AsyncExitStack() as stack, supervise() as supervisor:
        replicator, bucket, cluster_store = Replicator(disk, client, own_port, was_alone=bool(clients)), None, None
        if store_url := environment.get("STORE_URL"):
            cluster_store = await stack.enter_async_context(Store(store_url, tls=store_context(environment)))
            report_task_failures(supervisor, cluster_store, "blobstore", socket.gethostname())
        if encoded_access:
            from controller.blobstore.s3 import Bucket, BucketDrain, BucketUploader

            access = msgspec.json.decode(encoded_access, type=BucketAccess)
            bucket = Bucket(access, partial(_read_blob_keys, cluster_store) if cluster_store else None)
            replicator = (
                BucketDrain(disk, client, bucket)
                if access.is_draining
                else BucketUploader(disk, client, bucket, own_port)
            )
        store = BlobStore(disk, replicator, keys, bucket, app_quota_bytes=app_quota_bytes)
        supervisor.every("temporary blobs", CLEANUP_INTERVAL_S, store.delete_expired)
        replicator.start(supervisor)
        listener = stack.enter_context(inherited_listener or activator.listen(host, port))
        serving = serve_listener(store.application(), listener, context, clients, screen=activator.answer_health_check)
        async with serving as served:
            if inherited_listener:
                supervisor.loop("idle exit", partial(_exit_if_idle, store, replicator, served, supervisor.health))
            if not clients:
                log.info("blob store listening on port %d", listener.getsockname()[1])
            yield listener.getsockname()[1]


def main() -> None:
    """Start the daemon."""
    wire_logging.configure()
    listeners, clients = activator.inherited_sockets()
    server = running(os.environ, inherited_listener=listeners[0] if listeners else None, clients=clients)
    asyncio.run(with_heap_trimming(run_until_signal(server)))


if __name__ == "__main__":
    main()
