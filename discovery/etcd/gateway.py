"""The unary operations of etcd v3's JSON gateway, independent of the HTTP server.

The behaviour matches etcd 3.4, and `tests/discovery/etcd/test_etcd_differential.py` compares the two. These differences
are deliberate:

- Requests that would make etcd panic are rejected, as is trailing data after the JSON.
- Users and roles cannot be created, because clients are authorized by certificate (see `access`).
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import re
import zlib
from collections.abc import Awaitable, Callable
from typing import cast

import msgspec

from discovery.etcd import requests
from discovery.etcd.access import CONTROLLER_ROLE, Role
from discovery.etcd.jsonstream import JsonSplitter
from discovery.etcd.requests import Json
from discovery.etcd.tls_listener import client_urls
from discovery.raft.leases import Leases
from discovery.raft.membership.config import Peer
from discovery.raft.replica import Replica
from discovery.raft.transport.messages import MembershipChange
from discovery.store import codec
from discovery.store.operations import (
    DEADLINE_EXCEEDED,
    FAILED_PRECONDITION,
    INTERNAL,
    INVALID_ARGUMENT,
    NOT_FOUND,
    OUT_OF_RANGE,
    PERMISSION_DENIED,
    UNAVAILABLE,
    UNIMPLEMENTED,
    ApplyResult,
    Compact,
    DeleteRequest,
    PutRequest,
    PutResult,
    RequestRefused,
    StateSnapshot,
    TxnRequest,
)
from discovery.wire.errors import AlreadyExists, Conflict, DeadlineExceeded, Invalid, NotFound, ServiceError

log = logging.getLogger(__name__)

ETCD_VERSION, ETCD_CLUSTER_VERSION = "3.4.23", "3.4.0"
"""The etcd release that the gateway is compatible with. Clients use it to select their API variant."""
API_PATH_PREFIXES = ("/v3", "/v3beta", "/v3alpha")

_PEER_URL_PATTERN = re.compile(r"https?://([^/\s@]+:\d+)/?")
_STANDALONE_CLUSTER_NAME = "hostd"
_HTTP_STATUS_BY_GRPC_CODE = {
    INVALID_ARGUMENT: 400,
    DEADLINE_EXCEEDED: 504,
    NOT_FOUND: 404,
    PERMISSION_DENIED: 403,
    FAILED_PRECONDITION: 412,
    OUT_OF_RANGE: 400,
    UNIMPLEMENTED: 501,
    UNAVAILABLE: 503,
}

Handler = Callable[[bytes, Role], Awaitable[bytes]]


class Gateway:
    """The gateway of one replica. `handlers` maps the path of each endpoint except the watch to its handler."""

    def __init__(self, member: Replica, leases: Leases | None) -> None:
        self._member = member
        self._leases = cast(Leases, leases)  # An agent has no leases, and no handler that uses them.
        self.member_id = numeric_id(member.member_id)
        self._cached_header_prefix = (0, b"")
        handlers: dict[str, Handler] = {
            "/kv/range": self._range,
            "/kv/put": self._put,
            "/kv/deleterange": self._delete_range,
            "/kv/txn": self._txn,
            "/kv/compaction": self._compaction,
            "/lease/grant": self._lease_grant,
            "/lease/revoke": self._lease_revoke,
            "/kv/lease/revoke": self._lease_revoke,
            "/lease/timetolive": self._lease_time_to_live,
            "/kv/lease/timetolive": self._lease_time_to_live,
            "/lease/leases": self._lease_list,
            "/kv/lease/leases": self._lease_list,
            "/lease/keepalive": self._lease_keep_alive,
            "/maintenance/status": self._status,
            "/maintenance/alarm": self._alarm,
            "/maintenance/hash": self._hash,
            "/maintenance/defragment": self._defragment,
            "/maintenance/snapshot": self._unsupported,
            "/maintenance/transfer-leadership": self._unsupported,
            "/cluster/member/list": self._members,
            "/cluster/member/add": self._member_add,
            "/cluster/member/remove": self._member_remove,
            "/cluster/member/update": self._member_update,
            "/cluster/member/promote": self._member_promote,
            "/auth/enable": _rejecting_handler(FAILED_PRECONDITION, "root user does not exist"),
            "/auth/disable": self._no_op,
            "/auth/authenticate": _rejecting_handler(FAILED_PRECONDITION, "authentication is not enabled"),
            "/auth/user/list": self._no_op,
            "/auth/role/list": self._no_op,
        }
        for verb in ("get", "delete", "changepw", "grant", "revoke"):
            handlers["/auth/user/" + verb] = _rejecting_handler(FAILED_PRECONDITION, "user name not found")
        for verb in ("get", "delete", "grant", "revoke"):
            handlers["/auth/role/" + verb] = _rejecting_handler(FAILED_PRECONDITION, "role name not found")
        for path in ("/auth/user/add", "/auth/role/add"):
            handlers[path] = _rejecting_handler(UNIMPLEMENTED, "users are not supported; use client certificates")
        self.handlers = {prefix + path: handler for prefix in API_PATH_PREFIXES for path, handler in handlers.items()}

    async def handle(self, path: str, raw: bytes, role: Role = CONTROLLER_ROLE) -> tuple[int, bytes]:
        """Handle a request and return the HTTP status and JSON body. `path` must be in `handlers`. Never raises."""
        if role.grant is not None:
            role = role.effective(self._member.state.value)
        try:
            return 200, await self.handlers[path](raw, role)
        except (RequestRefused, ServiceError) as error:
            return encode_error(error)
        except Exception:
            log.exception("%s failed", path)
            return encode_error(RequestRefused(INTERNAL, "internal error"))

    def header(self, revision: int | None = None) -> Json:
        """Return the `header` field of a stream message. As in etcd, revision 0 is omitted."""
        return {"header": msgspec.Raw(self._header_of(revision))}

    def _header_of(self, revision: int | None) -> bytes:
        if revision is None:
            revision = self._member.state.revision
        cluster, head = self._cached_header_prefix
        if cluster != self._member.cluster_id or not head:  # The cluster ID is only known after the member has joined.
            cluster = self._member.cluster_id
            head = b'{"cluster_id":"%d","member_id":"%d",' % (
                cluster or numeric_id(_STANDALONE_CLUSTER_NAME),
                self.member_id,
            )
            self._cached_header_prefix = cluster, head
        revision_field = b'"revision":"%d",' % revision if revision else b""
        return head + revision_field + b'"raft_term":"%d"}' % self._member.term

    def _encode_reply(self, body: Json, revision: int | None = None) -> bytes:
        head = b'{"header":' + self._header_of(revision)
        return head + b"," + msgspec.json.encode(body)[1:] if body else head + b"}"

    # Keys

    async def _range(self, raw: bytes, role: Role) -> bytes:
        request = requests.decode(raw, requests.RangeJson)
        operation = request.to_operation()
        if role is not CONTROLLER_ROLE:
            role.check_range(operation.key, operation.range_end)
        result = await self._member.read(operation, serializable=request.serializable)
        return self._encode_reply(requests.encode_range(result))

    async def _put(self, raw: bytes, role: Role) -> bytes:
        outcome = await self._propose(requests.decode(raw, requests.PutJson).to_operation(), role)
        if isinstance(outcome.result, PutResult) and outcome.result.previous is None:
            return self._encode_reply({}, outcome.revision)
        return self._encode_reply(requests.encode_outcome(outcome), outcome.revision)

    async def _delete_range(self, raw: bytes, role: Role) -> bytes:
        outcome = await self._propose(requests.decode(raw, requests.DeleteJson).to_operation(), role)
        return self._encode_reply(requests.encode_outcome(outcome), outcome.revision)

    async def _txn(self, raw: bytes, role: Role) -> bytes:
        outcome = await self._propose(requests.decode(raw, requests.TxnJson).to_operation(), role)
        return self._encode_reply(requests.encode_outcome(outcome), outcome.revision)

    async def _compaction(self, raw: bytes, role: Role) -> bytes:
        role.check_maintenance()
        revision = requests.decode(raw, requests.CompactJson).revision
        if revision or self._member.state.compacted_revision:
            await self._member.propose(Compact(revision=revision))
        return self._encode_reply({})

    async def _propose(self, operation: PutRequest | DeleteRequest | TxnRequest, role: Role) -> ApplyResult:
        if role is not CONTROLLER_ROLE:
            role.check_operation(operation)
        return await self._member.propose(operation)

    # Leases

    async def _lease_grant(self, raw: bytes, role: Role) -> bytes:
        role.check_lease()
        request = requests.decode(raw, requests.GrantJson)
        lease = await self._leases.grant(max(request.TTL, self._leases.ttl_min_s), request.ID)
        return self._encode_reply({"ID": str(lease.id), "TTL": str(lease.ttl_s)})

    async def _lease_revoke(self, raw: bytes, role: Role) -> bytes:
        id = requests.decode(raw, requests.LeaseJson).ID
        role.check_lease(self._member.state.lease_keys(id))
        outcome = await self._leases.revoke(id)
        return self._encode_reply({}, outcome.revision)

    async def _lease_keep_alive(self, raw: bytes, role: Role) -> bytes:
        """Renew each lease in a stream of messages. If a later message is invalid, return the replies so far."""
        role.check_lease()
        replies: list[bytes] = []
        splitter = JsonSplitter()
        splitter.feed(raw)
        try:
            for message in splitter.take():
                replies.append(await self._renew(requests.decode(message, requests.LeaseJson).ID))
            if splitter.has_partial_object:
                raise RequestRefused(INVALID_ARGUMENT, "unexpected EOF")
        except RequestRefused:
            if not replies:
                raise
        return b"".join(replies)

    async def _renew(self, id: int) -> bytes:
        ttl_s = await self._leases.keep_alive(id)
        reply = self.header() | ({"ID": str(id)} if id else {}) | ({"TTL": str(ttl_s)} if ttl_s > 0 else {})
        return msgspec.json.encode({"result": reply}) + b"\n"

    async def _lease_time_to_live(self, raw: bytes, role: Role) -> bytes:
        request = requests.decode(raw, requests.LeaseJson)
        keys = self._member.state.lease_keys(request.ID)
        role.check_lease_read(keys if request.keys else ())
        reply: Json = {"ID": str(request.ID)} if request.ID else {}
        if remaining_s := (await self._leases.remaining_s([request.ID]))[0]:
            reply["TTL"] = str(remaining_s)
        lease = self._member.state.lease(request.ID)
        if lease is not None:
            reply["grantedTTL"] = str(lease.ttl_s)
        if request.keys and keys:
            reply["keys"] = keys
        return self._encode_reply(reply)

    async def _lease_list(self, raw: bytes, role: Role) -> bytes:
        """List the leases in order of expiry."""
        requests.decode(raw, requests.EmptyJson)
        role.check_range(b"\x00", b"\x00")  # This reveals other clients' leases, so it requires full read access.
        ids = [lease.id for lease in self._member.state.leases()]
        remaining_s = dict(zip(ids, await self._leases.remaining_s(ids), strict=True))
        ids.sort(key=remaining_s.__getitem__)
        return self._encode_reply({"leases": [{"ID": str(id)} for id in ids]} if ids else {})

    # Cluster

    async def _status(self, raw: bytes, _: Role) -> bytes:
        requests.decode(raw, requests.EmptyJson)
        status, size_bytes = self._member.status(), str(self._member.disk_bytes())
        reply: Json = {
            "version": ETCD_VERSION,
            "dbSize": size_bytes,
            "raftIndex": str(status.last_index),
            "raftTerm": str(status.term),
            "raftAppliedIndex": str(status.applied_index),
            "dbSizeInUse": size_bytes,
        }
        if status.leader_id:
            reply["leader"] = str(numeric_id(status.leader_id))
        else:
            reply["errors"] = ["etcdserver: no leader"]
        return self._encode_reply(reply | ({"isLearner": True} if status.is_learner else {}))

    def _encode_member(self, peer: Peer) -> Json:
        encoded: Json = {"ID": str(numeric_id(peer.id)), "name": peer.id}
        if peer.address:
            encoded["peerURLs"] = ["https://" + peer.address]
        if urls := client_urls(self._member, peer.id):
            encoded["clientURLs"] = urls
        return encoded if peer.is_voter else encoded | {"isLearner": True}

    def _encode_members(self) -> Json:
        peers = sorted(self._member.status().members, key=lambda peer: numeric_id(peer.id))
        return {"members": [self._encode_member(peer) for peer in peers]}

    async def _members(self, raw: bytes, _: Role) -> bytes:
        requests.decode(raw, requests.EmptyJson)
        return self._encode_reply(self._encode_members(), 0)

    async def _member_add(self, raw: bytes, role: Role) -> bytes:
        """Add a member. It must then be started with the `host:port` of its peer URL as its name."""
        role.check_maintenance()
        request = requests.decode(raw, requests.MemberJson)
        matches = [_PEER_URL_PATTERN.fullmatch(url) for url in request.peerURLs]
        if not matches or matches[0] is None or not all(matches):
            raise RequestRefused(INVALID_ARGUMENT, "given member URLs are invalid")
        name = matches[0][1]
        await self._change_membership(MembershipChange("add", name, name))
        if request.isLearner:
            await self._change_membership(MembershipChange("demote", name))
        new_peer = next((peer for peer in self._member.status().members if peer.id == name), Peer(name, name))
        return self._encode_reply({"member": self._encode_member(new_peer)} | self._encode_members(), 0)

    async def _member_remove(self, raw: bytes, role: Role) -> bytes:
        await self._change_membership(MembershipChange("remove", self._requested_member(raw, role).id))
        return self._encode_reply(self._encode_members(), 0)

    async def _member_promote(self, raw: bytes, role: Role) -> bytes:
        peer = self._requested_member(raw, role)
        if peer.is_voter:
            raise RequestRefused(FAILED_PRECONDITION, "can only promote a learner member")
        await self._change_membership(MembershipChange("promote", peer.id))
        return self._encode_reply(self._encode_members(), 0)

    async def _member_update(self, raw: bytes, role: Role) -> bytes:
        self._requested_member(raw, role)
        raise RequestRefused(UNIMPLEMENTED, "cannot change a member's address; add a new member and remove this one")

    def _requested_member(self, raw: bytes, role: Role) -> Peer:
        """Return the member that a request refers to. Raises `RequestRefused`."""
        role.check_maintenance()
        id = requests.decode(raw, requests.MemberJson).ID
        for peer in self._member.status().members:
            if numeric_id(peer.id) == id:
                return peer
        raise RequestRefused(NOT_FOUND, "member not found")

    async def _change_membership(self, change: MembershipChange) -> None:
        try:
            await self._member.change_membership(change)
        except AlreadyExists as error:
            raise RequestRefused(FAILED_PRECONDITION, "Peer URLs already exists") from error
        except NotFound as error:
            raise RequestRefused(NOT_FOUND, "member not found") from error
        except (Conflict, Invalid) as error:
            raise RequestRefused(FAILED_PRECONDITION, error.message) from error

    async def _alarm(self, raw: bytes, role: Role) -> bytes:
        """Report no alarms. The store does not need them to detect or recover from a full disk."""
        if requests.decode(raw, requests.AlarmJson).action in (1, "ACTIVATE"):
            role.check_maintenance()
            return await self._unsupported(raw, role)
        return b"{}"

    async def _hash(self, raw: bytes, role: Role) -> bytes:
        """Return a checksum of the whole state, which is equal on members that have applied the same entries."""
        role.check_range(b"\x00", b"\x00")
        requests.decode(raw, requests.CompactJson)
        revision, snapshot = self._member.state.revision, self._member.state.snapshot()
        return self._encode_reply({"hash": await asyncio.to_thread(_checksum, snapshot)}, revision)

    async def _defragment(self, _: bytes, role: Role) -> bytes:
        role.check_maintenance()
        return b"{}"  # Compaction already frees the space.

    async def _no_op(self, _: bytes, role: Role) -> bytes:
        role.check_maintenance()
        return self._encode_reply({})

    async def _unsupported(self, _: bytes, role: Role) -> bytes:
        role.check_maintenance()
        raise RequestRefused(UNIMPLEMENTED, "not supported")


def _rejecting_handler(code: int, message: str) -> Handler:
    async def refuse(_: bytes, __: Role) -> bytes:
        raise RequestRefused(code, message)

    return refuse


def _checksum(snapshot: StateSnapshot) -> int:
    crc = 0
    for chunk in codec.encode_state(snapshot):
        crc = zlib.crc32(chunk, crc)
    return crc


def numeric_id(name: str) -> int:
    """Derive the 63-bit ID that etcd clients expect from a name."""
    return int.from_bytes(hashlib.sha256(name.encode()).digest()[:8]) >> 1


def encode_error(error: RequestRefused | ServiceError) -> tuple[int, bytes]:
    """Return the HTTP status and JSON body for an error."""
    if isinstance(error, RequestRefused):
        code, message = error.code, error.message
    elif isinstance(error, DeadlineExceeded):
        code, message = DEADLINE_EXCEEDED, f"etcdserver: request timed out: {error.message}"
    else:
        code = UNAVAILABLE if error.retry else INTERNAL
        message = f"etcdserver: {error.message}"
    return _HTTP_STATUS_BY_GRPC_CODE.get(code, 500), msgspec.json.encode(
        {"error": message, "message": message, "code": code}
    )
