"""The members of the store: the list in the log, the changes that it allows, and this member's identity.

A change is one entry of the log with the whole new list. The leader makes one at a time, and each changes one member
only; it counts from the moment that it is in a member's log. The `identity` file holds a member's *incarnation*, a
random number as old as what its disk remembers. A member that was wiped, or whose log is gone, gets another one: it
comes back as a learner, and its votes and confirmations do not count for the incarnation before.
"""

from __future__ import annotations

import logging
import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, Disk
from discovery.raft.storage.frames import Damaged
from discovery.store.codec import Unreadable
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound

log = logging.getLogger(__name__)

MEMBERS_MAX = 9
FORMER_MEMBERS_MAX = 64
_KIND = b"IDN"


@dataclass(frozen=True)
class Cluster:
    """What a member of a cluster has to know: its address, the first members, and its certificate.

    `initial` names members by id with their addresses, this one among them. `uuid` is the ID of this member's node, as
    in its certificate.
    """

    address: str
    initial: dict[str, str]
    ca: Path
    certificate: Path
    key: Path
    uuid: str = ""


@dataclass(frozen=True)
class Timing:
    """The times of Raft, in seconds; the same on all members.

    An election begins `election_s` to twice that after the last word from the leader. A leader that hears from no
    majority for `election_s` steps down. A voter that it has not heard for `lost_s` may lose its vote to another one:
    long enough for a restart, and most reboots.
    """

    heartbeat_s: float = 0.1
    election_s: float = 0.5
    lost_s: float = 30.0


TIMING = Timing()


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """One member; `incarnation` 0: it has not joined yet.

    `is_wanted`: the leader may give it a vote. It is not after an operator has taken its vote, until he promotes it.
    `uuid`: the only node that may be this member; if empty, the first node that joins under this id.
    """

    id: str
    address: str
    incarnation: int = 0
    is_voter: bool = False
    is_wanted: bool = True
    uuid: str = ""


class Membership(msgspec.Struct, frozen=True, array_like=True):
    """All members, by id, and the random number of the cluster. `former` are the most recently removed members."""

    cluster_id: int
    peers: tuple[Peer, ...] = ()
    former: tuple[Peer, ...] = ()

    def find(self, id: str) -> Peer | None:
        return next((peer for peer in self.peers if peer.id == id), None)

    def has_node(self, id: str, uuid: str) -> bool:
        """Return whether the node with this ID is the member `id`."""
        peer = self.find(id)
        return peer is not None and peer.uuid in ("", uuid)

    def voters(self) -> list[Peer]:
        return [peer for peer in self.peers if peer.is_voter]

    def with_peer(self, peer: Peer) -> Membership:
        """Return the membership with one member added or replaced."""
        others = [other for other in self.peers if other.id != peer.id]
        return msgspec.structs.replace(self, peers=tuple(sorted([*others, peer], key=lambda each: each.id)))

    def added(self, id: str, address: str, uuid: str = "") -> Membership:
        """Return the membership with a new member, which has yet to join.

        Without a `uuid` any node may become this member, including one that was removed under this id.

        Raises:
            AlreadyExists: it is there, or another has its address.
            Invalid: there are too many.
        """
        if any(id == peer.id or address == peer.address for peer in self.peers):
            raise AlreadyExists(f"{id} or its address {address} is a member already")
        if len(self.peers) >= MEMBERS_MAX:
            raise Invalid(f"more than {MEMBERS_MAX} members", hint="hosts beyond that follow without a vote")
        former = tuple(peer for peer in self.former if (peer.uuid != uuid if uuid else peer.id != id))
        return msgspec.structs.replace(self, former=former).with_peer(Peer(id, address, uuid=uuid))

    def removed(self, id: str) -> Membership:
        """Return the membership without one member.

        Raises:
            NotFound: it is no member.
            Conflict: it is the only voter.
        """
        gone = self._dispensable(id)
        former = (*self.former, gone)[-FORMER_MEMBERS_MAX:] if gone.uuid else self.former
        return Membership(self.cluster_id, tuple(peer for peer in self.peers if peer != gone), former)

    def joined(self, id: str, address: str, incarnation: int) -> Membership:
        """Return the membership after a member has joined with a new incarnation: as a learner, whatever it was before.

        Raises:
            NotFound: it is no member.
            Conflict: it was the only voter, so nobody else has what it has lost.
        """
        peer = self._dispensable(id)
        return self.with_peer(Peer(id, address, incarnation, False, peer.is_voter or peer.is_wanted, peer.uuid))

    def wanting(self, id: str) -> Membership:
        """Return the membership with a member that may have a vote. Raises `NotFound`."""
        return self.with_peer(msgspec.structs.replace(self._get(id), is_wanted=True))

    def demoted(self, id: str) -> Membership:
        """Return the membership with a learner that gets no vote by itself.

        Raises:
            NotFound: it is no member.
            Conflict: it is the only voter.
        """
        return self.with_peer(msgspec.structs.replace(self._dispensable(id), is_voter=False, is_wanted=False))

    def with_vote(self, id: str, *, is_voter: bool) -> Membership:
        """Return the membership with a member made a voter, or a learner that may be one again.

        Raises:
            NotFound: it is no member.
            Conflict: it is the only voter.
        """
        peer = self._get(id) if is_voter else self._dispensable(id)
        return self.with_peer(msgspec.structs.replace(peer, is_voter=is_voter))

    def _get(self, id: str) -> Peer:
        if peer := self.find(id):
            return peer
        raise NotFound(f"{id} is no member of this cluster", hint="add it first")

    def _dispensable(self, id: str) -> Peer:
        peer = self._get(id)
        if self.voters() == [peer]:
            raise Conflict(f"{id} is the only member with a vote")
        return peer


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """Who this member is; `cluster_id` is the cluster that it is in, or has asked to join (0: none yet).

    `lost_cluster_id` is the cluster whose log an earlier incarnation has lost (0: none). Until this one has caught up
    with it, it founds no other. `has_only_vote`: no other member certainly has what this one has.
    """

    member_id: str
    incarnation: int
    cluster_id: int = 0
    lost_cluster_id: int = 0
    has_only_vote: bool = False


_encoder = msgspec.msgpack.Encoder()
_membership = msgspec.msgpack.Decoder(Membership)
_identity = msgspec.msgpack.Decoder(Identity)


def encode(membership: Membership) -> bytes:
    """Write a membership as the payload of a log entry."""
    return _encoder.encode(membership)


def decode(payload: bytes) -> Membership:
    """Read a membership back. Raises `Unreadable`."""
    try:
        return _membership.decode(payload)
    except msgspec.MsgspecError as error:
        raise Unreadable(f"membership does not decode: {error}") from error


def save_identity(directory: Path, identity: Identity, disk: Disk = DISK) -> None:
    """Store who this member is; it is on disk when this returns. Raises `OSError`."""
    draft = directory / "identity.draft"
    fd = disk.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        disk.write_all(fd, frames.header(_KIND) + frames.encode(_encoder.encode(identity)), 0)
        disk.fsync(fd)
    finally:
        disk.close(fd)
    disk.rename(draft, directory / "identity")
    disk.sync_directory(directory)


def load_identity(directory: Path, member_id: str, disk: Disk = DISK, *, has_log: bool = True) -> Identity:
    """Read who this member is; one without the file, or without its log, gets a new incarnation.

    Nobody has heard of an incarnation before its log is on disk, so a power cut at the first start does no harm.

    Raises:
        Damaged: the file is not what was written.
        Conflict: the directory is another member's.
    """
    path = directory / "identity"
    if not disk.exists(path):
        identity = Identity(member_id, secrets.randbits(62) + 1)
        save_identity(directory, identity, disk)
        return identity
    found = read_identity(directory, disk)
    if found.member_id != member_id:
        raise Conflict(f"{directory} belongs to the member {found.member_id!r}, not to {member_id!r}")
    if has_log:
        return found
    lost = found.cluster_id or found.lost_cluster_id
    if lost:
        log.warning("%s: the log is gone: this member joins the cluster again, as a learner", directory)
    reborn = msgspec.structs.replace(found, incarnation=secrets.randbits(62) + 1, lost_cluster_id=lost)
    save_identity(directory, reborn, disk)
    return reborn


def read_identity(directory: Path, disk: Disk = DISK) -> Identity:
    """Read whose directory this is. Raises `Damaged`."""
    path = directory / "identity"
    raw = disk.read_file(path)
    frames.check_header(raw, _KIND, str(path))
    record = frames.decode_at(raw, frames.HEADER_BYTES)
    if record is None:
        raise Damaged(f"{path} is damaged")
    try:
        return _identity.decode(record.payload)
    except msgspec.MsgspecError as error:
        raise Damaged(f"{path} does not decode") from error


@dataclass(frozen=True)
class MemberStatus:
    """The cluster as one member sees it."""

    is_leader: bool
    is_learner: bool
    term: int
    index: int
    applied: int
    leader_id: str
    leader_address: str
    members: list[Peer] = field(default_factory=list)
