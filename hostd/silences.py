"""Store the silences that hold back alerts. `controller.state.alerts.silences` decides what each one covers.

A silence ends at `expires_at` or with its lease, whichever is first. A wrong clock cannot extend the lease, and an
election in the store, which renews all leases, cannot move the time.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator
from typing import Literal

from msgspec.structs import replace

from discovery import clock
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.leased import LeasedRecords
from discovery.kit.supervisor import supervise
from discovery.wire.errors import ServiceError
from hostd.tables import SILENCES
from hostd.types.conditions import Silence, node_cause

DRAIN_DURATION_S, JOIN_DURATION_S = 1800.0, 600.0
COMMAND_DURATIONS_S = {"rotate": 1800.0, "update": 1800.0, "restore": 6 * 3600.0}
"""After this time, a command has overrun."""
COMMAND_TTL_S = 60
SETTLE_S = 90.0
"""How long a silence outlasts its work. Jobs are still starting then, and some checks run only once a minute."""
_RETRY_DELAY_S = 2.0


async def put_silence(store: Store, silence: Silence, duration_s: float) -> Silence:
    """Store a silence that ends after `duration_s`, and return it."""
    silence = replace(silence, expires_at=clock.now_s() + duration_s)
    await SILENCES.put(store, silence.id, silence, lease=await store.lease_grant(math.ceil(duration_s)))
    return silence


async def silence_drain(store: Store, node: str, *, is_draining: bool) -> None:
    """Start or renew the silence of a drained node, or let it end soon."""
    id = f"drain-{node}"
    if is_draining:
        silence = Silence(id=id, reason=f"Node {node} is drained", work="drain", cause=node_cause(node))
        await put_silence(store, silence, DRAIN_DURATION_S)
    else:
        await _settle(store, id)


async def silence_join(store: Store, node: str) -> None:
    """Start the silence of a node that is a member, but does not run yet. The controller ends it."""
    silence = Silence(id=f"join-{node}", reason=f"Node {node} is joining", work="join", cause=node_cause(node))
    await put_silence(store, silence, JOIN_DURATION_S)


async def _settle(store: Store, id: str) -> None:
    with contextlib.suppress(RecordUnreadable):  # It covers nothing.
        if (silence := await SILENCES.get(store, id)) and (remaining_s := silence.expires_at - clock.now_s()) > 0:
            await put_silence(store, silence, min(remaining_s, SETTLE_S))


@contextlib.asynccontextmanager
async def planned_work(
    store: Store, work: Literal["rotate", "update", "restore"], *, app: str = ""
) -> AsyncIterator[None]:
    """Silence the problems that a command causes, optionally only those of the app with the name `app`.

    The silence ends at once if the block raises, and within `COMMAND_TTL_S` if the process is killed. An unavailable
    store does not stop the work, which may be what repairs it.
    """
    id, expires_at = f"{work}-{app}" if app else work, clock.now_s() + COMMAND_DURATIONS_S[work]
    silence = Silence(id=id, reason=f"hostd {work}", work=work, app=app, expires_at=expires_at)
    records = LeasedRecords(store, SILENCES, COMMAND_TTL_S)
    deadline_s = clock.monotonic_s() + COMMAND_DURATIONS_S[work]

    async def renew() -> float | None:
        try:
            return await records.publish({id: silence} if clock.monotonic_s() < deadline_s else {})
        except ServiceError:
            return _RETRY_DELAY_S

    try:
        async with supervise() as supervisor:
            supervisor.loop("silence", renew)
            yield
    except Exception:
        with contextlib.suppress(ServiceError):
            await records.publish({})
        raise
    with contextlib.suppress(ServiceError):
        await _settle(store, id)
