"""Persist job records and host metadata in one SQLite file.

The database uses WAL mode with `synchronous=FULL`, so a completed `save` survives power loss. All disk access happens
on one thread, in call order. Saves that arrive during a write are batched into the next transaction.

A save that records a past state change can be deferred. If the disk is full, it is kept in memory and retried until it
succeeds.

If the node has a key, each job record is encrypted as a whole. Job IDs and metadata are not.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sqlite3
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

import msgspec

from discovery.errors import DecryptionFailed
from discovery.keyring import Keyring
from discovery.wire.errors import Unavailable
from hostd.errors import HostFull
from hostd.runtime.network.manager import NetworkState
from hostd.types.jobs import Job, JobSpec, SecretFile

log = logging.getLogger(__name__)
T = TypeVar("T")

RETRY_DELAY_S = 1.0
_WAL_BYTES = 1024 * 1024
_KEY_ID_NAME = "key_id"
"""The metadata that names the key with which the whole file was last rewritten."""
_SCHEMA = """
CREATE TABLE IF NOT EXISTS jobs (
    id TEXT PRIMARY KEY, creation_index INTEGER NOT NULL, record BLOB NOT NULL
) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS metadata (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
"""


class JobRecord(msgspec.Struct, frozen=True, kw_only=True):
    """A job and hostd's private state for it.

    Attributes:
        job: The job as clients see it, without the contents of its secrets.
        creation_index: The position in creation order.
        network: Set once the job has been launched.
        uid_base: The host UID of the job's UID 0, set at launch. 0 if the job has no user namespace.
        is_stop_requested: A client stopped the job, so it must not be restarted.
        restart_count: The number of consecutive quick restarts that led to this job.
        first_job_id: The ID of the first job in the restart chain.
        successor_id: The ID of the next job in the restart chain.
        first_creation_index: The `creation_index` of the first job in the restart chain. It sets the resume order.
        secrets: The spec's secrets with their contents.
    """

    job: Job
    creation_index: int
    network: NetworkState | None = None
    uid_base: int = 0
    is_stop_requested: bool = False
    restart_count: int = msgspec.field(name="restarts", default=0)
    first_job_id: str = ""
    successor_id: str = ""
    first_creation_index: int = 0
    secrets: tuple[SecretFile, ...] = ()

    def full_spec(self) -> JobSpec:
        """Return the spec as it was submitted, including the contents of its secrets."""
        return msgspec.structs.replace(self.job.spec, secrets=self.secrets)


@dataclass
class _RowBatch:
    """Rows to write: jobs by ID, where `None` deletes the job, and metadata by name."""

    jobs: dict[str, tuple[int, bytes] | None] = field(default_factory=dict)
    metadata: dict[str, str] = field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.jobs or self.metadata)

    def __or__(self, later_rows: _RowBatch) -> _RowBatch:
        return _RowBatch(self.jobs | later_rows.jobs, self.metadata | later_rows.metadata)


@dataclass
class _PendingSave:
    """A call to `save` that has not been written yet."""

    rows: _RowBatch
    may_defer: bool
    done: asyncio.Future[None]


class JobStore:
    """The job database. Call `open` before using it. Raises `KeyUnavailable` if the key file is unreadable."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.keyring = Keyring.beside(path)
        self._thread = ThreadPoolExecutor(1, thread_name_prefix="hostd-store")
        self._database: sqlite3.Connection | None = None
        self._deferred_rows: _RowBatch = _RowBatch()
        self._queue: deque[_PendingSave] = deque()
        self._retry_timer: asyncio.TimerHandle | None = None

    async def open(self) -> None:
        """Open or create the file. A corrupt file is renamed and replaced by an empty one. Raises `Unavailable`."""
        self.path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        await self._call_in_thread(self._connect)

    def _connect(self) -> None:
        try:
            database = _open_checked(self.path)
        except sqlite3.DatabaseError as error:
            if not _is_corruption(error):
                raise
            # Volumes are not recorded here, and hostd stops any running job that has no record.
            quarantine_path = _quarantine(self.path)
            log.error(
                "%s is corrupt (%s): moved it to %s and started with no jobs. Volumes are kept. "
                "If no other node runs the controller, run `hostd bootstrap`",
                self.path, error, quarantine_path,
            )  # fmt: skip
            database = _open_checked(self.path)
        self._database = database
        self.path.chmod(0o600)
        with contextlib.suppress(sqlite3.OperationalError):  # On a full disk, saves are merely slower.
            _preallocate_wal(database)

    async def close(self) -> None:
        """Finish pending writes and close the file."""
        if self._retry_timer is not None:
            self._retry_timer.cancel()

        def close() -> None:
            if self._database is not None:
                with contextlib.suppress(sqlite3.Error):
                    self._write(_RowBatch())
                self._database.close()
                self._database = None

        await asyncio.get_running_loop().run_in_executor(self._thread, close)
        self._thread.shutdown()

    def _call_in_thread(self, operation: Callable[[], T]) -> asyncio.Future[T]:
        def translate_errors() -> T:
            try:
                return operation()
            except sqlite3.Error as error:
                raise self._service_error(error) from error

        return asyncio.get_running_loop().run_in_executor(self._thread, translate_errors)

    def _service_error(self, error: sqlite3.Error) -> Unavailable:
        if isinstance(error, sqlite3.OperationalError) and "full" in str(error):
            return HostFull(f"the disk of {self.path.parent} is full", hint="free some space on the host")
        hint = (
            "if the file is corrupt, run `hostd down` and `hostd up` to replace it. The node keeps its "
            "volumes. If no other node runs the controller, also run `hostd bootstrap`"
        )
        return Unavailable(f"{self.path}: {error}", hint=hint, retry=False)

    def _connection(self) -> sqlite3.Connection:
        assert self._database is not None, "the store is not open"
        return self._database

    def save(
        self,
        records: Iterable[JobRecord] = (),
        metadata: dict[str, str] | None = None,
        removed_ids: Iterable[str] = (),
        *,
        may_defer: bool = False,
    ) -> asyncio.Future[None]:
        """Write records and metadata and delete the jobs in `removed_ids`, in one transaction.

        The returned future completes when the write is durable. Cancelling it does not cancel the write. It raises
        `HostFull` or `Unavailable` if the write fails. With `may_defer`, an operational error such as a full disk is
        logged instead, and the future completes. The write is then retried until it succeeds.
        """
        jobs: dict[str, tuple[int, bytes] | None] = dict.fromkeys(removed_ids)
        jobs |= {record.job.spec.id: (record.creation_index, msgspec.msgpack.encode(record)) for record in records}
        loop = asyncio.get_running_loop()
        pending_save = _PendingSave(_RowBatch(jobs, dict(metadata or {})), may_defer, loop.create_future())
        self._queue.append(pending_save)
        self._thread.submit(self._write_queued, loop)
        return pending_save.done

    def _write_queued(self, loop: asyncio.AbstractEventLoop) -> None:
        """Write all queued saves together. If that fails, write them one by one so that each gets its own result."""
        saves = [self._queue.popleft() for _ in range(len(self._queue))]
        if not saves:  # An earlier batch included this save.
            return
        results: list[tuple[_PendingSave, BaseException | None]]
        try:
            batch = _RowBatch()
            for save in saves:
                batch |= save.rows
            self._write(batch)
            results = [(save, None) for save in saves]
        except Exception:  # noqa: BLE001 - the retry reports errors per save
            results = [(save, self._write_alone(save, loop)) for save in saves]
        with contextlib.suppress(RuntimeError):  # The event loop is closed, so there are no waiters.
            loop.call_soon_threadsafe(_complete_saves, results)

    def _write_alone(self, save: _PendingSave, loop: asyncio.AbstractEventLoop) -> BaseException | None:
        """Write one save. Return its error, or `None` if it succeeded or was deferred."""
        try:
            self._write(save.rows)
        except sqlite3.Error as error:
            if not save.may_defer or not isinstance(error, sqlite3.OperationalError):
                service_error = self._service_error(error)
                service_error.__cause__ = error
                return service_error
            if not self._deferred_rows:
                log.error("%s: %s. The write will be retried. Running jobs are not affected", self.path, error)
            self._deferred_rows |= save.rows
            loop.call_soon_threadsafe(self._schedule_retry)
        except Exception as error:  # noqa: BLE001 - raised to the caller of `save`
            return error
        return None

    def _write(self, rows: _RowBatch) -> None:
        """Write `rows` and all deferred rows in one transaction."""
        all_rows = self._deferred_rows | rows
        if not all_rows:
            return
        upserts = [self._encrypted_row(job_id, *row) for job_id, row in all_rows.jobs.items() if row is not None]
        deletions = [(job_id,) for job_id, row in all_rows.jobs.items() if row is None]
        database = self._connection()
        database.execute("BEGIN")
        try:
            database.executemany("INSERT OR REPLACE INTO jobs VALUES (?, ?, ?)", upserts)
            database.executemany("INSERT OR REPLACE INTO metadata VALUES (?, ?)", all_rows.metadata.items())
            database.executemany("DELETE FROM jobs WHERE id = ?", deletions)
            database.execute("COMMIT")
        except sqlite3.Error:
            if database.in_transaction:
                database.execute("ROLLBACK")
            raise
        if self._deferred_rows:
            log.info("%s is writable again", self.path)
            self._deferred_rows = _RowBatch()

    def _encrypted_row(self, job_id: str, creation_index: int, record: bytes) -> tuple[str, int, bytes]:
        return job_id, creation_index, self.keyring.encrypt(record, f"job {job_id}".encode())

    def _read_rows(self) -> list[tuple[str, int, bytes]]:
        """Return the decrypted rows in creation order, except damaged ones. Raises `KeyUnavailable`."""
        query, rows = "SELECT id, creation_index, record FROM jobs ORDER BY creation_index", []
        for job_id, creation_index, blob in self._connection().execute(query).fetchall():
            try:
                rows.append((job_id, creation_index, self.keyring.decrypt(blob, f"job {job_id}".encode(), self.path)))
            except DecryptionFailed as error:
                log.error("ignoring the unreadable record of job %s: %s", job_id, error)
        return rows

    async def reencrypt(self) -> None:
        """Rewrite the file and its WAL with the current key, unless that is done. Raises `Unavailable`."""
        key_id = self.keyring.current_id

        def rewrite() -> None:
            stored_rows = _RowBatch({job_id: (index, record) for job_id, index, record in self._read_rows()})
            self._write(stored_rows | self._deferred_rows)
            database = self._connection()
            database.execute("VACUUM")  # Free pages and the unused parts of pages hold earlier records.
            database.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
            _preallocate_wal(database)
            self._write(_RowBatch(metadata={_KEY_ID_NAME: key_id}))

        if await self.get_metadata(_KEY_ID_NAME) != key_id:
            await self._call_in_thread(rewrite)

    def _schedule_retry(self) -> None:
        if self._retry_timer is None:
            self._retry_timer = asyncio.get_running_loop().call_later(RETRY_DELAY_S, self._retry)

    def _retry(self) -> None:
        self._retry_timer = None
        if self._database is not None:
            self.save(may_defer=True)

    async def records(self) -> list[JobRecord]:
        """Return all records in creation order. Records that cannot be decoded are logged and skipped.

        Raises `KeyUnavailable` if the key is missing, even without records, so that no new key file takes its place.
        """
        if key_id := await self.get_metadata(_KEY_ID_NAME):
            self.keyring.require(key_id, self.path)
        records = []
        for job_id, _, blob in await self._call_in_thread(self._read_rows):
            try:
                records.append(msgspec.msgpack.decode(blob, type=JobRecord))
            except msgspec.MsgspecError as error:
                log.error("ignoring the unreadable record of job %s: %s", job_id, error)
        return records

    async def get_metadata(self, name: str, default: str = "") -> str:
        """Return a metadata value, or `default` if it is not set."""
        row = await self._call_in_thread(
            lambda: self._connection().execute("SELECT value FROM metadata WHERE name = ?", (name,)).fetchone()
        )
        return default if row is None else str(row[0])


class _IntegrityCheckFailed(sqlite3.DatabaseError):
    """`PRAGMA quick_check` found corruption."""

    sqlite_errorcode = sqlite3.SQLITE_CORRUPT


def _is_corruption(error: sqlite3.Error) -> bool:
    """Return whether the file's content is corrupt, as opposed to a lock, a full disk or an I/O error."""
    primary_code = getattr(error, "sqlite_errorcode", 0) & 0xFF
    return primary_code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)


def _open_checked(path: Path) -> sqlite3.Connection:
    """Open the database and verify its structure. Raises `sqlite3.Error`."""
    with contextlib.ExitStack() as on_error:
        database = sqlite3.connect(path, isolation_level=None)
        on_error.callback(database.close)
        # Exclusive locking needs no shared index on disk, so a node with a full disk can still start and read.
        database.execute("PRAGMA locking_mode=EXCLUSIVE")
        database.execute("PRAGMA journal_mode=WAL")
        database.execute("PRAGMA synchronous=FULL")
        [(result,)] = database.execute("PRAGMA quick_check(1)").fetchall()
        if result != "ok":
            raise _IntegrityCheckFailed(" ".join(result.split()))
        database.executescript(_SCHEMA)
        on_error.pop_all()
    return database


def _quarantine(path: Path) -> Path:
    """Rename a database and its WAL, replacing any that were quarantined earlier. Return the new path."""
    quarantine_path = path.with_name(f"{path.name}.corrupt")
    with contextlib.suppress(FileNotFoundError):  # first, so that a new database never sees the old WAL
        Path(f"{path}-wal").replace(f"{quarantine_path}-wal")
    path.chmod(0o600)
    return path.replace(quarantine_path)


def _complete_saves(results: list[tuple[_PendingSave, BaseException | None]]) -> None:
    """Complete the futures of the saves, in call order."""
    for save, error in results:
        if save.done.done():  # The caller cancelled it.
            continue
        if error is None:
            save.done.set_result(None)
        else:
            save.done.set_exception(error)


def _preallocate_wal(database: sqlite3.Connection) -> None:
    """Grow the WAL file to its full size, so that later writes only overwrite it.

    A write that extends a file must also commit the file system's journal, which makes a save three times slower.
    """
    (page_bytes,) = database.execute("PRAGMA page_size").fetchone()
    database.execute(f"PRAGMA wal_autocheckpoint={_WAL_BYTES // page_bytes}")
    database.execute("DROP TABLE IF EXISTS padding")  # left behind if hostd was killed here
    database.execute("CREATE TABLE padding (bytes BLOB)")
    database.execute("INSERT INTO padding VALUES (zeroblob(?))", (_WAL_BYTES,))
    database.execute("DROP TABLE padding")
    database.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
    database.execute("PRAGMA shrink_memory")
