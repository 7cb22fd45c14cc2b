"""What one route, one client or one mistake does to the others: an app beside it is served all the while."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from dataclasses import replace

import pytest

from discovery.types import Instance
from discovery.wire.errors import ServiceError
from router.haproxy import process as haproxy_module
from router.haproxy.config import Settings
from router.haproxy.process import Haproxy
from router.table import Certificate, build
from router.types import Route
from tests.router.haproxy.test_process import backend, free_port, get, haproxy, pytestmark, route, settings
from tests.support.web import INSECURE_TLS, Session

__all__ = ["haproxy", "pytestmark", "settings"]

AS_BEFORE_S = 10.0


class Visitor:
    """Asks for a.test again and again, each time with a new connection, at both ports in turn."""

    def __init__(self, settings: Settings) -> None:
        self._urls = (f"http://127.0.0.1:{settings.http_port}", f"https://127.0.0.1:{settings.https_port}")
        self.answers = 0
        self.failures: list[str] = []

    async def visit(self) -> None:
        while True:
            url = self._urls[(self.answers + len(self.failures)) % 2]
            try:
                async with (
                    asyncio.timeout(10),
                    Session(tls=INSECURE_TLS).get(url, headers={"Host": "a.test"}) as response,
                ):
                    if response.status >= 400:
                        raise OSError(response.status)
                    self.answers += 1
            except OSError as error:
                self.failures.append(repr(error))
                await asyncio.sleep(0)  # some errors come without a turn of the loop

    async def is_served(self) -> None:
        """Wait for so many answers that one failure among them is 1 %."""
        wanted = self.answers + 100
        async with asyncio.timeout(20):
            while self.answers < wanted:
                await asyncio.sleep(0.01)


@asynccontextmanager
async def neighbour(settings: Settings) -> AsyncIterator[Visitor]:
    """An app beside what happens inside: at most 1 % of its requests may fail."""
    visitor = Visitor(settings)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(visitor.visit())
        try:
            yield visitor
            await visitor.is_served()
        finally:
            task.cancel()
    assert len(visitor.failures) <= visitor.answers / 100, (visitor.answers, visitor.failures[:5])


def tcp(port: int) -> Route:
    return Route(id=f"t{port}", kind="tcp", service="web", port=port)


@contextmanager
def held(port: int, *options: int) -> Iterator[socket.socket]:
    """A program of the host that listens on the port."""
    with socket.socket() as holder:
        for option in options:
            holder.setsockopt(socket.SOL_SOCKET, option, 1)
        holder.bind(("127.0.0.1", port))
        holder.listen()
        yield holder


@pytest.mark.parametrize("options", [(), (socket.SO_REUSEADDR, socket.SO_REUSEPORT)], ids=["alone", "shared"])
async def test_a_port_of_the_host_costs_its_own_route_alone(settings: Settings, options: tuple[int, ...]) -> None:
    settings = replace(settings, user="haproxy")
    settings.directory.chmod(0o755)
    proxy, port = Haproxy(settings), free_port()
    try:
        async with backend("web") as instance:
            instances = {"web": [instance]}
            await proxy.apply(build([route("web", "a.test")], instances))
            async with neighbour(settings):
                with held(port, *options):
                    for number in range(3):
                        routes = [route("web", "a.test"), tcp(port), route(f"new{number}", f"n{number}.test")]
                        await proxy.apply(build(routes, instances | {f"new{number}": [instance]}))
                        assert list(proxy.taken) == [port]
                        assert (await get(settings, f"n{number}.test"))[0] == 200
                await proxy.apply(build([route("web", "a.test"), tcp(port)], instances))
                assert not proxy.taken
                async with Session().get(f"http://127.0.0.1:{port}/") as response:
                    assert response.status == 200
    finally:
        await proxy.stop()


async def test_a_tcp_route_cannot_take_the_routers_own_port(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("web") as instance:
        await haproxy.apply(build([route("web", "a.test"), tcp(settings.https_port)], {"web": [instance]}))
        assert list(haproxy.taken) == [settings.https_port]
        async with neighbour(settings):
            pass


async def test_a_port_that_is_lost_at_the_last_moment_harms_nobody(haproxy: Haproxy, settings: Settings) -> None:
    port = free_port()
    async with backend("web") as instance:
        table = build([route("web", "a.test"), tcp(port)], {"web": [instance]})
        await haproxy.apply(build([route("web", "a.test")], {"web": [instance]}))
        pid = haproxy.pid
        async with neighbour(settings):
            haproxy._ports.open(port)  # free when it was tried, and taken when HAProxy wants to listen
            with held(port, socket.SO_REUSEADDR, socket.SO_REUSEPORT):
                haproxy._ports._sockets[port].setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 0)
                with pytest.raises(ServiceError):
                    await haproxy.apply(table)
                assert haproxy.pid == pid
            await haproxy.apply(table)
            assert not haproxy.taken


async def test_a_configuration_that_haproxy_refuses_holds_nobody_up(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("one") as one, backend("two") as two:
        await haproxy.apply(build([route("web", "a.test")], {"web": [one]}))
        async with neighbour(settings):
            bad = replace(build([route("web", "a.test")], {"web": [two]}), certificates=(Certificate("b.test", "x"),))
            for _ in range(3):
                with pytest.raises(ServiceError):
                    await haproxy.apply(bad)
            assert (await get(settings, "a.test"))[1] == "two http"


async def test_clients_wait_while_a_killed_haproxy_is_replaced(haproxy: Haproxy, settings: Settings) -> None:
    async with backend("web") as instance:
        table = build([route("web", "a.test")], {"web": [instance]})
        await haproxy.apply(table)
        os.kill(haproxy.pid, signal.SIGKILL)
        await haproxy.wait_ended()
        async with asyncio.TaskGroup() as group:
            asked = [group.create_task(get(settings, "a.test")) for _ in range(20)]
            await asyncio.sleep(0.1)
            assert not any(task.done() for task in asked)
            await haproxy.apply(table)
        assert {task.result()[0] for task in asked} == {200}


@pytest.fixture
async def deaf(haproxy: Haproxy) -> AsyncIterator[Instance]:
    """Beside a.test there is deaf.test, whose app takes connections and never says a word."""
    async with backend("web") as instance:
        with socket.socket() as listener:
            listener.bind(("127.0.0.1", 0))
            listener.listen(4096)
            deaf = Instance(id="deaf", service="deaf", host="127.0.0.1", port=listener.getsockname()[1])
            routes = [route("web", "a.test"), route("deaf", "deaf.test")]
            await haproxy.apply(build(routes, {"web": [instance], "deaf": [deaf]}))
            yield deaf


async def connections(haproxy: Haproxy) -> int:
    lines = (await haproxy._api.command("show info")).splitlines()
    return next(int(line.split()[1]) for line in lines if line.startswith("CurrConns:"))


async def ask_deaf(settings: Settings, haproxy: Haproxy) -> asyncio.StreamWriter:
    """Ask for deaf.test and return when HAProxy waits for the answer."""
    _, writer = await asyncio.open_connection("127.0.0.1", settings.http_port)
    writer.write(b"GET / HTTP/1.1\r\nHost: deaf.test\r\n\r\n")
    async with asyncio.timeout(10):
        while await requests_to(haproxy, "deaf") == 0:
            await asyncio.sleep(0.01)
    return writer


async def requests_to(haproxy: Haproxy, service: str) -> int:
    lines = (await haproxy._api.command("show stat")).splitlines()
    return next(
        int(line.split(",")[4]) for line in lines if line.startswith(f"http-{service}-") and ",BACKEND," in line
    )


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes((0, 0, 0, 4, 0, 0, 0, 0, 0))
END_STREAM, END_HEADERS = 1, 4


def h2_request(stream: int, flags: int) -> bytes:
    """A GET of deaf.test as a HEADERS frame (RFC 9113, 6.2), its fields from HPACK's static table."""
    fields = bytes((0x82, 0x86, 0x84, 0x41, 9)) + b"deaf.test"
    return len(fields).to_bytes(3) + bytes((1, flags)) + stream.to_bytes(4) + fields


@pytest.mark.parametrize(
    ("port", "words", "addresses"),
    [
        ("http_port", b"", 1),
        ("http_port", b"", 6),
        ("https_port", b"", 6),
        ("http_port", b"GET / HTTP/1.1\r\nHost: deaf.test\r\n", 6),
        ("http_port", b"POST / HTTP/1.1\r\nHost: deaf.test\r\nContent-Length: 9\r\n\r\n1", 6),
        ("http_port", PREFACE, 6),
        ("http_port", PREFACE + h2_request(1, flags=0), 6),
    ],
    ids=["one-address", "silent", "silent-tls", "half-request", "half-body", "silent-h2", "half-request-h2"],
)
@pytest.mark.usefixtures("deaf")
async def test_5100_idle_clients_cost_nobody_an_answer(
    haproxy: Haproxy, settings: Settings, port: str, words: bytes, addresses: int
) -> None:
    async with neighbour(settings) as visitor:
        with ExitStack() as stack:

            def crowd() -> None:
                deadline_s = time.monotonic() + 120  # nothing else ends a thread
                for number in range(5100):
                    assert time.monotonic() < deadline_s, f"only {number} have connected"
                    sock = stack.enter_context(socket.socket())
                    sock.settimeout(20)
                    sock.bind((f"127.0.0.{66 + number % addresses}", 0))
                    with suppress(ConnectionError):  # refused, as it should be
                        sock.connect(("127.0.0.1", getattr(settings, port)))
                        sock.sendall(words)

            await asyncio.to_thread(crowd)
            await visitor.is_served()
        async with asyncio.timeout(AS_BEFORE_S):
            while await connections(haproxy) > 100:
                await asyncio.sleep(0.1)


async def test_hostds_check_is_answered_however_many_clients_there_are(
    haproxy: Haproxy, settings: Settings, deaf: Instance
) -> None:
    """Else hostd would replace the router after two minutes: that ends all connections, and helps nobody."""
    haproxy.settings = replace(settings, connections_max=300)
    await haproxy.apply(build([route("deaf", "deaf.test")], {"deaf": [deaf]}))
    with ExitStack() as stack:
        for number in range(500):
            sock = stack.enter_context(socket.socket())
            sock.bind((f"127.0.0.{66 + number % 20}", 0))
            with suppress(ConnectionError):
                sock.connect(("127.0.0.1", settings.http_port))
                sock.sendall(b"POST / HTTP/1.1\r\nHost: deaf.test\r\nContent-Length: 9\r\n\r\n1")
        for _ in range(3):
            async with asyncio.timeout(2):
                assert (await get(settings, "127.0.0.1", "/ping"))[0] == 200


@pytest.mark.usefixtures("deaf")
async def test_one_client_cannot_take_all_connections_by_http_2(haproxy: Haproxy, settings: Settings) -> None:
    """Fifty connections with a hundred requests each would need 5,000 to the app."""
    words = PREFACE + b"".join(h2_request(stream, END_HEADERS | END_STREAM) for stream in range(1, 200, 2))
    async with neighbour(settings) as visitor:
        clients = [
            await asyncio.open_connection("127.0.0.1", settings.http_port, local_addr=("127.0.0.66", 0))
            for _ in range(50)
        ]
        for _, writer in clients:
            writer.write(words)
        await visitor.is_served()
        assert 0 < await requests_to(haproxy, "deaf") <= settings.source_connections_max
        for _, writer in clients:
            writer.close()


async def test_an_old_process_ends_with_its_last_client(haproxy: Haproxy, settings: Settings, deaf: Instance) -> None:
    writer = await ask_deaf(settings, haproxy)
    await haproxy.apply(build([route("deaf", "deaf.test"), tcp(free_port())], {"deaf": [deaf]}))
    (old,) = haproxy._old
    assert old.returncode is None
    writer.close()
    await asyncio.wait_for(old.wait(), AS_BEFORE_S)


async def test_old_processes_do_not_pile_up_and_keep_their_connections(
    haproxy: Haproxy, settings: Settings, deaf: Instance, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The next reload waits for one of them; what needs none is changed meanwhile."""
    monkeypatch.setattr(haproxy_module, "OLD_PROCESSES_MAX", 2)
    routes = [route("deaf", "deaf.test")]
    writers = []
    for number in range(4):
        writers.append(await ask_deaf(settings, haproxy))
        routes.append(route("deaf", f"n{number}.test"))
        routes.append(tcp(free_port()))
        await haproxy.apply(build(routes, {"deaf": [deaf]}))
        assert (len(haproxy._old), haproxy.is_late) == (min(number + 1, 2), number >= 2)
        assert haproxy.serves(routes[-2])
        assert haproxy.serves(routes[-1]) == (number < 2)
    assert all(process.returncode is None for process in haproxy._old)
    writers[0].close()
    async with asyncio.timeout(AS_BEFORE_S):
        while haproxy.is_late:
            await asyncio.sleep(0.1)
            await haproxy.apply(build(routes, {"deaf": [deaf]}))
    assert all(map(haproxy.serves, routes))


async def test_the_routers_check_fails_when_either_port_is_not_served(haproxy: Haproxy, settings: Settings) -> None:
    await haproxy.apply(build([], {}))
    assert (await get(settings, "127.0.0.1", "/ping"))[0] == 200
    haproxy._ports._sockets[settings.https_port].shutdown(socket.SHUT_RDWR)
    assert (await get(settings, "127.0.0.1", "/ping"))[0] == 503


@pytest.mark.parametrize("domain", ["127.0.0.1", "*.0.0.1"])
async def test_no_app_answers_the_routers_check(haproxy: Haproxy, settings: Settings, domain: str) -> None:
    """An app that has the host's address as its domain would else decide whether the router is replaced."""
    async with backend("app") as app:
        await haproxy.apply(build([route("app", domain)], {"app": [app]}))
        assert (await get(settings, "127.0.0.1"))[1] == "app http"
        assert await get(settings, "127.0.0.1", "/ping") == (200, "")
