"""On a single node, the blob store, the backup store and the agents of Valkey and MariaDB run only when needed."""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

import pytest

from controller.appliances import idle
from hostd.types.jobs import Job
from tests.lab.app_databases import BUILD_TIMEOUT_S
from tests.lab.snapshots import blobs_on, is_serving, up_jobs
from tests.lab.support import active_jobs, doctor_findings
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.e2e,
    pytest.mark.timeout(1200),
]
IDLE_TIMEOUT_S = 420
SERVERS = {"redis": "valkey-server", "mysql": "mariadbd"}


def flynn(node: Machine, *args: str) -> str:
    return node.run("flynn", "-a", "hello", *args, timeout_s=BUILD_TIMEOUT_S)


def member(node: Machine, prefix: str) -> Job:
    (job,) = (job for job in active_jobs(node, prefix) if job.spec.labels.get("type", "").startswith("member-"))
    return job


def command_lines(node: Machine, job: Job) -> dict[str, list[str]]:
    """Return a job's processes by their PID on the node."""
    proc_dir, processes = node.root / "proc", {}
    namespace = Path(proc_dir, str(job.pid), "ns/pid").readlink()
    for process in proc_dir.glob("[0-9]*"):
        with suppress(OSError):
            if (process / "ns/pid").readlink() == namespace:
                processes[process.name] = (process / "cmdline").read_text().split("\0")
    return processes


def wait_until_idle(node: Machine, prefix: str) -> Job:
    def is_idle() -> bool:
        return any(idle.__name__ in args for args in command_lines(node, member(node, prefix)).values())

    wait_until(f"the agent of {prefix} is idle", is_idle, IDLE_TIMEOUT_S)
    return member(node, prefix)


def wait_until_blob_store_exits(node: Machine) -> None:
    (job,) = up_jobs(node, "blobstore")

    def is_running() -> bool:
        return any(args[2:3] == ["controller.blobstore.daemon"] for args in command_lines(node, job).values())

    wait_until("the blob store exits", lambda: not is_running(), IDLE_TIMEOUT_S)


def server_pid(node: Machine, provider: str) -> str:
    return node.run("pgrep", "--oldest", "--exact", SERVERS[provider]).strip()


@pytest.fixture(scope="module")
def databases(node: Machine) -> None:
    for provider in SERVERS:
        flynn(node, "resource", "add", provider)


@pytest.mark.usefixtures("databases")
def test_backups_wake_the_agents_and_the_backup_store_without_a_restart(node: Machine) -> None:
    jobs = {prefix: wait_until_idle(node, prefix).spec.id for prefix in (*SERVERS, "backups")}
    pids = [server_pid(node, provider) for provider in SERVERS]
    assert doctor_findings(node) == []
    for provider in SERVERS:
        flynn(node, provider, "backups", "create")
        flynn(node, provider, "backups", "verify")
    assert {prefix: wait_until_idle(node, prefix).spec.id for prefix in jobs} == jobs
    assert [server_pid(node, provider) for provider in SERVERS] == pids
    for job_id in jobs.values():
        log = node.run("sh", "-c", f"hostd log {job_id} 2>&1")
        assert ("resuming the agent after" not in log, log.count("this member is the primary")) == (True, 1), log


@pytest.mark.usefixtures("databases")
@pytest.mark.parametrize("provider", SERVERS)
def test_hung_server_is_reported_and_dead_server_is_replaced(node: Machine, provider: str) -> None:
    def app_state() -> str:
        (app,) = json.loads(node.run("flynn", "apps", "--json"))
        return str(app["state"])

    wait_until_idle(node, provider)
    pid = server_pid(node, provider)
    node.run("kill", "-STOP", pid)
    wait_until("the app is degraded", lambda: app_state() == "degraded", 90)
    node.run("kill", "-CONT", pid)
    wait_until("the app is up", lambda: app_state() == "up", 60)
    wait_until_idle(node, provider)
    node.run("kill", "-KILL", pid)
    wait_until("another server runs", lambda: server_pid(node, provider) != pid, 60)


@pytest.mark.usefixtures("databases")
def test_server_of_an_idle_agent_shuts_down_cleanly(node: Machine) -> None:
    job = wait_until_idle(node, "redis")
    node.run("hostd", "stop", job.spec.id)
    assert "ready to exit" in node.run("sh", "-c", f"hostd log {job.spec.id} 2>&1")
    assert node.request("api/hostd.sock", f"/jobs/{job.spec.id}", Job).exit_status == 0


def test_blob_store_starts_for_a_backup_and_for_a_new_node(lab: Lab, node: Machine) -> None:
    wait_until_blob_store_exits(node)
    node.run("hostd", "backup", "/root/backup.tar.zst")
    wait_until_blob_store_exits(node)
    other = lab.add_node()
    wait_until("the new node has a blob store", lambda: up_jobs(other, "blobstore"), 240)
    wait_until("the blobs are replicated", lambda: blobs_on(node) <= blobs_on(other), 60)
    assert is_serving(node)
