"""Tests for cluster-wide port reservations, which keep a stale router table from reaching another app."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.model.apps import App, NewApp, PortReservation
from controller.model.errors import BudgetExceeded
from controller.model.formations import Scale
from controller.model.releases import ProcessType
from controller.state.fleet import ports
from controller.state.fleet.ports import PortReservations
from controller.state.store import ControllerStore
from controller.tables import PORT_RESERVATIONS
from discovery.client import Services, Store
from discovery.errors import RecordUnreadable
from discovery.types import Instance
from discovery.wire.errors import Conflict, Invalid
from hostd.types.jobs import JobSpec
from hostd.types.network import ExtraPorts, Port
from router.daemon import RouterDaemon
from router.errors import InvalidRoute
from router.haproxy.config import HaproxySettings
from router.routes import Routes
from router.tables import POLICIES, PORTS_REPLIES, SLEEP_STATES
from router.types import ASLEEP, AppPolicy, Route
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


def web_job_spec(app_id: str, number: int = 0) -> JobSpec:
    return JobSpec(id="job", layers=(), args=(), ports=(Port(number=number),), labels={"app": app_id, "type": "web"})


def reserved_ports_of(spec: JobSpec) -> set[int]:
    return {number for first, last in spec.ports[0].ranges for number in range(first, last + 1)}


async def test_apps_get_disjoint_ports_that_grow_with_their_scale(client: FullControllerClient, host: FakeHost) -> None:
    small = await running_app(client, host, 1, "small")
    large = await running_app(client, host, 1, "large")
    await client.scale(large.id, Scale(processes={"web": 20}))
    await async_wait_until("all jobs are up", lambda: len(host.up_jobs()) == 21)
    ports_by_app: dict[str, set[int]] = {small.id: set(), large.id: set()}
    for spec in host.starts:
        ports_by_app[spec.labels["app"]] |= reserved_ports_of(spec)
    assert ports_by_app[small.id]
    assert len(ports_by_app[large.id]) >= 20
    assert ports_by_app[small.id].isdisjoint(ports_by_app[large.id])


async def test_an_app_cannot_choose_ports_in_the_assigned_ranges(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    for port in (Port(number=57000), Port(number=55000), Port(ranges=((57000, 57007),))):
        with pytest.raises(Invalid):
            await new_release(client, app, processes={"web": ProcessType(args=("serve",), ports=(port,))})


async def test_successive_and_concurrent_leaders_agree_on_reservations(raw_store: Store) -> None:
    old_leader, new_leader = PortReservations(raw_store), PortReservations(raw_store)
    first = reserved_ports_of(await old_leader.assign(web_job_spec("first"), 1))
    assert reserved_ports_of(await new_leader.assign(web_job_spec("first"), 1)) == first
    second = reserved_ports_of(await new_leader.assign(web_job_spec("second"), 1))
    third = reserved_ports_of(await old_leader.assign(web_job_spec("third"), 1))
    assert len(first | second | third) == 3 * ports.PORTS_PER_BLOCK


async def test_a_fixed_port_belongs_to_the_first_app_that_uses_it(raw_store: Store) -> None:
    reservations = PortReservations(raw_store)
    for _ in range(2):
        await reservations.assign(web_job_spec("first", 5432), 1)
    with pytest.raises(Conflict, match="port 5432 is reserved for another app"):
        await reservations.assign(web_job_spec("second", 5432), 1)


@pytest.mark.real_time
async def test_ports_of_a_deleted_app_are_reused_only_after_every_router_dropped_them(
    raw_store: Store, discovery: MemoryDiscovery, short_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57000 + ports.PORTS_PER_BLOCK))
    reservations = PortReservations(raw_store)
    only_block = reserved_ports_of(await reservations.assign(web_job_spec("deleted"), 1))

    async def is_block_reusable(*node_addresses: str) -> bool:
        await reservations.release_unused({"new"}, node_addresses)

        async def is_replied_or_released() -> bool:
            return not await raw_store.get(PORT_RESERVATIONS.prefix + "57000") or bool(
                await raw_store.get(PORTS_REPLIES.prefix + "127.0.0.1")
            )

        await async_wait_until("the router has replied or the block is released", is_replied_or_released, 20)
        await reservations.release_unused({"new"}, node_addresses)
        try:
            return reserved_ports_of(await reservations.assign(web_job_spec("new"), 1)) == only_block
        except Conflict:
            return False

    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    async with Services(discovery.address) as services, asyncio.TaskGroup() as group:
        await services.register(Instance(id="one", service="deleted-web", host="127.0.0.1", port=57001))
        router = RouterDaemon(settings, raw_store, services, "127.0.0.1")
        router_task = group.create_task(router.run())
        assert not await is_block_reusable("127.0.0.1"), "the router still has an instance on a reserved port"
        await services.deregister("deleted-web", "one")
        await async_wait_until("the router has removed the instance", lambda: not router._instances.known())
        assert not await is_block_reusable("127.0.0.1", "192.0.2.9"), "the router of another node has not replied"
        assert await is_block_reusable("127.0.0.1")
        router_task.cancel()


async def test_each_type_has_ports_for_one_extra_job(raw_store: Store) -> None:
    reservations, spec = (
        PortReservations(raw_store),
        replace(web_job_spec("a"), ports=(Port(), Port(), Port(number=81))),
    )
    assert len(reserved_ports_of(await reservations.assign(spec, 3))) == 8
    web = await reservations.assign(spec, 4)
    assert (len(reserved_ports_of(web)), web.ports[2]) == (10, Port(number=81))
    worker = await reservations.assign(replace(spec, labels={"app": "a", "type": "worker"}), 1)
    assert reserved_ports_of(worker).isdisjoint(reserved_ports_of(web))


async def test_reservation_ends_only_if_its_app_is_absent_twice(raw_store: Store) -> None:
    reservations = PortReservations(raw_store)
    for number, app_id in enumerate("abc", 81):
        await reservations.assign(web_job_spec(app_id, number), 1)
    await reservations.release_unused({"a"}, [])
    await reservations.release_unused({"b"}, [])
    assert [item.key for item in (await raw_store.range(PORT_RESERVATIONS.prefix)).items] == ["/ports/81", "/ports/82"]


async def test_blocks_are_released_once_their_process_type_is_stopped(
    client: FullControllerClient, host: FakeHost, raw_store: Store
) -> None:
    running, stopped, trashed = [await running_app(client, host, 1, name) for name in "abc"]
    await client.scale(stopped.id, Scale(processes={"web": 0}))
    await client.delete_app(trashed.id)
    await asyncio.sleep(200)
    assert [item.app_id for item in (await PORT_RESERVATIONS.list(raw_store)).complete().values()] == [running.id]


async def test_block_is_kept_if_it_was_used_again_or_the_store_has_its_app(store: ControllerStore) -> None:
    reservations = PortReservations(store.raw)
    await store.create_app(App(id="uncached", name="example"))
    await reservations.assign(web_job_spec("uncached"), 1)
    for _ in range(2):
        await reservations.assign(web_job_spec("idle"), 1)
        await reservations.release_unused({"idle"}, [], lambda *_: True)
    assert len((await PORT_RESERVATIONS.list(store.raw)).complete()) == 2


async def test_large_app_leaves_ports_for_small_ones_and_is_named(
    store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57320))
    reservations = PortReservations(store.raw)
    await store.create_app(App(id="1", name="greedy"))
    with pytest.raises(BudgetExceeded, match="holds 240 ports"):
        await reservations.assign(web_job_spec("1"), 500)
    await reservations.assign(web_job_spec("2"), 79)
    with pytest.raises(Conflict, match="app greedy holds the most, 240"):
        await reservations.assign(web_job_spec("3"), 1)


async def test_unreadable_reservation_keeps_only_its_own_ports(raw_store: Store) -> None:
    for name in ("81", "57000"):
        await raw_store.put(PORT_RESERVATIONS.key(name), b"{")
    reservations = PortReservations(raw_store)
    assert min(reserved_ports_of(await reservations.assign(web_job_spec("a"), 1))) == 57008
    with pytest.raises(RecordUnreadable):
        await reservations.assign(web_job_spec("a", 81), 1)


async def test_team_with_many_small_apps_leaves_ports_for_others(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57016))
    apps = {id: App(id=id, name=id, team_id="blue" if id == "z" else "red") for id in "abcdefghz"}
    reservations = PortReservations(raw_store, apps)
    for app_id in "abcdefg":
        await reservations.assign(web_job_spec(app_id), 1)
    with pytest.raises(BudgetExceeded, match="kept for others"):
        await reservations.assign(web_job_spec("h"), 1)
    for app_id in "az":
        await reservations.assign(web_job_spec(app_id), 1)


async def test_small_blocks_avoid_those_of_version_1_even_if_they_are_unreadable(raw_store: Store) -> None:
    await raw_store.put(PORT_RESERVATIONS.key("57008"), b"{")
    reservations = PortReservations(raw_store)
    old_ports = set(range(57000, 57008))
    await PORT_RESERVATIONS.put(raw_store, "57000", PortReservation(first=57000, last=57007, app_id="old", type="web"))
    assert reserved_ports_of(await reservations.assign(web_job_spec("new"), 1)) == {57016, 57017}
    assert reserved_ports_of(await reservations.assign(web_job_spec("old"), 8)) == old_ports | {57018, 57019}


async def test_extra_ports_are_used_once_the_others_are_taken(
    raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57002))
    reservations = PortReservations(raw_store)
    await reservations.assign(web_job_spec("first"), 1)
    with pytest.raises(Conflict, match="all 2 app ports are reserved"):
        await reservations.assign(web_job_spec("second"), 1)
    await ports.extend_app_ports(raw_store, ExtraPorts(first=20001))
    assert reserved_ports_of(await reservations.assign(web_job_spec("second"), 1)) == {20002, 20003}


async def test_extra_ports_never_include_a_routed_or_fixed_port(raw_store: Store) -> None:
    reservations, route = PortReservations(raw_store), Route(id="1", kind="tcp", port=25565, service="a-web")
    await Routes(raw_store).add(route)
    await reservations.assign(web_job_spec("a", 27017), 1)
    for first, used_port in ((20000, 25565), (26000, 27017)):
        with pytest.raises(Conflict, match=f"port {used_port} is"):
            await ports.extend_app_ports(raw_store, ExtraPorts(first=first))
    await ports.extend_app_ports(raw_store, ExtraPorts(first=28000))
    with pytest.raises(InvalidRoute, match="reserved for jobs"):
        await Routes(raw_store).add(replace(route, id="2", port=28001))
    with pytest.raises(Conflict, match="assigned automatically"):
        await reservations.assign(web_job_spec("a", 28001), 1)
    with pytest.raises(Conflict, match="already have ports 28000"):
        await ports.extend_app_ports(raw_store, ExtraPorts(first=29000))


async def test_sleeping_app_gives_up_its_ports_once_they_are_scarce_and_wakes_on_others(
    client: FullControllerClient, host: FakeHost, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ports, "APP_PORTS", range(57000, 57006))
    sleeper = await running_app(client, host, 1, "sleeper")
    await POLICIES.put(raw_store, sleeper.id, AppPolicy(sleep_after_s=60))
    await SLEEP_STATES.put(raw_store, sleeper.id, ASLEEP)
    await asyncio.sleep(200)
    assert await PORT_RESERVATIONS.get(raw_store, "57000")
    await running_app(client, host, 1, "second")
    await asyncio.sleep(200)
    await running_app(client, host, 1, "third")
    await SLEEP_STATES.delete(raw_store, sleeper.id)
    await async_wait_until("the app is awake", lambda: len(host.up_jobs()) == 3)
    assert [min(reserved_ports_of(spec)) for spec in host.starts] == [57000, 57002, 57000, 57004]
