"""The common part of engines that are backed up as nightly dumps in restic.

Before each dump, a random marker is written to the server. The snapshot is tagged with it. A test restore must find
the same marker in the dump, which shows that it was current. It then restores the dump into a scratch server as
`restore --at` would, and reads all of it back with an app's login as `fork` would.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import shutil
import socket
import tempfile
from abc import abstractmethod
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from urllib.parse import SplitResult, unquote, urlsplit

from controller.appliances.providers.base import LocalMember, Provider, pipe_between
from controller.appliances.providers.commands import (
    TRANSFER_TIMEOUT_S,
    ResumedProcess,
    run_program,
    summarize,
)
from controller.appliances.providers.restic import ResticRepository, ResticSnapshot, expired_snapshots
from controller.model.errors import EngineFailed
from controller.model.resources import HOURLY_BACKUP_KIND, ApplianceConfig, BackupHistory, RepositoryAccess, format_time
from discovery.fsync import sync_path
from discovery.wire.errors import Invalid, NotFound
from hostd.types.limits import MIB

log = logging.getLogger(__name__)

HOURLY_BACKUPS_KEPT = 24
_DUMP_NAME = "dump"
_AGENT_MEMORY_BYTES = 192 * MIB
"""The memory that the agent and restic need beside the server."""


class SnapshotProvider(Provider):
    """A provider whose backups are dumps. Its appliance has exactly one database."""

    server_pid = 0
    lock_wait_s = 0

    async def serve(self, member: LocalMember) -> None:
        resumed = member.resumed_server
        async with ResumedProcess(resumed.pid) if resumed else self.running_server(member) as server:
            self.server_pid = server.pid
            await self.watch_server(member, server)

    @abstractmethod
    def running_server(self, member: LocalMember) -> contextlib.AbstractAsyncContextManager[asyncio.subprocess.Process]:
        """Start the server, and yield it once it is ready. It must shut down cleanly on SIGTERM."""

    @abstractmethod
    async def watch_server(self, member: LocalMember, server: asyncio.subprocess.Process | ResumedProcess) -> None:
        """Report the role, and do the engine's own background work. Raises `EngineFailed` when the server exits."""

    @abstractmethod
    async def write_marker(self, member: LocalMember, marker: str) -> None:
        """Store `marker`, a hexadecimal string, where `backup_command` will include it."""

    @abstractmethod
    async def backup_command(self, member: LocalMember) -> tuple[Sequence[str | Path], dict[str, str]]:
        """Return the arguments and environment of a program that writes a consistent dump to standard output."""

    @abstractmethod
    async def read_marker(self, dump: Path) -> str:
        """Return the marker in a backup. The directory of `dump` is scratch space."""

    @abstractmethod
    async def load_backup(self, dump: Path, database: str, url: str) -> None:
        """Replace the data at `url` with a backup, which must be of `database` if that is not empty.

        The directory of `dump` is scratch space.
        """

    @abstractmethod
    def scratch_database(self, memory_bytes: int) -> contextlib.AbstractAsyncContextManager[str]:
        """Run an empty server like one with this memory limit (0 if unknown), and yield the URL of a new app login."""

    async def copy(self, source_url: str, url: str, *, replaces_data: bool) -> None:
        async def dump(output_fd: int) -> None:
            with before_any_change():  # The load waits for the end of its input.
                await self.dump(source_url, output_fd)

        await pipe_between(dump, lambda fd: self.load(url, fd, replaces_data=replaces_data))

    async def back_up(self, member: LocalMember, repository: RepositoryAccess, *, is_full: bool) -> None:
        await self.store_dump(member, repository)

    async def store_dump(self, member: LocalMember, repository: RepositoryAccess, **tags: str) -> None:
        """Take a backup with these additional tags, and delete the expired ones."""
        restic, marker = self.member_repository(member, repository), secrets.token_hex(16)
        if member.config.needs_full_backup:
            try:
                await restic.repair()
            except EngineFailed as error:  # Only a new backup ends this state, and its test restore finds any damage.
                log.warning("failed to repair the repository, backing up anyway: %s", error)
        await self.write_marker(member, marker)
        async with self.dumping(member) as engine_tags:
            command, env = await self.backup_command(member)
            tags = {"marker": marker, "memory": str(member.memory_bytes), **engine_tags, **tags}
            await restic.back_up_output(command, _DUMP_NAME, env=env, tags=tags)
        try:
            await restic.expire(self.expired)
        except EngineFailed as error:  # restic does not prune until all damaged snapshots have expired
            log.warning("the backup succeeded, but old backups were not deleted: %s", error)

    @contextlib.asynccontextmanager
    async def dumping(self, member: LocalMember) -> AsyncIterator[dict[str, str]]:
        """Keep the server in the state that `backup_command` needs, and yield further tags for the snapshot."""
        yield {}

    def expired(self, snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
        """Return the snapshots to delete, given all of them."""
        return expired_dumps(snapshots)

    def needs_hourly_dumps(self, repository: RepositoryAccess) -> bool:
        """Return whether the nightly dumps are too few at present."""
        return repository.bucket is not None

    def member_repository(self, member: LocalMember, repository: RepositoryAccess) -> ResticRepository:
        """Open a repository in a member's job."""
        return ResticRepository(repository, member.run_dir / f"restic-{repository.name}", self.lock_wait_s)

    async def backup_history(self, member: LocalMember, repository: RepositoryAccess) -> BackupHistory:
        return BackupHistory(backups=await self.member_repository(member, repository).backups())

    async def verify(self, config: ApplianceConfig) -> dict[str, str]:
        with scratch_directory() as directory:
            snapshot = await self.fetch(config, 0, directory / _DUMP_NAME, is_test=True)
            async with self.scratch_database(int(snapshot.tag("memory") or 0)) as url:
                await self.load_backup(directory / _DUMP_NAME, "", url)
                with Path(os.devnull).open("wb") as null:
                    await self.dump(url, null.fileno())
        return {}

    async def restore(self, config: ApplianceConfig, database: str, target_at: float, url: str) -> None:
        with scratch_directory() as directory:
            await self.fetch(config, target_at, directory / _DUMP_NAME, is_test=False)
            await self.load_backup(directory / _DUMP_NAME, database, url)

    async def fetch(self, config: ApplianceConfig, target_at: float, dump: Path, *, is_test: bool) -> ResticSnapshot:
        """Write the state at `target_at` to the file `dump`, and return the backup that it comes from.

        The directory of `dump` is scratch space.
        """
        restic = task_repository(config, dump.parent)
        snapshot = newest_dump(config, await restic.snapshots(), target_at)
        await self.download(restic, snapshot, dump, is_test=is_test)
        return snapshot

    async def download(self, restic: ResticRepository, snapshot: ResticSnapshot, dump: Path, *, is_test: bool) -> None:
        """Write a backup to the file `dump`. A test also checks its marker."""
        with dump.open("wb") as file:
            await restic.dump(snapshot.id, _DUMP_NAME, file.fileno())
        if is_test and (not (marker := await self.read_marker(dump)) or marker != snapshot.tag("marker")):
            raise EngineFailed(f"backup {snapshot.backup.id} lacks the marker that was written just before it")


def expired_dumps(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the snapshots to delete, given all of them, oldest first."""
    hourly = [snapshot for snapshot in snapshots if snapshot.backup.kind == HOURLY_BACKUP_KIND]
    return hourly[:-HOURLY_BACKUPS_KEPT] + expired_snapshots([item for item in snapshots if item not in hourly])


def task_repository(config: ApplianceConfig, directory: Path) -> ResticRepository:
    """Open an appliance's repository in a one-off job. Raises `NotFound`."""
    if not config.repository:
        raise NotFound(f"{config.name} has no backups yet")
    return ResticRepository(config.repository, directory / "restic")


def newest_dump(config: ApplianceConfig, dumps: Sequence[ResticSnapshot], target_at: float) -> ResticSnapshot:
    """Return the newest dump that was started at or before `target_at`, or the newest of all for 0."""
    if not dumps:
        raise NotFound(f"{config.name} has no backups yet")
    candidates = [dump for dump in dumps if not target_at or dump.time.timestamp() <= target_at]
    if not candidates:
        oldest = format_time(dumps[0].backup.finished_at + 1)
        raise Invalid(f"{config.name} has no backup that old", hint=f"choose {oldest} or later")
    return candidates[-1]


@contextlib.contextmanager
def scratch_directory() -> Iterator[Path]:
    """Create a private directory in /tmp, and delete it on exit."""
    # The forked child of a killed Valkey may still create a file. What remains is deleted with the job.
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as name:
        yield Path(name)


@contextlib.contextmanager
def before_any_change(hint: str = "") -> Iterator[None]:
    """Raise a failure as `Invalid`, whose exit status tells the client that the database is unchanged."""
    try:
        yield
    except EngineFailed as error:
        raise Invalid(error.message, hint=error.hint or hint) from error


def unused_port() -> int:
    """Return a loopback port for a scratch server."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return int(listener.getsockname()[1])


async def spool(input_fd: int, path: Path) -> Path:
    """Write a stream to the file `path`, and return `path`."""
    with path.open("wb") as file:
        await run_program(("cat",), stdin=input_fd, stdout=file.fileno(), timeout_s=TRANSFER_TIMEOUT_S)
    return path


def split_url(url: str, schemes: Sequence[str], hint: str) -> SplitResult:
    """Parse a database URL. Raises `Invalid` without quoting it, because a malformed part may be the password."""
    with contextlib.suppress(ValueError):
        parts = urlsplit(url)
        if parts.scheme in schemes and parts.hostname and parts.port != 0 and "\0" not in unquote(url):
            return parts
    raise Invalid("the database URL is malformed", hint=f"{hint}, with special characters percent-encoded")


def server_memory_bytes(memory_bytes: int) -> int:
    """Return the part of the job's memory limit that is left for the server."""
    return max(memory_bytes - _AGENT_MEMORY_BYTES, memory_bytes // 4)


async def ensure_initialized(data_dir: Path, initialize: Callable[[Path], Awaitable[None]]) -> None:
    """Create `data_dir` unless it exists. `initialize` fills another directory, which is then renamed atomically."""
    if data_dir.exists():
        return
    staging = data_dir.with_suffix(".new")
    shutil.rmtree(staging, ignore_errors=True)
    staging.mkdir(mode=0o700)
    await initialize(staging)
    if data_dir.parent.is_mount():  # Flushing a volume once is seconds faster than flushing each of its files.
        await run_program(("sync", "--file-system", staging), timeout_s=TRANSFER_TIMEOUT_S)
    else:
        await asyncio.to_thread(_sync_tree, staging)
    staging.rename(data_dir)
    await asyncio.to_thread(sync_path, data_dir.parent)


def _sync_tree(directory: Path) -> None:
    for path in (*directory.rglob("*"), directory):
        sync_path(path)


async def wait_until_ready(
    server: asyncio.subprocess.Process, probe: Callable[[], Awaitable[object]], log_file: Path | None = None
) -> None:
    """Wait until `probe` no longer raises `EngineFailed`. Crash recovery takes as long as the data requires.

    Raises:
        EngineFailed: The server exited. The message ends with `log_file`.
    """
    delay_s = 0.02
    async with asyncio.timeout(TRANSFER_TIMEOUT_S):
        while server.returncode is None:
            with contextlib.suppress(EngineFailed):
                await probe()
                return
            await asyncio.sleep(delay_s := min(delay_s * 1.5, 1.0))
    lines = log_file.read_bytes().splitlines() if log_file else []
    reason = summarize(b" ".join(line for line in lines if b"warning" not in line.lower())) or "see its log"
    raise EngineFailed(f"the server failed to load its data (exit status {server.returncode}): {reason}")
