"""Tests for the restart delay of crashing processes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.state.fleet.backoff import RESET_AFTER_S, CrashHistory, next_start_s, record_exit, restart_delay_s


def test_delay_grows_from_0_to_10_to_30_s() -> None:
    assert [restart_delay_s(count) for count in (0, 1, 4, 5, 14, 15, 1000)] == [0, 0, 0, 10, 10, 30, 30]


def test_five_minutes_of_uptime_reset_the_count() -> None:
    assert record_exit(CrashHistory(40, 10), uptime_s=RESET_AFTER_S, exit_time_s=500) == CrashHistory(1, 500)
    assert record_exit(CrashHistory(40, 10), uptime_s=RESET_AFTER_S - 1, exit_time_s=500) == CrashHistory(41, 500)


def test_simultaneous_exits_are_not_a_crash_loop() -> None:
    history = CrashHistory()
    for _ in range(10):
        history = record_exit(history, uptime_s=20, exit_time_s=100)
    assert next_start_s(history, desired_count=10) == 100
    assert next_start_s(history, desired_count=1) == 110


@given(st.lists(st.tuples(st.floats(0, 1000), st.floats(0, 1e9)), max_size=50), st.integers(0, 20))
def test_delay_never_exceeds_30_s(exits: list[tuple[float, float]], desired_count: int) -> None:
    history = CrashHistory()
    for uptime_s, time_s in exits:
        history = record_exit(history, uptime_s=uptime_s, exit_time_s=time_s)
    assert 0 <= next_start_s(history, desired_count) - history.last_exit_s <= 30
    assert history.last_exit_s == max([0.0, *(time_s for _, time_s in exits)])


def test_jobs_lost_with_their_host_do_not_count() -> None:
    history = CrashHistory()
    for time_s in range(20):
        history = record_exit(history, uptime_s=1, exit_time_s=time_s, end_reason="lost")
    assert next_start_s(history, 1) == 19


@pytest.mark.parametrize(("uptime_s", "delay_s"), [(3600, 0), (40, 30)])
def test_job_that_is_evicted_soon_after_its_start_is_not_restarted_at_once(uptime_s: float, delay_s: float) -> None:
    history = record_exit(CrashHistory(), uptime_s=uptime_s, exit_time_s=0, end_reason="evicted")
    assert next_start_s(history, 1) == delay_s
