"""Ship the logs of this node's jobs to one drain.

The log files are the only queue. A shipper holds one read and one batch in memory, and never blocks a writer. If the
receiver is so slow that a log rotates or is removed first, the missed bytes are counted as dropped. A position is saved
only after its lines were sent, so a crash repeats lines instead of losing them.
"""

from __future__ import annotations

import asyncio
import logging
import os
import ssl
import time
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from discovery.clock import monotonic_s
from discovery.kit.files import write_private
from hostd.host.drains.destinations import DrainDialer
from hostd.host.drains.senders import BatchRejected, HttpSender, SyslogSender
from hostd.jobs.context import HostContext
from hostd.logs.reader import LogReader, end_of_log
from hostd.logs.segments import segments
from hostd.types.logs import LogDrain, LogDrainProgress

_log = logging.getLogger(__name__)

_BATCH_LINES_MAX, _BATCH_MAX_BYTES = 1000, 256 * 1024
_BATCH_DELAY_S = 0.25
_PAUSE_PER_CPU_S = 3.0
"""Seconds to pause for each second of reading and encoding, which limits all drains to a quarter of hostd's time."""
_RETRY_DELAY_MIN_S, _RETRY_DELAY_MAX_S = 0.5, 30.0
_SAVE_INTERVAL_S = 5.0
_STALL_TIMEOUT_S = 5.0


class _DrainCheckpoint(msgspec.Struct):
    """`positions` has, by job ID, the log position up to which everything was sent or counted as dropped."""

    positions: dict[str, int] = {}
    sent_line_count: int = 0
    dropped_bytes: int = 0


@dataclass
class _DrainBatch:
    """Encoded lines, the positions after them, and the size of the gaps before them."""

    messages: list[bytes] = field(default_factory=list)
    size_bytes: int = 0
    positions: dict[str, int] = field(default_factory=dict)
    dropped_bytes: int = 0


class DrainShipper:
    """Follows the logs for one drain. All shippers of a node share `cpu_lock`."""

    def __init__(self, drain: LogDrain, context: HostContext, checkpoint_file: Path, cpu_lock: asyncio.Lock) -> None:
        self._drain = drain
        self._context = context
        self._records, self._logs = context.records, context.logs
        self._checkpoint_file = checkpoint_file
        self._cpu_lock = cpu_lock
        dialer = DrainDialer(context.config, lambda: context.cluster.nodes.values() if context.cluster else ())
        sender_class = HttpSender if drain.url.startswith("http") else SyslogSender
        self._sender = sender_class(drain, dialer, context.config.host_id)
        self._ends = {
            record.job.spec.id: end_of_log(self._logs.directory(record.job.spec.id))
            for record in self._records
            if (app_id := record.job.spec.labels.get("app")) and drain.app_id in ("", app_id)
        }
        try:
            self._checkpoint = msgspec.json.decode(checkpoint_file.read_bytes(), type=_DrainCheckpoint)
        except (OSError, ValueError, msgspec.MsgspecError):
            self._checkpoint = _DrainCheckpoint(dict(self._ends))  # A new drain gets no earlier lines.
        self._unread_job_ids = {job_id for job_id, end in self._ends.items() if end > self._position(job_id)}
        self._has_output = asyncio.Event()
        self._readers: dict[str, LogReader] = {}
        self._batch = _DrainBatch()
        self._error = ""
        self._has_connected = False
        self._sending_since_s: float | None = None

    def notify(self, job_id: str, end: int) -> None:
        """Note that the log of one of the drain's jobs has grown to position `end`."""
        self._ends[job_id] = end
        self._unread_job_ids.add(job_id)
        self._has_output.set()

    def progress(self) -> LogDrainProgress:
        """Report the counts, including the output that has rotated away while the shipper was waiting."""
        pending_bytes, dropped_bytes = 0, self._checkpoint.dropped_bytes
        for job_id, end in self._ends.items():
            if end > (position := self._position(job_id)):
                start = max(position, min(segments(self._logs.directory(job_id)), default=end))
                dropped_bytes += start - position
                pending_bytes += end - start
        is_stalled = self._sending_since_s is not None and monotonic_s() - self._sending_since_s > _STALL_TIMEOUT_S
        return LogDrainProgress(
            has_connected=self._has_connected,
            error=self._error or ("the receiver is not accepting data" if is_stalled else ""),
            sent_line_count=self._checkpoint.sent_line_count,
            pending_bytes=pending_bytes,
            dropped_bytes=dropped_bytes,
        )

    async def run(self) -> None:
        """Ship until cancelled."""
        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(self._save_periodically())
                await self._flush()  # An empty batch only connects, which reveals a wrong address at once.
                while True:
                    await self._ship_unread()
                    await self._has_output.wait()
                    await asyncio.sleep(_BATCH_DELAY_S)
                    self._has_output.clear()
        finally:
            self._sender.close()
            for job_id in list(self._readers):
                self._close_reader(job_id)
            self._save(msgspec.json.encode(self._checkpoint))

    def _position(self, job_id: str) -> int:
        return self._checkpoint.positions.get(job_id, 0)

    async def _ship_unread(self) -> None:
        """Give each job one read in turn, so that a noisy job does not starve the others."""
        while self._unread_job_ids:
            job_ids, self._unread_job_ids = self._unread_job_ids, set()
            for job_id in job_ids:
                if job_id in self._records:
                    await self._ship_one_read(job_id)
            if self._batch.messages:
                await self._flush()
            else:  # Lines that were withheld must not count as pending.
                self._checkpoint.positions |= self._batch.positions
                self._batch.positions.clear()

    async def _ship_one_read(self, job_id: str) -> None:
        labels, withheld_prefixes = self._records.get(job_id).job.spec.labels, tuple[str, ...]()
        if not self._drain.app_id:
            isolation = self._context.network.isolation
            if isolation.is_withheld_from_drains(labels):
                self._close_reader(job_id)
                self._checkpoint.positions[job_id] = self._ends[job_id]
                return
            withheld_prefixes = isolation.withheld_access_logs() if labels.get("app_name") == "router" else ()
        if (reader := self._readers.get(job_id)) is None:
            reader = self._readers[job_id] = self._logs.reader(job_id, labels, from_position=self._position(job_id))
        lines, is_full = reader.read_lazily(), True
        while is_full:
            batch, is_full = self._batch, False
            async with self._cpu_lock:
                started_s, dropped_bytes = time.thread_time(), reader.dropped_bytes
                for line in lines:
                    if not line.text.startswith(withheld_prefixes):
                        batch.messages.append(self._sender.encode(line))
                        batch.size_bytes += len(batch.messages[-1])
                    batch.positions[job_id] = line.sequence
                    self._unread_job_ids.add(job_id)  # Only an empty read shows the end of the log.
                    if is_full := len(batch.messages) >= _BATCH_LINES_MAX or batch.size_bytes >= _BATCH_MAX_BYTES:
                        break
                batch.dropped_bytes += reader.dropped_bytes - dropped_bytes
                await asyncio.sleep((time.thread_time() - started_s) * _PAUSE_PER_CPU_S)
            if is_full:
                await self._flush()

    async def _flush(self) -> None:
        """Send the batch, retrying until the receiver accepts or rejects it."""
        batch, checkpoint, delay_s = self._batch, self._checkpoint, _RETRY_DELAY_MIN_S
        self._sending_since_s = monotonic_s()
        while True:
            try:
                await (self._sender.send(batch.messages) if batch.messages else self._sender.connect())
            except BatchRejected as error:
                self._error = str(error)
                checkpoint.dropped_bytes += sum(end - self._position(id) for id, end in batch.positions.items())
                break
            except OSError as error:
                self._sender.close()
                self._error = _describe(error)
                await asyncio.sleep(delay_s)
                delay_s = min(delay_s * 2, _RETRY_DELAY_MAX_S)
            else:
                self._error, self._has_connected = "", True
                checkpoint.sent_line_count += len(batch.messages)
                checkpoint.dropped_bytes += batch.dropped_bytes
                break
        checkpoint.positions |= batch.positions
        self._batch, self._sending_since_s = _DrainBatch(), None

    async def _save_periodically(self) -> None:
        saved = b""
        while True:
            for job_id in [id for id in {*self._ends, *self._checkpoint.positions} if id not in self._records]:
                unsent_bytes = self._ends.pop(job_id, 0) - self._checkpoint.positions.pop(job_id, 0)
                self._checkpoint.dropped_bytes += max(0, unsent_bytes)
                self._unread_job_ids.discard(job_id)
                self._close_reader(job_id)
            if (current := msgspec.json.encode(self._checkpoint)) != saved:
                await asyncio.to_thread(self._save, saved := current)
            await asyncio.sleep(_SAVE_INTERVAL_S)

    def _save(self, checkpoint: bytes) -> None:
        try:
            self._checkpoint_file.parent.mkdir(mode=0o700, exist_ok=True)
            write_private(self._checkpoint_file, checkpoint.decode(), sync=True)
        except OSError as error:
            _log.warning("failed to save the positions of log drain %s: %s", self._drain.id, error)

    def _close_reader(self, job_id: str) -> None:
        with suppress(KeyError):
            self._readers.pop(job_id).close()


def _describe(error: OSError) -> str:
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the receiver's certificate is not trusted: {error.verify_message}"
    if isinstance(error, ssl.SSLError):
        return f"TLS failed: {error.reason}"
    if isinstance(error, TimeoutError):
        return "the receiver did not respond in time"
    if error.errno and error.errno > 0:
        return os.strerror(error.errno)
    return error.strerror or str(error) or "the receiver closed the connection"
