"""A restore never leaves the services of a compose project on different commits."""

from __future__ import annotations

import pytest

from controller import tables
from controller.admin.backup.kit_code import CodePlan
from controller.admin.backup.kit_state import KitState
from controller.model.apps import App
from controller.model.changes import Change, StoredChange, Submitter
from controller.model.compose import UP_KIND
from controller.model.history import EntryKind, HistoryEntry
from controller.model.releases import Release

SERVICES = ("worker", "web")


@pytest.mark.parametrize("is_resumed", [False, True])
@pytest.mark.parametrize(("rolled_out", "expected_number"), [((), 1), (("worker",), 1), (SERVICES, 2)])
def test_interrupted_deploy_is_undone_unless_every_service_was_rolled_out(
    rolled_out: tuple[str, ...], expected_number: int, is_resumed: bool
) -> None:
    state = KitState([])
    change = Change(id="c", kind=UP_KIND, summary="", actor="", created_at=15)
    state.put(tables.CHANGES, "c", StoredChange(change=change, submitter=Submitter(name="root"), queues=SERVICES))
    entries = {}
    for name in SERVICES:
        for number in (1, 2):
            id = f"{name}{number}"
            release = Release(id=id, app_id=name, number=number, artifact_ids=("image",), created_at=10 * number)
            state.put(tables.RELEASES, f"{name}/{id}", release)
        served_numbers = (1, 2) if name in rolled_out else (1,)
        entries[name] = [HistoryEntry(10 * n + 1, EntryKind.RELEASE, value=f"{name}{n}") for n in served_numbers]
        state.put(tables.APPS, name, App(id=name, name=name, release_id=entries[name][-1].value))

    assert not CodePlan(state, entries, {}, is_resumed=is_resumed).deploys
    assert {app.release_id for app in state.apps().values()} == {f"{name}{expected_number}" for name in SERVICES}
