"""Sample the memory and file descriptors of the daemons on lab machines, and compare two periods."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass

import psutil

from controller.model.programs import PROGRAMS
from vagrant.lab.machine import Machine

GROWTH_MAX = 0.05
WAL_RECEIVER = "postgres walreceiver"
WAL_RECEIVER_BYTES = 19 * 2**20
"""A standby's receiver keeps the memory of its largest burst. Here, that is at most one WAL segment of 16 MiB."""
WAL_REPLAY = "postgres startup"
WAL_REPLAY_DESCRIPTORS = 23
"""A standby keeps the files that it has replayed open, and closes them in batches. It held 6 to 23 in a first hour."""


@dataclass(frozen=True, order=True)
class LabProcess:
    node: str
    name: str
    pid: int


@dataclass(frozen=True)
class ProcessFootprint:
    """`memory_bytes` is resident anonymous memory. Pages of files come and go with the page cache."""

    memory_bytes: int
    descriptor_count: int

    def has_outgrown(self, earlier: ProcessFootprint, process: LabProcess) -> bool:
        factor = 1 + GROWTH_MAX
        expected_bytes = max(earlier.memory_bytes, WAL_RECEIVER_BYTES if process.name == WAL_RECEIVER else 0)
        has_more_memory = self.memory_bytes > expected_bytes * factor
        expected_count = max(earlier.descriptor_count, WAL_REPLAY_DESCRIPTORS if process.name == WAL_REPLAY else 0)
        return has_more_memory or self.descriptor_count > expected_count * factor


Footprints = Mapping[LabProcess, ProcessFootprint]


def _program_name(name: str, args: Sequence[str]) -> str:
    """Return the module of a Python daemon, or else the name of the executable."""
    if name == "postgres" and "walreceiver" in " ".join(args):
        return WAL_RECEIVER
    if name == "postgres" and "startup" in " ".join(args):
        return WAL_REPLAY
    if not name.startswith("python"):
        return name
    if "-m" in args:
        module, *arguments = args[args.index("-m") + 1 :]
        return PROGRAMS[arguments[0]][0] if module == "controller.start" else module
    return "spawner" if "--zygote" in args else name


def sample_footprints(machines: Sequence[Machine]) -> Footprints:
    """Return the footprint of every process of these machines, including those in jobs."""
    footprints = {}
    for machine in machines:
        for process in psutil.Process(machine.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                memory = process.memory_info()
                footprint = ProcessFootprint(memory.rss - memory.shared, process.num_fds())
                name = _program_name(process.name(), process.cmdline())
                footprints[LabProcess(machine.name, name, process.pid)] = footprint
    return footprints


def typical_footprints(samples: Sequence[Footprints]) -> Footprints:
    """Return the footprint over a period, for each process that ran throughout it.

    Both are minima. Periodic tasks hold descriptors while they run and memory until the next garbage collection,
    whereas a leak raises the minimum.
    """
    return {
        process: ProcessFootprint(
            min(sample[process].memory_bytes for sample in samples),
            min(sample[process].descriptor_count for sample in samples),
        )
        for process in samples[0]
        if all(process in sample for sample in samples)
    }


def describe_growth(process: LabProcess, before: ProcessFootprint, after: ProcessFootprint) -> str:
    memory = f"{before.memory_bytes / 2**20:6.1f} -> {after.memory_bytes / 2**20:6.1f} MiB"
    change = after.memory_bytes / max(before.memory_bytes, 1) - 1
    descriptors = f"{before.descriptor_count:3} -> {after.descriptor_count:3} descriptors"
    return f"{process.node} {process.name:<32} {memory} ({change:+6.1%}) {descriptors}"
