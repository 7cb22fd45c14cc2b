"""Look for leaks under continuous pushes, deletes, wakes and backups on three nodes: `make soak-test MINUTES=120`.

The first half of the run fills the caches and histories. The test fails if an operation fails, if a daemon restarts,
or if any process's memory or descriptor count grows by more than 5 % in the second half. Every sample is written to
build/soak.csv.

Each half is followed by a short rest, and the two rests are compared. Under load, the pooled connections of a daemon
with ten descriptors vary by three, which would hide a leak or look like one.
"""

from __future__ import annotations

import argparse
import csv
import itertools
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import TextIO

import msgspec

from controller.appliances.providers.base import RUN_DIR
from controller.model.resources import JOB_UID, ResourceInfo
from discovery.wire.http.protocol import KEEP_ALIVE_TIMEOUT_S
from tests.lab.daemon_usage import Footprints, describe_growth, sample_footprints, typical_footprints
from tests.lab.snapshots import start_three_nodes
from tests.lab.temporary import task_bugs_on, temporary_lab_dir
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ROOT

SAMPLE_INTERVAL_S = 5.0
SETTLE_S, COMPARED_S = KEEP_ALIVE_TIMEOUT_S + 15.0, 60.0
"""The two parts of a rest. Idle connections are closed during the first."""
SAMPLES_FILE = ROOT / "build/soak.csv"
NODE_DAEMONS = (
    "hostd.cli",
    "spawner",
    "discovery.daemon",
    "controller.daemon",
    "controller.blobstore.daemon",
    "router.daemon",
    "haproxy",
)
"""Every node must run these without a restart, which would hide a leak."""
PUSH_SCRIPT = """
set -e
export EMAIL=me@lab.test
cd "$1"
echo "$2" >index.html
git add .
git commit -q -m "$2"
git push flynn main
"""
PATRONI_SCRIPT = f"""
import http.client, os, ssl
os.setuid({JOB_UID})
context = ssl.create_default_context(cafile="{RUN_DIR}/peers.crt")
context.check_hostname, context.verify_flags = False, ssl.VERIFY_DEFAULT
context.load_cert_chain("{RUN_DIR}/tls.crt", "{RUN_DIR}/tls.key")
connection = http.client.HTTPSConnection("127.0.0.1", int(os.environ["PORT_1"]), context=context)
connection.request("GET", "/health")
assert connection.getresponse().status == 200
"""
BACKUP_COMMANDS = (
    "flynn -a stateful pg backups create",
    "flynn -a stateful volume backups create data",
    "hostd backup - >/dev/null",
)


class SoakWorkload:
    """Four users, each of whom repeats one operation and checks its result.

    The rate is fixed, because nodes retain the jobs of the last hour. A faster second hour would look like a leak.
    """

    def __init__(self, nodes: Sequence[Machine], interval_s: float) -> None:
        self.nodes = nodes
        self.completed = Counter[str]()
        self.failures: list[str] = []
        self._started = Counter[str]()
        self._interval_s = interval_s

    def prepare(self) -> None:
        for app in ("sleeper", "stateful"):
            self._create(app)
        self._flynn("sleeper", "sleep", "enable", "--after", "2s")
        self._flynn("stateful", "volume", "add", "data:/data")
        self._flynn("stateful", "resource", "add", "postgres", "--dedicated")
        self._flynn("stateful", "volume", "backups", "enable", "data")
        wait_until("every Patroni has answered a request", self._query_patronis, 300)

    def _query_patronis(self) -> bool:
        """Patroni opens one more database connection for its first API request, which could come in either half."""
        info = msgspec.json.decode(self._flynn("stateful", "resource", "info", "--json"), type=ResourceInfo)
        results = [
            node.try_run("hostd", "exec", job.spec.id, "--", "python3", "-c", PATRONI_SCRIPT)
            for node in self.nodes
            for job in member_jobs(node, info.appliance)
        ]
        return sum(not result.status for result in results) == len(self.nodes)

    def push(self, number: int) -> None:
        self._deploy("hello", f"version {number}")

    def delete(self, number: int) -> None:
        """Each app has a new name, so that state which is keyed by a name leaks too."""
        app = f"temporary-{number}"
        self._create(app)
        self._flynn(app, "delete", "-y")
        self.nodes[0].run("flynn", "trash", "purge", app, "-y")
        self.nodes[0].run("rm", "-r", app)

    def wake(self, number: int) -> None:
        wait_until("the app is asleep", lambda: not self._flynn("sleeper", "ps", "-q"), 120)
        page = _page(self.nodes[number % len(self.nodes)], "sleeper")
        assert page == "sleeper", page

    def backup(self, number: int) -> None:
        self.nodes[0].run("sh", "-c", BACKUP_COMMANDS[number % len(BACKUP_COMMANDS)])

    @contextmanager
    def running(self) -> Iterator[None]:
        """Run the users during the block, and then wait for their last operations.

        The pushed app is stopped afterwards. A push can move its job, and the job's descriptors, to another node.
        """
        self._flynn("hello", "scale", "web=1")
        operations, stopping = (self.push, self.delete, self.wake, self.backup), threading.Event()
        with ThreadPoolExecutor(len(operations)) as pool:
            users = [pool.submit(self._repeat, operation, stopping) for operation in operations]
            try:
                yield
            finally:
                stopping.set()
        for user in users:
            user.result()
        self._flynn("hello", "scale", "web=0")

    def _repeat(self, operation: Callable[[int], None], stopping: threading.Event) -> None:
        """Run an operation until `stopping` is set. A failure is recorded, so that the run still yields its samples."""
        for number in itertools.count(self._started[operation.__name__]):
            self._started[operation.__name__] += 1
            next_start_s = time.monotonic() + self._interval_s
            try:
                operation(number)
                self.completed[operation.__name__] += 1
            except (AssertionError, subprocess.TimeoutExpired) as error:
                self.failures.append(f"{time.strftime('%T')} {operation.__name__} {number}: {error}")
                print(self.failures[-1], flush=True)
            if stopping.wait(max(0.0, next_start_s - time.monotonic())):
                return

    def _flynn(self, app: str, *args: str) -> str:
        return self.nodes[0].run("flynn", "-a", app, *args)

    def _create(self, app: str) -> None:
        self.nodes[0].run("git", "init", "-q", "-b", "main", app)
        self.nodes[0].run("flynn", "create", app, cwd=f"/root/{app}")
        self._deploy(app, app)

    def _deploy(self, app: str, text: str) -> None:
        self.nodes[0].run("bash", "-c", PUSH_SCRIPT, "bash", app, text)
        wait_until(f"every node serves {text}", lambda: all(_page(node, app) == text for node in self.nodes), 30)


def _page(node: Machine, app: str) -> str:
    return node.run("curl", "-sS", "-m", "120", "-H", f"Host: {app}.flynn.test", "http://127.0.0.1").strip()


class SoakSampler:
    """Samples the processes of a workload's nodes into a CSV file."""

    def __init__(self, workload: SoakWorkload, file: TextIO) -> None:
        self._workload = workload
        self._started_s = time.monotonic()
        self._writer = csv.writer(file)
        self._writer.writerow(["elapsed_s", "node", "name", "pid", "memory_bytes", "descriptor_count"])

    def collect(self, duration_s: float) -> list[Footprints]:
        workload, samples, started_s = self._workload, [], time.monotonic()
        for number in range(1, int(duration_s / SAMPLE_INTERVAL_S) + 1):
            due_s = number * SAMPLE_INTERVAL_S
            time.sleep(max(0.0, started_s + due_s - time.monotonic()))
            samples.append(sample_footprints(workload.nodes))
            elapsed_s = round(time.monotonic() - self._started_s)
            self._writer.writerows(
                (elapsed_s, process.node, process.name, process.pid, footprint.memory_bytes, footprint.descriptor_count)
                for process, footprint in samples[-1].items()
            )
            if due_s % 300 == 0:
                print(f"{elapsed_s // 60} min: {dict(workload.completed)}, {len(workload.failures)} failed", flush=True)
        return samples

    def run_half(self, duration_s: float) -> Footprints:
        """Run the workload, and return the footprints during the rest that follows."""
        with self._workload.running():
            self.collect(duration_s)
        self.collect(SETTLE_S)
        return typical_footprints(self.collect(COMPARED_S))


def growth_problems(initial: Footprints, before: Footprints, after: Footprints) -> list[str]:
    """Print the growth of each process from `before` to `after`, and return what fails the test."""
    node_names = {process.node for process in initial}
    survivors = sorted(before.keys() & after.keys())
    uninterrupted = {(process.node, process.name) for process in survivors if process in initial}
    expected = set(itertools.product(node_names, NODE_DAEMONS))
    problems = [f"{name} on node {node} did not run throughout" for node, name in sorted(expected - uninterrupted)]
    for process in survivors:
        line = describe_growth(process, before[process], after[process])
        print(line)
        if after[process].has_outgrown(before[process], process):
            problems.append(line)
    return problems


def run_soak(lab: Lab, duration_s: float, interval_s: float) -> list[str]:
    """Start a cluster in the lab, run the workload, and return the problems."""
    nodes = start_three_nodes(lab)
    workload = SoakWorkload(nodes, interval_s)
    workload.prepare()
    print(f"{time.strftime('%T')}: the workload starts in {lab.directory}", flush=True)
    initial = sample_footprints(nodes)
    SAMPLES_FILE.parent.mkdir(exist_ok=True)
    with SAMPLES_FILE.open("w", buffering=1) as file:
        sampler = SoakSampler(workload, file)
        before = sampler.run_half(duration_s / 2)
        after = sampler.run_half(duration_s / 2)
    print(f"completed: {dict(workload.completed)}")
    task_bugs = filter(None, map(task_bugs_on, nodes))
    return [*workload.failures, *task_bugs, *growth_problems(initial, before, after)]


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=int, default=120)
    parser.add_argument("--interval-s", type=float, default=30.0, help="how often each user starts an operation")
    options = parser.parse_args()
    with temporary_lab_dir() as directory:
        lab = Lab(Path(directory) / "lab")
        lab.open_private()
        try:
            problems = run_soak(lab, options.minutes * 60, options.interval_s)
        finally:
            lab.close()
    print(*(f"FAILED: {problem}" for problem in problems), f"{len(problems)} problems", sep="\n")
    return 1 if problems else 0


if __name__ == "__main__":
    sys.exit(main())
