"""Check that a primary accepts writes. Each probe is a new session, so it also finds a server that refuses those."""

from __future__ import annotations

import asyncio
import shutil

from controller.appliances.providers.base import LocalMember, Provider
from controller.model.errors import EngineFailed
from controller.model.resources import WriteFailure
from hostd.types.limits import MIB

PROBE_INTERVAL_S, PROBE_RETRY_DELAY_S, PROBE_TIMEOUT_S = 5.0, 2.0, 5.0
FREE_BYTES_MIN = 8 * MIB
"""With less, tables cannot grow. The probe's own write would still succeed, because it reuses its space."""
_FAILURES_MAX = 20
_DETAIL_CHARS_MAX = 200


async def find_write_failures(provider: Provider, member: LocalMember) -> tuple[WriteFailure, ...]:
    """Return why the server or some of its databases accept no writes. Takes at most `PROBE_TIMEOUT_S`."""
    if shutil.disk_usage(member.data_dir).free < FREE_BYTES_MIN:
        return (WriteFailure("volume-full"),)
    try:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            return tuple(await provider.probe_write(member))[:_FAILURES_MAX]
    except TimeoutError:
        return (WriteFailure("timeout"),)
    except EngineFailed as error:
        return (WriteFailure("error", detail=error.message[:_DETAIL_CHARS_MAX]),)
