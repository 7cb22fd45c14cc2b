"""Client for the blob store's HTTP API.

The store runs as one instance per node. A permanent blob is addressed by its SHA-256 digest and is replicated to two
instances. A temporary blob has a name and exists only on the instance that received it, so methods for temporary
blobs take that instance's base URL. Ticket URLs also name one instance, because build jobs do not resolve services.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import re
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, Literal, Self, TypeVar
from urllib.parse import urlsplit

import msgspec

from controller.blobstore.errors import BlobMalformed, BlobNotFound, InsufficientStorage, RangeNotSatisfiable
from controller.blobstore.types import Blob, DiskStatus, NewTicket
from controller.model.cluster import BucketAccess
from discovery.client import resolve, resolve_hosts, service_of
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer

T = TypeVar("T")
UPLOAD_TIMEOUT_S = 600.0
PROBE_TIMEOUT_S = 5.0
START_TIMEOUT_S = 30.0
"""How long the only instance may take to respond, because it is started on demand."""
BUCKET_PROBE_TIMEOUT_S = 60.0
STALL_TIMEOUT_S = 30.0


def _blob_url_path(digest: str) -> str:
    """Return the URL path of a permanent blob. Raises `Invalid` if the digest is malformed."""
    if not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        raise Invalid(f"invalid blob digest {digest[:80]!r}")
    return f"/sha256/{digest.removeprefix('sha256:')}"


class BlobClient:
    """A client of the blob store at `address`. `keys` is a comma-separated list, of which the first is sent.

    If `address` has the form `https://NAME.discoverd`, the instances are resolved through DNS SRV records. Callers
    that run outside a job, and so cannot use the cluster's DNS, pass the instances' base URLs as `instances` instead.

    Inside `async with`, requests reuse connections. Otherwise each has its own, and the client needs no cleanup.
    """

    def __init__(
        self, address: str, keys: str, *, peer: ServicePeer | None = None, instances: Sequence[str] = ()
    ) -> None:
        self._instance_urls = instances
        self._peer = peer
        self.address = address.rstrip("/")
        self._key = keys.split(",")[0]
        self._pools_by_url: dict[str, HttpClient] | None = None
        self._probe_timeout_s = START_TIMEOUT_S if len(instances) == 1 else PROBE_TIMEOUT_S

    async def __aenter__(self) -> Self:
        self._pools_by_url = {}
        return self

    async def __aexit__(self, *_: object) -> None:
        pools, self._pools_by_url = self._pools_by_url or {}, None
        for http in pools.values():
            await http.close()

    async def instance_urls(self) -> list[str]:
        """Return the base URLs of all instances. Instances resolved through DNS are in random order."""
        if self._instance_urls:
            return list(self._instance_urls)
        if service := service_of(self.address):
            addresses = await resolve(service)
            self._probe_timeout_s = START_TIMEOUT_S if len(addresses) == 1 else PROBE_TIMEOUT_S
            return [f"{urlsplit(self.address).scheme}://{host}:{port}" for host, port in addresses]
        return [self.address] if self.address else []

    async def node_addresses(self) -> set[str]:
        """Return the addresses of the instances' nodes. `address` must name a service. Raises `Unavailable`."""
        return await resolve_hosts(service_of(self.address))

    async def disk_status_at(self, host: str, port: int) -> DiskStatus:
        """Like `disk_status`, without a check that the port is registered. Only TLS then keeps the key from others."""
        url = f"{urlsplit(self.address).scheme}://{host}:{port}"
        return await BlobClient(url, self._key, peer=self._peer).disk_status(url)

    async def pick_instance(self) -> str:
        """Return the base URL of a reachable instance with free space. Raises `Unavailable`, `InsufficientStorage`."""
        failure: ServiceError = Unavailable(
            f"{self.address} has no running instances", hint="the blob store may be starting"
        )
        for url in await self.instance_urls():
            try:
                if (await self.disk_status(url)).free_bytes > 0:
                    return url
                node = urlsplit(url).hostname
                failure = InsufficientStorage(
                    f"the blob store's disk is full on node {node}", hint="free space on that node, then try again"
                )
            except Unavailable as error:
                failure = error
        raise failure

    async def _ping(self, url: str) -> None:
        """Fail fast if an instance is unreachable. An instance on a failed node stays registered for about 15 s."""
        await self._request(url, "GET", "/ping", timeout_s=self._probe_timeout_s)

    @asynccontextmanager
    async def _connect(self, url: str) -> AsyncIterator[HttpClient]:
        """Connect to an instance, provided that it is still registered.

        Otherwise another job may have taken over its port, and would receive the key.
        """
        if url not in await self.instance_urls():
            raise Unavailable(f"the blob store instance at {url} is no longer registered", hint="try again")
        http = HttpClient(url, key=self._key, peer=self._peer)
        if self._pools_by_url is None:
            async with http:
                yield http
        else:
            yield self._pools_by_url.setdefault(url, http)

    async def _request(self, url: str, method: str, path: str, **options: Any) -> Any:
        async with self._connect(url) as http:
            return await http.request(method, path, **options)

    def ca_pem(self) -> str:
        """Return the CA bundle that verifies the blob store, or an empty string if TLS is off."""
        return self._peer.files.ca_file.read_text(encoding="ascii") if self._peer else ""

    def layer_url(self, digest: str) -> str:
        """Return the URL from which hosts download a permanent blob. It does not depend on any one instance."""
        return f"{self.address}{_blob_url_path(digest)}"

    async def create_ticket(
        self,
        url: str,
        method: Literal["GET", "PUT"],
        name: str,
        *,
        ttl_s: float,
        max_bytes: int = 0,
        part_count: int = 0,
        keeps_blob: bool = False,
    ) -> str:
        """Return a URL that permits one request for a temporary blob at the instance `url`.

        `max_bytes` limits an upload, unless it is 0. `delete_temp` revokes the ticket. See `NewTicket` for parts.
        """
        ticket = NewTicket(
            token=secrets.token_hex(32),
            method=method,
            ttl_s=ttl_s,
            max_bytes=max_bytes,
            part_count=part_count,
            keeps_blob=keeps_blob,
        )
        await self._request(url, "POST", f"/temp/{name}/tickets", body=ticket)
        return f"{url}/temp/{name}?ticket={ticket.token}"

    async def create_read_ticket(
        self, urls: Sequence[str], name: str, digests: Collection[str], *, ttl_s: float
    ) -> str:
        """Return a token that permits reading the permanent blobs `digests` from the reachable instances in `urls`.

        Calling `delete_temp` with `name` revokes the token at one instance.
        """
        ticket = NewTicket(token=secrets.token_hex(32), method="GET", ttl_s=ttl_s, digests=frozenset(digests))

        async def register(url: str) -> None:
            with contextlib.suppress(Unavailable):  # each blob has a replica on another instance
                await self._request(url, "POST", f"/temp/{name}/tickets", body=ticket, timeout_s=self._probe_timeout_s)

        await asyncio.gather(*map(register, urls))
        return ticket.token

    async def put_temp(self, url: str, name: str, content: AsyncIterator[bytes]) -> None:
        """Store a temporary blob from a stream."""
        await self._request(url, "PUT", f"/temp/{name}", data=content, timeout_s=UPLOAD_TIMEOUT_S)

    async def read_temp(self, url: str, name: str, into: type[T]) -> T:
        """Read a temporary blob and decode it as JSON. Raises `BlobNotFound`, `BlobMalformed`."""
        raw = await self._request(url, "GET", f"/temp/{name}")
        try:
            return msgspec.json.decode(raw, type=into)
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise BlobMalformed(str(error)) from error

    async def stream_temp(self, url: str, name: str) -> AsyncIterator[bytes]:
        """Yield the content of a temporary blob. Raises `BlobNotFound`."""
        async with self._connect(url) as http, http.stream("GET", f"/temp/{name}") as chunks:
            async for chunk in chunks:
                yield chunk

    async def commit_temp(self, url: str, name: str, *, app_id: str = "", is_local: bool = False) -> Blob:
        """Make a temporary blob permanent, and charge it to an app's quota. Raises `BlobNotFound`, `QuotaExceeded`.

        With `is_local`, the blob can be read at once, but it is durable only after `replicate`.
        """
        query = {"app": app_id, "local": str(is_local)}
        path = f"/temp/{name}/commit"
        blob: Blob = await self._request(url, "POST", path, into=Blob, query=query, timeout_s=UPLOAD_TIMEOUT_S)
        return blob

    async def replicate(self, url: str, digest: str) -> None:
        """Copy a blob from the instance `url` to a second disk or to the bucket. Raises `Unavailable`."""
        await self._request(url, "POST", f"{_blob_url_path(digest)}/replicate", timeout_s=UPLOAD_TIMEOUT_S)

    async def disk_status(self, url: str) -> DiskStatus:
        """Return the identity and free space of an instance's disk."""
        status: DiskStatus = await self._request(url, "GET", "/disk", into=DiskStatus, timeout_s=self._probe_timeout_s)
        return status

    async def store(self, digest: str, content: AsyncIterator[bytes], *, timeout_s: float) -> None:
        """Store a permanent blob on any instance, which replicates it. Raises `DigestMismatch`."""
        path = _blob_url_path(digest)
        await self._request(await self.pick_instance(), "PUT", path, data=content, timeout_s=timeout_s)

    async def put_replica(
        self,
        url: str,
        digest: str,
        content: AsyncIterator[bytes],
        *,
        stored_at: float,
        timeout_s: float = UPLOAD_TIMEOUT_S,
    ) -> None:
        """Store a replica on one instance, which does not replicate it further. Raises `DigestMismatch`.

        `stored_at` is the Unix time at which the original was stored.
        """
        path = f"{_blob_url_path(digest)}?stored_at={int(stored_at)}"
        await self._request(url, "PUT", path, data=content, timeout_s=timeout_s)

    @asynccontextmanager
    async def stream(self, digest: str, urls: Sequence[str]) -> AsyncIterator[AsyncIterator[bytes]]:
        """Yield the chunks of a permanent blob from the first instance in `urls` that has it.

        Unlike `fetch`, this does not resume or fail over once the download has started.

        Raises:
            BlobNotFound: none of the instances has the blob.
            Unavailable: the instance is unreachable, or its copy is corrupt.
        """
        for url in urls:
            async with self._connect(url) as http, contextlib.AsyncExitStack() as stack:
                try:
                    chunks = await stack.enter_async_context(http.stream("GET", _blob_url_path(digest)))
                except NotFound:
                    continue
                yield chunks
                return
        raise BlobNotFound(f"blob {digest} not found")

    async def fetch(self, digest: str, path: Path) -> None:
        """Download a permanent blob to `path` from any instance that has an intact copy.

        Raises:
            BlobNotFound: no instance has the blob.
            InsufficientStorage: the file could not be written.
            Unavailable: an instance that may have the blob is unreachable, or every copy is corrupt.
        """
        failures: list[ServiceError] = []
        for url in await self.instance_urls():
            try:
                return await self._fetch_from(url, digest, path)
            except ServiceError as error:
                failures.append(error)
            except TimeoutError:
                failures.append(Unavailable(f"the download from the blob store at {url} stalled"))
            except OSError as error:  # from opening or closing the file
                raise _write_error(error) from error
        other_errors = (error for error in failures if not isinstance(error, NotFound))
        raise next(other_errors, None) or BlobNotFound(f"blob {digest} not found on any of {len(failures)} instances")

    async def _fetch_from(self, url: str, digest: str, path: Path) -> None:
        """Download from one instance. Resume with range requests (RFC 9110, 14) while each attempt makes progress."""
        hasher = hashlib.sha256()
        with path.open("wb") as file:

            def write(chunk: bytes) -> None:
                hasher.update(chunk)
                try:
                    file.write(chunk)
                except OSError as error:
                    raise _write_error(error) from error

            while True:
                offset_bytes = file.tell()
                try:
                    await self._read_range(url, digest, offset_bytes, write)
                    break
                except (Unavailable, TimeoutError) as error:
                    if isinstance(error, InsufficientStorage) or file.tell() == offset_bytes:
                        raise
        if f"sha256:{hasher.hexdigest()}" != digest:
            raise Unavailable(f"blob {digest} from {url} does not match its digest")

    async def _read_range(self, url: str, digest: str, offset_bytes: int, write: Callable[[bytes], None]) -> None:
        await self._ping(url)
        headers = {"Range": f"bytes={offset_bytes}-"} if offset_bytes else {}
        async with asyncio.timeout(STALL_TIMEOUT_S) as stall_timeout, self._connect(url) as http:
            async with http.stream("GET", _blob_url_path(digest), headers=headers) as chunks:
                async for chunk in chunks:
                    stall_timeout.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
                    write(chunk)

    async def list_blobs(self, url: str) -> list[Blob]:
        """Return the permanent blobs that one instance can serve, from its disk or from the bucket."""
        blobs: list[Blob] = await self._request(url, "GET", "/sha256", into=list[Blob])
        return blobs

    async def find(self, digests: Collection[str]) -> set[str]:
        """Return those of `digests` that an instance has, without listing all blobs.

        Raises `ServiceError` if a blob is not found and an instance failed, because that instance may have it.
        """
        missing, failures = set(digests), list[ServiceError]()
        for url in await self.instance_urls() if missing else ():
            try:
                for digest in sorted(missing):
                    if await self._has(url, digest):
                        missing.remove(digest)
            except ServiceError as error:
                failures.append(error)
        if missing and failures:
            raise failures[0]
        return set(digests) - missing

    async def _has(self, url: str, digest: str) -> bool:
        """Read a blob's first byte. A response to HEAD would not say why the blob cannot be served."""
        timeout_s = self._probe_timeout_s
        try:
            async with asyncio.timeout(timeout_s), self._connect(url) as http:
                async with http.stream("GET", _blob_url_path(digest), headers={"Range": "bytes=0-0"}) as chunks:
                    async for _ in chunks:
                        pass
        except NotFound:
            return False
        except RangeNotSatisfiable:
            pass  # The blob is empty.
        except TimeoutError:
            raise Unavailable(f"the blob store at {url} did not respond within {timeout_s:g} s") from None
        return True

    async def all_digests(self) -> set[str]:
        """Return the digests of the permanent blobs on all reachable instances."""
        locations, _ = await self.locate_reachable()
        return set(locations)

    async def locate_all(self) -> dict[str, list[str]]:
        """Map every digest, in sorted order, to the instances that have it. Raises `Unavailable` if any is down."""
        locations, errors = await self.locate_reachable()
        if errors:
            raise errors[0]
        return locations

    async def locate_reachable(self) -> tuple[dict[str, list[str]], list[ServiceError]]:
        """Like `locate_all`, but also return the error of each instance that could not list its blobs."""
        locations: dict[str, list[str]] = {}
        errors: list[ServiceError] = []
        for url in await self.instance_urls():
            try:
                for blob in await self.list_blobs(url):
                    locations.setdefault(blob.digest, []).append(url)
            except ServiceError as error:
                errors.append(error)
        return dict(sorted(locations.items())), errors

    async def list_bucket(self) -> dict[str, int]:
        """Return the size in bytes of each blob in the S3 bucket, by digest. Empty if there is no bucket."""
        urls = await self.instance_urls()  # all instances share the bucket, so one is enough
        blobs = await self._request(urls[0], "GET", "/bucket", into=list[Blob]) if urls else []
        return {blob.digest: blob.size_bytes for blob in blobs}

    async def probe_bucket(self, access: BucketAccess) -> None:
        """Test every instance's access to a bucket. Raises `Unavailable` if one cannot use it."""
        for url in await self.instance_urls():
            await self._request(url, "POST", "/bucket", body=access, timeout_s=BUCKET_PROBE_TIMEOUT_S)

    async def delete(self, url: str, digest: str, *, min_age_s: float) -> None:
        """Delete a blob from one instance, unless it is younger than `min_age_s` by that instance's clock.

        A missing blob is not an error.
        """
        with contextlib.suppress(NotFound):
            path = _blob_url_path(digest)
            await self._request(url, "DELETE", path, query={"min_age_s": str(int(min_age_s))})

    async def delete_temp(self, url: str, name: str) -> None:
        """Delete a temporary blob and revoke its tickets. A missing blob is not an error."""
        with contextlib.suppress(NotFound):
            await self._request(url, "DELETE", f"/temp/{name}")


def _write_error(error: OSError) -> InsufficientStorage:
    return InsufficientStorage(f"failed to write the downloaded blob: {error.strerror}")
