"""Restart and retention rules, tested without a host."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from hostd.jobs.jobs import (
    JobManager,
    needs_restart,
    next_restart_count,
    restart_delay_s,
    successor_id,
)
from hostd.jobs.store import JobRecord
from hostd.runtime.network.manager import NetworkState
from hostd.runtime.spawner.adoption import PidHandle
from hostd.runtime.spawner.messages import SpawnedProcess
from hostd.types.jobs import parse_job_id
from tests.hostd.jobs.support import ended_record, make_record

RESTART_ALWAYS = "always"


def done_record(job_id: str, end_reason: str, *, restart: str = "never") -> JobRecord:
    """Return the record of a job that exited 0 or was stopped."""
    record = ended_record(job_id, 1.0, restart=restart)
    return msgspec.structs.replace(
        record, job=msgspec.structs.replace(record.job, status="done", end_reason=end_reason)
    )


def test_restart_delay_doubles_from_100_ms_to_5_s() -> None:
    assert [restart_delay_s(n) for n in range(8)] == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5.0, 5.0]
    assert restart_delay_s(10**6) == 5.0


@pytest.mark.parametrize(("uptime_s", "expected"), [(0.0, 4), (59.9, 4), (60.0, 0), (3600.0, 0)])
def test_restart_count_resets_after_long_uptime(uptime_s: float, expected: int) -> None:
    assert next_restart_count(ended_record("a", 1e9, uptime_s=uptime_s, restart_count=3)) == expected


def test_job_that_never_ran_counts_as_a_quick_restart() -> None:
    record = make_record("a")
    failed_job = msgspec.structs.replace(record.job, status="failed", ended_at=1e9)
    assert next_restart_count(msgspec.structs.replace(record, job=failed_job, restart_count=1)) == 2


@pytest.mark.parametrize(
    ("record", "expected"),
    [
        (ended_record("a", 1.0), False),
        (ended_record("a", 1.0, restart=RESTART_ALWAYS), True),
        (ended_record("a", 1.0, restart=RESTART_ALWAYS, is_stop_requested=True), False),
        (ended_record("a", 1.0, restart=RESTART_ALWAYS, successor_id="a-1"), False),
        (make_record("a"), False),
        (ended_record("a", 1.0, restart="on-failure"), True),
        (ended_record("a", 1.0, restart="on-failure", is_stop_requested=True), False),
        (done_record("a", "exited", restart="on-failure"), False),
        (done_record("a", "stopped", restart="on-failure"), True),  # by a host shutdown
        (done_record("a", "stopped"), False),
    ],
)
def test_restart_needs_a_policy_no_stop_request_and_no_successor(record: JobRecord, expected: bool) -> None:
    assert needs_restart(record) is expected


def test_successors_keep_the_first_id_and_stay_valid() -> None:
    first_record = ended_record("web", 1.0)
    assert successor_id(first_record, "0a1b2c3d") == "web-0a1b2c3d"
    assert successor_id(ended_record("web-0a1b2c3d", 1.0, first_job_id="web"), "11111111") == "web-11111111"
    parse_job_id(successor_id(ended_record("x" * 63, 1.0), "0a1b2c3d"))


@pytest.mark.parametrize(("stdout_fd", "is_lost"), [(-1, True), (10_000, False)])
async def test_lost_output_is_logged_if_a_job_ends_during_adoption(stdout_fd: int, is_lost: bool) -> None:
    record = msgspec.structs.replace(
        make_record("a"), network=NetworkState(netns_name="n", ip="100.100.0.9", host_ports=())
    )
    messages: list[str] = []

    async def adopt(*_: object) -> Any:
        return SimpleNamespace(stdout_fd=stdout_fd, close=lambda: None)

    assert SpawnedProcess(pid=1).stdout_fd == -1  # the spawner's value for a missing stream
    launcher = SimpleNamespace(find=lambda _: PidHandle(1, -1), adopt=adopt)
    context: Any = SimpleNamespace(
        records=SimpleNamespace(active=lambda: [record]),
        logs=SimpleNamespace(write_message=lambda _, text: messages.append(text)),
        launcher=launcher,
    )
    unused: Any = None
    await JobManager(context, unused, unused).adopt_orphans(())
    assert [("is lost" in text) for text in messages] == [True] * is_lost
