"""Tests for internal routes, with a real discovery daemon and real HAProxy processes."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import tempfile
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, suppress
from pathlib import Path

import msgspec
import pytest

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import Internal
from hostd.tables import PROBLEMS
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.haproxy.internal import PrimaryTarget
from router.haproxy.runtime_api import RuntimeApi
from router.internal import select_target
from router.routes import Routes, internal_route_key, primary_key
from router.types import Route
from router.validation import INTERNAL_PORTS
from tests.router.helpers import running_discovery, wait_for_status
from tests.support.hints import ends_problem
from tests.support.ports import free_port
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until

PORT, OTHER_PORT = INTERNAL_PORTS[0], INTERNAL_PORTS[-1]
SOURCE_CONNECTIONS_MAX = 10
GATEWAY = socket.inet_ntoa((127 << 24 | 1 << 23 | os.getpid()).to_bytes(4, "big"))
"""The ports are fixed, so each test process has its own loopback address."""

StreamConnection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


async def query_job_id(connection: StreamConnection) -> str:
    """Return the ID of the job that responds on a connection, or an empty string if the connection is closed."""
    reader, writer = connection
    with suppress(ConnectionError):
        writer.write(b"?\n")
        return (await asyncio.wait_for(reader.readline(), 10 * TIMEOUT_MULTIPLIER)).decode().strip()
    return ""


async def wait_closed(connection: StreamConnection, timeout_s: float = 10) -> None:
    with suppress(ConnectionError):
        assert await asyncio.wait_for(connection[0].read(), timeout_s * TIMEOUT_MULTIPLIER) == b""


class InternalRouteHarness:
    """A store, routers, and servers that respond to each line with their job ID."""

    def __init__(self, directory: Path, stack: AsyncExitStack, store: Store, services: Services) -> None:
        self.directory, self.stack, self.store, self.services = directory, stack, store, services
        self.router_tasks: list[asyncio.Task[None]] = []
        self.writers: list[asyncio.StreamWriter] = []

    async def start_router(self, address: str = GATEWAY) -> RouterDaemon:
        settings = HaproxySettings(
            directory=Path(tempfile.mkdtemp(dir=self.directory)),
            http_port=free_port(),
            https_port=free_port(),
            bind_address="127.0.0.1",
            source_connections_max=SOURCE_CONNECTIONS_MAX,
        )
        router = RouterDaemon(settings, self.store, self.services, internal_address=address)
        self.router_tasks.append(asyncio.ensure_future(router.run()))
        await wait_for_status(settings, "a.test", 404)
        return router

    async def add_job(self, job_id: str, service: str = "db") -> None:
        async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            with suppress(ConnectionError):
                while await reader.readline():
                    writer.write(f"{job_id}\n".encode())
            writer.close()

        server = await asyncio.start_server(respond, "127.0.0.1", 0)
        self.stack.callback(server.close)
        await self.register(job_id, service, server.sockets[0].getsockname()[1])

    async def register(self, job_id: str, service: str, port: int) -> None:
        meta = {"job_id": job_id}
        await self.services.register(Instance(id=job_id, service=service, host="127.0.0.1", port=port, meta=meta))

    async def add_database(self, job_id: str, service: str = "db", port: int = PORT) -> None:
        await self.add_job(job_id, service)
        await self.store.put(primary_key(service), job_id.encode())
        await self.store.put(internal_route_key(port), service.encode())

    async def connect(self, port: int = PORT, source: str = "127.0.0.1") -> StreamConnection:
        connection = await asyncio.open_connection(GATEWAY, port, local_addr=(source, 0))
        self.writers.append(connection[1])
        return connection

    async def wait_for_session(self, job_id: str, port: int = PORT) -> StreamConnection:
        """Wait until a new connection reaches the job, and return that connection."""

        async def attempt() -> StreamConnection | None:
            with suppress(ConnectionError):
                connection = await self.connect(port)
                if await query_job_id(connection) == job_id:
                    return connection
                connection[1].close()
            return None

        session: StreamConnection = await async_wait_until(f"port {port} forwards to {job_id}", attempt)
        return session

    async def problems(self) -> str:
        return "".join(item.value.decode() for item in (await self.store.range(PROBLEMS.prefix)).items)

    async def close(self) -> None:
        for writer in self.writers:
            writer.close()
        for task in self.router_tasks:
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task


@pytest.fixture
async def harness() -> AsyncIterator[InternalRouteHarness]:
    async with AsyncExitStack() as stack:
        # A Unix socket's path is limited to 107 bytes, so `tmp_path` is too long.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="router-")))
        await stack.enter_async_context(running_discovery(directory))
        store = await stack.enter_async_context(Store(f"unix://{directory}/d.sock"))
        services = await stack.enter_async_context(Services(f"unix://{directory}/d.sock"))
        harness = InternalRouteHarness(directory, stack, store, services)
        stack.push_async_callback(harness.close)
        yield harness


async def test_proxy_runs_only_while_routes_exist_and_restarts_with_current_targets(
    harness: InternalRouteHarness,
) -> None:
    for key in ("80", "x", "015700"):
        await harness.store.put(internal_route_key(PORT).replace(str(PORT), key), b"db")
    proxy = (await harness.start_router())._internal.haproxy
    assert not proxy.pid
    await harness.add_database("a")
    await harness.wait_for_session("a")
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", PORT)
    await harness.add_database("b")
    session = await harness.wait_for_session("b")

    old_pid = await async_wait_until("the proxy runs", lambda: proxy.pid)
    os.kill(old_pid, signal.SIGKILL)
    await wait_closed(session)
    assert await query_job_id(await harness.connect()) == "b"
    await async_wait_until("the router has seen the new process start", lambda: proxy.pid not in (0, old_pid))

    await harness.store.delete(internal_route_key(PORT))
    await async_wait_until("the proxy has exited", lambda: not proxy.pid)
    with pytest.raises(ConnectionRefusedError):
        await harness.connect()


async def test_only_a_change_of_its_own_primary_closes_a_session(harness: InternalRouteHarness) -> None:
    router = await harness.start_router()
    await harness.add_database("a")
    await harness.add_database("other", "other-db", OTHER_PORT)
    session, other_session = await harness.wait_for_session("a"), await harness.wait_for_session("other", OTHER_PORT)

    main_pid = router._haproxy.pid
    await Routes(harness.store).add(Route(id="1", kind="tcp", service="web", port=free_port()))
    await async_wait_until("the main HAProxy was reloaded", lambda: router._haproxy.pid != main_pid)
    assert await query_job_id(session) == "a"

    await harness.add_database("b")
    await wait_closed(session)
    session = await harness.wait_for_session("b")
    await harness.store.delete(internal_route_key(PORT))
    await wait_closed(session)
    assert await query_job_id(await harness.connect()) == ""
    assert await query_job_id(other_session) == "other"


@pytest.mark.parametrize("is_temporary", [True, False])
async def test_proxy_restarts_only_if_it_keeps_sessions_to_a_former_primary(
    harness: InternalRouteHarness, is_temporary: bool
) -> None:
    await harness.add_database("a")
    await harness.add_database("other", "other-db", OTHER_PORT)
    proxy = (await harness.start_router())._internal.haproxy
    session, other_session = await harness.wait_for_session("a"), await harness.wait_for_session("other", OTHER_PORT)
    await async_wait_until("the proxy runs", lambda: proxy.pid)
    hidden_socket = proxy._settings.socket.rename(harness.directory / "hidden")
    await harness.add_database("b")
    assert "admin socket" in await async_wait_until("a problem is reported", harness.problems)
    if is_temporary:
        hidden_socket.rename(proxy._settings.socket)
    await wait_closed(session)
    await harness.wait_for_session("b")
    assert await query_job_id(other_session) == ("other" if is_temporary else "")


async def test_rejected_target_affects_no_other_port(harness: InternalRouteHarness) -> None:
    await harness.add_database("a")
    router = (await harness.start_router())._internal
    pid = await async_wait_until("the proxy runs", lambda: router.haproxy.pid)
    targets = {PORT: PrimaryTarget("db", "b", "invalid", 1), OTHER_PORT: router.targets[PORT]}
    for _ in range(5):
        with pytest.raises(Internal):
            await router.haproxy.apply(targets)
    assert await query_job_id(await harness.connect()) == ""
    assert await query_job_id(await harness.connect(OTHER_PORT)) == "a"
    await router.haproxy.apply(router.targets)
    assert (await query_job_id(await harness.connect()), router.haproxy.pid) == ("a", pid)


async def test_change_of_primary_closes_sessions_that_are_still_connecting(harness: InternalRouteHarness) -> None:
    router = await harness.start_router()
    await harness.add_database("a")
    session = await harness.wait_for_session("a")
    api = RuntimeApi(router._internal.haproxy._settings)
    with (
        socket.create_server(("127.0.0.1", 0), backlog=0) as full_listener,
        socket.create_connection(full_listener.getsockname()),
    ):
        await harness.register("frozen", "db", full_listener.getsockname()[1])
        await harness.store.put(primary_key("db"), b"frozen")
        await wait_closed(session)
        async with router._internal.haproxy._lock:  # Wait until the change is fully applied.
            connections = [await harness.connect(), await harness.connect()]
        connections[0][1].write(b"?\n")

        async def are_connecting() -> bool:
            return (await api.command("show sess")).count(f"srv=port-{PORT}") == len(connections)

        await async_wait_until("both sessions are connecting", are_connecting)
        await harness.store.put(primary_key("db"), b"a")
        for connection in connections:
            await wait_closed(connection, timeout_s=1.5)  # shorter than the connect timeout


async def test_primary_key_selects_only_among_the_instances_of_its_service(harness: InternalRouteHarness) -> None:
    await harness.start_router()
    await harness.add_database("other", "other-db", OTHER_PORT)
    await harness.add_database("a")
    session = await harness.wait_for_session("a")
    for number, unreadable in enumerate((b"\xff\n", b"{")):
        await harness.store.put(primary_key("db"), unreadable)
        await harness.add_database(f"other-{number}", "other-db", OTHER_PORT)
        await harness.wait_for_session(f"other-{number}", OTHER_PORT)  # The router has now seen the value.
        assert await query_job_id(session) == "a"
    for value in (b"other", b"", b"127.0.0.1:22; shutdown frontend internal", b"late"):
        await harness.store.put(primary_key("db"), b"a")
        session = await harness.wait_for_session("a")
        await harness.store.put(primary_key("db"), value)
        await wait_closed(session)
        assert await query_job_id(await harness.connect()) == ""
    await harness.add_job("late")
    await harness.wait_for_session("late")


async def test_target_is_kept_without_its_instance_or_key(harness: InternalRouteHarness) -> None:
    router = await harness.start_router()
    await harness.add_database("a")
    session = await harness.wait_for_session("a")
    await harness.services.deregister("db", "a")
    await async_wait_until("the router has no instances", lambda: not router._instances.known())
    assert await query_job_id(session) == "a"
    await harness.store.delete(primary_key("db"))
    await harness.add_database("other", "other-db", OTHER_PORT)
    await harness.wait_for_session("other", OTHER_PORT)  # The router has now seen the deletion.
    assert await query_job_id(session) == await query_job_id(await harness.connect()) == "a"


async def test_one_job_cannot_take_all_connections(harness: InternalRouteHarness) -> None:
    await harness.start_router()
    await harness.add_database("a")
    session = await harness.wait_for_session("a")
    for _ in range(SOURCE_CONNECTIONS_MAX):
        assert await query_job_id(await harness.connect(source="127.0.0.2")) == "a"
    with suppress(ConnectionResetError):  # The reset may arrive before `connect` returns.
        assert await query_job_id(await harness.connect(source="127.0.0.2")) == ""
    assert await query_job_id(session) == await query_job_id(await harness.connect()) == "a"


async def test_draining_router_leaves_new_sessions_to_its_successor_and_follows_the_primary(
    harness: InternalRouteHarness,
) -> None:
    await harness.add_database("a")
    old_proxy = (await harness.start_router())._internal.haproxy
    session = await harness.wait_for_session("a")
    new_proxy = (await harness.start_router())._internal.haproxy
    await async_wait_until("the successor's proxy runs", lambda: new_proxy.pid)
    harness.router_tasks[0].cancel()
    await async_wait_until("the old proxy drains", lambda: old_proxy._is_draining and not old_proxy._lock.locked())
    for _ in range(SOURCE_CONNECTIONS_MAX):
        assert await query_job_id(await harness.connect(source="127.0.0.2")) == "a"
    assert "\nCurrConns: 1\n" in await RuntimeApi(old_proxy._settings).command("show info")
    assert await query_job_id(session) == "a"
    await harness.add_database("b")
    await wait_closed(session)
    await async_wait_until("the old router has exited", harness.router_tasks[0].done, timeout_s=10)


@ends_problem("internal-route")
async def test_port_in_use_is_reported_and_affects_no_other_route(harness: InternalRouteHarness) -> None:
    await harness.add_database("a")
    await harness.add_database("other", "other-db", OTHER_PORT)
    with socket.create_server((GATEWAY, PORT)):
        await harness.start_router()
        await harness.wait_for_session("other", OTHER_PORT)
        assert f"port {PORT}: Address already in use" in await async_wait_until(
            "a problem is reported", harness.problems
        )
    await harness.wait_for_session("a")

    async def has_no_problems() -> bool:
        return not await harness.problems()

    await async_wait_until("the problem is cleared", has_no_problems)


async def test_failure_of_the_proxy_is_reported_and_does_not_affect_public_routes(
    harness: InternalRouteHarness,
) -> None:
    await harness.add_database("a")
    router = await harness.start_router(address="203.0.113.77")
    assert "cannot bind 203.0.113.77" in await async_wait_until("a problem is reported", harness.problems)
    await wait_for_status(router._haproxy.settings, "a.test", 404)


def test_target_is_the_lowest_tcp_port_of_the_primary_that_has_an_ip_address() -> None:
    primary = Instance(id="a", service="db", host="10.0.0.1", port=5, meta={"job_id": "a"})
    changes: list[dict[str, object]] = [{"port": 6}, {"port": 1, "protocol": "udp"}, {"port": 2, "host": "name"}, {}]
    instances = [msgspec.structs.replace(primary, **change) for change in changes]
    assert select_target("db", "a", instances, None) == PrimaryTarget("db", "a", "10.0.0.1", 5)


@pytest.mark.parametrize("job_id", [None, "a"])
def test_reassigned_port_never_reaches_the_previous_database(job_id: str | None) -> None:
    assert select_target("new-db", job_id, [], PrimaryTarget("db", "a", "10.0.0.1", 5)) is None


@pytest.mark.parametrize("job_id", [None, "a"])
def test_successor_at_the_address_of_a_dead_primary_gets_no_sessions(job_id: str | None) -> None:
    successor = Instance(id="a", service="db", host="10.0.0.1", port=5, meta={"job_id": "a-2"})
    assert select_target("db", job_id, [successor], PrimaryTarget("db", "a", "10.0.0.1", 5)) is None
