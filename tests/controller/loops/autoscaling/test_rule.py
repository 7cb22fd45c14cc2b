"""The autoscaling rule, driven by simulated load traces."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from itertools import pairwise
from typing import Any, NamedTuple

import pytest

from controller.loops.autoscaling.rule import SAMPLE_INTERVAL_S, ScalingHistory, decide
from controller.model.formations import AutoscaleRule, LoadSample

MINUTE_S, HOUR_S = 60, 3600
WINDOW_S = 300
SEEDS = [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (1, 2))]


class CountChange(NamedTuple):
    time_s: float
    old_count: int
    new_count: int
    reason: str


def cpu_rule(min_count: int = 1, max_count: int = 20) -> AutoscaleRule:
    return AutoscaleRule(app_id="a", type="web", min_count=min_count, max_count=max_count)


def simulate(
    offered_load: Callable[[float], float],
    duration_s: float,
    *,
    count: int = 1,
    start_delay_s: float = 10,
    capacity: int = 100,
    is_complete: Callable[[float], bool] = lambda _: True,
) -> list[CountChange]:
    """Run the default CPU rule in a closed loop. A job takes time to start, and uses at most one core."""
    history, changes = ScalingHistory(), []
    ready_times_s = [0.0] * count
    for step in range(int(duration_s / SAMPLE_INTERVAL_S)):
        now_s = step * SAMPLE_INTERVAL_S
        serving_count = min(capacity, sum(ready_s <= now_s for ready_s in ready_times_s))
        load = min(max(0.0, offered_load(now_s)), 100.0 * serving_count)
        sample = LoadSample(
            time_s=now_s, count=count, serving_count=serving_count, load=load, is_complete=is_complete(now_s)
        )
        new_count, reason, history = decide(cpu_rule(), history, sample)
        assert bool(reason) == (new_count != count)
        if new_count != count:
            changes.append(CountChange(now_s, count, new_count, reason))
            ready_times_s = (ready_times_s + [now_s + start_delay_s] * new_count)[:new_count]
            count = new_count
    return changes


def rebounds(changes: list[CountChange]) -> list[float]:
    """Return how long each scale-down lasted that was followed by a scale-up."""
    return [
        second.time_s - first.time_s
        for first, second in pairwise(changes)
        if first.new_count < first.old_count and second.new_count > second.old_count
    ]


def test_step_up_is_followed_within_a_minute_and_step_down_after_the_window() -> None:
    changes = simulate(lambda now_s: 690 if 600 <= now_s < 1800 else 30, HOUR_S)
    ups = [change for change in changes if change.new_count > change.old_count]
    downs = changes[len(ups) :]
    assert ups[0].time_s <= 615
    assert ups[-1].new_count in (9, 10)
    assert next(change.time_s for change in ups if change.new_count * 100 >= 690) <= 600 + 2 * MINUTE_S
    assert all(1800 + WINDOW_S - SAMPLE_INTERVAL_S <= change.time_s <= 1815 + WINDOW_S for change in downs)
    assert downs[-1].new_count == 1
    assert ups[0].reason == "100% CPU per job; the target is 70% CPU per job"
    assert downs[-1].reason.endswith("per job for 300 s; the target is 70% CPU per job")


@pytest.mark.parametrize("load", [0, 69, 70, 71, 77, 78, 139.9, 140, 140.1, 210, 350, 1399, 5000])
@pytest.mark.parametrize("count", [1, 3, 20])
def test_constant_load_moves_the_count_in_one_direction(load: float, count: int) -> None:
    changes = simulate(lambda _: load, HOUR_S, count=count)
    assert len({change.new_count > change.old_count for change in changes}) <= 1
    final_count = changes[-1].new_count if changes else count
    assert min(20, load / 77) <= final_count <= max(1, math.ceil(load / 63))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("mean", [70, 140, 345, 700])
def test_noise_around_a_threshold_changes_the_count_rarely(mean: float, seed: int) -> None:
    generator = random.Random(seed)
    changes = simulate(lambda _: generator.gauss(mean, 0.2 * mean), 6 * HOUR_S)
    settled_changes = [change for change in changes if change.time_s > 10 * MINUTE_S]
    assert len(settled_changes) <= 6, settled_changes
    assert len(rebounds(settled_changes)) <= 2, settled_changes


@pytest.mark.parametrize("period_min", [1, 2, 5, 6, 8, 10, 15, 20])
@pytest.mark.parametrize("shape", ["bursts", "sine"])
def test_periodic_load_reverses_a_scale_down_at_most_once(shape: str, period_min: int) -> None:
    def load(now_s: float) -> float:
        if shape == "bursts":
            return 400 if now_s % (period_min * MINUTE_S) < 45 else 20
        return 250 + 240 * math.sin(2 * math.pi * now_s / (period_min * MINUTE_S))

    changes = simulate(load, 6 * HOUR_S)
    assert len(rebounds(changes)) <= 1, changes
    assert all(change.time_s < 1.5 * HOUR_S for change in changes)


def test_window_returns_to_normal_after_a_scale_down_that_lasted() -> None:
    def load(now_s: float) -> float:
        is_burst = now_s % 600 < 60 if now_s < HOUR_S else 3 * HOUR_S <= now_s < 3 * HOUR_S + 60
        return 200 if is_burst else 10

    down_times_s = [change.time_s for change in simulate(load, 4 * HOUR_S) if change.new_count == 1]
    assert down_times_s == pytest.approx([60 + WINDOW_S, 3060 + 4 * WINDOW_S, 3 * HOUR_S + 60 + WINDOW_S], abs=15)


@pytest.mark.parametrize("seed", SEEDS)
def test_noisy_daily_cycle_is_followed_in_both_directions(seed: int) -> None:
    generator = random.Random(seed)

    def load(now_s: float) -> float:
        return (360 - 330 * math.cos(2 * math.pi * now_s / (24 * HOUR_S))) * generator.gauss(1, 0.1)

    changes = simulate(load, 24 * HOUR_S)
    assert 10 <= max(change.new_count for change in changes) <= 13
    assert changes[-1].new_count == 1
    assert len(rebounds(changes)) <= 2, changes


@pytest.mark.parametrize("seed", SEEDS)
def test_any_load_keeps_the_range_and_the_window(seed: int) -> None:
    generator = random.Random(seed)
    levels = [generator.choice([0, 30, 200, 900, 3000]) for _ in range(200)]
    changes = simulate(
        lambda now_s: levels[int(now_s / 170)] * generator.uniform(0.5, 1.5),
        6 * HOUR_S,
        start_delay_s=generator.choice([0, 30, 120]),
        is_complete=lambda _: generator.random() > 0.005,
    )
    assert rebounds(changes)
    assert all(1 <= change.new_count <= 20 for change in changes)
    for first, second in pairwise(changes):
        if first.new_count > first.old_count and second.new_count < second.old_count:
            assert second.time_s - first.time_s >= WINDOW_S


def test_slow_start_does_not_cause_further_scale_ups() -> None:
    changes = simulate(lambda _: 130, HOUR_S, start_delay_s=10 * MINUTE_S)
    assert [change.new_count for change in changes] == [2]


def test_full_cluster_limits_the_waiting_jobs_and_still_scales_down() -> None:
    changes = simulate(lambda now_s: 5000 if now_s < HOUR_S else 10, 2 * HOUR_S, capacity=2)
    assert max(change.new_count for change in changes) == 3
    assert changes[-1].new_count == 1
    assert changes[-1].time_s > HOUR_S


def test_missing_samples_prevent_scaling_down_but_not_up() -> None:
    changes = simulate(lambda _: 0, HOUR_S, count=5, is_complete=lambda now_s: now_s > 1000)
    assert [(change.time_s, change.new_count) for change in changes] == [(1000 + WINDOW_S, 1)]
    assert simulate(lambda _: 100, MINUTE_S, is_complete=lambda _: False)[0].new_count == 2


def counts_after(rule: AutoscaleRule, times_s: range, history: ScalingHistory, **fields: Any) -> list[int]:
    """Return the decisions for a series of equal samples, as if none of them were applied."""
    counts = []
    for time_s in times_s:
        count, _, history = decide(rule, history, LoadSample(time_s=time_s, **fields))
        counts.append(count)
    return counts


def test_queued_requests_raise_the_count_by_a_bounded_step() -> None:
    rule = AutoscaleRule(app_id="a", type="web", min_count=1, max_count=100, metric="requests", target=5)
    times_s = range(0, 15, 5)
    assert counts_after(rule, times_s, ScalingHistory(), count=1, serving_count=1, load=1000) == [1, 1, 5]
    assert counts_after(rule, times_s, ScalingHistory(), count=10, serving_count=10, load=1000) == [10, 10, 20]
    assert counts_after(rule, times_s, ScalingHistory(), count=5, serving_count=1, load=1000) == [5, 5, 5]


@pytest.mark.parametrize("load", [0, 1000])
def test_count_is_kept_while_no_job_serves(load: float) -> None:
    counts = counts_after(cpu_rule(), range(0, HOUR_S, 5), ScalingHistory(), count=3, serving_count=0, load=load)
    assert set(counts) == {3}


@pytest.mark.parametrize(("resume_s", "count"), [(290 + 60, 5), (295, 8)], ids=["gap", "manual scale"])
def test_window_starts_over_after_a_gap_or_a_manual_scale(resume_s: int, count: int) -> None:
    history = ScalingHistory()
    for time_s in range(0, 295, 5):
        history = decide(cpu_rule(), history, LoadSample(time_s=time_s, count=5, serving_count=5, load=0)).history
    times_s = range(resume_s, resume_s + WINDOW_S + 1, 5)
    counts = counts_after(cpu_rule(), times_s, history, count=count, serving_count=count, load=0)
    assert counts == [count] * (len(times_s) - 1) + [1]


@pytest.mark.parametrize(("count", "expected_count"), [(1, 2), (9, 4)])
def test_count_outside_the_range_is_corrected_at_once(count: int, expected_count: int) -> None:
    decision = decide(cpu_rule(2, 4), ScalingHistory(), LoadSample(time_s=0, count=count, serving_count=0, load=0))
    assert decision[:2] == (expected_count, "the range is 2..4")
