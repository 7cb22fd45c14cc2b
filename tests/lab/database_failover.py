"""Test PostgreSQL failover under constant writes: `make database-failover-test ROUNDS=200 SEED=1`.

Every node has one session from a job through the app's URL, and one directly to its own member, so a deposed primary
keeps receiving writes. Each round injects one of `FAULTS`, mostly on the primary's node. A round passes if:

- Writes resume on all other nodes while the fault lasts, unless all nodes are off.
- Their idle sessions to a deposed primary end while the fault lasts. The clients have no timeout of their own.
- After the fault, all members rejoin and all sessions work again, without operator action.
- Every acknowledged row exists.
- No timeline acknowledged a commit that started after a newer timeline had acknowledged one.

The reported times count only commits through the URL, as an app would see them. The time to the next commit runs from
the start of the injection to the first commit that began after the injection was complete. A full disk takes effect
later, so the longest pause between two commits is reported too. The longest wait is that of any one session on a node
without the fault. `--release 1.0.0` measures the same rounds on that release.
"""

from __future__ import annotations

import argparse
import itertools
import random
import select
import shutil
import signal
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass
from functools import partial

import msgspec
import psycopg

from controller.model.resources import ResourceInfo
from discovery.wire.errors import ServiceError
from hostd.types.cluster import HostStatus
from tests.lab.database_sessions import AcknowledgedInsert, InsertWorkload, LedgerWriter, split_brain_problems
from tests.lab.snapshots import up_jobs
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs, signal_supervisors
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.releases import cache_images, export_release

APP, CLIENT_APP = "failover", "ledger-client"
FAULTS = ("kill", "power", "power-all", "partition", "one-way", "freeze", "stall", "disk")
"""`stall` stops a member's agent and Patroni, while its server keeps running."""
HEALTHY_ROLES = ["primary", "standby", "standby"]
PRIMARY_PROBABILITY = 0.85
LONG_FAULT_PROBABILITY, LONG_FAULT_S = 0.05, 25.0
"""A few faults outlast Patroni's own lease of 20 s."""
DISK_FAULT_S, DISK_PADDING_BYTES = 10.0, 256 * 1024
"""A full disk matters only once a new block is needed, so the writers produce more WAL for this long."""
FAILOVER_TIMEOUT_S = 120.0
RESET_TIMEOUT_S = 5.0
REJOIN_TIMEOUT_S = 300.0
BUILD_TIMEOUT_S = 2400.0
RELEASE_DIR = "/root/release"
LOG_LINE_COUNT = 60
ROUND_ERRORS = (AssertionError, OSError, ServiceError, subprocess.TimeoutExpired, psycopg.Error)


@dataclass(frozen=True)
class FailoverPlan:
    """The random choices of a round. `rank` 0 is the primary. `hold_s` is how long the fault outlasts the failover."""

    fault: str
    rank: int
    is_outbound: bool
    hold_s: float


@dataclass(frozen=True)
class FailoverResult:
    fault: str
    target: str
    next_commit_s: float
    longest_pause_s: float
    longest_wait_s: float
    rejoin_s: float
    has_new_primary: bool


def random_plans(seed: int, faults: Sequence[str]) -> Iterator[FailoverPlan]:
    """Yield plans that depend only on the arguments. Every fault occurs equally often."""
    rng = random.Random(seed)
    while True:
        for fault in rng.sample(faults, len(faults)):
            rank = 0 if rng.random() < PRIMARY_PROBABILITY else rng.choice((1, 2))
            hold_s = LONG_FAULT_S if rng.random() < LONG_FAULT_PROBABILITY else rng.uniform(0.5, 2)
            yield FailoverPlan(fault, rank, rng.random() < 0.5, 0 if fault in ("kill", "power-all") else hold_s)


def resource_info(machine: Machine) -> ResourceInfo:
    try:
        text = machine.run("flynn", "-a", APP, "resource", "info", "--json", timeout_s=30)
    except subprocess.TimeoutExpired as error:
        raise AssertionError(str(error)) from None
    return msgspec.json.decode(text, type=ResourceInfo)


def has_three_healthy_members(machine: Machine) -> bool:
    info = resource_info(machine)
    assert sorted(member.role for member in info.members) == HEALTHY_ROLES, (info.members, info.message)
    return True


def install_release(lab: Lab, version: str) -> Machine:
    """Create the first node with a release's own code. Nodes that join it get the same version."""
    source_dir = export_release(version, lab.directory / "release")
    cache_images(source_dir, "postgres")
    node = lab.add()
    shutil.move(source_dir, node.root / RELEASE_DIR.removeprefix("/"))
    node.run("make", "up", cwd=RELEASE_DIR, timeout_s=BUILD_TIMEOUT_S)
    return node


def start_client_job(machine: Machine) -> None:
    machine.run("hostd", "run", "-d", "--restart", "-l", f"app_name={CLIENT_APP}", "--", "sleep", "infinity")
    wait_until("the client job runs", partial(up_jobs, machine, CLIENT_APP), FAILOVER_TIMEOUT_S)


def create_workload(lab: Lab, client_app: str = CLIENT_APP) -> InsertWorkload:
    """Create the nodes, the app, its database and the jobs of `CLIENT_APP`, where they are missing."""
    while len(machines := lab.machines()) < 3:
        lab.add_node()
    node = machines[0]
    if node.try_run("flynn", "-a", APP, "info").status:
        node.run("flynn", "create", "-r", "", APP)
    print(node.run("flynn", "-a", APP, "resource", "add", "postgres", timeout_s=BUILD_TIMEOUT_S), end="", flush=True)
    wait_until("three members are healthy", lambda: has_three_healthy_members(node), BUILD_TIMEOUT_S / 4)
    url = node.run("flynn", "-a", APP, "env", "get", "DATABASE_URL").strip()
    info = resource_info(node)
    for machine in machines:
        if client_app == CLIENT_APP and not up_jobs(machine, client_app):
            start_client_job(machine)
    return InsertWorkload([lab[member.host_id] for member in info.members], url, info.appliance, client_app)


def wait_until_rejoined(workload: InsertWorkload) -> None:
    """Wait until every session has written or replayed a new row, and the platform reports three healthy members."""
    marker_id = next(workload.ids)

    def has_rejoined() -> bool:
        for writer in workload.writers:
            assert writer.role, str(writer)
            assert writer.newest_id > marker_id, str(writer)
        roles = sorted(writer.role for writer in workload.writers if writer.is_direct)
        assert roles == HEALTHY_ROLES, roles
        return has_three_healthy_members(workload.machines[0])

    wait_until("all members have rejoined", has_rejoined, REJOIN_TIMEOUT_S)


def current_primary(workload: InsertWorkload) -> str:
    return max(workload.inserts[-100:], key=lambda insert: insert.timeline).server


@contextmanager
def injected_fault(lab: Lab, workload: InsertWorkload, plan: FailoverPlan, victim: Machine) -> Iterator[None]:
    """Inject a fault, and end it on exit, also if the round fails or is interrupted."""
    try:
        if plan.fault == "kill":
            victim.run("sh", "-c", f"kill -9 {member_jobs(victim, workload.appliance)[-1].pid}")
        elif plan.fault in ("power", "power-all"):
            cut_power([victim] if plan.fault == "power" else lab.machines())
        elif plan.fault in ("partition", "one-way"):
            for other in (machine.name for machine in lab.machines() if machine != victim):
                sender, receiver = (victim.name, other) if plan.is_outbound else (other, victim.name)
                lab.cut(sender, receiver, is_one_way=plan.fault == "one-way")
        elif plan.fault == "freeze":
            victim.freeze()
        elif plan.fault == "stall":
            signal_supervisors(victim, "STOP")
        else:
            victim.fill_disk()
        yield
    finally:
        lab.heal()
        for machine in lab.machines():
            if not machine.pid:
                machine.power_on()
        if plan.fault == "freeze":
            victim.thaw()
        elif plan.fault == "stall":
            signal_supervisors(victim, "CONT")
        elif plan.fault == "disk":
            victim.free_disk()


def wait_for_commit(workload: InsertWorkload, first_index: int, after_s: float, timeout_s: float) -> AcknowledgedInsert:
    """Return the first commit through the URL that started after `after_s`."""

    def first_commit() -> AcknowledgedInsert | None:
        inserts = workload.inserts[first_index:]
        return next((insert for insert in inserts if insert.started_s > after_s and not insert.is_direct), None)

    return wait_until("a new commit is acknowledged through the URL", first_commit, timeout_s)


def exhaust_allocated_blocks(workload: InsertWorkload) -> None:
    """Generate extra WAL for `DISK_FAULT_S`, or until another member is the primary."""
    primary, deadline_s = current_primary(workload), time.monotonic() + DISK_FAULT_S
    workload.padding_bytes = DISK_PADDING_BYTES
    while time.monotonic() < deadline_s and current_primary(workload) == primary:
        time.sleep(0.1)
    workload.padding_bytes = 0


@contextmanager
def checked_sessions(workload: InsertWorkload, writers: Sequence[LedgerWriter]) -> Iterator[Callable[[], None]]:
    """Open an idle session beside each writer. Yield a check that the writers commit, and that stale sessions ended."""
    old_primary = current_primary(workload)

    def check() -> None:
        is_deposed, marker_id = current_primary(workload) != old_primary, next(workload.ids)
        wait_until("the other nodes commit", lambda: all(w.newest_id > marker_id for w in writers), FAILOVER_TIMEOUT_S)
        for name, session in idle_sessions.items() if is_deposed else ():
            poller = select.poll()
            poller.register(session.fileno(), select.POLLRDHUP)
            assert poller.poll(RESET_TIMEOUT_S * 1000), f"the idle session on {name} to the deposed primary is open"

    with ExitStack() as stack:
        idle_sessions = {w.machine.name: stack.enter_context(workload.connect(w.machine)) for w in writers}
        yield check


def longest_pause_s(inserts: Sequence[AcknowledgedInsert], started_s: float) -> float:
    times_s = sorted([started_s, *(insert.acknowledged_s for insert in inserts)])
    return max(later_s - earlier_s for earlier_s, later_s in itertools.pairwise(times_s))


def run_round(lab: Lab, workload: InsertWorkload, plan: FailoverPlan) -> FailoverResult:
    """Run and check one round, and print its result. Raises one of `ROUND_ERRORS` if it fails."""
    old_primary = current_primary(workload)
    victim = sorted(workload.machines, key=lambda machine: (machine.name != old_primary, machine.name))[plan.rank]
    target = "all" if plan.fault == "power-all" else "standby" if plan.rank else "primary"
    direction = (" outbound" if plan.is_outbound else " inbound") if plan.fault == "one-way" else ""
    print(f"{plan.fault}{direction}, {target}{'' if target == 'all' else ' ' + victim.name}: ", end="", flush=True)
    writers = [w for w in workload.writers if not w.is_direct and (w.machine != victim or target == "all")]
    with checked_sessions(workload, writers) as check_sessions:
        first_index, started_s = len(workload.inserts) - 1, time.monotonic()
        with injected_fault(lab, workload, plan, victim):
            injected_s = time.monotonic()
            if plan.fault == "disk":
                exhaust_allocated_blocks(workload)
            if plan.fault == "stall" and target == "primary":  # It keeps acknowledging commits until it is fenced.
                wait_until("another member is the primary", lambda: current_primary(workload) != old_primary, 60)
            if plan.fault != "power-all":
                wait_for_commit(workload, first_index, time.monotonic(), FAILOVER_TIMEOUT_S)
                check_sessions()
            time.sleep(plan.hold_s)
            healed_s = time.monotonic()
    next_commit_s = wait_for_commit(workload, first_index, injected_s, REJOIN_TIMEOUT_S).acknowledged_s - started_s
    wait_until_rejoined(workload)
    rejoin_s = time.monotonic() - healed_s
    check_history(workload)
    inserts = [insert for insert in workload.inserts[first_index:] if not insert.is_direct]
    pause_s = longest_pause_s(inserts, started_s)
    wait_s = max(longest_pause_s([i for i in inserts if i.session == writer.name], started_s) for writer in writers)
    primary = current_primary(workload)
    print(
        f"next commit {next_commit_s:.1f} s, longest pause {pause_s:.1f} s, longest wait {wait_s:.1f} s, "
        f"primary {'unchanged' if primary == old_primary else f'{old_primary} -> {primary}'}, "
        f"rejoined in {rejoin_s:.1f} s, timeline {workload.inserts[-1].timeline}, {len(workload.inserts)} rows",
        flush=True,
    )
    return FailoverResult(plan.fault, target, next_commit_s, pause_s, wait_s, rejoin_s, primary != old_primary)


def check_history(workload: InsertWorkload) -> None:
    """Assert that only one primary at a time acknowledged commits, and that all of them exist."""

    def read_lost_inserts() -> tuple[list[AcknowledgedInsert]]:
        try:
            return (workload.lost_inserts(),)
        except psycopg.OperationalError as error:  # Only a failure to read is retried, never a missing row.
            raise AssertionError(str(error)) from None

    problems = list(split_brain_problems(workload.inserts.copy()))
    (lost_inserts,) = wait_until("the rows can be read", read_lost_inserts, FAILOVER_TIMEOUT_S)
    if lost_inserts:
        problems.append(f"{len(lost_inserts)} acknowledged rows are lost, from {lost_inserts[0]} to {lost_inserts[-1]}")
    assert not problems, "\n".join(problems)


def print_summary(results: Sequence[FailoverResult], workload: InsertWorkload) -> None:
    new_primary_count = sum(result.has_new_primary for result in results)
    print(
        f"\n{len(results)} rounds passed, {new_primary_count} with a new primary; "
        f"{len(workload.inserts)} acknowledged commits"
    )
    headings = "".join(f"{heading:>16}" for heading in ("next commit", "longest pause", "longest wait", "rejoin"))
    print(f"{'median (worst), in s':<22}{'rounds':>7}{'new primary':>13}{headings}")
    for fault, target in sorted({(result.fault, result.target) for result in results}):
        group = [result for result in results if (result.fault, result.target) == (fault, target)]
        columns = zip(*((r.next_commit_s, r.longest_pause_s, r.longest_wait_s, r.rejoin_s) for r in group), strict=True)
        cells = "".join(f"{statistics.median(times_s):.1f} ({max(times_s):.1f})".rjust(16) for times_s in columns)
        print(
            f"{f'{fault}, {target}':<22}{len(group):>7}{sum(r.has_new_primary for r in group):>13}{cells}", flush=True
        )


def print_member_logs(workload: InsertWorkload) -> None:
    """Print the last lines of each member's two newest jobs."""
    for machine in workload.machines:
        try:
            # The round has just ended its fault, so the node may still be starting.
            wait_until("hostd responds", partial(machine.request, "api/hostd.sock", "/status", HostStatus), 30)
            for job in member_jobs(machine, workload.appliance, is_running=False)[-2:]:
                print(f"--- node {machine.name}, job {job.spec.id}: {job.status} {job.end_reason}")
                print(machine.try_run("hostd", "log", "-t", "-n", str(LOG_LINE_COUNT), job.spec.id, timeout_s=30).text)
        except ROUND_ERRORS as error:
            print(f"--- cannot read the logs of node {machine.name}: {error}")


def run(lab: Lab, *, rounds: int, seed: int, faults: Sequence[str]) -> int:
    """Run rounds until one fails, and print a summary. Return the exit status."""
    workload = create_workload(lab)
    results: list[FailoverResult] = []
    try:
        workload.start()
        wait_until_rejoined(workload)
        for number, plan in enumerate(itertools.islice(random_plans(seed, faults), rounds), 1):
            print(f"{time.strftime('%T')} round {number}: ", end="")
            results.append(run_round(lab, workload, plan))
    except ROUND_ERRORS as error:
        failure = f"FAILED in round {len(results) + 1} with SEED={seed} FAULTS='{' '.join(faults)}': {error}"
        print("", failure, *workload.writers, sep="\n", flush=True)
        with suppress(KeyboardInterrupt):
            print_member_logs(workload)
        print(failure)
        return 1
    finally:
        workload.stop.set()
        print_summary(results, workload)
    return 0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.lab.database_failover", description=__doc__)
    for name, default in (("rounds", 200), ("seed", 1)):
        parser.add_argument(f"--{name}", type=int, default=default)
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=[*FAULTS], help="default: all")
    parser.add_argument("--release", help="install this version of releases.toml in a new lab, instead of the checkout")
    parser.add_argument(
        "--existing-lab", action="store_true", help="use the running lab, grown to 3 nodes, and keep it"
    )
    arguments = parser.parse_args()
    lab = Lab()
    if arguments.existing_lab and not lab.directory.exists():
        parser.error("there is no lab; create one with: make lab")
    if not arguments.existing_lab:
        if lab.directory.exists():
            parser.error("a lab already exists; pass --existing-lab, or remove it with: python -m vagrant.lab down")
        lab.open()
    for number in (signal.SIGINT, signal.SIGTERM):  # A shell starts background commands with SIGINT ignored.
        signal.signal(number, signal.default_int_handler)
    try:
        if arguments.release and not arguments.existing_lab:
            install_release(lab, arguments.release)
        status = run(lab, rounds=arguments.rounds, seed=arguments.seed, faults=arguments.faults)
    except KeyboardInterrupt:
        print("interrupted")
        status = 130
    if status == 1:
        print("the lab was left running for inspection: python -m vagrant.lab status")
    elif not arguments.existing_lab:
        lab.close()
    return status


if __name__ == "__main__":
    sys.exit(main())
