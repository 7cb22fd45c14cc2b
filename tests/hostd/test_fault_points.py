"""SIGKILL hostd, the spawner or both, before and after each step of a launch, a failed launch and a stop."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.hostd import faulty_daemon
from tests.hostd.crash_recovery import CrashRecoveryTest
from tests.hostd.faulty_daemon import LAUNCH_POINTS, STOP_POINTS, UNDO_POINTS
from tests.support.waiting import wait_until
from vagrant.lab.node import kernel_state, node

pytestmark = [pytest.mark.slow, pytest.mark.needs_root]
VICTIMS = ("hostd", *(pytest.param(victim, marks=pytest.mark.campaign) for victim in ("spawner", "both")))
"""The release gate kills only hostd at each point. test_crash_recovery.py kills the others at random moments."""
_SHORT_SCRIPT = "echo run >> /runs/$NAME; for i in 1 2 3 4 5; do echo o $i; echo e $i >&2; done; sleep 0.2; exit 3"
_LONG_SCRIPT = "trap '$ON_TERM' TERM; echo run >> /runs/$NAME; echo ready; while :; do sleep 0.05; done"


class FaultyNode(CrashRecoveryTest):
    """A node that runs `faulty_daemon`."""

    job_count = 0

    @property
    def fault_file(self) -> Path:
        return self.node.directory / "fault"

    def start_daemon(self) -> None:
        with (self.node.state_dir / "hostd.log").open("ab") as output:
            self.daemon = subprocess.Popen(
                self.node.netns_command(sys.executable, faulty_daemon.__file__),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
                env=self.node.environment() | {"FAULT_FILE": str(self.fault_file)},
            )  # fmt: skip

    def arm_fault(self, point: str, victim: str, job_id: str) -> None:
        self.fault_file.write_text(f"{point} {victim} {job_id}")

    def recover(self, victim: str) -> None:
        """Wait until the fault has triggered, then restart hostd if it was killed."""
        wait_until("the fault has triggered", lambda: not self.fault_file.exists())
        if victim != "spawner":
            assert self.daemon is not None
            self.daemon.wait(30)
            self.start_daemon()
        self.wait_ready()

    def new_job_id(self) -> str:
        self.job_count += 1
        return f"r{self.job_count}-0"

    def run_count(self, job_id: str) -> int:
        file = self.node.state_dir / "volumes" / "runs" / job_id
        return len(file.read_text().splitlines()) if file.exists() else 0

    def wait_ended(self, job_id: str) -> Job:
        def probe() -> Job | None:
            job = self.node.job(job_id)
            return job if job.status in TERMINAL_JOB_STATUSES else None

        return wait_until(f"{job_id} has ended", probe)

    def request_in_background(self, method: str, path: str, body: object = None) -> threading.Thread:
        """Send a request in a new thread and ignore its failure."""

        def send() -> None:
            try:
                self.node.client().request(method, path, body=body)
            except ServiceError:
                pass

        thread = threading.Thread(target=send)
        thread.start()
        return thread

    def job_spec(self, script: str, *, ignores_sigterm: bool = False) -> JobSpec:
        job_id = self.new_job_id()
        return self.node.spec(
            job_id, "/bin/sh", "-c", script,
            env={"NAME": job_id},
            stop_grace_s=0.2 if ignores_sigterm else 5.0,
            volumes=(VolumeMount(name="runs", path="/runs"),), ports=(Port(),),
        )  # fmt: skip


@pytest.fixture(scope="module")
def faulty_node() -> Iterator[FaultyNode]:
    with node(8, has_discovery=False) as test_node:
        before = kernel_state(test_node)
        faulty_node = FaultyNode(test_node, 1)
        faulty_node.start_daemon()
        faulty_node.wait_ready()
        yield faulty_node
        test_node.down()
        assert faulty_node.daemon is not None
        faulty_node.daemon.wait(30)
        assert kernel_state(test_node) == before


def check_for_leaks(faulty_node: FaultyNode) -> None:
    file_counts_before = {"hostd": 10**6, "spawner": 10**6}
    faulty_node.check_for_leaks(file_counts_before)
    failures, faulty_node.failures = faulty_node.failures, []
    assert failures == []


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("point", LAUNCH_POINTS)
def test_interrupted_launch_runs_the_job_exactly_once(faulty_node: FaultyNode, point: str, victim: str) -> None:
    spec = faulty_node.job_spec(_SHORT_SCRIPT)
    faulty_node.arm_fault(point, victim, spec.id)
    request = faulty_node.request_in_background("PUT", f"/jobs/{spec.id}", spec)
    faulty_node.recover(victim)
    request.join()
    faulty_node.node.start(spec)
    job = faulty_node.wait_ended(spec.id)
    lines = [line for line in faulty_node.node.log(job.spec.id) if not line.startswith("hostd:")]
    assert faulty_node.run_count(job.spec.id) == 1
    if victim == "both" and job.end_reason == "unknown":
        assert job.exit_status is None
    else:
        assert (job.exit_status, job.end_reason) == (3, "exited")
        assert sorted(lines) == [f"{letter} {number}" for letter in "eo" for number in range(1, 6)]
    check_for_leaks(faulty_node)


@pytest.mark.parametrize("victim", VICTIMS)
def test_job_that_ends_before_its_start_is_durable_is_not_run_again(faulty_node: FaultyNode, victim: str) -> None:
    spec = faulty_node.job_spec('echo run >> /runs/"$NAME"')
    slow_file = faulty_node.fault_file.with_name(faulty_node.fault_file.name + ".slow")
    slow_file.touch()
    faulty_node.arm_fault("storage.undo after", victim, spec.id)
    request = faulty_node.request_in_background("PUT", f"/jobs/{spec.id}", spec)
    faulty_node.recover(victim)
    slow_file.unlink()
    request.join()
    job = faulty_node.wait_ended(spec.id)
    assert faulty_node.run_count(spec.id) == 1
    assert (job.exit_status, job.end_reason) == (0, "exited") or (victim, job.end_reason) == ("both", "unknown")
    check_for_leaks(faulty_node)


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("point", UNDO_POINTS)
def test_failed_launch_is_undone(faulty_node: FaultyNode, point: str, victim: str) -> None:
    spec = faulty_node.node.spec(faulty_node.new_job_id(), "/no/such/program", ports=(Port(),))
    faulty_node.arm_fault(point, victim, spec.id)
    request = faulty_node.request_in_background("PUT", f"/jobs/{spec.id}", spec)
    faulty_node.recover(victim)
    request.join()
    faulty_node.node.start(spec)
    job = faulty_node.wait_ended(spec.id)
    assert (job.status, job.exit_status, job.end_reason) == ("failed", None, "start-failed")
    check_for_leaks(faulty_node)


@pytest.mark.parametrize("victim", VICTIMS)
@pytest.mark.parametrize("point", STOP_POINTS)
def test_interrupted_stop_still_ends_the_job(faulty_node: FaultyNode, point: str, victim: str) -> None:
    ignores_sigterm = point.startswith("stop.kill")  # only a job that ignores SIGTERM reaches the kill step
    spec = faulty_node.job_spec(
        _LONG_SCRIPT.replace("$ON_TERM", "" if ignores_sigterm else "echo term; exit 0"),
        ignores_sigterm=ignores_sigterm,
    )
    faulty_node.node.start(spec)
    job_id = spec.id
    wait_until("the job is ready", lambda: "ready" in faulty_node.node.log(job_id))
    faulty_node.arm_fault(point, victim, job_id)
    request = faulty_node.request_in_background("POST", f"/jobs/{job_id}/stop")
    faulty_node.recover(victim)
    request.join()
    job = faulty_node.node.stop(job_id)
    assert job.status in TERMINAL_JOB_STATUSES, job
    assert faulty_node.run_count(job_id) == 1
    assert (job.status, job.end_reason) == ("done", "stopped"), job
    status = 137 if ignores_sigterm else 0
    assert job.exit_status in ((status, None) if victim == "both" else (status,)), job
    assert [job.spec.id for job in faulty_node.node.jobs(active="")] == []
    check_for_leaks(faulty_node)
