"""End a deploy by checking that the app answers, and report its URL and status."""

from __future__ import annotations

import asyncio

from buildpack.errors import AppNotServing
from buildpack.receive.pipeline.jobs import RECONNECT_TIMEOUT_S
from buildpack.receive.pipeline.types import ProgressCallback
from controller.client.asynchronous import ControllerClient
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App
from controller.model.endpoints.routes import PROBE_APP
from discovery import clock
from discovery.wire.errors import Unavailable

WARM_UP_S = 15.0
"""How long an app may answer with a server error. A proxy in the job often starts before its application server."""
RETRY_DELAY_S = 1.0


async def verify(controller: ControllerClient, app: App, report: ProgressCallback, headline: str) -> None:
    """Report `headline` if the current release serves, or else report that it is scaled to zero.

    Raises:
        AppNotServing: A process is down, or the app answers with a server error or not at all.
        Unavailable: No controller responded for `RECONNECT_TIMEOUT_S`.
    """
    started_s = clock.monotonic_s()
    while True:
        try:
            probe = await controller.send(PROBE_APP(app.id))
            if not probe.problem or clock.monotonic_s() - started_s > WARM_UP_S:
                break
        except Unavailable:
            if clock.monotonic_s() - started_s > RECONNECT_TIMEOUT_S:
                raise
        await asyncio.sleep(RETRY_DELAY_S)
    if probe.problem:
        raise AppNotServing(
            f"{app.name} is not serving: {probe.problem}",
            hint=f"the release stays current, so that you can debug it; see the cause with: flynn -a {app.name} log\n"
            "to return to an earlier release, if there is one: flynn release rollback\n"
            "to check another page instead: flynn healthcheck set web --path PATH",
        )
    if probe.stopped_type:
        await report("=====> The release is current, but no processes are running")
        if COMPOSE_PROJECT_META_KEY not in app.meta:  # `flynn compose up` starts its services in order.
            await report(f"       To start one: flynn scale {probe.stopped_type}=1")
        return
    await report(f"=====> {headline}")
    if url := probe.url:
        await report(f"       {url.url}" + (f" (on a node: {url.local_url})" if url.local_url else ""))
    if probe.status:
        await report(f"       {probe.answer}")
    elif probe.is_asleep:
        await report("       The app passed its health check, and sleeps until the next request.")
