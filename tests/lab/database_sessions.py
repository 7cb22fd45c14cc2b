"""Sessions that write to PostgreSQL constantly from lab machines, and the history of their acknowledged commits."""

from __future__ import annotations

import itertools
import math
import os
import socket
import threading
import time
from collections.abc import Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from dataclasses import dataclass
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import psycopg

from discovery.wire.errors import ServiceError
from hostd.types.cluster import HostStatus
from tests.lab.snapshots import up_jobs
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import entered_namespace

WRITE_INTERVAL_S = 0.05
RECONNECT_DELAY_S = 0.1
LOOKUP_DELAY_S = 0.5
_INSERT_SQL = """
INSERT INTO ledger VALUES ({id})
RETURNING left(pg_walfile_name(pg_current_wal_insert_lsn()), 8), host(inet_server_addr()),
    pg_logical_emit_message(true, 'padding', repeat('x', {padding_bytes}))
"""


@dataclass(frozen=True, slots=True)
class AcknowledgedInsert:
    """A committed row. `server` is the node that acknowledged it. Times are on the monotonic clock."""

    id: int
    started_s: float
    acknowledged_s: float
    timeline: int
    server: str
    session: str
    is_direct: bool


def split_brain_problems(inserts: Iterable[AcknowledgedInsert]) -> Iterator[str]:
    """Yield the evidence that two primaries acknowledged commits.

    A commit that was already in progress at a failover may be acknowledged late. It must then exist on the new primary.
    """
    earliest_inserts: dict[int, AcknowledgedInsert] = {}
    latest_inserts: dict[int, AcknowledgedInsert] = {}
    servers: dict[int, set[str]] = {}
    for insert in inserts:
        servers.setdefault(insert.timeline, set()).add(insert.server)
        if insert.acknowledged_s <= earliest_inserts.get(insert.timeline, insert).acknowledged_s:
            earliest_inserts[insert.timeline] = insert
        if insert.started_s >= latest_inserts.get(insert.timeline, insert).started_s:
            latest_inserts[insert.timeline] = insert
    for timeline, names in servers.items():
        if len(names) > 1:
            yield f"nodes {sorted(names)} all acknowledged commits on timeline {timeline}"
    for old, new in itertools.combinations(sorted(servers), 2):
        if latest_inserts[old].started_s > earliest_inserts[new].acknowledged_s:
            yield f"a deposed primary acknowledged {latest_inserts[old]}, which started after {earliest_inserts[new]}"


class InsertWorkload:
    """Two writers for each node: one through the app's URL, and one directly to the node's member.

    The former connects from the network namespace of the node's job of `client_app`, or without one from the host's.
    `padding_bytes` is the amount of extra WAL for each insert. `inserts` only grows, so it can be read at any time.
    """

    def __init__(self, machines: Sequence[Machine], url: str, appliance: str, client_app: str = "") -> None:
        self._client_app = client_app
        self._namespaces: dict[str, Path] = {}
        self.machines = machines
        self.appliance = appliance
        self.inserts: list[AcknowledgedInsert] = []
        self.ids = itertools.count(1)
        self.padding_bytes = 0
        self.stop = threading.Event()
        self.writers = [LedgerWriter(self, machine, is_direct) for machine in machines for is_direct in (False, True)]
        self.url = url
        self._statuses = {
            machine.name: machine.request("api/hostd.sock", "/status", HostStatus) for machine in machines
        }

    def start(self) -> None:
        """Create an empty table and start the writers."""
        with self.connect(self.machines[0]) as connection:
            connection.execute("DROP TABLE IF EXISTS ledger; CREATE TABLE ledger (id bigint PRIMARY KEY)")
        # Keep this call. Without it, msgspec 0.22 once crashed this process.
        member_jobs(self.machines[0], self.appliance)
        for writer in self.writers:
            threading.Thread(target=writer.run, name=writer.name, daemon=True).start()

    def connect(self, machine: Machine, *, is_direct: bool = False) -> AbstractContextManager[psycopg.Connection[Any]]:
        """Open a session from a machine, through the URL or to its own member."""
        if not is_direct and self._client_app:
            return self.app_session(machine, self.url)
        if not is_direct:
            return connect_from(machine, self.url, host=self._statuses[machine.name].gateway)
        jobs = member_jobs(machine, self.appliance)
        assert jobs, "no member is running"
        return connect_from(machine, self.url, host=jobs[-1].host_ip, port=jobs[-1].ports[0])

    @contextmanager
    def app_session(self, machine: Machine, url: str) -> Iterator[psycopg.Connection[Any]]:
        """Open a session as an app does. Once connected it has no timeout, but it ends with the client's job."""
        netns = self._namespaces.get(machine.name)
        if netns is None or not netns.exists():
            jobs = up_jobs(machine, self._client_app)
            assert jobs, "no client job is running"
            netns = self._namespaces[machine.name] = machine.root / f"proc/{jobs[-1].pid}/ns/net"
        gateway, is_closed = self._statuses[machine.name].gateway, threading.Event()
        with entered_namespace(str(netns)):
            session = psycopg.connect(url, host=gateway, autocommit=True, prepare_threshold=None, connect_timeout=3)

        def end_with_job(sock: socket.socket) -> None:
            with sock, suppress(OSError):
                while os.path.exists(netns) and not is_closed.wait(LOOKUP_DELAY_S):
                    pass
                sock.shutdown(socket.SHUT_RDWR)

        try:
            with session:
                sock = socket.socket(fileno=os.dup(session.fileno()))
                threading.Thread(target=end_with_job, args=(sock,), daemon=True).start()
                yield session
        finally:
            is_closed.set()

    def node_of(self, job_ip: str) -> str:
        """Return the name of the node whose subnet contains a job's address."""
        address = ip_address(job_ip)
        return next(name for name, status in self._statuses.items() if address in ip_network(status.subnet))

    def lost_inserts(self) -> list[AcknowledgedInsert]:
        """Return the acknowledged rows that the current primary does not have."""
        inserts = self.inserts.copy()
        with self.connect(self.machines[0]) as connection:
            ((text, is_standby),) = connection.execute(
                "SELECT string_agg(id::text, ' '), pg_is_in_recovery() FROM ledger"
            ).fetchall()
        assert not is_standby, "the URL leads to a standby"
        stored_ids = set(map(int, (text or "").split()))
        return [insert for insert in inserts if insert.id not in stored_ids]


class LedgerWriter:
    """One session that inserts rows and reconnects after errors. On a standby, it stays open until a promotion.

    `newest_id` is the newest row that it wrote or saw on a standby. `role` is empty while it is disconnected.
    """

    def __init__(self, workload: InsertWorkload, machine: Machine, is_direct: bool) -> None:
        self.name = f"{machine.name}-{'direct' if is_direct else 'url'}"
        self.machine = machine
        self.is_direct = is_direct
        self.role = ""
        self.newest_id = 0
        self.last_error = ""
        self._responded_s = -math.inf
        self._workload = workload

    def __str__(self) -> str:
        age_s = time.monotonic() - self._responded_s
        state = f"{self.role or 'disconnected'}, row {self.newest_id}, last response {age_s:.1f} s ago"
        return f"session {self.name}: {state}, last error: {self.last_error or 'none'}"

    def run(self) -> None:
        while not self._workload.stop.wait(LOOKUP_DELAY_S if self.is_direct else RECONNECT_DELAY_S):
            try:
                with self._workload.connect(self.machine, is_direct=self.is_direct) as connection:
                    while self.is_direct and self._poll_standby(connection):
                        if self._workload.stop.wait(4 * WRITE_INTERVAL_S):
                            return
                    while not self._workload.stop.is_set():
                        self._insert(connection)
                        time.sleep(WRITE_INTERVAL_S)
            except (psycopg.Error, OSError, ServiceError, AssertionError) as error:
                self.role, self.last_error = "", " ".join(str(error).split())[:200]

    def _poll_standby(self, connection: psycopg.Connection[Any]) -> bool:
        """Return whether the server is a standby. Failing inserts would flood its log."""
        ((is_standby, newest_id),) = connection.execute("SELECT pg_is_in_recovery(), max(id) FROM ledger").fetchall()
        if is_standby:
            self.role, self.newest_id, self._responded_s = "standby", newest_id or 0, time.monotonic()
        return bool(is_standby)

    def _insert(self, connection: psycopg.Connection[Any]) -> None:
        workload = self._workload
        id, started_s = next(workload.ids), time.monotonic()
        # Without parameters, this uses the simple query protocol, which completes a command only after its commit.
        cursor = connection.execute(_INSERT_SQL.format(id=id, padding_bytes=workload.padding_bytes))
        now_s = time.monotonic()
        ((timeline, job_ip, _),) = cursor.fetchall()
        server = workload.node_of(job_ip)
        workload.inserts.append(
            AcknowledgedInsert(id, started_s, now_s, int(timeline, 16), server, self.name, self.is_direct)
        )
        self.role, self.newest_id, self._responded_s = "primary", id, now_s
