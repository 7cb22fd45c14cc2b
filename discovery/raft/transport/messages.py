"""The messages between members, as typed msgpack behind a length; nothing else decodes.

    length u32 (big-endian) | msgpack of one `Message`

`transport` carries them, `core` answers those of Raft, and `member` the rest. Fields are only ever added at the end,
with a default, and tags never change their meaning; `Hello` has the `VERSION`.
"""

from __future__ import annotations

import struct

import msgspec

VERSION = 1
FRAME_BYTES_MAX = 4 * 1024 * 1024
"""A longer frame ends its connection before a byte of it is kept."""
APPEND_BYTES_MAX = 512 * 1024
"""How many bytes of commands one `Append` has, unless a single command is longer."""
CHUNK_BYTES = 256 * 1024
LENGTH = struct.Struct(">I")


class Unreadable(Exception):
    """A peer sent something that is no message."""


class _Message(msgspec.Struct, frozen=True, array_like=True, tag_field="t"):
    pass


class Hello(_Message, frozen=True, tag=0):
    """The first message in each direction of a connection: the sender's cluster, incarnation and address.

    `uuid` is the ID of the sender's node. The transport checks it against the sender's certificate.
    """

    version: int
    cluster_id: int
    incarnation: int
    address: str = ""
    uuid: str = ""


class Ping(_Message, frozen=True, tag=1):
    """Keeps an idle connection open."""


class Append(_Message, frozen=True, tag=2):
    """Entries after (`prev_index`, `prev_term`) as (term, command); the answer repeats `round`."""

    term: int
    prev_index: int
    prev_term: int
    commit: int
    entries: list[tuple[int, bytes]]
    round: int = 0


class AppendReply(_Message, frozen=True, tag=3):
    """`is_ok`: the log agrees with the leader's up to `index`, and is on disk; else `index` is where to try again."""

    term: int
    is_ok: bool
    index: int
    round: int = 0


class VoteRequest(_Message, frozen=True, tag=4):
    """`is_trial` asks whether the vote would be granted, and changes nothing (pre-vote)."""

    term: int
    last_index: int
    last_term: int
    is_trial: bool = False


class VoteReply(_Message, frozen=True, tag=5):
    """`term` is the one voted in if `is_granted`, else the voter's own."""

    term: int
    is_granted: bool
    is_trial: bool = False


class TimeoutNow(_Message, frozen=True, tag=6):
    """The leader asks the receiver to stand for election at once, to hand over to it."""

    term: int


class Chunk(_Message, frozen=True, tag=7):
    """A part of the leader's snapshot file at (`index`, `place_term`)."""

    term: int
    index: int
    place_term: int
    offset: int
    size: int
    data: bytes


class ChunkReply(_Message, frozen=True, tag=8):
    """How much of the snapshot at `index` the follower has."""

    term: int
    index: int
    offset: int


class Propose(_Message, frozen=True, tag=10):
    """Put this command into the log; only a refusal is answered."""

    command: bytes


class ReadIndex(_Message, frozen=True, tag=11):
    """Up to where must a log be applied for a read that begins now?"""


class KeepAlive(_Message, frozen=True, tag=12):
    """Renew these leases."""

    ids: list[int]


class TimeToLive(_Message, frozen=True, tag=13):
    """How long do these leases have left?"""

    ids: list[int]


class Probe(_Message, frozen=True, tag=14):
    """Are you in a cluster? Asked by a member that is in none."""


class Join(_Message, frozen=True, tag=15):
    """Let me join the cluster, or tell the others my new address."""

    address: str
    incarnation: int


class Change(_Message, frozen=True, tag=16):
    """Change the membership: `add` (with `address` and the node's `uuid`), `remove`, `promote`, `demote`."""

    verb: str
    member_id: str
    address: str = ""
    uuid: str = ""


class Done(_Message, frozen=True, tag=20):
    """Yes; `index` is the answer to `ReadIndex`."""

    index: int = 0


class Numbers(_Message, frozen=True, tag=21):
    """The answers to `KeepAlive` and `TimeToLive`, in the order of the ids."""

    values: list[int]


class Nature(_Message, frozen=True, tag=22):
    """The answer to `Probe`; cluster id 0: none yet. `lost_cluster_id`: the cluster whose log it has lost."""

    cluster_id: int
    incarnation: int
    has_data: bool
    lost_cluster_id: int = 0


class Refusal(_Message, frozen=True, tag=23):
    """No; with `is_certain` nothing was done. `code` names a class of `wire.errors`."""

    code: str
    message: str
    is_certain: bool = True


Question = Propose | ReadIndex | KeepAlive | TimeToLive | Probe | Join | Change
Answer = Done | Numbers | Nature | Refusal


class Ask(_Message, frozen=True, tag=30):
    """A question, and the number that its answer repeats."""

    id: int
    question: Question


class Reply(_Message, frozen=True, tag=31):
    id: int
    answer: Answer


Raft = Append | AppendReply | VoteRequest | VoteReply | TimeoutNow | Chunk | ChunkReply
Message = Hello | Ping | Raft | Ask | Reply

_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(Message)


def encode(message: Message) -> bytes:
    """Write a message with its length before it."""
    raw = _encoder.encode(message)
    return LENGTH.pack(len(raw)) + raw


def decode(raw: bytes | bytearray) -> Message:
    """Read one message (without its length). Raises `Unreadable`."""
    try:
        return _decoder.decode(raw)  # type: ignore[no-any-return]
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise Unreadable(str(error)) from error
