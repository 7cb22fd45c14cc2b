"""Reading the log of an app from several nodes."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack

from controller.apps import logs
from controller.state.store import ControllerStore
from tests.controller.fake_host import FakeHost
from tests.controller.scheduler.test_hosts import report_jobs, tracking, web_job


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
                assert [line.text for line in await logs.history(hosts, {}, count)] == texts
            lines = await stack.enter_async_context(logs.follow(hosts, {}, None))
            assert {(await anext(lines)).text for _ in range(2)} == {"one", "two"}
        await asyncio.sleep(4)
        async with other_host.register():
            await asyncio.sleep(1)
            other_host.write_log("two", "back")
            assert [(await anext(lines)).text for _ in range(2)] == [logs.missing_node_warning("two").text, "back"]
