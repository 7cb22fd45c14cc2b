"""The only blob store of a cluster exits when it is idle, but not while it holds something that would end with it."""

from __future__ import annotations

import asyncio
import signal
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.blobstore.transfer_limits import QUOTA_WINDOW_S, AppQuotas
from discovery import clock
from discovery.kit import activator
from discovery.wire.tls.services import ServicePeer, TlsFiles
from hostd.jobs.health import probe
from hostd.types.health import HealthCheck
from tests.discovery.wire.tls.support import ensure_tls_dir, job_environment
from tests.support.waiting import async_wait_until

LINGER_S = 0.2


class ActivatedStore:
    def __init__(self, port: int, tls_dir: Path) -> None:
        self.port, self.url = port, f"https://127.0.0.1:{port}"
        self.client = BlobClient(self.url, "key", peer=ServicePeer("blobstore", TlsFiles(tls_dir / "ca.pem")))
        self.signals: list[int] = []

    async def stays(self) -> bool:
        await asyncio.sleep(5 * LINGER_S)
        return not self.signals

    async def wait_for_exit(self) -> None:
        await async_wait_until("the daemon ends itself", lambda: signal.SIGTERM in self.signals)


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ActivatedStore]:
    """A daemon that has been started for a client, which stays connected until it has a ticket."""
    tls_dir, listener = ensure_tls_dir(tmp_path / "tls"), activator.listen("127.0.0.1", 0)
    store = ActivatedStore(listener.getsockname()[1], tls_dir)
    monkeypatch.setattr(daemon, "REQUEST_LINGER_S", LINGER_S)
    monkeypatch.setattr(signal, "raise_signal", store.signals.append)
    env = {"BLOBSTORE_KEY": "key", "BLOBSTORE_DATA": str(tmp_path / "blobs"), **job_environment(tls_dir, "blobstore")}
    is_ready, is_done = asyncio.Event(), asyncio.Event()

    async def run() -> None:  # A fixture ends in another task, unlike a TaskGroup.
        async with daemon.running(env, inherited_listener=listener):
            is_ready.set()
            await is_done.wait()

    with socket.create_connection(listener.getsockname()):
        task = asyncio.ensure_future(run())
        await is_ready.wait()
        await store.client.create_ticket(store.url, "PUT", "some-slug", ttl_s=60)
    yield store
    is_done.set()
    await task


@pytest.mark.real_time
async def test_ticket_keeps_the_daemon_running_and_health_checks_do_not(store: ActivatedStore) -> None:
    assert await store.stays()
    assert await probe("127.0.0.1", store.port, HealthCheck(kind="http", path="/ping")) == ""
    await store.client.delete_temp(store.url, "some-slug")
    await store.wait_for_exit()


@pytest.mark.real_time
async def test_open_connection_keeps_the_daemon_running(store: ActivatedStore) -> None:
    async with store.client:
        await store.client.delete_temp(store.url, "some-slug")
        assert await store.stays()
    await store.wait_for_exit()


async def test_exit_does_not_let_an_app_store_faster_than_its_quota_allows() -> None:
    quotas = AppQuotas(1000)
    for app_id, size_bytes in (("large", 300), ("small", 100), ("large", 200)):
        quotas.charge(app_id, size_bytes)
    assert quotas.paid_off_s - clock.monotonic_s() == pytest.approx(QUOTA_WINDOW_S / 2, abs=5)
