"""The messages between members and their wire format.

    length u32 (big-endian) | msgpack of one `Message`

Only the types in this module can be decoded. For compatibility between versions, add fields only at the end and with a
default, and never change the meaning of a tag. `PeerHello` carries the `PROTOCOL_VERSION`.
"""

from __future__ import annotations

import struct

import msgspec

PROTOCOL_VERSION = 1
FRAME_MAX_BYTES = 4 * 1024 * 1024
"""A longer frame closes the connection before its body is buffered."""
APPEND_MAX_BYTES = 512 * 1024
"""Maximum size of the commands in one `AppendEntries`. A single command may exceed it."""
CHUNK_BYTES = 256 * 1024
LENGTH_PREFIX = struct.Struct(">I")


class InvalidPeerMessage(Exception):
    """A peer sent data that is not a valid message."""


class _TaggedMessage(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    pass


class PeerHello(_TaggedMessage, frozen=True, tag=0):
    """The first message in each direction of a connection: the sender's cluster, incarnation and address.

    `uuid` is the ID of the sender's node. The transport checks it against the sender's certificate.
    """

    version: int
    cluster_id: int
    incarnation: int
    address: str = ""
    uuid: str = ""


class PeerPing(_TaggedMessage, frozen=True, tag=1):
    """Keeps an idle connection open."""


class AppendEntries(_TaggedMessage, frozen=True, tag=2):
    """Replicate (term, command) entries that follow (`prev_index`, `prev_term`). The reply echoes `round`."""

    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: list[tuple[int, bytes]]
    round: int = 0


class AppendEntriesReply(_TaggedMessage, frozen=True, tag=3):
    """If `is_ok`, the log is durable and matches up to `index`. Otherwise `index` is the next index to send.

    The one exception is described in `refuses_earlier_term`.
    """

    term: int
    is_ok: bool
    index: int
    round: int = 0

    @property
    def refuses_earlier_term(self) -> bool:
        """Whether the follower refused the message for its term. It then replies with index 0, which no entry has."""
        return not self.is_ok and self.index == 0


class VoteRequest(_TaggedMessage, frozen=True, tag=4):
    """Request a vote. With `is_pre_vote`, only check whether the vote would be granted."""

    term: int
    last_index: int
    last_term: int
    is_pre_vote: bool = False


class VoteReply(_TaggedMessage, frozen=True, tag=5):
    """`term` is the requested term if `is_granted`, and otherwise the voter's current term."""

    term: int
    is_granted: bool
    is_pre_vote: bool = False


class TimeoutNow(_TaggedMessage, frozen=True, tag=6):
    """Instruct the receiver to start an election immediately, to transfer leadership to it."""

    term: int


class SnapshotChunk(_TaggedMessage, frozen=True, tag=7):
    """Part of the leader's snapshot at (`index`, `snapshot_term`). `file_size_bytes` is the total length."""

    term: int
    index: int
    snapshot_term: int
    offset_bytes: int
    file_size_bytes: int
    data: bytes


class SnapshotChunkReply(_TaggedMessage, frozen=True, tag=8):
    """The follower has received the snapshot at `index` up to `offset_bytes`."""

    term: int
    index: int
    offset_bytes: int


class Propose(_TaggedMessage, frozen=True, tag=10):
    """Forward a command to the leader. The leader responds only if it refuses the command."""

    command: bytes


class ReadIndex(_TaggedMessage, frozen=True, tag=11):
    """Request the read index for a read that starts now."""


class RenewLeases(_TaggedMessage, frozen=True, tag=12):
    """Renew these leases."""

    ids: list[int]


class GetLeaseTtls(_TaggedMessage, frozen=True, tag=13):
    """Request the remaining TTLs of these leases."""

    ids: list[int]


class Probe(_TaggedMessage, frozen=True, tag=14):
    """Query a peer's cluster state. Sent by a member that has not joined yet."""


class Join(_TaggedMessage, frozen=True, tag=15):
    """Request to join the cluster, or announce a new address."""

    address: str
    incarnation: int


class MembershipChange(_TaggedMessage, frozen=True, tag=16):
    """Change the membership: `add` (with `address` and the node's `uuid`), `remove`, `promote`, `demote`."""

    verb: str
    member_id: str
    address: str = ""
    uuid: str = ""


class OkReply(_TaggedMessage, frozen=True, tag=20):
    """The request succeeded. `index` is set in response to `ReadIndex`."""

    index: int = 0


class LeaseTtls(_TaggedMessage, frozen=True, tag=21):
    """The response to a lease request: one TTL in seconds per lease, in request order."""

    values: list[int]


class ProbeReply(_TaggedMessage, frozen=True, tag=22):
    """The response to `Probe`.

    `cluster_id` is the peer's cluster, and `lost_cluster_id` is a cluster whose log it has lost. Both are 0 for none.
    """

    cluster_id: int
    incarnation: int
    has_data: bool
    lost_cluster_id: int = 0


class ErrorReply(_TaggedMessage, frozen=True, tag=23):
    """The request failed. `code` is the code of a `ServiceError` class.

    If `had_no_effect` is false, the request may still have been applied.
    """

    code: str
    message: str
    had_no_effect: bool = True


RpcCall = Propose | ReadIndex | RenewLeases | GetLeaseTtls | Probe | Join | MembershipChange
RpcResult = OkReply | LeaseTtls | ProbeReply | ErrorReply


class RpcRequest(_TaggedMessage, frozen=True, tag=30):
    """A request, with an ID that its `RpcResponse` repeats."""

    id: int
    call: RpcCall


class RpcResponse(_TaggedMessage, frozen=True, tag=31):
    id: int
    result: RpcResult


RaftMessage = (
    AppendEntries | AppendEntriesReply | VoteRequest | VoteReply | TimeoutNow | SnapshotChunk | SnapshotChunkReply
)
Message = PeerHello | PeerPing | RaftMessage | RpcRequest | RpcResponse

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Encode a message with its length prefix."""
    raw = _encoder.encode(message)
    return LENGTH_PREFIX.pack(len(raw)) + raw


def decode(raw: bytes | bytearray) -> Message:
    """Decode a message without its length prefix. Raises `InvalidPeerMessage`."""
    try:
        return _decoder.decode(raw)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise InvalidPeerMessage(str(error)) from error
