"""Measure the memory and CPU usage of an idle node after `make up`, with no apps.

Memory is the proportional set size (PSS) of all platform processes. CPU usage is their CPU time over one minute, as a
percentage of one core. There is no comparable product, so the results are compared with fixed budgets.
"""

from __future__ import annotations

import json
import os
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from bench.measure import BASELINE_RELEASE, Row, pss_mib, row
from bench.support.interrupts import forward_interrupts, raise_if_interrupted
from vagrant.lab.apps import set_up_user
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox
from vagrant.lab.timeouts import TIMEOUT_MULTIPLIER

SETTLE_S = 30.0
"""A new node unpacks its images in the background, which can take 15 seconds."""
SETTLE_TIMEOUT_S = 300.0 * TIMEOUT_MULTIPLIER
SAMPLE_S = 60.0
ON_DEMAND_MODULES = ("controller.blobstore.daemon", "buildpack.receive.daemon", "rootfs.layers.worker")
"""The programs that a node without apps starts when it has work for them, and that exit afterwards."""
_PROCESS_ENDED_ERRORS = (FileNotFoundError, ProcessLookupError)
_SNAPSHOT_TIMEOUT_S = 10.0
_CLOCK_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class PlatformProcess:
    """A process and the name of the platform component that it belongs to."""

    pid: int
    name: str

    def cpu_s(self) -> float:
        """Return the CPU time used so far by the process and its reaped children."""
        return _read_stat(self.pid).cpu_s

    def pss_mib(self) -> float:
        """Return the PSS of the process, which is 0 if it has ended."""
        try:
            return pss_mib(self.pid)
        except _PROCESS_ENDED_ERRORS:
            return 0.0


@dataclass(frozen=True)
class _ProcessStat:
    """Fields of proc_pid_stat(5). `cpu_s` includes the children that the process has reaped."""

    parent_pid: int
    cpu_s: float


def _read_stat(pid: int) -> _ProcessStat:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return _ProcessStat(int(fields[1]), sum(int(field) for field in fields[11:15]) * _CLOCK_TICK_S)


def read_proc_file(pid: int, name: str) -> str:
    """Return a file in /proc/PID, or an empty string if the process or thread has ended."""
    try:
        return Path(f"/proc/{pid}/{name}").read_text()
    except _PROCESS_ENDED_ERRORS:
        return ""


def descendants(pid: int) -> Iterator[int]:
    """Yield the pids of all descendants of a process. A process that has ended has none."""
    with suppress(*_PROCESS_ENDED_ERRORS):
        for task in Path(f"/proc/{pid}/task").iterdir():
            for child in read_proc_file(pid, f"task/{task.name}/children").split():
                yield int(child)
                yield from descendants(int(child))


def _daemon_pids(lab: Sandbox) -> list[int]:
    return [int((lab.run_dir / f"{name}.pid").read_text()) for name in ("hostd", "spawner")]


def platform_processes(lab: Sandbox) -> list[PlatformProcess]:
    """Return hostd, the spawner and all their descendants."""
    hostd_pid, spawner_pid = _daemon_pids(lab)
    processes = [
        PlatformProcess(hostd_pid, "hostd"),
        *(PlatformProcess(pid, "hostd") for pid in descendants(hostd_pid)),
        PlatformProcess(spawner_pid, "spawner"),
    ]
    jobs = {job["pid"]: job["spec"]["labels"] for job in json.loads(lab.run("hostd", "ps", "--json").out)}
    for child in Path(f"/proc/{spawner_pid}/task/{spawner_pid}/children").read_text().split():
        job = jobs.get(int(child))
        name = "discovery" if job is None else job.get("app_name", "job")
        for pid in (int(child), *descendants(int(child))):
            comm = read_proc_file(pid, "comm").strip()
            processes.append(PlatformProcess(pid, "haproxy" if comm == "haproxy" else name))
    return processes


def interruptible_sleep(duration_s: float) -> None:
    deadline_s = time.monotonic() + duration_s
    while time.monotonic() < deadline_s:
        raise_if_interrupted()
        time.sleep(min(1.0, max(0.0, deadline_s - time.monotonic())))


def _python_module(pid: int) -> str:
    """Return the module that a process runs with `python -m`, or an empty string."""
    return read_proc_file(pid, "cmdline").partition("\0-m\0")[2].partition("\0")[0]


def wait_until_settled(*labs: Sandbox) -> None:
    """Wait until no on-demand program has run on these nodes for `SETTLE_S`.

    One moment without them is not enough, because a new node starts its blob store again soon after it first exits.
    This is only for nodes that have had no push, because gitreceive keeps running for hours after one.

    Raises:
        RuntimeError: The nodes have not settled within `SETTLE_TIMEOUT_S`.
    """
    daemon_pids = [pid for lab in labs for pid in _daemon_pids(lab)]
    started_s = last_busy_s = time.monotonic()
    while time.monotonic() - last_busy_s < SETTLE_S:
        modules = {_python_module(pid) for daemon_pid in daemon_pids for pid in descendants(daemon_pid)}
        if running_modules := sorted(modules.intersection(ON_DEMAND_MODULES)):
            last_busy_s = time.monotonic()
            if last_busy_s - started_s > SETTLE_TIMEOUT_S:
                raise RuntimeError(f"the node has not settled in {SETTLE_TIMEOUT_S:g} s: it runs {running_modules}")
        interruptible_sleep(0.5)


def _snapshot(pids: set[int], include_descendants: bool) -> dict[int, _ProcessStat]:
    """Return the counters of those processes that still exist, by pid.

    If a child is reaped while we read, its time could appear twice or not at all. We then read everything again.
    """

    def existing_pids() -> set[int]:
        found = {pid for pid in pids if read_proc_file(pid, "stat")}
        if include_descendants:
            found |= {descendant for pid in found for descendant in descendants(pid)}
        return found

    deadline_s = time.monotonic() + _SNAPSHOT_TIMEOUT_S
    while True:
        with suppress(*_PROCESS_ENDED_ERRORS):
            stats = {pid: _read_stat(pid) for pid in existing_pids()}
            if stats.keys() == existing_pids():
                return stats
        if time.monotonic() > deadline_s:
            raise RuntimeError("processes start or end too often to read their CPU time")


def _cpu_s_by_owner(stats: dict[int, _ProcessStat], owner_pids: set[int]) -> dict[int, float]:
    """Add the CPU time of each process to the nearest of `owner_pids` among itself and its ancestors."""
    totals_s = dict.fromkeys(owner_pids, 0.0)
    for pid, stat in stats.items():
        owner_pid = pid
        while owner_pid not in owner_pids:
            if owner_pid not in stats:
                raise RuntimeError(f"process {pid} or its parent has ended, and its CPU time cannot be counted")
            owner_pid = stats[owner_pid].parent_pid
        totals_s[owner_pid] += stat.cpu_s
    return totals_s


def measure_cpu_percent(processes: Sequence[PlatformProcess], *, include_descendants: bool = True) -> list[float]:
    """Return the CPU usage of each process over `SAMPLE_S`, as a percentage of one core.

    Processes may start and end meanwhile. When a parent reaps a child, the kernel adds the child's whole CPU time to
    the parent's. So a process that ends is reported as 0, and counts for its nearest surviving ancestor in both
    readings. That cancels the time that it used before the first one. With `include_descendants`, a running process
    that is not in `processes` counts for its nearest ancestor too.

    Raises:
        RuntimeError: A process has ended, and none of its ancestors is measured.
    """
    pids = {process.pid for process in processes}
    before = _snapshot(pids, include_descendants)
    started_s = time.monotonic()
    interruptible_sleep(SAMPLE_S)
    elapsed_s = time.monotonic() - started_s
    after = _snapshot(pids, include_descendants)
    surviving_pids = pids & before.keys() & after.keys()
    if not include_descendants and surviving_pids != pids:
        raise RuntimeError(f"the measured processes {sorted(pids - surviving_pids)} have ended")
    before_s = _cpu_s_by_owner(before, surviving_pids)
    after_s = _cpu_s_by_owner(after, surviving_pids)
    percent_by_pid = {pid: (after_s[pid] - before_s[pid]) / elapsed_s * 100 for pid in surviving_pids}
    return [percent_by_pid.get(process.pid, 0.0) for process in processes]


@contextmanager
def running_platform(checkout: Path = ROOT, suffix: str = "") -> Iterator[Sandbox]:
    """Start a complete node in a sandbox. A second one in the same process needs a `suffix`."""
    with open_sandbox(suffix) as lab, forward_interrupts():
        set_up_user(lab)
        result = lab.try_run("make", "up", cwd=checkout)
        if result.status:
            raise RuntimeError(f"make up failed: {result.text[-4000:]}")
        yield lab


@contextmanager
def current_and_baseline_nodes() -> Iterator[tuple[Sandbox, Sandbox]]:
    """Run a node of this checkout and a node of the last release at the same time."""
    with (
        tempfile.TemporaryDirectory(prefix="hostd-release-") as directory,
        running_platform(export_release(BASELINE_RELEASE, Path(directory)), "b") as baseline,
        running_platform() as current,
    ):
        yield current, baseline


def measure(_: int) -> list[Row]:
    """Print the usage per component, and return the rows `idle_pss` and `idle_cpu`."""
    with running_platform() as lab:
        wait_until_settled(lab)
        processes = platform_processes(lab)
        names = [process.name for process in processes]
        sizes_mib = [process.pss_mib() for process in processes]
        usage = list(zip(names, sizes_mib, measure_cpu_percent(processes), strict=True))
    print(f"{'idle: component':<16} {'processes':>9} {'PSS MiB':>8} {'% core':>7}")
    for name in sorted({name for name, _, _ in usage}):
        samples = [(memory_mib, cpu_percent) for component, memory_mib, cpu_percent in usage if component == name]
        memory_mib, cpu_percent = map(sum, zip(*samples, strict=True))
        print(f"{name:<16} {len(samples):>9} {memory_mib:>8.1f} {cpu_percent:>7.2f}")
    return [
        row("idle_pss", [sum(memory_mib for _, memory_mib, _ in usage)], [300.0], "budget", "MiB"),
        row("idle_cpu", [sum(cpu_percent for _, _, cpu_percent in usage)], [2.0], "budget", "% core"),
    ]
