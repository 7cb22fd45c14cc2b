"""The kept blobs of all blob stores, over their HTTP API."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import Self
from urllib.parse import quote

import msgspec

from controller.admin.bootstrap.actions import PREFIX
from controller.admin.rootcommand import RootClients
from controller.types import BucketAccess
from discovery.wire import clock
from discovery.wire.errors import NotFound, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer

SERVICE = "blobstore"
_UPLOAD_S = 3600.0


class _Blob(msgspec.Struct):
    digest: str
    size_bytes: int


def _path(digest: str) -> str:
    return f"/sha256/{quote(digest.removeprefix('sha256:'), safe='')}"


class Blobs:
    """What the blob stores at `places` keep."""

    def __init__(self, places: Sequence[str], key: str, peer: ServicePeer | None = None) -> None:
        self._places = places
        self._key = key
        self._peer = peer

    def _caller(self, place: str) -> HttpClient:
        return HttpClient(place, key=self._key, peer=self._peer)

    @classmethod
    async def open(cls, sockets: RootClients) -> Self:
        """Find the blob stores and their key. Raises `Unavailable`."""
        kept = await sockets.store.get(f"{PREFIX}blobstore-key")
        places = [f"https://{each.host}:{each.port}" for each in await sockets.services.instances(SERVICE)]
        if kept is None or not places:
            raise Unavailable("the blob store does not run", hint="hostd doctor")
        return cls(places, msgspec.json.decode(kept.value, type=dict[str, str])["value"], sockets.peer(SERVICE))

    async def list(self) -> dict[str, list[str]]:
        """Return all digests, and where each is."""
        found = defaultdict(list)
        for place in self._places:
            for digest in await self.digests_at(place):
                found[digest].append(place)
        return dict(sorted(found.items()))

    async def digests_at(self, place: str) -> set[str]:
        """Return the digests that one blob store has."""
        async with self._caller(place) as caller:
            return {blob.digest for blob in await caller.request("GET", "/sha256", into=list[_Blob])}

    async def copy(self, digest: str, sources: Sequence[str], target: str) -> None:
        """Copy a blob to one blob store. Raises `NotFound` if no source has it."""
        path = f"{_path(digest)}?kept_at={int(clock.now_s())}"  # marks a replica, which the target does not forward
        async with self.read(digest, sources) as content, self._caller(target) as caller:
            await caller.request("PUT", path, data=content, timeout_s=_UPLOAD_S)

    async def in_bucket(self) -> dict[str, int]:
        """Return digest and size of those in the S3 store, if there is one."""
        async with self._caller(self._places[0]) as caller:
            return {blob.digest: blob.size_bytes for blob in await caller.request("GET", "/bucket", into=list[_Blob])}

    async def try_bucket(self, access: BucketAccess) -> None:
        """Have every blob store see whether it can use a bucket. Raises `Unavailable`: one cannot."""
        for place in self._places:
            async with self._caller(place) as caller:
                await caller.request("POST", "/bucket", body=access, timeout_s=60.0)

    async def bring_back(self, digest: str) -> None:
        """Keep a blob again, which takes it out of a bucket that is being left; one that is gone is fine."""
        with suppress(NotFound):
            async with self.read(digest, self._places) as content:
                await self.keep(digest, content)

    @asynccontextmanager
    async def read(self, digest: str, places: Sequence[str]) -> AsyncIterator[AsyncIterator[bytes]]:
        """Open a blob at the first of the places that has it. Raises `NotFound`; `Unavailable` if it is damaged."""
        for place in places:
            async with AsyncExitStack() as stack:
                caller = await stack.enter_async_context(self._caller(place))
                try:
                    parts = await stack.enter_async_context(caller.stream("GET", _path(digest)))
                except NotFound:
                    continue
                yield parts
                return
        raise NotFound(f"no blob {digest}")

    async def keep(self, digest: str, content: AsyncIterator[bytes]) -> None:
        """Store a blob, on two nodes if there are two."""
        async with self._caller(self._places[0]) as caller:
            await caller.request("PUT", _path(digest), data=content, timeout_s=_UPLOAD_S)
