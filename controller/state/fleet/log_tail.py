"""Quote the end of a job's log in an error, which often ends up in the log of a CI."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import suppress

from controller.model.masking import SecretMask, release_secrets, shorten_output
from controller.state.fleet.hosts import HostTracker
from controller.state.store import ControllerStore
from discovery.wire.errors import ServiceError
from hostd.types.jobs import Job

LINE_CHARS_MAX = 300
LOG_TIMEOUT_S = 5.0


async def read_tail(hosts: HostTracker, job: Job, count: int) -> list[str]:
    """Return as many of the last `count` lines as the job's host delivers in time."""
    lines = []
    with suppress(ServiceError, TimeoutError):
        async with asyncio.timeout(LOG_TIMEOUT_S):
            async for line in hosts.host_of(job.spec.id).client.log(job.spec.id, lines=count):
                lines.append(line.text)
    return lines


async def mask_lines(store: ControllerStore, job: Job, lines: Sequence[str]) -> tuple[str, ...]:
    """Return shortened lines without the job's variables and files, or only a notice if those cannot be masked."""
    if not lines:
        return ()
    mask, app_id = SecretMask(), job.spec.labels["app"]
    try:
        release = await store.release(app_id, job.spec.labels["release"])
        for name, value in (*(await store.resource_env(app_id)).items(), *release_secrets(release)):
            for form in {value, job.spec.env.get(name, value)}:  # The job has expanded references to resources.
                mask.add(name, form)
            await asyncio.sleep(0)
    except ServiceError:
        return ("(omitted, because the app's secrets could not be masked; see `flynn log`)",)
    return tuple(shorten_output(mask.apply(line), LINE_CHARS_MAX) for line in lines)
