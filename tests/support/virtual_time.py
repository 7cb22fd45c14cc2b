"""An event loop whose clock jumps to the next timer whenever there is nothing else to do.

Use it with `asyncio.Runner(loop_factory=VirtualTimeLoop)`. While it runs, `discovery.clock` follows it.

Work takes no virtual time, however busy the machine is. The clock therefore stands still while a worker thread or a
child process of the loop runs. It cannot see other threads and processes. Code that talks to those, or a thread or
child that itself waits for a timer of the loop, needs `real_time`.
"""

from __future__ import annotations

import asyncio
import fcntl
import selectors
import socket
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, TypeVar

import anyio.to_thread

from discovery import clock

T = TypeVar("T")
ReadyFiles = list[tuple[selectors.SelectorKey, int]]

TICK_S = 1e-6
"""The duration of a loop iteration or a reading of the wall clock, so that timestamps differ as in real time."""
STALL_TIMEOUT_S = 60.0
"""How long, in real time, the loop waits without any event while its clock stands still."""
TCP_TIMER_MAX_S = 1.0
"""How long, in real time, the kernel may hold back data that a receiver wants, for pacing or a delayed ACK."""
_SIOCOUTQNSD = 0x894B  # tcp(7). Missing from the standard library.


def _unsent_bytes(fd: int) -> int:
    return int.from_bytes(fcntl.ioctl(fd, _SIOCOUTQNSD, bytes(4)), sys.byteorder)


def _is_tcp_connection(fd: int) -> bool:
    try:
        _unsent_bytes(fd)
    except OSError:
        return False
    return True


class VirtualTimeSelector(selectors.DefaultSelector):
    """A selector that advances its own clock instead of waiting for a timeout."""

    def __init__(self, is_busy: Callable[[], bool]) -> None:
        super().__init__()
        self._is_busy = is_busy
        self._virtual_s = 1000.0
        self._real_since_s: float | None = None
        self._tcp_fds: set[int] = set()
        self._stuck_bytes = 0
        self._loopback = socket.socket(type=socket.SOCK_DGRAM)
        self._loopback.bind(("127.0.0.1", 0))
        self._loopback.connect(self._loopback.getsockname())

    def monotonic_s(self) -> float:
        real_since_s = self._real_since_s
        return self._virtual_s if real_since_s is None else self._virtual_s + time.monotonic() - real_since_s

    @property
    def is_real_time(self) -> bool:
        return self._real_since_s is not None

    def set_real_time(self, is_real_time: bool) -> None:
        self._virtual_s, self._real_since_s = self.monotonic_s(), time.monotonic() if is_real_time else None

    def select(self, timeout: float | None = None) -> ReadyFiles:
        if self.is_real_time:
            return super().select(timeout)
        self._virtual_s += TICK_S
        ready = super().select(0)
        if ready or timeout == 0:
            return ready
        if timeout is None or self._is_busy():
            ready = super().select(STALL_TIMEOUT_S)
            if not ready:
                raise RuntimeError("virtual time is stalled; if a thread or process waits for a timer, use real_time")
            return ready
        self._flush_loopback()
        unsent_bytes = sum(map(_unsent_bytes, self._tcp_fds))
        ready = super().select(0 if unsent_bytes in (0, self._stuck_bytes) else TCP_TIMER_MAX_S)
        if not ready:
            self._stuck_bytes = unsent_bytes  # The receiver does not read, so do not wait for these bytes again.
            self._virtual_s += timeout
        return ready

    def register(self, fileobj: Any, events: int, data: Any = None) -> selectors.SelectorKey:
        key = super().register(fileobj, events, data)
        if _is_tcp_connection(key.fd):
            self._tcp_fds.add(key.fd)
        return key

    def unregister(self, fileobj: Any) -> selectors.SelectorKey:
        key = super().unregister(fileobj)
        self._tcp_fds.discard(key.fd)
        return key

    def _flush_loopback(self) -> None:
        """Wait for packets in transit. A busy kernel may deliver them after `send` returns, but keeps the order."""
        self._loopback.send(b"x")
        self._loopback.recv(1)

    def close(self) -> None:
        self._loopback.close()
        super().close()


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """The loop. Its wall clock starts at `start_at`, by default the real time, which OpenSSL uses for certificates."""

    def __init__(self, *, start_at: float | None = None, is_real_time: bool = False) -> None:
        self._thread_jobs: set[asyncio.Future[Any]] = set()
        self._children: list[asyncio.SubprocessTransport] = []
        self.selector = VirtualTimeSelector(self._is_busy)
        self.selector.set_real_time(is_real_time)
        super().__init__(self.selector)
        self.wall_offset_s = (clock.now_s() if start_at is None else start_at) - self.time()
        self._anyio_threads: anyio.CapacityLimiter | None = None
        self.create_task(self._find_anyio_threads())

    async def _find_anyio_threads(self) -> None:
        """Starlette reads files in anyio's threads, which are not those of the loop's executor."""
        self._anyio_threads = anyio.to_thread.current_default_thread_limiter()

    def time(self) -> float:
        return self.selector.monotonic_s()

    def _read_wall_clock(self) -> float:
        self.wall_offset_s += TICK_S
        return self.time() + self.wall_offset_s

    def run_forever(self) -> None:
        with clock.replaced(self._read_wall_clock, self.time):
            super().run_forever()

    def run_in_executor(self, executor: Any, func: Callable[..., T], *args: Any) -> asyncio.Future[T]:  # type: ignore[override]
        job = super().run_in_executor(executor, func, *args)
        self._thread_jobs.add(job)
        job.add_done_callback(self._thread_jobs.discard)
        return job

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Ignore the timeout of Python 3.12 and later, which virtual time would reach before the threads are joined."""
        await super().shutdown_default_executor()

    async def subprocess_exec(self, *args: Any, **options: Any) -> Any:
        transport, protocol = await super().subprocess_exec(*args, **options)
        self._children.append(transport)
        return transport, protocol

    def _is_busy(self) -> bool:
        if self._thread_jobs or (self._anyio_threads and self._anyio_threads.borrowed_tokens):
            return True
        return any(child.get_returncode() is None for child in self._children)


def _running_loop() -> VirtualTimeLoop:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualTimeLoop)
    return loop


@contextmanager
def real_time() -> Iterator[None]:
    """Let the clock of the running loop advance at the real rate during the block."""
    selector = _running_loop().selector
    was_real_time = selector.is_real_time
    selector.set_real_time(True)
    try:
        yield
    finally:
        selector.set_real_time(was_real_time)


def step_wall_clock(offset_s: float) -> None:
    """Step the wall clock of the running loop, as NTP or an operator would. Timers are not affected."""
    _running_loop().wall_offset_s += offset_s
