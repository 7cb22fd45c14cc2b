"""Reading the log of an app from several nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, closing

import pytest

from controller.model.endpoints.logs import STREAM_LOG
from controller.server import logs
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Conflict
from hostd.tables import CLUSTER_VERSION
from hostd.types.cluster import ClusterVersion
from hostd.types.limits import MIB
from hostd.types.logs import LogLine, LogPeriod, LogTail
from tests.controller.client import FullControllerClient
from tests.controller.conftest import running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, tracking, web_job


async def test_node_that_leaves_and_returns_causes_one_warning_and_no_repeated_lines(
    store: ControllerStore, host: FakeHost
) -> None:
    other_host = FakeHost("two", host.run_dir / "two", host.discoverd)
    for fake in (other_host, host):
        await report_jobs(fake, web_job(fake.id))
        fake.write_log(fake.id, fake.id)
    async with other_host.serve(), tracking(store, host) as (_, hosts), asyncio.timeout(60), AsyncExitStack() as stack:
        async with other_host.register():
            await asyncio.sleep(1)
            for count, texts in ((0, []), (1, ["one"]), (3, ["two", "one"])):
                assert [line.text async for line in logs.history(hosts, {}, count)] == texts
            lines = await stack.enter_async_context(logs.follow(hosts, {}, None))
            assert {(await anext(lines)).text for _ in range(2)} == {"one", "two"}
        await asyncio.sleep(4)
        async with other_host.register():
            await asyncio.sleep(1)
            other_host.write_log("two", "back")
            assert [(await anext(lines)).text for _ in range(2)] == [logs.missing_node_warning("two").text, "back"]


async def test_period_also_applies_to_a_node_that_ignores_it(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app, times_ms = await running_app(client, host, 1), []
    (job,) = host.up_jobs()
    for text in "abc":
        times_ms.append(int(clock.now_s() * 1000))
        host.write_log(job.spec.id, text)
        await asyncio.sleep(1)
    query = LogPeriod(times_ms[1], times_ms[2]).query()
    for selection in ({}, {"job": job.spec.id}):
        assert [line.text async for line in client.stream(STREAM_LOG(app.id, query=query | selection))] == ["b"]
    await CLUSTER_VERSION.put(store.raw, "", ClusterVersion(number=2))
    with pytest.raises(Conflict, match="until every node is updated"):
        await anext(client.stream(STREAM_LOG(app.id, query=query | {"lines": "1"})))


async def test_merge_reads_only_one_line_ahead_of_each_host() -> None:
    read_count = 0

    async def source(first: int) -> AsyncIterator[LogLine]:
        nonlocal read_count
        for number in range(first, 100, 2):
            read_count += 1
            yield LogLine(job_id="a", sequence=number, timestamp=number, stream=1, text="")

    seen = [(line.sequence, read_count) async for line in logs.merge([(100, source(1)), (100, source(0))])]
    assert seen == [(number, min(100, number + 2)) for number in range(100)]


def test_tail_that_does_not_fit_keeps_the_newest_lines_and_warns_once() -> None:
    on_host, on_controller, text = LogTail(1000), LogTail(1000), "x" * MIB
    for number in range(100):
        on_host.append(LogLine(job_id="a", sequence=number, timestamp=number, stream=1, text=text))
    for line in on_host:
        on_controller.append(line)
    warning, *lines = on_controller
    on_host.close()
    on_controller.close()
    assert "only the last 31 lines" in warning.text
    assert [line.sequence for line in lines] == list(range(69, 100))


def test_concurrent_tails_share_one_budget_until_they_are_closed() -> None:
    line = LogLine(job_id="a", sequence=0, timestamp=0, stream=1, text="x" * MIB)
    for _ in range(2):
        with ExitStack() as stack:
            tails = [stack.enter_context(closing(LogTail(30))) for _ in range(6)]
            for tail in tails:
                for _ in range(30):
                    tail.append(line)
            assert [list(tail).count(line) for tail in tails] == [30, 30, 30, 5, 1, 1]
