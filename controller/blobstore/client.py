"""The client of the blob store: temporary blobs, tickets for build jobs, and keeping a slug.

`address` may be `https://NAME.discoverd`; then its instances are looked up (SRV). A kept blob lies at two of
them, a temporary one at the instance that took it. Tickets contain the instance's own address, because build jobs do
not look services up. Called by `build`, `receive`, and by the instances among themselves (`copies`).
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
from typing import Any, Literal, TypeVar
from urllib.parse import urlsplit

from controller.blobstore.errors import BlobNotFound, InsufficientStorage
from controller.blobstore.types import Blob, DiskStatus, NewTicket
from controller.client import service_of
from discovery.client import resolve
from discovery.wire.errors import Invalid, NotFound, ServiceError, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer

T = TypeVar("T")
UPLOAD_TIMEOUT_S = 600.0
PROBE_TIMEOUT_S = 5.0
STALL_TIMEOUT_S = 30.0


def _path(digest: str) -> str:
    """Return the URL path of a stored blob. Raises `Invalid`: the digest is malformed."""
    if not re.fullmatch(r"sha256:[0-9a-f]{64}", digest):
        raise Invalid(f"invalid blob digest {digest[:80]!r}")
    return f"/sha256/{digest.removeprefix('sha256:')}"


class BlobClient:
    """Speaks to the blob store at `address`; it sends the first key of the comma list `keys`."""

    def __init__(self, address: str, keys: str, *, peer: ServicePeer | None = None) -> None:
        self._peer = peer
        self.address = address.rstrip("/")
        self._key = keys.split(",")[0]

    async def instance_urls(self) -> list[str]:
        """Return the base URLs of all instances, in random order."""
        if service := service_of(self.address):
            return [f"{urlsplit(self.address).scheme}://{host}:{port}" for host, port in await resolve(service)]
        return [self.address] if self.address else []

    async def pick_instance(self) -> str:
        """Return the base URL of a reachable instance with free space. Raises `Unavailable`, `InsufficientStorage`."""
        failure: ServiceError = Unavailable(f"{self.address} has no instance", hint="the blob store may be starting")
        for url in await self.instance_urls():
            try:
                if (await self.disk_status(url)).free_bytes > 0:
                    return url
                node = urlsplit(url).hostname
                failure = InsufficientStorage(
                    f"the blob store's disk is full on node {node}", hint="free space there, then push again"
                )
            except Unavailable as error:
                failure = error
        raise failure

    async def _ping(self, url: str) -> None:
        """Find out soon whether an instance answers: one whose node was lost stays registered for some 15 s."""
        await self._request(url, "GET", "/ping", timeout_s=PROBE_TIMEOUT_S)

    @asynccontextmanager
    async def _connect(self, url: str) -> AsyncIterator[HttpClient]:
        """Open a connection with the key, if the instance is still registered: another job may have its port by now."""
        if url not in await self.instance_urls():
            raise Unavailable(f"the blob store is no longer at {url}", hint="push again")
        async with HttpClient(url, key=self._key, peer=self._peer) as http:
            yield http

    async def _request(self, url: str, method: str, path: str, **options: Any) -> Any:
        async with self._connect(url) as http:
            return await http.request(method, path, **options)

    def ca_pem(self) -> str:
        """Return the CA bundle with which a build job verifies the blob store; empty without TLS."""
        return self._peer.files.ca_file.read_text(encoding="ascii") if self._peer else ""

    def layer_url(self, digest: str) -> str:
        """Return where hosts fetch a kept blob from, true as long as the store exists."""
        return f"{self.address}{_path(digest)}"

    async def create_ticket(
        self, url: str, method: Literal["GET", "PUT"], name: str, *, ttl_s: float, bytes_max: int = 0
    ) -> str:
        """Return a URL at `place` that permits one request on a temporary blob. `drop` revokes it."""
        ticket = NewTicket(token=secrets.token_hex(32), method=method, ttl_s=ttl_s, bytes_max=bytes_max)
        await self._request(url, "POST", f"/temp/{name}/tickets", body=ticket)
        return f"{url}/temp/{name}?ticket={ticket.token}"

    async def create_read_ticket(
        self, urls: Sequence[str], name: str, digests: Collection[str], *, ttl_s: float
    ) -> str:
        """Return a token that permits reading the stored blobs `digests` at those of `places` that answer.

        `drop` of `name` revokes it at one place.
        """
        ticket = NewTicket(token=secrets.token_hex(32), method="GET", ttl_s=ttl_s, digests=frozenset(digests))

        async def register(url: str) -> None:
            with contextlib.suppress(Unavailable):  # each blob has a second copy
                await self._request(url, "POST", f"/temp/{name}/tickets", body=ticket, timeout_s=PROBE_TIMEOUT_S)

        await asyncio.gather(*map(register, urls))
        return ticket.token

    async def put_temp(self, url: str, name: str, content: AsyncIterator[bytes]) -> None:
        """Store a temporary blob from a stream."""
        await self._request(url, "PUT", f"/temp/{name}", data=content, timeout_s=UPLOAD_TIMEOUT_S)

    async def read_temp(self, url: str, name: str, into: type[T]) -> T:
        """Return a temporary blob's JSON. Raises `BlobNotFound`."""
        document: T = await self._request(url, "GET", f"/temp/{name}", into=into)
        return document

    async def commit_temp(self, url: str, name: str, *, app_id: str = "") -> Blob:
        """Keep a temporary blob by its hash, and count it against an app. Raises `BlobNotFound`, `QuotaExceeded`."""
        path, query = f"/temp/{name}/keep", {"app": app_id}
        blob: Blob = await self._request(url, "POST", path, into=Blob, query=query, timeout_s=UPLOAD_TIMEOUT_S)
        return blob

    async def disk_status(self, url: str) -> DiskStatus:
        status: DiskStatus = await self._request(url, "GET", "/disk", into=DiskStatus, timeout_s=PROBE_TIMEOUT_S)
        return status

    async def store(self, digest: str, content: AsyncIterator[bytes], *, timeout_s: float) -> None:
        """Keep a blob whose digest is known. Raises `DigestMismatch`."""
        path = _path(digest)
        await self._request(await self.pick_instance(), "PUT", path, data=content, timeout_s=timeout_s)

    async def put_replica(self, url: str, digest: str, content: AsyncIterator[bytes], *, stored_at: float) -> None:
        """Store a blob that another instance has kept at that time. Raises `DigestMismatch`."""
        path = f"{_path(digest)}?kept_at={int(stored_at)}"
        await self._request(url, "PUT", path, data=content, timeout_s=UPLOAD_TIMEOUT_S)

    async def fetch(self, digest: str, path: Path) -> None:
        """Write a kept blob to a file, from any instance that has it whole.

        Raises:
            BlobNotFound: none has it.
            InsufficientStorage: there is no room for the file.
            Unavailable: one that may have it does not answer, or only a damaged one.
        """
        failures: list[ServiceError] = []
        for url in await self.instance_urls():
            try:
                return await self._fetch_from(url, digest, path)
            except ServiceError as error:
                failures.append(error)
            except TimeoutError:
                failures.append(Unavailable(f"the blob store at {url} stalls"))
        others = (error for error in failures if not isinstance(error, NotFound))
        raise next(others, None) or BlobNotFound(f"no blob {digest} at {len(failures)} instances")

    async def _fetch_from(self, url: str, digest: str, path: Path) -> None:
        """Fetch from one instance. What breaks off is resumed, as long as each try brings more (RFC 9110, 14)."""
        hasher = hashlib.sha256()
        with path.open("wb") as file:

            def write(chunk: bytes) -> None:
                hasher.update(chunk)
                try:
                    file.write(chunk)
                except OSError as error:
                    raise InsufficientStorage(f"no room for a blob: {error.strerror}") from error

            while True:
                offset_bytes = file.tell()
                try:
                    await self._read_range(url, digest, offset_bytes, write)
                    break
                except (Unavailable, TimeoutError) as error:
                    if isinstance(error, InsufficientStorage) or file.tell() == offset_bytes:
                        raise
        if f"sha256:{hasher.hexdigest()}" != digest:
            raise Unavailable(f"blob {digest} came damaged from {url}")

    async def _read_range(self, url: str, digest: str, offset_bytes: int, write: Callable[[bytes], None]) -> None:
        await self._ping(url)
        headers = {"Range": f"bytes={offset_bytes}-"} if offset_bytes else {}
        async with asyncio.timeout(STALL_TIMEOUT_S) as stall, self._connect(url) as http:
            async with http.stream("GET", _path(digest), headers=headers) as chunks:
                async for chunk in chunks:
                    stall.reschedule(asyncio.get_running_loop().time() + STALL_TIMEOUT_S)
                    write(chunk)

    async def list_blobs(self, url: str) -> list[Blob]:
        blobs: list[Blob] = await self._request(url, "GET", "/sha256", into=list[Blob])
        return blobs

    async def all_digests(self) -> set[str]:
        """Return the digests of what is kept at the instances that answer."""
        digests: set[str] = set()
        for url in await self.instance_urls():
            with contextlib.suppress(ServiceError):
                digests |= {blob.digest for blob in await self.list_blobs(url)}
        return digests

    async def delete(self, url: str, digest: str, *, min_age_s: float) -> None:
        """Remove a blob unless the instance stored it within `min_age_s`, by its own clock. A missing one is fine."""
        with contextlib.suppress(NotFound):
            path = _path(digest)
            await self._request(url, "DELETE", path, query={"min_age_s": str(int(min_age_s))})

    async def delete_temp(self, url: str, name: str) -> None:
        """Remove a temporary blob and revoke its tickets; gone already is fine."""
        with contextlib.suppress(NotFound):
            await self._request(url, "DELETE", f"/temp/{name}")
