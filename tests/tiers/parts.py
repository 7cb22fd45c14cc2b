"""The parts of the test suite, and the tiers that run them.

Every test belongs to exactly one part: the first one in `PARTS` that matches its file and its markers. The last part
matches every test, so none can fall between the parts.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from fnmatch import fnmatch

from tests.support.selection import SCENARIO_FILES

ISOLATION_FILES = (
    *SCENARIO_FILES,
    "controller/server/api/test_access_matrix.py",
    "controller/simulation/test_operation_pairs.py",
    "hostd/escape/*",
    "hostd/runtime/cgroup/test_tree.py",
    "hostd/runtime/security/*",
    "hostd/test_default_job.py",
    "netns/test_isolation_rules.py",
    "test_releases.py",
)


@dataclass(frozen=True)
class SuitePart:
    """The tests that have `marker`, in the files that match one of `patterns`, which are relative to tests/.

    Attributes:
        budget_min: The most that the recorded durations of the part's files may add up to. Several files run at once,
            so the budgets add up to several times the duration of a run.
        batch_s: One pytest process runs files until their recorded durations reach this. A part whose processes are
            expensive to start has larger batches.
        runs_alone: Whether nothing else may run beside the part, because its tests measure real time.
        stall_timeout_s: A process is stopped if it starts no test for this long. This must exceed the timeout of each
            of the part's tests. It ends a test that is blocked in the kernel, where that timeout cannot interrupt it.
    """

    name: str
    marker: str = ""
    patterns: tuple[str, ...] = ("*",)
    budget_min: int = 0
    batch_s: int = 60
    runs_alone: bool = False
    stall_timeout_s: int = 7800

    def matches(self, path: str, markers: Collection[str]) -> bool:
        has_marker = not self.marker or self.marker in markers
        return has_marker and any(fnmatch(path, f"tests/{pattern}") for pattern in self.patterns)


PARTS = (
    SuitePart("production-short", "cluster", ("production/*",), budget_min=15),
    SuitePart("boot", "cluster", ("vm/*",), budget_min=8),
    SuitePart("cluster", "cluster", budget_min=40),
    # The three parts above come first, so a test that is marked `cluster` runs in CI even if its file is a campaign.
    SuitePart("campaign", "campaign", stall_timeout_s=4 * 3600 + 600),
    SuitePart("production", "slow", ("production/*",), budget_min=80),
    SuitePart("vm", "slow", ("vm/*",), budget_min=45),
    SuitePart("lab", "slow", ("lab/*",), budget_min=80),
    # Each process of this part installs a node, which all of its files then copy.
    SuitePart("single-node", "slow", ("e2e/*",), budget_min=100, batch_s=400),
    SuitePart("components", "slow", budget_min=105),
    SuitePart("timing", "timing", budget_min=4, batch_s=600, runs_alone=True, stall_timeout_s=900),
    SuitePart("isolation", "integration", ISOLATION_FILES, budget_min=10, stall_timeout_s=900),
    SuitePart("integration", "integration", budget_min=30, stall_timeout_s=1800),
    SuitePart("logic", budget_min=30, stall_timeout_s=900),
)
PARTS_BY_NAME = {part.name: part for part in PARTS}

GATE = "test-all"
"""The tier that a commit must pass before it is released."""
NOT_IN_GATE = ("campaign", "production-short", "boot")
"""The last two are short forms for CI. The gate's parts `production` and `vm` have the same operations and tests."""
TIERS = {
    "test": ("logic",),
    "test-cluster": ("isolation", "cluster", "boot", "production-short"),
    GATE: tuple(part.name for part in PARTS if part.name not in NOT_IN_GATE),
    "long-tests": ("campaign",),
}
TEST_VARIABLES = (
    "DURATION_S",
    "EDITS",
    "FIREWALL_RELOADS",
    "IMPORT_MIB",
    "PARTITIONS",
    "PYTEST_ADDOPTS",
    "REQUESTS",
    "SEED",
    "WAKE_COUNT",
    "WAKES",
)
"""Environment variables that select tests, or change their size or seed. A run with any of them is not recorded."""


def part_of(path: str, markers: Collection[str]) -> SuitePart:
    """Return the part of a test, given its file relative to the checkout and the names of its markers."""
    return next(part for part in PARTS if part.matches(path, markers))
