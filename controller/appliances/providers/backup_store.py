"""The backup store: an SFTP server that confines each client to the directory of its repository.

A client cannot create links, so a normalized path below its directory cannot escape it. restic never requests an
fsync. The server therefore syncs a file when it is closed, and a directory when an entry changes, before it replies.
"""

from __future__ import annotations

import asyncio
import contextlib
import io
import os
import re
import shutil
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn, cast

import asyncssh

from controller.appliances.providers.base import LocalMember, ServerProvider
from controller.appliances.providers.commands import sync_path
from controller.appliances.providers.restic import NO_SPACE_ERROR
from controller.model.errors import EngineFailed
from controller.model.resources import BACKUP_PROVIDER, Database
from hostd.types import MIB

UNAUTHENTICATED_CONNS_MAX = 64
LOGIN_TIMEOUT_S = 20.0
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
    default_memory_bytes = 256 * MIB
    default_volume_bytes = 100 * 1024 * MIB

    def __init__(self) -> None:
        self.public_keys: dict[str, set[bytes]] = {}
        """The keys that may log in, by repository."""
        self.connections: list[BackupStoreConnection] = []
        """Oldest first."""

    async def serve(self, member: LocalMember) -> None:
        for database in member.config.databases:
            if database.state == "active":
                # On a full volume, the other repositories must still be served. The agent retries and reports this.
                with contextlib.suppress(EngineFailed):
                    await self.ensure_database(member, database)
        listener = await asyncssh.listen(
            "0.0.0.0",  # noqa: S104 — the job's own network namespace
            member.ports[0],
            config=None,
            server_factory=lambda: BackupStoreConnection(self),
            sftp_factory=lambda channel: RepositorySftpServer(channel, member.data_dir),
            server_host_keys=[asyncssh.import_private_key(member.config.secrets.ssh_private_key)],
            encryption_algs=_CIPHERS,
            compression_algs=None,
            login_timeout=LOGIN_TIMEOUT_S,
            keepalive_interval=30,
            allow_pty=False,
            agent_forwarding=False,
            gss_host=None,
            reuse_address=True,
            server_version="hostd",
        )
        try:
            member.set_role("primary")
            await _follow_host_key(member, listener)
        finally:
            listener.close()
            for connection in list(self.connections):
                connection.abort()

    async def ensure_database(self, member: LocalMember, database: Database) -> None:
        if not re.fullmatch(r"[a-z0-9_]+", database.name):
            raise EngineFailed(f"{database.name!r} is not a valid repository name")
        directory = member.data_dir / database.name
        logins = database.logins if database.state == "active" else ()
        self.public_keys[database.name] = {asyncssh.import_private_key(login.password).public_data for login in logins}
        for connection in list(self.connections):
            if connection.is_authenticated and not connection.is_authorized:
                connection.abort()
        try:
            if database.state == "active" and not directory.exists():
                directory.mkdir(mode=0o700)
            elif database.state == "deleted" and directory.exists():
                await asyncio.to_thread(shutil.rmtree, directory)
            await asyncio.to_thread(sync_path, member.data_dir)
        except OSError as error:
            raise EngineFailed(f"failed to update the repository {database.name}: {error.strerror}") from error


async def _follow_host_key(member: LocalMember, listener: asyncssh.SSHAcceptor) -> NoReturn:
    """Present the appliance's current host key to new connections."""
    while True:
        listener.update(server_host_keys=[asyncssh.import_private_key(member.config.secrets.ssh_private_key)])
        member.secrets_revision = member.config.secrets.revision or ""
        member.notifier.notify()
        await member.notifier.wait_until(
            lambda: (member.config.secrets.revision or "") != member.secrets_revision, None
        )


class BackupStoreConnection(asyncssh.SSHServer):
    """Authenticates one connection. asyncssh refuses shells, commands and forwarding, because no handler is set."""

    def __init__(self, provider: BackupStoreProvider) -> None:
        self._provider = provider
        self._public_key = b""
        self.repository = ""
        self.is_authenticated = False

    @property
    def is_authorized(self) -> bool:
        """Whether the client's key is still a login of its repository."""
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

    def public_key_auth_supported(self) -> bool:
        return True

    def validate_public_key(self, username: str, key: asyncssh.SSHKey) -> bool:
        self.repository, self._public_key = username, key.public_data
        return self.is_authorized

    def auth_completed(self) -> None:
        # The key that was offered last is the one whose signature was verified.
        self.is_authenticated = True


class RepositorySftpServer(asyncssh.SFTPServer):
    """One SFTP session.

    Syncs run in threads, so that the job's heartbeat continues. Reads and writes are small, and a thread would cost
    more than they do. They only yield to the event loop first, because clients queue many of them.

    Modes, owners and times from the client are ignored. It could otherwise make its directory impossible to delete.
    """

    def __init__(self, channel: asyncssh.SSHServerChannel[bytes], data_dir: Path) -> None:
        self._client = cast(BackupStoreConnection, channel.get_connection().get_owner())
        self._directory = data_dir / self._client.repository
        super().__init__(channel, chroot=bytes(self._directory))

    def map_path(self, path: bytes) -> bytes:
        if not self._client.is_authorized:  # requests can still be queued when the connection is closed
            raise asyncssh.SFTPPermissionDenied("the login was revoked")
        return super().map_path(path)

    async def open(self, path: bytes, pflags: int, attrs: asyncssh.SFTPAttrs) -> object:
        if pflags & asyncssh.FXF_WRITE and not _METADATA_PATH.fullmatch(path):
            await asyncio.to_thread(_check_share, self._directory, self._client.repository_count)
        return super().open(path, pflags, asyncssh.SFTPAttrs(permissions=0o600))

    async def read(self, file_obj: object, offset: int, size: int) -> bytes:
        await asyncio.sleep(0)
        return os.pread(cast(io.FileIO, file_obj).fileno(), min(size, _READ_MAX_BYTES), offset)

    async def write(self, file_obj: object, offset: int, data: bytes) -> int:
        await asyncio.sleep(0)
        # asyncssh would acknowledge a short write. On a full disk, the next write raises ENOSPC.
        fd, written_bytes = cast(io.FileIO, file_obj).fileno(), 0
        while written_bytes < len(data):
            written_bytes += os.pwrite(fd, data[written_bytes:], offset + written_bytes)
        return written_bytes

    async def fsync(self, file_obj: object) -> None:
        file = cast(io.FileIO, file_obj)
        await _change_durably(lambda: os.fsync(file.fileno()), cast(bytes, file.name))

    async def close(self, file_obj: object) -> None:
        with cast(io.FileIO, file_obj) as file:
            if file.writable():
                await self.fsync(file)

    async def mkdir(self, path: bytes, attrs: asyncssh.SFTPAttrs) -> None:
        local = self.map_path(path)
        await _change_durably(lambda: os.mkdir(local, 0o700), local)  # noqa: PTH102 — the path is bytes

    async def remove(self, path: bytes) -> None:
        local = self.map_path(path)
        await _change_durably(lambda: os.unlink(local), local)  # noqa: PTH108

    async def rename(self, oldpath: bytes, newpath: bytes) -> None:
        # SFTP version 3 refuses to replace a file. pgBackRest would then delete it first, which is not atomic.
        old, new = self.map_path(oldpath), self.map_path(newpath)
        await _change_durably(lambda: os.replace(old, new), old, new)  # noqa: PTH105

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
        for directory in {Path(os.fsdecode(path)).parent for path in paths}:
            sync_path(directory)

    await asyncio.to_thread(change_and_sync)
