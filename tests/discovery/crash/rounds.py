"""The crash test: run rounds of faults under client load, and check the history of each round.

In each round, clients run while a fault scenario is injected. The faults are then healed, and every member must recover
without intervention within `members.READY_TIMEOUT_S`. The round passes if:

- The history is linearizable and revisions are consistent with real time.
- Every acknowledged write is present with the right version, and no refused write is.
- All members have the same state, and none exited unexpectedly.
- Every watch saw every change exactly once and in order.
- Leased keys lasted as long as their leases were renewed. This is checked in about a third of the rounds, because it
requires waiting for expiry.

A failed round saves the history and the members' logs and files in `out`. The next round uses a new cluster.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TypeVar

from tests.discovery.crash import faults
from tests.discovery.crash.checkers.history import ClientOperation, Observation, save
from tests.discovery.crash.checkers.lease_holders import LeaseHolder
from tests.discovery.crash.checkers.linearizable import SearchLimitExceeded, check
from tests.discovery.crash.checkers.revisions import check_revisions
from tests.discovery.crash.checkers.watchers import RecordingWatcher, WatchedChange, changes_between, check_watchers
from tests.discovery.crash.client import GatewayClient, RequestFailed
from tests.discovery.crash.faults import FaultInjector
from tests.discovery.crash.members import MemberProcess
from tests.discovery.crash.network import BridgedNetwork, network
from tests.discovery.crash.targets import DiscoveryTarget
from tests.discovery.crash.workload import ClientWorkload, WriteLedger

T = TypeVar("T")
MEMBER_NAMES = ("a", "b", "c")
RETAINED_ROUNDS = 5
"""Keys from older rounds are deleted to keep the state small. They must not reappear."""
CONVERGENCE_TIMEOUT_S = 20.0
WATCHER_COUNT, LEASE_HOLDER_COUNT = 3, 3


@dataclass
class CrashTestVerdict:
    """The failures found in one or more rounds."""

    violations: list[str] = field(default_factory=list)
    lost_writes: list[str] = field(default_factory=list)
    recovery_failures: list[str] = field(default_factory=list)

    @property
    def passed(self) -> bool:
        return not (self.violations or self.lost_writes or self.recovery_failures)

    def add(self, other: CrashTestVerdict) -> None:
        self.violations += other.violations
        self.lost_writes += other.lost_writes
        self.recovery_failures += other.recovery_failures

    def lines(self) -> list[str]:
        return [
            *(f"VIOLATION: {text}" for text in self.violations),
            *(f"LOST: {text} was acknowledged" for text in self.lost_writes),
            *(f"NOT RECOVERED: {text}" for text in self.recovery_failures),
        ]


class CrashTestCluster:
    """Three members on a test network, and the expected state of their keys."""

    def __init__(self, target: DiscoveryTarget, work_dir: Path, net: BridgedNetwork) -> None:
        self.network = net
        self.work_dir = work_dir
        self.ca = target.prepare(work_dir, net)
        self.members = [MemberProcess(target, work_dir, net, name) for name in net.members]
        self.stores = {member.name: GatewayClient(member.socket) for member in self.members}
        self.ledger = WriteLedger()
        self.deleted_keys: set[str] = set()

    async def wait_ready(self) -> bool:
        """Wait until all members are ready. Return `False` as soon as one fails to recover."""
        ready_tasks = [asyncio.ensure_future(member.wait_ready()) for member in self.members]
        try:
            for readiness in asyncio.as_completed(ready_tasks):
                if not await readiness:
                    return False
            return True
        finally:
            for task in ready_tasks:
                task.cancel()
            await asyncio.gather(*ready_tasks, return_exceptions=True)

    async def delete_round(self, number: int) -> None:
        """Delete the keys written by a round, and record the deletion."""
        prefix = f"w/{number:06}/"
        for key_prefix in (prefix, f"r/{number:06}/"):
            await self._retry(partial(GatewayClient.delete_prefix, prefix=key_prefix))
        self.deleted_keys |= {key for key in self.ledger.acknowledged if key.startswith(prefix)}
        self.ledger.forget(prefix)

    async def revision(self) -> int:
        """Return the store's revision, read linearizably."""
        return (await self._retry(lambda store: store.get("unused"))).revision

    async def changes(self, first: int, last: int) -> list[WatchedChange]:
        """Return the changes in a range of revisions from any one member, retrying if it is not ready."""
        return await self._retry(lambda store: changes_between(store, first, last))

    async def read_converged(self, prefix: str) -> dict[str, tuple[dict[str, Observation], int]]:
        """Read a prefix from each member's local state, once all have reached the same revision."""
        deadline_s = time.monotonic() + CONVERGENCE_TIMEOUT_S
        while True:
            copies = {name: await self._read_local(store, prefix) for name, store in self.stores.items()}
            if len({revision for _, revision in copies.values()}) == 1 or time.monotonic() > deadline_s:
                return copies
            await asyncio.sleep(0.05)

    async def _read_local(self, store: GatewayClient, prefix: str) -> tuple[dict[str, Observation], int]:
        return await self._retry(lambda _: store.range(prefix, is_serializable=True))

    async def _retry(self, call: Callable[[GatewayClient], Awaitable[T]]) -> T:
        for attempt in range(100):
            try:
                return await call(random.choice(list(self.stores.values())))
            except RequestFailed as error:
                if attempt == 99:
                    raise
                await asyncio.sleep(0.1 if error.outcome == "refused" else 0.02)
        raise AssertionError

    async def close(self) -> None:
        for store in self.stores.values():
            await store.close()
        for member in self.members:
            member.kill()


@asynccontextmanager
async def running_cluster(target: DiscoveryTarget) -> AsyncIterator[CrashTestCluster]:
    with tempfile.TemporaryDirectory(prefix="crash-") as work_dir, network(MEMBER_NAMES) as net:
        cluster = CrashTestCluster(target, Path(work_dir), net)
        try:
            for member in cluster.members:
                member.start()
            assert await cluster.wait_ready(), [member.problems for member in cluster.members]
            yield cluster
        finally:
            await cluster.close()


class CrashTestRound:
    """One round on a cluster."""

    def __init__(
        self, cluster: CrashTestCluster, number: int, rng: random.Random, client_count: int, scenario: str = ""
    ) -> None:
        self._cluster = cluster
        self.number = number
        self._rng = rng
        self.scenario = scenario or faults.choose_scenario(rng)
        self.workload = ClientWorkload(cluster.stores, cluster.ledger, number, rng, client_count)
        self.faults = FaultInjector(cluster.members, cluster.stores, cluster.network, rng)
        self.recovery_s = 0.0
        self.watchers: list[RecordingWatcher] = []
        self.holders: list[LeaseHolder] = []

    async def _start_watchers_and_holders(self, tasks: asyncio.TaskGroup) -> list[asyncio.Task[None]]:
        """Start the watchers and, in about a third of the rounds, the lease holders."""
        stores = self._cluster.stores
        first = await self._cluster.revision() + 1
        self.watchers = [
            RecordingWatcher(stores, first, random.Random(self._rng.random())) for _ in range(WATCHER_COUNT)
        ]
        if self._rng.random() < 1 / 3:
            prefixes = [f"l/{self.number:06}/{holder}-" for holder in range(LEASE_HOLDER_COUNT)]
            self.holders = [LeaseHolder(stores, prefix, random.Random(self._rng.random())) for prefix in prefixes]
        for holder in self.holders:
            tasks.create_task(holder.run())
        return [tasks.create_task(watcher.run()) for watcher in self.watchers]

    async def run(self) -> CrashTestVerdict:
        for member in self._cluster.members:
            member.problems.clear()
        async with asyncio.TaskGroup() as tasks:
            watcher_tasks = await self._start_watchers_and_holders(tasks)
            verdict = await self._run(tasks)
            for task in watcher_tasks:
                task.cancel()
        verdict.violations += [f"lease: {text}" for holder in self.holders for text in holder.violations]
        return verdict

    async def _run(self, outer_tasks: asyncio.TaskGroup) -> CrashTestVerdict:
        async with asyncio.TaskGroup() as tasks:
            workload_task = tasks.create_task(self.workload.run())
            await self.faults.random_delay(0.1, 0.5)
            await faults.SCENARIOS[self.scenario][0](self.faults)
            await self.faults.random_delay(0.1, 0.5)
            start_s = time.monotonic()
            await self.faults.heal()
            is_ready = await self._cluster.wait_ready()
            self.recovery_s = time.monotonic() - start_s
            await asyncio.sleep(0.2)
            for holder in self.holders:
                holder.stop()
                outer_tasks.create_task(holder.wait_for_expiry())
            self.workload.stop()
            await workload_task
        verdict = CrashTestVerdict(
            recovery_failures=[problem for member in self._cluster.members for problem in member.problems]
        )
        verdict.violations += [line for member in self._cluster.members for line in member.read_log()]
        if is_ready:
            await self._check(verdict)
        return verdict

    async def _check(self, verdict: CrashTestVerdict) -> None:
        await self.workload.final_reads()
        verdict.violations += self.workload.violations
        try:
            verdict.violations += [str(violation) for violation in check(self.workload.history)]
        except SearchLimitExceeded as error:
            verdict.violations.append(f"the linearizability check was inconclusive: {error}")
        verdict.violations += check_revisions(self.workload.history)
        verdict.violations += await self._compare_watches()
        copies = await self._cluster.read_converged("w/")
        for name, (keys, _) in copies.items():
            verdict.lost_writes += [f"{key} (not on {name})" for key in self._cluster.ledger.lost_keys(keys)]
            verdict.violations += [f"on {name}: {text}" for text in self._cluster.ledger.violations(keys)]
            reappeared_keys = sorted(keys.keys() & self._cluster.deleted_keys)
            verdict.violations += [f"on {name}: {key} reappeared after its deletion" for key in reappeared_keys]
        if len({repr(sorted(keys.items())) for keys, _ in copies.values()}) > 1:
            verdict.violations.append(f"members differ: {_describe_differences(copies)}")
        if self.number >= RETAINED_ROUNDS:
            await self._cluster.delete_round(self.number - RETAINED_ROUNDS)

    async def _compare_watches(self) -> list[str]:
        if not self.watchers:
            return []
        first, last = self.watchers[0].first_revision, await self._cluster.revision()
        for watcher in self.watchers:
            await watcher.wait_for_revision(last)
        expected = await self._cluster.changes(first, last)
        return check_watchers(self.watchers, expected, self.workload.history)


@dataclass
class CrashTestReport:
    """The accumulated results of all rounds."""

    verdict: CrashTestVerdict = field(default_factory=CrashTestVerdict)
    counts: Counter[str] = field(default_factory=Counter)
    log_events: Counter[str] = field(default_factory=Counter)
    failed_rounds: list[int] = field(default_factory=list)
    slowest_recovery_s: float = 0.0

    def summary(self) -> str:
        count = self.counts
        return (
            f"{count['rounds']} rounds: {count['ok']} operations succeeded, {count['unknown']} unknown, "
            f"{count['refused']} refused; {count['starts']} starts, {count['cuts']} power cuts that discarded "
            f"{count['discarded']} unsynced disk operations; slowest recovery {self.slowest_recovery_s:.1f} s\n"
            f"{count['watched']} changes watched, {count['lease renewals']} lease renewals\n"
            + "".join(f"{number} {event}, " for event, number in self.log_events.items()).rstrip(", ")
            + "\n"
            f"violations {len(self.verdict.violations)}, acknowledged writes lost {len(self.verdict.lost_writes)}, "
            f"recovery failures {len(self.verdict.recovery_failures)}"
            + (f"; failed rounds: {self.failed_rounds}" if self.failed_rounds else "")
        )


async def run(
    target: DiscoveryTarget,
    round_count: int,
    seed: int,
    out: Path,
    report: CrashTestReport,
    *,
    first: int = 0,
    client_count: int = 12,
    max_failed_rounds: int = 10**9,
    scenario: str = "",
) -> CrashTestReport:
    """Run `round_count` rounds, numbered from `first`, and stop early after `max_failed_rounds` failures.

    If `scenario` is set, every round uses it. `report` is updated after each round and returned.
    """
    number = first
    while number < first + round_count and len(report.failed_rounds) < max_failed_rounds:
        async with running_cluster(target) as cluster:
            try:
                passed = True
                while passed and number < first + round_count:
                    round = CrashTestRound(cluster, number, random.Random(f"{seed}/{number}"), client_count, scenario)
                    passed = await _run_round(cluster, round, report, out / f"seed-{seed}-round-{number}")
                    number += 1
            finally:
                _add_member_counts(cluster, report)
    return report


async def _run_round(cluster: CrashTestCluster, round: CrashTestRound, report: CrashTestReport, out: Path) -> bool:
    start_s = time.monotonic()
    verdict = await round.run()
    outcomes = Counter[str](operation.outcome for operation in round.workload.history)
    report.counts.update(outcomes)
    report.counts["rounds"] += 1
    report.counts["watched"] += sum(len(watcher.received) for watcher in round.watchers)
    report.counts["lease renewals"] += sum(holder.renewal_count for holder in round.holders)
    report.slowest_recovery_s = max(report.slowest_recovery_s, round.recovery_s)
    report.verdict.add(verdict)
    print(
        f"round {round.number:4} {round.scenario:<17} {outcomes['ok']:5} ok {outcomes['unknown']:3} unknown "
        f"{outcomes['refused']:4} refused, recovery {round.recovery_s:4.1f} s, "
        f"total {time.monotonic() - start_s:4.1f} s: "
        f"{'passed' if verdict.passed else 'FAILED'} [{'; '.join(round.faults.events)}]",
        flush=True,
    )
    if not verdict.passed:
        report.failed_rounds.append(round.number)
        saved_dir = _save_failure(cluster, round.workload.history, verdict, out)
        print(
            "\n".join(["  " + line for line in verdict.lines()[:12]] + [f"  details saved in {saved_dir}"]), flush=True
        )
    return verdict.passed


def _save_failure(
    cluster: CrashTestCluster, history: list[ClientOperation], verdict: CrashTestVerdict, work_dir: Path
) -> Path:
    shutil.rmtree(work_dir, ignore_errors=True)
    shutil.copytree(
        cluster.work_dir, work_dir, ignore=lambda _, names: [name for name in names if name.endswith(".sock")]
    )
    save(work_dir / "history.jsonl", history)
    (work_dir / "verdict").write_text("\n".join(verdict.lines()) + "\n")
    return work_dir


def _add_member_counts(cluster: CrashTestCluster, report: CrashTestReport) -> None:
    for member in cluster.members:
        report.counts.update(
            starts=member.start_count, cuts=member.power_cut_count, discarded=member.disk_model.discarded_step_count
        )
        report.log_events.update(member.log_events)


def _describe_differences(copies: dict[str, tuple[dict[str, Observation], int]]) -> str:
    all_items = set.union(*({*keys.items()} for keys, _ in copies.values()))
    missing = {
        name: (revision, sorted(all_items - {*keys.items()}, key=repr)[:5]) for name, (keys, revision) in copies.items()
    }
    return f"revision and missing keys by member: {missing}"
