"""Measure the memory and CPU usage of an idle node after `make up`, with no apps.

Memory is the proportional set size (PSS) of all platform processes. CPU usage is their CPU time over one minute, as a
percentage of one core. There is no comparable product, so the results are compared with fixed budgets.
"""

from __future__ import annotations

import json
import os
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.measure import BASELINE_RELEASE, Row, pss_mib, row
from bench.support.interrupts import forward_interrupts, raise_if_interrupted
from vagrant.lab.apps import set_up_user
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT, Sandbox, open_sandbox

SETTLE_S = 30.0
"""A new node unpacks its images in the background, which can take 15 seconds."""
SAMPLE_S = 60.0
_CLOCK_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class PlatformProcess:
    """A process and the name of the platform component that it belongs to."""

    pid: int
    name: str

    def cpu_s(self) -> float:
        """Return the CPU time used so far by the process and its reaped children."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(int(field) for field in fields[11:15]) * _CLOCK_TICK_S


def descendants(pid: int) -> Iterator[int]:
    """Yield the pids of all descendants of a process."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in (task / "children").read_text().split():
            yield int(child)
            yield from descendants(int(child))


def platform_processes(lab: Sandbox) -> list[PlatformProcess]:
    """Return hostd, the spawner and all their descendants."""
    hostd_pid, spawner_pid = (int((lab.run_dir / f"{name}.pid").read_text()) for name in ("hostd", "spawner"))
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
            comm = Path(f"/proc/{pid}/comm").read_text().strip()
            processes.append(PlatformProcess(pid, "haproxy" if comm == "haproxy" else name))
    return processes


def interruptible_sleep(duration_s: float) -> None:
    deadline_s = time.monotonic() + duration_s
    while time.monotonic() < deadline_s:
        raise_if_interrupted()
        time.sleep(min(1.0, max(0.0, deadline_s - time.monotonic())))


def measure_cpu_percent(processes: Sequence[PlatformProcess]) -> list[float]:
    """Return the CPU usage of each process over `SAMPLE_S`, as a percentage of one core."""
    before_s, started_s = [process.cpu_s() for process in processes], time.monotonic()
    interruptible_sleep(SAMPLE_S)
    elapsed_s = time.monotonic() - started_s
    return [(process.cpu_s() - used_s) / elapsed_s * 100 for process, used_s in zip(processes, before_s, strict=True)]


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
        interruptible_sleep(SETTLE_S)
        processes = platform_processes(lab)
        usage = [
            (process.name, pss_mib(process.pid), cpu_percent)
            for process, cpu_percent in zip(processes, measure_cpu_percent(processes), strict=True)
        ]
        if {process.pid for process in platform_processes(lab)} != {process.pid for process in processes}:
            print("idle: a platform process started or exited during the measurement", file=sys.stderr)
    print(f"{'idle: component':<16} {'processes':>9} {'PSS MiB':>8} {'% core':>7}")
    for name in sorted({name for name, _, _ in usage}):
        samples = [(memory_mib, cpu_percent) for component, memory_mib, cpu_percent in usage if component == name]
        memory_mib, cpu_percent = map(sum, zip(*samples, strict=True))
        print(f"{name:<16} {len(samples):>9} {memory_mib:>8.1f} {cpu_percent:>7.2f}")
    return [
        row("idle_pss", [sum(memory_mib for _, memory_mib, _ in usage)], [300.0], "budget", "MiB"),
        row("idle_cpu", [sum(cpu_percent for _, _, cpu_percent in usage)], [2.0], "budget", "% core"),
    ]
