"""Size a build's tools for the memory that its node has granted, which can be far less than the node has."""

from __future__ import annotations

import math
import os
import random
from collections.abc import Mapping
from typing import NamedTuple

_MIB = 1024**2
_BYTES_PER_WORKER = 384 * _MIB
_REQUESTED_MIN_BYTES = 2048 * _MIB
"""The lowest default of `controller.state.jobs.builds`."""


class BuildMemory(NamedTuple):
    """The limits of this job. `memory_bytes` is 0 if they are unknown."""

    memory_bytes: int = 0
    swap_bytes: int = 0

    @classmethod
    def read(cls, environment: Mapping[str, str]) -> BuildMemory:
        return cls(int(environment.get("MEMORY_LIMIT_BYTES", "0")), int(environment.get("SWAP_LIMIT_BYTES", "0")))

    @property
    def heap_bytes(self) -> int:
        """The size for a garbage-collected heap. Swap counts half, because collecting in swap is slow."""
        return (self.memory_bytes + self.swap_bytes // 2) * 3 // 4

    @property
    def worker_count(self) -> int:
        cpu_count = len(os.sched_getaffinity(0))
        return max(1, min(cpu_count, self.memory_bytes // _BYTES_PER_WORKER)) if self.memory_bytes else cpu_count

    def limit_cpus(self) -> None:
        """Keep this process and its children to one CPU per worker. Most tools size their pools by that set."""
        os.sched_setaffinity(0, random.sample(sorted(os.sched_getaffinity(0)), self.worker_count))

    def worker_variables(self) -> dict[str, str]:
        """Return the settings for tools that count all CPUs of the host. Next.js starts one worker fewer."""
        return {"CIRCLE_NODE_TOTAL": str(self.worker_count + 1)} if self.worker_count < (os.cpu_count() or 1) else {}

    def describe_exhaustion(self) -> str:
        """Return the explanation of a build that ran out of memory, with the commands that help."""
        swap_text = f" and {self.swap_bytes // _MIB} MiB of swap" if self.swap_bytes else ""
        lines = [f"The build ran out of memory. It had {self.memory_bytes // _MIB} MiB{swap_text}."]
        if not self.swap_bytes:
            lines.append("If the node could spare no more, give builds swap as root on that node: hostd swap enable")
        total_bytes = self.memory_bytes + self.swap_bytes
        if total_bytes >= _REQUESTED_MIN_BYTES - _MIB:
            lines.append(
                f"If the node has more: flynn limit set build memory={math.ceil(1.5 * total_bytes / 1024**3)}G"
            )
        else:
            lines.append("If `flynn limit` shows a limit for builds, remove it: flynn limit set build memory=auto")
        return "\n".join(lines)
