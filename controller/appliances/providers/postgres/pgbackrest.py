"""Configure pgBackRest, and determine which of its backups are restorable.

pgBackRest reports a repository with a gap in its WAL archive as healthy, and a restore then stops at the gap without
an error. This module therefore checks that the archive is contiguous, and test restores check for a marker row.

Source: pgBackRest 2.55 configuration and command references; PostgreSQL 17 manual, chapter 25.3.
"""

from __future__ import annotations

import base64
import contextlib
import hashlib
import re
import shutil
import tempfile
from collections.abc import Iterable, Sequence
from pathlib import Path, PurePosixPath
from urllib.parse import urlsplit

import msgspec

from controller.appliances.providers.commands import COMMAND_TIMEOUT_S, TRANSFER_TIMEOUT_S, run_program
from controller.model.cluster import BucketAccess
from controller.model.errors import EngineFailed
from controller.model.resources import RETENTION_S, RepositoryAccess, SftpAccess, StoredBackup
from discovery.kit.files import write_private
from discovery.kit.supervisor import run_all
from hostd.types.limits import MIB

_SEGMENTS_PER_LOG = 256
"""The number of 16 MiB WAL segments for each value of the middle part of a segment's name."""
_SEGMENT_FILE = re.compile(r"/([0-9A-F]{24})-[0-9a-f]{40}")
_STANZA = "main"
_ARCHIVE_INFO_PATHS = (f"archive/{_STANZA}/archive.info", f"archive/{_STANZA}/archive.info.copy")
_DOWNLOAD_MAX_BYTES = 256 * MIB
PROCESS_COUNT = 4
"""How many objects a restore reads at once."""
WITHOUT_FSYNC = {"LD_PRELOAD": "libeatmydata.so"} if shutil.which("eatmydata") else {}
"""pgBackRest syncs each file, and has no option against it. The images of release 1.0.0 lack this library."""
_FIRST_GENERATION_DIRECTORIES = ("pgbackrest", "backup", "archive")
"""The first is that of a backup store. The others are those of a bucket."""


class _ArchiveRange(msgspec.Struct):
    start: str | None = None
    stop: str | None = None


class _LsnRange(msgspec.Struct):
    stop: str | None = None


class _BackupTimes(msgspec.Struct):
    stop: int


class _BackupSize(msgspec.Struct):
    size: int = 0


class _DatabaseReference(msgspec.Struct):
    name: str


class BackupSet(msgspec.Struct):
    """A backup in the output of `pgbackrest info`. `error` is set if it contains pages with a wrong checksum."""

    label: str
    type: str
    archive: _ArchiveRange
    timestamp: _BackupTimes
    info: _BackupSize
    lsn: _LsnRange = msgspec.field(default_factory=_LsnRange)
    error: bool = False
    reference: list[str] | None = None
    """The earlier backups that hold some of its files."""
    databases: list[_DatabaseReference] = msgspec.field(default=[], name="database-ref")

    def ends_before(self, lsn: int) -> bool:
        """Return whether a recovery from this backup is consistent by the time that it reaches a WAL position."""
        high, _, low = (self.lsn.stop or "").partition("/")
        return bool(low) and (int(high, 16) << 32) + int(low, 16) <= lsn


class _ListedFile(msgspec.Struct):
    type: str = ""
    size: int = 0
    time: int = 0


class _StanzaInfo(msgspec.Struct):
    backup: list[BackupSet] = []


def _decode_backups(info_output: str) -> list[BackupSet]:
    try:
        stanzas = msgspec.json.decode(info_output, type=list[_StanzaInfo])
    except msgspec.DecodeError:  # Its status quotes wrongly decrypted bytes without escaping them.
        raise EngineFailed("the repository's index is damaged, or has another passphrase") from None
    return stanzas[0].backup if stanzas else []


def segment_number(name: str) -> int:
    """Return the position of a WAL segment in the log, regardless of its timeline."""
    return int(name[8:16], 16) * _SEGMENTS_PER_LOG + int(name[16:24], 16)


class WalArchive:
    """The archived segments that lead to the newest timeline.

    After a restore or a failover, an older timeline can continue beyond the point at which the next one branches off.
    Recovery never reads those segments, and cannot start from a backup that was taken there.
    """

    def __init__(self, segments: Iterable[str]) -> None:
        names = sorted(segments, reverse=True)
        self._first_numbers = {name[:8]: segment_number(name) for name in names}
        numbers = {segment_number(name) for name in names if not self._is_abandoned(name)}
        self.last_number = max(numbers, default=-1)
        self._contiguous_from = self.last_number
        while self._contiguous_from - 1 in numbers:
            self._contiguous_from -= 1

    def _is_abandoned(self, name: str) -> bool:
        own_timeline, number = name[:8], segment_number(name)
        return any(timeline > own_timeline and first <= number for timeline, first in self._first_numbers.items())

    def follows(self, backup: BackupSet) -> bool:
        """Return whether the newest segment descends from a backup. There may be gaps in between."""
        last = backup.archive.stop or backup.archive.start
        return last is not None and not self._is_abandoned(last) and segment_number(last) <= self.last_number

    def is_contiguous_from(self, backup: BackupSet) -> bool:
        """Return whether all segments from a backup to the newest one exist."""
        first = backup.archive.start
        return first is not None and self.follows(backup) and segment_number(first) >= self._contiguous_from


def usable_backups(backups: Sequence[BackupSet], segments: Iterable[str]) -> list[StoredBackup]:
    """Return the backups from which the archive is contiguous up to its newest segment."""
    return [
        StoredBackup(id=item.label, kind=item.type, finished_at=item.timestamp.stop, size_bytes=item.info.size)
        for item in filter(WalArchive(segments).is_contiguous_from, backups)
    ]


class PgBackRest:
    """pgBackRest for the data directory `data_dir`. Its configuration and keys are kept in `run_dir`."""

    def __init__(self, run_dir: Path, data_dir: Path, port: int = 5432) -> None:
        self._port = port
        self._run_dir = run_dir
        self.data_dir = data_dir
        self._config_file = run_dir / "pgbackrest.conf"
        self._repository: RepositoryAccess | None = None
        self.command = ("pgbackrest", f"--config={self._config_file}", f"--stanza={_STANZA}")

    def configure(self, repository: RepositoryAccess, queue_max_bytes: int = 0) -> None:
        """Write the configuration. Once `queue_max_bytes` of WAL cannot be archived, it is dropped to free the disk."""
        self._repository = repository
        self._write_config(self._config_file, [repository], queue_max_bytes)

    def suspend_archiving(self, queue_max_bytes: int) -> None:
        """Write a configuration without a destination. Up to `queue_max_bytes` of WAL then wait for the next one."""
        self._write_config(self._config_file, [], queue_max_bytes)

    def _write_config(self, path: Path, generations: Sequence[RepositoryAccess], queue_max_bytes: int = 0) -> None:
        destinations = {
            name.replace("repo1", f"repo{number}"): value
            for number, generation in enumerate(generations, 1)
            for name, value in self._destination_options(generation).items()
        }
        options = destinations | {
            "repo1-bundle": "y",
            "repo1-block": "y",
            "repo1-retention-full-type": "time",
            "repo1-retention-full": round(RETENTION_S / 86400),
            "compress-type": "zst",
            "start-fast": "y",
            "io-timeout": 15,
            "job-retry-interval": 2,
            "lock-path": self._run_dir,
            "spool-path": self._run_dir,
            "log-level-file": "off",
            "log-level-console": "off",
            "log-level-stderr": "warn",
            **({"archive-push-queue-max": queue_max_bytes} if queue_max_bytes else {}),
        }
        lines = ["[global]", *(f"{name}={value}" for name, value in options.items()), f"[{_STANZA}]"]
        lines += [f"pg1-path={self.data_dir}", f"pg1-socket-path={self._run_dir}", "pg1-user=postgres"]
        lines += [f"pg1-port={self._port}"]
        write_private(path, "\n".join(lines) + "\n")

    def _destination_options(self, repository: RepositoryAccess) -> dict[str, object]:
        options = self._sftp_options(repository.sftp) if repository.sftp else {}
        options |= self._bucket_options(repository.bucket) if repository.bucket else {}
        return options | {
            "repo1-path": PurePosixPath("/", repository.key_path, "pgbackrest" if repository.sftp else ""),
            "repo1-cipher-type": "aes-256-cbc",
            "repo1-cipher-pass": repository.passphrase,
        }

    def _sftp_options(self, sftp: SftpAccess) -> dict[str, object]:
        write_private(self._run_dir / "repository.key", sftp.private_key)
        return {
            "repo1-type": "sftp",
            "repo1-sftp-host": sftp.host,
            "repo1-sftp-host-port": sftp.port,
            "repo1-sftp-host-user": sftp.username,
            "repo1-sftp-private-key-file": self._run_dir / "repository.key",
            "repo1-sftp-host-key-check-type": "fingerprint",
            "repo1-sftp-host-key-hash-type": "sha256",
            "repo1-sftp-host-fingerprint": hashlib.sha256(base64.b64decode(sftp.host_key.split()[1])).hexdigest(),
        }

    def _bucket_options(self, bucket: BucketAccess) -> dict[str, object]:
        url = urlsplit(bucket.url)
        path_name, (host_name, _, endpoint) = url.path.strip("/"), url.netloc.partition(".")
        if bucket.ca_pem:
            write_private(self._run_dir / "repository.crt", bucket.ca_pem)
        return {
            "repo1-type": "s3",
            "repo1-s3-bucket": path_name or host_name,
            "repo1-s3-endpoint": url.netloc if path_name else endpoint,
            "repo1-s3-uri-style": "path" if path_name else "host",
            "repo1-s3-region": bucket.region,
            "repo1-s3-key": bucket.access_key_id,
            "repo1-s3-key-secret": bucket.secret_access_key,
            **({"repo1-storage-ca-file": self._run_dir / "repository.crt"} if bucket.ca_pem else {}),
        }

    async def run(self, *args: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a command and return its output. Raises `EngineFailed`.

        After `configure`, `info` reads all generations.
        """
        command = await self.read_command() if args[0] == "info" else self.command
        return await run_program((*command, *args), timeout_s=timeout_s)

    async def read_command(self) -> tuple[str, ...]:
        """Return the command that reads all generations."""
        return self._command_for(await self._generations(self._repository))

    def _command_for(self, generations: Sequence[RepositoryAccess]) -> tuple[str, ...]:
        """Return the command that works on these generations, or on the configured one if there are none."""
        if not generations:
            return self.command
        path = self._run_dir / f"pgbackrest-{generations[0].generation}-{len(generations)}.conf"
        self._write_config(path, generations)
        return ("pgbackrest", f"--config={path}", f"--stanza={_STANZA}")

    async def _generations(self, repository: RepositoryAccess | None) -> list[RepositoryAccess]:
        """Return the generations that have a stanza, newest first, or none if the passphrase was never replaced."""
        if repository is None or not repository.generation:
            return []
        directories = ["", *(await self._run_at_root(repository, "repo-ls")).split()]
        found = []
        for generation in reversed(repository.generations()):
            if generation.key_directory in directories:
                names = await run_program((*self._command_for([generation])[:2], "repo-ls", f"backup/{_STANZA}"))
                found += [generation] if "backup.info" in names.split() else []
        return found

    async def _run_at_root(self, repository: RepositoryAccess, *args: str) -> str:
        """Run a `repo-` command in the directory that contains all generations."""
        first = repository.generations()[0]
        command = (*self._command_for([first])[:2], f"--repo1-path=/{first.key_path}", *args)
        return await run_program(command, timeout_s=TRANSFER_TIMEOUT_S if args[0] == "repo-rm" else COMMAND_TIMEOUT_S)

    async def expire_generations(self, repository: RepositoryAccess, now_s: float) -> None:
        """Delete the generations before one that covers `RETENTION_S`. pgBackRest has that rule for full backups."""
        for generation in await self._generations(repository):
            output = await run_program((*self._command_for([generation]), "info", "--output=json"))
            if any(backup.timestamp.stop < now_s - RETENTION_S for backup in _decode_backups(output)):
                present = (await self._run_at_root(repository, "repo-ls")).split()
                for expired in generation.generations()[:-1]:
                    for name in [expired.key_directory] if expired.generation else _FIRST_GENERATION_DIRECTORIES:
                        if name in present:
                            await self._run_at_root(repository, "repo-rm", "--recurse", name)
                return

    async def ensure_stanza(self) -> None:
        """Initialize the repository if necessary. Raises `EngineFailed`, unlike `info`, if it is unreachable.

        An interrupted `stanza-create` leaves files on which every later one fails. Without any backup, they and the WAL
        are useless, so they are deleted.
        """
        names = (await run_program((*self.command[:2], "repo-ls", f"backup/{_STANZA}"))).split()
        try:
            await self.run("stanza-create")
        except EngineFailed:
            if any(not name.endswith(".tmp") for name in names):
                raise
            for directory in ("archive", "backup"):
                await run_program((*self.command[:2], "repo-rm", "--recurse", directory))
            await self.run("stanza-create")

    async def backups(self, *options: str) -> list[BackupSet]:
        """Return the backups, oldest first."""
        return _decode_backups(await self.run("info", "--output=json", *options))

    async def databases(self, backup: BackupSet) -> list[str]:
        """Return the names of the databases in a backup."""
        return [database.name for item in await self.backups(f"--set={backup.label}") for database in item.databases]

    async def restore(self, backup: BackupSet, *options: str) -> None:
        """Write a backup to `data_dir`, without syncing it. Raises `EngineFailed`.

        pgBackRest sends about one request for each small file, although they are bundled in a few objects. A new server
        has over a thousand files. A small backup is therefore downloaded first, and restored from that copy.
        """
        with tempfile.TemporaryDirectory(dir=self._run_dir) as name:
            command = await self.read_command()
            with contextlib.suppress(EngineFailed):  # The restore may not need that object, or else it reports it.
                for source in await self._generation_commands():
                    if await _download(source, backup, Path(name)):
                        command = (*source, "--repo1-type=posix", f"--repo1-path={name}")
                        break
            args = (*command, f"--process-max={PROCESS_COUNT}", "restore", f"--set={backup.label}", *options)
            await run_program(args, env=WITHOUT_FSYNC, timeout_s=TRANSFER_TIMEOUT_S)

    async def segments(self) -> list[str]:
        """Return the names of the archived WAL segments."""
        return [name for listing in await self._list_archive() for name in _SEGMENT_FILE.findall(listing)]

    async def archived_at(self, segment: str) -> int:
        """Return when the repository received a segment, or 0 if it lacks it."""
        listings = await self._list_archive("--output=json", f"--filter={segment}-")
        decoder = msgspec.json.Decoder(dict[str, _ListedFile])
        return max((file.time for listing in listings for file in decoder.decode(listing).values()), default=0)

    async def _list_archive(self, *options: str) -> list[str]:
        args = ("repo-ls", *options, "--recurse", f"archive/{_STANZA}")
        return [await run_program((*command[:2], *args)) for command in await self._generation_commands()]

    async def _generation_commands(self) -> list[tuple[str, ...]]:
        return [self._command_for([item]) for item in await self._generations(self._repository)] or [self.command]


async def _download(command: Sequence[str], backup: BackupSet, directory: Path) -> bool:
    """Copy a backup's objects, still encrypted. Return false if this generation lacks it, or if it is too large."""
    listing = await run_program((*command[:2], "repo-ls", "--output=json", "--recurse", f"backup/{_STANZA}"))
    needed = {"backup.info", "backup.info.copy", backup.label, *(backup.reference or ())}
    sizes_bytes = {
        f"backup/{_STANZA}/{path}": item.size
        for path, item in msgspec.json.decode(listing, type=dict[str, _ListedFile]).items()
        if item.type == "file" and path.partition("/")[0] in needed and ".." not in path.split("/")
    }
    has_backup = f"backup/{_STANZA}/{backup.label}/backup.manifest" in sizes_bytes
    if not has_backup or sum(sizes_bytes.values()) > _DOWNLOAD_MAX_BYTES:
        return False

    async def download_remaining() -> None:
        for path in remaining:
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            with (directory / path).open("wb") as file:
                await run_program((*command[:2], "--repo1-cipher-type=none", "repo-get", path), stdout=file.fileno())

    remaining = iter([*sizes_bytes, *_ARCHIVE_INFO_PATHS])
    await run_all(*(download_remaining() for _ in range(PROCESS_COUNT)))
    return True
