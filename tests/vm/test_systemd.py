"""hostd as a systemd service, before and after a power cut. The tests run in order, across two boots.

They run only in the virtual machine of `make test-vm`, where PID 1 is systemd and the machine can be reset.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from hostd.types.jobs import Job
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, copy_images, sh

ROOT = Path(__file__).parents[2]
STATE_DIR = Path("/payload/state")
UNIT_FILE = Path("/etc/systemd/system/hostd.service")
pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(900)]
first_boot = pytest.mark.needs(machine.VM_FIRST_BOOT)
second_boot = pytest.mark.needs(machine.VM_SECOND_BOOT)


@dataclass
class SystemdNode(LabNode):
    """The virtual machine itself as a node."""

    @property
    def run_dir(self) -> Path:
        return Path("/run/hostd")

    @property
    def state_dir(self) -> Path:
        return STATE_DIR

    def environment(self) -> dict[str, str]:
        return {"PATH": os.environ["PATH"]}

    def netns_command(self, *command: str) -> list[str]:
        return list(command)

    def systemctl(self, *args: str) -> str:
        return sh("systemctl", *args)

    @property
    def main_pid(self) -> int:
        return int(self.systemctl("show", "-P", "MainPID", "hostd"))

    def is_serving(self) -> bool:
        try:
            return bool(self.status().host_id)
        except Exception:  # noqa: BLE001 — still starting
            return False

    def wait_serving(self) -> None:
        wait_until("hostd serves requests", self.is_serving)

    def running_jobs(self) -> list[Job]:
        return [job for job in self.jobs(active="") if job.status == "running"]


@pytest.fixture(scope="module")
def node() -> Iterator[SystemdNode]:
    yield SystemdNode("vm", STATE_DIR, True)
    print(sh("journalctl", "-u", "hostd", "--no-pager", "-n", "80"))


def append_script(name: str) -> tuple[str, ...]:
    return ("/bin/sh", "-c", f"echo {name} >> /data/order; sync; exec sleep 1000000")


def is_running(node: SystemdNode, name: str) -> bool:
    job = node.job(name)
    assert job.status in ("pending", "starting", "running"), (job.status, job.error, node.log(name))
    return job.status == "running"


@first_boot
def test_unit_starts_hostd_and_waits_for_readiness(node: SystemdNode) -> None:
    STATE_DIR.mkdir(mode=0o700)
    copy_images(STATE_DIR)
    UNIT_FILE.write_text((ROOT / "packaging/hostd.service").read_text().replace("@VENV@", str(ROOT / ".venv")))
    Path("/etc/hostd").mkdir()
    Path("/etc/hostd/hostd.toml").write_text(f'state_dir = "{STATE_DIR}"\nhost_ip = "192.0.2.1"\nhost_id = "testvm"\n')
    drop_in_dir = UNIT_FILE.with_name("hostd.service.d")
    drop_in_dir.mkdir()
    # The virtual machine has no network card, so give it a dummy uplink.
    (drop_in_dir / "net.conf").write_text(
        "[Service]\nExecStartPre=-ip link add up0 type veth peer name out0\n"
        "ExecStartPre=-ip addr add 192.0.2.1/24 dev up0\nExecStartPre=-ip link set up0 up\n"
        "ExecStartPre=-ip link set out0 up\nExecStartPre=-ip route add default via 192.0.2.2\n"
        f"[Unit]\nRequiresMountsFor={STATE_DIR}\n"
    )
    node.systemctl("daemon-reload")
    node.systemctl("enable", "--now", "hostd")
    assert node.is_serving()  # `systemctl start` waits for readiness
    status = node.status()
    assert status.cgroup_version == 2
    assert status.features["cgroup controllers missing"] == "none"


@first_boot
def test_job_has_its_limits_and_its_volume_and_serves_its_port(node: SystemdNode) -> None:
    limits = Resources(memory_bytes=96 * MIB, pids_max=32, cpu_quota_millicores=900)
    volumes = (VolumeMount(name="site", path="/site", size_bytes=16 * MIB),)
    # The first job fills the volume, and then reads more than its memory can hold.
    script = (
        "echo Hello >/site/index.html; head -c 32M /dev/zero >/site/big; echo $?; rm /site/big; exec tail /dev/zero"
    )
    node.start(node.spec("writer", "/bin/sh", "-c", script, resources=limits, volumes=volumes))
    assert node.wait_ended("writer").end_reason == "oom"
    assert "1" in node.log("writer"), "the volume has accepted more than its size"

    command = ("python3", "-m", "http.server", "--directory", "/site", "8080")
    ports = (Port(service="site", target=8080),)
    node.start(node.spec("server", *command, image="system", resources=limits, volumes=volumes, ports=ports))
    job = node.wait_up("server")
    assert node.curl(f"http://{job.host_ip}:{job.ports[0]}/") == "Hello\n"
    cgroup = Path("/sys/fs/cgroup/hostd/server")
    assert (cgroup / "memory.max").read_text() == f"{96 * MIB}\n"
    assert (cgroup / "pids.max").read_text() == "32\n"
    assert (cgroup / "cpu.max").read_text() == "90000 100000\n"
    assert node.stop("server").status == "done"


@first_boot
def test_basic_operator_commands_work(node: SystemdNode) -> None:
    def hostd_output(*args: str) -> str:
        result = node.hostd(*args)
        assert result.returncode == 0, (args, result.stdout, result.stderr)
        return result.stdout

    print(hostd_output("up"), hostd_output("status"))
    assert hostd_output("run", "--image", "base", "--", "/bin/echo", "hi") == "hi\n"
    node.start(node.spec("sleeper", "/bin/sleep", "1000000"))
    wait_until("the job runs", lambda: is_running(node, "sleeper"))
    assert hostd_output("exec", "sleeper", "--", "/usr/bin/id", "-u") == "0\n"
    for args in (("ps",), ("stats",), ("df",), ("log", "sleeper"), ("inspect", "sleeper")):
        print(hostd_output(*args))
    assert "sleeper" in hostd_output("stats")
    hostd_output("stop", "sleeper")


@first_boot
def test_systemd_restarts_hostd_without_limit(node: SystemdNode) -> None:
    for _ in range(7):  # by default, systemd stops retrying after five starts in ten seconds
        pid = wait_until("systemd starts hostd", lambda: node.main_pid)
        os.kill(pid, 9)
        wait_until("hostd has exited", lambda pid=pid: node.main_pid != pid)  # type: ignore[misc]
    wait_until("hostd serves requests again", node.is_serving)


@first_boot
def test_jobs_survive_when_hostd_is_killed(node: SystemdNode) -> None:
    for name in ("first", "second", "third"):
        volume = (VolumeMount(name=f"order-{name}", path="/data"),)
        node.start(node.spec(name, *append_script(name), restart="always", volumes=volume))
        wait_until(f"{name} runs", lambda name=name: is_running(node, name))  # type: ignore[misc]
    pids_before = {job.spec.id: job.pid for job in node.running_jobs()}
    assert len(pids_before) == 3
    pid = node.main_pid
    os.kill(pid, 9)
    wait_until("systemd restarts hostd", lambda: node.main_pid not in (0, pid))
    node.wait_serving()
    assert {job.spec.id: job.pid for job in node.running_jobs()} == pids_before


@first_boot
def test_jobs_survive_service_restart_and_stop(node: SystemdNode) -> None:
    pids_before = {job.spec.id: job.pid for job in node.running_jobs()}
    node.systemctl("restart", "hostd")
    node.wait_serving()
    assert {job.spec.id: job.pid for job in node.running_jobs()} == pids_before
    node.systemctl("stop", "hostd")
    assert all(Path(f"/proc/{pid}").exists() for pid in pids_before.values())
    node.systemctl("start", "hostd")
    node.wait_serving()
    assert {job.spec.id: job.pid for job in node.running_jobs()} == pids_before


@first_boot
def test_down_stops_all_jobs_and_systemd_does_not_restart_hostd(node: SystemdNode) -> None:
    result = node.hostd("down")
    assert result.returncode == 0, result.stdout + result.stderr
    wait_until("the service is inactive", lambda: node.systemctl("show", "-P", "ActiveState", "hostd") == "inactive\n")
    assert not [path for path in Path("/sys/fs/cgroup").iterdir() if path.name == "hostd"]
    node.systemctl("start", "hostd")
    node.wait_serving()
    wait_until("the jobs with restart=always run", lambda: len(node.running_jobs()) == 3)
    node.start(node.spec("once", "sleep", "1000000"))
    wait_until("the job runs", lambda: node.job("once").status == "running")
    # No sync before the power cut: every acknowledged change must already be on disk.


@second_boot
def test_jobs_restart_after_power_cut(node: SystemdNode) -> None:
    node.wait_serving()
    wait_until("the jobs with restart=always run", lambda: len(node.running_jobs()) == 3)
    running_jobs = sorted(node.running_jobs(), key=lambda job: job.started_at)
    assert [job.spec.id.split("-")[0] for job in running_jobs] == ["first", "second", "third"]


@second_boot
def test_job_without_restart_policy_is_reported_as_lost(node: SystemdNode) -> None:
    job = node.job("once")
    assert job.status == "crashed"
    assert job.exit_status is None
    assert job.end_reason in ("lost", "unknown")


@second_boot
def test_ended_jobs_leave_no_directories_or_cgroups(node: SystemdNode) -> None:
    ids = {job.spec.id for job in node.running_jobs()}
    wait_until(
        "only running jobs have directories", lambda: {path.name for path in (STATE_DIR / "jobs").iterdir()} <= ids
    )
    cgroups = Path("/sys/fs/cgroup/hostd")
    assert {path.name for path in cgroups.iterdir() if path.is_dir()} == ids
    assert shutil.which("hostd")
    result = subprocess.run(["hostd", "down"], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr
    assert not cgroups.exists()
