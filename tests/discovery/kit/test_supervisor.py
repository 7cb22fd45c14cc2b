"""The supervisor and its work queues."""

from __future__ import annotations

import asyncio
import contextvars
from collections import Counter

import pytest

from discovery.errors import RecordUnreadable
from discovery.kit.notifier import Subscribers
from discovery.kit.supervisor import run_all, supervise
from discovery.wire.errors import Unavailable


@pytest.mark.parametrize("kind", ["start", "loop"])
@pytest.mark.parametrize(
    ("error", "early", "late"),
    [
        (KeyError("hunter2"), ["unexpected KeyError"], ["unexpected KeyError"]),
        (ExceptionGroup("", [OSError()]), ["unexpected OSError"], ["unexpected OSError"]),
        (asyncio.CancelledError(), ["unexpected CancelledError"], ["unexpected CancelledError"]),
        (Unavailable("no leader"), [], ["no leader"]),
        (RecordUnreadable("bad"), [], []),
    ],
)
async def test_failing_task_backs_off_is_reported_and_recovers(
    kind: str, error: BaseException, early: list[str], late: list[str]
) -> None:
    errors = [error]

    async def run() -> None:
        if errors:
            raise errors[0]
        if kind == "start":
            await asyncio.Event().wait()

    async with supervise() as supervisor:
        health, notices = supervisor.health, []
        health.subscribe(lambda: notices.append(len(health.problems())))
        getattr(supervisor, kind)("task", run)
        await asyncio.sleep(30)
        assert [failure.reason for failure in health.problems()] == early
        await asyncio.sleep(70)
        assert [failure.reason for failure in health.problems()] == late
        assert 10 < health.failure_counts["task"] < 16
        errors.clear()
        await asyncio.sleep(30)
        assert notices == ([1, 0] if late else [])


async def test_failing_busy_and_stuck_keys_do_not_delay_another() -> None:
    passes: Counter[str] = Counter()

    async def reconcile(key: str) -> None:
        passes[key] += 1
        if key != "quiet":
            queue.add(key)
        if key == "failing":
            raise ValueError
        await asyncio.sleep(1000 if key == "stuck" else 0.1)

    async with supervise() as supervisor:
        queue = supervisor.queue("task", reconcile, concurrency=2)
        for key in ("stuck", "failing", "busy"):
            queue.add(key)
        await asyncio.sleep(10)
        queue.add("quiet")
        queue.add("quiet")
        await asyncio.sleep(0.3)
        assert (passes["quiet"], passes["stuck"]) == (1, 1)
        assert passes["busy"] > 90
        assert passes["failing"] < 15
        assert [failure.key for failure in supervisor.health.problems()] == ["failing"]
    assert not supervisor.health.problems()


async def test_loop_runs_when_woken_or_due_and_otherwise_sleeps() -> None:
    delays_s, started_s, times_s = [10.0, 100.0, None], asyncio.get_running_loop().time(), []

    async def reconcile() -> float | None:
        times_s.append(round(asyncio.get_running_loop().time() - started_s))
        return delays_s.pop(0)

    async with supervise() as supervisor:
        loop = supervisor.loop("task", reconcile)
        await asyncio.sleep(15)
        loop.wake()
        await asyncio.sleep(1000)
    assert times_s == [0, 10, 15]


async def test_block_ends_although_cleanup_raises_and_starts_a_task() -> None:
    async def run() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            supervisor.start("late", asyncio.Event().wait)
            raise OSError

    with pytest.raises(KeyError):  # noqa: PT012 — the block is what is tested
        async with asyncio.timeout(5), supervise() as supervisor:
            supervisor.start("task", run)
            await asyncio.sleep(1)
            raise KeyError
    assert supervisor.health.pass_counts == {"task": 1, "late": 0}


async def test_tasks_have_the_context_of_the_block() -> None:
    term, seen = contextvars.ContextVar("term", default=0), []

    async def run() -> None:
        seen.append(term.get())

    term.set(1)
    async with supervise() as supervisor:
        contextvars.Context().run(supervisor.loop, "task", run)
        await asyncio.sleep(1)
    assert seen == [1]


async def test_task_that_always_fails_after_a_timeout_is_reported() -> None:
    timeout_s: float | None = 30

    async def run() -> None:
        await asyncio.wait_for(asyncio.Event().wait(), timeout_s)

    async with supervise() as supervisor:
        supervisor.start("task", run)
        await asyncio.sleep(110)
        assert supervisor.health.problems()
        timeout_s = None
        await asyncio.sleep(110)
        assert not supervisor.health.problems()


async def test_delayed_requeue_resets_the_backoff_and_keeps_one_timer() -> None:
    """See controller-runtime issue 392 and Kubernetes issue 83895."""
    pass_count = 0

    async def reconcile() -> float:
        nonlocal pass_count
        pass_count += 1
        if pass_count % 2:
            raise ValueError
        return 1000

    async with supervise() as supervisor:
        loop = supervisor.loop("task", reconcile)
        for _ in range(20):
            loop.wake()
            await asyncio.sleep(1)
        assert (pass_count, supervisor.health.problems()) == (40, [])
        await asyncio.sleep(1500)
        assert pass_count == 42


async def test_failing_handler_is_a_problem_until_it_succeeds_or_its_change_is_replaced() -> None:
    subscribers = Subscribers[[str, int]](lambda key, _: key)
    names, handled, seen = {2: "two"}, list[str](), list[str]()
    async with supervise() as supervisor:
        subscribers.add(supervisor, lambda key, number: handled.append(f"{key} {names[number]}"))
        subscribers.add(supervisor, lambda key, _: seen.append(key))
        for key in "aab":
            subscribers.notify(key, 1)
        await asyncio.sleep(30)
        assert [failure.key for failure in supervisor.health.problems()] == ["a", "b"]
        subscribers.notify("b", 2)
        names[1] = "one"
        await asyncio.sleep(30)
        assert (handled, supervisor.health.problems()) == (["b two", "a one"], [])
    subscribers.notify("late", 1)
    assert seen == list("aabb")


async def test_failure_in_run_all_cancels_the_rest_and_keeps_the_timeouts_of_the_caller_working() -> None:
    async def fail() -> None:
        await asyncio.sleep(1)
        raise Unavailable("no leader")

    async def hold(lock: asyncio.Lock) -> None:
        async with lock:
            await asyncio.Event().wait()

    lock = asyncio.Lock()
    for other_coroutines in ([], [hold(lock)]):
        with pytest.raises(Unavailable):
            await run_all(fail(), *other_coroutines)
    assert not lock.locked()
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await run_all(hold(lock))
