"""Find the members of a database server on lab machines, and open PostgreSQL sessions from those machines."""

from __future__ import annotations

import re
from contextlib import suppress
from typing import Any

import psycopg

from hostd.types.cluster import HostStatus
from hostd.types.jobs import Job
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import entered_namespace

_CONNECTION_OPTIONS: dict[str, Any] = {
    "autocommit": True,
    "prepare_threshold": None,
    "connect_timeout": 3,
    # These end only sessions whose peer has vanished. A commit that waits for a standby keeps waiting.
    "keepalives_idle": 2,
    "keepalives_interval": 1,
    "keepalives_count": 3,
    "tcp_user_timeout": 5000,
}


def member_jobs(machine: Machine, appliance: str, *, is_running: bool = True) -> list[Job]:
    """Return an appliance's member jobs on one node, oldest first. Without `is_running`, include the other states."""
    jobs = machine.request("api/hostd.sock", "/jobs?active" if is_running else "/jobs", list[Job])
    return [
        job
        for job in sorted(jobs, key=lambda job: job.created_at)
        if job.spec.labels.get("app_name") == appliance
        and job.spec.labels.get("type", "").startswith("member-")
        and (job.status == "running" or not is_running)
    ]


def signal_supervisors(machine: Machine, signal_name: str) -> None:
    """Signal the agents and Patroni processes of a machine's members, but not their PostgreSQL servers."""
    pattern = rb"\0-m\0(patroni|controller\.resources\.job\.agent)\0"
    pids = []
    for process in (machine.root / "proc").glob("[0-9]*"):
        with suppress(OSError):
            pids += [process.name] if re.search(pattern, (process / "cmdline").read_bytes()) else []
    machine.run("sh", "-c", f"kill -{signal_name} {' '.join(pids)}")


def connect_from(machine: Machine, url: str, **parameters: Any) -> psycopg.Connection[Any]:
    """Open a session from a machine's network namespace, by default via its gateway. `parameters` override the URL."""
    if "host" not in parameters:
        parameters["host"] = machine.request("api/hostd.sock", "/status", HostStatus).gateway
    with entered_namespace(machine.link):
        return psycopg.connect(url, **(_CONNECTION_OPTIONS | parameters))
