"""Tests for UDP routes, with a real discovery daemon, nginx and DNS server."""

from __future__ import annotations

import asyncio
import contextlib
import os
import pwd
import signal
import socket
import subprocess
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from discovery.kit.supervisor import supervise
from hostd.tables import ROUTED_UDP_PORTS
from router import udp
from router.haproxy.config import HaproxySettings
from router.routes import Routes
from router.settings import read_problems, update_settings
from router.table import UdpRule
from router.types import UDP_ROUTES_MAX, EdgeSettings
from tests.router.helpers import RouterHarness, port_route, router_harness
from tests.router.support import ask, client, nginx_pids, udp_server, wait_for_reply
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until

ZONE = "@ 60 SOA ns admin 1 60 60 60 60\n@ 60 NS ns\nns 60 A 192.0.2.53\n"
KNOT_CONFIG = """
server:
  rundir: {directory}
  listen: 127.0.0.1@{port}
database:
  storage: {directory}
zone:
  - domain: example.test
    file: {directory}/zone
"""


@pytest.fixture
async def harness() -> AsyncIterator[RouterHarness]:
    async with router_harness(user="haproxy" if os.getuid() == 0 else "") as harness:
        yield harness
    await async_wait_until("every nginx has exited", lambda: not nginx_pids())


async def test_dns_client_gets_replies_from_the_address_that_it_asked(harness: RouterHarness, tmp_path: Path) -> None:
    """See traefik/traefik#7430."""
    server_port, port = free_port(), free_port()
    (tmp_path / "zone").write_text(ZONE)
    (tmp_path / "knot.conf").write_text(KNOT_CONFIG.format(directory=tmp_path, port=server_port))
    server = await asyncio.create_subprocess_exec("knotd", "-c", tmp_path / "knot.conf")
    try:
        await harness.add(port_route("udp", port), server_port)
        for address in ("127.0.0.1", "127.0.0.9", "::1"):
            command = ["kdig", f"@{address}", "-p", str(port), "+short", "+notcp", "+timeout=1", "ns.example.test"]

            async def resolves(command: list[str] = command) -> bool:
                result = await asyncio.to_thread(subprocess.run, command, capture_output=True, check=False)
                return result.stdout == b"192.0.2.53\n"

            await async_wait_until(f"{address} answers", resolves)
    finally:
        server.kill()
        await server.wait()


async def test_nginx_is_unprivileged_and_exists_only_with_a_route(harness: RouterHarness) -> None:
    route, key = port_route("udp", free_port()), ROUTED_UDP_PORTS.key("127.0.0.1")
    async with udp_server("a") as server_port:
        assert not nginx_pids()
        await harness.add(route, server_port)
        with client(route.port, "127.0.0.9", source="127.0.0.1") as sock:
            await wait_for_reply(sock)
    (pid,) = nginx_pids()
    uid = pwd.getpwnam("nobody").pw_uid if os.getuid() == 0 else os.getuid()
    status = Path(f"/proc/{pid}/status").read_text()
    assert f"Uid:\t{uid}\t{uid}\t{uid}" in status
    assert "CapPrm:\t0000000000000000" in status
    assert (
        await async_wait_until("the port is published", lambda: harness.store.get(key))
    ).value == b"[%d]" % route.port

    await Routes(harness.store).remove(route.id)

    async def is_removed() -> bool:
        with socket.socket(type=socket.SOCK_DGRAM) as sock:
            sock.bind(("", route.port))
        return not nginx_pids() and await harness.store.get(key) is None

    await async_wait_until("the port is free and unpublished", is_removed)


async def test_changes_and_crashes_of_one_route_keep_the_sessions_of_others(harness: RouterHarness) -> None:
    busy, quiet = port_route("udp", free_port(), "busy"), port_route("udp", free_port(), "quiet")
    async with udp_server("old") as old_port, udp_server("new") as new_port, udp_server("quiet") as quiet_port:
        with client(busy.port) as busy_client, client(quiet.port) as quiet_client:
            await harness.add(quiet, quiet_port)
            session = await wait_for_reply(quiet_client)
            quiet_pids = nginx_pids()
            await harness.add(busy, old_port)
            await wait_for_reply(busy_client, "old")
            # In this order, only the last nginx of the route can answer "new".
            await harness.services.deregister("busy", str(old_port))
            await harness.register(busy, new_port)
            busy_session = await wait_for_reply(busy_client, "new")
            (pid,) = set(nginx_pids()) - set(quiet_pids)
            os.kill(pid, signal.SIGKILL)

            async def has_new_session() -> bool:
                return await ask(busy_client) not in ("", busy_session)

            await async_wait_until("nginx is restarted", has_new_session)
            await async_wait_until("the route has no problem", lambda: not harness.router._udp.problems())
            assert await wait_for_reply(quiet_client) == session


async def test_port_in_use_is_the_problem_of_its_route_until_it_is_free(harness: RouterHarness) -> None:
    route = port_route("udp", free_port())

    async def problems() -> list[str]:
        return [status.problem for status in await Routes(harness.store).statuses() if status.problem]

    async def has_no_problems() -> bool:
        return not await problems()

    async with udp_server("a") as server_port:
        with socket.socket(type=socket.SOCK_DGRAM) as other_program:
            other_program.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            other_program.bind(("127.0.0.1", route.port))
            await harness.add(port_route("tcp", route.port))
            await harness.add(route, server_port)
            expected = f"not served: UDP port {route.port}: Address already in use"
            assert await async_wait_until("the problem is published", problems) == [expected]
            assert await harness.store.get(ROUTED_UDP_PORTS.key("127.0.0.1")) is None
        with client(route.port) as sock:
            await wait_for_reply(sock)
        await async_wait_until("the problem is withdrawn", has_no_problems)


@pytest.mark.parametrize("balance", ["round_robin", "least_connections", "random"])
async def test_allowed_clients_are_balanced_and_others_are_dropped(harness: RouterHarness, balance: str) -> None:
    route = port_route("udp", free_port(), balance=balance, allowed_networks=("127.0.0.2", "::1"))
    async with udp_server("a") as first_port, udp_server("b") as second_port:
        await harness.add(route, first_port, second_port)
        names: set[str] = set()

        async def have_both_answered() -> bool:
            with client(route.port, source="127.0.0.2") as sock:
                names.update((await ask(sock)).split()[:1])
            return names == {"a", "b"}

        await async_wait_until("both instances have answered", have_both_answered)
        with client(route.port, "::1") as allowed, client(route.port, source="127.0.0.3") as refused:
            await wait_for_reply(allowed)
            assert await ask(refused) == ""


async def test_sessions_are_limited_per_client_and_per_route(
    harness: RouterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(udp, "SESSIONS_MAX", 16)  # Four for the route, and one for each client.
    route = port_route("udp", free_port())
    async with udp_server("a") as server_port:
        await harness.add(route, server_port)
        with contextlib.ExitStack() as stack:
            first, same_address, *others, excess = (
                stack.enter_context(client(route.port, source=f"127.0.0.{number}")) for number in (1, 1, 2, 3, 4, 5)
            )
            await wait_for_reply(first)
            assert await ask(same_address) == ""
            for sock in others:
                await wait_for_reply(sock)
            assert await ask(excess) == ""
            await wait_for_reply(first)


def test_all_routes_together_stay_within_the_session_limit() -> None:
    assert all(count * udp.sessions_per_route(count) <= udp.SESSIONS_MAX for count in range(UDP_ROUTES_MAX + 1))


async def test_burst_of_datagrams_up_to_16_kib_arrives_unchanged(harness: RouterHarness) -> None:
    """See traefik/traefik#6796 and traefik/traefik#8547."""
    port, loop = free_port(), asyncio.get_running_loop()
    datagrams = [os.urandom(size_bytes) for size_bytes in (15, 5, 8195, 1, 16 * 1024)]
    with socket.socket(type=socket.SOCK_DGRAM) as server, client(port) as sock:
        server.bind(("127.0.0.1", 0))
        server.setblocking(False)
        await harness.add(port_route("udp", port), server.getsockname()[1])
        await async_wait_until("nginx is started", nginx_pids)
        for datagram in datagrams:
            sock.send(datagram)
        async with asyncio.timeout(30):
            assert [await loop.sock_recv(server, 65536) for _ in datagrams] == datagrams


async def test_newest_routes_beyond_the_limit_are_reported(settings: HaproxySettings) -> None:
    router = udp.UdpRouter(settings, lambda: None)
    async with supervise() as supervisor:
        router.start(supervisor)
        router.update([UdpRule(str(number), 3000 + number, ()) for number in range(UDP_ROUTES_MAX + 1)])
        assert list(router.problems()) == [str(UDP_ROUTES_MAX)]


async def test_only_served_ports_are_opened_to_jobs_and_an_occupied_one_is_reported(harness: RouterHarness) -> None:
    async def has_status(problems: list[str], ports: list[int] | None) -> bool:
        return (list(await read_problems(store)), await ROUTED_UDP_PORTS.get(store, "127.0.0.1")) == (problems, ports)

    store, https_port = harness.store, harness.router._haproxy.settings.https_port
    with socket.socket(type=socket.SOCK_DGRAM) as other:
        other.bind(("127.0.0.1", 0))
        await harness.add(route := port_route("udp", other.getsockname()[1]), 53)
        await async_wait_until("the problem is reported", lambda: has_status([route.id], None))
        await update_settings(store, lambda _: EdgeSettings(has_http3=True))
        await async_wait_until("the HTTP/3 port is published", lambda: has_status([route.id], [https_port]))
        assert harness.router._udp.backend_ports() == {53}
        await Routes(store).remove(route.id)
        await update_settings(store, lambda _: EdgeSettings())
        await async_wait_until("both are withdrawn", lambda: has_status([], None))
        assert harness.router._udp.backend_ports() == set()
