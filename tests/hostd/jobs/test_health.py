"""Health probes and the registration of ports, tested with real connections."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, closing, suppress
from typing import Any

import pytest
from starlette.requests import Request
from starlette.responses import Response

from discovery.types import Instance
from hostd.jobs import health
from hostd.jobs.health import HealthChecker, ProbeVerdict, command_verdict, probe
from hostd.node.registry import Registry
from hostd.types.health import HealthCheck
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until
from tests.support.web import serving

FAST_CHECK = HealthCheck(interval_s=0.1, timeout_s=0.5, start_timeout_s=0.2)


class InMemoryRegistry(Registry):
    """An in-memory registry."""

    def __init__(self) -> None:
        self.registered_ids: set[str] = set()
        self.service_instances: tuple[Instance, ...] = ()

    def register_nowait(self, instance: Instance) -> None:
        self.registered_ids.add(instance.id)

    async def register(self, instance: Instance) -> None:
        self.registered_ids.add(instance.id)

    async def deregister(self, service: str, instance_id: str, *, timeout_s: float | None = None) -> None:
        self.registered_ids.discard(instance_id)

    async def instances(self, service: str) -> tuple[Instance, ...]:
        return self.service_instances


@asynccontextmanager
async def health_server(port: int = 0, status: Callable[[], int] = lambda: 200) -> AsyncIterator[int]:
    async def handle(request: Request) -> Response:
        return Response(status_code=status() if request.url.path == "/health" else 404)

    async with serving(handle, port) as bound_port:
        yield bound_port


@pytest.mark.parametrize(("status", "is_healthy"), [(200, True), (204, True), (302, True), (404, False), (500, False)])
async def test_http_check_requires_a_status_below_400(status: int, is_healthy: bool) -> None:
    async with health_server(status=lambda: status) as port:
        problem = await probe("127.0.0.1", port, HealthCheck(kind="http", path="/health"))
    assert (problem == "") is is_healthy
    assert is_healthy or str(status) in problem


async def test_closed_port_fails_with_a_reason() -> None:
    async with health_server() as port:
        assert await probe("127.0.0.1", port, FAST_CHECK) == ""
    assert await probe("127.0.0.1", port, FAST_CHECK) != ""


async def test_tcp_probes_fail_once_they_have_filled_the_accept_queue() -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=0) as server:
        host, port = server.getsockname()
        assert [await probe(host, port, FAST_CHECK) for _ in range(2)] == ["", "no response in 0.5 s"]


async def test_unresponsive_server_fails_after_the_timeout() -> None:
    async with raw_server(None) as port:
        check = HealthCheck(kind="http", timeout_s=0.2)
        assert await probe("127.0.0.1", port, check) == "no response in 0.2 s"


@asynccontextmanager
async def raw_server(response: bytes | None) -> AsyncIterator[int]:
    """Send `response` to each GET request. With `None`, keep the connection open without responding."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            line = await reader.readline()
            if response is None:
                await reader.read()
            elif line.startswith(b"GET "):
                writer.write(response)

    async with await asyncio.start_server(handle, "127.0.0.1", 0) as tcp_server:
        yield tcp_server.sockets[0].getsockname()[1]


HTTP2_SETTINGS = bytes.fromhex("000000040000000000")


@pytest.mark.timing
@pytest.mark.parametrize(
    ("response", "problem"),
    [
        (b"HTTP/1.1 500 Internal Server Error\r\n\r\n", "the job responds with status 500"),
        (b"HTTP/1.1 502 Bad Gateway\r\n\r\n", "the job responds with status 502"),
        (b"HTTP/1.1 404 Not Found\r\n\r\n", ""),
        (HTTP2_SETTINGS, ""),
        (b"", "the connection was closed without a response"),
        (None, "no response in 0.2 s"),
    ],
)
async def test_http_any_check_requires_a_response_in_any_protocol(response: bytes | None, problem: str) -> None:
    async with raw_server(response) as port:
        assert await probe("127.0.0.1", port, HealthCheck(kind="http-any", start_timeout_s=0.2)) == problem


@pytest.mark.parametrize(("peer_status", "is_accepted"), [("200 OK", False), ("500 Error", True), ("", True)])
async def test_status_500_is_accepted_only_if_no_other_instance_is_healthy(
    peer_status: str, is_accepted: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(health, "_REGRESSION_GRACE_S", 0.2)
    problems: list[str] = []
    registry, outcomes = InMemoryRegistry(), asyncio.Queue[str]()
    async with (
        raw_server(b"HTTP/1.1 500 Error\r\n\r\n") as port,
        raw_server(f"HTTP/1.1 {peer_status}\r\n\r\n".encode()) as peer_port,
    ):
        new_instance = Instance(id="new", service="s", host="127.0.0.1", port=port)
        old_instance = Instance(id="old", service="s", host="127.0.0.1", port=peer_port)
        registry.service_instances = (new_instance, old_instance) if peer_status else (new_instance,)
        checker = HealthChecker(
            host="127.0.0.1",
            port=port,
            check=HealthCheck(kind="http-any"),
            instance=new_instance,
            registry=registry,
            on_change=lambda is_up, problem: outcomes.put_nowait("up") if is_up else problems.append(problem),
            on_timeout=outcomes.put_nowait,
        )
        async with asyncio.timeout(15 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
            checker_task = group.create_task(checker.run())
            assert await outcomes.get() == ("up" if is_accepted else "start-timeout")
            assert registry.registered_ids == ({"new"} if is_accepted else set())
            assert any("status 500, unlike other instances of s" in text for text in problems) != is_accepted
            checker_task.cancel()


@pytest.mark.timing
async def test_busy_job_stays_up_after_its_first_response() -> None:
    registry, changes = InMemoryRegistry(), asyncio.Queue[bool]()
    check = HealthCheck(kind="http-any", interval_s=0.1, timeout_s=0.5, start_timeout_s=0.5, failures_until_down=1)
    connection_count = 0
    is_busy = False

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal connection_count
        connection_count += 1
        if not is_busy:
            writer.write(await reader.readline())
        writer.close()

    tcp_server = await asyncio.start_server(handle, "127.0.0.1", 0)
    port = tcp_server.sockets[0].getsockname()[1]
    checker = HealthChecker(
        host="127.0.0.1",
        port=port,
        check=check,
        instance=Instance(id="h-1", service="s", host="127.0.0.1", port=port),
        registry=registry,
        on_change=lambda is_up, _: changes.put_nowait(is_up),
    )
    async with asyncio.timeout(15 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
        checker_task = group.create_task(checker.run())
        assert await changes.get()
        is_busy, initial_count = True, connection_count
        await async_wait_until("five more probes have connected", lambda: connection_count >= initial_count + 5)
        assert changes.empty()
        assert registry.registered_ids == {"h-1"}
        checker_task.cancel()
    tcp_server.close()


@pytest.mark.parametrize("is_listening", [lambda: True, lambda: 1 / 0], ids=["closed port", "unexpected exception"])
async def test_down_timeout_is_reported(is_listening: Callable[[], bool]) -> None:
    timeouts: asyncio.Queue[str] = asyncio.Queue()
    async with health_server() as port:
        pass
    check = HealthCheck(interval_s=0.1, timeout_s=0.5, failures_until_down=1, down_timeout_s=0.5)
    checker = HealthChecker(
        host="127.0.0.1",
        port=port,
        check=check,
        instance=Instance(id="h-1", service="s", host="127.0.0.1", port=port),
        registry=InMemoryRegistry(),
        on_change=lambda *_: None,
        is_up=True,
        is_listening=is_listening,
        on_timeout=timeouts.put_nowait,
    )
    async with asyncio.timeout(15 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
        checker_task = group.create_task(checker.run())
        assert await timeouts.get() == "down-timeout"
        checker_task.cancel()


@pytest.mark.timing
async def test_port_is_registered_and_deregistered_as_its_health_changes() -> None:
    registry = InMemoryRegistry()
    changes: asyncio.Queue[tuple[bool, str]] = asyncio.Queue()
    async with health_server() as port:
        pass  # only to find a free port
    checker = HealthChecker(
        host="127.0.0.1",
        port=port,
        check=FAST_CHECK,
        instance=Instance(id="h-1", service="s", host="127.0.0.1", port=port),
        registry=registry,
        on_change=lambda is_up, reason: changes.put_nowait((is_up, reason)),
    )
    async with asyncio.timeout(15 * TIMEOUT_MULTIPLIER), asyncio.TaskGroup() as group:
        checker_task = group.create_task(checker.run())
        is_up, reason = await changes.get()
        assert not is_up
        assert "not up after 0.2 s" in reason
        for _ in range(2):
            async with health_server(port):
                assert await changes.get() == (True, "")
                assert registry.registered_ids == {"h-1"}
            is_up, reason = await changes.get()
            assert not is_up
            assert reason
            assert registry.registered_ids == set()
        checker_task.cancel()


async def test_port_without_a_check_is_registered_immediately() -> None:
    registry = InMemoryRegistry()
    changes: list[bool] = []
    checker = HealthChecker(
        host="127.0.0.1",
        port=9,
        check=HealthCheck(kind="none"),
        instance=Instance(id="h-9", service="s", host="127.0.0.1", port=9),
        registry=registry,
        on_change=lambda is_up, _: changes.append(is_up),
    )
    await checker.run()
    assert (registry.registered_ids, changes) == ({"h-9"}, [True])


@pytest.mark.parametrize(("status", "problem"), [(401, ""), (200, "GET /health returned 200")])
async def test_http_check_can_require_an_exact_status(status: int, problem: str) -> None:
    async with health_server(status=lambda: status) as port:
        assert await probe("127.0.0.1", port, HealthCheck(kind="http", path="/health", status=401)) == problem


async def test_http_check_sends_the_configured_host_header() -> None:
    async def handle(request: Request) -> Response:
        return Response(status_code=200 if request.headers["host"] == "shop.example" else 400)

    async with serving(handle, 0) as port:
        assert await probe("127.0.0.1", port, HealthCheck(kind="http")) == "GET / returned 400"
        assert await probe("127.0.0.1", port, HealthCheck(kind="http", host="shop.example")) == ""


@pytest.mark.parametrize("digit_count", [5_000, 100_000])
async def test_oversized_status_line_fails_the_probe(digit_count: int) -> None:
    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(b"HTTP/1.1 " + b"2" * digit_count + b"\r\n")

    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert await probe("127.0.0.1", port, HealthCheck(kind="http", timeout_s=30)) == "the response is not HTTP"


@pytest.mark.parametrize("offset", [1, 9, 11])
async def test_server_error_is_recognized_in_a_split_status_line(offset: int) -> None:
    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response[:offset])
            await asyncio.sleep(0.05)
            writer.write(response[offset:])

    response = b"HTTP/1.1 500 Error\r\n\r\n"
    async with await asyncio.start_server(handle, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        assert "status 500" in await probe("127.0.0.1", port, HealthCheck(kind="http-any"))


BAD = ProbeVerdict("bad")


def health_timeline(
    states: str, *, is_up: bool = False, failure: ProbeVerdict = BAD, **check: Any
) -> list[tuple[int, str]]:
    """Return what a checker reports, and in which second. `states` has a `+` (healthy) or `-` for each second."""
    timeline: list[tuple[int, str]] = []

    async def run() -> None:
        loop = asyncio.get_running_loop()
        started_s = loop.time()

        def second() -> int:
            return int(loop.time() - started_s)

        async def run_command(_: HealthCheck) -> ProbeVerdict:
            return ProbeVerdict() if states[second()] == "+" else failure

        checker = HealthChecker(
            host="127.0.0.1",
            port=9,
            check=HealthCheck(kind="command", interval_s=1, **check),
            instance=Instance(id="h-9", service="s", host="127.0.0.1", port=9),
            registry=InMemoryRegistry(),
            on_change=lambda is_up, reason: timeline.append((second(), "up" if is_up else reason)),
            on_timeout=lambda reason: timeline.append((second(), reason)),
            is_up=is_up,
            exec_probe=run_command,
        )
        with suppress(TimeoutError):
            await asyncio.wait_for(checker.run(), len(states) - 0.01)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(run())
    return timeline


@pytest.mark.parametrize("failure", [command_verdict(127, ""), command_verdict(1, "/bin/sh: 1: curl: not found")])
def test_missing_check_program_ends_a_new_job_that_listens(
    monkeypatch: pytest.MonkeyPatch, failure: ProbeVerdict
) -> None:
    async def accept(*_: object) -> str:
        return ""

    monkeypatch.setattr("hostd.jobs.health.probe", accept)
    for requires_connection in (True, False):
        timeline = health_timeline("-" * 12, failure=failure, requires_connection=requires_connection)
        assert ("start-timeout" in [report for _, report in timeline]) == requires_connection


def test_only_consecutive_failures_take_a_port_down() -> None:
    assert health_timeline("+--+--+---+") == [(0, "up"), (9, "bad"), (10, "up")]
    assert health_timeline("---+", is_up=True) == []
    assert health_timeline("+-----", is_up=True, down_timeout_s=2)[:2] == [(3, "bad"), (5, "down-timeout")]


@pytest.mark.parametrize(("healthy_s", "is_killed"), [(2, True), (60, False)])
def test_occasional_passing_probe_does_not_prevent_the_down_timeout(healthy_s: int, is_killed: bool) -> None:
    reports = [report for _, report in health_timeline(("+" * healthy_s + "-" * 50) * 6, down_timeout_s=120)]
    assert (reports.count("up"), "down-timeout" in reports) == (6, is_killed)


def test_start_timeout_is_reported_once_and_kills_only_a_job_that_was_never_up() -> None:
    message, failures = "not up after 4 s: bad", "-" * 30
    assert health_timeline(failures, start_timeout_s=4) == [(4, message)]
    assert health_timeline(failures, start_timeout_s=4, kills_on_start_timeout=True) == [
        (4, message),
        (4, "start-timeout"),
    ]
    assert health_timeline("+" + failures, start_timeout_s=4, kills_on_start_timeout=True) == [
        (0, "up"),
        (3, "bad"),
        (7, message),
    ]


def test_slow_start_is_reported_at_growing_intervals() -> None:
    (first_s, message), (second_s, _) = health_timeline("-" * 60, start_timeout_s=100)
    assert message.startswith("not up yet after")
    assert first_s == 8
    assert second_s >= 24


@pytest.mark.parametrize(
    ("response", "problem"),
    [
        (b"HTTP/1.1 399\r\n", ""),
        (b"HTTP/1.1\r\n", "the response is not HTTP"),
        (b"RTSP/1.0 200 OK\r\n", "the response is not HTTP"),
        (b"HTTP/1.1 -1 OK\r\n", "the response is not HTTP"),
        (b"", "the connection was closed without a response"),
    ],
)
async def test_http_check_requires_a_valid_status_line(response: bytes, problem: str) -> None:
    async with raw_server(response) as port:
        assert await probe("127.0.0.1", port, HealthCheck(kind="http", timeout_s=200)) == problem
