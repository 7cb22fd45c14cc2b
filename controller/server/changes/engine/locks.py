"""Wait, within a change, until nothing else is working on an app."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

from controller.server.changes.engine.run import ChangeRun
from controller.state import app_lock


async def wait_for_holder(run: ChangeRun, find_holder: Callable[[], Awaitable[str | None]]) -> None:
    await app_lock.wait_for_holder(find_holder, partial(run.print, is_notice=True))


async def wait_until_idle(run: ChangeRun, app_id: str) -> None:
    """Wait for the migration or deployment that an earlier operation or attempt has left running."""
    await wait_for_holder(run, partial(app_lock.running_migration, run.api.store.raw, app_id))
    await wait_for_deployment(run, app_id)


async def wait_for_deployment(run: ChangeRun, app_id: str) -> None:
    await wait_for_holder(run, partial(app_lock.running_deployment, run.api.store.raw, app_id))
