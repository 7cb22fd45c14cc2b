"""Inject faults into a cluster at random moments, round after round: `make plug-test ROUNDS=20 SEED=1 NODES=3`.

Visitors request pages and append to a diary on a volume, while an operator sets variables, scales, deploys and pushes.
Each round injects one of `FAULTS`, at a random moment or in the middle of one of those commands. A round passes if:

- `hostd doctor` on an unaffected node names the fault while it lasts.
- Within `WHOLE_S` after the fault ends, without operator action, every node is healthy and serves the page, every
  formation is as requested, and nothing is left over.
- No acknowledged command or diary line is lost, every response came from the requested app, and the singleton never ran
  twice.

Sometimes a node never returns from a power cut. The others must recover without it, and the diary must wait if its
volume was there. In the next round a fresh machine joins, and the power is cut in the middle of that.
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
from tests.discovery.crash.history import Operation, Seen
from tests.discovery.crash.linearizable import check
from tests.discovery.etcd.cluster import EtcdCluster, etcd_cluster
from tests.lab.observers import SingletonMonitor
from tests.lab.test_etcd import set_store
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ROOT, sh

WHOLE_S = 180.0
COMMAND_S = 90.0
DIAGNOSIS_S = 60.0
THAW_S = 3.0
"""How long a frozen singleton may run after the thaw before it is killed."""
CLOCK_OFFSETS_S = (60, 2 * 86400, -100 * 86400)
UNREACHABLE = ("node-down", "node-unreachable")
ROUTER_ERRORS = (502, 503, 504)
APP = Path(__file__).with_name("page")
SETUP = """
set -e
flynn key-add - <<<"$1"
for app in page diary other notes; do flynn create -r '' $app; done
flynn -a page env set "WITNESS=$2"
"""
PUSH = """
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

ORDERS = {"scale": 2, "deploy": 2, "push": 1, "set": 4, "get": 3}
"""What an operator types, and how often."""
LOSSES = 0.2
"""How often one node never returns."""
TAKES_S = {"scale": 0.5, "deploy": 1.5, "push": 4.0, "join": 4.0}
"""For at least so long a command runs, if nothing is cut."""


@dataclass
class Wish:
    """What was last asked for and answered, and what was asked for since without an answer."""

    answered: str
    open: set[str] = field(default_factory=set)

    def may_be(self, value: str) -> bool:
        return value == self.answered or value in self.open


class Life:
    """What goes on in the cluster while its plugs are pulled, in threads; what it saw is for `wrong` to judge."""

    def __init__(self, lab: Lab, seed: int, etcd: EtcdCluster | None) -> None:
        self.lab = lab
        self.dice = random.Random(seed)
        self.is_over = threading.Event()
        self.operator = threading.Lock()
        self.asked, self.running = "", ""
        """What the operator has to type next, and what runs now."""
        self.numbers = itertools.count(1)
        self.key = lab.directory / "key"
        sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key))
        self.newcomer: Machine | None = None
        self.line = ""
        """The line that lets it join."""
        self.gone = ""
        """The node that never returned."""
        self.answers: list[float] = []
        self.failures = 0
        self.misrouted: list[str] = []
        self.diagnoses_s: list[float] = []
        self.has_diary = True
        self.diary: list[str] = []
        self.scale, self.version, self.pushed = Wish("3"), Wish("0"), Wish("0")
        self.notes: list[Operation] = []
        self.witness = SingletonMonitor(f"198.18.{lab.number}.1")
        self.etcd = etcd

    def nodes(self) -> list[Machine]:
        """Return the cluster's machines that are on."""
        return [machine for machine in self.lab.machines() if machine.pid and machine != self.newcomer]

    @contextmanager
    def going_on(self) -> Iterator[None]:
        threads = [
            threading.Thread(target=self._repeat, args=(act,)) for act in (self._visit, self._write, self._operate)
        ]
        for thread in threads:
            thread.start()
        try:
            with self.witness.listening():
                yield
        finally:
            self.is_over.set()
            for thread in threads:
                thread.join()

    def _repeat(self, act: Callable[[Machine], None]) -> None:
        while not self.is_over.is_set():
            if nodes := self.nodes():
                act(self.dice.choice(nodes))
            time.sleep(0.05)

    def ask(self, machine: Machine, app: str, path: str = "/", method: str = "GET") -> str:
        """Return what an app answers at a machine; empty if it does not. Record a response from anything else."""
        connection = http.client.HTTPConnection(machine.address, timeout=10)
        try:
            connection.request(method, path, headers={"Host": f"{app}.flynn.test"})
            answer = connection.getresponse()
            sender = answer.getheader("X-App")
            if sender != app and (sender or answer.status not in ROUTER_ERRORS):
                self.misrouted.append(f"{machine.name} answered for {app} with {answer.status} from {sender}")
            return answer.read().decode() or "done" if answer.status == 200 else ""
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()

    def _visit(self, machine: Machine) -> None:
        if self.ask(machine, self.dice.choice(("page", "other"))):
            self.answers.append(time.monotonic())
        else:
            self.failures += 1

    def _write(self, machine: Machine) -> None:
        line = f"{time.monotonic():.6f}"
        if self.ask(machine, "diary", f"/{line}", "POST"):
            self.diary.append(line)

    def _operate(self, machine: Machine) -> None:
        """Type the next command."""
        number = str(next(self.numbers))
        with self.operator:
            self.running = self.asked or self.dice.choices([*ORDERS], [*ORDERS.values()])[0]
            match self.running:
                case "scale":
                    count = self.dice.choice(sorted({"1", "2", "3", "4"} - {self.scale.answered}))
                    self._wish(self.scale, count, machine, "flynn", "-a", "page", "scale", f"web={count}")
                case "deploy":
                    self._wish(self.version, number, machine, "flynn", "-a", "page", "env", "set", f"VERSION={number}")
                case "push":
                    self._wish(self.pushed, number, machine, *self.push("page", number, machine))
                case "join":
                    with suppress(AssertionError):
                        self.join()
                case "set":
                    self._note(machine, "put", number, "set", f"NOTE={number}")
                case "get":
                    self._note(machine, "get", None, "get", "NOTE")
            self.running = ""

    def push(self, app: str, number: str, node: Machine) -> tuple[str, ...]:
        """Return the command that pushes the page to an app, at one node."""
        return "bash", "-c", PUSH, "bash", self.key.read_text(), str(APP), number, node.address, app

    def wait_for(self, order: str, dice: random.Random) -> None:
        """Have the operator type such a command; return somewhere in the middle of it."""
        self.asked = order
        while self.running != order:
            while self.running != order:
                time.sleep(0.01)
            time.sleep(dice.uniform(0, TAKES_S[order]))
        self.asked = ""

    def invite(self) -> None:
        """Take the node that is gone out of the cluster; have a new machine, and the line that lets it join."""
        nodes = self.nodes()
        nodes[0].run("hostd", "remove", "--force", self.gone)
        self.line = json.loads(nodes[-1].run("hostd", "token", "--json"))["line"]
        self.newcomer, self.gone = self.lab.add(), ""

    def join(self) -> None:
        """Have the newcomer join, if there is one; if that was cut off, the same line does the rest."""
        if self.newcomer:
            is_done, said = typed(self.newcomer, "bash", "-o", "pipefail", "-c", self.line)
            assert is_done, f"{self.newcomer.name} has not joined: {said}"
            self.newcomer = None

    def reset_diary(self) -> None:
        """Start the diary on an empty volume, as the operator must after its node is lost."""
        node = self.nodes()[0]
        volumes = json.loads(node.run("flynn", "-a", "diary", "volume", "--json", timeout_s=COMMAND_S))
        if self.ask(node, "diary", "/diary"):
            self.misrouted.append("the diary answers although its volume is lost")
        assert volumes[0]["problem"], f"flynn volume reports no problem: {volumes}"
        self.diary.clear()
        self.has_diary = True
        node.run("flynn", "-a", "diary", "volume", "reset", "diary", "-y", timeout_s=COMMAND_S)

    def homes_of_diary(self) -> list[str]:
        """Return which nodes have the diary's volume."""
        volumes = "root/var/lib/hostd/volumes"
        return [node.name for node in self.nodes() if any(Path("/proc", str(node.pid), volumes).glob("diary.diary+*"))]

    def lose(self, machine: Machine, homes_of_diary: list[str]) -> None:
        """Have a machine that is off never return."""
        shutil.rmtree(machine.directory)
        self.gone = machine.name
        if machine.name in homes_of_diary:
            self.has_diary = False

    def has_two_copies(self) -> bool:
        """Tell whether all that was pushed lies on two disks, so that one may be lost."""
        blobs = "root/var/lib/hostd/volumes/blobstore/blobs/sha256"
        copies = Counter(path.name for node in self.nodes() for path in Path("/proc", str(node.pid), blobs).glob("*/*"))
        return min(copies.values()) > 1

    def _wish(self, wish: Wish, value: str, machine: Machine, *words: str) -> None:
        wish.open.add(value)
        if typed(machine, *words)[0]:
            wish.answered, wish.open = value, set()

    def _note(self, machine: Machine, kind: Any, value: str | None, *words: str) -> None:
        start_s = time.monotonic()
        is_done, said = typed(machine, "flynn", "-a", "notes", "env", *words)
        seen = Seen(said.strip()) if is_done and kind == "get" else None
        if "is not set" in said:
            is_done, seen = True, Seen(None)
        self.notes.append(
            Operation(
                client=0,
                kind=kind,
                key="NOTE",
                value=value,
                seen=seen,
                asked=machine.name,
                start_s=start_s,
                end_s=time.monotonic(),
                outcome="ok" if is_done else "unknown",
            )
        )

    def lost(self) -> Iterator[str]:
        """Say what was acknowledged and is not so, or ran twice."""
        for violation in check(self.notes):
            yield f"variables: {violation}"
        if self.misrouted:
            yield f"{len(self.misrouted)} responses came from the wrong app, such as: {self.misrouted[0]}"
        answered = set(self.diary if self.has_diary else ())  # before it is read: the writing goes on
        written = self.ask(self.nodes()[0], "diary", "/diary").split()
        if missing := sorted(answered - set(written)):
            yield f"the diary lacks {len(missing)} of {len(answered)} lines, such as {missing[:3]}"
        yield from (f"two clocks ran {overlap}" for overlap in self.witness.overlaps())


def typed(machine: Machine, *words: str) -> tuple[bool, str]:
    """Type a command; return whether it said that it was done, and what it said."""
    try:
        done = machine.try_run(*words, timeout_s=COMMAND_S)
    except (AssertionError, subprocess.TimeoutExpired) as error:  # its power was cut a moment ago, or nobody answers
        return False, str(error)
    return done.status == 0, done.out if done.status == 0 else done.text


def jobs_on(machine: Machine) -> list[Job]:
    return machine.request("api/hostd.sock", "/jobs", list[Job])


def serves_an_app(machine: Machine) -> bool:
    with suppress(ServiceError):
        return any(job.is_up and (is_of("page", job) or is_of("other", job)) for job in jobs_on(machine))
    return False


def findings_of(machine: Machine) -> list[dict[str, str]]:
    done = machine.try_run("hostd", "doctor", "--json", timeout_s=COMMAND_S)
    assert done.out, done.text
    assert "force-new-cluster" not in done.out
    found: list[dict[str, str]] = json.loads(done.out)
    return found


def unwell(life: Life) -> Iterator[str]:
    """Say what the cluster has not got back yet, or has too much; what takes long to ask comes last."""
    machines = life.lab.machines()
    up: Counter[str] = Counter()
    for machine in machines:
        if not life.ask(machine, "page"):
            yield f"{machine.name} does not serve the page"
        jobs = {job.spec.id: job for job in jobs_on(machine)}
        up.update(job.spec.labels.get("type", "") for job in jobs.values() if is_of("page", job) and job.is_up)
        left = {path.name for path in Path(f"/proc/{machine.pid}/root/var/lib/hostd/jobs").iterdir()}
        for tree in ("memory", ""):  # of cgroup v1 or v2
            left |= {path.name for path in Path("/sys/fs/cgroup", tree, machine.link, "hostd").glob("*/")}
        yield from (f"{machine.name} has something left of {name}" for name in left - set(jobs))
    if not life.has_diary and not life.gone:
        life.reset_diary()
    if life.has_diary and not life.ask(machines[0], "diary", "/diary"):
        yield "the diary does not answer"
    wanted = json.loads(machines[0].run("flynn", "-a", "page", "scale", "--json", timeout_s=COMMAND_S))
    if not life.scale.may_be(str(wanted.get("web"))):
        yield f"{wanted}, but asked was for {life.scale}"
    if up != wanted:
        yield f"{dict(up)} are up, not {wanted}"
    version, _, pushed = life.ask(machines[0], "page").partition(" ")
    if not (life.version.may_be(version) and life.pushed.may_be(pushed)):
        yield f"the page says {version} and {pushed}; deployed was {life.version}, pushed {life.pushed}"
    for machine in machines:
        for trouble in findings_of(machine):
            is_expected = trouble["node"] == life.gone or (trouble["app"] == "diary" and not life.has_diary)
            if not (life.gone and is_expected):
                yield f"{machine.name}: {trouble['message']}"


def is_of(app: str, job: Job) -> bool:
    return job.spec.labels.get("app_name") == app


def choose(life: Life, dice: random.Random, whom: str) -> list[Machine]:
    """Choose the machines that the fault hits; at least one of them is a node."""
    machines, nodes = life.lab.machines(), life.nodes()
    match whom:
        case "one":
            return [dice.choice(nodes)]
        case "two":
            return dice.sample(machines, min(2, len(machines)))
        case "the store's leader" if life.etcd:
            life.etcd.kill(leading := life.etcd.leader())
            life.etcd.start(leading)
            return [dice.choice(nodes)]
        case "the store's leader":
            leader = nodes[0].request("discovery/discovery.sock", "/status", StoreStatus).leader_id
            return [node for node in nodes if node.name == leader]
        case "the controller":
            request = {"key": base64.b64encode(b"/controller/leader").decode()}
            found = nodes[0].request("discovery/discovery.sock", "/v3/kv/range", dict, request)
            acting = base64.b64decode(found["kvs"][0]["value"]).decode()
            return [node for node in nodes if acting in {job.spec.id for job in jobs_on(node)}]
    return machines


@dataclass(frozen=True)
class Round:
    """Which fault hits which machines during which command, and whether one of them never returns."""

    fault: str
    whom: str
    during: str = ""
    loses_one: bool = False

    def __str__(self) -> str:
        during = f" during a {self.during}" if self.during else ""
        return f"{self.fault} ({self.whom}){during}" + ", and one never returns" * self.loses_one


def draw(dice: random.Random, life: Life, faults: Sequence[str]) -> Round:
    """Choose the next round."""
    whom = dice.choice(("one", "the store's leader", "the controller", "two", "all"))
    if life.gone:
        return Round("power", whom, "join")
    during = dice.choice(("", "scale", "deploy", "push"))
    can_lose = len(life.nodes()) > 2 and life.has_two_copies()
    fault = dice.choices(faults, [3 if each == "power" else 1 for each in faults])[0]
    if fault == "power" or (fault == "rebuild" and not can_lose):
        return Round("power", whom, during, can_lose and dice.random() < LOSSES)
    return Round(fault, "one" if whom in ("two", "all") else whom, during)


def expect_diagnosis(life: Life, victims: Sequence[Machine], kinds: Collection[str]) -> None:
    """Wait until doctor, on a node that is not a victim, reports one of these kinds for every victim."""
    observer = next(node for node in life.nodes() if node not in victims)
    names = {victim.name for victim in victims if victim != life.newcomer}

    def is_named() -> bool:
        found = findings_of(observer)
        assert names <= {each["node"] for each in found if each["kind"] in kinds}, found
        return True

    started_s = time.monotonic()
    wait_until(f"doctor on {observer.name} reports {kinds} for {names}", is_named, DIAGNOSIS_S)
    life.diagnoses_s.append(time.monotonic() - started_s)


@contextmanager
def power_cut(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    homes_of_diary = life.homes_of_diary()
    cut_power(victims)
    off = dice.sample(victims, len(victims))
    lost = [off.pop()] if round.loses_one else []
    if not life.nodes():  # doctor needs a node to run on
        first = next(machine for machine in off if machine != life.newcomer)
        first.power_on()
        off.remove(first)
    expect_diagnosis(life, off + lost, UNREACHABLE)
    for machine in lost:
        life.lose(machine, homes_of_diary)
    yield
    for machine in off:
        machine.power_on()
        time.sleep(dice.uniform(0, 2))


@contextmanager
def freeze(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    victims[0].freeze()
    expect_diagnosis(life, victims, UNREACHABLE)
    time.sleep(dice.choice((0, 12)))  # shorter or longer than a lease
    yield
    # No timer fires while everything is stopped. A singleton resumes together with the spawner, which then kills it.
    life.witness.ignore(victims[0].address, THAW_S)
    victims[0].thaw()


@contextmanager
def full_disk(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    victims[0].fill_disk()
    expect_diagnosis(life, victims, ("disk",))
    yield
    victims[0].free_disk()


@contextmanager
def wrong_clock(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    victims[0].set_clock_offset(dice.choice(CLOCK_OFFSETS_S))
    expect_diagnosis(life, victims, ("clock",))
    yield
    victims[0].set_clock_offset(0)


@contextmanager
def store_cut(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    """Cut a node off from the store, so that its router's table is stale while another node reassigns its ports."""
    life.lab.cut_store(victims[0].name)
    expect_diagnosis(life, victims, ("store",))
    rebooted = dice.choice([node for node in life.nodes() if node not in victims])
    rebooted.power_on()
    with suppress(AssertionError):  # whether jobs return to that node is up to the scheduler
        wait_until("the rebooted node runs an app", lambda: serves_an_app(rebooted), 20)
    yield
    life.lab.heal()


@contextmanager
def rebuild(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    """Replace a node with an empty machine of the same name and join that; the operator's steps are part of it."""
    homes_of_diary = life.homes_of_diary()
    cut_power(victims)
    life.lose(victims[0], homes_of_diary)
    expect_diagnosis(life, victims, UNREACHABLE)
    yield
    life.invite()


@contextmanager
def new_address(life: Life, dice: random.Random, round: Round, victims: list[Machine]) -> Iterator[None]:
    cut_power(victims)
    expect_diagnosis(life, victims, UNREACHABLE)
    yield
    victims[0].change_address()


FAULTS = {
    "power": power_cut,
    "freeze": freeze,
    "disk": full_disk,
    "clock": wrong_clock,
    "store": store_cut,
    "rebuild": rebuild,
    "address": new_address,
}
"""Each one injects its fault and checks doctor's diagnosis on entry, and ends the fault on exit."""


@dataclass
class Times:
    """Seconds from power to the first good answer, and to whole, of each round."""

    first_s: list[float] = field(default_factory=list)
    whole_s: list[float] = field(default_factory=list)

    def __str__(self) -> str:
        return "; ".join(
            f"{name}: median {statistics.median(times):.1f} s, worst {max(times):.1f} s"
            for name, times in (("first good answer", self.first_s), ("whole", self.whole_s))
        )


def recover(life: Life, deadline_s: float) -> tuple[list[str], str]:
    """Wait until the cluster is whole; return what is still wrong at the deadline, and what was last to recover."""
    wrong, last = ["nothing"], ""
    while wrong and time.monotonic() < deadline_s:
        last = wrong[0]
        try:
            life.join()
            wrong = list(itertools.islice(unwell(life), 1))
        except (AssertionError, ServiceError, OSError, ValueError, subprocess.TimeoutExpired) as error:
            wrong = [str(error)]
        time.sleep(0.5 * len(wrong))
    return wrong, last


def play(life: Life, dice: random.Random, round: Round, times: Times) -> list[str]:
    """Play one round; return what is wrong after it."""
    print(round, end=": ", flush=True)
    if round.during == "join":
        life.invite()
    with life.operator:
        for machine in life.nodes() if round.fault == "clock" else ():
            if machine.install_clock() and (wrong := recover(life, time.monotonic() + WHOLE_S)[0]):
                return wrong
    victims = choose(life, dice, round.whom)
    if round.during:
        life.wait_for(round.during, dice)
    else:
        time.sleep(dice.uniform(0, 4))
    with FAULTS[round.fault](life, dice, round, victims):
        time.sleep(dice.uniform(0, 10))
        life.asked = "nothing"  # from here on the desired state stays the same
        began = time.monotonic()
    with life.operator:
        wrong, last = recover(life, began + WHOLE_S)
        life.asked = ""
        times.whole_s.append(time.monotonic() - began)
        times.first_s.append(next((at - began for at in life.answers if at > began), WHOLE_S))
        names = "".join(victim.name for victim in victims)
        print(
            f"[{names}] diagnosed in {life.diagnoses_s[-1]:.1f} s, {times.first_s[-1]:.1f} s to an answer, "
            f"{times.whole_s[-1]:.1f} s to whole; last to recover: {last[:200]}",
            flush=True,
        )
        return wrong or list(life.lost())


def begin(life: Life, count: int) -> None:
    """Make a cluster, and the apps on it."""
    if life.etcd:
        set_store(life.lab.add(), life.etcd)
        life.lab["a"].run("make", "up", cwd=str(ROOT))
    while len(nodes := life.lab.machines()) < count:
        life.lab.add_node()
    nodes[0].run("bash", "-c", SETUP, "bash", life.key.with_suffix(".pub").read_text(), life.witness.address)
    for app in ("page", "diary", "other"):
        nodes[0].run(*life.push(app, "0", nodes[0]))
    nodes[0].run("flynn", "-a", "page", "scale", "web=3", "clock=singleton")
    nodes[0].run("flynn", "-a", "other", "scale", "web=2")
    nodes[0].run("flynn", "-a", "diary", "volume", "add", "diary:/data")


def run(
    lab: Lab,
    rounds: Iterable[Round | None],
    *,
    seed: int,
    nodes: int,
    etcd: EtcdCluster | None = None,
    faults: Sequence[str] = (*FAULTS,),
) -> list[str]:
    """Make a cluster and play the rounds, `None` at random; return what was wrong after the last."""
    dice, times, life = random.Random(seed), Times(), Life(lab, seed, etcd)
    begin(life, nodes)
    with life.going_on():
        with life.operator:
            if wrong := recover(life, time.monotonic() + WHOLE_S)[0]:
                return wrong
        for number, round in enumerate(rounds, 1):
            print(f"round {number}: ", end="")
            if wrong := play(life, dice, round or draw(dice, life, faults), times):
                break
    print(f"{number} rounds; {times}; slowest diagnosis: {max(life.diagnoses_s):.1f} s")
    print(
        f"requests answered: {len(life.answers)}, not: {life.failures}; lines in the diary: {len(life.diary)}; ", end=""
    )
    print(f"variables set and read: {len(life.notes)}; lives of the clock: {len(life.witness.lifetimes)}")
    return wrong


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.plug", description=__doc__)
    for name, default in (("rounds", 20), ("seed", 1), ("nodes", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--store", choices=("own", "etcd"), default="own", help="etcd: the nodes follow Debian's")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS], help="default: all")
    arguments = parser.parse_args()
    lab = Lab()
    if lab.directory.exists():
        parser.error("there is a lab: python -m vagrant.lab down")
    lab.open()
    is_on_etcd = arguments.store == "etcd"
    # With etcd, nodes exchange no Raft traffic that the fault "store" could drop.
    faults = [each for each in arguments.faults if not (is_on_etcd and each == "store")]
    if arguments.nodes < 3:  # the other faults need a majority of healthy nodes
        faults = ["power"]
    with etcd_cluster(lab.directory, f"198.18.{lab.number}.1") if is_on_etcd else nullcontext() as etcd:
        wrong = run(
            lab, [None] * arguments.rounds, seed=arguments.seed, nodes=arguments.nodes, etcd=etcd, faults=faults
        )
    if wrong:
        print("\n".join(["wrong:", *wrong, "the lab stays as it is: python -m vagrant.lab status"]))
        return 1
    lab.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
