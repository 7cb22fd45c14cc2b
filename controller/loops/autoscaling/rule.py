"""The autoscaling rule: a pure function from a process type's recent load to its number of jobs.

It follows Kubernetes' Horizontal Pod Autoscaler. The *demand* is the number of jobs that would carry the measured load
at exactly the target. It does not depend on the current count, so a change of the count is not mistaken for a change of
the load. Each decision uses the mean demand of the last `SMOOTHING_SAMPLES` samples.

- **Up**, at once, if the demand exceeds the count by more than `TOLERANCE`. The new count is the demand, rounded up.
  It is at most twice the jobs that serve, or `STEP_MIN` more, so jobs that cannot start do not pile up.
- **Down** to the lowest count that would have kept the load `TOLERANCE` below the target during the whole
  stabilization window.
- **Unknown load argues against either change.** For scaling up, a job that does not serve yet counts as idle. For
  scaling down, it counts as being as busy as the others. An incomplete sample counts as a demand of the current count.

Why it does not flap. A scale-up records the new count as a demand, so the next scale-down is at least one window later.
After a scale-down, the demand must exceed the peak of a whole window by more than twice `TOLERANCE` before the count
rises again. If that happens within `REBOUND_WINDOWS` windows, the scale-down was premature, and the window becomes
`REBOUND_WINDOWS + 1` times as long. It stays so until a scale-down has lasted. Peaks that are closer together than the
long window therefore reverse a scale-down once, and from then on keep their jobs.

Source: https://kubernetes.io/docs/tasks/run-application/horizontal-pod-autoscale/#algorithm-details
"""

from __future__ import annotations

import math
from dataclasses import dataclass, replace
from statistics import fmean
from typing import NamedTuple

from controller.model.formations import AutoscaleRule, LoadSample

SAMPLE_INTERVAL_S = 5.0
SMOOTHING_SAMPLES = 3
SAMPLE_GAP_MAX_S = 30.0
"""After a longer gap between two samples, the load in between is unknown and the history starts over."""
TOLERANCE = 0.1
STEP_MIN = 4
REBOUND_WINDOWS = 3


class _Demand(NamedTuple):
    time_s: float
    jobs: float


@dataclass(frozen=True, kw_only=True)
class ScalingHistory:
    """What the rule remembers between samples. `count` is the result of the last decision."""

    count: int = 0
    recent_samples: tuple[LoadSample, ...] = ()
    demands: tuple[_Demand, ...] = ()
    """The highest plausible demand at each sample of the window."""
    scaled_down_s: float | None = None
    """The time of the last change, if it was a scale-down."""
    has_long_window: bool = False


class ScalingDecision(NamedTuple):
    """The number of jobs to run. `reason` is empty if that is the current count."""

    new_count: int
    reason: str
    history: ScalingHistory


def decide(rule: AutoscaleRule, history: ScalingHistory, sample: LoadSample) -> ScalingDecision:
    """Decide how many jobs to run. Pass the returned history to the next call, or an empty one to start over."""
    history = _record(rule, history, sample)
    count, reason = _choose_count(rule, history, sample)
    if count < sample.count:
        history = replace(history, scaled_down_s=sample.time_s)
    elif count > sample.count:
        has_long_window = history.has_long_window or history.scaled_down_s is not None
        demands = (*history.demands, _Demand(sample.time_s, count))
        history = replace(history, demands=demands, scaled_down_s=None, has_long_window=has_long_window)
    return ScalingDecision(count, reason, replace(history, count=count))


def _record(rule: AutoscaleRule, history: ScalingHistory, sample: LoadSample) -> ScalingHistory:
    """Add a sample to the history, and drop what is too old to matter."""
    now_s = sample.time_s
    has_gap = not history.recent_samples or now_s - history.recent_samples[-1].time_s > SAMPLE_GAP_MAX_S
    if has_gap or history.count != sample.count:  # Keep a count that was set from outside for one window.
        history = replace(history, recent_samples=(), demands=(_Demand(now_s, sample.count),))
    if history.scaled_down_s is not None and now_s - history.scaled_down_s > REBOUND_WINDOWS * rule.down_after_s:
        history = replace(history, scaled_down_s=None, has_long_window=False)
    samples = (*history.recent_samples, sample)[-SMOOTHING_SAMPLES:]
    demand = fmean(_highest_demand(rule, each) for each in samples)
    if not (sample.is_complete and sample.serving_count):
        demand = max(demand, sample.count)
    demands = tuple(each for each in history.demands if now_s - each.time_s < _window_s(rule, history))
    return replace(history, recent_samples=samples, demands=(*demands, _Demand(now_s, demand)))


def _window_s(rule: AutoscaleRule, history: ScalingHistory) -> float:
    return rule.down_after_s * (REBOUND_WINDOWS + 1 if history.has_long_window else 1)


def _highest_demand(rule: AutoscaleRule, sample: LoadSample) -> float:
    """Return the demand if the jobs that do not serve yet were as busy as the others."""
    return sample.load / rule.target * max(1.0, sample.count / max(1, sample.serving_count))


def _choose_count(rule: AutoscaleRule, history: ScalingHistory, sample: LoadSample) -> tuple[int, str]:
    count, serving_count = sample.count, sample.serving_count
    if not rule.min_count <= count <= rule.max_count:
        return min(max(count, rule.min_count), rule.max_count), f"the range is {rule.min_count}..{rule.max_count}"
    target = f"the target is {rule.format_load(rule.target)} per job"
    load = fmean(each.load for each in history.recent_samples)
    is_overloaded = len(history.recent_samples) == SMOOTHING_SAMPLES and load > count * rule.target * (1 + TOLERANCE)
    if is_overloaded and serving_count:
        step_limit = max(2 * serving_count, serving_count + STEP_MIN)
        if (higher_count := min(math.ceil(load / rule.target), step_limit, rule.max_count)) > count:
            return higher_count, f"{rule.format_load(load / serving_count)} per job; {target}"
    peak_demand = max(demand.jobs for demand in history.demands)
    if (lower_count := max(math.ceil(peak_demand / (1 - TOLERANCE)), rule.min_count)) < count:
        peak_load = rule.format_load(peak_demand * rule.target / count)
        return lower_count, f"at most {peak_load} per job for {_window_s(rule, history):g} s; {target}"
    return count, ""
