"""Run several blob store instances in the test process."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, closing
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.model.cluster import BucketAccess

BLOBSTORE_URL = "http://blobstore.discoverd"


class BlobStoreCluster:
    """Named blob store instances, and a fake of the cluster's DNS. `ports` maps each registered name to its port."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.store_url = ""
        self.ports: dict[str, int] = {}
        self._exit_stacks: dict[str, AsyncExitStack] = {}

    async def resolve(self, service: str) -> list[tuple[str, int]]:
        assert service == "blobstore"
        return [("127.0.0.1", port) for port in self.ports.values()]

    async def start(
        self, name: str, *, directory: str = "", reserve_mib: int = 0, key: str = "key", bucket: str = ""
    ) -> None:
        environment = {
            "BLOBSTORE_KEY": key,
            "BLOBSTORE_URL": BLOBSTORE_URL,
            "BLOBSTORE_DATA": str(self.root / (directory or name)),
            "BLOBSTORE_RESERVE_MIB": str(reserve_mib),
            "BLOBSTORE_BUCKET": bucket,
            "STORE_URL": self.store_url,
        }
        stack = self._exit_stacks[name] = AsyncExitStack()
        self.ports[name] = await stack.enter_async_context(daemon.running(environment, "127.0.0.1"))

    async def stop(self, name: str) -> None:
        del self.ports[name]
        await self._exit_stacks.pop(name).aclose()

    async def close(self) -> None:
        for name in list(self._exit_stacks):
            await self.stop(name)

    async def path_with_ticket(self, digest: str) -> str:
        """Return a blob's path with a ticket for every instance. Without TLS, a host has no certificate to present."""
        client = BlobClient(BLOBSTORE_URL, "key")
        token = await client.create_read_ticket(await client.instance_urls(), "some-host", [digest], ttl_s=600)
        return f"/sha256/{digest[7:]}?ticket={token}"

    def url(self, name: str) -> str:
        return f"http://127.0.0.1:{self.ports[name]}"

    def blob_path(self, name: str, digest: str) -> Path:
        return self.root / name / "sha256" / digest[7:9] / digest[7:]

    def instances_with(self, digest: str) -> set[str]:
        return {name for name in self.ports if self.blob_path(name, digest).exists()}


async def store_blob(url: str, content: bytes, name: str = "some-slug", *, service_url: str = BLOBSTORE_URL) -> str:
    """Store a blob the way a push does, by uploading a temporary blob and committing it. Return its digest."""

    async def chunks() -> AsyncIterator[bytes]:
        for start in range(0, len(content), 1_000_000):
            yield content[start : start + 1_000_000]

    client = BlobClient(service_url, "key")
    await client.put_temp(url, name, chunks())
    return (await client.commit_temp(url, name)).digest


def encode_access(access: BucketAccess) -> str:
    return msgspec.json.encode(access).decode()


@asynccontextmanager
async def truncating_proxy(base_url: str, after_bytes: int, *, supports_ranges: bool = True) -> AsyncIterator[str]:
    """Yield the URL of a proxy to a blob store that truncates every response after `after_bytes`."""

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        upstream_reader, upstream_writer = await asyncio.open_connection("127.0.0.1", urlsplit(base_url).port)
        with closing(writer), closing(upstream_writer):
            head = (await reader.readuntil(b"\r\n\r\n"))[:-2] + b"Connection: close\r\n\r\n"
            upstream_writer.write(head if supports_ranges else head.replace(b"Range:", b"Ignored:"))
            writer.write((await upstream_reader.read())[:after_bytes])

    async with await asyncio.start_server(relay, "127.0.0.1") as server:
        yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
