"""One attempt of a change: its input, its output, and the journal of its steps.

After a change of leader, the function of a change's kind is called again from its start. It compares the wanted state
with the current one, so the journal serves the report of a failure and does not decide what is skipped.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from controller import tables
from controller.model.builds import UNRELEASED_DETAIL, BuildOutcome
from controller.model.changes import AppHold, Change, ChangeJournal, ChangeLine, DeployReport
from controller.model.errors import DeploymentRolledBack
from controller.model.masking import shorten_output
from controller.server.changes.engine.caller import CallerApi
from controller.server.changes.engine.output import ChangeOutput
from controller.server.changes.engine.records import HAS_EFFECTS_KEY, digest, step_label
from controller.state.app_lock import describe_change
from discovery.wire.errors import ServiceError
from discovery.wire.http.server import decode_request

T = TypeVar("T")

_JOURNAL_BYTES_PER_STEP = 8192
"""A larger journal is not saved at every step, or the bytes written would grow with the square of the steps."""
_WARNING_CHARS_MAX = 300


@dataclass(frozen=True)
class ChangeStep:
    """A part of a change that has no undo. Its description has no secrets."""

    description: str
    action: Callable[[], Awaitable[object]]


class ChangeRun:
    """What the function of a change's kind works with.

    Attributes:
        is_resumed: Whether an earlier attempt may have acted.
        is_in_step: Whether a step of the report is running. The steps inside that one are not reported.
    """

    def __init__(
        self,
        change: Change,
        api: CallerApi,
        *,
        content: bytes,
        journal: ChangeJournal,
        output: ChangeOutput,
        is_resumed: bool,
    ) -> None:
        self.change = change
        self.api = api
        self.output = output
        self.is_resumed = is_resumed
        self._content = content
        self.is_in_step = False
        self._saved_journal: ChangeJournal | None = journal
        self._journal = journal if is_resumed else replace(journal, active="")
        self._allowance_bytes = 0  # Each step adds to this. A journal that fits into it is saved, which uses it up.
        self._inherited_step = self._journal.active  # An earlier attempt was in this step, and may have acted.

    @property
    def has_passed_checks(self) -> bool:
        """Whether an earlier attempt has begun to change the apps, which it does only after all of its checks."""
        return self.is_resumed and bool(self.recall(HAS_EFFECTS_KEY))

    def input(self, input_type: type[T]) -> T:
        """Return the input. Raises `Invalid` if a newer controller has accepted a field that this one would ignore."""
        return decode_request(self._content, input_type)

    @contextmanager
    def acting_through(self, api: CallerApi) -> Iterator[None]:
        """Replace `api` for the operations in the block."""
        own_api, self.api = self.api, api
        try:
            yield
        finally:
            self.api = own_api

    def print(self, text: str, *, is_notice: bool = False, timestamp: float = 0) -> None:
        """Add a line of progress. It must have no secrets."""
        self.output.add(ChangeLine(text, is_notice, timestamp))

    async def lock_new_app(self, app_id: str) -> None:
        """Hold the lock of an app that this change has created, until the change ends."""
        hold = AppHold(app_ids=(app_id,), description=describe_change(self.change))
        await tables.APP_HOLDS.put(self.api.store.raw, f"{self.change.id}/{app_id}", hold)

    async def set_warning(self, text: str) -> None:
        """Record in one short line that the app does not work, although the change succeeds."""
        self._journal = replace(self._journal, warning=shorten_output(text, _WARNING_CHARS_MAX))
        await self.save_journal()

    async def set_build_outcome(self, outcome: BuildOutcome) -> None:
        self._journal = replace(self._journal, build=outcome)
        await self.save_journal()

    @property
    def report(self) -> DeployReport:
        """The progress of the change's deploy. A new value is stored with the next write of the journal."""
        return self._journal.deploy or DeployReport()

    @report.setter
    def report(self, report: DeployReport) -> None:
        self._journal = replace(self._journal, deploy=report)

    def derived_id(self, label: str) -> str:
        """Return an ID that is the same in every attempt."""
        return digest(f"{self.change.id} {self.change.created_at} {label}", 32)

    def recall(self, key: str) -> str | None:
        return self._journal.values.get(key)

    async def remember(self, key: str, value: str) -> None:
        """Store a small value for later attempts."""
        self._journal = replace(self._journal, values=self._journal.values | {key: value})
        await self.save_journal()

    def expect(self, app_name: str, descriptions: Iterable[str]) -> None:
        """State what remains to be done for an app. If an interrupted step is no longer needed, it has been done."""
        journal, labels = self._journal, tuple(step_label(app_name, text) for text in descriptions if text)
        if journal.active in journal.pending.get(app_name, ()) and journal.active not in labels:
            journal = replace(journal, done=(*journal.done, journal.active), active="")
        self._journal = replace(journal, pending=journal.pending | {app_name: labels})

    @property
    def expected_apps(self) -> list[str]:
        """The names that have been passed to `expect`."""
        return list(self._journal.pending)

    @property
    def active_step(self) -> str:
        """The step of the report that is running now, or an empty string."""
        return self._journal.active if self.is_in_step else ""

    async def perform(self, app_name: str, steps: Sequence[ChangeStep]) -> None:
        """Run an app's remaining steps."""
        self.expect(app_name, [step.description for step in steps])
        for step in steps:
            await self.perform_step(app_name, step.description, step.action)

    async def perform_step(self, app_name: str, description: str, action: Callable[[], Awaitable[object]]) -> None:
        """Run a step that has been passed to `expect`, and record its progress for the report."""
        label = step_label(app_name, description)
        write_count = self.api.writes.count
        self._journal = replace(self._journal, active=label)
        self._allowance_bytes += _JOURNAL_BYTES_PER_STEP
        self.is_in_step = True
        try:
            if len(msgspec.json.encode(self._journal)) <= self._allowance_bytes:
                self._allowance_bytes = 0
                await self.save_journal()
            await action()
        except BaseException as error:
            # The report names the active step as interrupted. That would be misleading if it has changed nothing.
            is_unreleased = isinstance(error, ServiceError) and UNRELEASED_DETAIL in error.detail
            is_untouched = (self.api.writes.count == write_count or is_unreleased) and label != self._inherited_step
            if is_untouched or isinstance(error, DeploymentRolledBack):
                self._journal = replace(self._journal, active="")
            raise
        finally:
            self.is_in_step = False
        journal = self._journal
        pending = journal.pending | {app_name: tuple(item for item in journal.pending[app_name] if item != label)}
        self._journal = replace(journal, done=tuple(dict.fromkeys((*journal.done, label))), active="", pending=pending)

    async def save_journal(self) -> None:
        if (journal := self._journal) != self._saved_journal:
            self._saved_journal = None  # An interrupted write may still be applied.
            await tables.CHANGE_JOURNALS.put(self.api.store.raw, self.change.id, journal)
            self._saved_journal = journal


ChangeFunction = Callable[[ChangeRun], Awaitable[None]]
"""Carries out the changes of one kind. A `ServiceError` fails the change, or with `retry` only the attempt."""
