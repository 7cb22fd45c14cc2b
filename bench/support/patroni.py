"""The failover baseline: unmodified Patroni with its fastest valid settings, as jobs on lab machines, and one etcd."""

from __future__ import annotations

import json
import subprocess
import uuid
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import psycopg

from bench.support.wrk import free_ports
from controller.appliances.providers.postgres.client import BIN_DIR
from controller.model.resources import JOB_UID
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.runtime.cgroup.classes import IO_WEIGHT_MAX, SERVER_CPU_WEIGHT
from hostd.types.images import LayerRef
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import Resources
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from
from vagrant.lab.machine import Machine

API_PORT = 8008
REQUEST_TIMEOUT_S = 60.0
CLUSTER_SETTINGS = {"ttl": 20, "loop_wait": 1, "retry_timeout": 3, "synchronous_mode": "quorum"}
"""Patroni raises a lower `ttl`, `loop_wait` or `retry_timeout` to these values."""
JOB_RESOURCES = Resources(cpu_weight=SERVER_CPU_WEIGHT, io_weight=IO_WEIGHT_MAX)
"""The weights of our own members. hostd gives lower ones to a job that declares no port."""


def start_job(machine: Machine, layers: tuple[LayerRef, ...], *args: str, **options: Any) -> str:
    """Submit a job that runs as the databases' user, and return its ID."""
    spec = JobSpec(id=f"bench-{uuid.uuid4().hex}", layers=layers, args=args, user=f"{JOB_UID}:{JOB_UID}", **options)
    client = SyncHttpClient(f"unix://{machine.root}/var/lib/hostd/run/api/hostd.sock", timeout_s=REQUEST_TIMEOUT_S)
    client.request("PUT", f"/jobs/{spec.id}", body=spec)
    return spec.id


def has_full_quorum(session: psycopg.Connection[Any]) -> bool:
    """Return whether the server is a primary that lists two standbys for quorum commit."""
    sql = "SELECT NOT pg_is_in_recovery() AND current_setting('synchronous_standby_names') LIKE 'ANY 1 (%,%)'"
    return session.execute(sql).fetchall() == [(True,)]


class StockPatroni:
    """One member on each machine, in the machine's network. Nothing restarts a member automatically."""

    def __init__(self, machines: Sequence[Machine], layers: tuple[LayerRef, ...], etcd_address: str) -> None:
        self.machines = machines
        self._layers = layers
        self._etcd_address = etcd_address
        self._job_ids: dict[Machine, str] = {}

    def start_member(self, machine: Machine) -> None:
        """Start a member without data. It copies the primary, which is faster than recovering and rewinding."""
        config = {
            "scope": "baseline",
            "name": machine.name,
            "restapi": {"listen": f"{machine.address}:{API_PORT}", "connect_address": f"{machine.address}:{API_PORT}"},
            "etcd3": {"host": self._etcd_address},
            "bootstrap": {"dcs": CLUSTER_SETTINGS},
            "postgresql": {
                "listen": f"{machine.address}:5432",
                "connect_address": f"{machine.address}:5432",
                "data_dir": "/tmp/pgdata",
                "bin_dir": str(BIN_DIR),
                "pgpass": "/tmp/pgpass",
                "basebackup": {"checkpoint": "fast"},
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
                "pg_hba": ["host all all samenet trust", "host replication all samenet trust"],
                # By default, a standby may wait 5 s before it follows the new primary, and commits wait for it.
                "parameters": {"unix_socket_directories": "/tmp", "wal_retrieve_retry_interval": "250ms"},
            },
        }
        env = {"PATRONI_CONFIGURATION": json.dumps(config)}
        self._job_ids[machine] = start_job(
            machine, self._layers, "python3", "-m", "patroni", env=env, has_host_network=True, resources=JOB_RESOURCES
        )

    def member_pid(self, machine: Machine) -> int:
        """Return the pid of a member's init process, in its machine's PID namespace."""
        job = machine.request("api/hostd.sock", f"/jobs/{self._job_ids[machine]}", Job)
        assert job.status == "running", job
        return job.pid

    def connect(self, machine: Machine) -> psycopg.Connection[Any]:
        return connect_from(machine, "user=postgres dbname=postgres", host=machine.address)

    def ready_primary(self) -> Machine | None:
        """Return the primary, once both standbys have joined. Raises `psycopg.Error` if a member is down."""
        primary = None
        for machine in self.machines:
            with self.connect(machine) as session:
                if has_full_quorum(session):
                    primary = machine
        return primary

    def move_primary(self, target: Machine) -> bool:
        """Return whether the ready primary is on `target`. If it is on another machine, request a switchover."""
        primary = self.ready_primary()
        if primary and primary != target:
            client = SyncHttpClient(f"http://{primary.address}:{API_PORT}", timeout_s=REQUEST_TIMEOUT_S)
            client.request("POST", "/switchover", body={"leader": primary.name, "candidate": target.name})
        return primary == target

    def kill(self) -> None:
        for machine, job_id in self._job_ids.items():
            machine.run("hostd", "kill", job_id)


@contextmanager
def running_etcd(lab: Lab) -> Iterator[str]:
    """Run etcd outside the lab's machines, and yield its address."""
    client_port, peer_port = free_ports(2)
    address = f"{lab.gateway}:{client_port}"
    command = [
        "etcd", "--data-dir", str(lab.directory / "etcd"), "--listen-peer-urls", f"http://127.0.0.1:{peer_port}",
        "--listen-client-urls", f"http://{address}", "--advertise-client-urls", f"http://{address}",
    ]  # fmt: skip
    with subprocess.Popen(command) as process:
        try:
            yield address
        finally:
            process.kill()
