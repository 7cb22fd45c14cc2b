"""Formations, and the autoscaling and sleep settings that change them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from controller.model.releases import PROCESS_TYPES_MAX
from discovery.wire.limits import NameStr, max_entries

PROCESS_COUNT_MAX = 500
"""The maximum number of jobs of one process type."""


DEFAULT_SLEEP_AFTER_S = 900.0
SLEEP_AFTER_MAX_S = 30 * 86400.0


class Formation(msgspec.Struct, frozen=True, kw_only=True):
    """The desired number of jobs for each process type of a release."""

    app_id: str
    release_id: str
    processes: dict[str, int] = {}
    updated_at: float = 0


class Scale(msgspec.Struct, frozen=True, kw_only=True):
    """A request to scale. Omitted process types keep their counts. An empty `release_id` means the current release."""

    processes: Annotated[dict[str, int], max_entries(PROCESS_TYPES_MAX)]
    release_id: NameStr = ""


class NewAutoscaleRule(msgspec.Struct, frozen=True, kw_only=True):
    """A request to autoscale a process type between two counts.

    `target` is the desired load per job. For `cpu`, it is a percentage of one core, or of the job's CPU quota if that
    is lower. For `requests`, it is the number of requests in progress. Jobs are stopped only after the load has been
    low for `down_after_s`.
    """

    min_count: int
    max_count: int
    metric: Literal["cpu", "requests"] = "cpu"
    target: float = 70.0
    down_after_s: float = 300.0


class AutoscaleRule(NewAutoscaleRule, frozen=True, kw_only=True):
    """A stored autoscaling rule. It belongs to the app, and applies to whichever release is current."""

    app_id: str
    type: str

    def format_load(self, load: float) -> str:
        """Return a load with the unit of this rule's metric."""
        return f"{load:.0f}% CPU" if self.metric == "cpu" else f"{round(load, 1):g} concurrent requests"


class AutoscaleChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change that autoscaling made. It is the data of an event of kind `autoscale`."""

    old_count: int
    new_count: int
    reason: str
    changed_at: float


class AutoscaleStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A rule and its effect. `load_per_job` is `None` if it cannot be measured. `changes` are newest first.

    `pause_reason` explains why the rule is not being applied, and `wait_reason` why jobs cannot be placed.
    """

    rule: AutoscaleRule
    count: int
    load_per_job: float | None = None
    pause_reason: str = ""
    wait_reason: str = ""
    changes: tuple[AutoscaleChange, ...] = ()


class SleepSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The time without a request after which an app's web processes are stopped. 0 disables sleep."""

    after_s: float


class SleepStatus(SleepSettings, frozen=True, kw_only=True):
    """An app's sleep settings and state. `obstacle` explains why it stays awake although sleep is enabled."""

    is_asleep: bool = False
    obstacle: str = ""


@dataclass(frozen=True, kw_only=True)
class LoadSample:
    """One measurement of a process type. `time_s` is on the monotonic clock.

    `count` is the desired number of jobs, and `serving_count` the number that share the `load`. The load is their sum,
    in the unit of the rule's target. `is_complete` is false if a node or router that should have reported did not.
    """

    time_s: float
    count: int
    serving_count: int
    load: float
    is_complete: bool = True
