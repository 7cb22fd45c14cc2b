"""Send SIGKILL to hostd, the spawner or both at random moments, and verify that no job or output is lost.

Run it with `make crash-recovery-test`, or see `python -m tests.hostd.crash_recovery --help`.
Each round submits some jobs, kills a process, restarts hostd and resubmits the unacknowledged jobs. A job records each
of its starts in a volume and prints numbered lines on both streams. Every job must run exactly once, log every line
once and in order, report its own exit status, and leave nothing behind.

There are two exceptions:

- If hostd and the spawner died together, a job that ended before hostd restarted may have the status `unknown`, and
  its log may be truncated. This includes killing hostd before it has replaced the spawner from the previous round.
- A job that started and ended while its spawner was being killed may have the status `unknown`, but has all its lines.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import random
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

from discovery.wire.errors import ServiceError
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job, JobSpec
from hostd.types.limits import Resources
from hostd.types.logs import LogLine
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.support.waiting import wait_until
from vagrant.lab.node import TIMEOUT_S, LabNode, kernel_state, node, sh

JOBS_PER_ROUND = 3
KILL_DELAY_MAX_S = 0.7
CHECK_INTERVAL_ROUNDS = 25
_JOB_SCRIPT = """
echo run >> /runs/$NAME
i=0
while [ $i -lt $LINES ]; do i=$((i+1)); echo o $i; echo e $i >&2; [ $PAUSE_S = 0 ] || sleep $PAUSE_S; done
exit $STATUS
"""


@dataclass
class ExpectedJob:
    """A submitted job and its expected result."""

    spec: JobSpec
    line_count: int
    status: int
    is_acknowledged: bool = False
    is_new: bool = True
    unknown_status_cause: str = ""
    """The kind of kill that allows its status to be unknown, or empty."""


@dataclass
class CrashRecoveryTest:
    """The state of all rounds on one node."""

    node: LabNode
    seed: int
    rng: random.Random = field(init=False)
    expected_jobs: dict[str, ExpectedJob] = field(default_factory=dict)
    failures: list[str] = field(default_factory=list)
    kills: Counter[str] = field(default_factory=Counter)
    end_reasons: Counter[str] = field(default_factory=Counter)
    round_count: int = 0
    daemon: subprocess.Popen[bytes] | None = None
    log_offset_bytes: int | None = None
    """The size of hostd's log when the spawner was killed, until hostd is known to have replaced it."""

    def __post_init__(self) -> None:
        self.rng = random.Random(self.seed)

    # the daemon

    @property
    def log_file(self) -> Path:
        return self.node.state_dir / "hostd.log"

    def start_daemon(self) -> None:
        """Start hostd as `hostd up` does, without waiting for it."""
        with self.log_file.open("ab") as output:
            self.daemon = subprocess.Popen(
                self.node.netns_command(sys.executable, "-P", "-m", "hostd.cli", "daemon"),
                stdin=subprocess.DEVNULL, stdout=output, stderr=output, start_new_session=True,
                env=self.node.environment(),
            )  # fmt: skip

    def wait_ready(self) -> None:
        def probe() -> object:
            if self.daemon is not None and self.daemon.poll() is not None:
                raise AssertionError(f"hostd exited with {self.daemon.returncode} while starting")
            return self.node.status()

        wait_until("hostd is ready", probe)

    def kill_daemon(self) -> None:
        assert self.daemon is not None
        self.daemon.kill()
        self.daemon.wait()

    def spawner_pid(self) -> int:
        file = self.node.run_dir / "spawner.pid"  # briefly empty while a spawner starts
        return int(wait_until("a spawner is running", lambda: file.read_text().strip()))

    def kill_spawner(self) -> None:
        with contextlib.suppress(OSError, ValueError):  # the spawner may still be starting
            os.kill(self.spawner_pid(), signal.SIGKILL)

    # one round

    def create_job(self, name: str) -> ExpectedJob:
        line_count, pause_s, status = self.rng.choice([0, 1, 20, 200]), self.rng.choice(["0", "0.002", "0.02"]), 0
        line_count = min(line_count, 60) if pause_s == "0.02" else line_count
        status = self.rng.choice([0, 0, 1, 42])
        spec = self.node.spec(
            name, "/bin/sh", "-c", _JOB_SCRIPT,
            env={"NAME": name, "LINES": str(line_count), "PAUSE_S": pause_s, "STATUS": str(status)},
            volumes=(VolumeMount(name="runs", path="/runs"),),
            ports=(Port(),) if self.rng.random() < 0.3 else (),
            resources=Resources(memory_bytes=64 * 2**20),
        )  # fmt: skip
        return ExpectedJob(spec, line_count, status)

    def submit(self, deadline_s: float) -> None:
        """Submit every unacknowledged job, stopping at `deadline_s` on the monotonic clock."""
        for job in self.expected_jobs.values():
            if not job.is_acknowledged and time.monotonic() < deadline_s:
                try:
                    self.node.start(job.spec)
                    job.is_acknowledged = True
                except ServiceError:  # hostd was killed before it responded
                    return

    def run_round(self, kind: str) -> None:
        """Submit jobs, kill a process at a random moment, and restart hostd."""
        self.round_count += 1
        self.kills[kind] += 1
        for index in range(JOBS_PER_ROUND):
            job = self.create_job(f"r{self.round_count}-{index}")
            self.expected_jobs[job.spec.id] = job
        kill_delay_s = self.rng.random() * KILL_DELAY_MAX_S
        if kind == "spawner":
            self.log_offset_bytes = self.log_file.stat().st_size
        killer = subprocess.Popen(
            [sys.executable, "-c", _KILLER_SCRIPT, str(kill_delay_s), *(str(pid) for pid in self.victim_pids(kind))],
        )
        self.submit(time.monotonic() + kill_delay_s)
        killer.wait()
        if kind == "hostd" and not self.is_spawner_replaced():
            kind = "both"
            self.kills["hostd before it had a new spawner"] += 1
        for job in self.expected_jobs.values():
            if kind == "both" or (kind == "spawner" and not job.unknown_status_cause and job.is_new):
                job.unknown_status_cause = kind
            job.is_new = False
        if kind != "spawner":
            self.log_offset_bytes = None
            assert self.daemon is not None
            self.daemon.wait()
            self.start_daemon()
            if self.rng.random() < 0.1:  # sometimes kill hostd again during startup
                time.sleep(self.rng.random() * 0.8)
                self.kill_daemon()
                self.kills["while starting"] += 1
                self.start_daemon()
            self.wait_ready()
        self.submit(time.monotonic() + TIMEOUT_S)

    def is_spawner_replaced(self) -> bool:
        """Return whether hostd, before it was killed, had replaced the last killed spawner and handed over the jobs."""
        if self.log_offset_bytes is None:
            return True
        with self.log_file.open("rb") as log:
            log.seek(self.log_offset_bytes)
            return b"started a new spawner" in log.read()

    def victim_pids(self, kind: str) -> list[int]:
        assert self.daemon is not None
        pids = []
        if kind != "spawner":
            pids.append(self.daemon.pid)
        if kind != "hostd":
            pids.append(self.spawner_pid())
        self.rng.shuffle(pids)
        return pids

    # verification

    def check_ended_jobs(self, *, waits_for_all: bool = False) -> None:
        """Verify each ended job and stop tracking it. With `waits_for_all`, first wait for all jobs to end."""
        jobs = {job.spec.id: job for job in self.node.jobs()}
        for name, expected_job in list(self.expected_jobs.items()):
            job = jobs.get(name)
            if waits_for_all and (job is None or job.status not in TERMINAL_JOB_STATUSES):
                job = wait_until(f"{name} has ended", lambda name=name: self._ended_job(name))  # type: ignore[misc]
            if job is not None and job.status in TERMINAL_JOB_STATUSES:
                self.check_job(expected_job, job)
                del self.expected_jobs[name]
            elif job is None and expected_job.is_acknowledged:
                self.record_failure(f"{name} was acknowledged but is missing")
                del self.expected_jobs[name]

    def _ended_job(self, name: str) -> Job | None:
        job = self.node.job(name)
        return job if job.status in TERMINAL_JOB_STATUSES else None

    def check_job(self, expected_job: ExpectedJob, job: Job) -> None:
        name = job.spec.id
        self.end_reasons[
            f"{job.end_reason} ({expected_job.unknown_status_cause})" if job.exit_status is None else "exited"
        ] += 1
        runs_file = self.node.state_dir / "volumes" / "runs" / name
        count = len(runs_file.read_text().splitlines()) if runs_file.exists() else 0
        if count != 1:
            self.record_failure(f"{name} ran {count} times: {job}")
        is_status_unknown = bool(
            job.end_reason == "unknown" and job.exit_status is None and expected_job.unknown_status_cause
        )
        if not is_status_unknown and (job.exit_status, job.end_reason) != (expected_job.status, "exited"):
            self.record_failure(
                f"{name} should have ended with {expected_job.status}: {job.status} {job.exit_status} {job.end_reason}"
            )
        lines = list(self.node.client().events(f"/jobs/{name}/log", LogLine))
        is_loss_logged = any("hostd and the spawner were down" in line.text for line in lines)
        may_be_truncated = expected_job.unknown_status_cause == "both" and (is_status_unknown or is_loss_logged)
        for stream, letter in ((1, "o"), (2, "e")):
            actual = [line.text for line in lines if line.stream == stream]
            expected = [f"{letter} {number}" for number in range(1, expected_job.line_count + 1)]
            if actual != (expected[: len(actual)] if may_be_truncated else expected):
                self.record_failure(
                    f"{name} printed {len(expected)} lines on {stream}, its log has {len(actual)}: {actual[:400]}"
                )

    def record_failure(self, text: str) -> None:
        self.failures.append(f"round {self.round_count}: {text}")
        print("FAILED", self.failures[-1][:2000], flush=True)

    def check_for_leaks(self, file_counts_before: dict[str, int]) -> None:
        """Verify that ended jobs leave nothing behind except their logs and records."""
        try:
            wait_until("no leftovers remain", lambda: not self.leftovers(file_counts_before))
        except AssertionError:
            self.record_failure(f"leftovers: {self.leftovers(file_counts_before)}")

    def leftovers(self, file_counts_before: dict[str, int]) -> dict[str, object]:
        leftovers: dict[str, object] = {}
        cgroups = [
            str(path)
            for pattern in (f"{self.node.name}/*/", f"*/{self.node.name}/*/")
            for path in Path("/sys/fs/cgroup").glob(pattern)
        ]
        leftovers["cgroups"] = cgroups
        leftovers["job files"] = [path.name for path in (self.node.state_dir / "jobs").iterdir()]
        links = sh(*self.node.netns_command("ip", "-br", "link", "show", "master", "hstest0")).split("\n")[:-1]
        leftovers["veths"] = links[4:]  # the first four belong to the namespace pool
        rules = sh(*self.node.netns_command("nft", "list", "ruleset")) + sh(
            *self.node.netns_command("iptables-legacy-save")
        )
        leftovers["rules"] = [line for line in rules.splitlines() if re.search(r"\br\d+-\d\b", line)]
        mounts = Path("/proc/mounts").read_text().splitlines()
        leftovers["mounts"] = [line for line in mounts if str(self.node.directory) in line]
        leftovers["processes"] = [pid for pid in self._processes() if pid not in self._expected_pids()]
        files = self.open_file_counts().items()
        leftovers["fds"] = {
            name: (file_counts_before[name], count) for name, count in files if count > file_counts_before[name] + 6
        }
        return {kind: items for kind, items in leftovers.items() if items}

    def _processes(self) -> Iterator[int]:
        """Yield the processes whose environment or command line names this node. Jobs are found by cgroup instead."""
        for entry in Path("/proc").iterdir():
            if entry.name.isdigit():
                with contextlib.suppress(OSError):
                    if self.node.name.encode() in (entry / "environ").read_bytes() + (entry / "cmdline").read_bytes():
                        yield int(entry.name)

    def _expected_pids(self) -> set[int]:
        assert self.daemon is not None
        discovery_pid = self.node.status().features.get("discovery", "pid 0").removeprefix("pid ")
        return {self.daemon.pid, self.spawner_pid(), int(discovery_pid) if discovery_pid.isdigit() else 0, os.getpid()}

    def open_file_counts(self) -> dict[str, int]:
        """Count the open files of hostd and of the spawner."""
        assert self.daemon is not None
        pids = {"hostd": self.daemon.pid, "spawner": self.spawner_pid()}
        return {name: len(list(Path(f"/proc/{pid}/fd").iterdir())) for name, pid in pids.items()}


_KILLER_SCRIPT = """
import os, sys, time
time.sleep(float(sys.argv[1]))
for pid in sys.argv[2:]:
    try:
        os.kill(int(pid), 9)
    except ProcessLookupError:
        pass
"""


def plan_victims(
    hostd_round_count: int, spawner_round_count: int, combined_round_count: int, rng: random.Random
) -> list[str]:
    """Return the victim of each round, in random order."""
    kinds = ["hostd"] * hostd_round_count + ["spawner"] * spawner_round_count + ["both"] * combined_round_count
    rng.shuffle(kinds)
    return kinds


def run(
    *,
    hostd_round_count: int,
    spawner_round_count: int,
    combined_round_count: int,
    seed: int,
    has_discovery: bool = False,
) -> list[str]:
    """Run all rounds on a new node, and return the failures."""
    with node(7, has_discovery=has_discovery) as lab_node:
        before = kernel_state(lab_node)
        test = CrashRecoveryTest(lab_node, seed)
        test.start_daemon()
        test.wait_ready()
        warmup_job = test.create_job("warm")  # the first job unpacks the layers
        test.expected_jobs["warm"] = warmup_job
        test.submit(time.monotonic() + TIMEOUT_S)
        test.check_ended_jobs(waits_for_all=True)
        file_counts_before = test.open_file_counts()
        started_s = time.monotonic()
        for kind in plan_victims(hostd_round_count, spawner_round_count, combined_round_count, test.rng):
            test.run_round(kind)
            test.check_ended_jobs()
            if test.round_count % CHECK_INTERVAL_ROUNDS == 0:
                test.check_ended_jobs(waits_for_all=True)
                test.check_for_leaks(file_counts_before)
                print(
                    f"{test.round_count} rounds, {time.monotonic() - started_s:.0f} s, kills {dict(test.kills)}, "
                    f"end reasons {dict(test.end_reasons)}, "
                    f"open files {test.open_file_counts()}, failures {len(test.failures)}",
                    flush=True,
                )
        test.check_ended_jobs(waits_for_all=True)
        test.check_for_leaks(file_counts_before)
        lab_node.down()
        if test.daemon is not None:
            test.daemon.wait()
        after = kernel_state(lab_node)
        if after != before:
            test.record_failure(f"after hostd down: {after} instead of {before}")
        print(
            f"seed {seed}: {test.round_count} rounds in {time.monotonic() - started_s:.0f} s, "
            f"{sum(test.end_reasons.values())} jobs, "
            f"kills {dict(test.kills)}, end reasons {dict(test.end_reasons)}, failures {len(test.failures)}"
        )
        return test.failures


def main() -> int:
    parser = argparse.ArgumentParser(description="Kill hostd and the spawner at random moments, and verify jobs.")
    parser.add_argument("--rounds", type=int, default=1000, help="rounds that kill hostd")
    parser.add_argument("--spawner-rounds", type=int, default=200, help="rounds that kill the spawner")
    parser.add_argument("--combined-rounds", type=int, default=50, help="rounds that kill both")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--discovery", action="store_true", help="also run the discovery daemon")
    options = parser.parse_args()
    failures = run(
        hostd_round_count=options.rounds,
        spawner_round_count=options.spawner_rounds,
        combined_round_count=options.combined_rounds,
        seed=options.seed,
        has_discovery=options.discovery,
    )
    for failure in failures:
        print(failure)
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
