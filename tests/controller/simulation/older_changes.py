"""Make a running change look as if a controller of release 1.1.0 had begun it.

That controller cannot run in this process. So this code runs the first attempt, and its journal is then rewritten.
`tests/lab/test_update_during_changes.py` uses the real one.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.engine.steps import DeployStep, discard_undos
from discovery.types import Delete
from discovery.wire.errors import Unavailable

OLD_KEY_PREFIXES = ("checked", "has effects", "rehearsal ", "release command ", "job ")
OLD_RECORD_FIELDS = ("release_id", "base_id", "was_serving", "earlier_ids")


async def keep_only_old_entries(run: ChangeRun, added_values: dict[str, str]) -> None:
    """Remove from a change's records whatever release 1.1.0 does not store."""
    values = {key: value for key, value in run._journal.values.items() if key.startswith(OLD_KEY_PREFIXES)}
    for key, value in run._journal.values.items():
        if key.startswith("deploy "):
            values[key] = json.dumps(
                {name: item for name, item in json.loads(value).items() if name in OLD_RECORD_FIELDS}
            )
    run._journal = replace(run._journal, values=values | added_values)
    await discard_undos(run)
    await run.api.store.raw.txn([], [Delete(tables.CHANGE_BUILDS.prefix, is_prefix=True)])


def update_after(
    monkeypatch: pytest.MonkeyPatch, step_type: type[DeployStep], adjust: Callable[[Any], Awaitable[dict[str, str]]]
) -> None:
    """Interrupt the next change after a step outside its rehearsal. `adjust` returns more entries for the journal."""
    run_step = step_type.run
    derived_id = ChangeRun.derived_id

    async def run_and_stop(step: Any, run: ChangeRun) -> None:
        await run_step(step, run)
        if not run.is_resumed and not step.plan.apps[0].is_rehearsal:
            await keep_only_old_entries(run, await adjust(step))
            raise Unavailable("the controller is stopping")

    def derived_id_by_version(run: ChangeRun, label: str) -> str:
        """Release 1.1.0 derives other IDs for its releases."""
        is_old_release = label.startswith("target ") and not run.is_resumed
        return derived_id(run, f"old {label}" if is_old_release else label)

    monkeypatch.setattr(step_type, "run", run_and_stop)
    monkeypatch.setattr(ChangeRun, "derived_id", derived_id_by_version)
