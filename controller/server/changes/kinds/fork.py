"""The change of `flynn fork`."""

from __future__ import annotations

from controller.model.forks import ForkKind, ForkRequest
from controller.model.permissions import Permission
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps.fork import create_fork
from controller.state.forks import ForkService
from discovery.wire.errors import Forbidden


async def run_fork(forks: ForkService, run: ChangeRun) -> None:
    """Carry out one attempt of `flynn fork`."""
    request = run.input(ForkRequest)
    original, _ = await forks.store.app_with_revision(request.app_id)
    for app in await forks.originals_of(original):  # The project or the caller's roles may have changed.
        if not await run.api.can(Permission.FORK_WRITE, app):
            raise Forbidden("you may no longer fork all apps that this fork would copy", hint="ask an admin")
    apps = await create_fork(run, forks, original, request.fork, ForkKind.STANDALONE, {})
    run.print(f"Forked {original.name} as {apps[original.id].name}")
