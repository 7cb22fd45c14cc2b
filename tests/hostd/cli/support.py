"""Shared helpers for the tests in tests/hostd/cli."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
from starlette.responses import Response

from discovery.types import StoreMember
from hostd.types.cluster import ClusterReport, Node, NodeReport, StoreView
from hostd.types.platform import PLATFORM_SERVICES


def run_hostd(*args: str, **environment: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": os.environ["PATH"], "HOSTD_CONFIG": os.environ["HOSTD_CONFIG"], **environment}
    return subprocess.run([sys.executable, "-m", "hostd.cli", *args], capture_output=True, text=True, env=env)


def write_program(path: Path, script: str) -> str:
    """Write a shell script, and return a `PATH` that finds it."""
    path.write_text(f"#!/bin/sh\n{script}\n")
    path.chmod(0o755)
    return f"{path.parent}:{os.environ['PATH']}"


def last_line(text: str) -> str:
    """Return the last line, with `|` between the cells of a table."""
    return re.sub(" {2,}", "|", text.rstrip("\n").rpartition("\n")[2].strip())


def event_stream(*events: object) -> Response:
    return Response(b"".join(b"data: %b\n\n" % msgspec.json.encode(event) for event in events))


def store_view(up_nodes: str = "abc", **changes: Any) -> StoreView:
    members = tuple(StoreMember(id=name, is_leader=name == "a") for name in "abc")
    services = dict.fromkeys(("hostd", *PLATFORM_SERVICES), tuple(up_nodes))
    return StoreView(**{"members": members, "services": services, "controller_leader": "b", **changes})


def cluster_report(offsets_s: dict[str, float] | None = None, **views: StoreView | None) -> ClusterReport:
    """Return the report of node a. `views` has the reachable nodes, each with its view of the store."""
    reports = {
        name: NodeReport(
            host_id=name,
            version="1",
            clock_offsets_s=offsets_s or dict.fromkeys(views, 0),
            store=view,
            store_error="" if view else "no leader",
        )
        for name, view in views.items()
    }
    return ClusterReport(
        host_id="a", nodes=tuple(Node(id=name, address="192.0.2.1") for name in "abc"), reports=reports
    )
