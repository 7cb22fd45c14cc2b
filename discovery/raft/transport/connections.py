"""Mutual TLS connections between members.

Each pair of members has one connection per direction. A member sends messages on the connections that it dialled and
receives them on those that it accepted. Messages may be lost when a connection closes, but are never reordered within
one.

Both ends need a certificate from the cluster CA with the organizational unit `discovery-member`. Its common name is the
member ID, which identifies the sender of every message. The certificate also names the member's node, and both ends
refuse nodes that were removed.

A connection starts with a `PeerHello` in each direction. A frame's length is checked before its body is buffered. A
peer that sends an invalid message or stays idle for too long is disconnected. TLS handshakes are limited in duration
and number, and the oldest is dropped first.

The address that a connected member announces takes precedence over the membership, for two reasons. The membership
cannot record a new address until a quorum can communicate. Also, a member that is replaying the log adopts old
memberships, which may omit the current leader or list it at a former address.
"""

from __future__ import annotations

import asyncio
import logging
import random
import socket
import ssl
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Protocol

from discovery import clock
from discovery.raft.transport import messages
from discovery.raft.transport.messages import LENGTH_PREFIX, InvalidPeerMessage, Message, PeerHello, PeerPing
from discovery.wire import acceptor
from discovery.wire.acceptor import Acceptor
from discovery.wire.errors import Unavailable
from discovery.wire.tls import identity
from discovery.wire.tls.contexts import ReloadingContext, explain_verify_error

log = logging.getLogger(__name__)

CONNECT_TIMEOUT_S = 1.5
HANDSHAKES_MAX = 64
IDLE_TIMEOUT_S = 15.0
PING_INTERVAL_S = 4.0
UNSENT_MAX_BYTES = 16 * 1024 * 1024
USER_TIMEOUT_MS = 2000
"""TCP_USER_TIMEOUT: reconnect to a peer after sent data has been unacknowledged for this long."""
UNLISTED_PEERS_MAX = 8
_RETRY_DELAY_S = 0.05
_RETRY_DELAY_MAX_S = 0.5
_LISTEN_BACKLOG = 64


class PeerHandler(Protocol):
    """The callbacks through which `PeerTransport` reports connections and messages."""

    def peer_connected(self, id: str, hello: PeerHello) -> None: ...

    def peer_disconnected(self, id: str) -> None: ...

    def message_received(self, id: str, hello: PeerHello, message: Message) -> None: ...

    def local_hello(self) -> PeerHello: ...


@dataclass(frozen=True)
class MemberCredentials:
    """The paths of a member's TLS files."""

    ca: Path
    certificate: Path
    key: Path

    def reloading_context(self, *, is_server: bool) -> ReloadingContext:
        """Return a TLS context that is reloaded when the files change. Raises `OSError`."""
        return ReloadingContext(lambda: self.context(is_server=is_server), (self.ca, self.certificate, self.key))

    def context(self, *, is_server: bool) -> ssl.SSLContext:
        """Return a server or client TLS context.

        Raises:
            OSError: a file is missing or invalid.
        """
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.check_hostname = False  # Peers are identified by the member ID in the certificate.
        context.verify_mode = ssl.CERT_REQUIRED
        context.verify_flags |= ssl.VERIFY_X509_STRICT
        if is_server:
            context.num_tickets = 0
        context.load_verify_locations(self.ca)
        context.load_cert_chain(self.certificate, self.key)
        return context


def _member_id_of(transport: asyncio.BaseTransport) -> str:
    """Return the member ID in the peer's certificate, or "" if it is not a member certificate."""
    certificate = identity.peer_certificate(transport) or {}
    return (
        identity.common_name(certificate)
        if identity.organizational_unit_of(certificate) == identity.OU_RAFT_MEMBER
        else ""
    )


class _FrameDecoder:
    """Splits a stream into messages."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def feed(self, data: bytes) -> list[Message]:
        """Return the messages that `data` completes. Raises `InvalidPeerMessage`."""
        buffer = self._buffer
        buffer += data
        decoded_messages: list[Message] = []
        offset_bytes = 0
        while len(buffer) - offset_bytes >= 4:
            (length_bytes,) = LENGTH_PREFIX.unpack_from(buffer, offset_bytes)
            if length_bytes > messages.FRAME_MAX_BYTES:
                raise InvalidPeerMessage(f"frame of {length_bytes} bytes exceeds the size limit")
            if len(buffer) - offset_bytes - 4 < length_bytes:
                break
            decoded_messages.append(messages.decode(buffer[offset_bytes + 4 : offset_bytes + 4 + length_bytes]))
            offset_bytes += 4 + length_bytes
        if offset_bytes:
            del buffer[:offset_bytes]
        return decoded_messages


class WriteBatch:
    """Coalesces the messages for each connection into one write.

    Connections are flushed at the end of a `with` block, or in the next event loop iteration if there is none. The
    block must not contain an `await`.
    """

    def __init__(self) -> None:
        self._pending_connections: list[_PeerConnection] = []
        self._is_open = False

    def __enter__(self) -> None:
        self._is_open = True

    def __exit__(self, *_: object) -> None:
        self._is_open = False
        self._flush()

    def add(self, connection: _PeerConnection) -> None:
        if not self._pending_connections and not self._is_open:
            asyncio.get_running_loop().call_soon(self._flush)
        self._pending_connections.append(connection)

    def _flush(self) -> None:
        while self._pending_connections:
            self._pending_connections.pop(0).flush()


class _PeerConnection(asyncio.Protocol):
    """One end of a peer connection. `expected_id` is the dialled member, or `None` for an accepted connection."""

    def __init__(self, peers: PeerTransport, expected_id: str | None) -> None:
        self.peers = peers
        self.expected_id = expected_id
        self.id = self.uuid = ""
        self.hello: PeerHello | None = None
        self.transport: asyncio.Transport | None = None
        self.start_s = self.last_received_s = self.last_sent_s = clock.monotonic_s()
        self.closed = asyncio.get_running_loop().create_future()
        self._decoder = _FrameDecoder()
        self._unsent_frames: list[bytes] = []

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self.transport = transport
        self.id = _member_id_of(transport)
        if not self.id or (self.expected_id is not None and self.id != self.expected_id):
            self.peers.warn(f"refused {_peer_address(transport)}: its certificate is for {self.id or 'a non-member'}")
            transport.abort()
            return
        self.uuid = identity.node_uuid_of(identity.peer_certificate(transport) or {})
        if self.uuid in self.peers.refused_uuids:
            self.peers.warn(f"refused {_peer_address(transport)}: this node was removed as member {self.id}")
            transport.abort()
            return
        if self.expected_id is None:
            self.peers.on_accepted(self)
        self.send(self.peers.handler.local_hello())

    def send(self, message: Message) -> bool:
        """Queue a message for the next flush. Return false if the connection is closed or its buffer is full."""
        if self.transport is None or self.transport.is_closing():
            return False
        if self.transport.get_write_buffer_size() > UNSENT_MAX_BYTES:
            return False
        if not self._unsent_frames:
            self.peers.batch.add(self)
        self._unsent_frames.append(messages.encode(message))
        return True

    def flush(self) -> None:
        """Write the queued messages."""
        unsent_frames, self._unsent_frames = self._unsent_frames, []
        if self.transport is not None and not self.transport.is_closing():
            self.transport.write(b"".join(unsent_frames))
            self.last_sent_s = clock.monotonic_s()

    def data_received(self, data: bytes) -> None:
        self.last_received_s = clock.monotonic_s()
        try:
            for message in self._decoder.feed(data):
                self._handle(message)
        except InvalidPeerMessage as error:
            self.peers.warn(f"disconnecting {self.id} after an invalid message: {error}")
            self.close()

    def _handle(self, message: Message) -> None:
        if isinstance(message, PeerHello):
            if message.version != messages.PROTOCOL_VERSION:
                raise InvalidPeerMessage(
                    f"protocol version {message.version} is not the supported {messages.PROTOCOL_VERSION}"
                )
            if message.uuid != self.uuid:
                raise InvalidPeerMessage("its PeerHello and its certificate name different nodes")
            self.hello = message
            self.peers.on_hello(self)
        elif self.hello is None:
            raise InvalidPeerMessage("the first message is not a PeerHello")
        elif not isinstance(message, PeerPing) and self.expected_id is None:
            self.peers.handler.message_received(self.id, self.hello, message)

    def connection_lost(self, error: Exception | None) -> None:
        if not self.closed.done():
            self.closed.set_result(None)
        self.peers.on_closed(self)

    def close(self) -> None:
        # `abort` raises `AttributeError` on a TLS transport that has been closed twice.
        if self.transport is not None and not self.transport.is_closing():
            self.transport.abort()


def _peer_address(transport: asyncio.BaseTransport) -> str:
    name = transport.get_extra_info("peername")
    return f"{name[0]}:{name[1]}" if name else "a peer"


def _set_socket_options(connection: socket.socket) -> None:
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, USER_TIMEOUT_MS)


def split_address(address: str) -> tuple[str, int]:
    """Split HOST:PORT or [HOST]:PORT into host and port. Raises `ValueError`."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdigit() or not 0 < int(port) < 65536:
        raise ValueError(f"invalid address {address!r}: expected HOST:PORT")
    return host.strip("[]"), int(port)


class PeerTransport:
    """Maintains one member's connections to its peers."""

    def __init__(self, address: str, credentials: MemberCredentials, handler: PeerHandler) -> None:
        self.handler = handler
        self.batch = WriteBatch()
        self._address = split_address(address)
        self._server_context = credentials.reloading_context(is_server=True)
        self._client_context = credentials.reloading_context(is_server=False)
        self.refused_uuids: set[str] = set()
        self._member_addresses: dict[str, str] = {}
        self._moved_addresses: dict[str, str] = {}
        self._dial_addresses: dict[str, str] = {}
        self._unlisted_addresses: dict[str, str] = {}
        self._last_warning_s = 0.0
        self._dial_tasks: dict[str, asyncio.Task[None]] = {}
        self._outgoing_connections: dict[str, _PeerConnection] = {}
        self._incoming_connections: dict[str, _PeerConnection] = {}
        self._has_connections = asyncio.Event()
        self._tasks: asyncio.TaskGroup | None = None

    # Interface for the member

    def send(self, id: str, message: Message) -> bool:
        """Queue a message for a peer. Return false if that is not possible. A queued message may still be lost."""
        connection = self._outgoing_connections.get(id)
        return connection is not None and connection.hello is not None and connection.send(message)

    def resend_hello(self) -> None:
        """Send this member's current `PeerHello` on every connection."""
        for connection in [*self._outgoing_connections.values(), *self._incoming_connections.values()]:
            connection.send(self.handler.local_hello())

    def set_peers(self, addresses: dict[str, str]) -> None:
        """Set the members to stay connected to, as a mapping from ID to address.

        Unlisted members of this cluster that have connected to this member also stay connected.
        """
        self._unlisted_addresses = {
            id: address for id, address in self._unlisted_addresses.items() if id not in addresses
        }
        self._moved_addresses = {
            id: address
            for id, address in self._moved_addresses.items()
            if addresses.get(id) == self._member_addresses[id]
        }
        self._member_addresses = addresses
        for connection in self._incoming_connections.values():
            if connection.hello is not None and connection.hello.address and connection.uuid not in self.refused_uuids:
                self._use_announced_address(connection.id, connection.hello)
        addresses = self._unlisted_addresses | addresses | self._moved_addresses
        for id in [id for id, address in self._dial_addresses.items() if addresses.get(id) != address]:
            self._dial_addresses.pop(id)
            if task := self._dial_tasks.pop(id, None):
                task.cancel()
        for id, address in addresses.items():
            if id not in self._dial_addresses:
                self._start_dialing(id, address)

    def _use_announced_address(self, id: str, hello: PeerHello) -> None:
        """Dial back a connected member of this cluster that the membership omits or lists at another address."""
        cluster_id = self.handler.local_hello().cluster_id
        if id not in self._member_addresses:
            has_capacity = id in self._unlisted_addresses or len(self._unlisted_addresses) < UNLISTED_PEERS_MAX
            if hello.cluster_id == cluster_id != 0 and has_capacity:
                self._unlisted_addresses[id] = hello.address
        elif hello.address == self._member_addresses[id]:
            self._moved_addresses.pop(id, None)
        elif hello.cluster_id in (0, cluster_id):
            if hello.address != self._dial_addresses.get(id):
                log.info("%s is now at %s", id, hello.address)
            self._moved_addresses[id] = hello.address

    def refuse(self, uuids: set[str]) -> None:
        """Close all connections to the nodes with these IDs, and refuse new ones."""
        self.refused_uuids = uuids
        for connection in [*self._outgoing_connections.values(), *self._incoming_connections.values()]:
            if connection.uuid in uuids:
                self._unlisted_addresses.pop(connection.id, None)
                connection.close()
        self.set_peers(self._member_addresses)

    def _start_dialing(self, id: str, address: str) -> None:
        self._dial_addresses[id] = address
        if self._tasks is not None:
            self._dial_tasks[id] = self._tasks.create_task(self._dial(id, address))

    async def run(self) -> None:
        """Accept and maintain connections until cancelled.

        Raises:
            Unavailable: the address is in use or does not belong to this host.
        """
        host, port = self._address
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            listener = socket.create_server((host, port), family=family, backlog=_LISTEN_BACKLOG)
        except OSError as error:  # `Member` would treat an `OSError` as a disk failure.
            hint = "free that port, or set raft_address to an address of this host"
            raise Unavailable(f"cannot listen for other members: {error.strerror}", hint=hint) from error
        with listener:
            listener.setblocking(False)
            try:
                async with asyncio.TaskGroup() as self._tasks:
                    for id, address in self._dial_addresses.items():
                        self._start_dialing(id, address)
                    self._tasks.create_task(self._acceptor(listener).serve())
                    try:
                        await self._check_connections()
                    finally:
                        self._tasks = None  # A `PeerHello` may still arrive, but the group accepts no more tasks.
            finally:
                for connection in [*self._outgoing_connections.values(), *self._incoming_connections.values()]:
                    connection.close()

    # Callbacks for connections

    def warn(self, text: str) -> None:
        """Log a warning about a peer, at most once per second."""
        if clock.monotonic_s() > self._last_warning_s + 1.0:
            self._last_warning_s = clock.monotonic_s()
            log.warning("%s", text)

    def on_accepted(self, connection: _PeerConnection) -> None:
        """Register an incoming connection, and close any earlier one from the same member."""
        previous_connection = self._incoming_connections.get(connection.id)
        self._incoming_connections[connection.id] = connection
        self._has_connections.set()
        if previous_connection is not None:
            previous_connection.close()

    def on_hello(self, connection: _PeerConnection) -> None:
        """Handle a `PeerHello`: report an outgoing connection, or dial back a member that is unlisted or has moved."""
        id, hello = connection.id, connection.hello
        if hello is None:
            return
        if self._outgoing_connections.get(id) is connection:
            self.handler.peer_connected(id, hello)
        elif connection.expected_id is None:
            self.set_peers(self._member_addresses)

    def on_closed(self, connection: _PeerConnection) -> None:
        if self._incoming_connections.get(connection.id) is connection:
            del self._incoming_connections[connection.id]
        if self._outgoing_connections.get(connection.id) is connection:
            del self._outgoing_connections[connection.id]
            if connection.hello is not None:
                self.handler.peer_disconnected(connection.id)

    # Tasks

    def _acceptor(self, listener: socket.socket) -> Acceptor:
        protocol_factory = partial(_PeerConnection, self, None)
        return Acceptor(
            listener,
            self._server_context,
            protocol_factory,
            HANDSHAKES_MAX,
            configure_socket=_set_socket_options,
            on_connected=self._server_context.track,
        )

    async def _dial(self, id: str, address: str) -> None:
        delay_s = _RETRY_DELAY_S
        while True:
            start_s = clock.monotonic_s()
            try:
                await self._connect(id, address)
            except ssl.SSLCertVerificationError as error:
                self.warn(f"refused the certificate of {id} at {address}: {explain_verify_error(error)}")
            except (OSError, TimeoutError, ValueError) as error:
                log.debug("%s at %s cannot be reached: %s", id, address, error)
            if clock.monotonic_s() - start_s > 5.0:
                delay_s = _RETRY_DELAY_S
            await asyncio.sleep(delay_s * (0.5 + random.random()))  # noqa: S311 — jitter
            delay_s = min(2 * delay_s, _RETRY_DELAY_MAX_S)

    async def _connect(self, id: str, address: str) -> None:
        """Connect, and return when the connection is lost."""
        loop = asyncio.get_running_loop()
        connection = _PeerConnection(self, id)
        sock = await self._open_socket(address)
        try:
            async with asyncio.timeout(acceptor.HANDSHAKE_TIMEOUT_S):
                await loop.create_connection(
                    lambda: connection, sock=sock, ssl=self._client_context(), server_hostname=""
                )
            if not connection.closed.done():
                self._client_context.track(connection.transport)
                self._outgoing_connections[id] = connection
                self._has_connections.set()
                if connection.hello is not None:
                    self.on_hello(connection)
            await connection.closed
        finally:
            connection.close()
            if connection.transport is None:
                sock.close()
            else:
                acceptor.shut_down(sock)

    async def _open_socket(self, address: str) -> socket.socket:
        """Open a TCP connection from this member's address.

        The timeout is short because a new attempt is faster than TCP's retransmissions after 1 s and 3 s.
        """
        host, port = split_address(address)
        sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, socket.SOCK_STREAM)
        try:
            sock.setblocking(False)
            _set_socket_options(sock)
            sock.bind((self._address[0], 0))
            async with asyncio.timeout(CONNECT_TIMEOUT_S):
                await asyncio.get_running_loop().sock_connect(sock, (host, port))
        except BaseException:
            sock.close()
            raise
        return sock

    async def _check_connections(self) -> None:
        """Close connections that have timed out or whose CA is no longer trusted, and ping idle ones."""
        while True:
            if not self._incoming_connections and not self._outgoing_connections:
                self._has_connections.clear()
                await self._has_connections.wait()
            await asyncio.sleep(1.0)
            now_s = clock.monotonic_s()
            for connection in list(self._incoming_connections.values()):
                limit_s = IDLE_TIMEOUT_S if connection.hello is not None else acceptor.HANDSHAKE_TIMEOUT_S
                if now_s - connection.last_received_s > limit_s:
                    log.info(
                        "disconnecting %s after %.0f s without a message",
                        connection.id,
                        now_s - connection.last_received_s,
                    )
                    connection.close()
            for connection in list(self._outgoing_connections.values()):
                if connection.hello is None and now_s - connection.start_s > acceptor.HANDSHAKE_TIMEOUT_S:
                    connection.close()
                elif now_s - connection.last_sent_s > PING_INTERVAL_S:
                    connection.send(PeerPing())
            self._server_context.close_distrusted()
            self._client_context.close_distrusted()
