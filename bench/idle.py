"""What the whole platform uses when nothing happens: memory and CPU time of every process after `make up`, no app.

Memory is PSS (a page that n processes share counts 1/n for each); CPU is the time that the processes spent within a
minute, as a share of one core. There is no peer that does the same, so the peer is the limit that was set.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from bench.measure import Row, pss_mib, row
from bench.stopping import check_stop, commands_end_too
from vagrant.lab.apps import set_up_user
from vagrant.lab.sandbox import Sandbox, make_sandbox

SETTLE_S = 30.0
"""A new node unpacks its images ahead, for as long as fifteen seconds on a slow day."""
WATCH_S = 60.0
_TICK_S = 1 / os.sysconf("SC_CLK_TCK")


@dataclass(frozen=True)
class Process:
    """One process of the platform; `name` is the part of the platform that it belongs to."""

    pid: int
    name: str

    def cpu_s(self) -> float:
        """Return what it and its ended children used so far."""
        fields = Path(f"/proc/{self.pid}/stat").read_text().rpartition(")")[2].split()
        return sum(int(field) for field in fields[11:15]) * _TICK_S


def below(pid: int) -> Iterator[int]:
    """Yield the children of a process, and theirs."""
    for task in Path(f"/proc/{pid}/task").iterdir():
        for child in (task / "children").read_text().split():
            yield int(child)
            yield from below(int(child))


def processes(lab: Sandbox) -> list[Process]:
    """Find them: hostd, the spawner, and everything that the spawner started."""
    hostd, spawner = (int((lab.run_dir / f"{name}.pid").read_text()) for name in ("hostd", "spawner"))
    found = [Process(hostd, "hostd"), *(Process(pid, "hostd") for pid in below(hostd)), Process(spawner, "spawner")]
    jobs = {job["pid"]: job["spec"]["labels"] for job in json.loads(lab.run("hostd", "ps", "--json").out)}
    for child in Path(f"/proc/{spawner}/task/{spawner}/children").read_text().split():
        job = jobs.get(int(child))
        name = "discovery" if job is None else job.get("app_name", "job")
        for pid in (int(child), *below(int(child))):
            comm = Path(f"/proc/{pid}/comm").read_text().strip()
            found.append(Process(pid, "haproxy" if comm == "haproxy" else name))
    return found


def wait(seconds: float) -> None:
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        check_stop()
        time.sleep(min(1.0, max(0.0, end - time.monotonic())))


def cpu_percent(found: Sequence[Process]) -> list[float]:
    """Return how much of a core each process uses, over a minute."""
    before_s, begin = [each.cpu_s() for each in found], time.monotonic()
    wait(WATCH_S)
    took_s = time.monotonic() - begin
    return [(each.cpu_s() - used_s) / took_s * 100 for each, used_s in zip(found, before_s, strict=True)]


@contextmanager
def platform() -> Iterator[Sandbox]:
    """Bring up a whole node."""
    with make_sandbox() as lab, commands_end_too():
        set_up_user(lab)
        up = lab.make("up")
        if up.status:
            raise RuntimeError(f"make up: {up.text[-4000:]}")
        yield lab


def measure(_: int) -> list[Row]:
    """Return the rows `idle_pss` and `idle_cpu`; print the table by part."""
    with platform() as lab:
        wait(SETTLE_S)
        found = processes(lab)
        used = [(each.name, pss_mib(each.pid), cpu) for each, cpu in zip(found, cpu_percent(found), strict=True)]
        if {each.pid for each in processes(lab)} != {each.pid for each in found}:
            print("idle: some process ended or began meanwhile: the platform was not idle", file=sys.stderr)
    print(f"{'idle: part':<16} {'processes':>9} {'PSS MiB':>8} {'% core':>7}")
    for name in sorted({name for name, _, _ in used}):
        parts = [(pss, cpu) for part, pss, cpu in used if part == name]
        pss, cpu = map(sum, zip(*parts, strict=True))
        print(f"{name:<16} {len(parts):>9} {pss:>8.1f} {cpu:>7.2f}")
    return [
        row("idle_pss", [sum(pss for _, pss, _ in used)], [300.0], "the limit", "MiB"),
        row("idle_cpu", [sum(cpu for _, _, cpu in used)], [2.0], "the limit", "% core"),
    ]
