"""Count and time every message of a cluster with all three engines, a volume and cron. The tests share one lab."""

from __future__ import annotations

import json
import shutil
import socket
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pymysql  # type: ignore[import-untyped]
import pytest

from controller.appliances.write_probe import PROBE_INTERVAL_S
from controller.model.resources import JOB_UID, ResourceInfo
from hostd.types.cluster import HostStatus
from hostd.types.jobs import Job
from hostd.types.limits import MIB
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import up_jobs
from tests.lab.support import hints_of, receiving
from tests.support.hints import ends_problem, hint_command
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from, member_jobs
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import entered_namespace

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]
ALERT_DEADLINE_S = 30.0
POWER_OFF_S = 60.0
AS_SERVER = ("setpriv", f"--reuid={JOB_UID}")
CRON_SCRIPT = "exec 3<>/dev/tcp/router.internal/${REDIS_URL##*:} && echo PING >&3 && read -t 20 -u 3"
FILL_MEMORY_SCRIPT = "for i = 1, 40 do redis.call('SETRANGE', 'filler' .. i, 1000000, 'x') end"


class WatchedCluster:
    """The app `hello`, and the messages that its cluster's webhook has received."""

    def __init__(self, lab: Lab) -> None:
        self.lab = lab
        self.messages: list[dict[str, Any]] = []

    @property
    def app(self) -> DatabaseApp:
        return DatabaseApp(next(machine for machine in self.lab.machines() if machine.pid), "hello")

    def resource(self, provider: str) -> ResourceInfo:
        return next(item for item in self.app.resources() if item.provider == provider)

    def members(self, provider: str, *roles: str) -> list[tuple[Machine, Job]]:
        resource = self.resource(provider)
        machines = [self.lab[member.host_id] for member in resource.members if member.role in roles]
        return [(machine, member_jobs(machine, resource.appliance)[-1]) for machine in machines]

    def wait_for(self, what: str, is_done: Callable[[], object], timeout_s: float = 420) -> None:
        """Poll slowly, because each command competes with the cluster for the CPU."""
        deadline_s = time.monotonic() + timeout_s
        while not is_done():
            assert time.monotonic() < deadline_s, f"not true: {what}\n{self.app.try_flynn('problems').text}"
            time.sleep(5)

    def wait_until_healthy(self) -> None:
        def is_healthy() -> bool:
            if self.app.try_flynn("problems").status:
                return False
            roles = sorted(member.role for item in self.app.resources() for member in item.members)
            return roles == ["primary"] * 3 + ["standby"] * 3  # two of PostgreSQL, and one of Valkey

        self.wait_for("the cluster is healthy", is_healthy)

    def wait_until_resolved(self, text: str = "") -> None:
        def is_resolved() -> bool:
            last = {item["problem"]["id"]: item["event"] for item in self.messages if text in item["text"]}
            return "started" not in last.values()

        self.wait_for("all alerts are resolved", is_resolved)

    def expect_outage(self, provider: str, since_s: float) -> dict[str, Any]:
        """Wait for the critical alert about a database, and check its delay."""
        text = f"Database hello-{provider} of app hello accepts no writes"

        def find() -> list[dict[str, Any]]:
            new = (item for item in self.messages if item["received_s"] > since_s and item["event"] == "started")
            return [item for item in new if text in item["text"]]

        self.wait_for("the alert arrives", find, 90)
        (message,) = find()
        print(f"{provider}: alert after {message['received_s'] - since_s:.1f} s")
        assert message["problem"]["severity"] == "critical"
        assert message["received_s"] - since_s <= ALERT_DEADLINE_S
        return message

    def open_socket(self, variable: str) -> socket.socket:
        node, port = self.app.node, urlsplit(self.app.url(variable)).port
        gateway = node.request("api/hostd.sock", "/status", HostStatus).gateway
        with entered_namespace(node.link):
            return socket.create_connection((gateway, port), 30)


@pytest.fixture(scope="module")
def cluster(lab: Lab, three_nodes: list[Machine]) -> Iterator[WatchedCluster]:
    cluster = WatchedCluster(lab)
    app = cluster.app
    with receiving(lab.gateway, cluster.messages) as url:
        app.flynn("alert", "add", "hook", url, "--no-test")
        for args in (("postgres",), ("redis", "--memory", "256M"), ("mysql", "--as", "MYSQL", "--memory", "512M")):
            app.node.run("flynn", "-a", app.name, "resource", "add", *args, timeout_s=BUILD_TIMEOUT_S)
        app.flynn("scale", "web=1")
        app.flynn("volume", "add", "data:/data")
        app.flynn("cron", "add", "ping", "* * * * *", "--", "bash", "-c", CRON_SCRIPT)
        cluster.wait_until_healthy()
        for engine in ("pg", "redis", "mysql"):
            cluster.wait_for("the first backup is verified", lambda: app.backups(engine).verified_at)  # noqa: B023
        yield cluster
    assert not [item for item in app.resources() if item.appliance in json.dumps(cluster.messages)]


def test_setup_sends_nothing_and_probes_are_cheap_and_invisible(cluster: WatchedCluster) -> None:
    def children_cpu_s(machine: Machine, job: Job) -> float:
        """Return the CPU time of the ended processes of a job."""
        ticks = 0
        for path in processes(machine, job, b""):
            with suppress(OSError):
                ticks += sum(map(int, (path / "stat").read_text().rpartition(")")[2].split()[13:15]))
        return ticks / 100

    sql = "SELECT archived_count, pg_current_wal_lsn() FROM pg_stat_archiver"
    primaries = {provider: cluster.members(provider, "primary")[0] for provider in ("postgres", "redis", "mysql")}

    def is_archive_idle() -> bool:
        """A backup's marker or a checkpoint may archive a segment, but not in every period."""
        period_s = int(cluster.app.query("SELECT setting FROM pg_settings WHERE name = 'archive_timeout'")[0][0])
        period_s += int(3 * PROBE_INTERVAL_S)
        (before,), before_s = cluster.app.query(sql), {name: children_cpu_s(*item) for name, item in primaries.items()}
        time.sleep(period_s)
        for name, item in primaries.items():
            print(f"{name}: ended processes used {(children_cpu_s(*item) - before_s[name]) / period_s:.2%} of a core")
        (after,) = cluster.app.query(sql)
        return bool(after[0] == before[0] and after[1] != before[1])

    cluster.wait_for("the probe writes WAL, but none is archived", is_archive_idle)
    assert "probe" not in cluster.app.flynn("redis", "console", "--", "-n", "15", "KEYS", "*")
    assert "probe" not in cluster.app.flynn("mysql", "console", "--", "-e", "SHOW DATABASES; SHOW TABLES")
    assert cluster.messages == []


def processes(machine: Machine, job: Job, title: bytes) -> Iterator[Path]:
    namespace = (machine.root / f"proc/{job.pid}/ns/pid").readlink()
    for path in (machine.root / "proc").glob("[0-9]*"):
        with suppress(OSError):
            if (path / "ns/pid").readlink() == namespace and title in (path / "cmdline").read_bytes():
                yield path


def test_failover_sends_nothing(cluster: WatchedCluster) -> None:
    count, ((machine, job),) = len(cluster.messages), cluster.members("postgres", "primary")
    machine.run("hostd", "kill", job.spec.id)
    time.sleep(ALERT_DEADLINE_S)
    cluster.wait_until_healthy()
    assert cluster.messages[count:] == []


def suspend(members: list[tuple[Machine, Job]], title: bytes, undo: ExitStack) -> None:
    for machine, job in members:
        pids = " ".join(path.name for path in processes(machine, job, title))
        machine.run("sh", "-c", f"kill -STOP {pids}")
        undo.callback(machine.try_run, "sh", "-c", f"kill -CONT {pids}")


def suspend_valkey(cluster: WatchedCluster, undo: ExitStack) -> None:
    suspend(cluster.members("redis", "primary"), b"valkey-server", undo)


def suspend_standbys(cluster: WatchedCluster, undo: ExitStack) -> None:
    suspend(cluster.members("postgres", "standby"), b"walreceiver", undo)


def fill_valkey(cluster: WatchedCluster, undo: ExitStack) -> None:
    password = urlsplit(cluster.app.url("REDIS_URL")).password
    with cluster.open_socket("REDIS_URL") as session, session.makefile() as replies:
        session.sendall(f'AUTH {password}\r\nEVAL "{FILL_MEMORY_SCRIPT}" 0\r\nSET key value\r\n'.encode())
        assert [replies.readline() for _ in range(3)][-1].startswith("-OOM")


def fill_postgres_volumes(cluster: WatchedCluster, undo: ExitStack) -> None:
    for machine, job in cluster.members("postgres", "standby") + cluster.members("postgres", "primary"):
        size_bytes = shutil.disk_usage(machine.root / f"proc/{job.pid}/root/data").free - 4 * MIB
        machine.run("hostd", "exec", job.spec.id, "--", *AS_SERVER, "fallocate", f"-l{size_bytes}", "/data/filler")


def use_all_mariadb_connections(cluster: WatchedCluster, undo: ExitStack) -> None:
    url, ((machine, job),) = urlsplit(cluster.app.url("MYSQL_URL")), cluster.members("mysql", "primary")
    login = {"user": url.username, "password": url.password, "ssl_disabled": True}
    with entered_namespace(machine.link):
        for _ in range(200):
            with suppress(pymysql.OperationalError):
                undo.enter_context(pymysql.connect(host=job.host_ip, port=job.ports[0], **login))


def use_all_postgres_connections(cluster: WatchedCluster, undo: ExitStack) -> None:
    url = cluster.app.url()
    for _ in range(cluster.resource("postgres").connections_max):
        undo.callback(connect_from(cluster.app.node, url, connect_timeout=30).close)


def make_mariadb_read_only(cluster: WatchedCluster, undo: ExitStack) -> None:
    ((machine, job),) = cluster.members("mysql", "primary")
    client = ("mariadb", "--no-defaults", "--socket=/tmp/member/mariadb.sock", "--skip-ssl", "--user=nobody")
    machine.run("hostd", "exec", job.spec.id, "--", *AS_SERVER, *client, "-e", "SET GLOBAL read_only = ON")


def make_postgres_read_only(cluster: WatchedCluster, undo: ExitStack) -> None:
    cluster.app.query(f"ALTER DATABASE {urlsplit(cluster.app.url()).path[1:]} SET default_transaction_read_only = on")


@ends_problem("database-down", "database-volume")
@pytest.mark.parametrize(
    ("provider", "cause", "reason", "remedy"),
    [
        ("postgres", suspend_standbys, "no standby confirms", ""),
        ("redis", fill_valkey, "memory is full", "resize"),
        ("mysql", use_all_mariadb_connections, "connections are in use", "restart"),
        ("postgres", make_postgres_read_only, "read-only", "psql"),
        ("redis", suspend_valkey, "did not finish", "restart"),
        ("postgres", use_all_postgres_connections, "connections are in use", ""),
        ("mysql", make_mariadb_read_only, "read-only", "restart"),
        ("postgres", fill_postgres_volumes, "volume is full", "resize"),
    ],
)
def test_database_without_writes_is_one_prompt_alert_whose_hint_ends_it(
    cluster: WatchedCluster, provider: str, cause: Callable[[WatchedCluster, ExitStack], None], reason: str, remedy: str
) -> None:
    """`remedy` is a word of the hint's command. Without one, the test undoes the fault."""
    cluster.wait_until_resolved(f"hello-{provider}")
    count = len(cluster.messages)
    with ExitStack() as undo:
        cause(cluster, undo)
        message = cluster.expect_outage(provider, time.monotonic())
        assert "accepts" in cluster.app.flynn("resource", "info", provider)
        if remedy:
            cluster.app.node.run(*hint_command(message["problem"]["hint"], remedy))
            cluster.wait_until_healthy()
    cluster.wait_until_healthy()
    assert (reason in message["text"], message["problem"]["app"]) == (True, "hello")
    assert [item for item in cluster.messages[count:] if item["event"] == "started"] == [message]


def test_planned_reboot_of_each_node_sends_nothing(cluster: WatchedCluster) -> None:
    cluster.wait_until_resolved()
    count = len(cluster.messages)
    for machine in cluster.lab.machines():
        print(machine.run("hostd", "drain", machine.name))
        cut_power([machine])
        time.sleep(POWER_OFF_S)
        listing = cluster.app.try_flynn("problems").text
        print(listing)
        machine.power_on()
        cluster.wait_until_healthy()
        machine.run("hostd", "undrain", machine.name)
        assert f"Node {machine.name} (" in listing
        assert "silenced" in listing
    cluster.wait_for("the silences end", lambda: cluster.app.flynn("alert", "silence", "list", "--json") == "[]")
    cluster.wait_until_healthy()
    assert cluster.messages[count:] == []


@ends_problem("node-down", "database-degraded")
def test_loss_of_the_leader_with_two_databases_and_the_volume_sends_at_most_three(cluster: WatchedCluster) -> None:
    cluster.wait_until_resolved()
    node, count = cluster.app.node, len(cluster.messages)
    name = next(row["id"] for row in json.loads(node.run("hostd", "nodes", "--json")) if row["is_controller_leader"])
    for app in (cluster.resource("redis").appliance, cluster.resource("mysql").appliance, "hello"):
        volumes = json.loads(node.run("flynn", "-a", app, "volume", "list", "--json"))
        if all(volume["host_id"] != name for volume in volumes):
            node.run("flynn", "-a", app, "volume", "move", volumes[0]["name"], name)
    cluster.wait_until_healthy()
    lost_s = time.monotonic()
    cut_power([cluster.lab[name]])
    time.sleep(3 * POWER_OFF_S)
    listing = cluster.app.try_flynn("problems").text
    print(listing)
    cluster.lab[name].power_on()
    cluster.wait_until_healthy()
    cluster.wait_until_resolved()
    time.sleep(POWER_OFF_S)
    print(f"{len(cluster.messages) - count} messages, including resolutions")
    cluster.expect_outage("mysql", lost_s)
    assert "hello-redis of app hello accepts no writes" not in str(cluster.messages[count:])  # It has a replica.
    assert all(text in listing for text in ("is degraded", f"Start node {name}.", "Start the node."))
    assert len(cluster.messages) - count <= 3


def test_restore_sends_nothing(cluster: WatchedCluster) -> None:
    node, count = cluster.app.node, len(cluster.messages)
    node.run("hostd", "backup", "/root/backup.tar.zst")
    node.run("hostd", "restore", "--remove-apps", "/root/backup.tar.zst", timeout_s=1800)
    cluster.wait_until_healthy()
    assert "hook" in cluster.app.flynn("alert", "list")
    assert [item for item in cluster.messages[count:] if item["event"] == "started"] == []


@ends_problem("blob")
def test_push_replaces_missing_blobs(cluster: WatchedCluster) -> None:
    node = cluster.app.node
    for machine in cluster.lab.machines():
        for job in up_jobs(machine, "blobstore"):
            machine.run("hostd", "exec", job.spec.id, "--", "sh", "-c", "rm -rf /data/blobs/sha256/*")
    cluster.wait_for("the blobs are reported", lambda: "rebuild" in str(hints_of(node, "blob")), 150)
    env = (
        "env",
        "EMAIL=me@lab.test",
        "GIT_SSH_COMMAND=ssh -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null",
    )
    node.run(*env, "git", "commit", "--allow-empty", "-m", "Again", cwd="/root/hello")
    for hint in hints_of(node, "blob"):
        node.run(*env, *hint_command(hint, "git push"), cwd="/root/hello")
    cluster.wait_for("the problems end", lambda: not hints_of(node, "blob"), 150)
