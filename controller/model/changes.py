"""Changes: requests that the controller stores, and that its leader carries out in several steps."""

from __future__ import annotations

from typing import Literal

import msgspec
from msgspec.structs import replace

from controller.model.builds import BuildOutcome
from discovery.wire.errors import ErrorBody, Remedy

ChangeState = Literal["running", "succeeded", "failed", "cancelled"]

_STEPS_MAX = 20
"""How many done and how many pending steps a `DeployReport` lists. The store keeps one for each recent attempt."""
_STEP_CHARS_MAX = 120
_RELEASES_MAX = 64


class DeployReport(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How far the deploy of a change has come. It is only for display, and has no secrets.

    Attributes:
        done, active, pending: The steps, as its plan describes them. If the change has failed, `active` is the step
            that failed. It is empty if the failure was in a step that plans omit.
        release_ids: The releases that the deploy has created, in any of its apps.
        rehearsal: The name of the record with the report of its rehearsal.
        has_restore_point: Whether it has tried to record the state of its databases before a migration.
        has_data_at_risk: Whether it was refused because the old jobs have data outside their volumes.
    """

    done: tuple[str, ...] = ()
    active: str = ""
    pending: tuple[str, ...] = ()
    release_ids: tuple[str, ...] = ()
    rehearsal: str = ""
    has_restore_point: bool = False
    has_data_at_risk: bool = False

    def expecting(self, steps: list[str]) -> DeployReport:
        """Return the report with other pending steps. A resumed change repeats steps, which are then not done."""
        pending = tuple(step[:_STEP_CHARS_MAX] for step in steps[:_STEPS_MAX])
        return replace(self, done=tuple(step for step in self.done if step not in pending), active="", pending=pending)

    def starting(self, step: str) -> DeployReport:
        active = step[:_STEP_CHARS_MAX]
        return replace(self, active=active, pending=tuple(other for other in self.pending if other != active))

    def finishing(self) -> DeployReport:
        """Return the report after the active step has succeeded."""
        return replace(self, done=(*self.done, self.active)[-_STEPS_MAX:], active="")

    def with_release(self, release_id: str) -> DeployReport:
        return replace(self, release_ids=tuple(dict.fromkeys((*self.release_ids, release_id)))[:_RELEASES_MAX])


class ChangeOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """How a change ended. Unless it succeeded, it has an `error`, and the other fields describe its steps.

    `interrupted` is a step that had begun. It may have taken effect, or may still do so. `build` is the result of
    a `NewCodeDeploy`. A change that succeeded has a `warning` if the app still does not work.
    """

    error: ErrorBody | None = None
    warning: str | msgspec.UnsetType = msgspec.UNSET
    changed: tuple[str, ...] = ()
    interrupted: str = ""
    unchanged: tuple[str, ...] = ()
    build: BuildOutcome | msgspec.UnsetType = msgspec.UNSET

    def report(self) -> list[str]:
        """Return the lines that say what was and was not changed."""
        sections = {
            "Changed:": self.changed,
            "Begun, and may have taken effect:": (self.interrupted,) if self.interrupted else (),
            "Not changed:": self.unchanged,
        }
        lines = []
        for title, steps in sections.items():
            if steps:
                lines += [title, *(f"  {step}" for step in steps)]
        return lines


class Change(msgspec.Struct, frozen=True, kw_only=True):
    """A change. It is `running` also while it waits for its turn. `app_id` is set if it is of one existing app."""

    id: str
    kind: str
    summary: str
    actor: str
    app: str = ""
    app_id: str = ""
    state: ChangeState = "running"
    outcome: ChangeOutcome | None = None
    created_at: float = 0
    finished_at: float = 0
    discards_files: bool | msgspec.UnsetType = msgspec.UNSET
    """Set if its deploys go ahead although the old jobs have data outside their volumes."""


class ChangeLine(msgspec.Struct, frozen=True, omit_defaults=True):
    """A line of progress. A notice belongs on stderr. A line about a job has a `timestamp`."""

    text: str
    is_notice: bool = False
    timestamp: float = 0


class ChangeEvent(msgspec.Struct, frozen=True, kw_only=True):
    """Progress of a change, numbered from 1. A gap means that older output was dropped. The last has the `outcome`."""

    number: int
    lines: tuple[ChangeLine, ...] = ()
    outcome: ChangeOutcome | None = None
    deploy: DeployReport | msgspec.UnsetType = msgspec.UNSET
    """Set with the outcome, if the change has begun a deploy."""


class Submitter(msgspec.Struct, frozen=True, kw_only=True):
    """The credential with which a change acts, without its secret. A cluster key is identified by its `name`."""

    name: str
    user_id: str = ""
    token_id: str = ""
    address: str = ""
    project_app_id: str | msgspec.UnsetType = msgspec.UNSET
    """Set instead of a credential if a commit deploys a project. The change acts on the project of this app."""


class StoredChange(msgspec.Struct, frozen=True, kw_only=True):
    """The record of a change. It is written again only at its end, so its revision is its position in the `queues`.

    `size_bytes` is the size of its input while it runs, and that of its output afterwards.
    """

    change: Change
    submitter: Submitter
    queues: tuple[str, ...] = ()
    size_bytes: int = 0

    @property
    def app_ids(self) -> list[str]:
        """The apps whose locks it takes. The names of all other queues contain a space."""
        return [queue for queue in self.queues if " " not in queue]


class ChangeJournal(msgspec.Struct, frozen=True, kw_only=True):
    """What one attempt of a change leaves to the next. `pending` is by app name, and includes the `active` step."""

    done: tuple[str, ...] = ()
    active: str = ""
    pending: dict[str, tuple[str, ...]] = {}
    values: dict[str, str] = {}
    build: BuildOutcome | msgspec.UnsetType = msgspec.UNSET
    deploy: DeployReport | msgspec.UnsetType = msgspec.UNSET
    warning: str | msgspec.UnsetType = msgspec.UNSET


class UndoResult(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """What the undo of a step has to report.

    Attributes:
        notes: Sentences for the hint of the change's error.
        has_effects: Whether the step's effects remain by design, as those of a migration do.
        has_failed: Whether they remain although they should have been reversed.
    """

    notes: tuple[str, ...] = ()
    remedies: tuple[Remedy, ...] = ()
    has_effects: bool = False
    has_failed: bool = False


class StoredUndo(msgspec.Struct, frozen=True, kw_only=True):
    """The undo of a step that a running change has begun. It has a `result` once it has run.

    `type` names its class, and `fields` is its JSON. `step` is the step as the change's report lists it.
    """

    type: str
    fields: str
    step: str = ""
    result: UndoResult | None = None


class AppHold(msgspec.Struct, frozen=True, kw_only=True):
    """An entry in the queues of some apps' locks. `description` names its operation for those that wait."""

    app_ids: tuple[str, ...]
    description: str
