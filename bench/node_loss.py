"""Cut the power of the node that has the floating address and both of the shop's primaries."""

from __future__ import annotations

import itertools
import json
import random
import re
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from functools import partial
from urllib.parse import urlsplit

import msgspec

from bench.databases import WAIT_TIMEOUT_S, SharedPostgres, failover_clients, three_node_lab, wait_for
from bench.measure import Row, row
from bench.support.patroni import JOB_RESOURCES, start_job
from bench.support.shop_kit import DOMAIN, ShopCustomer, deploy_shop, flynn
from controller.model.resources import ResourceInfo
from hostd.tables import ADDRESS_HOLDER
from hostd.types.cluster import HostStatus
from hostd.types.images import LayerRef
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import entered_namespace

ORDER_INTERVAL_S, WRITE_INTERVAL_S, WRITE_TIMEOUT_S = 0.25, 0.05, 0.5
CONCURRENT_ORDERS_MAX = 100
VALKEY_PORT, SENTINEL_PORT = 6379, 26379
SENTINEL_SCRIPT = 'echo "$1" >/tmp/sentinel.conf && exec valkey-server /tmp/sentinel.conf --sentinel'


def ask(client: Machine, host: str, port: int, *commands: str) -> str:
    """Send inline commands from a machine in a new connection. Return the replies, or "" after a network error."""
    with suppress(OSError), entered_namespace(client.link):
        with socket.create_connection((host, port), WRITE_TIMEOUT_S) as connection:
            connection.sendall("\r\n".join((*commands, "PING", "")).encode())
            with connection.makefile() as replies:
                return "".join(itertools.takewhile(lambda line: line != "+PONG\n", replies))
    return ""


def can_write(client: Machine, host: str, port: int, *login: str) -> bool:
    return ":" in (reply[:1] for reply in ask(client, host, port, *login, "INCR writes").splitlines())


def first_success_s(attempt: Callable[[], bool], interval_s: float, concurrency: int = 1) -> float:
    """Start attempts at an interval, and return the monotonic time at which the first one has succeeded."""
    successes_s: list[float] = []

    def run() -> None:
        if not successes_s and attempt():
            successes_s.append(time.monotonic())

    deadline_s = time.monotonic() + WAIT_TIMEOUT_S
    with ThreadPoolExecutor(concurrency) as threads:
        while not successes_s and time.monotonic() < deadline_s:
            threads.submit(run)
            time.sleep(interval_s)
    assert successes_s, "no attempt has succeeded"
    return min(successes_s)


def knows_all_members(sentinel: Machine) -> bool:
    return "slaves=1,sentinels=3" in ask(sentinel, sentinel.address, SENTINEL_PORT, "INFO")


@contextmanager
def running_sentinel(lab: Lab, layers: tuple[LayerRef, ...], primary: Machine, replica: Machine) -> Iterator[None]:
    """Run a replicated Valkey, and a Sentinel with its defaults on each machine."""
    server = ("valkey-server", "--dir", "/tmp", "--protected-mode", "no")
    config = f"dir /tmp\nsentinel monitor baseline {primary.address} {VALKEY_PORT} 2"
    commands = [(primary, server), (replica, (*server, "--replicaof", primary.address, str(VALKEY_PORT)))]
    start = partial(start_job, has_host_network=True, resources=JOB_RESOURCES)
    jobs = [(machine, start(machine, layers, *command)) for machine, command in commands]
    wait_for("the replica is online", lambda: "state=online" in ask(replica, primary.address, VALKEY_PORT, "INFO"))
    jobs += [(machine, start(machine, layers, "sh", "-c", SENTINEL_SCRIPT, "sh", config)) for machine in lab.machines()]
    for machine in lab.machines():
        wait_for("the sentinel knows all members", partial(knows_all_members, machine))
    yield
    for machine, job_id in jobs:
        if machine != primary:
            machine.run("hostd", "kill", job_id)


class FailoverShop:
    """The shop without its volume, with a web job on each node."""

    def __init__(self, lab: Lab) -> None:
        self._lab, self._node, self._postgres = lab, lab["a"], SharedPostgres(lab)
        self._address, self._customer = f"{lab.subnet_prefix}.100", ShopCustomer(lab.directory / "cookies")
        deploy_shop(self._node)
        flynn(self._node, "route", "add", "http", f"shop.{DOMAIN}")
        flynn(self._node, "scale", "web=global", "worker=1")
        self._node.run("hostd", "address", "set", self._address)
        self._customer.sign_up(self._address)
        self._valkey_url = urlsplit(flynn(self._node, "env", "get", "REDIS_URL").strip())
        with self._postgres.connect(self._postgres.wait_until_healthy()) as session:
            session.execute("CREATE TABLE commits ()")
        wait_for("the first backup has passed its test restore", self._postgres.has_verified_backup)

    def _valkey_nodes(self) -> tuple[Machine, Machine]:
        """Return the nodes of the primary and of its replica."""
        info = msgspec.json.decode(flynn(self._node, "redis", "info", "--json"), type=ResourceInfo)
        members, self._appliance = sorted(info.members, key=lambda member: member.role), info.appliance
        assert [member.role for member in members] == ["primary", "standby"], members
        return self._lab[members[0].host_id], self._lab[members[1].host_id]

    def _move_address(self, target: Machine) -> bool:
        """Return whether a node holds the address. If not, name it as the holder, which starts an election."""
        if json.loads(target.run("hostd", "address", "show", "--json"))["holder"]["node"] == target.name:
            return True
        key = ADDRESS_HOLDER.prefix
        revision = re.findall(r"\d+", target.try_run("hostd", "discovery", "get", key).err)[-1]
        target.run("hostd", "discovery", "put", key, f"--revision={revision}", stdin=json.dumps({"node": target.name}))
        time.sleep(1)
        return False

    def _gather_primaries(self) -> tuple[Machine, Machine]:
        """Move the address and both primaries to one node. Return it, and the node of Valkey's replica."""
        if self._postgres.wait_until_healthy() not in wait_for("Valkey has a replica", self._valkey_nodes):
            flynn(self._node, "resource", "restart", "DATABASE_URL")
        victim = self._postgres.wait_until_healthy()
        if self._valkey_nodes()[0] != victim:
            flynn(self._node, "resource", "restart", "REDIS_URL")
        primary, replica = wait_for("Valkey has a replica", self._valkey_nodes)
        assert primary == victim
        wait_for("the address is with the primaries", partial(self._move_address, victim))
        wait_for("three web jobs run", lambda: self._count_web_jobs() == 3)
        return victim, replica

    def _count_web_jobs(self) -> int:
        jobs = json.loads(flynn(self._node, "ps", "--json"))
        return sum((job["type"], job["state"]) == ("web", "up") for job in jobs)

    def lose_everything(self) -> tuple[float, float, float]:
        """Return the times to the next order, to Valkey's next write, and to the next write under Sentinel."""
        victim, replica = self._gather_primaries()
        gateway, url = replica.request("api/hostd.sock", "/status", HostStatus).gateway, self._valkey_url
        order = partial(self._customer.try_order, self._address, "order")
        write = partial(can_write, replica, gateway, url.port or 0, f"AUTH {url.username or 'default'} {url.password}")
        baseline_write = partial(can_write, replica, replica.address, VALKEY_PORT)
        layers = member_jobs(victim, self._appliance)[-1].spec.layers
        with running_sentinel(self._lab, layers, victim, replica), ThreadPoolExecutor() as threads:
            assert (all(order() for _ in range(6)), write(), baseline_write()) == (True, True, False)
            time.sleep(random.uniform(1, 2))  # at a random phase of the heartbeats
            fault_s = time.monotonic()
            cut_power([victim])
            clients = (
                threads.submit(first_success_s, order, ORDER_INTERVAL_S, CONCURRENT_ORDERS_MAX),
                threads.submit(first_success_s, write, WRITE_INTERVAL_S),
                threads.submit(first_success_s, baseline_write, WRITE_INTERVAL_S),
            )
            order_s, valkey_s, sentinel_s = (client.result() - fault_s for client in clients)
        victim.power_on()
        return order_s, valkey_s, sentinel_s

    def lose_postgres(self) -> float:
        """Return the time to the next commit after the primary's node has lost power."""
        victim = self._postgres.wait_until_healthy()
        wait_for("three web jobs run", lambda: self._count_web_jobs() == 3)
        connect = partial(self._postgres.connect, self._postgres.standby_node(victim))
        with connect() as session:
            ((started_at,),) = session.execute("SELECT pg_postmaster_start_time()").fetchall()
        with failover_clients(connect, old_started_at=started_at) as commit:
            time.sleep(random.uniform(1, 2))
            fault_s = time.monotonic()
            cut_power([victim])
            commit_s = wait_for("a commit through the app's URL succeeds", commit) - fault_s
        victim.power_on()
        return commit_s


def measure(rounds: int) -> list[Row]:
    """Return the rows `node_loss_order` and `valkey_failover`."""
    samples = []
    with three_node_lab() as lab:
        cluster = FailoverShop(lab)
        for _ in range(rounds):
            samples.append((*cluster.lose_everything(), cluster.lose_postgres()))
            print("order {:.2f} s, Valkey {:.2f} s, Sentinel {:.2f} s, PostgreSQL {:.2f} s".format(*samples[-1]))
    order_s, valkey_s, sentinel_s, postgres_s = map(list, zip(*samples, strict=True))
    return [
        row("node_loss_order", order_s, postgres_s, "PostgreSQL's failover alone", "s"),
        row("valkey_failover", valkey_s, sentinel_s, "Sentinel with its defaults", "s"),
    ]
