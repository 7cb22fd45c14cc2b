"""Shared helpers for the tests in tests/router/certs."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

from discovery.client import Store
from discovery.wire.tls.certificates import create_self_signed
from router.certificates import Certificates
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.settings import read_problems
from router.types import CertificateRecord
from tests.support.waiting import async_wait_until


def new_record(name: str, *alt_names: str, owner: str = "") -> CertificateRecord:
    pair = create_self_signed(name, [name, *alt_names])
    return CertificateRecord(
        name=name,
        source="custom",
        certificate=pair.certificate_pem.decode(),
        private_key=pair.key_pem.decode(),
        issuer="",
        issued_at=0,
        expires_at=0,
        owner=owner,
    )


@dataclass
class CertificateRig:
    """A store, and a router that a test can start."""

    settings: HaproxySettings
    store: Store
    router: RouterDaemon

    @asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        async with asyncio.TaskGroup() as group:
            task = group.create_task(self.router.run())
            await async_wait_until("HAProxy has started", lambda: self.pid, 60)
            yield
            task.cancel()

    @property
    def pid(self) -> int:
        return self.router._haproxy.pid

    async def put(self, *records: CertificateRecord) -> None:
        for record in records:
            await Certificates(self.store).put(record)

    async def served(self, name: str) -> str:
        def handshake() -> str:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
            with socket.create_connection(("127.0.0.1", self.settings.https_port), 30) as tcp_socket:
                with context.wrap_socket(tcp_socket, server_hostname=name) as tls_socket:
                    return ssl.DER_cert_to_PEM_cert(tls_socket.getpeercert(binary_form=True) or b"")

        return await asyncio.to_thread(handshake)

    async def wait_served(self, name: str, record: CertificateRecord | None) -> None:
        """Wait until a name gets the record's certificate, or the default one."""
        expected = record.certificate if record else await self.served("unknown.invalid")

        async def is_served() -> bool:
            return expected.startswith(await self.served(name))

        await async_wait_until(f"{name} has its certificate", is_served, 60)

    async def wait_problems(self, *keys: str) -> dict[str, str]:
        async def has_keys() -> bool:
            return (await read_problems(self.store)).keys() == set(keys)

        await async_wait_until(f"the problems are {keys}", has_keys, 60)
        return await read_problems(self.store)

    async def wait_file_count(self, count: int) -> None:
        async def has_count() -> bool:
            return (await self.router._haproxy._api.command("show ssl cert")).count(".pem") == count

        await async_wait_until(f"HAProxy has {count} certificates", has_count, 60)

    async def crash_haproxy(self) -> None:
        os.kill(pid := self.pid, signal.SIGKILL)
        await async_wait_until("HAProxy has restarted", lambda: self.pid != pid, 60)
