"""Redirect ports inside a job's network namespace, for programs that listen on a fixed port.

The rules are independent of the host's rules and disappear with the namespace, so they need no cleanup. `nft` runs as a
subprocess, because the daemon never enters another namespace.

Source: nft(8), "NAT statements".
"""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import Mapping
from errno import EIO

from netns.errors import KernelError
from netns.nat import NatConfig, Transport

Redirects = Mapping[tuple[Transport, int], int]
"""Maps a protocol and published port to the port that the program listens on."""

TIMEOUT_S = 30.0
# NAT enables connection tracking in the namespace. No cgroup is charged for that memory, so limit the flows.
_BASE_RULESET = """
add table ip job
add chain ip job redirects {{ type nat hook prerouting priority dstnat; }}
add chain ip job untracked {{ type filter hook output priority raw; }}
add chain ip job flows {{ type filter hook output priority filter; }}
add rule ip job untracked oifname "lo" notrack
add rule ip job flows ct state new ct count over {flows_max} drop
"""


async def redirect(netns_fd: int, redirects: Redirects) -> None:
    """Install the redirects in a new namespace. The caller keeps ownership of `netns_fd`.

    Raises:
        KernelError: `nft` failed.
        TimeoutError: `nft` did not finish within `TIMEOUT_S`.
    """
    rules = _BASE_RULESET.format(flows_max=NatConfig.flows_max)
    for (protocol, published_port), target_port in redirects.items():
        rules += f"add rule ip job redirects {protocol} dport {published_port} redirect to :{target_port}\n"
    command = ("nsenter", f"--net=/proc/self/fd/{netns_fd}", "nft", rules)
    process = await asyncio.create_subprocess_exec(*command, stderr=subprocess.PIPE, pass_fds=[netns_fd])
    async with asyncio.timeout(TIMEOUT_S):
        _, stderr = await process.communicate()
    if process.returncode:
        raise KernelError(EIO, "nft", stderr.decode("utf-8", "replace").strip())
