"""Wait, within a change, until nothing else is working on an app."""

from __future__ import annotations

from functools import partial

from controller.server.changes.engine.run import ChangeRun
from controller.state import app_lock


async def wait_until_idle(run: ChangeRun, app_id: str) -> None:
    """Wait for the work on an app that is in no queue (`app_lock.AppWork`). The change must hold the app's lock.

    The change has waited for such work before its first step. But more can begin later: an earlier step may have left
    some running, and the rename of another app restarts the apps that link to it.
    """
    find_work = partial(app_lock.find_work, run.api.store.raw, [app_id])
    await app_lock.wait_while_busy(find_work, partial(run.print, is_notice=True))
