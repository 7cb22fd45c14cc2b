"""Stored tasks with a real store and a fake host, under leaders that are replaced at every step."""

from __future__ import annotations

import asyncio
import itertools
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from typing import Any

import msgspec
import pytest

from controller import tables
from controller.state.desired import DesiredState
from controller.state.fleet.hosts import HostTracker
from controller.state.jobs.tasks import JobExecutor, JobResult, raise_if_refused, start_task_runner
from controller.state.store import ControllerStore
from discovery.client import Services
from discovery.kit.informer import Informers
from discovery.kit.stored_task import ENDED_RETENTION_S, Attempt, PreparedAttempt, StoredTask, TaskRunner
from discovery.kit.supervisor import supervise
from hostd.types.jobs import JobSpec
from tests.controller.fake_host import LAYERS, FakeHost
from tests.support.virtual_time import step_wall_clock

NAME = "test/1"


class CommandExecutor(JobExecutor):
    async def prepare(self, task: StoredTask) -> PreparedAttempt:
        spec = JobSpec(id=f"job-{secrets.token_hex(5)}", layers=LAYERS, args=tuple(task.inputs["command"].split()))
        return PreparedAttempt(Attempt(spec.id, "one"), lambda: raise_if_refused(self._hosts.start("one", spec)))


def new_task(command: str, **fields: Any) -> StoredTask:
    return StoredTask(inputs={"command": command}, **fields)


@asynccontextmanager
async def leading(store: ControllerStore, host: FakeHost) -> AsyncIterator[TaskRunner]:
    async with (
        Services(host.discoverd) as services,
        aclosing(HostTracker(services, store.raw)) as hosts,
        supervise() as supervisor,
    ):
        informers = Informers(store.raw, supervisor)
        hosts.watch(supervisor)
        runner = start_task_runner(supervisor, store.raw, informers, DesiredState(informers), hosts)
        runner.register("test", CommandExecutor(hosts))
        yield runner


async def ended(runner: TaskRunner) -> StoredTask:
    task = await asyncio.wait_for(runner.wait(NAME), 300)
    assert task is not None
    return task


async def lead_until_step(store: ControllerStore, host: FakeHost, last_step: int) -> bool:
    """Lead, and die just before or after one of the writes, starts and stops. Return whether there was such a step."""
    steps = itertools.count()

    async def step() -> None:
        if next(steps) == last_step:
            death.reschedule(0)
            await asyncio.Event().wait()

    def intercepted(effect: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        async def run(*args: Any) -> Any:
            await step()
            result = await effect(*args)
            await step()
            return result

        return run

    with pytest.MonkeyPatch.context() as patch:
        for owner, method in ((store.raw, "txn"), (HostTracker, "start"), (HostTracker, "stop")):
            patch.setattr(owner, method, intercepted(getattr(owner, method)))
        try:
            async with asyncio.timeout(None) as death, leading(store, host):
                await asyncio.sleep(30)
        except TimeoutError:
            return True
    return False


@pytest.mark.parametrize(
    ("command", "attempts_max", "outcomes"),
    [
        ("exit", 1, {("succeeded", 1), ("failed", 0)}),
        ("exit", 2, {("succeeded", 1)}),
        ("crash 7", 3, {("failed", 1)}),
        ("launch-error", 3, {("failed", 3), ("failed", 2)}),
        ("serve", 2, {("timed_out", 1)}),
    ],
)
async def test_no_job_starts_twice_whenever_the_leader_dies(
    store: ControllerStore, host: FakeHost, command: str, attempts_max: int, outcomes: set[tuple[str, int]]
) -> None:
    """An outcome is a state and a number of jobs. A death between recording and starting an attempt uses it up."""
    seen = set()
    for last_step in itertools.count():
        host.starts.clear()
        await tables.TASKS.put(store.raw, NAME, new_task(command, attempts_max=attempts_max, timeout_s=10))
        if not await lead_until_step(store, host, last_step):
            break
        async with leading(store, host) as runner:
            seen.add(((await ended(runner)).state, len(host.starts)))
        assert not host.up_jobs()
    assert (seen, last_step >= 6) == (outcomes, True)


async def test_two_leaders_start_one_job_and_its_result_expires(store: ControllerStore, host: FakeHost) -> None:
    async with leading(store, host) as first, leading(store, host) as second:
        await asyncio.sleep(1)
        await asyncio.gather(*(runner.submit(NAME, new_task("exit")) for runner in (first, second)))
        result = (await ended(first)).result_as(JobResult)
        assert [job.ended_at for job in host.jobs.values()] == [result.ended_at]
        await asyncio.sleep(ENDED_RETENTION_S - 5)
        assert (await second.submit(NAME, new_task("exit"))).state == "succeeded"
        await asyncio.sleep(10)
        assert await first.wait(NAME) is None


async def test_deadline_ignores_leader_changes_and_a_step_of_the_clock(store: ControllerStore, host: FakeHost) -> None:
    await tables.TASKS.put(store.raw, NAME, new_task("serve", timeout_s=200))
    for _ in range(4):
        async with leading(store, host):
            await asyncio.sleep(25)
    async with leading(store, host) as runner:
        await asyncio.sleep(1)
        step_wall_clock(86400)
        await asyncio.sleep(95)
        assert not host.stops
        await asyncio.sleep(8)
        assert (len(host.stops), (await ended(runner)).state) == (1, "timed_out")


@pytest.mark.parametrize(("command", "wait_reason"), [("serve", ""), ("invalid-spec", "the job spec is invalid")])
async def test_next_leader_completes_a_cancellation(
    store: ControllerStore, host: FakeHost, command: str, wait_reason: str
) -> None:
    async with leading(store, host) as runner:
        await runner.submit(NAME, new_task(command, attempts_max=0))
        await asyncio.sleep(1)
    await runner.cancel(NAME)
    async with leading(store, host) as runner:
        task = await ended(runner)
    assert (task.state, task.wait_reason, host.up_jobs()) == ("cancelled", wait_reason, [])


@pytest.mark.parametrize("key", [tables.TASKS.key(NAME), tables.APPS.key("shop")])
async def test_unreadable_record_pauses_only_its_task(store: ControllerStore, host: FakeHost, key: str) -> None:
    async with leading(store, host) as runner:
        await runner.submit(NAME, new_task("serve", owner="shop", timeout_s=10))
        await asyncio.sleep(1)
        await runner.remove(NAME)  # A running task stays.
        fields = msgspec.to_builtins(await tables.TASKS.get(store.raw, NAME))
        await store.raw.put(key, b"{")
        for name in ("test/2", "newer-kind/1"):
            await runner.submit(name, new_task("exit"))
        await asyncio.sleep(100)
        assert (len(host.starts), host.stops) == (2, [])
        await store.raw.put(tables.TASKS.key(NAME), msgspec.json.encode(fields | {"unknown": 1}))
        await asyncio.sleep(2)
        await tables.APPS.delete(store.raw, "shop")
        assert (await ended(runner)).state == "timed_out"
    stored = await store.raw.get(tables.TASKS.key(NAME))
    assert stored is not None
    assert b'"unknown":1' in stored.value
