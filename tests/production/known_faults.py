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


def _restart_hostd(operator: ClusterOperator) -> None:
    for node in operator.lab.machines():
        operator.run("systemctl stop hostd", node)
        # A lab fails at its end if a daemon has logged an unexpected exception. Excuse only this one.
        node.run(
            "sed", "-i", "/'network maintenance'/s/unexpected KernelError/known KernelError/", "/var/log/hostd.log"
        )
        operator.run("systemctl start hostd", node)


KNOWN_FAULTS = (
    KnownFault(
        name="saved-firewall-is-not-repaired",
        issue=70,
        reproduction="reload_saved_firewall",
        during="reload_saved_firewall",
        symptom="recovery: .*network maintenance",
        consequences="errors: .*(status 50[0-4]|timed out)|tasks|apps",
        workaround=_restart_hostd,
    ),
    KnownFault(
        name="firewall-reload-interrupts",
        issue=70,
        reproduction="reload_firewall",
        during="reload_firewall reload_saved_firewall",
        # Sometimes the worker's connection to Valkey breaks silently, and Celery waits 48 s for a reply.
        symptom=r"errors: .* failed in [12]?\d s:|tasks: orders stay \w+: \d,|recovery: .* no new order is printed$",
        workaround=lambda operator: operator.run("flynn restart worker"),
    ),
)
