"""Decide whether an SSH key may use an app's repository, when a command starts and for as long as it runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress

from buildpack.errors import KeyNotAllowed, PushRefused
from buildpack.receive.ssh_server import Pusher
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.builds import GitAccess
from controller.model.endpoints.apps import GET_APP
from controller.model.endpoints.ssh_keys import GET_KEY, GET_REPOSITORY_ACCESS
from controller.model.errors import AppNotFound
from discovery.kit.health import first_leaf
from discovery.wire.errors import Forbidden, NotFound, Unavailable

CHECK_INTERVAL_S = 2.0
CHECK_TIMEOUT_S = 15.0


@asynccontextmanager
async def authorized_app(
    controller: ControllerClient, pusher: Pusher, access: GitAccess, *, is_read: bool
) -> AsyncIterator[App]:
    """Yield the app that `access` names. Cancel the block and raise `PushRefused` if the key loses its permission.

    The block continues while no controller answers, so that a push survives a restart. It cannot deploy meanwhile.
    """

    async def watch_permission() -> None:
        try:
            while True:
                await asyncio.sleep(CHECK_INTERVAL_S)
                with suppress(Unavailable, TimeoutError):
                    async with asyncio.timeout(CHECK_TIMEOUT_S):
                        current = Pusher(await controller.send(GET_KEY(pusher.key.sha256)), pusher.address)
                        await _check(controller, current, app, access, is_read=is_read)
        except (NotFound, Forbidden) as error:
            access.outcome = "refused"
            message = f"the access of the key {pusher.key.sha256} to {app.name} was revoked"
            raise PushRefused(message, hint="ask an admin of the app") from error

    try:
        app = await controller.send(GET_APP(access.app))
    except NotFound as error:
        pusher.check_app_access(access.app, None)
        raise _not_found(access.app) from error
    await _check(controller, pusher, app, access, is_read=is_read)
    try:
        async with asyncio.TaskGroup() as tasks:
            watch = tasks.create_task(watch_permission())
            yield app
            watch.cancel()
    except ExceptionGroup as group:
        raise first_leaf(group) from None


async def _check(controller: ControllerClient, pusher: Pusher, app: App, access: GitAccess, *, is_read: bool) -> None:
    """Raise `KeyNotAllowed`, or `AppNotFound` for an app that the key's owner may not see."""
    pusher.check_app_access(access.app, app)
    if pusher.key.user_id:
        allowed = await controller.send(GET_REPOSITORY_ACCESS(pusher.key.sha256, app.id))
        if not allowed.can_fetch:
            access.outcome = "refused"  # Only the audit log distinguishes a hidden app from a missing one.
            raise _not_found(access.app)
        if not (is_read or allowed.can_push):
            hint = "ask an admin of the app for the deployer role"
            raise KeyNotAllowed(f"you may not push to {access.app}", hint=hint)


def _not_found(name: str) -> AppNotFound:
    return AppNotFound(f"there is no app named {name!r}", hint=f"to create it: flynn create {name}")
