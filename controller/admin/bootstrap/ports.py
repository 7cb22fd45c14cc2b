"""Check that the router's ports are free before the bootstrap starts anything.

A port held by this node's own router is accepted, because the bootstrap also runs on a live cluster.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from controller.model.errors import HostPortTaken

_SS_PROCESS = re.compile(r'"([^"]+)",pid=(\d+)')  # the first process in a line of ss(8) output


@dataclass(frozen=True)
class PortOwner:
    """The process that listens on a port. `pid` is 0 if it could not be identified."""

    port: int
    pid: int = 0
    name: str = ""
    cgroups: str = ""

    def is_router(self, cgroup_parent: str) -> bool:
        """Return whether the process runs in a router job of this node."""
        return f"/{cgroup_parent}/router-" in self.cgroups

    def __str__(self) -> str:
        return f"{self.name} (pid {self.pid})" if self.pid else "another process"


def find_owner(port: int) -> PortOwner | None:
    """Return the process that listens on a TCP port in this network namespace, or `None` if the port is free."""
    command = ["ss", "-Hltnp", f"sport = :{port}"]
    line = subprocess.run(command, check=True, capture_output=True, text=True).stdout
    if (match := _SS_PROCESS.search(line)) is None:
        return PortOwner(port) if line else None
    name, pid = match.groups()
    try:
        return PortOwner(port, int(pid), name, Path(f"/proc/{pid}/cgroup").read_text())
    except OSError:
        return PortOwner(port)


def check_ports_free(ports: Sequence[int], environment: Mapping[str, str]) -> None:
    """Raise `HostPortTaken` if another program holds one of the ports."""
    cgroup_parent = environment.get("HOSTD_CGROUP_PARENT", "hostd")
    for port in ports:
        owner = find_owner(port)
        if owner is not None and not owner.is_router(cgroup_parent):
            raise HostPortTaken(
                f"port {port} is in use by {owner}",
                hint="the router needs this port; stop that process or move it to another port",
                port=port,
                pid=owner.pid,
            )
