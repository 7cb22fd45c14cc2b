"""The backup store: an SFTP server that confines each client to the directory of its repository.

A client cannot create links, so a normalized path below its directory cannot escape it. restic never requests an
fsync. The server therefore syncs a file when it is closed, and a directory when an entry changes, before it replies.
It also waits for the store's other member, as `mirror_term` describes.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import logging
import math
import os
import re
import shutil
import socket
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import NoReturn, cast

import asyncssh

from controller.appliances.providers.base import IdleServer, LocalMember, ServerProvider
from controller.appliances.providers.copy_set import CopyElection, hand_over
from controller.appliances.providers.mirror_term import PrimaryTerm
from controller.appliances.providers.mirroring import REPOSITORY_NAME, STREAM_ERRORS, MirrorReceiver, MirrorSender
from controller.appliances.providers.restic import NO_SPACE_ERROR
from controller.model.errors import EngineFailed
from controller.model.resources import BACKUP_PROVIDER, ApplianceConfig, CopySet, Database
from discovery import clock
from discovery.fsync import sync_path
from discovery.kit.backoff import Backoff
from discovery.kit.supervisor import supervise
from discovery.wire.errors import ServiceError
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST

log = logging.getLogger(__name__)
_RETRY_BACKOFF = Backoff(min_s=0.25, max_s=5.0)
UNAUTHENTICATED_CONNS_MAX = 64
LOGIN_TIMEOUT_S = 20.0
KEEPALIVE_INTERVAL_S = 30.0
LINGER_S = 45.0
"""How long the server stays loaded after its last client. A database with writes archives its WAL every 30 s."""
SHARED_FRACTION = 0.8
"""Once this much of the volume is used, each repository is limited to an equal share of that amount."""
_METADATA_PATH = re.compile(rb"/?(gen-\w+/)?((locks|index)/[^/]+|pgbackrest/\w+/\w+/\w+\.info[\w.]*)")
"""The files that restic and pgBackRest must write in order to delete data. They are exempt from the limit."""
_READ_MAX_BYTES = 4 * MIB
"""The read size that asyncssh announces to clients, but does not enforce."""
_CIPHERS = ("aes128-gcm@openssh.com", "aes256-gcm@openssh.com", "aes128-ctr")
"""The client picks the cipher. OpenSSH would prefer ChaCha20, which is several times slower in asyncssh."""


class BackupStoreProvider(ServerProvider):
    """Serves each active `Database` as a repository. Its name is the user name, and its passwords are private keys."""

    name = BACKUP_PROVIDER
    image = ""
    uses_secrets = True
    members_max = 2
    has_copy_set = True
    default_memory_bytes = 256 * MIB
    default_volume_bytes = 100 * 1024 * MIB

    def __init__(self) -> None:
        self.public_keys: dict[str, set[bytes]] = {}
        """The keys that may log in, by repository."""
        self.connections: list[BackupStoreConnection] = []
        """Oldest first."""
        self.last_client_s = -math.inf
        self._resumed_socket: socket.socket | None = None
        self._term: PrimaryTerm | None = None
        self._listener: asyncssh.SSHAcceptor | None = None

    def has_urgent_failover(self, config: ApplianceConfig) -> bool:
        return False

    def idle_server(self, member: LocalMember) -> IdleServer | None:
        if not self._listener or self.connections or clock.monotonic_s() - self.last_client_s < LINGER_S:
            return None
        return IdleServer(listener_fd=self._listener.sockets[0].fileno())

    async def serve(self, member: LocalMember) -> None:
        if member.resumed_server:
            self._resumed_socket = socket.socket(fileno=member.resumed_server.listener_fd)
        async with supervise(member.health) as supervisor:
            election = CopyElection(member, supervisor)
            member.loop(supervisor, "host key", partial(self._load_host_key, member))
            await supervisor.start("copies", partial(self._take_part, member, election), backoff=_RETRY_BACKOFF)

    async def _load_host_key(self, member: LocalMember) -> None:
        """Present the current host key to new connections. A standby that logged in with an old one reconnects."""
        secrets = member.config.secrets
        if self._listener:
            self._listener.update(server_host_keys=[asyncssh.import_private_key(secrets.ssh_private_key)])
            self._close_revoked_connections()
        if member.secrets_revision != (secrets.revision or ""):
            member.secrets_revision = secrets.revision or ""
            member.notifier.notify()

    def _close_revoked_connections(self) -> None:
        for connection in list(self.connections):
            if connection.is_authenticated and not connection.is_authorized:
                connection.abort()

    async def _take_part(self, member: LocalMember, election: CopyElection) -> NoReturn:
        while True:
            copies, is_primary = await election.claim()
            if is_primary:
                await self._lead(member, election, copies)
            else:
                await _follow(member, election, copies)

    async def _lead(self, member: LocalMember, election: CopyElection, copies: CopySet) -> None:
        """Serve the clients for one term."""
        term = self._term = PrimaryTerm(member, copies)
        listener = self._listener = await self._listen(member, term)
        try:
            member.set_role("primary")
            await member.notifier.wait_until(lambda: not election.is_current(copies) or bool(term.successor()), None)
            successor = term.successor()
        finally:
            term.end()
            self._listener = None
            member.set_role("starting")
            listener.close()
            for connection in list(self.connections):
                connection.abort()
        if successor is not None:
            await hand_over(member, term.id, successor)

    async def _listen(self, member: LocalMember, term: PrimaryTerm) -> asyncssh.SSHAcceptor:
        self.public_keys.clear()  # Logins may have been revoked since this member's last term.
        for database in member.config.databases:
            if database.state == "active":
                # On a full volume, the other repositories must still be served. The agent retries and reports this.
                with contextlib.suppress(EngineFailed):
                    await self.ensure_database(member, database)
        listener = self._resumed_socket or socket.create_server(("", member.ports[0]))
        self._resumed_socket = None
        try:
            return await asyncssh.listen(
                sock=listener,
                config=None,
                server_factory=lambda: BackupStoreConnection(self, member, term),
                sftp_factory=lambda channel: RepositorySftpServer(channel, member.data_dir),
                server_host_keys=[asyncssh.import_private_key(member.config.secrets.ssh_private_key)],
                encryption_algs=_CIPHERS,
                compression_algs=None,
                login_timeout=LOGIN_TIMEOUT_S,
                keepalive_interval=KEEPALIVE_INTERVAL_S,
                allow_pty=False,
                agent_forwarding=False,
                gss_host=None,
                server_version="hostd",
            )
        except BaseException:
            # asyncssh owns the socket only once it listens, and this task can be cancelled earlier.
            # The socket may already be registered with the event loop, which does not notice that it is closed.
            asyncio.get_running_loop().remove_reader(listener.fileno())
            listener.close()
            raise

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        if not REPOSITORY_NAME.fullmatch(database.name):
            raise EngineFailed(f"{database.name!r} is not a valid repository name")
        directory = member.data_dir / database.name
        logins = database.logins if database.state == "active" else ()
        self.public_keys[database.name] = {asyncssh.import_private_key(login.password).public_data for login in logins}
        self._close_revoked_connections()
        try:
            if database.state == "active" and not directory.exists():
                directory.mkdir(mode=0o700)
            elif database.state == "deleted" and directory.exists():
                await asyncio.to_thread(shutil.rmtree, directory)
            await asyncio.to_thread(sync_path, member.data_dir)
        except OSError as error:
            raise EngineFailed(f"failed to update the repository {database.name}: {error.strerror}") from error
        if self._term and database.state == "deleted":
            await self._term.replicate(directory)


def _standby_username(number: int) -> str:
    """Return the name under which a member logs in with the host key. No repository's name has a dash."""
    return f"member-{number}"


async def _follow(member: LocalMember, election: CopyElection, copies: CopySet) -> None:
    """Mirror the primary until its term ends, or this member can take over."""
    async with supervise(member.health) as supervisor:
        if copies.term:
            supervisor.start("mirror", partial(_mirror, member, copies.term))
        await member.notifier.wait_until(lambda: not election.is_current(copies) or election.can_claim(), None)


async def _mirror(member: LocalMember, term: str) -> NoReturn:
    """Keep a stream from the primary open. The controller reports a standby that stays without one."""
    failure_count = 0
    while True:
        key = asyncssh.import_private_key(member.config.secrets.ssh_private_key)
        try:
            async with asyncssh.connect(
                INTERNAL_ROUTER_HOST,
                member.config.port,
                config=None,
                agent_path=None,
                gss_host=None,
                x509_trusted_certs=None,
                x509_trusted_cert_paths=[],  # The default is in root's home, which this user cannot read.
                username=_standby_username(member.number),
                client_keys=[key],
                known_hosts=([key.convert_to_public()], [], []),
                connect_timeout=LOGIN_TIMEOUT_S,
                keepalive_interval=KEEPALIVE_INTERVAL_S,
            ) as connection:
                reader, writer = await connection.open_unix_connection(term)
                await MirrorReceiver(member.data_dir).run(reader, writer, partial(member.set_role, "standby"))
        except STREAM_ERRORS as error:
            failure_count = 1 if member.role == "standby" else failure_count + 1
            log.warning("failed to mirror the primary: %s", str(error) or "timed out")
        finally:
            member.set_role("starting")
        await asyncio.sleep(_RETRY_BACKOFF.delay_s(failure_count))


class BackupStoreConnection(asyncssh.SSHServer):
    """Authenticates one connection. asyncssh refuses shells, commands and TCP forwarding, as no handler is set."""

    def __init__(self, provider: BackupStoreProvider, member: LocalMember, term: PrimaryTerm) -> None:
        self.term = term
        self._member = member
        self._provider = provider
        self._public_key = b""
        self.repository = ""
        self.is_authenticated = False

    @property
    def is_authorized(self) -> bool:
        """Whether the client is a standby, or its key is still a login of its repository."""
        return self.has_repository or self._standby_number() is not None

    def _standby_number(self) -> int | None:
        config = self._member.config
        number = next((number for number in config.members if _standby_username(number) == self.repository), None)
        if (
            number is None
            or self._public_key != asyncssh.import_private_key(config.secrets.ssh_private_key).public_data
        ):
            return None
        return number

    @property
    def has_repository(self) -> bool:
        """Whether the client may use SFTP."""
        return self._public_key in self._provider.public_keys.get(self.repository, ())

    @property
    def repository_count(self) -> int:
        """The number of active repositories in the store."""
        return sum(1 for keys in self._provider.public_keys.values() if keys)

    def abort(self) -> None:
        """Close the connection at once."""
        self.connection_lost(None)
        self._ssh.abort()

    def connection_made(self, conn: asyncssh.SSHServerConnection) -> None:
        self._ssh = conn
        # Dropping the oldest, not the newest, keeps idle connections from locking clients out.
        pending = [connection for connection in self._provider.connections if not connection.is_authenticated]
        if len(pending) >= UNAUTHENTICATED_CONNS_MAX:
            pending[0].abort()
        self._provider.connections.append(self)

    def connection_lost(self, exc: Exception | None) -> None:
        if self in self._provider.connections:
            self._provider.connections.remove(self)
            self._provider.last_client_s = clock.monotonic_s()

    def public_key_auth_supported(self) -> bool:
        return True

    def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        self.repository, self._public_key = username, key.public_data
        return self.is_authorized

    def auth_completed(self) -> None:
        # The key that was offered last is the one whose signature was verified.
        self.is_authenticated = True
        if self.has_repository:
            # pgBackRest reads only after a request, so it answers no keepalive while its workers copy files. They are
            # still sent, because the router then keeps the connection open, and TCP detects a dead peer.
            self._ssh.set_keepalive(count_max=sys.maxsize)

    def unix_connection_requested(
        self, dest_path: str
    ) -> Callable[[asyncssh.SSHReader[bytes], asyncssh.SSHWriter[bytes]], Awaitable[None]] | bool:
        """Open a standby's stream. It names the term that it follows, and no socket is involved."""
        number = self._standby_number()
        if number is None or dest_path != self.term.id:
            return False
        return partial(self.term.serve_standby, number)


class RepositorySftpServer(asyncssh.SFTPServer):
    """One SFTP session.

    Syncs run in threads, so that the job's heartbeat continues. Reads and writes are small, and a thread would cost
    more than they do. They only yield to the event loop first, because clients queue many of them.

    Modes, owners and times from the client are ignored. It could otherwise make its directory impossible to delete.
    """

    def __init__(self, channel: asyncssh.SSHServerChannel[bytes], data_dir: Path) -> None:
        self._client = cast(BackupStoreConnection, channel.get_connection().get_owner())
        self._directory = data_dir / self._client.repository
        self._term = self._client.term
        self._uploads: dict[object, dict[MirrorSender, int]] = {}
        """For each open file that started empty, the uploads that receive its writes."""
        super().__init__(channel, chroot=bytes(self._directory))

    def map_path(self, path: bytes) -> bytes:
        if not self._client.has_repository:  # requests can still be queued when the connection is closed
            raise asyncssh.SFTPPermissionDenied("the login was revoked")
        return super().map_path(path)

    async def open(self, path: bytes, pflags: int, attrs: asyncssh.SFTPAttrs) -> object:
        if pflags & asyncssh.FXF_WRITE and not _METADATA_PATH.fullmatch(path):
            await asyncio.to_thread(_check_share, self._directory, self._client.repository_count)
        file = cast(io.FileIO, super().open(path, pflags, asyncssh.SFTPAttrs(permissions=0o600)))
        if file.writable() and not pflags & asyncssh.FXF_APPEND and not os.fstat(file.fileno()).st_size:
            self._uploads[file] = {sender: sender.new_upload() for sender in self._term.senders.values()}
        return file

    async def scandir(self, path: bytes) -> AsyncIterator[asyncssh.SFTPName[bytes]]:
        # A client that finds the file of a failed attempt does not write it again, so a listing acknowledges it too.
        await _fail_request_on_error(self._term.confirm())
        async for name in super().scandir(path):
            yield name

    async def read(self, file_obj: object, offset: int, size: int) -> bytes:
        await asyncio.sleep(0)
        return os.pread(cast(io.FileIO, file_obj).fileno(), min(size, _READ_MAX_BYTES), offset)

    async def write(self, file_obj: object, offset: int, data: bytes) -> int:
        await asyncio.sleep(0)
        # asyncssh would acknowledge a short write. On a full disk, the next write raises ENOSPC.
        fd, written_bytes = cast(io.FileIO, file_obj).fileno(), 0
        while written_bytes < len(data):
            written_bytes += os.pwrite(fd, data[written_bytes:], offset + written_bytes)
        for sender, upload in self._uploads.get(file_obj, {}).items():
            await sender.send_data(upload, offset, data)
        return written_bytes

    async def fsync(self, file_obj: object) -> None:
        file = cast(io.FileIO, file_obj)
        await _change_durably(lambda: os.fsync(file.fileno()), cast(bytes, file.name))

    async def close(self, file_obj: object) -> None:
        uploads = self._uploads.pop(file_obj, None)
        with cast(io.FileIO, file_obj) as file:
            if file.writable():
                await self.fsync(file)
                await _fail_request_on_error(self._term.replicate(_as_path(cast(bytes, file.name)), uploads=uploads))

    async def mkdir(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        local = self.map_path(path)
        await _change_durably(lambda: os.mkdir(local, 0o700), local)  # noqa: PTH102 — the path is bytes
        await _fail_request_on_error(self._term.replicate(_as_path(local)))

    async def remove(self, path: bytes) -> None:
        local = self.map_path(path)
        await _change_durably(lambda: os.unlink(local), local)  # noqa: PTH108
        await _fail_request_on_error(self._term.replicate(_as_path(local)))

    async def rmdir(self, path: bytes) -> None:
        local = self.map_path(path)
        await _change_durably(_as_path(local).rmdir, local)
        await _fail_request_on_error(self._term.replicate(_as_path(local)))

    async def rename(self, oldpath: bytes, newpath: bytes) -> None:
        # SFTP version 3 refuses to replace a file. pgBackRest would then delete it first, which is not atomic.
        old, new = self.map_path(oldpath), self.map_path(newpath)
        if _as_path(old).is_dir():
            raise asyncssh.SFTPOpUnsupported("directories cannot be renamed")
        await _change_durably(lambda: os.replace(old, new), old, new)  # noqa: PTH105
        await _fail_request_on_error(self._term.replicate(_as_path(new), source=_as_path(old)))

    async def posix_rename(self, oldpath: bytes, newpath: bytes) -> None:
        await self.rename(oldpath, newpath)

    def setstat(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        _ignore_attributes(attrs)

    def fsetstat(self, file_obj: object, attrs: asyncssh.SFTPAttrs) -> None:
        _ignore_attributes(attrs)

    def _refuse_link(self, oldpath: bytes, newpath: bytes) -> NoReturn:
        raise asyncssh.SFTPOpUnsupported("links are not allowed")

    lsetstat = setstat
    symlink = link = _refuse_link


def _as_path(path: bytes) -> Path:
    return Path(os.fsdecode(path))


async def _fail_request_on_error(confirmation: Awaitable[None]) -> None:
    try:
        await confirmation
    except ServiceError as error:
        raise asyncssh.SFTPFailure(f"the backup store cannot confirm its copies: {error.message}") from error


def _check_share(directory: Path, repository_count: int) -> None:
    """Raise `SFTPFailure` if the volume is nearly full and a repository has used up its share. Blocks."""
    volume = shutil.disk_usage(directory)
    shared_bytes = (volume.used + volume.free) * SHARED_FRACTION
    if volume.used < shared_bytes:
        return
    used_bytes, share_bytes = 0, shared_bytes / max(repository_count, 1)
    for path in directory.rglob("*"):
        with contextlib.suppress(FileNotFoundError):
            used_bytes += path.stat().st_blocks * 512
    if used_bytes > share_bytes:
        raise asyncssh.SFTPFailure(
            f"{NO_SPACE_ERROR}: the backup store is nearly full, "
            f"and this repository exceeds its share of {share_bytes / MIB:.0f} MiB"
        )


def _ignore_attributes(attrs: asyncssh.SFTPAttrs) -> None:
    if attrs.size is not None:
        raise asyncssh.SFTPOpUnsupported("files cannot be resized")


async def _change_durably(change: Callable[[], None], *paths: bytes) -> None:
    """Call `change` in a thread, then sync the directories that contain `paths`."""

    def change_and_sync() -> None:
        change()
        for directory in {_as_path(path).parent for path in paths}:
            sync_path(directory)

    await asyncio.to_thread(change_and_sync)
