"""Fetch the traffic of each route from this host's router."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable
from contextlib import closing

import msgspec

from hostd.jobs.routers import serving_routers
from hostd.types.jobs import Job
from hostd.types.platform import ROUTER_STATS_SOCKET
from hostd.types.stats import RouteStats

log = logging.getLogger(__name__)
TIMEOUT_S = 5.0
"""Half of Prometheus' default scrape timeout, so that a router that hangs does not cost the other metrics."""


def find_router(jobs: Iterable[Job]) -> Job | None:
    """Return the newest router that is up."""
    return max(serving_routers(jobs), key=lambda job: job.started_at, default=None)


async def fetch_route_stats(jobs: Iterable[Job]) -> list[RouteStats] | None:
    """Ask the router among the host's jobs. Returns `None` if there is none, or if it does not respond.

    The socket is in the job's own file system, which other jobs and unprivileged users cannot reach. While one router
    replaces another, only the newer one is asked.
    """
    router = find_router(jobs)
    if router is None:
        return None
    try:
        async with asyncio.timeout(TIMEOUT_S):
            reader, writer = await asyncio.open_unix_connection(f"/proc/{router.pid}/root{ROUTER_STATS_SOCKET}")
            with closing(writer):
                return msgspec.json.decode(await reader.read(), type=list[RouteStats])
    except (OSError, msgspec.MsgspecError) as error:
        log.warning("failed to read the routes' traffic from %s: %s", router.spec.id, str(error) or "timed out")
        return None
