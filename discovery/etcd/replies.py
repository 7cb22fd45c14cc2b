"""Client-side types for the replies of etcd's JSON gateway, whether from this store or from a real etcd.

One `Reply` type covers all key-value and lease endpoints, each of which sets some of its fields. Unknown fields are
ignored.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator
from typing import TypeVar

import msgspec

from discovery.wire.errors import Internal, Unavailable

_LINE_MAX_BYTES = 64 * 1024 * 1024

T = TypeVar("T")


class Header(msgspec.Struct, frozen=True):
    """The header of every reply: the responding member and its revision."""

    cluster_id: int = 0
    member_id: int = 0
    revision: int = 0
    raft_term: int = 0


class Kv(msgspec.Struct, frozen=True):
    key: bytes = b""
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0


class Reply(msgspec.Struct, frozen=True):
    """A reply from a key-value or lease endpoint."""

    header: Header = Header()
    kvs: list[Kv] = []
    more: bool = False
    count: int = 0
    prev_kv: Kv | None = None
    prev_kvs: list[Kv] = []
    deleted: int = 0
    succeeded: bool = False
    responses: list[TxnOpReply] = []
    ID: int = 0
    TTL: int = 0


class TxnOpReply(msgspec.Struct, frozen=True):
    """The reply to one operation of a transaction."""

    response_range: Reply | None = None
    response_put: Reply | None = None
    response_delete_range: Reply | None = None
    response_txn: Reply | None = None

    def inner(self) -> Reply:
        """Return the field that is set, or an empty reply."""
        replies = (self.response_range, self.response_put, self.response_delete_range, self.response_txn)
        return next((reply for reply in replies if reply is not None), Reply())


class KeepAliveReply(msgspec.Struct, frozen=True):
    result: Reply


class WatchReplyEvent(msgspec.Struct, frozen=True):
    kv: Kv
    type: str = "PUT"


class WatchReply(msgspec.Struct, frozen=True):
    header: Header = Header()
    events: list[WatchReplyEvent] = []
    created: bool = False
    canceled: bool = False
    cancel_reason: str = ""
    compact_revision: int = 0


class WatchLine(msgspec.Struct, frozen=True):
    """One line of a watch stream. A line without a result is an error."""

    result: WatchReply | None = None


async def iter_watch_replies(chunks: AsyncIterator[bytes]) -> AsyncGenerator[WatchReply, None]:
    """Split a watch stream into lines and decode them. Raises `Unavailable` or `Internal`."""
    pending = bytearray()
    async for chunk in chunks:
        pending += chunk
        if b"\n" not in chunk:
            if len(pending) > _LINE_MAX_BYTES:
                raise Internal(f"a watch sent {len(pending)} bytes without a newline")
            continue
        *lines, pending = pending.split(b"\n")
        for line in filter(None, lines):
            result = decode(bytes(line), WatchLine).result
            if result is None:
                raise Unavailable("the watch was refused")
            yield result


def decode(raw: bytes, into: type[T]) -> T:
    """Decode a reply, accepting the gateway's integers as strings. Raises `Internal`."""
    try:
        return msgspec.json.decode(raw, type=into, strict=False)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        hint = "check that all nodes run the same version"
        raise Internal(f"cannot decode a store member's reply: {error}", hint=hint) from error
