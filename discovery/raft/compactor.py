"""Bound the store's revision history by proposing compactions."""

from __future__ import annotations

import logging

from discovery.raft.member import Member
from discovery.store.operations import Compact

log = logging.getLogger(__name__)

HISTORY_EVENTS_MAX = 20_000
HISTORY_MAX_BYTES = 64 * 1024 * 1024


def is_due(member: Member) -> bool:
    """Return whether this member is the leader and its history exceeds a limit."""
    state = member.state
    exceeds_limit = state.history_event_count > HISTORY_EVENTS_MAX or state.history_bytes > HISTORY_MAX_BYTES
    return exceeds_limit and member.is_leader


async def compact_if_due(member: Member) -> None:
    """Compact the history to half of both limits. Raises `ServiceError` or `RequestRefused`."""
    if not is_due(member):
        return
    revision = member.state.compaction_revision(HISTORY_EVENTS_MAX // 2, HISTORY_MAX_BYTES // 2)
    if revision > member.state.compacted_revision:  # One revision alone can exceed a limit.
        await member.propose(Compact(revision=revision))
        log.info("compacted the history before revision %d", revision)
