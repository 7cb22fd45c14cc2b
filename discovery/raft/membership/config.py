"""The cluster's membership, membership changes, and this member's identity.

A membership change is a single log entry that holds the complete new membership. The leader proposes one change at a
time. Each change affects one member (thesis §4.1). It takes effect on a member as soon as it is in that member's log.

An *incarnation* is a random number in the `identity` file that identifies one lifetime of a member's disk. Raft assumes
that a member never forgets a vote or an acknowledged entry. A member that was wiped or lost its log has forgotten both,
so it gets a new incarnation and rejoins as a learner. Its votes and acknowledgements do not count for the previous
incarnation.
"""

from __future__ import annotations

import logging
import math
import os
import secrets
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from discovery.raft.storage import frames
from discovery.raft.storage.disk import DISK, DiskIO
from discovery.raft.storage.frames import CorruptFile
from discovery.store.codec import CodecError
from discovery.types import MEMBERS_MAX
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, NotFound

log = logging.getLogger(__name__)

REMOVED_MEMBERS_MAX = 64
_FILE_TYPE = b"IDN"


@dataclass(frozen=True)
class RaftConfig:
    """The settings of a cluster member.

    `initial_members` maps the ID of each initial member, including this one, to its address. `uuid` is the ID of this
    member's node, as stated in its certificate.
    """

    address: str
    initial_members: dict[str, str]
    ca: Path
    certificate: Path
    key: Path
    uuid: str = ""


@dataclass(frozen=True)
class RaftTimeouts:
    """Raft timeouts, which must be the same on all members.

    A follower starts an election after one to two times `election_timeout_s` without contact from the leader. A leader
    steps down after `election_timeout_s` without responses from a quorum. A voter that has not responded for
    `lost_voter_timeout_s` may be replaced by a learner. The default is long enough for a restart and for most reboots.
    """

    heartbeat_interval_s: float = 0.1
    election_timeout_s: float = 0.5
    lost_voter_timeout_s: float = 30.0

    @property
    def lease_ttl_min_s(self) -> int:
        """The shortest TTL that is granted. As in etcd, it grows with the delay that the members tolerate."""
        return math.ceil(4 * self.election_timeout_s)


DEFAULT_RAFT_TIMEOUTS = RaftTimeouts()


class Peer(msgspec.Struct, frozen=True, array_like=True):
    """One member of the cluster. `incarnation` is 0 until it has joined.

    `is_promotable` allows the leader to promote it to voter. A manual demotion clears this flag, and a manual promotion
    sets it. `uuid` is the only node that may act as this member. If it is empty, the first node to join with this
    member ID claims it.
    """

    id: str
    address: str
    incarnation: int = 0
    is_voter: bool = False
    is_promotable: bool = True
    uuid: str = ""


class Membership(msgspec.Struct, frozen=True, array_like=True):
    """The cluster's random ID and its members, sorted by ID. `removed_peers` holds the latest removed members."""

    cluster_id: int
    peers: tuple[Peer, ...] = ()
    removed_peers: tuple[Peer, ...] = ()

    def find(self, id: str) -> Peer | None:
        return next((peer for peer in self.peers if peer.id == id), None)

    def has_node(self, id: str, uuid: str) -> bool:
        """Return whether the node `uuid` may act as the member `id`."""
        peer = self.find(id)
        return peer is not None and peer.uuid in ("", uuid)

    def voters(self) -> list[Peer]:
        return [peer for peer in self.peers if peer.is_voter]

    def with_peer(self, peer: Peer) -> Membership:
        """Return the membership with one member added or replaced."""
        other_peers = [other for other in self.peers if other.id != peer.id]
        return msgspec.structs.replace(self, peers=tuple(sorted([*other_peers, peer], key=lambda member: member.id)))

    def with_new_member(self, id: str, address: str, uuid: str = "") -> Membership:
        """Return the membership with a new member that has not joined yet.

        Without a `uuid`, any node may become this member, including one that was removed under this ID.

        Raises:
            AlreadyExists: the ID or the address is in use.
            Invalid: the cluster already has `MEMBERS_MAX` members.
        """
        if any(id == peer.id or address == peer.address for peer in self.peers):
            raise AlreadyExists(f"a member with ID {id} or address {address} already exists")
        if len(self.peers) >= MEMBERS_MAX:
            raise Invalid(
                f"the store cannot have more than {MEMBERS_MAX} members", hint="use an external etcd for more nodes"
            )
        removed_peers = tuple(peer for peer in self.removed_peers if (peer.uuid != uuid if uuid else peer.id != id))
        return msgspec.structs.replace(self, removed_peers=removed_peers).with_peer(Peer(id, address, uuid=uuid))

    def without_member(self, id: str) -> Membership:
        """Return the membership without one member.

        Raises:
            NotFound: `id` is not a member.
            Conflict: it is the sole voter.
        """
        removed_peer = self._get_unless_sole_voter(id)
        removed_peers = (
            (*self.removed_peers, removed_peer)[-REMOVED_MEMBERS_MAX:] if removed_peer.uuid else self.removed_peers
        )
        return Membership(self.cluster_id, tuple(peer for peer in self.peers if peer != removed_peer), removed_peers)

    def with_incarnation(self, id: str, address: str, incarnation: int) -> Membership:
        """Return the membership after a member has joined with a new incarnation. It always joins as a learner.

        Raises:
            NotFound: `id` is not a member.
            Conflict: it was the sole voter, so no other member is guaranteed to have the data that it lost.
        """
        peer = self._get_unless_sole_voter(id)
        return self.with_peer(Peer(id, address, incarnation, False, peer.is_voter or peer.is_promotable, peer.uuid))

    def with_promotable(self, id: str) -> Membership:
        """Return the membership with a member marked as eligible for promotion. Raises `NotFound`."""
        return self.with_peer(msgspec.structs.replace(self._get(id), is_promotable=True))

    def with_demotion(self, id: str) -> Membership:
        """Return the membership with a member demoted to a learner that is not promoted automatically.

        Raises:
            NotFound: `id` is not a member.
            Conflict: it is the sole voter.
        """
        return self.with_peer(
            msgspec.structs.replace(self._get_unless_sole_voter(id), is_voter=False, is_promotable=False)
        )

    def with_voter_status(self, id: str, *, is_voter: bool) -> Membership:
        """Return the membership with a member's voter flag changed. Its eligibility for promotion stays the same.

        Raises:
            NotFound: `id` is not a member.
            Conflict: the sole voter would be demoted.
        """
        peer = self._get(id) if is_voter else self._get_unless_sole_voter(id)
        return self.with_peer(msgspec.structs.replace(peer, is_voter=is_voter))

    def _get(self, id: str) -> Peer:
        if peer := self.find(id):
            return peer
        raise NotFound(f"{id} is not a member of this cluster", hint="add it first")

    def _get_unless_sole_voter(self, id: str) -> Peer:
        peer = self._get(id)
        if self.voters() == [peer]:
            raise Conflict(f"{id} is the sole voter")
        return peer


class Identity(msgspec.Struct, frozen=True, array_like=True):
    """A member's persistent identity.

    `cluster_id` is the cluster that it belongs to or is joining. `lost_cluster_id` is the cluster whose log an earlier
    incarnation lost. The member does not bootstrap a new cluster until it has caught up with that one. Both are 0 if
    there is none. `is_sole_voter` means that this member may hold the only copy of the data.
    """

    member_id: str
    incarnation: int
    cluster_id: int = 0
    lost_cluster_id: int = 0
    is_sole_voter: bool = False


_encoder = msgspec.msgpack.Encoder()
_membership_decoder = msgspec.msgpack.Decoder(Membership)
_identity_decoder = msgspec.msgpack.Decoder(Identity)


def encode(membership: Membership) -> bytes:
    """Encode a membership as the payload of a log entry."""
    return _encoder.encode(membership)


def decode(payload: bytes) -> Membership:
    """Decode a membership. Raises `CodecError`."""
    try:
        return _membership_decoder.decode(payload)
    except msgspec.MsgspecError as error:
        raise CodecError(f"cannot decode the membership: {error}") from error


def save_identity(directory: Path, identity: Identity, disk: DiskIO = DISK) -> None:
    """Write the identity file atomically and durably. Raises `OSError`."""
    temp_path = directory / "identity.tmp"
    fd = disk.open(temp_path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        disk.write_all(fd, frames.header(_FILE_TYPE) + frames.encode(_encoder.encode(identity)), 0)
        disk.fsync(fd)
    finally:
        disk.close(fd)
    disk.rename(temp_path, directory / "identity")
    disk.sync_directory(directory)


def load_identity(directory: Path, member_id: str, disk: DiskIO = DISK, *, has_log: bool = True) -> Identity:
    """Load this member's identity. Create a new incarnation if the identity file or the log is missing.

    An incarnation is not announced until its log exists on disk, so a power failure during the first start is harmless.

    Raises:
        CorruptFile: the identity file is corrupt.
        Conflict: the directory belongs to another member.
    """
    path = directory / "identity"
    if not disk.exists(path):
        identity = Identity(member_id, secrets.randbits(62) + 1)
        save_identity(directory, identity, disk)
        return identity
    stored_identity = read_identity(directory, disk)
    if stored_identity.member_id != member_id:
        raise Conflict(f"{directory} belongs to member {stored_identity.member_id!r}, not to {member_id!r}")
    if has_log:
        return stored_identity
    lost_cluster_id = stored_identity.cluster_id or stored_identity.lost_cluster_id
    if lost_cluster_id:
        log.warning("%s: the log is missing; rejoining the cluster as a learner", directory)
    new_identity = msgspec.structs.replace(
        stored_identity, incarnation=secrets.randbits(62) + 1, lost_cluster_id=lost_cluster_id
    )
    save_identity(directory, new_identity, disk)
    return new_identity


def read_identity(directory: Path, disk: DiskIO = DISK) -> Identity:
    """Read the identity file. Raises `CorruptFile` or `OSError`."""
    path = directory / "identity"
    raw = disk.read_file(path)
    frames.check_header(raw, _FILE_TYPE, str(path))
    record = frames.decode_at(raw, frames.HEADER_BYTES)
    if record is None:
        raise CorruptFile(f"{path} is corrupt")
    try:
        return _identity_decoder.decode(record.payload)
    except msgspec.MsgspecError as error:
        raise CorruptFile(f"cannot decode {path}") from error


@dataclass(frozen=True)
class MemberStatus:
    """One member's view of the cluster."""

    is_leader: bool
    is_learner: bool
    term: int
    last_index: int
    applied_index: int
    leader_id: str
    leader_address: str
    members: list[Peer] = field(default_factory=list)
