"""Measure PostgreSQL on three lab nodes: failover against stock Patroni, and `resource add`.

A baseline failover takes 20 seconds. Each fault therefore hits both arms at the same time, and our arm's recovery
overlaps with the baseline's wait.
"""

from __future__ import annotations

import itertools
import os
import random
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec
import psycopg

from bench.measure import Row, interleave, row
from bench.support.interrupts import forward_interrupts, raise_if_interrupted
from bench.support.patroni import StockPatroni, has_full_quorum, running_etcd
from controller.model.resources import BackupReport, ResourceInfo
from discovery.types import StoreStatus
from hostd.types.cluster import HostStatus
from hostd.types.jobs import Job
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.timeouts import wait_until

T = TypeVar("T")
APP_NAME = "bench"
BASELINE_NAME = "stock Patroni"
BUILD_TIMEOUT_S = 2400.0
WAIT_TIMEOUT_S = 300.0
POLL_INTERVAL_S = 0.02
_CREATE_TABLE_SQL = "CREATE TABLE commits ()"
_IS_NEW_PRIMARY_SQL = "SELECT NOT pg_is_in_recovery() AND pg_postmaster_start_time() IS DISTINCT FROM %s"


def wait_for(description: str, probe: Callable[[], T | None]) -> T:
    """Like `wait_until`, but also retry after database errors, and stop on Ctrl-C."""

    def checked_probe() -> T | None:
        raise_if_interrupted()
        try:
            return probe()
        except psycopg.Error as error:
            raise AssertionError(str(error)) from error

    return wait_until(description, checked_probe, WAIT_TIMEOUT_S)


@contextmanager
def three_node_lab() -> Iterator[Lab]:
    """Start a cluster whose app has a database in the shared server."""
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-databases-", dir="/var/tmp") as directory:
        lab = Lab(Path(directory) / "lab")
        try:
            lab.open()
            with forward_interrupts():
                for _ in range(3):
                    raise_if_interrupted()
                    lab.add_node()
                resource_add_s(lab["a"], APP_NAME)
            yield lab
        finally:
            lab.close()


def resource_add_s(node: Machine, app: str) -> float:
    """Create an app, and return the time that adding its database takes."""
    node.run("flynn", "create", "-r", "", app)
    started_s = time.monotonic()
    node.run("flynn", "-a", app, "resource", "add", "postgres", timeout_s=BUILD_TIMEOUT_S)
    return time.monotonic() - started_s


def database_url(node: Machine, app: str) -> str:
    return node.run("flynn", "-a", app, "env", "get", "DATABASE_URL").strip()


class SharedPostgres:
    """The platform's shared server, as the benchmark's app sees it."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.url = database_url(lab["a"], APP_NAME)
        self._appliance = self._flynn(ResourceInfo, "resource", "info").appliance
        self._gateways = {
            machine: machine.request("api/hostd.sock", "/status", HostStatus).gateway for machine in lab.machines()
        }

    def _flynn(self, into: type[T], *args: str) -> T:
        return msgspec.json.decode(self.lab["a"].run("flynn", "-a", APP_NAME, *args, "--json"), type=into)

    def connect(self, machine: Machine) -> psycopg.Connection[Any]:
        """Open a session through a node's internal route."""
        return connect_from(machine, self.url, host=self._gateways[machine])

    def member_job(self, machine: Machine) -> Job:
        return member_jobs(machine, self._appliance)[-1]

    def standby_node(self, primary: Machine) -> Machine:
        return next(machine for machine in self.lab.machines() if machine != primary)

    def wait_until_healthy(self) -> Machine:
        """Wait until both standbys have joined and every node reaches the primary. Return the primary's node."""

        def ready_primary() -> Machine:
            for machine in self.lab.machines():
                with self.connect(machine) as session:
                    assert has_full_quorum(session), "a standby is missing from the quorum"
            members = sorted(self._flynn(ResourceInfo, "resource", "info").members, key=lambda member: member.role)
            assert [member.role for member in members] == ["primary", "standby", "standby"], members
            return self.lab[members[0].host_id]

        return wait_for("the shared server has three healthy members", ready_primary)

    def has_verified_backup(self) -> bool:
        report = self._flynn(BackupReport, "pg", "backups", "list")
        return bool(report.verified_at) and not report.is_backup_pending and not report.is_verification_pending


def commit_on_new_primary(
    connect: Callable[[], psycopg.Connection[Any]], old_started_at: object, stop: threading.Event
) -> float | None:
    """Keep a session open until it leads to a new primary. Commit a row there, and return the monotonic time.

    `old_started_at` is the start time of the old primary's postmaster. Returns None once `stop` is set.
    """
    while not stop.wait(POLL_INTERVAL_S):
        with suppress(psycopg.Error), connect() as session:
            while session.execute(_IS_NEW_PRIMARY_SQL, [old_started_at]).fetchall() != [(True,)]:
                if stop.wait(POLL_INTERVAL_S):
                    return None
            session.execute("INSERT INTO commits DEFAULT VALUES")
            return time.monotonic()
    return None


@contextmanager
def failover_clients(
    *connects: Callable[[], psycopg.Connection[Any]], old_started_at: object = None
) -> Iterator[Callable[[], float | None]]:
    """Run `commit_on_new_primary` in threads. Yield a function that returns the time of the first commit, if any."""
    stop, threads = threading.Event(), ThreadPoolExecutor()
    clients: list[Future[float | None]] = [
        threads.submit(commit_on_new_primary, connect, old_started_at, stop) for connect in connects
    ]
    try:
        yield lambda: next((client.result() for client in clients if client.done()), None)
    finally:
        stop.set()
        threads.shutdown(wait=False)  # After a failure, a commit may block until the lab is closed.


def kill_job(machine: Machine, pid: int) -> float:
    """Kill a job's init process, and with it the whole job. Return the monotonic time before that."""
    started_s = time.monotonic()
    machine.run("sh", "-c", f"kill -9 {pid}")
    return started_s


def fail_over(server: SharedPostgres, baseline: StockPatroni, fault: str) -> tuple[float, float]:
    """Inject the fault `crash` or `power` into both primaries. Return each arm's time to the next commit."""
    victim = server.wait_until_healthy()
    if fault == "power":
        wait_for("both primaries are on one node", partial(baseline.move_primary, victim))
    baseline_victim = wait_for("the baseline has three members", baseline.ready_primary)
    store_role = victim.request("discovery/discovery.sock", "/status", StoreStatus).role
    pid, baseline_pid = server.member_job(victim).pid, baseline.member_pid(baseline_victim)
    connect = partial(server.connect, server.standby_node(victim))
    with connect() as session:
        ((started_at,),) = session.execute("SELECT pg_postmaster_start_time()").fetchall()
    standbys = [partial(baseline.connect, machine) for machine in baseline.machines if machine != baseline_victim]
    with failover_clients(connect, old_started_at=started_at) as commit, failover_clients(*standbys) as baseline_commit:
        time.sleep(random.uniform(1, 2))  # The sessions open, and the fault comes at a random phase of the heartbeats.
        if fault == "power":
            fault_s = baseline_fault_s = time.monotonic()
            cut_power([victim])
        else:
            baseline_fault_s, fault_s = kill_job(baseline_victim, baseline_pid), kill_job(victim, pid)
        hostd_s = wait_for("a commit through the app's URL succeeds", commit) - fault_s
        if fault == "power":
            victim.power_on()
        baseline_s = wait_for("a commit on the baseline succeeds", baseline_commit) - baseline_fault_s
    print(
        f"{fault} on node {victim.name} (store {store_role}): {hostd_s:.2f} s, baseline {baseline_s:.2f} s", flush=True
    )
    assert min(hostd_s, baseline_s) > 0, "a failover happened before the fault"
    wait_for("hostd responds", partial(baseline_victim.request, "api/hostd.sock", "/status", HostStatus))
    baseline.start_member(baseline_victim)
    return hostd_s, baseline_s


def measure_failover(server: SharedPostgres, rounds: int) -> list[Row]:
    samples: dict[str, list[tuple[float, float]]] = {"crash": [], "power": []}
    primary = server.wait_until_healthy()
    with running_etcd(server.lab) as etcd_address:
        baseline = StockPatroni(server.lab.machines(), server.member_job(primary).spec.layers, etcd_address)
        for machine in baseline.machines:
            baseline.start_member(machine)
        baseline_primary = wait_for("the baseline has three members", baseline.ready_primary)
        with server.connect(primary) as session, baseline.connect(baseline_primary) as baseline_session:
            session.execute(_CREATE_TABLE_SQL)
            baseline_session.execute(_CREATE_TABLE_SQL)
        wait_for("the first backup has passed its test restore", server.has_verified_backup)
        for _, fault in itertools.product(range(rounds), samples):
            samples[fault].append(fail_over(server, baseline, fault))
        wait_for("the baseline has three members", baseline.ready_primary)
        baseline.kill()
    return [
        row(f"pg_failover_{fault}", [pair[0] for pair in pairs], [pair[1] for pair in pairs], BASELINE_NAME, "s")
        for fault, pairs in samples.items()
    ]


def measure_resource_add(server: SharedPostgres, rounds: int) -> Row:
    node, numbers = server.wait_until_healthy(), itertools.count()

    def add_and_connect_s() -> float:
        app = f"{APP_NAME}-{next(numbers)}"
        elapsed_s = resource_add_s(node, app)
        connect_from(node, database_url(node, app)).close()
        return elapsed_s

    samples = interleave({"hostd": add_and_connect_s}, rounds)["hostd"]
    return row("resource_add", samples, [1.0] * rounds, "budget", "s")


def measure(rounds: int) -> list[Row]:
    with three_node_lab() as lab:
        server = SharedPostgres(lab)
        return [*measure_failover(server, rounds), measure_resource_add(server, rounds)]
