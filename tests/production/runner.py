"""Run a list of steps on a new cluster, and judge each one.

A step is `OPERATION[:CHOICE]`, or two of them joined by `+`, which overlap.
"""

from __future__ import annotations

import itertools
import random
import re
import shutil
import time
import traceback
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from discovery import clock
from tests.production import checks, effects, installation, timeline
from tests.production.history import ProductionHistory, StepRecord
from tests.production.infrastructure import RentedServers, open_infrastructure
from tests.production.known_faults import KNOWN_FAULTS, KnownFault
from tests.production.operations import CHOICE_COUNT, OPERATIONS, back_up, update
from tests.production.operator import ClusterOperator, StepAborted
from tests.production.restores import HISTORY_OPERATIONS
from tests.support.checkout import PACKAGES
from tests.support.waiting import wait_until
from vagrant.lab.releases import cache_images, export_release
from vagrant.lab.sandbox import ROOT, sh

CHECKOUT = "checkout"
SOURCE_PATHS = (
    *PACKAGES,
    "packaging",
    "vagrant",
    "Makefile",
    "README.md",
    "docs",
    "pyproject.toml",
    "requirements.lock",
)
OVERLAP_PROBABILITY = 0.5
OVERLAP_DELAY_S = 3
THREE_SERVERS, ONE_SERVER = RentedServers(), RentedServers(count=1, memory_bytes=4 * 2**30)


class ProductionFailure(AssertionError):
    """The message has the time line and the violations. `steps` reproduce them."""

    def __init__(self, history: ProductionHistory, log_dir: Path) -> None:
        super().__init__(timeline.describe_failure(history, log_dir))
        self.steps = [step.text for step in history.steps[1:]]


def random_steps(seed: int, count: int) -> list[str]:
    """Draw operations without replacement, which limits the slow ones. A shorter run is a prefix of a longer one."""
    rng, steps = random.Random(seed), list[str]()
    deck = [name for name, operation in OPERATIONS.items() for _ in range(operation.weight)]
    while len(steps) < count:
        for name in rng.sample(deck, len(deck)):
            names = [name]
            if OPERATIONS[name].overlap == "any" and rng.random() < OVERLAP_PROBABILITY:
                names.append(rng.choice([other for other in deck if OPERATIONS[other].overlap != "never"]))
            steps.append("+".join(f"{name}:{rng.randrange(CHOICE_COUNT)}" for name in names))
    return steps[:count]


def history_steps(seed: int, count: int) -> list[str]:
    """Draw operations that change the shop's history, and then restore it to many times."""
    rng, steps = random.Random(seed), list[str]()
    deck = [name for name, weight in HISTORY_OPERATIONS.items() for _ in range(weight)]
    while len(steps) < count:
        for name in rng.sample(deck, len(deck)):
            steps.append(f"{name}:{rng.randrange(CHOICE_COUNT)}")
            steps += ["undo_rollback"] if name == "undo_migration" and rng.random() < 0.5 else []
    return [*steps[:count], "restore_times"]


def parse_step(text: str) -> list[tuple[str, int]]:
    """Return the name and choice of each operation. Raises `ValueError`."""
    parts = []
    for part in text.split("+", 1):
        match = re.fullmatch(r"(\w+)(?::(\d+))?", part)
        if not match or match[1] not in OPERATIONS or int(match[2] or 0) >= CHOICE_COUNT:
            names = ", ".join(OPERATIONS)
            raise ValueError(f"invalid step {text!r}: use NAME[:0-{CHOICE_COUNT - 1}], where NAME is one of {names}")
        parts.append((match[1], int(match[2] or 0)))
    overlaps = [OPERATIONS[name].overlap for name, _ in parts]
    if len(parts) > 1 and overlaps not in (["any", "any"], ["any", "second"]):
        raise ValueError(f"invalid step {text!r}: these operations cannot overlap in this order (see operations.py)")
    return parts


def installed_releases(releases: Sequence[str], steps: Sequence[str]) -> list[str]:
    """Return the releases that the setup and the steps install. Raises `ValueError` for an invalid step."""
    update_count = sum(name == "update" for step in steps for name, _ in parse_step(step))
    setup_count = 2 if releases[0] == "0.3.0" else 1
    return list(releases[: setup_count + update_count])


def _attempt(operator: ClusterOperator, action: Callable[[], object]) -> bool:
    """Return whether `action` ran to its end. If not, the step has a violation."""
    try:
        action()
    except StepAborted:
        return False
    except Exception:  # noqa: BLE001 (unexpected output of a command also needs the time line)
        operator.report("operation", traceback.format_exc(limit=-2))
        return False
    return True


def _perform(operator: ClusterOperator, text: str) -> None:
    first, *others = (partial(OPERATIONS[name].run, operator, choice) for name, choice in parse_step(text))
    if not others:
        _attempt(operator, first)
        return
    operator.deploy_started.clear()
    with operator.threads() as threads:
        future = threads.submit(_attempt, operator, first)
        future.add_done_callback(lambda _: operator.deploy_started.set())
        operator.deploy_started.wait()
        time.sleep(OVERLAP_DELAY_S)
        _attempt(operator, others[0])
        future.result()


def _probe_isolation(operator: ClusterOperator) -> None:
    """The other team's token must not read the shop's variables, and its jobs must not reach the shop's Valkey."""
    url = urlsplit(operator.query("flynn env")["REDIS_URL"])
    probe = f"timeout 2 bash -c 'exec 3<>/dev/tcp/{url.hostname}/{url.port}; echo PING >&3; head -1 <&3'; true"
    operator.require(operator.query("flynn -a shop env", "blog") is None, "isolation", "the blog's team reads secrets")
    for team in ("shop", "blog"):
        is_reachable = "NOAUTH" in operator.run('flynn exec web -- sh -c "$PROBE"', team, PROBE=probe).output
        operator.require(is_reachable == (team == "shop"), "isolation", f"the {team} reaches Valkey: {is_reachable}")


def run_step(
    operator: ClusterOperator, text: str, known_faults: Sequence[KnownFault], action: Callable[[], object] | None = None
) -> list[KnownFault]:
    """Run and judge a step, which is `action` or else the operations in `text`.

    Remove the violations that known faults explain, and return those faults.
    """
    history, worked_around = operator.history, set[KnownFault]()
    history.steps.append(step := StepRecord(text, history.states[-1].at))

    def work_around() -> bool:
        for fault in set(known_faults) - worked_around:
            if fault.workaround and fault.explains(history.steps):
                worked_around.add(fault)
                operator.begin_fault(f"workaround for {fault.name}")
                return _attempt(operator, partial(fault.workaround, operator))
        return False

    if action:
        _attempt(operator, action)
    else:
        _perform(operator, text)
    work_around()
    has_settled = _attempt(operator, operator.settle) or (work_around() and _attempt(operator, operator.settle))
    if not has_settled:
        step.violations += [*checks.check_errors(history), *checks.check_status(history)]
        return []
    if operator.has_project:
        _attempt(operator, partial(effects.wait_for_one_project_commit, operator))
    _attempt(operator, partial(_probe_isolation, operator))
    state = operator.read_state()
    step.violations += checks.check_step(history, state)
    history.states.append(state)
    explained = {fault: fault.explains(history.steps) for fault in known_faults}
    step.excused = list(dict.fromkeys(itertools.chain(*explained.values())))
    step.violations = [item for item in step.violations if item not in step.excused]
    return [fault for fault in known_faults if explained[fault]]


def _export_source(release: str, directory: Path) -> Path:
    if release != CHECKOUT:
        cache_images(export_release(release, directory), "postgres")
        return directory
    directory.mkdir()
    sh("cp", "-a", *(str(ROOT / path) for path in SOURCE_PATHS), str(directory))
    return directory


def _update_to_first_stable_release(operator: ClusterOperator) -> None:
    """Give the cluster a past. This is part of the setup, because neither of the two releases is under test."""
    operator.begin_fault("update from 0.3.0")
    update(operator, 0)
    wait_until("the update is complete", lambda: "version is 2" in operator.node.run("hostd", "update"), 300)
    installation.set_up_kit(operator)
    installation.share_variable(operator)


@contextmanager
def production_cluster(
    releases: Sequence[str], log_dir: Path, servers: RentedServers = THREE_SERVERS
) -> Iterator[ClusterOperator]:
    """Set up the first release with its apps and its visitor. On exit, write the logs to `log_dir`."""
    history = ProductionHistory(steps=[StepRecord("setup", clock.now_s())])
    shutil.rmtree(log_dir, ignore_errors=True)
    with open_infrastructure(history.alerts, servers) as site:
        sources = [_export_source(release, site.lab.directory / f"source-{i}") for i, release in enumerate(releases)]
        operator = ClusterOperator(history, site, sources)
        try:
            is_old = releases[0] == "0.3.0"
            installation.set_up(operator, is_old=is_old)
            with operator.visitor.visiting(has_project=operator.has_project):
                if is_old:
                    _update_to_first_stable_release(operator)
                back_up(operator, 0)
                operator.settle()
                history.states.append(operator.read_state())
                yield operator
        except StepAborted:
            raise ProductionFailure(history, log_dir) from None
        finally:
            timeline.save_logs(history, site.lab.machines(), log_dir)


def run(
    steps: Sequence[str],
    log_dir: Path,
    *,
    releases: Sequence[str] = (CHECKOUT,),
    known_faults: Sequence[KnownFault] = KNOWN_FAULTS,
    servers: RentedServers = THREE_SERVERS,
) -> None:
    """Install the first release, and run the steps. Each `update` installs the next release.

    Raises:
        ProductionFailure: A promise was broken, or the steps contain a reproduction that no longer shows its fault.
    """
    print("Setting up the nodes and the apps", flush=True)
    with production_cluster(releases, log_dir, servers) as operator:
        print(timeline.describe_step(operator.history, ()), flush=True)
        for number, text in enumerate(steps, 1):
            faults = run_step(operator, text, known_faults)
            print(timeline.describe_step(operator.history, [fault.name for fault in faults]), flush=True)
            for fault in set(known_faults) - set(faults):
                if f" {' '.join(steps[:number])}".endswith(f" {fault.reproduction}"):
                    operator.report("known faults", f"{fault.name} did not occur. If it is fixed, delete its entry.")
            if operator.step.violations:
                raise StepAborted
        print(timeline.describe_run(operator.history))
