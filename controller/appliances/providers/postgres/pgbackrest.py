"""Configure pgBackRest, and determine which of its backups are restorable.

pgBackRest reports a repository with a gap in its WAL archive as healthy, and a restore then stops at the gap without
an error. This module therefore checks that the archive is contiguous, and test restores check for a marker row.

Source: pgBackRest 2.55 configuration and command references; PostgreSQL 17 manual, chapter 25.3.
"""

from __future__ import annotations

import base64
import hashlib
import re
from collections.abc import Iterable, Sequence
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from controller.appliances.providers.commands import COMMAND_TIMEOUT_S, run_program
from controller.model.cluster import BucketAccess
from controller.model.errors import EngineFailed
from controller.model.resources import RETENTION_S, RepositoryAccess, SftpAccess, StoredBackup
from discovery.kit.files import write_private

_SEGMENTS_PER_LOG = 256
"""The number of 16 MiB WAL segments for each value of the middle part of a segment's name."""
_SEGMENT_FILE = re.compile(r"/([0-9A-F]{24})-[0-9a-f]{40}")
_STANZA = "main"


class _ArchiveRange(msgspec.Struct):
    start: str | None = None


class _BackupTimes(msgspec.Struct):
    stop: int


class _BackupSize(msgspec.Struct):
    size: int = 0


class BackupSet(msgspec.Struct):
    """A backup in the output of `pgbackrest info`. `error` is set if it contains pages with a wrong checksum."""

    label: str
    type: str
    archive: _ArchiveRange
    timestamp: _BackupTimes
    info: _BackupSize
    error: bool = False


class _StanzaInfo(msgspec.Struct):
    backup: list[BackupSet] = []


def segment_number(name: str) -> int:
    """Return the position of a WAL segment in the log, regardless of its timeline."""
    return int(name[8:16], 16) * _SEGMENTS_PER_LOG + int(name[16:24], 16)


def usable_backups(backups: Sequence[BackupSet], segments: Iterable[str]) -> list[StoredBackup]:
    """Return the backups from which the archive is contiguous up to its newest segment."""
    numbers = set(map(segment_number, segments))
    first = max(numbers, default=-1)
    while first - 1 in numbers:
        first -= 1
    return [
        StoredBackup(id=item.label, kind=item.type, finished_at=item.timestamp.stop, size_bytes=item.info.size)
        for item in backups
        if numbers and item.archive.start and segment_number(item.archive.start) >= first
    ]


class PgBackRest:
    """pgBackRest for the data directory `data_dir`. Its configuration and keys are kept in `run_dir`."""

    def __init__(self, run_dir: Path, data_dir: Path, port: int = 5432) -> None:
        self._port = port
        self._run_dir = run_dir
        self._data_dir = data_dir
        self._config_file = run_dir / "pgbackrest.conf"
        self.command = ("pgbackrest", f"--config={self._config_file}", f"--stanza={_STANZA}")

    def configure(self, repository: RepositoryAccess, queue_max_bytes: int = 0) -> None:
        """Write the configuration. Once `queue_max_bytes` of WAL cannot be archived, it is dropped to free the disk."""
        destination = self._sftp_options(repository.sftp) if repository.sftp else {}
        destination |= self._bucket_options(repository.bucket) if repository.bucket else {}
        options = destination | {
            "repo1-cipher-type": "aes-256-cbc",
            "repo1-cipher-pass": repository.passphrase,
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
        lines += [f"pg1-path={self._data_dir}", f"pg1-socket-path={self._run_dir}", "pg1-user=postgres"]
        lines += [f"pg1-port={self._port}"]
        write_private(self._config_file, "\n".join(lines) + "\n")

    def _sftp_options(self, sftp: SftpAccess) -> dict[str, object]:
        write_private(self._run_dir / "repository.key", sftp.private_key)
        return {
            "repo1-type": "sftp",
            "repo1-path": "/pgbackrest",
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
            "repo1-path": f"/{bucket.prefix}",
            "repo1-s3-bucket": path_name or host_name,
            "repo1-s3-endpoint": url.netloc if path_name else endpoint,
            "repo1-s3-uri-style": "path" if path_name else "host",
            "repo1-s3-region": bucket.region,
            "repo1-s3-key": bucket.access_key_id,
            "repo1-s3-key-secret": bucket.secret_access_key,
            **({"repo1-storage-ca-file": self._run_dir / "repository.crt"} if bucket.ca_pem else {}),
        }

    async def run(self, *args: str, timeout_s: float = COMMAND_TIMEOUT_S) -> str:
        """Run a command and return its output. Raises `EngineFailed`."""
        return await run_program((*self.command, *args), timeout_s=timeout_s)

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

    async def backups(self) -> list[BackupSet]:
        """Return the backups, oldest first."""
        stanzas = msgspec.json.decode(await self.run("info", "--output=json"), type=list[_StanzaInfo])
        return stanzas[0].backup if stanzas else []

    async def segments(self) -> list[str]:
        """Return the names of the archived WAL segments."""
        args = (*self.command[:2], "repo-ls", "--recurse", f"archive/{_STANZA}")
        return _SEGMENT_FILE.findall(await run_program(args))
