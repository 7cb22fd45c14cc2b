"""Sleep and wake on two nodes: no request is lost, also during router reloads and deployments.

`WAKES` sets the number of wakes, and `SEED` the random choices. `make wake-test` runs 1,000.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
import time
from collections import Counter
from dataclasses import dataclass, field

import pytest
from msgspec.structs import replace

from controller.model.apps import App
from discovery.client import Services, Store
from router.settings import update_settings
from tests.lab.snapshots import is_serving
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.copies import AppCopies, request_status
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(3600)]
WAKE_COUNT = int(os.environ.get("WAKES", "100"))
SEED = int(os.environ.get("SEED", "1"))
APP_COUNT = 20
BURST_REQUESTS = 500
DISTURBANCE_WEIGHTS = {"none": 12, "reload": 3, "deploy": 2, "falling asleep": 3}


@dataclass
class WakeRun:
    """Wakes apps until `WAKE_COUNT` is reached, and counts the outcomes."""

    copies: AppCopies
    addresses: list[str]
    rounds: Counter[str] = field(default_factory=Counter)
    statuses: Counter[str] = field(default_factory=Counter)
    burst_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    reload_lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    wake_count: int = 0
    burst_count: int = 0

    async def run_app(self, number: int) -> None:
        choices = random.Random(f"{SEED}/{number}")
        app = await self.copies.create(f"copy-{number}")
        await self.copies.sleep_after(app, 1)
        while self.wake_count < WAKE_COUNT:
            (disturbance,) = choices.choices(list(DISTURBANCE_WEIGHTS), list(DISTURBANCE_WEIGHTS.values()))
            self.rounds[disturbance] += 1
            if disturbance == "falling asleep":  # This is not counted as a wake, because the job may not have stopped.
                while await self.copies.phase(app) == "awake":
                    await asyncio.sleep(0.1)
                await self.send(app, 5, choices.uniform(0, 3), disturbance)
                continue
            self.wake_count += 1
            await self.copies.wait_asleep(app)
            if choices.random() < 0.1:
                async with self.burst_lock:  # Concurrent bursts would exceed the connection limit for one address.
                    self.burst_count += 1
                    await self.wake(app, BURST_REQUESTS, disturbance, choices.uniform(0, 0.2))
            else:
                await self.wake(app, choices.randint(1, 20), disturbance, choices.uniform(0, 0.2))

    async def wake(self, app: App, request_count: int, disturbance: str, delay_s: float) -> None:
        async with asyncio.TaskGroup() as group:
            if disturbance == "reload":
                group.create_task(self.reload_routers())
            elif disturbance == "deploy":
                group.create_task(self.copies.deploy(app))
            await self.send(app, request_count, delay_s, disturbance)

    async def send(self, app: App, count: int, delay_s: float, disturbance: str) -> None:
        await asyncio.sleep(delay_s)
        requests = (request_status(self.addresses[index % len(self.addresses)], app) for index in range(count))
        for status in await asyncio.gather(*requests):
            context = f"{time.strftime('%T', time.gmtime())} {app.name}, {disturbance}"
            self.statuses[status if status == "200" else f"{context}: {status}"] += 1

    async def reload_routers(self) -> None:
        """Trust a proxy, or stop trusting it. Both need a reload."""
        async with self.reload_lock:
            await update_settings(
                self.copies.store,
                lambda old: replace(old, trusted_proxies=() if old.trusted_proxies else ("203.0.113.1/32",)),
            )


async def run_wakes(lab: Lab) -> WakeRun:
    address = f"unix://{lab['a'].root}/var/lib/hostd/run/discovery/discovery.sock"
    async with Store(address) as store, Services(address) as services, asyncio.TaskGroup() as group:
        run = WakeRun(AppCopies(store, services, "hello"), [machine.address for machine in lab.machines()])
        for number in range(APP_COUNT):
            group.create_task(run.run_app(number))
    return run


def test_commands_work_on_a_sleeping_app(node: Machine) -> None:
    def flynn(*args: str) -> str:
        return node.run("flynn", "-a", "hello", *args)

    flynn("sleep", "enable", "--after", "2s")
    assert json.loads(flynn("sleep", "status", "--json"))["after_s"] == 2
    wait_until("the app is asleep", lambda: not flynn("ps", "-q"), 120)
    assert "asleep" in flynn("ps")
    assert "Scale:    web=2\nSleep:    asleep" in flynn("info")
    assert flynn("run", "echo", "awake") == "awake\n"
    assert "hello" not in node.try_run("hostd", "doctor").text
    assert flynn("sleep").startswith("asleep")
    assert is_serving(node)
    wait_until("the app is asleep again", lambda: not flynn("ps", "-q"), 120)
    flynn("sleep", "disable")
    assert is_serving(node)
    assert flynn("sleep") == "disabled\n"


def test_wakes_lose_no_request(lab: Lab, node: Machine) -> None:
    second_node = lab.add_node()
    wait_until("the second node serves", lambda: is_serving(second_node), 120)
    run = asyncio.run(run_wakes(lab))
    router_log = node.run("flynn", "-a", "router", "log")
    reload_count = router_log.count(" serves ")
    warnings = [line for line in router_log.splitlines() if " WARNING " in line or " ERROR " in line]
    print(f"seed {SEED}: {run.wake_count} wakes, {run.burst_count} of them with {BURST_REQUESTS} requests")
    print(f"rounds: {dict(run.rounds)}; HAProxy starts: {reload_count}; responses: {dict(run.statuses)}")
    assert run.statuses.keys() == {"200"}, "\n".join(warnings)
    assert reload_count > run.rounds["reload"]
