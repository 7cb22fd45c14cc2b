"""The program as it is installed on this host, and as other hosts get it: to join, and to be updated.

`make up` keeps the source beside the virtual environment that hostd runs in. Called by `hostd.node.joining` and by
`hostd.api`; `vagrant/provision.sh` unpacks and installs it.
"""

from __future__ import annotations

import asyncio
import functools
import os
import platform
import sys
from pathlib import Path

from starlette.responses import Response

from discovery.wire.errors import Unavailable
from discovery.wire.serve import Call
from discovery.wire.version import VERSION
from hostd.config import Config
from hostd.node import packing

SOURCE = Path(sys.prefix).parent / "source"
"""Where `make up` keeps the program for others."""


def fingerprint() -> str:
    """Return what tells this program from another version of it; empty where it runs from a checkout."""
    try:
        return (Path(sys.prefix) / ".program").read_text()[:12]
    except FileNotFoundError:
        return ""


@functools.cache
def version() -> str:
    """Return the version of the running program with its fingerprint, such as `0.1.0+3f2a9c01b7de`."""
    return "+".join(filter(None, (VERSION, fingerprint())))


def fitting() -> str:
    """Return what has to be the same for a virtual environment to be moved: Python, machine, place."""
    return f"{sys.version_info.major}.{sys.version_info.minor}-{platform.machine()}-{sys.prefix}"


def check() -> None:
    """Make sure that there is a program to give away. Raises `Unavailable`."""
    if not SOURCE.is_dir():
        raise Unavailable(f"there is no {SOURCE} to give to others", hint="`make up` installs the program there")


async def send(call: Call, name: str = "source") -> Response:
    """Answer with a packed folder that lies beside the source, or with the source. Raises `Unavailable`."""
    check()
    return await packing.send(call, SOURCE.parent, name, "--exclude=__pycache__", "--zstd")


async def update_from(config: Config, host_id: str) -> None:
    """Begin to take over another node's program; it restarts hostd, and all jobs live on. Raises `Unavailable`."""
    check()
    socket = config.api_socket.parent / "nodes" / f"{host_id}.sock"
    if not socket.exists():
        raise Unavailable(f"there is no way to node {host_id[:80]!r}", hint="hostd nodes")
    with (config.state_dir / "update.log").open("wb") as log:
        await asyncio.create_subprocess_exec(
            "bash", str(SOURCE / "vagrant" / "provision.sh"), "update",
            env={"HOME": "/root", **os.environ, "UPDATE_FROM": str(socket)},
            stdin=asyncio.subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
