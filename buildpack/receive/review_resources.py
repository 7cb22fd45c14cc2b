"""Delay a push until the databases of its review app or its app.json are ready."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from buildpack.errors import PushRefused
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.endpoints.review_apps import LIST_REVIEW_RESOURCES
from discovery import clock

POLL_INTERVAL_S = 0.5
READY_TIMEOUT_S = 1800.0


async def wait_for_resources(controller: ControllerClient, app: App, report: Callable[[str], Awaitable[None]]) -> None:
    """Report the progress of an app's resources until all are ready.

    Raises:
        PushRefused: A resource has failed, or is not ready after `READY_TIMEOUT_S`.
    """
    deadline_s = clock.monotonic_s() + READY_TIMEOUT_S
    last_lines: dict[str, str] = {}
    while True:
        resources = await controller.send(LIST_REVIEW_RESOURCES(app.id))
        for resource in resources:
            if resource.state == "failed":
                raise PushRefused(
                    f"cannot create {resource.name} for {resource.variable}: {resource.message}",
                    hint="push again to retry",
                )
            line = f"       {resource.variable}: {resource.name} is {resource.state}"
            line += f": {resource.message}" if resource.message else ""
            if last_lines.get(resource.name) != line:
                last_lines[resource.name] = line
                await report(line)
        pending_names = ", ".join(resource.name for resource in resources if resource.state != "ready")
        if not pending_names:
            return
        if clock.monotonic_s() > deadline_s:
            raise PushRefused(
                f"timed out after {READY_TIMEOUT_S:g} s waiting for {pending_names}",
                hint=f"push again when `flynn -a {app.name} resource` shows that it is ready",
            )
        await asyncio.sleep(POLL_INTERVAL_S)
