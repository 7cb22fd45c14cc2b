"""Simulate the whole controller under random user actions and faults: `make simulation`.

The controller, its API and the store's state machine are the product's. The hosts and the network are simulated. There
are no routers, builds or database agents. `invariants.py` lists what is checked. A seed determines the whole run.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import logging
import multiprocessing
import os
import random
import sys
import traceback
from collections import Counter
from dataclasses import dataclass

import pytest

from controller import tables
from controller.appliances.providers.registry import PROVIDER_NAMES, server_provider
from controller.model.resources import ImageStatus
from discovery import clock
from discovery.client import Store
from discovery.kit.health import first_leaf
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from router.tables import ROUTES
from tests.controller.simulation.cluster import SimulatedCluster
from tests.controller.simulation.invariants import Invariants
from tests.controller.simulation.loop import run_deterministically
from tests.controller.simulation.network import LATE_REQUEST_MAX_S, STORE_ADDRESS, SimulatedProcess
from tests.controller.simulation.users import SimulatedUsers

log = logging.getLogger(__name__)

STEP_COUNT = 16
FAULT_SHARE = 0.35
PAUSES_S = (0.0, 0.1, 1.0, 5.0, 15.0)
FAULT_DURATIONS_S = (1.0, 5.0, 15.0, 30.0)
CHECK_INTERVAL_S = 5.0
CONVERGENCE_TIMEOUT_S = 900.0


@dataclass(frozen=True)
class SeedResult:
    """`digest` identifies the sequence of requests. `counts` has the faults and the accepted actions by name."""

    seed: int
    violations: list[str]
    digest: int
    counts: Counter[str]


class ExceptionCollector(logging.Handler):
    """Checks invariant S7. Servers, supervisors and the event loop all log the exceptions that they contain."""

    def __init__(self, violations: list[str]) -> None:
        super().__init__(logging.ERROR)
        self._violations = violations

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and record.exc_info[1]:
            error = first_leaf(record.exc_info[1])
            places = [f"{frame.name}:{frame.lineno}" for frame in traceback.extract_tb(error.__traceback__)[-2:]]
            self._violations.append(f"S7: {error!r} in {places}")


class Simulation:
    def __init__(self, seed: int, patch: pytest.MonkeyPatch) -> None:
        self._seed = seed
        self._random = random.Random(f"steps {seed}")
        self._cluster = SimulatedCluster(seed, patch)
        self._users = SimulatedUsers(seed)
        self._invariants = Invariants(self._cluster, self._users)
        self._counts: Counter[str] = Counter()
        self._corruption_lock = asyncio.Lock()

    async def run(self) -> SeedResult:
        violations, network = self._invariants.violations, self._cluster.network
        collector = ExceptionCollector(violations)
        logging.root.addHandler(collector)
        try:
            await asyncio.wait([SimulatedProcess("user").create_task(self._run_phases())])
        finally:
            logging.root.removeHandler(collector)
            self._cluster.stop()
        counts = self._counts + Counter(self._users.accepted_actions) + Counter(requests=network.request_count)
        return SeedResult(self._seed, list(violations), network.digest, counts)

    async def _run_phases(self) -> None:
        await self._set_up()
        await self._converge()
        await self._take_steps()
        await asyncio.sleep(LATE_REQUEST_MAX_S)
        await self._users.undrain_all()
        await self._converge()
        await asyncio.sleep(2 * CHECK_INTERVAL_S)  # Work that was still queued must not undo the result.
        await self._converge()

    async def _set_up(self) -> None:
        store = Store(STORE_ADDRESS)
        self._cluster.member.on_applied(self._invariants.on_store_events)
        await self._cluster.start(self._invariants.on_job_event)
        if self._random.random() < 0.8:
            await cluster_version.advance(store, MAX_CLUSTER_VERSION)
        await self._users.set_up()
        for image in ("postgres", "valkey"):
            await tables.APPLIANCE_IMAGES.put(store, image, ImageStatus(artifact_id=self._users.artifact_id))

    async def _take_steps(self) -> None:
        cluster, choice = self._cluster, self._random.choice
        faults = [cluster.replace_leader, cluster.isolate_leader, cluster.isolate_host, cluster.cut_power]
        faults += [cluster.fail_store_requests, cluster.delay_watches, cluster.reset_connections, cluster.kill_job]
        faults = self._random.sample([*faults, self.corrupt_record], self._random.randint(2, 6))
        async with asyncio.TaskGroup() as group:
            for _ in range(STEP_COUNT):
                if self._random.random() < FAULT_SHARE:
                    fault, duration_s = choice(faults), choice(FAULT_DURATIONS_S)
                    log.info("FAULT %s for %g s", fault.__name__, duration_s)
                    self._counts[fault.__name__] += 1
                    group.create_task(fault(duration_s))
                else:
                    group.create_task(self._users.act())
                await asyncio.sleep(choice(PAUSES_S) * self._random.random())

    async def corrupt_record(self, duration_s: float) -> None:
        """Truncate one of the bystander's records, and repair it later."""
        prefix = self._random.choice(
            [table.prefix for table in (tables.APPS, tables.FORMATIONS, tables.RELEASES, ROUTES)]
        )
        async with self._corruption_lock:
            for key, value in self._cluster.values(prefix).items():
                if self._users.bystander.id.encode() in value:
                    await self._cluster.write(key, value[:10])
                    await asyncio.sleep(duration_s)
                    await self._cluster.write(key, value)

    async def _converge(self) -> None:
        deadline_s = clock.monotonic_s() + CONVERGENCE_TIMEOUT_S
        while not self._invariants.violations and (difference := next(self._invariants.differences(), None)):
            log.debug("waiting: %s", difference)
            if clock.monotonic_s() > deadline_s:
                self._invariants.violations.extend(self._invariants.differences())
            await asyncio.sleep(CHECK_INTERVAL_S)


def simulate(seed: int) -> SeedResult:
    """Run one seed."""
    with pytest.MonkeyPatch.context() as patch:
        try:
            result = run_deterministically(seed, lambda: Simulation(seed, patch).run())
        except AssertionError as error:
            result = SeedResult(seed, [str(error)], 0, Counter())
    gc.collect()
    return result


def _configure_log(verbosity: int) -> None:
    def add_time(record: logging.LogRecord) -> bool:
        record.created = clock.monotonic_s()
        return True

    handler = logging.StreamHandler(sys.stdout) if verbosity else logging.NullHandler()
    handler.addFilter(add_time)
    level = (logging.ERROR, logging.INFO, logging.DEBUG)[min(verbosity, 2)]
    logging.basicConfig(level=level, handlers=[handler], format="%(created).3f %(module)s: %(message)s")


def main() -> int:
    if os.environ.get("PYTHONHASHSEED") != "0":
        os.execve(sys.executable, sys.orig_argv, os.environ | {"PYTHONHASHSEED": "0"})
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    parser.add_argument("--count", type=int, default=1, help="the number of seeds")
    parser.add_argument("--workers", type=int, default=1, help="the number of processes")
    parser.add_argument("-v", "--verbose", action="count", default=0, help="show the log; twice, also every write")
    options = parser.parse_args()
    _configure_log(options.verbose)
    for name in PROVIDER_NAMES:
        server_provider(name)  # An import can draw random numbers, which must not come from a seed.
    gc.freeze()
    gc.disable()  # Finalizers would run at times that depend on earlier seeds.
    failure_count, counts = 0, Counter[str]()
    with multiprocessing.Pool(options.workers) as pool:
        for result in pool.imap(simulate, range(options.seed, options.seed + options.count)):
            print(f"seed {result.seed} ({result.digest:08x}): {'; '.join(result.violations[:3]) or 'ok'}", flush=True)
            failure_count += bool(result.violations)
            counts += result.counts
    print(", ".join(f"{name} {count}" for name, count in sorted(counts.items())))
    if failure_count:
        print("To replay a seed: .venv/bin/python -m tests.controller.simulation.run -v --seed SEED")
    print(f"{options.count - failure_count} passed, {failure_count} failed")
    return 1 if failure_count else 0


if __name__ == "__main__":
    sys.exit(main())
