"""Run restic on a repository in a backup store or in S3.

Readers take no lock, so a killed reader leaves nothing behind. A writer first removes the locks that restic considers
stale, which are those not refreshed for 30 minutes. A younger lock may belong to a live job on another node.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import signal
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import datetime
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from controller.appliances.providers.commands import (
    COMMAND_TIMEOUT_S,
    TRANSFER_TIMEOUT_S,
    run_program,
    running_process,
    summarize,
)
from controller.model.cluster import BucketAccess
from controller.model.errors import EngineFailed
from controller.model.resources import RETENTION_S, RepositoryAccess, SftpAccess, StoredBackup

log = logging.getLogger(__name__)

RETAINED_SNAPSHOTS_MIN = 3
RETRY_TIMEOUT_S = 25.0
"""How long one request may keep failing. restic would retry for 15 minutes, and has no option to change that."""
NO_SPACE_ERROR = "no space left on device"
"""Part of the error if a backup store is full or refuses more data. restic has no exit status for this."""
_HAS_KEYS_ERROR = "repository already contains keys"
"""Part of the error of `init` if there is a key but no `config` file. restic writes the key first."""
_CONTENT_DIRECTORIES = ("snapshots", "index")
_OLDEST_GENERATION_TAG = "oldest-generation"
"""The generations before this one were empty when a snapshot was taken, so they need not be opened again."""
_STOP_TIMEOUT_S = 5.0
_STDERR_FD = 2
_HOST = "flynn"
"""The host name in snapshots. restic finds the parent snapshot by it, and the host names of jobs change."""
# Exit statuses, from "Scripting" in restic's manual.
_EXIT_FAILED, _EXIT_INCOMPLETE, _EXIT_NO_REPOSITORY, _EXIT_LOCKED = 1, 3, 10, 11
_VANISHED_FILE = b': no such file or directory"},"during":'
"""Part of the JSON error for a file that was deleted while it was being backed up. It has no error code."""


class ResticSummary(msgspec.Struct, frozen=True):
    """The relevant fields of the summaries of `snapshots`, `backup` and `check`."""

    backup_end: datetime | None = None
    total_bytes_processed: int = 0
    snapshot_id: str = ""
    broken_packs: list[str] | None = None


class ResticSnapshot(msgspec.Struct, frozen=True):
    """An entry of `restic snapshots --json`."""

    id: str
    time: datetime
    tags: tuple[str, ...] = ()
    summary: ResticSummary = ResticSummary()
    generation: int = 0
    """The `RepositoryAccess.generation` in which it was found."""

    def tag(self, name: str) -> str:
        """Return the value of the tag `NAME=VALUE`, or an empty string."""
        return next((tag.partition("=")[2] for tag in self.tags if tag.startswith(f"{name}=")), "")

    @property
    def sequence(self) -> int:
        """Its position in the order of creation, which does not depend on any clock."""
        return int(self.tag("sequence") or 0)

    @property
    def backup(self) -> StoredBackup:
        """Its description for the API."""
        return StoredBackup(
            id=self.id[:8],
            kind=self.tag("kind") or "snapshot",
            started_at=float(self.tag("instant_at") or self.time.timestamp()),
            finished_at=(self.summary.backup_end or self.time).timestamp(),
            size_bytes=self.summary.total_bytes_processed,
        )


def expired_snapshots(snapshots: Sequence[ResticSnapshot]) -> list[ResticSnapshot]:
    """Return the snapshots to delete, given all of them, oldest first.

    Age is measured from the earliest time among the newest `RETAINED_SNAPSHOTS_MIN`, not from now. Neither a long
    outage nor a clock that is briefly wrong can therefore expire the history.
    """
    older, newest = snapshots[:-RETAINED_SNAPSHOTS_MIN], snapshots[-RETAINED_SNAPSHOTS_MIN:]
    cutoff_at = min((snapshot.time.timestamp() for snapshot in newest), default=0) - RETENTION_S
    return [snapshot for snapshot in older if snapshot.time.timestamp() < cutoff_at]


class ResticRepository:
    """A restic repository. `directory` is created if necessary, and receives the credentials and restic's cache.

    Methods raise `EngineFailed`, within about a minute if the repository is or becomes unreachable. Snapshot IDs may
    be abbreviated, as in `StoredBackup.id`. Snapshots are written to the newest generation, and read from all.
    A writer waits for `lock_wait_s` if another one has a conflicting lock.
    """

    def __init__(self, access: RepositoryAccess, directory: Path, lock_wait_s: int = 0) -> None:
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        self._access, self._name, self._directory = access, access.name, directory
        if access.sftp:
            self._options, env = _configure_sftp(access.sftp, access.key_path, directory)
        else:
            assert access.bucket
            self._options, env = _configure_s3(access.bucket, access.key_path, directory)
        if lock_wait_s:
            self._options.append(f"--retry-lock={lock_wait_s}s")
        # restic shares a memory limit with a database. Its buffers grow with the number of threads.
        self._env = {**env, "RESTIC_PASSWORD": access.passphrase, "GOMAXPROCS": "2", "GOGC": "25"}
        self._env |= {"RESTIC_CACHE_DIR": str(directory / "cache"), "TMPDIR": str(directory)}

    async def snapshots(self) -> list[ResticSnapshot]:
        """Return the snapshots, oldest first. An uninitialized repository has none."""
        return await self._with_earlier_generations(await self._list() or [])

    async def _with_earlier_generations(self, snapshots: list[ResticSnapshot]) -> list[ResticSnapshot]:
        for number in reversed(range(self._access.generation)):
            if snapshots and number < int(snapshots[-1].tag(_OLDEST_GENERATION_TAG) or 0):
                break
            snapshots = (await self._generation(number)._list() or []) + snapshots
        return snapshots

    def _generation(self, number: int) -> ResticRepository:
        if number == self._access.generation:
            return self
        return ResticRepository(self._access.generations()[number], self._directory)

    async def _generation_of(self, snapshot_id: str = "") -> ResticRepository:
        """Return the generation that has a snapshot, by default the newest snapshot."""
        for snapshot in reversed(await self.snapshots() if self._access.generation else []):
            if snapshot.id.startswith(snapshot_id):
                return self._generation(snapshot.generation)
        return self

    async def backups(self) -> tuple[StoredBackup, ...]:
        """Return `snapshots` as described in the API."""
        return tuple(snapshot.backup for snapshot in await self.snapshots())

    async def back_up_directory(
        self, path: Path, *, tags: Mapping[str, str] | None = None, options: Sequence[str] = ()
    ) -> str:
        """Store the contents of `path` as the root of a new snapshot, and return its ID.

        Initializes the repository if necessary. `options` are passed to `restic backup`. If some files are unreadable,
        this raises although restic has stored a snapshot of the others. Files that vanish meanwhile are skipped.
        """
        return await self._back_up([*options, "."], tags or {}, cwd=path)

    async def back_up_output(
        self, command: Sequence[str | Path], filename: str, *, env: Mapping[str, str], tags: Mapping[str, str]
    ) -> str:
        """Like `back_up_directory`, for the output of a command. If the command fails, no snapshot is stored."""
        args = [f"--stdin-filename={filename}", "--stdin-from-command", "--", *map(str, command)]
        return await self._back_up(args, tags, env=env)

    async def add_directory(self, path: Path, tags: Mapping[str, str]) -> None:
        """A cheaper `back_up_directory` for files that never change, after `prepare`.

        The snapshot has no sequence number, so it is listed before all others of its generation.
        """
        await self._store(["--ignore-ctime", "."], tags, cwd=path)

    async def prepare(self) -> list[ResticSnapshot]:
        """Initialize the newest generation or remove its stale locks, and return its snapshots."""
        snapshots = await self._list()
        if snapshots is None:
            await self._initialize()
        else:
            await self._run(["unlock"], timeout_s=COMMAND_TIMEOUT_S)
        return snapshots or []

    async def expire(self, select: Callable[[list[ResticSnapshot]], list[ResticSnapshot]] = expired_snapshots) -> None:
        """Delete the snapshots that `select` returns, and their data. Does nothing while the repository is locked."""
        expired = select(await self.snapshots())
        for number in sorted({snapshot.generation for snapshot in expired}):
            generation, ids = self._generation(number), [item.id for item in expired if item.generation == number]
            if generation is not self:  # No backup removes its stale locks.
                await generation._run(["unlock"], timeout_s=COMMAND_TIMEOUT_S)
            status, _ = await generation._run(["forget", "--prune", *ids], allowed_status=_EXIT_LOCKED)
            if status:
                log.info("repository %s is locked, so old backups will be deleted after the next backup", self._name)

    async def dump(self, snapshot_id: str, filename: str, output_fd: int) -> None:
        """Write one file of a snapshot. restic authenticates all data that it reads."""
        generation = await self._generation_of(snapshot_id)
        await generation._run(["dump", "--no-lock", "--", snapshot_id, filename], stdout=output_fd)

    async def restore(self, snapshot_id: str, target: Path, *, options: Sequence[str] = ()) -> None:
        """Extract a snapshot into the directory `target`. `options` are passed to `restic restore`.

        A line of progress is written to this process's standard error every five seconds.
        """
        generation = await self._generation_of(snapshot_id)
        args = ["restore", "--no-lock", "--quiet=false", f"--target={target}", *options, "--", snapshot_id]
        await generation._run(args, env={"RESTIC_PROGRESS_FPS": "0.2"}, stdout=_STDERR_FD)

    async def extract(self, snapshot: ResticSnapshot, target: Path) -> None:
        """Like `restore`, without listing the snapshots again."""
        await self._generation(snapshot.generation)._run(["restore", "--no-lock", f"--target={target}", snapshot.id])

    async def check(self, *, reads_data: bool = False) -> None:
        """Check the newest snapshot's generation, and optionally all of its data. Do not run it during `expire`."""
        generation = await self._generation_of()
        await generation._run(["check", "--no-lock", *(["--read-data"] if reads_data else [])])

    async def repair(self) -> None:
        """Remove missing and damaged data from the index. This reads the whole repository.

        Without it, deduplication makes new snapshots refer to the damaged data. Pass `--force` to the next
        `back_up_directory`, so that it reads unchanged files again.
        """
        if await self._list() is None:
            return
        await self._run(["unlock"])
        await self._run(["repair", "index"])
        _, output = await self._run(["check", "--no-lock", "--read-data", "--json"], allowed_status=_EXIT_FAILED)
        if packs := _last_summary(output).broken_packs:
            await self._run(["repair", "packs", *packs])

    async def _list(self) -> list[ResticSnapshot] | None:
        """Return the snapshots, or None if the server replied that the repository does not exist."""
        args = ["snapshots", "--no-lock", "--json"]
        status, output = await self._run(args, allowed_status=_EXIT_NO_REPOSITORY, timeout_s=COMMAND_TIMEOUT_S)
        if status:
            return None
        snapshots = msgspec.json.decode(output, type=list[ResticSnapshot])
        snapshots = [msgspec.structs.replace(item, generation=self._access.generation) for item in snapshots]
        return sorted(snapshots, key=lambda snapshot: (snapshot.sequence, snapshot.time))

    async def _back_up(
        self,
        args: Sequence[str],
        tags: Mapping[str, str],
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> str:
        snapshots = await self._with_earlier_generations(await self.prepare())
        if snapshots and snapshots[0].generation:
            tags = {**tags, _OLDEST_GENERATION_TAG: str(snapshots[0].generation)}
        tags = {**tags, "sequence": str(snapshots[-1].sequence + 1 if snapshots else 1)}
        return await self._store(args, tags, cwd, env)

    async def _store(
        self,
        args: Sequence[str],
        tags: Mapping[str, str],
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
    ) -> str:
        options = [f"--host={_HOST}", "--json", *(f"--tag={name}={value}" for name, value in tags.items())]
        try:
            _, output = await self._run(["backup", *options, *args], cwd=cwd, env=env)
        except EngineFailed as error:
            if NO_SPACE_ERROR in error.message:
                await self._delete_unused_data()
            raise
        return _last_summary(output).snapshot_id

    async def _initialize(self) -> None:
        """Create the repository, also after an interrupted attempt. A key that backups may need is never deleted."""
        try:
            await self._run(["init"], timeout_s=COMMAND_TIMEOUT_S)
        except EngineFailed as error:
            if _HAS_KEYS_ERROR not in error.message:
                raise
            if self._access.sftp:
                await _delete_unused_sftp_keys(self._directory / "ssh_config", self._access.key_path)
            elif self._access.bucket:
                await _delete_unused_s3_keys(msgspec.structs.replace(self._access.bucket, prefix=self._access.key_path))
            await self._run(["init"], timeout_s=COMMAND_TIMEOUT_S)

    async def _delete_unused_data(self) -> None:
        """Free the data of failed backups and of an interrupted `expire`, without writing any new data.

        No snapshot is deleted. After failed backups the newest ones may be incomplete, so an old one may be the last
        good one.
        """
        try:
            await self._run(["prune", "--max-repack-size=0"])
        except EngineFailed as error:
            log.warning("failed to free space: %s", error)

    async def _run(
        self,
        args: Sequence[str],
        *,
        allowed_status: int = 0,
        cwd: Path | None = None,
        env: Mapping[str, str] | None = None,
        stdout: int | None = None,
        timeout_s: float = TRANSFER_TIMEOUT_S,
    ) -> tuple[int, bytes]:
        """Return restic's exit status, which is 0 or `allowed_status`, and its output unless that is redirected."""
        with tempfile.TemporaryFile(dir=self._directory) as output_file:
            async with running_process(
                ["restic", "--quiet", *self._options, *args],
                env={**self._env, **(env or {})},
                cwd=cwd or self._directory,
                stdout=output_file if stdout is None else stdout,
                stderr=asyncio.subprocess.PIPE,
                start_new_session=True,
            ) as process:
                assert process.stderr
                try:
                    async with asyncio.timeout(timeout_s):
                        errors, status = await _read_errors(process.stderr), await process.wait()
                except TimeoutError as error:
                    reason = str(error) or f"it did not finish within {timeout_s:g} s"
                    raise EngineFailed(f"restic {args[0]} failed on repository {self._name}: {reason}") from None
                finally:
                    await _stop(process)
            output_file.seek(0)
            output = output_file.read()
        if status == _EXIT_INCOMPLETE and len(errors.splitlines()) == 1:  # only the final warning: files have vanished
            status = 0
        if status not in (0, allowed_status):
            raise EngineFailed(
                f"restic {args[0]} failed on repository {self._name}: {summarize(errors) or f'exit status {status}'}",
                hint="the lock of an interrupted job expires after 30 minutes" if status == _EXIT_LOCKED else "",
            )
        return status, output


async def _delete_unused_sftp_keys(ssh_config: Path, path: str) -> None:
    """Delete a repository's keys if it has no content. restic has no command for that."""
    args = ("sftp", "-F", ssh_config, "-b", "-", "store")
    listing = await run_program(
        args, input_text="".join(f"@ls -1 {Path(path, name)}\n" for name in _CONTENT_DIRECTORIES)
    )
    if not listing.strip():
        await run_program(args, input_text=f"rm {Path(path, 'keys')}/*\n")


async def _delete_unused_s3_keys(access: BucketAccess) -> None:
    """Like `_delete_unused_sftp_keys`, for a prefix in a bucket. Raises `Unavailable`."""
    from controller.blobstore.s3 import Bucket  # It is rarely needed, and its library is large.

    def directory(name: str) -> Bucket:
        return Bucket(msgspec.structs.replace(access, prefix=f"{access.prefix.strip('/')}/{name}"))

    if all([await directory(name).is_empty() for name in _CONTENT_DIRECTORIES]):
        await directory("keys").delete_all()


def _last_summary(output: bytes) -> ResticSummary:
    return msgspec.json.decode((output.splitlines() or [b"{}"])[-1], type=ResticSummary)


async def _read_errors(stream: asyncio.StreamReader) -> bytes:
    """Return the end of restic's error output. Raises `TimeoutError` if a request fails for `RETRY_TIMEOUT_S`."""
    errors = b""
    failing_since_s: dict[bytes, float] = {}
    async for line in stream:
        if _VANISHED_FILE in line:
            continue
        request, is_retry, _ = line.partition(b" returned error, retrying after ")
        if is_retry and time.monotonic() - failing_since_s.setdefault(request, time.monotonic()) > RETRY_TIMEOUT_S:
            raise TimeoutError(summarize(line))
        failing_since_s.pop(line.partition(b" operation successful after ")[0], None)
        with contextlib.suppress(msgspec.DecodeError, KeyError):  # --json wraps the final error
            line = f"{msgspec.json.decode(line, type=dict[str, object])['message']}\n".encode()
        errors = (errors + line)[-4096:]
    return errors


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Let an unfinished restic remove its lock, then kill it and its child processes."""
    if process.returncode is not None:
        return
    try:
        with contextlib.suppress(ProcessLookupError, TimeoutError):
            process.send_signal(signal.SIGINT)
            await asyncio.wait_for(process.wait(), _STOP_TIMEOUT_S)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)


def _write_private(path: Path, text: str) -> Path:
    """Replace a file atomically, because another restic may be reading it."""
    temporary = path.with_suffix(".new")
    temporary.touch(mode=0o600)
    temporary.write_text(text.strip() + "\n")
    return temporary.replace(path)


def _configure_sftp(sftp: SftpAccess, path: str, directory: Path) -> tuple[list[str], dict[str, str]]:
    """Return restic's options and environment for a backup store."""
    settings = {
        "HostName": sftp.host,
        "Port": sftp.port,
        "User": sftp.username,
        "IdentityFile": _write_private(directory / "identity", sftp.private_key),
        "IdentitiesOnly": "yes",
        "HostKeyAlias": "store",
        "UserKnownHostsFile": _write_private(directory / "known_hosts", f"store {sftp.host_key}"),
        "StrictHostKeyChecking": "yes",
        "UpdateHostKeys": "no",
        "BatchMode": "yes",
        "ConnectTimeout": 20,
        "ServerAliveInterval": 10,
        "ServerAliveCountMax": 3,
    }
    config = _write_private(directory / "ssh_config", "\n".join(f"{name} {value}" for name, value in settings.items()))
    return [f"--option=sftp.args=-F {config}"], {"RESTIC_REPOSITORY": f"sftp:store:/{path}"}


def _configure_s3(bucket: BucketAccess, path: str, directory: Path) -> tuple[list[str], dict[str, str]]:
    """Return restic's options and environment for a prefix in a bucket."""
    url = urlsplit(bucket.url)
    name, host, lookup = url.path.strip("/"), url.netloc, "path"
    if not name:
        (name, _, host), lookup = host.partition("."), "dns"
    options = [f"--option=s3.bucket-lookup={lookup}", "--option=s3.retries=1", "--stuck-request-timeout=30s"]
    if bucket.ca_pem:
        options.append(f"--cacert={_write_private(directory / 'ca.pem', bucket.ca_pem)}")
    return options, {
        "RESTIC_REPOSITORY": f"s3:{url.scheme}://{host}/{name}/{path}",
        "AWS_DEFAULT_REGION": bucket.region,
        "AWS_ACCESS_KEY_ID": bucket.access_key_id,
        "AWS_SECRET_ACCESS_KEY": bucket.secret_access_key,
    }
