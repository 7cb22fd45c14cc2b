"""Every disk of a cluster is destroyed under constant writes, and one command restores it from its recovery kit."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import socket
import ssl
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import urlsplit

import psycopg
import pymysql  # type: ignore[import-untyped]
import pytest

from discovery import clock
from discovery.wire.errors import ServiceError
from discovery.wire.tls.certificates import create_self_signed
from hostd.types.cluster import DRILL_NOTICE, HostStatus
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import is_serving, start_empty_node, start_node, start_three_nodes, up_jobs, wait_for_platform
from tests.lab.support import hints_of, run_in_app
from tests.lab.temporary import task_bugs_on
from tests.support.s3 import S3Engine, S3Server, best_engine, s3_server
from tests.support.secret_scan import find_secrets
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import connect_from
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ProcessResult, entered_namespace

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(5400),
]
PROVIDERS = {"pg": "postgres", "redis": "redis", "mysql": "mysql"}
POSTGRES_LOSS_MAX_S = 60
WRITE_INTERVAL_S = 0.5
PLANTED = f"planted{secrets.token_hex(12)}"
"""It is in a variable, the repository, the slug, each database and the volume."""
PUSH_WORKER_SCRIPT = """
set -e
cd hello
echo "while :; do echo \\$(date +%s.%N) $1 >>/data/ledger; sleep 0.5; done" >worker.sh
echo 'worker: sh worker.sh' >Procfile
git add .
EMAIL=me@lab.test git commit -qm Worker
git push -q flynn main
"""
KILL_SCRIPT = """
touch started
has_restored_key() { [ .flynnrc -nt started ]; }
"$@" >log 2>&1 &
until has_restored_key && flynn -a hello resource list | grep -q 'postgres.*ready'; do
    kill -0 $! || { cat log; exit 1; }
    if has_restored_key; then kill -STOP $!; sleep 3; else sleep 0.01; fi
    ((SECONDS < 600)) || { kill -9 $!; cat log; exit 1; }
done
kill -9 $!
"""
"""Kill a restore after its PostgreSQL server has begun to write to the new prefix."""


def use_ledger(node: Machine, url: str, new_entry: float = 0) -> list[float]:
    """Append a time to the ledger in a database, or else return all of its times."""
    parts, host = urlsplit(url), node.request("api/hostd.sock", "/status", HostStatus).gateway
    statements = ["SELECT at FROM ledger ORDER BY at"]
    if new_entry:
        statements = ["CREATE TABLE IF NOT EXISTS ledger (at FLOAT8, note TEXT)"]
        statements += [f"INSERT INTO ledger VALUES ({new_entry}, '{PLANTED}')"]
    if parts.scheme == "postgres":
        with connect_from(node, url, connect_timeout=30) as session:
            result = session.execute(";".join(statements))
            return [] if new_entry else [at for (at,) in result]
    with entered_namespace(node.link):
        if parts.scheme == "redis":
            command = f"RPUSH {PLANTED} {new_entry}" if new_entry else f"LRANGE {PLANTED} 0 -1"
            with socket.create_connection((host, parts.port), 10) as stream, stream.makefile() as replies:
                stream.sendall(f"AUTH {parts.password}\r\n{command}\r\nQUIT\r\n".encode())
                lines = replies.read().splitlines()
            if lines.count("+OK") != 2 or lines[1].startswith("-"):
                raise ConnectionError(lines)
            return [float(line) for line in lines if line[0].isdecimal()]
        login = {"user": parts.username, "password": parts.password, "database": parts.path[1:], "ssl_disabled": True}
        with pymysql.connect(host=host, port=parts.port, autocommit=True, read_timeout=10, **login) as connection:
            cursor = connection.cursor()
            for statement in statements:
                cursor.execute(statement)
            return [at for (at,) in cursor.fetchall()]


class KitCluster:
    """The app `hello` with its databases, on whichever cluster currently runs it. Databases are keyed by command."""

    def __init__(self, lab: Lab, s3: S3Server) -> None:
        self.lab, self.s3, self.node = lab, s3, lab.machine("a")
        self.app = DatabaseApp(self.node, "hello")
        self.key = ""
        self.urls: dict[str, str] = {}
        self.acknowledged: dict[str, list[float]] = {}
        self.destroyed_at = 0.0

    def run_with_keys(self, *args: str, script: str = 'exec "$@"') -> ProcessResult:
        """Run a command that ends with the bucket's URL. The machine has only the bucket's keys and the kit's."""
        (self.node.root / "root/s3-ca.pem").write_text(self.s3.ca_file.read_text())
        env = {
            "AWS_ACCESS_KEY_ID": self.s3.key,
            "AWS_SECRET_ACCESS_KEY": self.s3.secret,
            "HOSTD_RECOVERY_KEY": self.key,
        }
        exports = "".join(f"export {name}={shlex.quote(value)}\n" for name, value in env.items())
        args = ("hostd", *args, self.s3.access().url, "--ca", "s3-ca.pem")
        return self.node.try_run(
            "bash", "-c", 'eval "$(cat)"', "-", *args, stdin=exports + script, timeout_s=BUILD_TIMEOUT_S
        )

    def set_up(self, commands: Sequence[str]) -> None:
        result = self.run_with_keys("kit", "setup", "--wait", "0")
        assert "AGE-SECRET-KEY-1" in result.out, result.text
        (self.key,) = set(re.findall(r"AGE-SECRET-KEY-1\w+", result.out))
        self.app.flynn("scale", "web=1")
        for command in commands:
            args = ("flynn", "-a", "hello", "resource", "add", PROVIDERS[command], "--as", command.upper())
            self.node.run(*args, timeout_s=BUILD_TIMEOUT_S)
            self.urls[command], self.acknowledged[command] = self.app.url(f"{command.upper()}_URL"), []

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Write to each database constantly."""
        stop = threading.Event()

        def write(command: str) -> None:
            use_ledger(self.node, self.urls[command], now_s := round(clock.now_s(), 3))
            self.acknowledged[command].append(now_s)

        def keep_writing(command: str) -> None:
            while not stop.wait(WRITE_INTERVAL_S):
                with suppress(OSError, ServiceError, psycopg.Error, pymysql.Error):
                    write(command)

        for command in self.urls:
            write(command)
        threads = [threading.Thread(target=keep_writing, args=(command,)) for command in self.urls]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            stop.set()
            for thread in threads:
                thread.join()

    def back_up(self) -> float:
        """Take the snapshots that a schedule would. Return a time that the bucket covers, also with the state."""
        for command in self.urls.keys() - {"pg"}:
            self.app.flynn(command, "backups", "create")
        wait_until("the kit is complete", lambda: self.node.run("hostd", "kit", "check", stdin=self.key), 300)
        moment_at = clock.now_s() + 1  # The bucket's times have whole seconds.
        wait_until("a later write succeeds", lambda: self.acknowledged["pg"][-1] > moment_at + 1)
        ((segment,),) = self.app.query("SELECT pg_walfile_name(pg_current_wal_lsn() - 1)", "PG_URL")
        wait_until("its WAL is archived", lambda: self.prefixes(f"/{segment}-"), 180)
        return moment_at

    def destroy(self) -> None:
        assert not [*filter(None, map(task_bugs_on, self.lab.machines()))]
        self.destroyed_at = clock.now_s()
        self.lab.remove(*self.lab.machines())

    def restore(self, *options: str) -> dict[str, float]:
        """Restore the cluster, and return the reported time of each item."""
        started_s = time.monotonic()
        result = self.run_with_keys("restore", *options, "--from")
        assert result.status == 0, result.text
        print(
            f"restore {options} took {time.monotonic() - started_s:.0f} s", result.out.partition("Restored to these")[2]
        )
        wait_until("the app serves", lambda: is_serving(self.node), 180)
        assert {command: self.app.url(f"{command.upper()}_URL") for command in self.urls} == self.urls
        reported = re.findall(r"^  (.+): (\S+Z)$", result.out, re.MULTILINE)
        return {label: datetime.fromisoformat(text).timestamp() for label, text in reported}

    def last_write_at(self, command: str, url: str = "") -> float:
        """Return the time of a database's last write, after checking that it has every acknowledged one before it."""
        times_at = use_ledger(self.node, url or self.urls[command])
        assert {at for at in self.acknowledged[command] if at <= times_at[-1]} <= set(times_at)
        return times_at[-1]

    def check_stops_at(self, moment_at: float, url: str = "") -> None:
        """Check that PostgreSQL has the writes before a time, and no others. One write may have been in progress."""
        assert [at for at in self.acknowledged["pg"] if at < moment_at][-2] <= self.last_write_at("pg", url) < moment_at

    def check_earlier_restore(self, moment_at: float) -> None:
        for command in self.urls:
            self.app.flynn(command, "restore", "--at", iso_time(moment_at), "--as", f"OLD_{command.upper()}")
            assert self.last_write_at(command, self.app.url(f"OLD_{command.upper()}_URL")) < moment_at
        self.check_stops_at(moment_at, self.app.url("OLD_PG_URL"))

    def bucket_contents(self) -> dict[str, bytes]:
        return {key: self.s3.get(key) for key in self.s3.objects()}

    def prefixes(self, containing: str = "") -> set[str]:
        return {key.partition("/")[0] for key in self.s3.objects() if containing in key}

    def wait_until_healthy(self) -> str:
        return wait_until("doctor finds no problem", lambda: self.node.run("hostd", "doctor"), 240)


def iso_time(moment_at: float) -> str:
    return datetime.fromtimestamp(moment_at, UTC).isoformat()


@contextmanager
def kit_cluster(lab: Lab, directory: Path, engine: S3Engine) -> Iterator[KitCluster]:
    lab.remove(*lab.machines())
    with s3_server(directory, lab.gateway, has_tls=True, engine=engine) as s3:
        try:
            yield KitCluster(lab, s3)
        except Exception:
            script = "hostd doctor; flynn resource list --all; tail -n 25 /var/lib/hostd/logs/[bcmpr]*/*.data"
            for machine in lab.machines():
                print(machine.try_run("sh", "-c", script).text)
            raise


@contextmanager
def outside_receiver(address: str) -> Iterator[tuple[str, list[str]]]:
    """Yield the URL of a server for alerts and logs, and the path and body of each request that it gets."""
    requests: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            requests.append(f"{self.path} {self.rfile.read(int(self.headers['Content-Length']))!r}")
            self.send_response_only(204)
            self.end_headers()

    with ThreadingHTTPServer((address, 0), Handler) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            yield f"http://{address}:{server.server_port}", requests
        finally:
            server.shutdown()


@pytest.mark.cluster
def test_one_command_restores_a_lost_node_and_its_history(lab: Lab, tmp_path: Path) -> None:
    with kit_cluster(lab, tmp_path, best_engine()) as cluster:
        start_node(lab)
        cluster.set_up(["pg"])
        with cluster.writing():
            moment_at = cluster.back_up()
            cluster.destroy()
        start_empty_node(lab)
        cluster.restore()
        assert cluster.destroyed_at - cluster.last_write_at("pg") <= POSTGRES_LOSS_MAX_S
        cluster.check_earlier_restore(moment_at)


def add_everything_else(cluster: KitCluster, receiver_url: str) -> list[str]:
    """Add a worker, a volume, cron, a user, a certificate, alerts and a drain. Return the secrets among them."""
    node, flynn = cluster.node, cluster.app.flynn
    node.run("bash", "-c", PUSH_WORKER_SCRIPT, "-", PLANTED)
    flynn("volume", "add", "data:/data", "-s", "64M")
    flynn("env", "set", f"API_KEY={PLANTED}")
    flynn("scale", "worker=1")
    flynn("cron", "add", "tick", "* * * * *", "--", "sh", "-c", "echo tick; date +%s >/data/tick")
    certified = create_self_signed("shop.example.test", ["shop.example.test"])
    (node.root / "root/chain.pem").write_bytes(certified.certificate_pem)
    (node.root / "root/key.pem").write_bytes(certified.key_pem)
    flynn("route", "add", "http", "shop.example.test", "--cert", "chain.pem", "--key", "key.pem")
    flynn("drain", "add", f"{receiver_url}/logs")
    node.run("flynn", "alert", "add", "ops", f"{receiver_url}/alerts")
    node.run("flynn", "user", "add", "alice")
    passwords = [str(urlsplit(url).password) for url in cluster.urls.values()]
    return [PLANTED, cluster.key, cluster.s3.secret, certified.key_pem.decode().splitlines()[2], *passwords]


def identity_of(node: Machine) -> tuple[object, ...]:
    """Return what clients recognize a cluster by: its certificate, users and keys."""
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with context.wrap_socket(
        socket.create_connection((node.address, 443), 30), server_hostname="shop.example.test"
    ) as tls:
        certificate = tls.getpeercert(binary_form=True)
    keys = re.findall(r"^(?:key|pin) = .*", node.run("cat", ".flynnrc"), re.MULTILINE)
    return certificate, keys, node.run("flynn", "user", "list", "--json")


def volume_times_at(node: Machine) -> list[float]:
    return [float(line.split()[0]) for line in run_in_app(node, "cat /data/ledger").splitlines()]


def check_drill(cluster: KitCluster) -> None:
    node = start_empty_node(cluster.lab)
    cluster.restore("--drill")
    node.run("sync")
    node.power_on()
    wait_for_platform(cluster.lab)
    wait_until("the app serves after a reboot", lambda: is_serving(node), 180)
    wait_until("the databases run", lambda: {item.state for item in cluster.app.resources()} == {"ready"}, 300)
    assert DRILL_NOTICE.partition(".")[0] in cluster.wait_until_healthy()
    assert all(map(cluster.last_write_at, cluster.urls))
    cluster.app.flynn("pg", "backups", "create")
    assert volume_times_at(node)[-1] < cluster.destroyed_at
    assert [job.spec.labels["type"] for job in up_jobs(node, "hello")] == ["web"]
    assert "tick" not in cluster.app.flynn("cron")
    assert cluster.run_with_keys("kit", "setup").status == cluster.run_with_keys("blobstore", "s3").status == 75
    everything = {"key": "AA==", "range_end": "AA=="}
    store = {"store": json.dumps(node.request("discovery/discovery.sock", "/v3/kv/range", dict, everything)).encode()}
    assert find_secrets(store, [PLANTED])
    assert not find_secrets(store, [cluster.s3.secret, cluster.key])
    assert not task_bugs_on(node)
    cluster.lab.remove(node)


@pytest.mark.parametrize("engine", ["garage", "minio"])
def test_three_lost_nodes_are_restored_on_one(lab: Lab, tmp_path: Path, engine: S3Engine) -> None:
    with kit_cluster(lab, tmp_path, engine) as cluster, outside_receiver(lab.gateway) as (receiver_url, requests):
        node, flynn = start_three_nodes(lab)[0], cluster.app.flynn
        cluster.set_up([*PROVIDERS])
        with cluster.writing():
            planted = add_everything_else(cluster, receiver_url)
            identity = identity_of(node)
            flynn("volume", "backups", "create", "data")
            volume_backup = json.loads(flynn("volume", "backups", "data", "--json"))[0]["backups"][-1]
            moment_at = cluster.back_up()
            writes_until_at = clock.now_s() + 25  # Lose the cluster late in an interval of the WAL archive.
            wait_until("more writes succeed", lambda: cluster.acknowledged["pg"][-1] > writes_until_at)
            cluster.destroy()
        contents = cluster.bucket_contents()
        assert not find_secrets(contents | {"names": " ".join(contents).encode()}, planted)

        requests.clear()
        check_drill(cluster)
        assert (cluster.bucket_contents() == contents, requests) == (True, [])

        start_empty_node(lab)
        reported_at = cluster.restore()
        last_at = {f"database hello-{PROVIDERS[command]}": cluster.last_write_at(command) for command in PROVIDERS}
        last_at["volume data of app hello"] = max(at for at in volume_times_at(node) if at < cluster.destroyed_at)
        for label, at in last_at.items():
            print(f"{engine}: {label} lost {cluster.destroyed_at - at:.0f} s of writes")
            assert at == pytest.approx(reported_at[label], abs=60)
        assert cluster.destroyed_at - last_at["database hello-postgres"] <= POSTGRES_LOSS_MAX_S
        assert identity_of(node) == identity
        wait_until("the worker runs", lambda: volume_times_at(node)[-1] > cluster.destroyed_at)
        wait_until("cron runs", lambda: int(run_in_app(node, "cat /data/tick") or 0) > cluster.destroyed_at, 180)
        wait_until("logs reach the drain", lambda: any(request.startswith("/logs") for request in requests))
        cluster.wait_until_healthy()
        assert not [request for request in requests if request.startswith("/alerts")]

        cluster.check_earlier_restore(moment_at)
        flynn("scale", "worker=0")
        flynn("volume", "restore", "data", "--backup", volume_backup["id"], "-y")
        assert float(flynn("run", "--", "tail", "-n1", "/data/ledger").split()[0]) < moment_at
        cluster.destroy()
        final_contents = cluster.bucket_contents()
        old_prefix = next(iter(contents)).partition("/")[0]
        assert {key: value for key, value in final_contents.items() if key.startswith(old_prefix)} == contents
        assert not find_secrets(final_contents, planted)


def test_killed_restore_is_repeated_and_survives_a_second_disaster(lab: Lab, tmp_path: Path) -> None:
    with kit_cluster(lab, tmp_path, best_engine()) as cluster:
        start_node(lab)
        cluster.set_up(["pg", "redis"])
        with cluster.writing():
            moment_at = cluster.back_up()
            cluster.destroy()
        node = start_empty_node(lab)
        result = cluster.run_with_keys("restore", "--from", script=KILL_SCRIPT)
        assert result.status == 0, result.text
        assert hints_of(node, "restore-unfinished")
        assert (len(cluster.prefixes()), len(cluster.prefixes("/kit/"))) == (2, 1)
        cluster.restore()
        assert len(cluster.prefixes()) == len(cluster.prefixes("/kit/")) == 2
        assert cluster.run_with_keys("restore", "--from").status == 75

        cluster.acknowledged = {command: use_ledger(node, url) for command, url in cluster.urls.items()}
        restored_at = clock.now_s()
        with cluster.writing():
            cluster.back_up()
            cluster.destroy()
        start_empty_node(lab)
        cluster.restore()
        assert min(map(cluster.last_write_at, cluster.urls)) > restored_at
        cluster.check_earlier_restore(moment_at)

        cluster.restore("--remove-apps", "--at", iso_time(moment_at))
        cluster.check_stops_at(moment_at)
        assert cluster.last_write_at("redis") < moment_at
        cluster.wait_until_healthy()
