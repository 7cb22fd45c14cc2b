"""Run test files from one queue, longest first, with as many pytest processes as keep the cores busy.

A *batch* is the files that one pytest process runs. Some batches need a whole core, while a cluster that waits for a
lease to expire needs almost none. A fixed number of processes would therefore either waste the cores or overload them.
Like `make --load-average`, the queue starts another batch whenever the machine has had idle time.
"""

from __future__ import annotations

import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from tests.lab.temporary import remove_abandoned_labs
from tests.support.results import FileResult, read_results
from tests.tiers.parts import SuitePart

CORE_COUNT = len(os.sched_getaffinity(0))
RUNNING_MIN = CORE_COUNT + 1
"""This many batches run whatever the load is, so that other work on the machine cannot stop the queue."""
RUNNING_MAX = min(3 * CORE_COUNT, 12)
"""Waiting clusters can all become busy at once. With more than three for each core, they would then miss deadlines."""
IDLE_SHARE_MIN = 0.15
LOAD_WINDOW_S = 5.0
"""The load is measured over this time. It begins anew with each start, so that it includes the newest batch."""
POLL_INTERVAL_S = 0.2
CLEANUP_TIMEOUT_S = 120.0
"""How long a process may take to remove its labs after it was interrupted."""


@dataclass(frozen=True)
class FileBatch:
    """Files of one part, and the time that they are expected to take."""

    part: SuitePart
    paths: tuple[str, ...]
    expected_s: float

    @property
    def name(self) -> str:
        """Return a name that is unique within a run, and can be used as a file name."""
        first_file = self.paths[0].removeprefix("tests/").removesuffix(".py")
        return f"{self.part.name}-{first_file.replace('/', '.')}"


@dataclass(frozen=True)
class BatchOutcome:
    """`results` has only the files whose tests have all ended. `failure` is empty if the whole batch has passed."""

    batch: FileBatch
    results: list[FileResult]
    duration_s: float
    failure: str
    log_file: Path


def split_into_batches(part: SuitePart, paths: Sequence[str], durations_s: Mapping[str, float]) -> list[FileBatch]:
    """Group a part's files, so that a long file has its own process and short ones share the cost of starting one.

    A file without a recorded duration is expected to take as long as the part's average file.
    """
    average_s = statistics.fmean(durations_s.values()) if durations_s else part.batch_s
    expected_s = {path: durations_s.get(path, average_s) for path in paths}
    batches = []
    batch_paths: list[str] = []
    batch_s = 0.0
    for path in sorted(paths, key=lambda path: -expected_s[path]):
        batch_paths.append(path)
        batch_s += expected_s[path]
        if batch_s >= part.batch_s:
            batches.append(FileBatch(part, tuple(batch_paths), batch_s))
            batch_paths = []
            batch_s = 0.0
    if batch_paths:
        batches.append(FileBatch(part, tuple(batch_paths), batch_s))
    return batches


def in_start_order(batches: Sequence[FileBatch]) -> list[FileBatch]:
    """Put the longest batches first, so that all end at about the same time.

    Batches that run alone come before those. Later, they would have to wait for the longest one to end.
    """
    return sorted(batches, key=lambda batch: (not batch.part.runs_alone, -batch.expected_s))


def can_start(batch: FileBatch, running: Sequence[FileBatch], idle_share: float) -> bool:
    """Return whether `batch` may start now. `idle_share` is the recent idle time of all cores, from 0 to 1."""
    if not running:
        return True
    if any(other.part.runs_alone for other in (batch, *running)):
        return False
    return len(running) < RUNNING_MIN or (len(running) < RUNNING_MAX and idle_share >= IDLE_SHARE_MIN)


class IdleMeter:
    """Measure the idle time of the cores over the last `LOAD_WINDOW_S`, from /proc/stat (proc_stat(5))."""

    def __init__(self) -> None:
        self._readings: deque[tuple[int, int]] = deque(maxlen=round(LOAD_WINDOW_S / POLL_INTERVAL_S))

    def reset(self) -> None:
        self._readings.clear()

    def poll(self) -> float:
        """Take a reading, and return the idle share. It is 0 until the readings cover a whole window."""
        ticks = [int(field) for field in Path("/proc/stat").read_text().split()[1:9]]
        idle_ticks = ticks[3]
        total_ticks = sum(ticks)
        self._readings.append((idle_ticks, total_ticks))
        if len(self._readings) != self._readings.maxlen:
            return 0.0
        first_idle_ticks, first_total_ticks = self._readings[0]
        return (idle_ticks - first_idle_ticks) / max(1, total_ticks - first_total_ticks)


class BatchProcess:
    """A running batch. It writes its output to a file in `log_dir`."""

    def __init__(self, batch: FileBatch, command: Sequence[str], root: Path, log_dir: Path) -> None:
        self.batch = batch
        self._log_file = log_dir / f"{batch.name}.log"
        self._temp_dir = Path(tempfile.mkdtemp(prefix="pytest-batch-"))
        self._results_file = self._temp_dir / "results.jsonl"
        self._started_s = time.monotonic()
        self._progress_s = self._started_s
        self._log_size_bytes = 0
        self._interrupted_s: float | None = None
        self._interruption_reason = ""
        options = [f"--results-file={self._results_file}", f"--basetemp={self._temp_dir}/tmp"]
        interrupt_if_orphaned = ("setpriv", "--pdeathsig", "INT")  # The runner may be killed, or may crash.
        with self._log_file.open("w") as log:
            # The kernel shares CPU time equally between sessions (sched(7), "The autogroup feature"). In one session,
            # all batches together would get no more than one daemon that a test has started.
            self._process = subprocess.Popen(
                [*interrupt_if_orphaned, *command, *options, *batch.paths],
                cwd=root,
                env=os.environ | {"COVERAGE_FILE": str(log_dir / f"{batch.name}.coverage")},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def interrupt(self, reason: str) -> None:
        """Do what Ctrl+C does in a terminal, which lets pytest run the teardowns. Repeated calls have no effect."""
        if self._interrupted_s is None:
            self._interrupted_s = time.monotonic()
            self._interruption_reason = reason
            self._send(signal.SIGINT)

    def _send(self, signum: int) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signum)

    def poll(self) -> BatchOutcome | None:
        """Return the outcome once the process has ended. Until then, stop it if it makes no progress."""
        if self._process.poll() is not None:
            return self._finish()
        now_s = time.monotonic()
        log_size_bytes = self._log_file.stat().st_size  # pytest writes the name of each test when it starts it.
        if log_size_bytes != self._log_size_bytes:
            self._log_size_bytes = log_size_bytes
            self._progress_s = now_s
        if now_s - self._progress_s > self.batch.part.stall_timeout_s:
            self.interrupt(f"it made no progress for {self.batch.part.stall_timeout_s} s")
        if self._interrupted_s is not None and now_s - self._interrupted_s > CLEANUP_TIMEOUT_S:
            self._send(signal.SIGKILL)
        return None

    def _finish(self) -> BatchOutcome:
        duration_s = time.monotonic() - self._started_s
        results = read_results(self._results_file)
        has_failed_test = not all(result.has_passed for result in results)
        failure = self._interruption_reason
        if has_failed_test:  # Its files, such as the logs of its nodes, help to find the cause.
            failure = f"a test failed, whose files remain in {self._temp_dir}"
        if not failure and self._process.returncode != 0:
            failure = f"pytest exited with {self._process.returncode}"
        if not failure and len(results) < len(self.batch.paths):
            failure = "pytest ended before it had run every file"
        if os.geteuid() == 0:
            remove_abandoned_labs()  # A process that crashes has no time for that.
        if not has_failed_test:
            subprocess.run(["rm", "-rf", "--one-file-system", self._temp_dir], check=False)
        return BatchOutcome(self.batch, results, duration_s, failure, self._log_file)


def run_batches(
    batches: Sequence[FileBatch], start: Callable[[FileBatch], BatchProcess], is_interrupted: Callable[[], bool]
) -> Iterator[BatchOutcome]:
    """Run the batches, and yield the outcome of each as it ends. A failure does not stop the others.

    Once `is_interrupted` returns true, the running batches are interrupted and no others start.
    """
    pending = deque(in_start_order(batches))
    running: list[BatchProcess] = []
    idle_meter = IdleMeter()
    while pending or running:
        if is_interrupted():
            pending.clear()
            for process in running:
                process.interrupt("it was interrupted")
        if pending and can_start(pending[0], [process.batch for process in running], idle_meter.poll()):
            running.append(start(pending.popleft()))
            idle_meter.reset()
            continue
        time.sleep(POLL_INTERVAL_S)
        for process in list(running):
            if outcome := process.poll():
                running.remove(process)
                yield outcome
