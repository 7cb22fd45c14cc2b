"""Finds out who listens on the ports that the router needs, before anything is started.

A port that a router job of ours holds is fine: bootstrap may run again at any time.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from controller.errors import HostPortTaken

_SS_PROCESS = re.compile(r'"([^"]+)",pid=(\d+)')  # as ss(8) shows a socket's first process


@dataclass(frozen=True)
class PortOwner:
    """A listening process as far as the kernel tells; `pid` 0 when it does not."""

    port: int
    pid: int = 0
    name: str = ""
    cgroups: str = ""

    def is_router(self, cgroup_parent: str) -> bool:
        """Return whether it runs inside a router job of this node."""
        return f"/{cgroup_parent}/router-" in self.cgroups

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid})" if self.pid else "another process"


def find_owner(port: int) -> PortOwner | None:
    """Return who listens on a TCP port of this network namespace, `None` if nobody does."""
    command = ["ss", "-Hltnp", f"sport = :{port}"]
    line = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    if (match := _SS_PROCESS.search(line)) is None:
        return PortOwner(port) if line else None
    name, pid = match.groups()
    try:
        return PortOwner(port, int(pid), name, Path(f"/proc/{pid}/cgroup").read_text())
    except OSError:
        return PortOwner(port)


def check(ports: Sequence[int], environment: Mapping[str, str]) -> None:
    """Raise `HostPortTaken` if another program holds one of the ports."""
    parent = environment.get("HOSTD_CGROUP_PARENT", "hostd")
    for port in ports:
        owner = find_owner(port)
        if owner is not None and not owner.is_router(parent):
            raise HostPortTaken(
                f"port {port} is taken by {owner}",
                hint="the router needs it: stop that process, or move it to another port",
                port=port,
                pid=owner.pid,
            )
