"""Unmodified Patroni manages two PostgreSQL servers through the store's etcd API, and fails over.

The test runs Debian's PostgreSQL, two Patroni processes as an unprivileged user, and three store members with TLS.
Patroni uses a job certificate that only grants `/service/`, as it would when run as a job.
"""

from __future__ import annotations

import contextlib
import json
import os
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request  # noqa: TID251
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from discovery.wire.errors import ServiceError
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import DaemonProcess
from tests.discovery.etcd.support import POSTGRES_BIN_DIRS, UNPRIVILEGED_USER
from tests.support import machine
from tests.support.ports import free_ports
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.needs(machine.PUBLIC_VENV)]

TIMEOUT_S = 120.0
"""The timeout of one step under load. The whole test takes about 40 s on an idle host."""
TTL_S = 20  # Patroni's minimum.
STORE_MEMBER_COUNT = 3
PASSWORD = "a-test's"
PATRONI_PATH = Path(sys.executable).with_name("patroni")


def wait_for_node(node: PatroniNode, description: str, probe: Callable[[], Any]) -> None:
    """Call `wait_until`, and add the node's log to a timeout error."""
    try:
        wait_until(description, probe, TIMEOUT_S)
    except AssertionError as error:
        error.add_note(node.log)
        raise


def with_private_shared_memory(command: list[str]) -> list[str]:
    """Wrap a command in its own IPC namespace and /dev/shm, because a killed PostgreSQL leaks shared memory.

    The wrapper drops root itself. Without root, the command is returned unchanged and leaks a few bytes.
    """
    if os.geteuid() != 0:
        return command
    account = pwd.getpwnam(UNPRIVILEGED_USER)
    drop_privileges = f"setpriv --reuid={account.pw_uid} --regid={account.pw_gid} --clear-groups"
    script = f'mount -t tmpfs none /dev/shm && exec {drop_privileges} "$@"'
    return ["unshare", "--ipc", "--mount", "sh", "-c", script, "sh", *command]


class PatroniNode:
    """One Patroni process with its PostgreSQL."""

    def __init__(self, name: str, directory: Path, ports: tuple[int, int], store_ports: list[int]) -> None:
        self.name = name
        self.directory = directory / name
        self.directory.mkdir(mode=0o700)
        self.rest_port, self.sql_port = ports
        self.child: subprocess.Popen[bytes] | None = None
        tls = {
            "cacert": str(directory / "ca.pem"),
            "cert": str(directory / "job.pem"),
            "key": str(directory / "job.pem"),
        }
        logins = {"superuser": "postgres", "replication": "replicator", "rewind": "rewinder"}
        local_rule = "127.0.0.1/32 md5"
        (self.directory / "patroni.json").write_text(json.dumps({  # JSON is valid YAML.
            "scope": "demo", "namespace": "/service/", "name": name,
            "restapi": {"listen": f"127.0.0.1:{self.rest_port}", "connect_address": f"127.0.0.1:{self.rest_port}"},
            "etcd3": {"hosts": [f"127.0.0.1:{port}" for port in store_ports], "protocol": "https"} | tls,
            "bootstrap": {
                "dcs": {"ttl": TTL_S, "loop_wait": 1, "retry_timeout": 9, "postgresql": {"use_pg_rewind": True}},
                "initdb": [{"encoding": "UTF8"}, "data-checksums", "no-sync"],
            },
            "postgresql": {
                "listen": f"127.0.0.1:{self.sql_port}", "connect_address": f"127.0.0.1:{self.sql_port}",
                "data_dir": str(self.directory / "data"), "bin_dir": str(POSTGRES_BIN_DIRS[-1]),
                "pgpass": str(self.directory / "pgpass"), "remove_data_directory_on_diverged_timelines": True,
                "authentication": {role: {"username": login, "password": PASSWORD} for role, login in logins.items()},
                "parameters": {"unix_socket_directories": str(self.directory), "fsync": "off",
                               "wal_log_hints": "on", "shared_buffers": "16MB", "max_connections": 20},
                "pg_hba": [f"host all all {local_rule}", f"host replication replicator {local_rule}"],
            },
        }))  # fmt: skip
        if os.geteuid() == 0:
            for path in (self.directory, self.directory / "patroni.json"):
                shutil.chown(path, UNPRIVILEGED_USER)

    def start(self) -> None:
        with (self.directory / "log").open("ab") as log:
            self.child = subprocess.Popen(
                with_private_shared_memory([str(PATRONI_PATH), str(self.directory / "patroni.json")]),
                stdout=log, stderr=log, cwd=self.directory, start_new_session=True,
                env={"PATH": os.environ["PATH"], "HOME": str(self.directory), "LANG": "C.UTF-8"},
            )  # fmt: skip

    @property
    def log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")[-4000:]

    def state(self) -> dict[str, Any]:
        """Return Patroni's status, or an empty dictionary if it does not respond."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.rest_port}/patroni", timeout=5) as response:  # noqa: TID251
                return dict(json.load(response))
        except urllib.error.HTTPError as error:
            with error:
                return dict(json.load(error))
        except (OSError, ValueError):
            return {}

    def is_leader(self) -> bool:
        state = self.state()
        return state.get("role") in ("primary", "master") and state.get("state") == "running"

    def is_replica(self) -> bool:
        state = self.state()
        return state.get("role") == "replica" and state.get("replication_state") == "streaming"

    def sql(self, statement: str) -> str:
        """Run a statement, assert that it succeeds, and return its output."""
        environment = os.environ | {"PGPASSWORD": PASSWORD, "PGCONNECT_TIMEOUT": "10"}
        command = [
            str(POSTGRES_BIN_DIRS[-1] / "psql"),
            "-h",
            "127.0.0.1",
            "-p",
            str(self.sql_port),
            "-U",
            "postgres",
            "-Atqc",
            statement,
        ]
        result = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=TIMEOUT_S, check=False
        )
        assert result.returncode == 0, result.stderr
        return result.stdout.strip()

    def postmaster_pid(self) -> int:
        """Return the postmaster's PID, or 0 if it is not running."""
        try:
            pid = int((self.directory / "data/postmaster.pid").read_text().split()[0])
            is_this_node = str(self.directory).encode() in Path(f"/proc/{pid}/cmdline").read_bytes()
        except (OSError, ValueError, IndexError):
            return 0
        return pid if is_this_node else 0

    def kill(self) -> None:
        """Kill Patroni and PostgreSQL together, as a power failure would."""
        assert self.child is not None
        pid = self.postmaster_pid()
        self.child.kill()
        if pid:
            os.kill(pid, signal.SIGKILL)
        self.child.wait(TIMEOUT_S)
        wait_until(f"{self.name}'s processes exit", lambda: not processes_of(self.directory), TIMEOUT_S)

    def close(self) -> None:
        if self.child is not None and self.child.poll() is None:
            self.kill()


def processes_of(directory: Path) -> list[int]:
    """Return the PIDs whose working directory is under `directory`, or whose command line mentions it."""
    pids = []
    for entry in Path("/proc").glob("[0-9]*"):
        try:
            cwd, cmdline = os.readlink(entry / "cwd"), (entry / "cmdline").read_bytes()
        except OSError:
            continue
        if cmdline and (cwd.startswith(str(directory)) or str(directory).encode() in cmdline):
            pids.append(int(entry.name))
    return pids


@pytest.fixture
def directory() -> Iterator[Path]:
    """Yield a directory that unprivileged users can enter."""
    assert POSTGRES_BIN_DIRS, "PostgreSQL is not installed: make deps"
    path = Path(tempfile.mkdtemp(prefix="patroni-"))
    path.chmod(0o755)
    yield path
    shutil.rmtree(path)


@dataclass
class StoreDaemons:
    """The store's daemon processes and their TLS ports."""

    daemons: list[DaemonProcess]
    ports: list[int]

    def leader(self) -> DaemonProcess:
        """Return the daemon that reports itself as the leader."""
        for daemon in self.daemons:
            with contextlib.suppress(ServiceError):
                raw = SyncHttpClient(daemon.address, timeout_s=5.0).request("POST", "/v3/maintenance/status", body={})
                status = json.loads(raw)
                if status.get("leader") == status["header"]["member_id"]:
                    return daemon
        raise AssertionError("the store has no leader")


@pytest.fixture
def store(directory: Path) -> Iterator[StoreDaemons]:
    ca = CertificateAuthority.ensure(directory / "ca")
    (directory / "ca.pem").write_bytes((directory / "ca/ca.pem").read_bytes())
    (directory / "server.pem").write_bytes(ca.issue_server(["127.0.0.1"]))
    (directory / "job.pem").write_bytes(ca.issue_client("database", role="job", prefixes=["/service/"]))
    (directory / "ca.pem").chmod(0o644)
    (directory / "job.pem").chmod(0o600)
    if os.geteuid() == 0:
        shutil.chown(directory / "job.pem", UNPRIVILEGED_USER)
    ports, raft_ports = free_ports(STORE_MEMBER_COUNT), free_ports(STORE_MEMBER_COUNT)
    member_list = ",".join(f"{number}=127.0.0.1:{port}" for number, port in enumerate(raft_ports))
    daemons = []
    for number in range(STORE_MEMBER_COUNT):
        state_dir = directory / f"store{number}"
        state_dir.mkdir()
        (state_dir / "member.pem").write_bytes(ca.issue_member(str(number)))
        daemons.append(DaemonProcess(state_dir, [
            f"--api-listen=127.0.0.1:{ports[number]}",
            f"--api-ca={directory}/ca.pem", f"--api-cert={directory}/server.pem",
            f"--member-id={number}", f"--raft-address=127.0.0.1:{raft_ports[number]}",
            f"--initial-members={member_list}",
            f"--tls-ca={directory}/ca.pem", f"--tls-cert={state_dir}/member.pem",
        ]))  # fmt: skip
    try:
        for daemon in daemons:
            daemon.start(is_expected_up=False)
        for daemon in daemons:
            daemon.wait_ready()
        yield StoreDaemons(daemons, ports)
    finally:
        for daemon in daemons:
            if daemon.child is not None and daemon.child.poll() is None:
                daemon.kill()


@pytest.fixture
def nodes(directory: Path, store: StoreDaemons) -> Iterator[list[PatroniNode]]:
    ports = free_ports(4)
    patroni_nodes = [PatroniNode(name, directory, (ports.pop(), ports.pop()), store.ports) for name in ("one", "two")]
    yield patroni_nodes
    for node in patroni_nodes:
        node.close()
    assert not processes_of(patroni_nodes[0].directory)
    assert not processes_of(patroni_nodes[1].directory)


@pytest.mark.timeout(600)
def test_postgresql_survives_store_leader_loss_and_then_fails_over(
    nodes: list[PatroniNode], store: StoreDaemons
) -> None:
    first_node, second_node = nodes
    first_node.start()
    wait_for_node(first_node, "the first node is primary", first_node.is_leader)
    second_node.start()
    first_node.sql("create table items (value text)")
    first_node.sql("insert into items values ('before')")
    wait_for_node(second_node, "the second node is a replica", second_node.is_replica)

    old_leader = store.leader()
    old_leader.kill()
    wait_until("the remaining members elect a leader", store.leader, TIMEOUT_S)
    old_leader.start(is_expected_up=False)
    first_node.sql("insert into items values ('store had a new leader')")
    wait_for_node(second_node, "both rows are replicated", lambda: second_node.sql("select count(*) from items") == "2")
    assert first_node.is_leader(), first_node.log
    assert first_node.state()["timeline"] == 1, "the primary stepped down when the store's leader was killed"

    first_node.kill()
    wait_for_node(second_node, "the replica is promoted", second_node.is_leader)
    second_node.sql("insert into items values ('after')")
    assert second_node.sql("select string_agg(value, ',') from items") == "before,store had a new leader,after"
    assert second_node.state()["timeline"] == 2

    first_node.start()
    wait_for_node(first_node, "the old primary rejoins as a replica", first_node.is_replica)
    wait_for_node(first_node, "all rows are replicated", lambda: first_node.sql("select count(*) from items") == "3")
    assert not first_node.is_leader()
