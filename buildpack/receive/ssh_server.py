"""Lets clients in to git-receive: reads their addresses, and asks the controller about their SSH keys.

A connection without a git command is idle. If there are too many, the address with the most idle ones loses its oldest
(`discovery.wire.connlimit`), so silent clients cannot keep others out. The only user is `git`, the only login a
registered
key; the client shows why it was refused. Called by `receive`.
"""

from __future__ import annotations

import asyncio
import logging
import re
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, cast

import asyncssh

from buildpack.errors import HeaderRefused, KeyNotAllowed
from buildpack.receive import proxyheader
from buildpack.receive.activator import PING, PONG
from controller.client import ControllerClient
from controller.types import App, SshKey
from discovery.wire.connlimit import ConnectionLimit
from discovery.wire.errors import NotFound, ServiceError

log = logging.getLogger(__name__)

USER = "git"
CONNECTIONS_MAX = 256
LOGIN_TIMEOUT_S = 60.0
"""From the connection to its first git command: somebody may have to type a passphrase."""
HEADER_TIMEOUT_S = 3.0
_OPENSSH = re.compile(rb"SSH-2\.0-OpenSSH_.*\n")
_NEWKEYS = bytes([0, 0, 0, 12, 10, 21])  # length, length of the padding, type


@dataclass(frozen=True)
class Pusher:
    """Whose key it is, and where it is used from."""

    key: SshKey
    address: str

    def __str__(self) -> str:
        return f"{self.name} from {self.address}"

    @property
    def name(self) -> str:
        return f"{self.key.sha256} {self.key.comment}".rstrip()

    def check(self, name: str, app: App | None) -> None:
        """Raise `KeyNotAllowed` unless the key may use the app; `None` means that no app has this name.

        A limited key gets one answer for both cases, so that it cannot find out which apps exist.
        """
        if self.key.apps and (app is None or app.id not in self.key.apps):
            raise KeyNotAllowed(
                f"the key {self.key.sha256} may not use the app {name}",
                hint="it is limited to other apps; `flynn key` shows them",
            )


class Doorkeeper:
    """Has all connections; `router_token` authenticates the router, if it is not empty."""

    def __init__(self, controller: ControllerClient, router_token: str, **options: Any) -> None:
        self._controller = controller
        self.router_token = router_token
        self.options = asyncssh.SSHServerConnectionOptions(
            server_factory=lambda: Login(self), login_timeout=LOGIN_TIMEOUT_S, **options
        )
        self.limit = ConnectionLimit(CONNECTIONS_MAX, LOGIN_TIMEOUT_S)
        self.limit.count = lambda: len(self.connections)
        self.connections: set[Connection] = set()

    def connection(self) -> Connection:
        return Connection(self)

    def close(self) -> None:
        """End all connections."""
        for connection in self.connections:
            connection.abort()

    async def complaint(self, fingerprint: str) -> str:
        """Return why a key may not log in, empty if it may."""
        try:
            await self.key(fingerprint)
        except NotFound:
            return f"The key {fingerprint} is not registered here; to add it: flynn key add"
        except ServiceError as error:
            log.warning("key %s cannot be checked: %s", fingerprint, error)
            return "Keys cannot be checked now because the controller does not answer; try again"
        return ""

    async def key(self, fingerprint: str) -> SshKey:
        """Return a registered key. Raises `SshKeyNotFound`."""
        return await self._controller.ssh_key(fingerprint)


class Connection(asyncio.Protocol):
    """A connection from its first byte on: reads the client's address, then gives the connection to asyncssh."""

    def __init__(self, door: Doorkeeper) -> None:
        self._door = door
        self._received = b""
        self._commands = 0
        self.address = ""
        self.fingerprint = ""
        """Of the key that has logged in."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = peer[0] if peer else ""  # it was reset already
        self._door.connections.add(self)
        self._door.limit.opened(self)
        self._waiting = asyncio.get_running_loop().call_later(HEADER_TIMEOUT_S, self._stop_waiting)

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._received.startswith(PING):
            self._transport.write(PONG)
            self._transport.close()
            return
        try:
            if proxyheader.SIGNATURE.startswith(self._received[: len(proxyheader.SIGNATURE)]):
                header = proxyheader.read(self._received, self._door.router_token)
                if header is None:
                    return
                self.address, self._received = header
                self._door.limit.set_idle(self)
        except HeaderRefused as error:
            log.info("a connection from %s is refused: %s", self.address, error.message)
            self.abort()
        else:
            self._serve()

    def connection_lost(self, exc: Exception | None) -> None:
        self._waiting.cancel()
        self._door.connections.discard(self)

    def _stop_waiting(self) -> None:
        """Greet a client that waits for our greeting; it does not come through the router."""
        self.abort() if self._received else self._serve()

    def _serve(self) -> None:
        self._waiting.cancel()
        server = _Ssh(asyncio.get_running_loop(), self._door.options)
        self._transport.set_protocol(server)
        server.connection_made(self._transport)
        cast(Login, server.get_owner()).connection = self
        if self._received:
            server.data_received(self._received)

    async def pusher(self) -> Pusher:
        """Return whose connection it is. Raises `SshKeyNotFound` if the key was removed since it logged in."""
        return Pusher(await self._door.key(self.fingerprint), self.address)

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Keep the connection from being closed as an idle one."""
        self._commands += 1
        self._door.limit.set_busy(self)
        try:
            yield
        finally:
            self._commands -= 1
            if not self._commands:
                self._door.limit.set_idle(self)

    # what `ConnectionLimit` asks of a transport

    def get_extra_info(self, name: str) -> Any:
        return (self.address,) if name == "peername" else self._transport.get_extra_info(name)

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def abort(self) -> None:
        self._transport.abort()


class _Ssh(asyncssh.SSHServerConnection):
    """Answers the client's KEXINIT and NEWKEYS, which need no answer (RFC 4253, 7.1 and 7.3).

    OpenSSH holds back its next message until TCP has acknowledged these, and without an answer that takes 40 ms each.
    asyncssh sends our KEXINIT when it sees the client's version, so it is shown that only with the client's KEXINIT.
    """

    _held: bytes | None = None

    def data_received(self, data: bytes, datatype: int | None = None) -> None:
        if self._held is None and _OPENSSH.fullmatch(data):
            self._held = data
            return
        super().data_received((self._held or b"") + data, datatype)
        self._held = b""
        if data.startswith(_NEWKEYS):
            self.send_debug("keys accepted")


class Login(asyncssh.SSHServer):
    """Answers asyncssh's questions about one connection."""

    connection: Connection

    def __init__(self, door: Doorkeeper) -> None:
        self._door = door
        self._ssh: asyncssh.SSHServerConnection | None = None
        self._has_complained = False
        self._offered = ""

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self._ssh = conn

    def connection_lost(self, exc: Exception | None) -> None:
        self.connection.connection_lost(exc)

    def begin_auth(self, username: str) -> bool:
        return True

    def auth_completed(self) -> None:
        self.connection.fingerprint = self._offered  # the latest one, whose signature was right

    def public_key_auth_supported(self) -> bool:
        return True

    async def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        fingerprint = key.get_fingerprint("sha256")
        if username == USER and fingerprint == self._offered:  # clients offer a key first, and then sign with it
            return True
        text = f"Log in as {USER}, not as {username[:40]!r}"
        if username == USER:
            text = await self._door.complaint(fingerprint)
        if text and self._ssh is not None and not self._has_complained:
            self._has_complained = True  # a client may try several keys; one message is enough
            self._ssh.send_auth_banner(f"{text}\r\n")
        self._offered = "" if text else fingerprint
        return not text
