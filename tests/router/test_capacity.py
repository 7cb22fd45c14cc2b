"""A real HAProxy or nginx that is close to a limit causes a warning."""

from __future__ import annotations

import asyncio
import os
import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from discovery.client import Services, Store
from hostd.tables import PROBLEMS
from router import capacity, udp
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from tests.router.helpers import port_route, router_harness
from tests.router.support import client, udp_server, wait_for_reply
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


async def test_router_warns_while_it_is_nearly_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "LIMIT_CHECK_INTERVAL_S", 0.1)
    settings = HaproxySettings(tmp_path, free_port(), free_port(), bind_address="127.0.0.1", connections_max=50)

    async def has_warnings(*expected: str) -> bool:
        sources = (await PROBLEMS.list(store, "limits/")).readable.values()
        return tuple(condition.message for conditions in sources for condition in conditions) == expected

    async with (
        memory_discovery(tmp_path) as discovery,
        Store(discovery.address) as store,
        Services(discovery.address) as services,
        asyncio.TaskGroup() as group,
    ):
        router_task = group.create_task(RouterDaemon(settings, store, services, "127.0.0.1").run())
        await async_wait_until("HAProxy runs", settings.socket.exists)
        with ExitStack() as clients:
            for _ in range(40):
                client = clients.enter_context(socket.create_connection(("127.0.0.1", settings.http_port)))
                client.sendall(b"GET / HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
            message = "The router at 127.0.0.1 uses 40 of 50 client connections (80 %)."
            await async_wait_until("the router warns", lambda: has_warnings(message))
        await async_wait_until("the warning has ended", has_warnings)
        router_task.cancel()


async def test_router_warns_about_the_sessions_of_a_udp_route(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "LIMIT_CHECK_INTERVAL_S", 0.1)
    monkeypatch.setattr(udp, "SESSIONS_MAX", 20)
    async with router_harness(user="haproxy" if os.getuid() == 0 else "") as harness, udp_server("one") as server_port:
        await harness.add(port_route("udp", port := free_port()), server_port)
        for number in range(1, 5):
            with client(port, source=f"127.0.0.{number}") as sock:
                await wait_for_reply(sock)
        source = f"limits/router/{socket.gethostname()}"
        (warning,) = await async_wait_until("the router warns", lambda: PROBLEMS.get(harness.store, source))
        assert warning.message == f"The router at 127.0.0.1, on port {port}, uses 4 of 5 UDP sessions (80 %)."
