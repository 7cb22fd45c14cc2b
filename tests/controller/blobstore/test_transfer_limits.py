"""The blob store's limits: read permissions over TLS, tickets, stalled clients, memory and app quotas."""

from __future__ import annotations

import asyncio
import hashlib
import re
import resource
import socket
import ssl
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.blobstore import daemon, tickets
from controller.blobstore.client import BlobClient
from controller.blobstore.errors import BlobNotFound, QuotaExceeded, TicketRefused
from discovery import clock
from discovery.wire.errors import Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.types.limits import MIB
from rootfs.artifacts import ArtifactFetcher
from rootfs.oci.store import ImageStore
from tests.controller.blobstore.cluster import BlobStoreCluster, store_blob
from tests.controller.blobstore.support import upload
from tests.discovery.wire.tls.support import ensure_tls_dir, job_environment
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

CONTENT = bytes(10 * MIB)
DIGEST = f"sha256:{hashlib.sha256(CONTENT).hexdigest()}"
BLOB_PATH = f"/sha256/{DIGEST[7:]}"


async def body(content: bytes) -> AsyncIterator[bytes]:
    yield content


@dataclass
class BlobStoreProcess:
    """A blob store subprocess that holds `CONTENT`."""

    pid: int
    port: int
    tls_dir: Path

    @property
    def base_url(self) -> str:
        return f"https://127.0.0.1:{self.port}"

    @property
    def peer(self) -> ServicePeer:
        return ServicePeer("blobstore", TlsFiles(self.tls_dir / "ca.pem"))

    @property
    def client(self) -> BlobClient:
        return BlobClient(self.base_url, "key", peer=self.peer)

    def peak_memory_bytes(self) -> int:
        return int(re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{self.pid}/status").read_text())[0]) * 1024


@pytest.fixture
async def blobstore(tmp_path: Path) -> AsyncIterator[BlobStoreProcess]:
    tls, port = ensure_tls_dir(tmp_path / "tls"), free_port()
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path / "blobs"), "BLOBSTORE_RESERVE_MIB": "0"}
    environment |= {"PORT": str(port), **job_environment(tls, "blobstore")}
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    process = await asyncio.create_subprocess_exec(sys.executable, "-m", "controller.blobstore.daemon", env=environment)
    try:
        instance = BlobStoreProcess(process.pid, port, tls)

        async def store_content() -> bool:
            with suppress(Unavailable):
                await instance.client.store(DIGEST, body(CONTENT), timeout_s=60)
                return True
            return False

        await async_wait_until("the blob store accepts an upload", store_content, 60)
        yield instance
    finally:
        process.kill()
        await process.wait()


@pytest.mark.real_time
async def test_reading_needs_the_key_a_node_certificate_or_a_ticket_for_that_blob(
    blobstore: BlobStoreProcess, tmp_path: Path
) -> None:
    valid_ticket = await blobstore.client.create_read_ticket([blobstore.base_url], "some-lfs", [DIGEST], ttl_s=60)
    other_blob_ticket = await blobstore.client.create_read_ticket(
        [blobstore.base_url], "other-lfs", [f"sha256:{'0' * 64}"], ttl_s=60
    )
    async with HttpClient(blobstore.base_url, peer=blobstore.peer) as job_client:
        for query in ({}, {"ticket": ""}, {"ticket": other_blob_ticket}):
            with pytest.raises(Unauthorized):
                await job_client.request("GET", BLOB_PATH, query=query)
        assert await job_client.request("GET", BLOB_PATH, query={"ticket": valid_ticket}) == CONTENT
        await blobstore.client.delete_temp(blobstore.base_url, "some-lfs")
        with pytest.raises(TicketRefused):
            await job_client.request("GET", BLOB_PATH, query={"ticket": valid_ticket})

    async def resolve(_: str) -> list[tuple[str, int]]:
        return [("127.0.0.1", blobstore.port)]

    node_tls_files = TlsFiles(blobstore.tls_dir / "ca.pem", blobstore.tls_dir / "member.pem")
    artifacts = ArtifactFetcher(
        ImageStore(tmp_path / "host"), resolve=resolve, service_tls=node_tls_files.client_context
    )
    assert (await artifacts.fetch(f"https://blobstore.discoverd{BLOB_PATH}", DIGEST)).read_bytes() == CONTENT
    async with HttpClient(blobstore.base_url, peer=ServicePeer("blobstore", node_tls_files)) as host_client:
        with pytest.raises(Unauthorized):
            await host_client.request("DELETE", BLOB_PATH)


@pytest.mark.parametrize("attack", ["ticket", "key", "pipeline"])
@pytest.mark.real_time
@pytest.mark.slow
async def test_1024_stalled_readers_stay_within_the_memory_limit(blobstore: BlobStoreProcess, attack: str) -> None:
    token = await blobstore.client.create_read_ticket([blobstore.base_url], "some-lfs", [DIGEST], ttl_s=600)
    request = {
        "ticket": f"GET {BLOB_PATH}?ticket={token} HTTP/1.1\r\nHost: x\r\n\r\n",
        "key": f"GET {BLOB_PATH} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer key\r\n\r\n",
        "pipeline": "GET /openapi.json HTTP/1.1\r\nHost: x\r\n\r\n" * 500,
    }[attack]
    context = blobstore.peer.files.client_context()

    def stall(stack: ExitStack) -> None:
        for _ in range(1024):
            plain_socket = socket.socket()
            plain_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain_socket.settimeout(30)
            plain_socket.connect(("127.0.0.1", blobstore.port))
            reader = stack.enter_context(context.wrap_socket(plain_socket, server_hostname=blobstore.peer.name))
            with suppress(ConnectionError, ssl.SSLError):
                reader.sendall(request.encode())

    with ExitStack() as stack:
        await asyncio.to_thread(stall, stack)
        await blobstore.client.put_temp(blobstore.base_url, "some-source", body(b"x"))
        if attack != "key":  # only the platform has the key, and its downloads share one pool
            async with HttpClient(blobstore.base_url, key="key", peer=blobstore.peer) as http:
                assert await http.request("GET", BLOB_PATH, timeout_s=20) == CONTENT
        print(f"peak memory: {blobstore.peak_memory_bytes() // MIB} MiB")
        # The job's limit is 1 GiB. asyncio's TLS read buffers alone take 256 MiB for these connections.
        assert blobstore.peak_memory_bytes() < 600 * MIB


async def test_stalled_readers_and_writers_are_disconnected(
    stores: BlobStoreCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(daemon, "TRANSFERS_MAX", 1)
    await stores.start("one")
    await store_blob(stores.url("one"), CONTENT)
    incoming = stores.root / "one" / "incoming"
    with ExitStack() as stack:
        reader, writer = (
            stack.enter_context(socket.create_connection(("127.0.0.1", stores.ports["one"]))) for _ in range(2)
        )
        reader.sendall(f"GET {BLOB_PATH} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer key\r\n\r\n".encode())
        writer.sendall(b"PUT /temp/some-name HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer key\r\n")
        writer.sendall(b"Content-Length: 9\r\n\r\nx")
        await async_wait_until("the upload has started", lambda: any(incoming.iterdir()))
        await asyncio.sleep(daemon.UPLOAD_STALL_TIMEOUT_S)
        await async_wait_until("the stalled upload is deleted", lambda: not any(incoming.iterdir()))
        await store_blob(stores.url("one"), b"other")  # these transfers need the stalled clients' slots
        await BlobClient(stores.url("one"), "key").fetch(DIGEST, stores.root / "fetched")


async def test_ticket_permits_one_upload_at_one_instance(stores: BlobStoreCluster) -> None:
    await stores.start("one")
    await stores.start("two")
    base_url = stores.url("one")
    client = BlobClient(base_url, "key")
    url = await client.create_ticket(base_url, "PUT", "some-slug", ttl_s=60, max_bytes=10)
    with pytest.raises(TicketRefused):
        await upload(url.replace(base_url, stores.url("two")), b"x")
    results = await asyncio.gather(*(upload(url, b"x") for _ in range(8)), return_exceptions=True)
    assert sorted(type(result).__name__ for result in results) == ["NoneType", *["TicketRefused"] * 7]
    await client.commit_temp(base_url, "some-slug")
    with pytest.raises(TicketRefused):  # although the name is free again
        await upload(url, b"x")


async def test_ticket_is_revoked_with_its_build_even_during_an_upload(stores: BlobStoreCluster) -> None:
    await stores.start("one")
    client = BlobClient(base_url := stores.url("one"), "key")

    async def revoking_body() -> AsyncIterator[bytes]:
        yield b"x"
        await async_wait_until("the upload has started", lambda: any((stores.root / "one" / "incoming").iterdir()))
        await client.delete_temp(base_url, "some-slug")

    with pytest.raises(TicketRefused):
        await upload(await client.create_ticket(base_url, "PUT", "some-slug", ttl_s=60, max_bytes=10), revoking_body())
    with pytest.raises(BlobNotFound):
        await client.commit_temp(base_url, "some-slug")


async def test_blob_store_caps_ttls_and_future_timestamps(stores: BlobStoreCluster) -> None:
    await stores.start("one")
    client = BlobClient(base_url := stores.url("one"), "key")
    await upload(
        await client.create_ticket(base_url, "PUT", "some-slug", ttl_s=60, max_bytes=10) + "&ttl_s=86400", b"x"
    )
    (temp_file,) = (stores.root / "one" / "temp").iterdir()
    assert temp_file.stat().st_mtime <= clock.now_s() + daemon.TEMP_TTL_S
    await client.put_replica(base_url, DIGEST, body(CONTENT), stored_at=4e9)
    assert stores.blob_path("one", DIGEST).stat().st_mtime <= clock.now_s()
    url = await client.create_ticket(base_url, "PUT", "other-slug", ttl_s=86400, max_bytes=10)
    await asyncio.sleep(tickets.TTL_MAX_S + 1)
    with pytest.raises(TicketRefused, match="expired"):
        await upload(url, b"x")


async def test_one_app_cannot_store_more_than_its_quota(tmp_path: Path) -> None:
    environment = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path), "BLOBSTORE_RESERVE_MIB": "0"}
    async with daemon.running(environment | {"BLOBSTORE_APP_MIB": "15"}, "127.0.0.1") as port:
        client = BlobClient(base_url := f"http://127.0.0.1:{port}", "key")

        async def push(app_id: str) -> None:
            await client.put_temp(base_url, "some-slug", body(CONTENT))
            await client.commit_temp(base_url, "some-slug", app_id=app_id)

        await push("greedy")
        with pytest.raises(QuotaExceeded, match="limit of 15 MiB"):
            await push("greedy")
        await push("other")
