"""Check the health of a job's service ports and keep their discovery registrations up to date.

The first successful probe registers a port, and `failures_until_down` consecutive failures deregister it. A probe
either connects from the host to the job's address or executes a command in the job. Probes are frequent at first, so
that a job is up milliseconds after it starts listening. After that there is one every `interval_s`.

With the check kind `http-any`, a port comes up once it responds to a request, because many servers listen before they
have loaded the app. It then stays up while it accepts connections and does not hang, so that a busy app keeps receiving
traffic. A request every few seconds shows whether it still serves its visitors.

A job gives way only to a better one. An error or a refused host name counts as a failure if another instance of the
service answers the same request. This keeps a broken release from taking traffic from the previous one. If all
instances fail alike, as when their database is down, they stay up and report the problem.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import socket
import ssl
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import NamedTuple

import msgspec

from discovery import clock
from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.jobs.execs import ExecManager, ExecProcess
from hostd.jobs.visitor import JobVisitor
from hostd.node.registry import Registry
from hostd.types.health import HealthCheck
from hostd.types.jobs import ExecSpec
from hostd.types.network import RoutedUrl

log = logging.getLogger(__name__)

PROBE_DELAY_MIN_S = 0.005
_REFUSED_BACKOFF_FRACTION = 0.05
"""The delay after a refused connection, as a fraction of the time waited so far."""
_FIRST_REPORT_DELAY_S = 8.0
"""The delay before a failing port is reported in the job's log. A deployment may fail before `start_timeout_s`."""
_KILL_TIMEOUT_S = 5.0
_READ_BYTES = 65536
_OUTPUT_TAIL_BYTES = 500
_RETRY_DELAY_S = 0.05
_REASON_REFUSED = "the connection was refused"
_REASON_NO_RESPONSE = "the connection was closed without a response"
_MISSING_PROGRAM_STATUS = 127
_MISSING_PROGRAM = re.compile(r"\S*sh: .*: (?:command )?not found$")
"""A check such as `curl URL || exit 1` hides status 127, which leaves only the shell's message."""
_REGRESSION_GRACE_S = 5.0
"""The grace period in which a new job may fail a request that another instance of its service answers."""
_PROBED_PEERS_MAX = 3
VISIT_INTERVAL_S = 10.0
SLOW_RESPONSE_S = 15.0
"""After this long without a response, the job is reported as failing its visitors. It keeps its traffic."""
HUNG_AFTER_S = 60.0
"""Until then, a job that does not respond may be busy with a long request. Nothing but time tells the two apart."""
_MISSING_PATH = "/.well-known/hostd-health-check"


class ProbeVerdict(NamedTuple):
    """The result of a probe. `problem` is empty if the job works. A tolerated problem does not withdraw traffic."""

    problem: str = ""
    is_tolerated: bool = False
    is_regression: bool = False
    """Whether another instance does better, and waiting is unlikely to help."""
    server_error_status: int = 0
    """The status from 500 to 599 with which the job has answered a check of the kind `http-any`."""
    lacks_program: bool = False
    """Whether the check's command was not found."""

    @property
    def is_failure(self) -> bool:
        return bool(self.problem) and not self.is_tolerated


async def probe(host: str, port: int, check: HealthCheck) -> str:
    """Probe a port once. Return the reason for the failure, or an empty string if the port is healthy."""
    return (await _probe_port(host, port, check)).problem


async def answers_http(host: str, port: int, timeout_s: float) -> bool:
    """Return whether a port answers a request with HTTP/1, whatever the status. This reads only the first bytes."""
    with contextlib.suppress(OSError, asyncio.IncompleteReadError):
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port)
            with contextlib.closing(writer):
                writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\nUser-Agent: hostd\r\nConnection: close\r\n\r\n")
                return await reader.readexactly(len(b"HTTP/1.")) == b"HTTP/1."
    return False


async def _probe_port(host: str, port: int, check: HealthCheck) -> ProbeVerdict:
    timeout_s = check.effective_start_timeout_s if check.kind == "http-any" else check.timeout_s
    try:
        if check.kind in ("http", "https", "http-any"):
            async with asyncio.timeout(timeout_s):
                return await _probe_http(host, port, check)
        if check.kind == "tcp" and not check.is_passive:
            await _probe_tcp((host, port), timeout_s)
        return ProbeVerdict()
    except OSError as error:
        return ProbeVerdict(_describe(error, timeout_s))
    except ValueError:  # The status line or its number is too long.
        return ProbeVerdict("the response is not HTTP")


def _describe(error: OSError, timeout_s: float) -> str:
    if isinstance(error, TimeoutError):
        return f"no response in {timeout_s:g} s"
    return _REASON_REFUSED if isinstance(error, ConnectionRefusedError) else str(error) or type(error).__name__


async def _probe_tcp(address: tuple[str, int], timeout_s: float) -> None:
    """Check that an IPv4 address accepts a connection. Raises `OSError`.

    The handshake is completed, so that the probes themselves fill the accept queue of a hung job and then time out.

    A handshake within one host normally completes during the first connect(2), and a second call reports its result.
    Waiting in the event loop would cost more than the connection.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as connection:
        connection.connect_ex(address)
        try:
            connection.connect(address)
        except BlockingIOError:
            async with asyncio.timeout(timeout_s):
                await asyncio.get_running_loop().sock_connect(connection, address)


def is_stopped_process(pid: int) -> bool:
    """Return whether a signal has stopped a process, which is state `T` in proc_pid_stat(5)."""
    with contextlib.suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].startswith(b" T")
    return False


@cache
def _unverified_tls_context() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def _probe_http(host: str, port: int, check: HealthCheck) -> ProbeVerdict:
    """Send an HTTP request on a new connection.

    The method is GET, because some WebSocket servers close the connection on HEAD. The kind `http-any` also accepts
    other protocols, since an HTTP/2 server sends its preface first. It reads the response to the end, because many
    servers log an error when a client disconnects early.
    """
    reader, writer = await asyncio.open_connection(
        host, port, ssl=_unverified_tls_context() if check.kind == "https" else None
    )
    try:
        host_header = check.host or ("localhost" if check.kind == "http-any" else f"{host}:{port}")
        request = f"GET {check.path} HTTP/1.1\r\nHost: {host_header}\r\nUser-Agent: hostd\r\nConnection: close\r\n\r\n"
        writer.write(request.encode())
        if check.kind in ("http", "https"):
            status_line = (await reader.readline()).split(maxsplit=2)
            if len(status_line) < 2 or not status_line[0].startswith(b"HTTP/") or not status_line[1].isdigit():
                return ProbeVerdict("the response is not HTTP" if status_line else _REASON_NO_RESPONSE)
            status = int(status_line[1])
            is_healthy = status == check.status if check.status else status < 400
            return ProbeVerdict("" if is_healthy else f"GET {check.path} returned {status}")
        response = await reader.read(_READ_BYTES)
        if not response:
            return ProbeVerdict(_REASON_NO_RESPONSE)
        if b"HTTP/".startswith(response[:5]) and b"\n" not in response:  # The status line can arrive in pieces.
            response += await reader.readline()
        if match := re.match(rb"HTTP/1\.[01] (5\d\d)\b", response):
            status = int(match[1])
            return ProbeVerdict(f"the job responds with status {status}", server_error_status=status)
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(check.timeout_s):
                while await reader.read(_READ_BYTES):
                    pass
        return ProbeVerdict()
    finally:
        writer.close()


def command_verdict(status: int | None, last_line: str) -> ProbeVerdict:
    """Judge a check's command by its exit status and the last line of its output."""
    if status == 0:
        return ProbeVerdict()
    problem = f"exit status {'unknown' if status is None else status}" + (last_line and f": {last_line}")
    return ProbeVerdict(
        problem, lacks_program=status == _MISSING_PROGRAM_STATUS or bool(_MISSING_PROGRAM.match(last_line))
    )


class ExecProbe:
    """Probe a job by executing a command in it.

    The job is healthy if the command exits 0 before the timeout. A command that hangs is killed before the next probe.
    """

    def __init__(self, execs: ExecManager, job_id: str) -> None:
        self._execs = execs
        self._job_id = job_id
        self._last_exec: ExecProcess | None = None

    async def __call__(self, check: HealthCheck) -> ProbeVerdict:
        """Probe once."""
        if self._last_exec is not None and not self._last_exec.ended.is_set():
            return ProbeVerdict("the previous command was killed but has not exited")
        try:
            self._last_exec = await self._execs.start(self._job_id, ExecSpec(args=check.command))
        except ServiceError as error:
            if error.detail.get("exit_code") == _MISSING_PROGRAM_STATUS:
                return command_verdict(_MISSING_PROGRAM_STATUS, error.message)
            return ProbeVerdict(error.message)
        try:
            async with asyncio.timeout(check.timeout_s):
                output = await self._last_output_line(self._last_exec)
        except TimeoutError:
            self._last_exec.terminate(is_graceful=False)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_KILL_TIMEOUT_S):
                    await self._last_exec.ended.wait()
            return ProbeVerdict(f"the command was killed after {check.timeout_s:g} s")
        finally:
            self._last_exec.terminate(is_graceful=False)
        return command_verdict(self._last_exec.status, output)

    async def _last_output_line(self, process: ExecProcess) -> str:
        """Wait for the process to exit and return its last non-empty line of output."""
        tail = b""
        async for _, data in process.subscriber:
            tail = (tail + data)[-_OUTPUT_TAIL_BYTES:]
        await process.ended.wait()
        lines = tail.decode("utf-8", "replace").split("\n")
        return next((line.strip() for line in reversed(lines) if line.strip()), "")


@dataclass(frozen=True, kw_only=True)
class HealthChecker:
    """Monitors one service port of one job. `is_up` and `has_been_up` are the port's initial state."""

    host: str
    port: int
    check: HealthCheck
    instance: Instance
    registry: Registry
    on_change: Callable[[bool, str], None]
    urls: Sequence[RoutedUrl] = ()
    is_up: bool = False
    has_been_up: bool = False
    is_listening: Callable[[], bool] = lambda: True
    is_suspended: Callable[[], bool] = lambda: False
    """Whether a signal has stopped one of the job's processes."""
    on_timeout: Callable[[str], None] = lambda _: None
    exec_probe: Callable[[HealthCheck], Awaitable[ProbeVerdict]] | None = None
    was_paused: Callable[[float], bool] = lambda _: False
    """Whether a snapshot or a stall of the node has paused the job after a time on the monotonic clock."""

    async def run(self) -> None:
        """Monitor the port until cancelled.

        `on_change(is_up, problem)` is called after discovery is updated, and repeatedly while the port is up. A port
        that is up has a problem if it fails its visitors.
        """
        if self.check.kind == "none":
            await self.registry.register(self.instance)
            self.on_change(True, "")
            return
        if not self.is_up:
            await self._wait_until_up(has_been_up=self.has_been_up)
        # An overloaded job passes a probe now and then. Uptime therefore offsets downtime instead of resetting it.
        downtime_s = 0.0
        while True:
            uptime_s = await self._wait_until_down()
            downtime_s = max(0.0, downtime_s - uptime_s)
            downtime_s += await self._wait_until_up(earlier_downtime_s=downtime_s)

    # Probes

    @cached_property
    def _visitor(self) -> JobVisitor:
        return JobVisitor(self.host, self.port, self.urls)

    @cached_property
    def _path_visitor(self) -> JobVisitor:
        own_urls = [RoutedUrl(service="", url=f"https://{self.check.host}")] if self.check.host else self.urls
        return JobVisitor(self.host, self.port, own_urls, path=self.check.path)

    async def _probe(self, check: HealthCheck, *, is_new: bool = False) -> ProbeVerdict:
        """Probe until the job passes, or fails without having been paused."""
        while True:
            started_s = clock.monotonic_s()
            try:
                verdict = await self._probe_once(check, is_new=is_new)
            except Exception as error:  # one job's check must not end hostd
                log.exception("failed to probe %s", self.instance.id)
                verdict = ProbeVerdict(f"the check failed with {error!r}")
            if not verdict.problem or not self.was_paused(started_s):
                return verdict
            await asyncio.sleep(check.interval_s)

    async def _probe_once(self, check: HealthCheck, *, is_new: bool) -> ProbeVerdict:
        """Probe once. On a shared port another job could respond, so first check that this job listens."""
        if not self.is_listening():
            return ProbeVerdict("the job is not listening")
        if check.requires_connection and (problem := await probe(self.host, self.port, HealthCheck())):
            return ProbeVerdict(problem)
        if check.kind == "http-any":
            return await (self._probe_urls(check, is_new=is_new) if self.urls else self._probe_unrouted(check))
        if check.kind == "command" and self.exec_probe is not None:
            verdict = await self.exec_probe(check)
        elif check.kind == "http" and self.urls:
            verdict = ProbeVerdict(await self._probe_path())
        else:
            verdict = ProbeVerdict(await probe(self.host, self.port, check))
        if not verdict.problem and is_new and self.urls and check.kind in ("http", "command") and await self._peers():
            verdict = await self._probe_urls(check, is_new=True)  # The check may pass while all pages fail.
            return ProbeVerdict() if verdict.is_tolerated else verdict
        return verdict

    async def _peers(self) -> list[Instance]:
        instances = await self.registry.instances(self.instance.service)
        return [peer for peer in instances if peer.id != self.instance.id][:_PROBED_PEERS_MAX]

    async def _probe_unrouted(self, check: HealthCheck) -> ProbeVerdict:
        verdict = await _probe_port(self.host, self.port, check)
        if not verdict.server_error_status:
            return verdict
        probes = (probe(peer.host, peer.port, check) for peer in await self._peers())
        if "" not in await asyncio.gather(*probes, return_exceptions=True):
            return ProbeVerdict()  # The error may be a refusal of the name `localhost`.
        return ProbeVerdict(verdict.problem, is_regression=verdict.server_error_status == 500)

    async def _probe_urls(self, check: HealthCheck, *, is_new: bool) -> ProbeVerdict:
        """Visit the job, and compare its failures with the other instances. A new job is visited under all names."""
        timeout_s = check.effective_start_timeout_s
        try:
            if not is_new and await self._visitor.revisit(timeout_s):
                return ProbeVerdict()
            visits = await self._visitor.visit_all(timeout_s)
        except OSError as error:
            return ProbeVerdict(_describe(error, timeout_s), is_tolerated=check.kind != "http-any")
        best = self._visitor.choose(visits)
        peers = await self._peers() if any(seen.is_error or seen.is_refusal for seen in visits.values()) else []
        if url := await self._visitor.find_regression(visits, peers, timeout_s if is_new else check.timeout_s):
            is_starting = visits[url].status in (0, 502, 503, 504)
            return ProbeVerdict(f"{url.url} {visits[url].outcome}", is_regression=not is_starting)
        if not best.status and check.kind == "http-any":  # The job may use another protocol.
            return await self._probe_unrouted(check)
        return ProbeVerdict(f"GET {best.path} {best.outcome}" if best.is_error else "", is_tolerated=True)

    async def _probe_path(self) -> str:
        """Run an `http` check as a visitor. An app may also hide its path from visitors, and answer it directly."""
        check, visitor = self.check, self._path_visitor
        try:
            seen = await visitor.revisit(check.timeout_s) or visitor.choose(await visitor.visit_all(check.timeout_s))
        except OSError as error:
            return _describe(error, check.timeout_s)
        is_redirected = seen.path != check.path.partition("?")[0]
        is_success = not seen.is_error and (seen.status < 400 or is_redirected)  # A login page may answer 401.
        if seen.status == check.status or (is_success and not check.status):
            return ""
        direct_check = msgspec.structs.replace(check, status=check.status or 200)
        if seen.status < 500 and not await probe(self.host, self.port, direct_check):
            return ""
        return f"GET {check.path} {seen.outcome}"

    # States

    async def _wait_until_up(self, *, has_been_up: bool = True, earlier_downtime_s: float = 0) -> float:
        """Return how long the port took to pass a probe, without the time that discovery took to register it."""
        started_at_s = clock.monotonic_s()
        next_report_s, has_reported_timeout, regression_since_s = _FIRST_REPORT_DELAY_S, False, 0.0
        while (verdict := await self._probe(self.check, is_new=not has_been_up)).is_failure:
            problem, now_s = verdict.problem, clock.monotonic_s()
            waited_s = now_s - started_at_s
            if verdict.is_regression:
                regression_since_s = regression_since_s or now_s
                if now_s - regression_since_s > _REGRESSION_GRACE_S and not has_been_up:
                    regression_since_s = now_s
                    self.on_change(False, f"{problem}, unlike other instances of {self.instance.service}")
                    self.on_timeout("start-timeout")
            # A job that already accepts connections will not install the check's program any more.
            lacks_program = self.check.requires_connection and verdict.lacks_program
            if lacks_program and not has_been_up and waited_s > _FIRST_REPORT_DELAY_S:
                self.on_change(False, f"not up: {problem}")
                self.on_timeout("start-timeout")
            if waited_s > self.check.effective_start_timeout_s and not has_reported_timeout:
                has_reported_timeout = True
                self.on_change(False, f"not up after {self.check.effective_start_timeout_s:g} s: {problem}")
                if self.check.kills_on_start_timeout and not has_been_up:
                    self.on_timeout("start-timeout")
            elif waited_s > next_report_s and not has_reported_timeout:
                next_report_s = 3 * waited_s
                self.on_change(False, f"not up yet after {waited_s:.0f} s: {problem}")
            if 0 < self.check.down_timeout_s < earlier_downtime_s + waited_s:
                self.on_timeout("down-timeout")
            # A refused connection costs the job nothing. Requests and commands do, and they fill its log.
            delay_s = (
                waited_s * _REFUSED_BACKOFF_FRACTION if problem == _REASON_REFUSED else _RETRY_DELAY_S + waited_s / 3
            )
            await asyncio.sleep(max(PROBE_DELAY_MIN_S, min(delay_s, self.check.interval_s)))
        downtime_s = clock.monotonic_s() - started_at_s
        await self.registry.register(self.instance)
        self.on_change(True, verdict.problem)
        return downtime_s

    async def _wait_until_down(self) -> float:
        """Return the uptime, without the probes that ended it."""
        started_at_s = clock.monotonic_s()
        async with asyncio.TaskGroup() as group:
            monitors = [group.create_task(self._poll_until_down())]
            if self.check.kind == "http-any":
                monitors.append(group.create_task(self._visit_until_down()))
            done, _ = await asyncio.wait(monitors, return_when=asyncio.FIRST_COMPLETED)
            for monitor in monitors:
                monitor.cancel()
        problem, failing_since_s = done.pop().result()
        await self.registry.deregister(self.instance.service, self.instance.id)
        self.on_change(False, problem)
        return failing_since_s - started_at_s

    async def _poll_until_down(self) -> tuple[str, float]:
        """Return the problem, and the time of the last passed probe."""
        check = msgspec.structs.replace(self.check, kind="tcp") if self.check.kind == "http-any" else self.check
        failure_count, passed_s = 0, clock.monotonic_s()
        while failure_count < self.check.failures_until_down:
            # Passing TCP checks share one wake-up. Requests and commands stay spread out, because they load the jobs.
            is_batched = check.kind == "tcp" and not failure_count
            await asyncio.sleep(clock.until_tick_s(check.interval_s) if is_batched else check.interval_s)
            problem = (await self._probe(check)).problem
            failure_count, passed_s = (failure_count + 1, passed_s) if problem else (0, clock.monotonic_s())
        return problem, passed_s

    async def _visit_until_down(self) -> tuple[str, float]:
        """Like `_poll_until_down`, for a job that hangs, or fails requests that another instance answers."""
        failure_count, passed_s = 0, clock.monotonic_s()
        while True:
            is_confirming = 0 < failure_count < self.check.failures_until_down
            await asyncio.sleep(self.check.interval_s if is_confirming else VISIT_INTERVAL_S)
            if (not self.urls or self._visitor.is_refused) and not (failure_count or self.is_suspended()):
                passed_s = clock.monotonic_s()
                continue  # Django would send its admins a mail about each request.
            verdict, is_hung = await self._visit_patiently()
            failure_count, passed_s = (failure_count + 1, passed_s) if verdict.problem else (0, clock.monotonic_s())
            is_confirmed = failure_count >= self.check.failures_until_down
            if is_hung or (is_confirmed and verdict.is_failure):
                return verdict.problem, passed_s
            if is_confirmed or not verdict.problem or clock.monotonic_s() - passed_s > SLOW_RESPONSE_S:
                self.on_change(True, verdict.problem)

    async def _visit_patiently(self) -> tuple[ProbeVerdict, bool]:
        """Return the verdict on one request, and whether the job hangs. A busy server answers its queue eventually."""
        started_s = clock.monotonic_s()
        check = msgspec.structs.replace(self.check, start_timeout_s=2 * HUNG_AFTER_S)
        async with asyncio.TaskGroup() as group:
            request = group.create_task(self._probe(check))
            while not (await asyncio.wait([request], timeout=SLOW_RESPONSE_S / 3))[0]:
                waited_s = clock.monotonic_s() - started_s
                if self.was_paused(started_s):
                    started_s = clock.monotonic_s()
                elif self.is_suspended():
                    request.cancel()
                    return ProbeVerdict("the job does not respond, and a signal has stopped it"), True
                elif waited_s >= HUNG_AFTER_S - SLOW_RESPONSE_S:
                    # Only this page may be blocked, for example by a lock in the database.
                    other = HealthCheck(kind="http-any", path=_MISSING_PATH, start_timeout_s=SLOW_RESPONSE_S)
                    answer = await _probe_port(self.host, self.port, other)
                    if not request.done():
                        request.cancel()
                        is_hung = bool(answer.problem) and not answer.server_error_status
                        return ProbeVerdict(f"no response in {HUNG_AFTER_S:g} s", is_tolerated=True), is_hung
                elif waited_s >= SLOW_RESPONSE_S:
                    self.on_change(True, f"no response in {SLOW_RESPONSE_S:g} s")
        return request.result(), False
