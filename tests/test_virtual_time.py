"""The event loop that controller tests run on."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine
from typing import Any

import anyio.to_thread
import pytest

from discovery import clock
from tests.support.virtual_time import VirtualTimeLoop, real_time, step_wall_clock


def virtual_duration_s(work: Coroutine[Any, Any, object]) -> float:
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        started_s = runner.get_loop().time()
        runner.run(work)
        return runner.get_loop().time() - started_s


def test_both_clocks_follow_the_loop_only_while_it_runs() -> None:
    async def sleep_for_a_day() -> None:
        wall_s, monotonic_s = clock.now_s(), clock.monotonic_s()
        await asyncio.sleep(86400)
        step_wall_clock(60)
        assert (clock.now_s() - wall_s, clock.monotonic_s() - monotonic_s) == pytest.approx((86460, 86400))

    started_at = clock.now_s()
    virtual_duration_s(sleep_for_a_day())
    assert clock.now_s() - started_at < 3600


@pytest.mark.parametrize("interval_s", [0.1, 0.2, 1.0])
def test_each_tick_advances_the_clock(interval_s: float) -> None:
    async def tick() -> None:
        for _ in range(1000):
            await asyncio.sleep(clock.until_tick_s(interval_s))

    assert virtual_duration_s(tick()) == pytest.approx(1000 * interval_s, abs=1.01 * interval_s)


def test_threads_child_processes_and_tcp_take_no_time() -> None:
    async def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"hello")
        writer.close()

    async def work() -> None:
        async with asyncio.timeout(0.05), await asyncio.start_server(greet, "127.0.0.1") as server:
            await asyncio.to_thread(time.sleep, 0.1)
            await anyio.to_thread.run_sync(time.sleep, 0.1)
            await (await asyncio.create_subprocess_exec("sleep", "0.1")).wait()
            for _ in range(100):
                reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
                assert await reader.read() == b"hello"
                writer.close()
                await writer.wait_closed()

    assert virtual_duration_s(work()) < 0.05


def test_real_time_lets_a_thread_wait_for_a_timer() -> None:
    async def work() -> None:
        with real_time():
            timer = asyncio.run_coroutine_threadsafe(asyncio.sleep(0.05), asyncio.get_running_loop())
            await asyncio.to_thread(timer.result)
        await asyncio.sleep(3600)

    assert virtual_duration_s(work()) >= 3600.05
