"""Faults of the platform that an open issue will fix. Delete an entry together with its fault.

An entry excuses only the violations that match its pattern, in steps with one of its operations.
`test_replays.py` runs each reproduction, and fails once it no longer shows the fault.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass

from tests.production.history import BrokenPromise, StepRecord
from tests.production.operator import ClusterOperator


@dataclass(frozen=True, kw_only=True)
class KnownFault:
    name: str
    issue: int
    reproduction: str
    during: str
    """The operations, separated by spaces."""
    symptom: str
    """A regular expression for the start of `CHECK: MESSAGE`."""
    consequences: str = "$"
    """Likewise, for violations that are excused only in a step that has the symptom."""
    after: str = ""
    """An operation that must have run in an earlier step."""
    workaround: Callable[[ClusterOperator], object] | None = None
    """Repairs the cluster, so that the run can continue."""

    def explains(self, steps: list[StepRecord]) -> list[BrokenPromise]:
        """Return the violations of the last step that this fault causes."""

        def matching(pattern: str) -> list[BrokenPromise]:
            return [item for item in steps[-1].violations if re.match(pattern, f"{item.check}: {item.message}", re.S)]

        is_prepared = not self.after or any(self.after in step.operations for step in steps[:-1])
        if is_prepared and steps[-1].operations & set(self.during.split()) and matching(self.symptom):
            return matching(f"{self.symptom}|{self.consequences}")
        return []


KNOWN_FAULTS: tuple[KnownFault, ...] = ()
