"""Inject faults into a cluster at random moments, in rounds: `make fault-injection-test ROUNDS=20 SEED=1 NODES=3`.

Clients request pages and append to a journal on a volume, while an operator sets variables, scales, deploys and pushes.
Each round injects one of `FAULTS`, at a random moment or in the middle of one of those commands. A round passes if:

- `hostd doctor` on an unaffected node reports the fault while it lasts.
- Every node is healthy and serves the page within `RECOVERY_TIMEOUT_S` after the fault ends, without operator action.
- Every formation is as requested by then.
- No job resources have leaked.
- No acknowledged command or journal line is lost.
- Every response came from the requested app.
- Two singleton processes never ran at once.

Sometimes a node never returns from a power cut. The other nodes must recover without it, and the journal must wait if
its volume was on that node. In the next round a fresh machine joins, and the power is cut during the join.
"""

from __future__ import annotations

import argparse
import base64
import http.client
import itertools
import json
import random
import shutil
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from discovery.types import StoreStatus
from discovery.wire.errors import ServiceError
from hostd.types import Job
from tests.discovery.crash.checkers.history import ClientOperation, Observation
from tests.discovery.crash.checkers.linearizable import check
from tests.discovery.etcd.cluster import TlsEtcdCluster, etcd_cluster
from tests.lab.observers import SingletonMonitor
from tests.lab.test_etcd import configure_etcd_store
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT, sh

RECOVERY_TIMEOUT_S = 180.0
COMMAND_TIMEOUT_S = 90.0
DIAGNOSIS_TIMEOUT_S = 60.0
THAW_GRACE_S = 3.0
"""How long a frozen singleton may run after the thaw before it is killed."""
CLOCK_OFFSETS_S = (60, 2 * 86400, -100 * 86400)
UNREACHABLE_KINDS = ("node-down", "node-unreachable")
ROUTER_ERROR_STATUSES = (502, 503, 504)
APP_DIR = Path(__file__).with_name("page")
SETUP_SCRIPT = """
set -e
flynn key-add - <<<"$1"
for app in page journal other notes; do flynn create -r '' $app; done
flynn -a page env set "MONITOR_ADDRESS=$2"
"""
PUSH_SCRIPT = """
set -e
cd "$(mktemp -d)"
install -m 600 /dev/stdin key <<<"$1"
cp -r "$2" page
cd page
echo "$3" >pushed
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -i ../key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null'
git init -q -b main
git add .
git commit -q -m "$3"
git push -q -f "ssh://git@$4:2222/$5.git" main
rm -r "$OLDPWD"
"""

COMMAND_WEIGHTS = {"scale": 2, "deploy": 2, "push": 1, "set": 4, "get": 3}
"""The relative frequency of each operator command."""
NODE_LOSS_PROBABILITY = 0.2
"""The probability that a node never returns from a power cut."""
MIN_DURATION_S = {"scale": 0.5, "deploy": 1.5, "push": 4.0, "join": 4.0}
"""The minimum duration of each command when there is no fault."""


@dataclass
class ExpectedValue:
    """The last acknowledged value of a setting, and the values requested since then without an acknowledgement."""

    acknowledged: str
    pending: set[str] = field(default_factory=set)

    def may_be(self, value: str) -> bool:
        return value == self.acknowledged or value in self.pending


class ClusterWorkload:
    """Client and operator threads that run during the faults, and the history that they record."""

    def __init__(self, lab: Lab, seed: int, etcd: TlsEtcdCluster | None) -> None:
        self.lab = lab
        self.rng = random.Random(seed)
        self.stop = threading.Event()
        self.operator_lock = threading.Lock()
        self.next_command, self.running_command = "", ""
        """The operator's next command and current command."""
        self.numbers = itertools.count(1)
        self.key_file = lab.directory / "key"
        sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key_file))
        self.joining_machine: Machine | None = None
        self.join_command = ""
        """The command that joins `joining_machine` to the cluster."""
        self.lost_node = ""
        """The name of the node that was permanently lost."""
        self.response_times_s: list[float] = []
        self.failed_request_count = 0
        self.misrouted_responses: list[str] = []
        self.diagnosis_times_s: list[float] = []
        self.has_journal_volume = True
        self.journal: list[str] = []
        self.scale, self.version, self.pushed_version = ExpectedValue("3"), ExpectedValue("0"), ExpectedValue("0")
        self.env_operations: list[ClientOperation] = []
        self.monitor = SingletonMonitor(lab.gateway)
        self.etcd = etcd

    def nodes(self) -> list[Machine]:
        """Return the cluster's machines that are powered on."""
        return [machine for machine in self.lab.machines() if machine.pid and machine != self.joining_machine]

    @contextmanager
    def running(self) -> Iterator[None]:
        threads = [
            threading.Thread(target=self._repeat, args=(action,))
            for action in (self._request_page, self._append_to_journal, self._run_operator_command)
        ]
        for thread in threads:
            thread.start()
        try:
            with self.monitor.listening():
                yield
        finally:
            self.stop.set()
            for thread in threads:
                thread.join()

    def _repeat(self, action: Callable[[Machine], None]) -> None:
        while not self.stop.is_set():
            if nodes := self.nodes():
                action(self.rng.choice(nodes))
            time.sleep(0.05)

    def fetch(self, machine: Machine, app: str, path: str = "/", method: str = "GET") -> str:
        """Return an app's response body, or an empty string on failure. Record responses from the wrong app."""
        connection = http.client.HTTPConnection(machine.address, timeout=10)
        try:
            connection.request(method, path, headers={"Host": f"{app}.flynn.test"})
            response = connection.getresponse()
            sender = response.getheader("X-App")
            if sender != app and (sender or response.status not in ROUTER_ERROR_STATUSES):
                self.misrouted_responses.append(
                    f"{machine.name} responded for {app} with {response.status} from {sender}"
                )
            return response.read().decode() or "done" if response.status == 200 else ""
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()

    def _request_page(self, machine: Machine) -> None:
        if self.fetch(machine, self.rng.choice(("page", "other"))):
            self.response_times_s.append(time.monotonic())
        else:
            self.failed_request_count += 1

    def _append_to_journal(self, machine: Machine) -> None:
        line = f"{time.monotonic():.6f}"
        if self.fetch(machine, "journal", f"/{line}", "POST"):
            self.journal.append(line)

    def _run_operator_command(self, machine: Machine) -> None:
        """Run the next operator command."""
        number = str(next(self.numbers))
        with self.operator_lock:
            self.running_command = (
                self.next_command or self.rng.choices([*COMMAND_WEIGHTS], [*COMMAND_WEIGHTS.values()])[0]
            )
            match self.running_command:
                case "scale":
                    count = self.rng.choice(sorted({"1", "2", "3", "4"} - {self.scale.acknowledged}))
                    self._change_setting(self.scale, count, machine, "flynn", "-a", "page", "scale", f"web={count}")
                case "deploy":
                    self._change_setting(
                        self.version, number, machine, "flynn", "-a", "page", "env", "set", f"VERSION={number}"
                    )
                case "push":
                    self._change_setting(
                        self.pushed_version, number, machine, *self.push_command("page", number, machine)
                    )
                case "join":
                    with suppress(AssertionError):
                        self.join()
                case "set":
                    self._record_env_operation(machine, "put", number, "set", f"NOTE={number}")
                case "get":
                    self._record_env_operation(machine, "get", None, "get", "NOTE")
            self.running_command = ""

    def push_command(self, app: str, number: str, node: Machine) -> tuple[str, ...]:
        """Return the command that pushes the page to an app through one node."""
        return "bash", "-c", PUSH_SCRIPT, "bash", self.key_file.read_text(), str(APP_DIR), number, node.address, app

    def wait_until_mid_command(self, command: str, rng: random.Random) -> None:
        """Make the operator run this command, and return at a random moment while it runs."""
        self.next_command = command
        while self.running_command != command:
            while self.running_command != command:
                time.sleep(0.01)
            time.sleep(rng.uniform(0, MIN_DURATION_S[command]))
        self.next_command = ""

    def prepare_replacement(self) -> None:
        """Remove the lost node from the cluster, and create a new machine and its join command."""
        nodes = self.nodes()
        nodes[0].run("hostd", "remove", "--force", self.lost_node)
        self.join_command = json.loads(nodes[-1].run("hostd", "token", "--json"))["command"]
        self.joining_machine, self.lost_node = self.lab.add(), ""

    def join(self) -> None:
        """Join the new machine, if there is one. The same command resumes an interrupted join."""
        if self.joining_machine:
            succeeded, output = try_command(self.joining_machine, "bash", "-o", "pipefail", "-c", self.join_command)
            assert succeeded, f"{self.joining_machine.name} failed to join: {output}"
            self.joining_machine = None

    def reset_journal(self) -> None:
        """Start the journal on an empty volume, as the operator must after its node is lost."""
        node = self.nodes()[0]
        volumes = json.loads(node.run("flynn", "-a", "journal", "volume", "--json", timeout_s=COMMAND_TIMEOUT_S))
        if self.fetch(node, "journal", "/journal"):
            self.misrouted_responses.append("the journal responds although its volume is lost")
        assert volumes[0]["problem"], f"flynn volume reports no problem: {volumes}"
        self.journal.clear()
        self.has_journal_volume = True
        node.run("flynn", "-a", "journal", "volume", "reset", "journal", "-y", timeout_s=COMMAND_TIMEOUT_S)

    def journal_nodes(self) -> list[str]:
        """Return the names of the nodes that store the journal's volume."""
        volumes = "root/var/lib/hostd/volumes"
        return [
            node.name for node in self.nodes() if any(Path("/proc", str(node.pid), volumes).glob("journal.journal+*"))
        ]

    def destroy_node(self, machine: Machine, journal_nodes: list[str]) -> None:
        """Destroy a machine that is powered off."""
        shutil.rmtree(machine.directory)
        self.lost_node = machine.name
        if machine.name in journal_nodes:
            self.has_journal_volume = False

    def is_every_blob_replicated(self) -> bool:
        """Return whether every blob is on two nodes, so that one node can be lost."""
        blobs = "root/var/lib/hostd/volumes/blobstore/blobs/sha256"
        replica_counts = Counter(
            path.name for node in self.nodes() for path in Path("/proc", str(node.pid), blobs).glob("*/*")
        )
        return min(replica_counts.values()) > 1

    def _change_setting(self, expected: ExpectedValue, value: str, machine: Machine, *args: str) -> None:
        expected.pending.add(value)
        if try_command(machine, *args)[0]:
            expected.acknowledged, expected.pending = value, set()

    def _record_env_operation(self, machine: Machine, kind: Any, value: str | None, *args: str) -> None:
        start_s = time.monotonic()
        succeeded, output = try_command(machine, "flynn", "-a", "notes", "env", *args)
        observed = Observation(output.strip()) if succeeded and kind == "get" else None
        if "is not set" in output:
            succeeded, observed = True, Observation(None)
        self.env_operations.append(
            ClientOperation(
                client=0,
                kind=kind,
                key="NOTE",
                value=value,
                observed=observed,
                member=machine.name,
                start_s=start_s,
                end_s=time.monotonic(),
                outcome="ok" if succeeded else "unknown",
            )
        )

    def violations(self) -> Iterator[str]:
        """Describe each acknowledged write that was lost, misrouted response, and overlap of singletons."""
        for violation in check(self.env_operations):
            yield f"variables: {violation}"
        if self.misrouted_responses:
            count, example = len(self.misrouted_responses), self.misrouted_responses[0]
            yield f"{count} responses came from the wrong app, such as: {example}"
        # Copy the lines first, because the writer keeps running.
        acknowledged_lines = set(self.journal if self.has_journal_volume else ())
        written_lines = self.fetch(self.nodes()[0], "journal", "/journal").split()
        if missing_lines := sorted(acknowledged_lines - set(written_lines)):
            examples = missing_lines[:3]
            yield f"the journal lacks {len(missing_lines)} of {len(acknowledged_lines)} lines, such as {examples}"
        yield from (f"two singleton processes ran {overlap}" for overlap in self.monitor.overlaps())


def try_command(machine: Machine, *args: str) -> tuple[bool, str]:
    """Run a command, and return whether it succeeded and its output."""
    try:
        result = machine.try_run(*args, timeout_s=COMMAND_TIMEOUT_S)
    except (AssertionError, subprocess.TimeoutExpired) as error:  # the machine is powered off, or the command hung
        return False, str(error)
    return result.status == 0, result.out if result.status == 0 else result.text


def jobs_on(machine: Machine) -> list[Job]:
    return machine.request("api/hostd.sock", "/jobs", list[Job])


def serves_an_app(machine: Machine) -> bool:
    with suppress(ServiceError):
        return any(job.is_up and (belongs_to("page", job) or belongs_to("other", job)) for job in jobs_on(machine))
    return False


def doctor_findings(machine: Machine) -> list[dict[str, str]]:
    result = machine.try_run("hostd", "doctor", "--json", timeout_s=COMMAND_TIMEOUT_S)
    assert result.out, result.text
    assert "force-new-cluster" not in result.out
    findings: list[dict[str, str]] = json.loads(result.out)
    return findings


def recovery_problems(workload: ClusterWorkload) -> Iterator[str]:
    """Describe each recovery failure and leaked resource. The slow checks come last."""
    machines = workload.lab.machines()
    up_counts: Counter[str] = Counter()
    for machine in machines:
        if not workload.fetch(machine, "page"):
            yield f"{machine.name} does not serve the page"
        jobs = {job.spec.id: job for job in jobs_on(machine)}
        up_counts.update(
            job.spec.labels.get("type", "") for job in jobs.values() if belongs_to("page", job) and job.is_up
        )
        leftovers = {path.name for path in Path(f"/proc/{machine.pid}/root/var/lib/hostd/jobs").iterdir()}
        for tree in ("memory", ""):  # the cgroup v1 and v2 hierarchies
            leftovers |= {path.name for path in Path("/sys/fs/cgroup", tree, machine.link, "hostd").glob("*/")}
        yield from (f"{machine.name} has leftovers of job {name}" for name in leftovers - set(jobs))
    if not workload.has_journal_volume and not workload.lost_node:
        workload.reset_journal()
    if workload.has_journal_volume and not workload.fetch(machines[0], "journal", "/journal"):
        yield "the journal does not respond"
    formation = json.loads(machines[0].run("flynn", "-a", "page", "scale", "--json", timeout_s=COMMAND_TIMEOUT_S))
    if not workload.scale.may_be(str(formation.get("web"))):
        yield f"the formation is {formation}, expected {workload.scale}"
    if up_counts != formation:
        yield f"{dict(up_counts)} are up, not {formation}"
    version, _, pushed_version = workload.fetch(machines[0], "page").partition(" ")
    if not (workload.version.may_be(version) and workload.pushed_version.may_be(pushed_version)):
        yield (
            f"the page shows {version} and {pushed_version}, expected {workload.version} and {workload.pushed_version}"
        )
    for machine in machines:
        for finding in doctor_findings(machine):
            is_expected = finding["node"] == workload.lost_node or (
                finding["app"] == "journal" and not workload.has_journal_volume
            )
            if not (workload.lost_node and is_expected):
                yield f"{machine.name}: {finding['message']}"


def belongs_to(app: str, job: Job) -> bool:
    return job.spec.labels.get("app_name") == app


def choose_victims(workload: ClusterWorkload, rng: random.Random, target: str) -> list[Machine]:
    """Choose the machines to inject the fault into. At least one of them is a node."""
    machines, nodes = workload.lab.machines(), workload.nodes()
    match target:
        case "one":
            return [rng.choice(nodes)]
        case "two":
            return rng.sample(machines, min(2, len(machines)))
        case "the store's leader" if workload.etcd:
            workload.etcd.kill(etcd_leader := workload.etcd.leader())
            workload.etcd.start(etcd_leader)
            return [rng.choice(nodes)]
        case "the store's leader":
            leader = nodes[0].request("discovery/discovery.sock", "/status", StoreStatus).leader_id
            return [node for node in nodes if node.name == leader]
        case "the controller leader":
            request = {"key": base64.b64encode(b"/controller/leader").decode()}
            response = nodes[0].request("discovery/discovery.sock", "/v3/kv/range", dict, request)
            leader_job = base64.b64decode(response["kvs"][0]["value"]).decode()
            return [node for node in nodes if leader_job in {job.spec.id for job in jobs_on(node)}]
    return machines


@dataclass(frozen=True)
class FaultRound:
    """The parameters of a round: the fault, its target, the concurrent command, and whether a node is lost."""

    fault: str
    target: str
    concurrent_command: str = ""
    loses_node: bool = False

    def __str__(self) -> str:
        during = f" during a {self.concurrent_command}" if self.concurrent_command else ""
        return f"{self.fault} ({self.target}){during}" + ", with one node lost permanently" * self.loses_node


def random_round(rng: random.Random, workload: ClusterWorkload, faults: Sequence[str]) -> FaultRound:
    """Choose the next round."""
    target = rng.choice(("one", "the store's leader", "the controller leader", "two", "all"))
    if workload.lost_node:
        return FaultRound("power", target, "join")
    concurrent_command = rng.choice(("", "scale", "deploy", "push"))
    can_lose_node = len(workload.nodes()) > 2 and workload.is_every_blob_replicated()
    fault = rng.choices(faults, [3 if name == "power" else 1 for name in faults])[0]
    if fault == "power" or (fault == "rebuild" and not can_lose_node):
        return FaultRound("power", target, concurrent_command, can_lose_node and rng.random() < NODE_LOSS_PROBABILITY)
    return FaultRound(fault, "one" if target in ("two", "all") else target, concurrent_command)


def expect_diagnosis(workload: ClusterWorkload, victims: Sequence[Machine], kinds: Collection[str]) -> None:
    """Wait until doctor, on a node that is not a victim, reports one of these kinds for every victim."""
    observer = next(node for node in workload.nodes() if node not in victims)
    names = {victim.name for victim in victims if victim != workload.joining_machine}

    def are_victims_reported() -> bool:
        findings = doctor_findings(observer)
        assert names <= {finding["node"] for finding in findings if finding["kind"] in kinds}, findings
        return True

    started_s = time.monotonic()
    wait_until(f"doctor on {observer.name} reports {kinds} for {names}", are_victims_reported, DIAGNOSIS_TIMEOUT_S)
    workload.diagnosis_times_s.append(time.monotonic() - started_s)


@contextmanager
def power_cut(
    workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]
) -> Iterator[None]:
    journal_nodes = workload.journal_nodes()
    cut_power(victims)
    stopped_machines = rng.sample(victims, len(victims))
    lost_machines = [stopped_machines.pop()] if round.loses_node else []
    if not workload.nodes():  # doctor needs a node to run on
        first = next(machine for machine in stopped_machines if machine != workload.joining_machine)
        first.power_on()
        stopped_machines.remove(first)
    expect_diagnosis(workload, stopped_machines + lost_machines, UNREACHABLE_KINDS)
    for machine in lost_machines:
        workload.destroy_node(machine, journal_nodes)
    yield
    for machine in stopped_machines:
        machine.power_on()
        time.sleep(rng.uniform(0, 2))


@contextmanager
def freeze(workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]) -> Iterator[None]:
    victims[0].freeze()
    expect_diagnosis(workload, victims, UNREACHABLE_KINDS)
    time.sleep(rng.choice((0, 12)))  # shorter or longer than a lease
    yield
    # No timer fires while everything is stopped. A singleton resumes together with the spawner, which then kills it.
    workload.monitor.ignore(victims[0].address, THAW_GRACE_S)
    victims[0].thaw()


@contextmanager
def full_disk(
    workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]
) -> Iterator[None]:
    victims[0].fill_disk()
    expect_diagnosis(workload, victims, ("disk",))
    yield
    victims[0].free_disk()


@contextmanager
def wrong_clock(
    workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]
) -> Iterator[None]:
    victims[0].set_clock_offset(rng.choice(CLOCK_OFFSETS_S))
    expect_diagnosis(workload, victims, ("clock",))
    yield
    victims[0].set_clock_offset(0)


@contextmanager
def store_partition(
    workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]
) -> Iterator[None]:
    """Cut a node off from the store, so that its router's table is stale while another node reassigns its ports."""
    workload.lab.cut_store(victims[0].name)
    expect_diagnosis(workload, victims, ("store",))
    rebooted_node = rng.choice([node for node in workload.nodes() if node not in victims])
    rebooted_node.power_on()
    with suppress(AssertionError):  # the scheduler may not place a job on that node
        wait_until("the rebooted node runs an app", lambda: serves_an_app(rebooted_node), 20)
    yield
    workload.lab.heal()


@contextmanager
def rebuild(workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]) -> Iterator[None]:
    """Replace a node with an empty machine of the same name, including the operator's steps to join it."""
    journal_nodes = workload.journal_nodes()
    cut_power(victims)
    workload.destroy_node(victims[0], journal_nodes)
    expect_diagnosis(workload, victims, UNREACHABLE_KINDS)
    yield
    workload.prepare_replacement()


@contextmanager
def new_address(
    workload: ClusterWorkload, rng: random.Random, round: FaultRound, victims: list[Machine]
) -> Iterator[None]:
    cut_power(victims)
    expect_diagnosis(workload, victims, UNREACHABLE_KINDS)
    yield
    victims[0].change_address()


FAULTS = {
    "power": power_cut,
    "freeze": freeze,
    "disk": full_disk,
    "clock": wrong_clock,
    "store": store_partition,
    "rebuild": rebuild,
    "address": new_address,
}
"""Each context manager injects its fault and checks doctor's diagnosis on entry, and ends the fault on exit."""


@dataclass
class RecoveryTimes:
    """For each round, the seconds from the end of the fault to the first good response and to full recovery."""

    first_response_s: list[float] = field(default_factory=list)
    recovery_s: list[float] = field(default_factory=list)

    def __str__(self) -> str:
        return "; ".join(
            f"{name}: median {statistics.median(times_s):.1f} s, worst {max(times_s):.1f} s"
            for name, times_s in (("first good response", self.first_response_s), ("full recovery", self.recovery_s))
        )


def wait_for_recovery(workload: ClusterWorkload, deadline_s: float) -> tuple[list[str], str]:
    """Wait for full recovery. Return the problems that remain at the deadline, and the last problem to clear."""
    problems, last_problem = ["nothing"], ""
    while problems and time.monotonic() < deadline_s:
        last_problem = problems[0]
        try:
            workload.join()
            problems = list(itertools.islice(recovery_problems(workload), 1))
        except (AssertionError, ServiceError, OSError, ValueError, subprocess.TimeoutExpired) as error:
            problems = [str(error)]
        time.sleep(0.5 * len(problems))
    return problems, last_problem


def run_round(workload: ClusterWorkload, rng: random.Random, round: FaultRound, times: RecoveryTimes) -> list[str]:
    """Run one round, and return the problems that remain after it."""
    print(round, end=": ", flush=True)
    if round.concurrent_command == "join":
        workload.prepare_replacement()
    with workload.operator_lock:
        for machine in workload.nodes() if round.fault == "clock" else ():
            if machine.install_clock() and (
                problems := wait_for_recovery(workload, time.monotonic() + RECOVERY_TIMEOUT_S)[0]
            ):
                return problems
    victims = choose_victims(workload, rng, round.target)
    if round.concurrent_command:
        workload.wait_until_mid_command(round.concurrent_command, rng)
    else:
        time.sleep(rng.uniform(0, 4))
    with FAULTS[round.fault](workload, rng, round, victims):
        time.sleep(rng.uniform(0, 10))
        workload.next_command = "nothing"  # keep the desired state constant during recovery
        started_s = time.monotonic()
    with workload.operator_lock:
        problems, last_problem = wait_for_recovery(workload, started_s + RECOVERY_TIMEOUT_S)
        workload.next_command = ""
        times.recovery_s.append(time.monotonic() - started_s)
        times.first_response_s.append(
            next((time_s - started_s for time_s in workload.response_times_s if time_s > started_s), RECOVERY_TIMEOUT_S)
        )
        names = "".join(victim.name for victim in victims)
        print(
            f"[{names}] diagnosed in {workload.diagnosis_times_s[-1]:.1f} s, "
            f"{times.first_response_s[-1]:.1f} s to respond, "
            f"{times.recovery_s[-1]:.1f} s to full recovery; last to recover: {last_problem[:200]}",
            flush=True,
        )
        return problems or list(workload.violations())


def create_cluster(workload: ClusterWorkload, node_count: int) -> None:
    """Create the cluster and deploy the apps."""
    if workload.etcd:
        configure_etcd_store(workload.lab.add(), workload.etcd)
        workload.lab["a"].run("make", "up", cwd=str(ROOT))
    while len(nodes := workload.lab.machines()) < node_count:
        workload.lab.add_node()
    nodes[0].run(
        "bash", "-c", SETUP_SCRIPT, "bash", workload.key_file.with_suffix(".pub").read_text(), workload.monitor.address
    )
    nodes[0].run("hostd", "kit", "accept-risk")
    for app in ("page", "journal", "other"):
        nodes[0].run(*workload.push_command(app, "0", nodes[0]))
    nodes[0].run("flynn", "-a", "page", "scale", "web=3", "clock=singleton")
    nodes[0].run("flynn", "-a", "other", "scale", "web=2")
    nodes[0].run("flynn", "-a", "journal", "volume", "add", "journal:/data")


def run(
    lab: Lab,
    rounds: Iterable[FaultRound | None],
    *,
    seed: int,
    node_count: int,
    etcd: TlsEtcdCluster | None = None,
    faults: Sequence[str] = (*FAULTS,),
) -> list[str]:
    """Create a cluster and run the rounds until one fails. `None` is a random round. Return the problems found."""
    rng, times, workload = random.Random(seed), RecoveryTimes(), ClusterWorkload(lab, seed, etcd)
    create_cluster(workload, node_count)
    with workload.running():
        with workload.operator_lock:
            if problems := wait_for_recovery(workload, time.monotonic() + RECOVERY_TIMEOUT_S)[0]:
                return problems
        for number, round in enumerate(rounds, 1):
            print(f"round {number}: ", end="")
            if problems := run_round(workload, rng, round or random_round(rng, workload, faults), times):
                break
    print(f"{number} rounds; {times}; slowest diagnosis: {max(workload.diagnosis_times_s):.1f} s")
    print(f"requests served: {len(workload.response_times_s)}, failed: {workload.failed_request_count}")
    print(f"lines in the journal: {len(workload.journal)}")
    print(f"variables set and read: {len(workload.env_operations)}; clock processes: {len(workload.monitor.lifetimes)}")
    return problems


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.fault_injection", description=__doc__)
    for name, default in (("rounds", 20), ("seed", 1), ("nodes", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument(
        "--store", choices=("own", "etcd"), default="own", help="etcd: use Debian's etcd as an external store"
    )
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS], help="default: all")
    arguments = parser.parse_args()
    lab = Lab()
    if lab.directory.exists():
        parser.error("a lab already exists; remove it with: python -m vagrant.lab down")
    lab.open()
    is_on_etcd = arguments.store == "etcd"
    # With etcd, nodes exchange no Raft traffic that the fault "store" could drop.
    faults = [fault for fault in arguments.faults if not (is_on_etcd and fault == "store")]
    if arguments.nodes < 3:  # the other faults need a majority of healthy nodes
        faults = ["power"]
    with etcd_cluster(lab.directory, lab.gateway) if is_on_etcd else nullcontext() as etcd:
        problems = run(
            lab, [None] * arguments.rounds, seed=arguments.seed, node_count=arguments.nodes, etcd=etcd, faults=faults
        )
    if problems:
        print(
            "\n".join(["problems:", *problems, "the lab was left running for inspection: python -m vagrant.lab status"])
        )
        return 1
    lab.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
