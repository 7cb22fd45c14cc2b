"""Check the health of a job's service ports and keep their discovery registrations up to date.

The first successful probe registers a port, and `failures_until_down` consecutive failures deregister it. A probe
either connects from the host to the job's address or executes a command in the job. Probes are frequent at first, so
that a job is up milliseconds after it starts listening. After that there is one every `interval_s`.

With the check kind `answer`, a port comes up once it responds to a request, because many servers listen before they
have loaded the app. It then stays up as long as it accepts connections, so that a busy app keeps receiving traffic.
Status 500 counts as a failure only if another instance of the service passes the check. This keeps a broken release
from taking traffic from the previous one.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import cache

import msgspec

from discovery.types import Instance
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.jobs.execs import Exec, Execs
from hostd.node.registry import Registry
from hostd.types import ExecSpec, HealthCheck

log = logging.getLogger(__name__)

FIRST_S = 0.005
_PAUSE_SHARE = 0.05
"""The delay after a refused connection, as a fraction of the time waited so far."""
_REPORT_S = 8.0
"""When a failing port is first reported in the job's log. A deployment may give up before `start_timeout_s`."""
_KILLED_S = 5.0
_ANSWER_BYTES = 65536
_WORDS_BYTES_MAX = 500
_ASK_AGAIN_S = 0.05
_REFUSED = "the connection was refused"
_SILENT = "the connection was closed without a response"
_FAULTY = "the job responds with status 500"
_FAULTY_S = 5.0
"""How long a new job may respond with status 500 while other instances of its service are healthy."""
_OTHERS_MAX = 3


async def probe(host: str, port: int, check: HealthCheck) -> str:
    """Probe a port once. Return the reason for the failure, or an empty string if the port is healthy."""
    timeout_s = check.start_timeout_s if check.kind == "answer" else check.timeout_s
    try:
        async with asyncio.timeout(timeout_s):
            if check.kind in ("http", "https", "answer"):
                return await _ask(host, port, check)
            if check.kind == "tcp":
                _, writer = await asyncio.open_connection(host, port)
                writer.close()
            return ""
    except TimeoutError:
        return f"no response in {timeout_s:g} s"
    except ConnectionRefusedError:
        return _REFUSED
    except OSError as error:
        return str(error) or type(error).__name__


@cache
def _any_tls() -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context


async def _ask(host: str, port: int, check: HealthCheck) -> str:
    """Send an HTTP request on a new connection. Return the reason for the failure, or an empty string.

    The method is GET, because some WebSocket servers close the connection on HEAD. The kind `answer` also accepts other
    protocols, since an HTTP/2 server sends its preface first. It reads the response to the end, because many servers
    log an error when a client disconnects early.
    """
    reader, writer = await asyncio.open_connection(host, port, ssl=_any_tls() if check.kind == "https" else None)
    try:
        name = check.host or ("localhost" if check.kind == "answer" else f"{host}:{port}")
        request = f"GET {check.path} HTTP/1.1\r\nHost: {name}\r\nUser-Agent: hostd\r\nConnection: close\r\n\r\n"
        writer.write(request.encode())
        if check.kind in ("http", "https"):
            words = (await reader.readline()).split(maxsplit=2)
            if len(words) < 2 or not words[0].startswith(b"HTTP/") or not words[1].isdigit():
                return "the response is not HTTP" if words else _SILENT
            status = int(words[1])
            is_good = status == check.status if check.status else status < 400
            return "" if is_good else f"GET {check.path} returned {status}"
        answered = await reader.read(_ANSWER_BYTES)
        if not answered:
            return _SILENT
        if re.match(rb"HTTP/1\.[01] 500\b", answered):
            return _FAULTY
        with contextlib.suppress(TimeoutError, OSError):
            async with asyncio.timeout(check.timeout_s):
                while await reader.read(_ANSWER_BYTES):
                    pass
        return ""
    finally:
        writer.close()


class CommandLook:
    """Probe a job by executing a command in it.

    The job is healthy if the command exits 0 before the timeout. A command that hangs is killed before the next probe.
    """

    def __init__(self, execs: Execs, job_id: str) -> None:
        self._execs = execs
        self._job_id = job_id
        self._last: Exec | None = None

    async def __call__(self, check: HealthCheck) -> str:
        """Probe once. Return the reason for the failure, or an empty string if the job is healthy."""
        if self._last is not None and not self._last.ended.is_set():
            return "the previous command was killed but has not exited"
        try:
            self._last = await self._execs.start(self._job_id, ExecSpec(args=check.command))
        except ServiceError as error:
            return error.message
        try:
            async with asyncio.timeout(check.timeout_s):
                said = await self._last_words(self._last)
        except TimeoutError:
            self._last.leave(is_patient=False)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(_KILLED_S):
                    await self._last.ended.wait()
            return f"the command was killed after {check.timeout_s:g} s"
        finally:
            self._last.leave(is_patient=False)
        status = self._last.status
        return "" if status == 0 else f"exit status {'unknown' if status is None else status}" + (said and f": {said}")

    async def _last_words(self, run: Exec) -> str:
        """Wait for the process to exit and return its last non-empty line of output."""
        tail = b""
        async for _, data in run.listener:
            tail = (tail + data)[-_WORDS_BYTES_MAX:]
        await run.ended.wait()
        lines = tail.decode("utf-8", "replace").split("\n")
        return next((line.strip() for line in reversed(lines) if line.strip()), "")


@dataclass(frozen=True, kw_only=True)
class PortWatch:
    """Monitors one service port of one job. `is_up` is the port's initial state."""

    host: str
    port: int
    check: HealthCheck
    instance: Instance
    registry: Registry
    on_change: Callable[[bool, str], None]
    is_up: bool = False
    listens: Callable[[], bool] = lambda: True
    on_late: Callable[[str], None] = lambda _: None
    look_inside: Callable[[HealthCheck], Awaitable[str]] | None = None

    async def run(self) -> None:
        """Monitor the port until cancelled. `on_change(is_up, reason)` is called after discovery is updated."""
        if self.check.kind == "none":
            await self.registry.register(self.instance)
            self.on_change(True, "")
            return
        if not self.is_up:
            await self._until_up(has_been_up=False)
        while True:
            await self._until_down()
            await self._until_up()

    async def _look(self, check: HealthCheck) -> str:
        """Probe once. On a shared port another job could respond, so first check that this job listens."""
        if not self.listens():
            return "the job is not listening"
        if check.kind == "command" and self.look_inside is not None:
            return await self.look_inside(check)
        return await probe(self.host, self.port, check)

    async def _do_others_better(self) -> bool:
        found = await self.registry.instances(self.instance.service)
        others = [each for each in found if each.id != self.instance.id][:_OTHERS_MAX]
        return "" in [await probe(each.host, each.port, self.check) for each in others]

    async def _until_up(self, *, has_been_up: bool = True) -> None:
        began = clock.monotonic_s()
        report_s, has_complained, faulty_at = _REPORT_S, False, 0.0
        while problem := await self._look(self.check):
            now = clock.monotonic_s()
            waited = now - began
            if problem == _FAULTY:
                if not await self._do_others_better():
                    break
                faulty_at = faulty_at or now
                if now - faulty_at > _FAULTY_S and not has_been_up:
                    faulty_at = now
                    self.on_change(False, f"{problem}, unlike other instances of {self.instance.service}")
                    self.on_late("start-timeout")
            if waited > self.check.start_timeout_s and not has_complained:
                has_complained = True
                self.on_change(False, f"not up after {self.check.start_timeout_s:g} s: {problem}")
                if self.check.has_to_start_in_time and not has_been_up:
                    self.on_late("start-timeout")
            elif waited > report_s and not has_complained:
                report_s = 3 * waited
                self.on_change(False, f"not up yet after {waited:.0f} s: {problem}")
            if 0 < self.check.down_timeout_s < waited:
                self.on_late("down-timeout")
            # A refused connection costs the job nothing. Requests and commands do, and they fill its log.
            pause_s = waited * _PAUSE_SHARE if problem == _REFUSED else _ASK_AGAIN_S + waited / 3
            await asyncio.sleep(max(FIRST_S, min(pause_s, self.check.interval_s)))
        await self.registry.register(self.instance)
        self.on_change(True, "")

    async def _until_down(self) -> None:
        check = msgspec.structs.replace(self.check, kind="tcp") if self.check.kind == "answer" else self.check
        failures = 0
        while failures < self.check.failures_until_down:
            await asyncio.sleep(self.check.interval_s)
            problem = await self._look(check)
            failures = failures + 1 if problem else 0
        await self.registry.deregister(self.instance.service, self.instance.id)
        self.on_change(False, problem)
