"""What the visitor and the operator saw. The checks know nothing else. Names that end in `_at` are Unix times."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field

APPS = ("shop", "blog")
STORES = ("orders", "drafts", "uploads")
"""The shop's data in PostgreSQL, in Valkey and on its volume."""
PROJECT = "tickets"
"""The name of the compose project, of its team, and of the store of its orders. Not every cluster has it."""
PROJECT_APP = "tickets-web"
PROJECT_APPS = (PROJECT, PROJECT_APP, "tickets-worker", "tickets-migrate")
"""The first one runs nothing, and holds the project's source."""
ALL_APPS = (*APPS, PROJECT_APP)

ShopPage = Mapping[str, str]
"""The `version` (code), `banner` (a variable), `season` (a shared one) and `products` (migrations) on the home page."""


@dataclass(frozen=True)
class Visit:
    """One action of the visitor. If `action` is a store, it wrote `item`, acknowledged unless `error` is set."""

    app: str
    action: str
    started_at: float
    ended_at: float
    error: str = ""
    item: str = ""
    is_reset_by_move: bool = False
    """Whether its connection was open while the floating address moved to another node."""


@dataclass(frozen=True)
class ShopState:
    """The shop's page and the visitor's data at one time. Items sort in the order in which they were written."""

    at: float
    page: ShopPage
    items: Mapping[str, frozenset[str]]
    last_printed: str = ""
    overtaken: Mapping[str, str] = field(default_factory=dict)
    """The status of each order that is not printed, although a later one is."""
    reported_at: float = 0
    inventory: frozenset[str] = frozenset()
    """The settings and databases that the operator's commands list."""
    backup_ids: frozenset[str] = frozenset()
    project_version: str = ""
    """The version that all services of the compose project have."""
    project_attempts: frozenset[str] = frozenset()
    """The number, commit and outcome of each attempt to deploy it."""


@dataclass(frozen=True)
class OperatorCommand:
    line: str
    started_at: float
    ended_at: float
    status: int
    output: str


@dataclass(frozen=True)
class StatusReading:
    """The states in `flynn apps`, which are missing if it failed, and the findings of `hostd doctor --json`."""

    at: float
    app_states: Mapping[str, str]
    findings: list[dict[str, str]]


@dataclass(frozen=True)
class ReceivedAlert:
    at: float
    problem_id: str
    event: str
    kind: str
    problem_started_at: float
    text: str


@dataclass
class Interruption:
    """A fault or an announcement. Until it ends, the visitor may see errors in `apps`."""

    cause: str
    is_fault: bool
    started_at: float
    ended_at: float = math.inf
    apps: tuple[str, ...] = ("shop",)


@dataclass(frozen=True)
class Rewind:
    """A store must return to one moment between `earliest_at` and `latest_at`.

    The switch happens between `started_at` and `ended_at`, so the writes of that period may or may not survive.
    """

    earliest_at: float
    latest_at: float
    started_at: float = math.inf
    ended_at: float = math.inf


@dataclass(frozen=True)
class RestoredMoment:
    """What a restore to `at` returned. A restore of only the database has no `code`.

    `code` has the page's fields except `products`. `columns` are the numbers of the migrations that the schema has.
    """

    at: float
    code: ShopPage
    products: str
    columns: frozenset[str]
    orders: frozenset[str]


@dataclass(frozen=True)
class BrokenPromise:
    check: str
    message: str


@dataclass
class StepRecord:
    """One step. `deploys` has the part of the page that each deploy should have changed.

    For a deploy of the compose project, that is its version under the key `PROJECT`.
    """

    text: str
    started_at: float
    deploys: list[tuple[OperatorCommand, ShopPage]] = field(default_factory=list)
    rewinds: dict[str, Rewind] = field(default_factory=dict)
    """By store. The key `page` stands for the code and the settings."""
    violations: list[BrokenPromise] = field(default_factory=list)
    excused: list[BrokenPromise] = field(default_factory=list)
    """The violations that known faults explain."""

    @property
    def operations(self) -> set[str]:
        return {part.partition(":")[0] for part in self.text.split("+")}


@dataclass
class ProductionHistory:
    """All lists are in order of time. `states` has the state after each finished step, beginning with the setup."""

    steps: list[StepRecord] = field(default_factory=list)
    states: list[ShopState] = field(default_factory=list)
    visits: list[Visit] = field(default_factory=list)
    pages: list[tuple[float, ShopPage]] = field(default_factory=list)
    commands: list[OperatorCommand] = field(default_factory=list)
    readings: list[StatusReading] = field(default_factory=list)
    alerts: list[ReceivedAlert] = field(default_factory=list)
    interruptions: list[Interruption] = field(default_factory=list)
    backups: list[OperatorCommand] = field(default_factory=list)
    """The operator's successful backups of Valkey and the volume."""
    restored_at: float = 0
    """When the cluster was last restored onto new machines."""
    booted_at: float = 0
    """When all nodes last started. A cluster that is off cannot notice an outage."""

    def writes(self, store: str) -> list[Visit]:
        return [visit for visit in self.visits if visit.action == store]

    def items_at(self, store: str, at: float, *, is_switched: bool = False) -> frozenset[str]:
        """Return the items that the visitor knew to be stored at a time.

        A restore switches the data at some point of its command. `is_switched` assumes its start instead of its end.
        """
        for step, state in zip(self.steps, self.states, strict=False):
            rewind = step.rewinds.get(store)
            if rewind and (rewind.started_at if is_switched else rewind.ended_at) < at < state.at:
                return state.items[store] - {write.item for write in self.writes(store) if write.ended_at > at}
        empty = ShopState(0, {}, {store: frozenset()})
        state = next((state for state in reversed(self.states) if state.at <= at), empty)
        later = (write.item for write in self.writes(store) if not write.error and state.at < write.ended_at <= at)
        return state.items[store].union(later)

    def last_backup_before(self, at: float) -> float:
        return max(backup.started_at for backup in self.backups if backup.ended_at <= at)

    def interruptions_in(self, started_at: float, ended_at: float) -> list[Interruption]:
        return [item for item in self.interruptions if item.started_at <= ended_at and started_at <= item.ended_at]

    def has_fault_in(self, started_at: float, ended_at: float) -> bool:
        return any(item.is_fault for item in self.interruptions_in(started_at, ended_at))

    def open_alerts(self, at: float) -> list[ReceivedAlert]:
        latest = {alert.problem_id: alert for alert in self.alerts if self.restored_at < alert.at <= at}
        return [alert for alert in latest.values() if alert.event == "started"]
