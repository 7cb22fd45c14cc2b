"""One node's agent in a network namespace. The test plays its router and the other nodes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from starlette.responses import Response

from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict, Invalid, Unavailable
from hostd.cli.address import check_settings, save_settings
from hostd.conditions import Conditions
from hostd.config import HostdConfig, with_host_ip
from hostd.node import floating_address
from hostd.node.floating_address import FloatingAddressAgent, check_left
from hostd.tables import ADDRESS_HOLDER
from hostd.types.cluster import AddressHolder, FloatingAddress
from tests.netns import namespaces, topology
from tests.support.hints import ends_problem
from tests.support.memory_store import MemoryDiscovery, memory_discovery
from tests.support.waiting import async_wait_until
from tests.support.web import serving

pytestmark = pytest.mark.needs_root
ADDRESS = "192.0.2.100"


@dataclass
class AddressRig:
    config: HostdConfig
    discovery: MemoryDiscovery
    store: Store
    external: topology.ExternalNetwork
    conditions: Conditions
    hook: Path
    status: int = 200

    def has_address(self, address: str = ADDRESS) -> bool:
        return f"{address}/32" in topology.ip("addr", "show", "up0")

    async def wait_for_holder(self, *, has_traffic: bool | None) -> None:
        expected = None if has_traffic is None else AddressHolder(self.config.host_id, has_traffic)

        async def is_stored() -> bool:
            return await ADDRESS_HOLDER.get(self.store) == expected

        await async_wait_until(f"the holder is {expected}", is_stored)

    def write_hook(self, script: str) -> None:
        self.hook.with_suffix(".new").write_text(f"#!/bin/sh\n{script}\n")
        self.hook.with_suffix(".new").replace(self.hook).chmod(0o700)


@pytest.fixture
async def rig(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[AddressRig]:
    async def answer(_: object) -> Response:
        return Response(status_code=rig.status)

    async def run(ready: asyncio.Future[AddressRig]) -> None:  # A fixture ends in another task.
        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store, serving(answer, 80):
            conditions = Conditions(config.host_id)
            async with supervise() as supervisor:
                FloatingAddressAgent(config, store, conditions).start(supervisor, Informers(store, supervisor))
                ready.set_result(AddressRig(config, discovery, store, external, conditions, tmp_path / "hook"))
                await asyncio.Event().wait()

    monkeypatch.setattr(floating_address, "HOOK_FILE", tmp_path / "hook")
    for name in ("HEALTH_INTERVAL_S", "ANNOUNCE_INTERVAL_S"):
        monkeypatch.setattr(floating_address, name, 0.2)
    with topology.node() as external:
        config, ready = with_host_ip(topology.config(tmp_path, "floating")), asyncio.Future[AddressRig]()
        task = asyncio.ensure_future(run(ready))
        yield (rig := await ready)
        task.cancel()
        await asyncio.wait([task])


async def test_address_is_announced_and_stays_until_another_node_has_its_traffic(rig: AddressRig) -> None:
    def neighbour() -> str:
        with namespaces.enter(rig.external.netns_fd):
            return topology.ip("neigh", "show", ADDRESS)

    with namespaces.enter(rig.external.netns_fd):
        topology.ip("neigh", "add", ADDRESS, "lladdr", "02:00:00:00:00:01", "dev", "out0", "nud", "stale")
    await save_settings(rig.store, FloatingAddress(ADDRESS))
    await rig.wait_for_holder(has_traffic=True)
    assert neighbour().split()[4] in topology.ip("link", "show", "up0")
    assert f"src {topology.NODE_IP}" in topology.ip("route", "get", "198.51.100.1")
    rig.status = 503
    await rig.wait_for_holder(has_traffic=None)
    await ADDRESS_HOLDER.put(rig.store, "", AddressHolder("other"))
    with pytest.raises(Unavailable):
        await check_left(rig.store, rig.config.host_id)
    assert rig.has_address()
    await ADDRESS_HOLDER.put(rig.store, "", AddressHolder("other", True))
    await check_left(rig.store, rig.config.host_id)
    await async_wait_until("the address is removed", lambda: not rig.has_address())
    rig.status = 200
    await ADDRESS_HOLDER.delete(rig.store)
    await async_wait_until("the address is back", rig.has_address)
    await save_settings(rig.store, None)
    await async_wait_until("the address is removed", lambda: not rig.has_address())


async def test_holder_without_the_store_keeps_the_address_only_while_it_serves(rig: AddressRig) -> None:
    await save_settings(rig.store, FloatingAddress(ADDRESS))
    await rig.wait_for_holder(has_traffic=True)
    await rig.discovery.stop()
    await asyncio.sleep(2 * floating_address.LEASE_TTL_S + 1)
    assert rig.has_address()
    rig.status = 503
    await async_wait_until("the address is removed", lambda: not rig.has_address())
    await rig.discovery.start()


@ends_problem("address", "address-hook")
async def test_missing_and_failing_hooks_are_reported_until_they_work(
    rig: AddressRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    def message(kind: str) -> str:
        return condition.message if (condition := rig.conditions.get(kind)) else ""

    monkeypatch.setattr(floating_address, "HOOK_TIMEOUT_S", 2)
    monkeypatch.setattr(floating_address, "HOOK_REST_S", 2)
    await save_settings(rig.store, FloatingAddress("203.0.113.5", has_hook=True))
    await async_wait_until("the hook is missed", lambda: "missing" in message("address"))
    assert await ADDRESS_HOLDER.get(rig.store) is None
    for script, reason in (("echo token; exit 3", "exited with status 3"), ("sleep 60", "did not finish")):
        rig.write_hook(script)
        await async_wait_until(reason, lambda reason=reason: reason in message("address-hook"))  # type: ignore[misc]
        assert "token" not in message("address-hook")
        await rig.wait_for_holder(has_traffic=None)  # Another node's hook may work.
        assert message("address-hook")
    await rig.wait_for_holder(has_traffic=False)
    rig.write_hook('echo "$HOSTD_FLOATING_ADDRESS $HOSTD_NODE_ADDRESS" >"$0.out"')
    await rig.wait_for_holder(has_traffic=True)
    assert rig.hook.with_suffix(".out").read_text() == f"203.0.113.5 {topology.NODE_IP}\n"
    assert (rig.conditions.current(), rig.has_address("203.0.113.5")) == ((), True)


async def test_unusable_settings_are_refused(rig: AddressRig) -> None:
    await check_settings(rig.config, rig.store, FloatingAddress(ADDRESS))
    for settings, reason in (
        (FloatingAddress("203.0.113.5"), "not a host address"),
        (FloatingAddress("192.0.2.255"), "not a host address"),
        (FloatingAddress(topology.MEMBER_IP), "already in use"),
        (FloatingAddress(topology.NODE_IP), "already in use"),
        (FloatingAddress("www.example.com"), "invalid"),
        (FloatingAddress("$(id).example.com", has_hook=True), "invalid"),
        (FloatingAddress("www.example.com", has_hook=True), "missing"),
    ):
        with pytest.raises((Invalid, Conflict), match=reason):
            await check_settings(rig.config, rig.store, settings)
    rig.write_hook("")
    with pytest.raises(Conflict, match="gateway"):
        await check_settings(rig.config, rig.store, FloatingAddress(topology.MEMBER_IP, has_hook=True))
    rig.hook.chmod(0o777)
    with pytest.raises(Invalid, match="another user"):
        await check_settings(rig.config, rig.store, FloatingAddress(ADDRESS, has_hook=True))
