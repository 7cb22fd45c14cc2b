"""Cuts the power of a cluster's machines at random moments, again and again: `make plug-test ROUNDS=20 SEED=1 NODES=3`.

All the time visitors ask for a page and write into a diary, and an operator sets variables, scales, deploys and pushes.
The power goes at any moment, or on purpose in the middle of one of these commands. After each boot, with nothing typed,
the cluster has to be whole within `WHOLE_S`: every node well, every page served, every formation as asked, nothing left
over. No acknowledged command or line of the diary may be lost, and the clock may never have run twice at a time.

Now and then one node never returns. The others have to be whole without it, except for the diary if that was in a
volume there. Then a fresh machine joins in its place, and the power goes in the middle of that.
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
from collections.abc import Callable, Iterable, Iterator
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
from tests.e2e.lab import ROOT, sh
from tests.lab.lab import Lab
from tests.lab.machine import Machine, cut_power
from tests.lab.observers import Witness
from tests.lab.test_etcd import set_store

WHOLE_S = 180.0
COMMAND_S = 90.0
APP = Path(__file__).with_name("page")
SETUP = """
set -e
flynn key-add - <<<"$1"
for app in page diary notes; do flynn create -r '' $app; done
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
VOLUME = """
import msgspec
from controller.cli.app import current_release
from controller.cli.deployment import deploy
from controller.cli.session import Session
from controller.types import NewRelease, Release
from hostd.types import VolumeMount
session = Session("diary")
now = current_release(session)
web = msgspec.structs.replace(now.processes["web"], volumes=(VolumeMount(name="diary", path="/data"),))
new = NewRelease(artifact_ids=now.artifact_ids, env=now.env, processes={"web": web}, meta=now.meta)
deploy(session, session.ask("POST", session.path("releases"), Release, new))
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
        self.key = lab.folder / "key"
        sh("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(self.key))
        self.newcomer: Machine | None = None
        self.line = ""
        """The line that lets it join."""
        self.gone = ""
        """The node that never returned."""
        self.answers: list[float] = []
        self.failures = 0
        self.has_diary = True
        self.diary: list[str] = []
        self.scale, self.version, self.pushed = Wish("3"), Wish("0"), Wish("0")
        self.notes: list[Operation] = []
        self.witness = Witness(f"198.18.{lab.number}.1")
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
        """Return what an app answers at a machine; empty if it does not."""
        connection = http.client.HTTPConnection(machine.address, timeout=10)
        try:
            connection.request(method, path, headers={"Host": f"{app}.flynn.test"})
            answer = connection.getresponse()
            return answer.read().decode() or "done" if answer.status == 200 else ""
        except (OSError, http.client.HTTPException):
            return ""
        finally:
            connection.close()

    def _visit(self, machine: Machine) -> None:
        if self.ask(machine, "page"):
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
        nodes[0].run("hostd", "remove", self.gone)
        self.line = json.loads(nodes[-1].run("hostd", "token", "--json"))["line"]
        self.newcomer, self.gone = self.lab.add(), ""

    def join(self) -> None:
        """Have the newcomer join, if there is one; if that was cut off, the same line does the rest."""
        if self.newcomer:
            is_done, said = typed(self.newcomer, "bash", "-o", "pipefail", "-c", self.line)
            assert is_done, f"{self.newcomer.name} has not joined: {said}"
            self.newcomer, self.has_diary = None, True

    def homes_of_diary(self) -> list[str]:
        """Return which nodes have its volume; it is made anew when that node is gone for good."""
        volumes = "root/var/lib/hostd/volumes"
        return [node.name for node in self.nodes() if any(Path("/proc", str(node.pid), volumes).glob("*diary*"))]

    def lose(self, machine: Machine, homes_of_diary: list[str]) -> None:
        """Have a machine that is off never return."""
        shutil.rmtree(machine.folder)
        self.gone = machine.name
        if machine.name in homes_of_diary:
            self.has_diary = False
            self.diary.clear()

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
        answered = set(self.diary)  # before it is read: the writing goes on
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
    return machine.ask("api/hostd.sock", "/jobs", list[Job])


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
        for trouble in json.loads(machine.try_run("hostd", "doctor", "--json").out):
            if not (life.gone and trouble["node"] == life.gone):
                yield f"{machine.name}: {trouble['message']}"


def is_of(app: str, job: Job) -> bool:
    return job.spec.labels.get("app_name") == app


def choose(life: Life, dice: random.Random, whom: str) -> list[Machine]:
    """Choose whose power goes."""
    machines, nodes = life.lab.machines(), life.nodes()
    match whom:
        case "one":
            return [dice.choice(machines)]
        case "two":
            return dice.sample(machines, min(2, len(machines)))
        case "the store's leader" if life.etcd:
            life.etcd.kill(leading := life.etcd.leader())
            life.etcd.start(leading)
            return [dice.choice(nodes)]
        case "the store's leader":
            leader = nodes[0].ask("discovery/discovery.sock", "/status", StoreStatus).leader_id
            return [node for node in nodes if node.name == leader]
        case "the controller":
            request = {"key": base64.b64encode(b"/controller/leader").decode()}
            found = nodes[0].ask("discovery/discovery.sock", "/v3/kv/range", dict, request)
            acting = base64.b64decode(found["kvs"][0]["value"]).decode()
            return [node for node in nodes if acting in {job.spec.id for job in jobs_on(node)}]
    return machines


@dataclass(frozen=True)
class Cut:
    """Whose power goes, in the middle of which command, and whether one of them never returns."""

    whom: str
    during: str = ""
    loses_one: bool = False

    def __str__(self) -> str:
        return self.whom + f" during a {self.during}" * bool(self.during) + ", and one never returns" * self.loses_one


def draw(dice: random.Random, life: Life) -> Cut:
    """Think of the next round."""
    whom = dice.choice(("one", "the store's leader", "the controller", "two", "all"))
    if life.gone:
        return Cut(whom, "join")
    can_lose = len(life.nodes()) > 2 and life.has_two_copies()
    return Cut(whom, dice.choice(("", "scale", "deploy", "push")), can_lose and dice.random() < LOSSES)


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


def play(life: Life, dice: random.Random, cut: Cut, times: Times) -> list[str]:
    """Play one round; return what is wrong after it."""
    print(cut, end=": ", flush=True)
    if cut.during == "join":
        life.invite()
    victims = choose(life, dice, cut.whom)
    if cut.during:
        life.wait_for(cut.during, dice)
    else:
        time.sleep(dice.uniform(0, 8))
    homes_of_diary = life.homes_of_diary()
    cut_power(victims)
    if cut.loses_one:
        life.lose(victims.pop(), homes_of_diary)
    time.sleep(dice.uniform(0, 10))
    life.asked = "nothing"  # more, so that what was asked for stays the same
    began = time.monotonic()
    for machine in dice.sample(victims, len(victims)):
        machine.power_on()
        time.sleep(dice.uniform(0, 2))
    with life.operator:
        wrong = ["not looked yet"]
        while wrong and time.monotonic() < began + WHOLE_S:
            last = wrong[0]
            try:
                life.join()
                wrong = list(unwell(life))
            except (AssertionError, ServiceError, OSError, ValueError) as error:
                wrong = [str(error)]
        life.asked = ""
        times.whole_s.append(time.monotonic() - began)
        times.first_s.append(next((at - began for at in life.answers if at > began), WHOLE_S))
        print(
            f"{times.first_s[-1]:.1f} s to an answer, {times.whole_s[-1]:.1f} s to whole; last came: {last}", flush=True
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
    for app in ("page", "diary"):
        nodes[0].run(*life.push(app, "0", nodes[0]))
    nodes[0].run("flynn", "-a", "page", "scale", "web=3", "clock=singleton")
    nodes[0].run("/opt/hostd/venv/bin/python", "-c", VOLUME)
    nodes[0].run("flynn", "-a", "diary", "scale", "web=1")


def run(lab: Lab, cuts: Iterable[Cut | None], *, seed: int, nodes: int, etcd: EtcdCluster | None = None) -> list[str]:
    """Make a cluster and play the rounds, `None` at random; return what was wrong after the last."""
    dice, times, life = random.Random(seed), Times(), Life(lab, seed, etcd)
    begin(life, nodes)
    with life.going_on():
        for number, cut in enumerate(cuts, 1):
            print(f"round {number}: ", end="")
            if wrong := play(life, dice, cut or draw(dice, life), times):
                break
    print(f"{number} rounds; {times}")
    print(
        f"requests answered: {len(life.answers)}, not: {life.failures}; lines in the diary: {len(life.diary)}; ", end=""
    )
    print(f"variables set and read: {len(life.notes)}; lives of the clock: {len(life.witness.lives)}")
    return wrong


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.plug", description=__doc__)
    for name, default in (("rounds", 20), ("seed", 1), ("nodes", 3)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--store", choices=("own", "etcd"), default="own", help="etcd: the nodes follow Debian's")
    arguments = parser.parse_args()
    lab = Lab()
    if lab.folder.exists():
        parser.error("there is a lab: python -m tests.lab down")
    lab.open()
    is_on_etcd = arguments.store == "etcd"
    with etcd_cluster(lab.folder, f"198.18.{lab.number}.1") if is_on_etcd else nullcontext() as etcd:
        wrong = run(lab, [None] * arguments.rounds, seed=arguments.seed, nodes=arguments.nodes, etcd=etcd)
    if wrong:
        print("\n".join(["wrong:", *wrong, "the lab stays as it is: python -m tests.lab status"]))
        return 1
    lab.close()
    return 0


if __name__ == "__main__":
    sys.exit(main())
