"""Redirects ports inside a job's own network namespace, for programs that listen on a number of their own choice.

The host's rules know nothing of it, and it ends with the namespace, so there is nothing to undo. `nft` runs as a
program, because a daemon never enters a namespace itself. Called by `hostd.runtime.network.manager`.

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
"""By protocol and published number: where the program listens."""

TIMEOUT_S = 30.0
# NAT makes the kernel track this namespace's flows, in memory that is charged to nobody: so they are limited here, too.
_RULES = """
add table ip job
add chain ip job redirects {{ type nat hook prerouting priority dstnat; }}
add chain ip job untracked {{ type filter hook output priority raw; }}
add chain ip job flows {{ type filter hook output priority filter; }}
add rule ip job untracked oifname "lo" notrack
add rule ip job flows ct state new ct count over {flows_max} drop
"""


async def redirect(netns_fd: int, redirects: Redirects) -> None:
    """Set the redirects of a new namespace; the caller keeps its fd. Raises `KernelError`, `TimeoutError`."""
    rules = _RULES.format(flows_max=NatConfig.flows_max)
    for (protocol, number), target in redirects.items():
        rules += f"add rule ip job redirects {protocol} dport {number} redirect to :{target}\n"
    command = ("nsenter", f"--net=/proc/self/fd/{netns_fd}", "nft", rules)
    nft = await asyncio.create_subprocess_exec(*command, stderr=subprocess.PIPE, pass_fds=[netns_fd])
    async with asyncio.timeout(TIMEOUT_S):
        _, complaint = await nft.communicate()
    if nft.returncode:
        raise KernelError(EIO, "nft", complaint.decode("utf-8", "replace").strip())
