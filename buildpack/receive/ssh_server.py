"""git-receive's SSH front end: accept connections, determine client addresses and authenticate keys.

A connection that is not running a git command is idle. At the connection limit, the server closes the oldest idle
connection of the address that has the most (`discovery.wire.connlimit`). Idle clients therefore cannot lock others out.
The only user is `git`, and the only authentication method is a public key registered at the controller. The reason for
a refusal is sent as an authentication banner.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, cast

import asyncssh

from buildpack.errors import KeyNotAllowed, ProxyHeaderRefused
from buildpack.receive import proxyheader
from buildpack.receive.audit import report_access
from controller.client.asynchronous import ControllerClient
from controller.model.apps import App
from controller.model.builds import GitAccess
from controller.model.endpoints.ssh_keys import GET_KEY
from controller.model.ssh_keys import SshKey
from discovery.kit.activator import PING_REQUEST_PREFIX, PING_RESPONSE
from discovery.wire.connlimit import ConnectionLimit
from discovery.wire.errors import NotFound, ServiceError

log = logging.getLogger(__name__)

SSH_USER = "git"
CONNECTIONS_MAX = 256
LOGIN_TIMEOUT_S = 60.0
"""The time allowed from connecting to the first git command. The user may have to type a passphrase."""
HEADER_TIMEOUT_S = 3.0


@dataclass(frozen=True)
class Pusher:
    """An authenticated client: its SSH key and its address."""

    key: SshKey
    address: str

    def __str__(self) -> str:
        return f"{self.name} from {self.address}"

    @property
    def name(self) -> str:
        return f"{self.key.sha256} {self.key.comment}".rstrip()

    def check_app_access(self, name: str, app: App | None) -> None:
        """Raise `KeyNotAllowed` unless the key may use the app. `app` is None if no app has this name.

        A restricted key gets the same error for a missing app, so that it cannot discover which apps exist.
        """
        if self.key.apps and (app is None or app.id not in self.key.apps):
            raise KeyNotAllowed(
                f"the key {self.key.sha256} may not use the app {name}",
                hint="it is limited to other apps; `flynn key` shows them",
            )


class SshFrontend:
    """Tracks all connections and checks keys. `router_token`, if set, authenticates the router's PROXY headers."""

    def __init__(
        self,
        controller: ControllerClient,
        router_token: str,
        host_keys: Sequence[asyncssh.SSHKey],
        handle_command: Callable[[asyncssh.SSHServerProcess[bytes]], Awaitable[None]],
    ) -> None:
        self._controller = controller
        self.router_token = router_token
        self.options = asyncssh.SSHServerConnectionOptions(
            server_factory=lambda: SshAuthenticator(self),
            login_timeout=LOGIN_TIMEOUT_S,
            server_host_keys=host_keys,
            process_factory=handle_command,
            encoding=None,
            line_editor=False,
            allow_pty=False,
            agent_forwarding=False,
            x11_forwarding=False,
            keepalive_interval=30,
            keepalive_count_max=4,
            server_version="hostd",
        )
        self.limit = ConnectionLimit(CONNECTIONS_MAX, LOGIN_TIMEOUT_S)
        self.limit.count_connections = lambda: len(self.connections)
        self.connections: set[SshConnection] = set()

    def connection(self) -> SshConnection:
        """Create the protocol object for a newly accepted connection."""
        return SshConnection(self)

    def close(self) -> None:
        """Abort all connections."""
        for connection in self.connections:
            connection.abort()

    async def rejection_reason(self, fingerprint: str) -> str:
        """Return the reason to reject a key, or an empty string if it may log in."""
        try:
            await self.key(fingerprint)
        except NotFound:
            return f"The key {fingerprint} is not registered. To add it: flynn key add"
        except ServiceError as error:
            log.warning("failed to check key %s: %s", fingerprint, error)
            return "Cannot verify your key because the controller is not responding. Try again later."
        return ""

    async def report_rejection(self, fingerprint: str, address: str) -> None:
        """Add a rejected key to the audit log."""
        access = GitAccess(fingerprint=fingerprint, address=address, action="git_sign_in", outcome="refused")
        await report_access(self._controller, access)

    async def key(self, fingerprint: str) -> SshKey:
        """Return a registered key. Raises `SshKeyNotFound`."""
        return await self._controller.send(GET_KEY(fingerprint))


class SshConnection(asyncio.Protocol):
    """Handles a new connection: reads the optional PROXY header, then hands the transport to asyncssh."""

    def __init__(self, frontend: SshFrontend) -> None:
        self._frontend = frontend
        self._buffer = b""
        self._command_count = 0
        self.address = ""
        self.fingerprint = ""
        """The fingerprint of the authenticated key."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = peer[0] if peer else ""  # no peer if the connection was already reset
        self._frontend.connections.add(self)
        self._frontend.limit.on_opened(self)
        self._header_timer = asyncio.get_running_loop().call_later(HEADER_TIMEOUT_S, self._on_header_timeout)

    def data_received(self, data: bytes) -> None:
        self._buffer += data
        if self._buffer.startswith(PING_REQUEST_PREFIX):
            self._transport.write(PING_RESPONSE)
            self._transport.close()
            return
        try:
            if proxyheader.SIGNATURE.startswith(self._buffer[: len(proxyheader.SIGNATURE)]):
                header = proxyheader.read(self._buffer, self._frontend.router_token)
                if header is None:
                    return
                self.address, self._buffer = header
                self._frontend.limit.set_idle(self)
        except ProxyHeaderRefused as error:
            log.info("refused a connection from %s: %s", self.address, error.message)
            self.abort()
        else:
            self._serve()

    def connection_lost(self, exc: Exception | None) -> None:
        self._header_timer.cancel()
        self._frontend.connections.discard(self)

    def _on_header_timeout(self) -> None:
        """Start SSH for a direct client that waits for the server's banner. Abort if a header is incomplete."""
        self.abort() if self._buffer else self._serve()

    def _serve(self) -> None:
        self._header_timer.cancel()
        server = asyncssh.SSHServerConnection(asyncio.get_running_loop(), self._frontend.options)
        self._transport.set_protocol(server)
        server.connection_made(self._transport)
        cast(SshAuthenticator, server.get_owner()).connection = self
        if self._buffer:
            server.data_received(self._buffer)

    async def pusher(self) -> Pusher:
        """Return the authenticated client. Raises `SshKeyNotFound` if its key was removed after login."""
        return Pusher(await self._frontend.key(self.fingerprint), self.address)

    @contextmanager
    def busy(self) -> Iterator[None]:
        """Mark the connection as busy, so that it is not closed as idle."""
        self._command_count += 1
        self._frontend.limit.set_busy(self)
        try:
            yield
        finally:
            self._command_count -= 1
            if not self._command_count:
                self._frontend.limit.set_idle(self)

    # The transport interface that `ConnectionLimit` uses

    def get_extra_info(self, name: str) -> Any:
        return (self.address,) if name == "peername" else self._transport.get_extra_info(name)

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def abort(self) -> None:
        self._transport.abort()


class SshAuthenticator(asyncssh.SSHServer):
    """The asyncssh callbacks that authenticate one connection."""

    connection: SshConnection

    def __init__(self, frontend: SshFrontend) -> None:
        self._frontend = frontend
        self._ssh: asyncssh.SSHServerConnection | None = None
        self._has_sent_banner = False
        self._offered_fingerprint = ""

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self._ssh = conn

    def connection_lost(self, exc: Exception | None) -> None:
        self.connection.connection_lost(exc)

    def begin_auth(self, username: str) -> bool:
        return True

    def auth_completed(self) -> None:
        # The key that was offered last is the one whose signature was verified.
        self.connection.fingerprint = self._offered_fingerprint

    def public_key_auth_supported(self) -> bool:
        return True

    async def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        fingerprint = key.get_fingerprint("sha256")
        # Clients offer a key first, then sign with it.
        if username == SSH_USER and fingerprint == self._offered_fingerprint:
            return True
        text = f"Log in as {SSH_USER}, not as {username[:40]!r}"
        if username == SSH_USER:
            text = await self._frontend.rejection_reason(fingerprint)
        if text and self._ssh is not None and not self._has_sent_banner:
            self._has_sent_banner = True  # a client may try several keys; one message is enough
            self._ssh.send_auth_banner(f"{text}\r\n")
            await self._frontend.report_rejection(fingerprint, self.connection.address)
        self._offered_fingerprint = "" if text else fingerprint
        return not text
