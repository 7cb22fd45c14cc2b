"""The entries of the audit log."""

from __future__ import annotations

import zlib
from typing import Literal

import msgspec

ANONYMOUS_ACTOR = "anonymous"
PAGE_ENTRIES_MAX = 1000
AuditOutcome = Literal["ok", "started", "refused", "failed", "interrupted"]


class AuditEntry(msgspec.Struct, frozen=True, kw_only=True):
    """One action. It contains names and IDs, but no secret, command or error message.

    `credential` names the token or SSH key that `actor` used. `app` and `team_id` are as of the time of the action.
    Terminals, builds and pushes have an entry with the outcome `started`, and another one when they end. After
    `interrupted`, the action may have taken effect. `error` is an error code. `count` is the number of identical
    actions within a few seconds.
    """

    timestamp: float
    actor: str
    credential: str = ""
    address: str = ""
    action: str
    app: str = ""
    app_id: str = ""
    team_id: str = ""
    details: dict[str, str] = {}
    outcome: AuditOutcome
    error: str = ""
    count: int = 1


class AuditPage(msgspec.Struct, frozen=True, kw_only=True):
    """Entries, newest first. `next_cursor` is the `before` parameter of the next page, or empty on the last page."""

    entries: list[AuditEntry]
    next_cursor: str = ""


class SegmentSummary(msgspec.Struct, frozen=True, array_like=True):
    """A segment's record in the index. `name` is `PARTITION/NUMBER-RANDOM`, which stays unique after a restore."""

    name: str
    number: int
    first_at: float
    last_at: float
    size_bytes: int


def unpack_entries(value: bytes) -> list[AuditEntry]:
    """Decode a batch or segment. Raises one of `discovery.wire.fields.DECODE_ERRORS`."""
    try:
        return msgspec.json.decode(zlib.decompress(value), type=list[AuditEntry])
    except zlib.error:
        raise ValueError("invalid compressed data") from None
