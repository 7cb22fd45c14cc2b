"""Measure adding one certificate to a router that has 5,000, against a reload of the same HAProxy."""

from __future__ import annotations

import asyncio
import itertools
import os
import socket
import ssl
import subprocess
import sys
import tempfile
import time
from concurrent.futures import Executor, ProcessPoolExecutor
from multiprocessing import get_context
from pathlib import Path

import msgspec

from bench.measure import Row, interleave, row
from bench.support.wrk import free_ports
from discovery.client import Services, Store
from discovery.types import Put
from discovery.wire.errors import ServiceError
from discovery.wire.tls import certificates
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.routes import route_key
from router.tables import CERTIFICATES, ROUTES
from router.types import CertificateRecord, Route

CERTIFICATE_COUNT = 5000
ADDITIONS_PER_ROUND = 10
PUTS_PER_TRANSACTION = 100
TIMEOUT_S = 120.0
IDLE_CPU_S, IDLE_INTERVAL_S = 0.01, 0.2


def wait_served(port: int, name: str, certificate: str) -> float:
    """Return the monotonic time of the first handshake that presents the certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    deadline_s = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline_s:
        with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as tcp_socket:
            with context.wrap_socket(tcp_socket, server_hostname=name) as tls_socket:
                if certificate.startswith(ssl.DER_cert_to_PEM_cert(tls_socket.getpeercert(True) or b"")):
                    return time.monotonic()
        time.sleep(0.001)
    raise TimeoutError(f"the certificate for {name} was not served")


class CertificateBench:
    """A router in this process, and the two arms that are measured on it."""

    def __init__(self, settings: HaproxySettings, store: Store, services: Services, client: Executor) -> None:
        self._client = client
        self._settings = settings
        self._store = store
        self.router = RouterDaemon(settings, store, services)
        self._ca = certificates.create_ca("Benchmark CA")
        self._numbers = itertools.count()

    def _next_record(self) -> CertificateRecord:
        name = f"app{next(self._numbers)}.test"
        subject, alt_names = certificates.subject_name(name), [certificates.host_alt_name(name)]
        pair = certificates.issue(self._ca, subject, [certificates.SERVER_AUTH], alt_names)
        chain, key = (pair.certificate_pem + self._ca.certificate_pem).decode(), pair.key_pem.decode()
        return CertificateRecord(
            name=name, source="acme", certificate=chain, private_key=key, issuer="", issued_at=0, expires_at=0
        )

    async def populate(self, name_count: int) -> None:
        """Store the routes, and certificates for the first `CERTIFICATE_COUNT` of them."""
        routes = (Route(id=str(n), kind="http", service="web", domain=f"app{n}.test") for n in range(name_count))
        records = (self._next_record() for _ in range(CERTIFICATE_COUNT))
        puts = itertools.chain(
            (Put(route_key(route), ROUTES.encode(route)) for route in routes),
            (Put(CERTIFICATES.key(record.name), msgspec.json.encode(record)) for record in records),
        )
        while batch := list(itertools.islice(puts, PUTS_PER_TRANSACTION)):
            await self._store.txn([], batch)

    async def wait_idle(self) -> None:
        """Wait until HAProxy runs, and the router has finished the work for earlier changes."""
        async with asyncio.timeout(TIMEOUT_S):
            while True:
                cpu_s = time.process_time()
                await asyncio.sleep(IDLE_INTERVAL_S)
                if self.router._haproxy.is_alive and time.process_time() - cpu_s < IDLE_CPU_S:
                    return

    async def add_ms(self) -> float:
        await self.wait_idle()
        total_s, pid = 0.0, self.router._haproxy.pid
        for record in [self._next_record() for _ in range(ADDITIONS_PER_ROUND)]:
            await self.wait_idle()
            started_s = time.monotonic()
            await self._store.put(CERTIFICATES.key(record.name), msgspec.json.encode(record))
            served = self._client.submit(wait_served, self._settings.https_port, record.name, record.certificate)
            total_s += await asyncio.wrap_future(served) - started_s
        assert self.router._haproxy.pid == pid, "adding a certificate caused a reload"
        return total_s * 1000 / ADDITIONS_PER_ROUND

    async def reload_ms(self) -> float:
        """Reload with an unchanged routing table."""
        await self.wait_idle()
        started_s = time.perf_counter()
        await self.router._haproxy._reload(self.router._haproxy.running_table)
        return (time.perf_counter() - started_s) * 1000


async def _wait_ready(store: Store) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                await store.put("/ready", b"")
                return
            except ServiceError:
                await asyncio.sleep(0.1)


async def _measure(directory: Path, client: Executor, rounds: int) -> list[Row]:
    http_port, https_port = free_ports(2)
    settings = HaproxySettings(
        directory=directory, http_port=http_port, https_port=https_port, bind_address="127.0.0.1"
    )
    address, loop = f"unix://{directory}/d.sock", asyncio.get_running_loop()
    async with Store(address) as store, Services(address) as services, asyncio.TaskGroup() as group:
        await _wait_ready(store)
        bench = CertificateBench(settings, store, services, client)
        await bench.populate(CERTIFICATE_COUNT + ADDITIONS_PER_ROUND * (rounds + 1))
        router_task = group.create_task(bench.router.run())
        arms = {
            "hostd": lambda: asyncio.run_coroutine_threadsafe(bench.add_ms(), loop).result(),
            "baseline": lambda: asyncio.run_coroutine_threadsafe(bench.reload_ms(), loop).result(),
        }
        samples = await asyncio.to_thread(interleave, arms, rounds)
        router_task.cancel()
    return [row("certificate_add", samples["hostd"], samples["baseline"], "a reload of HAProxy", "ms")]


def measure(rounds: int) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name:
        command = [sys.executable, "-m", "discovery.daemon", f"--state-dir={name}/state", f"--socket={name}/d.sock"]
        # The client has its own process, so that it does not wait for the router's interpreter lock.
        with subprocess.Popen(command) as discovery, ProcessPoolExecutor(1, get_context("spawn")) as client:
            try:
                return asyncio.run(_measure(Path(name), client, rounds))
            finally:
                discovery.kill()
