"""Registrations in a real discovery daemon converge after lost leases and after restarts of either daemon."""

from __future__ import annotations

import asyncio
import itertools
import signal
import sys
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import Unavailable
from hostd.node.registry import DiscoveryRegistry
from tests.discovery.client import ExtendedServices, ExtendedStore
from tests.hostd.stand_in import StandInNode
from tests.support.supervised import run_supervised
from tests.support.waiting import TIMEOUT_MULTIPLIER, async_wait_until

TIMEOUT_S = 20.0 * TIMEOUT_MULTIPLIER


def instance(number: int, service: str = "web") -> Instance:
    return Instance(id=f"h-{number}", service=service, host="192.0.2.1", port=number)


class DiscoveryTestDaemon:
    """A real discovery daemon that can be killed and restarted."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.address = f"unix://{directory}/d.sock"
        self._process: asyncio.subprocess.Process | None = None

    async def start(self) -> None:
        self._process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "discovery.daemon", f"--state-dir={self.directory}/state",
            f"--socket={self.directory}/d.sock", "--member-id=h", stderr=asyncio.subprocess.DEVNULL,
        )  # fmt: skip
        async with ExtendedServices(self.address) as services:
            await async_wait_until("discovery responds", lambda: _responds(services))

    async def kill(self) -> None:
        assert self._process is not None
        self._process.send_signal(signal.SIGKILL)
        await self._process.wait()

    async def instance_ids(self, service: str = "web") -> set[str]:
        async with ExtendedServices(self.address) as services:
            return {instance.id for instance in await services.instances(service)}


async def _responds(services: ExtendedServices) -> bool:
    await services.all()
    return True


@pytest.fixture
async def discovery() -> AsyncIterator[DiscoveryTestDaemon]:
    with tempfile.TemporaryDirectory(prefix="hostd-reg-") as directory:
        daemon = DiscoveryTestDaemon(Path(directory))
        await daemon.start()
        yield daemon
        await daemon.kill()


@asynccontextmanager
async def running_registry(
    discovery: DiscoveryTestDaemon, *, old_lease: int = 0
) -> AsyncIterator[tuple[DiscoveryRegistry, list[int]]]:
    leases: list[int] = []

    async def save(lease: int) -> None:
        leases.append(lease)

    registry = DiscoveryRegistry(discovery.address, old_lease=old_lease, save_lease=save)
    async with asyncio.TaskGroup() as group:
        task = group.create_task(run_supervised(registry.start))
        try:
            async with asyncio.timeout(TIMEOUT_S):
                yield registry, leases
        finally:
            task.cancel()
    await registry.close()


async def test_instance_is_listed_only_while_it_is_registered(discovery: DiscoveryTestDaemon) -> None:
    async with running_registry(discovery) as (registry, _):
        await registry.register(instance(1))
        assert await discovery.instance_ids() == {"h-1"}
        await registry.deregister("web", "h-1")
        assert await discovery.instance_ids() == set()
        await registry.deregister("web", "h-1")


async def test_lost_lease_is_replaced_and_instances_are_registered_again(discovery: DiscoveryTestDaemon) -> None:
    async with running_registry(discovery) as (registry, leases):
        await registry.register(instance(1))
        async with ExtendedStore(discovery.address) as store:
            await store.lease_revoke(leases[0])
        assert await discovery.instance_ids() == set()
        await registry.register(instance(2))  # the next request detects the lost lease

        async def has_both_instances() -> bool:
            return await discovery.instance_ids() == {"h-1", "h-2"}

        await async_wait_until("both instances are registered", has_both_instances)
        assert len(leases) == 2


async def test_registrations_converge_after_discovery_restarts(discovery: DiscoveryTestDaemon) -> None:
    async with running_registry(discovery) as (registry, _):
        await registry.register(instance(1))
        await registry.register(instance(2))
        await discovery.kill()
        await registry.deregister("web", "h-1", timeout_s=0.2)  # times out without an error
        await discovery.start()

        async def has_converged() -> bool:
            return await discovery.instance_ids() == {"h-2"}

        await async_wait_until("only h-2 is registered", has_converged)


async def test_restarted_hostd_keeps_running_instances_and_drops_dead_ones(discovery: DiscoveryTestDaemon) -> None:
    async with running_registry(discovery) as (registry, leases):
        await registry.register(instance(1))
        await registry.register(instance(2))
    new_registry = DiscoveryRegistry(discovery.address, old_lease=leases[0], save_lease=_discard_lease)
    new_registry.register_nowait(instance(1))
    async with asyncio.TaskGroup() as group:
        task = group.create_task(run_supervised(new_registry.start))

        async def is_old_instance_deregistered() -> bool:
            observed_ids.append(await discovery.instance_ids())
            return "h-2" not in observed_ids[-1]

        observed_ids: list[set[str]] = []
        await async_wait_until("h-2 is deregistered", is_old_instance_deregistered)
        assert observed_ids[-1] == {"h-1"}
        assert all("h-1" in ids for ids in observed_ids), "a running instance must never disappear"
        await new_registry.leave()
        assert await discovery.instance_ids() == set()
        task.cancel()
    await new_registry.close()


async def test_restarted_hostd_waits_for_the_deregistration_of_a_stopping_job(discovery: DiscoveryTestDaemon) -> None:
    async with running_registry(discovery) as (registry, leases):
        await registry.register(instance(1))
    new_registry = DiscoveryRegistry(discovery.address, old_lease=leases[0], save_lease=_discard_lease)
    async with asyncio.TaskGroup() as group:
        deregistration = group.create_task(new_registry.deregister("web", "h-1", timeout_s=TIMEOUT_S))
        assert await discovery.instance_ids() == {"h-1"}
        assert not deregistration.done()
        task = group.create_task(run_supervised(new_registry.start))
        await deregistration
        assert await discovery.instance_ids() == set()
        task.cancel()
    await new_registry.close()


async def _discard_lease(_: int) -> None:
    return


async def test_deregister_times_out_without_discovery() -> None:
    registry = DiscoveryRegistry("unix:///nonexistent/d.sock", old_lease=0, save_lease=_discard_lease)
    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        task = group.create_task(run_supervised(registry.start))
        registry.register_nowait(instance(1))
        await registry.deregister("web", "h-1", timeout_s=0.2)
        task.cancel()
    await registry.close()


async def test_fence_is_extended_only_by_renewals_and_fires_when_the_lease_is_lost(stand_in: StandInNode) -> None:
    leases, delays_s = asyncio.Queue[int](), list[int]()

    async def kill_after(delay_s: float) -> None:
        delays_s.append(round(delay_s))

    registry = await stand_in.enter_closing(
        DiscoveryRegistry(
            f"unix://{stand_in.config.discovery_socket}", old_lease=0, save_lease=leases.put, kill_after=kill_after
        )
    )
    with pytest.raises(Unavailable):
        await registry.fence()
    assert delays_s == [], "a restarted hostd must not kill the singletons that it adopts"
    stand_in.supervise(registry.start)
    await asyncio.sleep(4)
    await registry.fence()
    await stand_in.store.lease_revoke(leases.get_nowait())
    await asyncio.sleep(3)
    assert delays_s == [8, 8, 7, 0, 8]
    stand_in.set_quorum(False)
    await asyncio.sleep(7.5)
    with pytest.raises(Unavailable):
        await registry.fence()
    assert (delays_s[-1], bool(registry.last_error)) == (0, True)
    stand_in.set_quorum(True)
    await asyncio.sleep(4)
    assert (delays_s[-1], registry.last_error) == (8, "")
    await registry.leave()
    delays_s.clear()
    await asyncio.sleep(10)
    assert not delays_s, "no lease is renewed or created after leaving"


async def test_latest_request_for_an_instance_applies_at_once_despite_a_rejected_one(stand_in: StandInNode) -> None:
    registry = await stand_in.enter_closing(
        DiscoveryRegistry(f"unix://{stand_in.config.discovery_socket}", old_lease=0, save_lease=_discard_lease)
    )
    stand_in.supervise(registry.start)
    async with asyncio.timeout(1):
        await registry.register(instance(9, "Not A Name"))
        for port in (1, 2):
            await registry.register(replace(instance(1), port=port))
            assert [item.port for item in await registry.instances("web")] == [port]
        await asyncio.sleep(0.1)
        await registry.deregister("web", "h-1")
        assert not await registry.instances("web")


@pytest.mark.parametrize("delays_s", [[4.0], [0.0, 60.0, 0.0]], ids=["slow store", "lost requests"])
async def test_lease_survives_slow_renewals_and_stalled_registrations(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch, delays_s: list[float]
) -> None:
    keep_alive, next_delays_s, renewed_leases = Store.lease_keep_alive, itertools.cycle(delays_s), list[int]()

    async def delayed_keep_alive(store: Store, lease: int) -> int:
        renewed_leases.append(lease)
        await asyncio.sleep(next(next_delays_s))
        return await keep_alive(store, lease)

    monkeypatch.setattr(Store, "lease_keep_alive", delayed_keep_alive)
    registry = await stand_in.enter_closing(
        DiscoveryRegistry(stand_in.store.address, old_lease=0, save_lease=_discard_lease)
    )
    stand_in.supervise(registry.start)
    await registry.register(instance(1))
    monkeypatch.setattr(Services, "register", lambda *_, **__: asyncio.sleep(600))
    for number in range(2, 122):
        registry.register_nowait(instance(number))
        await asyncio.sleep(0.5)
    assert [item.id for item in await registry.instances("web")] == ["h-1"]
    assert len(set(renewed_leases)) == 1
    assert len(renewed_leases) <= 30
