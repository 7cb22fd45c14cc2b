"""Find out how far an attempt has come. Once it has handed its code to a change, that change's records tell."""

from __future__ import annotations

from contextlib import suppress

import msgspec

from controller import tables
from controller.model.changes import DeployReport
from controller.model.ci import Delivery
from controller.model.sources import AttemptStep
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Remedy

_REMEDIES_MAX = 4
_REMEDY_MAX_BYTES = 2048
"""All recent attempts of an app share one record, which must fit into one value of the store."""


async def with_change_results(store: Store, delivery: Delivery) -> Delivery:
    """Return an attempt with the report of its change, and with the remedies of the change's error."""
    change_id = delivery.attempt.change_id
    if not change_id:
        return delivery
    with suppress(RecordUnreadable):  # The attempt must end nevertheless.
        # The end of a change replaces its journal with its last event in one transaction, so the journal is read first.
        if journal := await tables.CHANGE_JOURNALS.get(store, change_id):
            return delivery.with_details(report=journal.deploy or DeployReport())
        for event in (await tables.CHANGE_EVENTS.list(store, f"{change_id}/")).readable.values():
            if event.outcome:
                error = event.outcome.error
                remedies = _remedies_to_keep(error.remedies) if error and error.remedies else ()
                return delivery.with_details(report=event.deploy or DeployReport(), remedies=remedies)
    return delivery


def _remedies_to_keep(remedies: tuple[Remedy, ...]) -> tuple[Remedy, ...]:
    """Select those that a page can offer as a button. The attempt's log has the commands of all."""
    usable = [item for item in remedies if item.request and len(msgspec.json.encode(item)) <= _REMEDY_MAX_BYTES]
    return tuple(usable[-_REMEDIES_MAX:])


def steps_of(delivery: Delivery, *, is_project: bool) -> tuple[AttemptStep, ...]:
    """Return the steps of an attempt. One that waits or was skipped has none."""
    state = delivery.attempt_state
    if state not in ("running", "failed", "cancelled", "deployed", "released"):
        return ()
    attempt = delivery.attempt
    done = attempt.report.done
    active = attempt.report.active
    if attempt.runs_in != "change":  # The code is fetched before there is a change.
        preparation = "pull the image" if attempt.image_reference else "build the code"
        preparation = "read the compose files" if is_project else preparation
        if attempt.change_id:
            done = (preparation, *done)
        else:
            active = preparation

    steps = [AttemptStep(description, "done") for description in done]
    if active and state in ("running", "failed", "cancelled"):
        steps.append(AttemptStep(active, state))
    elif active:  # A change that succeeds does not save its journal again.
        steps.append(AttemptStep(active, "done"))
    if state not in ("deployed", "released"):
        steps += [AttemptStep(description, "pending") for description in attempt.report.pending]
    return tuple(steps)
