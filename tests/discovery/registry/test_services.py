"""The service registry: registration, leaders, metadata and watches."""

from __future__ import annotations

import asyncio
from contextlib import aclosing
from typing import cast

import msgspec
import pytest

from discovery.daemon import Daemon
from discovery.errors import LeaseNotFound, ServiceNotFound
from discovery.raft.member import Member
from discovery.registry.services import Catalog, ServiceRegistry
from discovery.store.operations import PutRequest
from discovery.store.state import KeyValueState
from discovery.types import Instance, Service, ServiceMeta
from discovery.wire.errors import Conflict, Invalid, NotFound
from tests.discovery.client import ExtendedServices, ExtendedStore
from tests.discovery.conftest import TIMEOUT_S
from tests.support.memory_store import MemoryMember
from tests.support.waiting import async_wait_until


def instance(id: str, service: str = "web", port: int = 55000, host: str = "10.0.0.1") -> Instance:
    return Instance(id=id, service=service, host=host, port=port)


async def test_register_creates_the_service_and_sets_created_index(address: str) -> None:
    async with ExtendedServices(address) as services:
        first = await services.register(instance("h1-55000"))
        second = await services.register(instance("h1-55001", port=55001))
        assert second.created_index > first.created_index > 0
        assert await services.all() == [Service(name="web")]
        assert await services.instances("web") == [first, second]
        assert await services.instances("nosuch") == []


async def test_identical_registration_writes_nothing(address: str, daemon: Daemon) -> None:
    async with ExtendedServices(address) as services, ExtendedStore(address) as store:
        lease = await store.lease_grant(30)
        await services.register(instance("a"), lease=lease)
        index = daemon.member.applied_index
        await services.register(instance("a"), lease=lease)
        assert daemon.member.applied_index == index
        other_lease = await store.lease_grant(30)
        await services.register(instance("a"), lease=other_lease)
        assert daemon.member.state.lease_keys(lease) == []


async def test_instance_is_removed_with_its_lease(address: str) -> None:
    async with ExtendedServices(address) as services, ExtendedStore(address) as store:
        lease = await store.lease_grant(30)
        await services.register(instance("a"), lease=lease)
        await store.lease_revoke(lease)
        assert await services.instances("web") == []
        assert await services.all() == [Service(name="web")]
        with pytest.raises(LeaseNotFound):
            await services.register(instance("a"), lease=lease)


@pytest.mark.parametrize(
    "invalid_instance",
    [
        instance("a", service="We b"),
        instance("a", service="-web"),
        instance("a", service="w" * 64),
        instance("a.b"),
        instance("a", host="example.test"),
        instance("a", port=0),
        instance("a", port=65536),
        Instance(id="a", service="web", host="10.0.0.1", port=1, protocol="sctp"),
    ],
)
async def test_invalid_instances_are_rejected(address: str, daemon: Daemon, invalid_instance: Instance) -> None:
    async with ExtendedServices(address) as services:
        with pytest.raises(Invalid):
            await services.register(invalid_instance)
    assert daemon.member.state.revision == 1


async def test_oldest_instance_is_the_leader(address: str) -> None:
    async with ExtendedServices(address) as services:
        assert await services.leader("web") is None
        for id in ("c", "a", "b"):
            await services.register(instance(id))
        await services.register(instance("c", port=1234))
        leader = await services.leader("web")
        assert leader is not None
        assert (leader.id, leader.port) == ("c", 1234)
        await services.deregister("web", "c")
        leader = await services.leader("web")
        assert leader is not None
        assert leader.id == "a"
        with pytest.raises(Conflict):
            await services.set_leader("web", "b")


async def test_manual_leader_is_set_explicitly(address: str) -> None:
    async with ExtendedServices(address) as services:
        await services.create("db", leader_type="manual")
        await services.create("db", leader_type="manual")
        with pytest.raises(Conflict):
            await services.create("db", leader_type="oldest")
        for id in ("a", "b"):
            await services.register(instance(id, service="db"))
        assert await services.leader("db") is None
        await services.set_leader("db", "b")
        leader = await services.leader("db")
        assert leader is not None
        assert leader.id == "b"
        with pytest.raises(NotFound):
            await services.set_leader("db", "nosuch")
        await services.deregister("db", "b")
        assert await services.leader("db") is None


async def test_metadata_is_written_by_compare_and_swap(address: str) -> None:
    async with ExtendedServices(address) as services:
        with pytest.raises(ServiceNotFound):
            await services.meta("db")
        await services.create("db")
        assert await services.meta("db") == ServiceMeta()
        first = await services.set_meta("db", ServiceMeta(data={"a": "1"}))
        assert await services.meta("db") == first
        with pytest.raises(Conflict):
            await services.set_meta("db", ServiceMeta(data={"a": "2"}))
        second = await services.set_meta("db", ServiceMeta(data={"a": "2"}, index=first.index))
        assert second.index > first.index


async def test_remove_deletes_only_the_keys_of_that_service(address: str, daemon: Daemon) -> None:
    async with ExtendedServices(address) as services:
        await services.register(instance("a"))
        await services.register(instance("a", service="web-2"))
        await services.set_meta("web", ServiceMeta(data={"a": "1"}))
        await services.remove("web")
        assert await services.all() == [Service(name="web-2")]
        assert len(await services.instances("web-2")) == 1
        with pytest.raises(ServiceNotFound):
            await services.remove("web")
        await services.deregister("web", "a")
    assert len(daemon.catalog.instances("web")) == 0


async def test_watch_yields_snapshot_then_current_then_changes(address: str) -> None:
    received_events: list[tuple[str, str]] = []
    async with ExtendedServices(address) as services, ExtendedStore(address) as store:
        await services.register(instance("a"))
        lease = await store.lease_grant(30)
        async with asyncio.timeout(TIMEOUT_S), aclosing(services.watch("web")) as events:
            async for event in events:
                received_events.append((event.kind, event.instance.id if event.instance else ""))
                if event.kind == "current":
                    await services.register(instance("b"), lease=lease)
                    await services.register(instance("x", service="other"))
                    await services.register(instance("a", port=2))
                    await store.lease_revoke(lease)
                if event.kind == "down":
                    break
    assert received_events == [("up", "a"), ("current", ""), ("up", "b"), ("update", "a"), ("down", "b")]


async def test_watch_without_a_name_covers_all_services(address: str) -> None:
    received_events = []
    async with ExtendedServices(address) as services:
        await services.register(instance("a", service="one"))
        async with asyncio.timeout(TIMEOUT_S), aclosing(services.watch()) as events:
            async for event in events:
                received_events.append((event.kind, event.instance.service if event.instance else ""))
                if event.kind == "current":
                    await services.register(instance("a", service="two"))
                if len(received_events) == 3:
                    break
        assert received_events == [("up", "one"), ("current", ""), ("up", "two")]
        with pytest.raises(Invalid):
            async for _ in services.watch("no such name"):
                pass


async def test_invalid_values_under_the_registry_prefix_are_ignored(address: str, daemon: Daemon) -> None:
    async with ExtendedServices(address) as services, ExtendedStore(address) as store:
        await store.put("/discoverd/instances/web/bad", b"\xff not json")
        await store.put("/discoverd/services/odd", b"{")
        await services.register(instance("a"))
        assert [listed.id for listed in await services.instances("web")] == ["a"]
        async for event in services.watch("web"):
            if event.kind == "current":
                break
    assert len(Catalog(daemon.member.state).instances("web")) == 1


async def test_leader_watch_yields_every_leader_change(address: str, daemon: Daemon) -> None:
    received_events: list[str] = []
    async with ExtendedServices(address) as services, ExtendedStore(address) as store:
        await services.create("db", leader_type="manual")
        lease = await store.lease_grant(30)
        for id in ("a", "b"):
            await services.register(instance(id, service="db"), lease=lease)
        async with asyncio.timeout(TIMEOUT_S), aclosing(services.watch_leader("db")) as leaders:
            async for leader in leaders:
                received_events.append(leader.id if leader else "")
                match len(received_events):
                    case 1:
                        await services.set_leader("db", "b")
                    case 2:
                        await services.register(instance("c", service="db"))
                        await services.set_leader("db", "a")
                    case 3:
                        await store.lease_revoke(lease)
                    case 4:
                        break
        assert received_events == ["", "b", "a", ""]
        await services.remove("db")
        await services.register(instance("x", service="db"))
        async with asyncio.timeout(TIMEOUT_S), aclosing(services.watch_leader("db")) as leaders:
            async for leader in leaders:
                assert leader is not None
                assert leader.id == "x"
                break
    await async_wait_until("all watches are closed", lambda: not daemon.watches.count, TIMEOUT_S)


def test_catalog_ignores_forged_instances_and_forgets_what_a_snapshot_lacks() -> None:
    state, changed_names = KeyValueState(), set[str]()
    stored = {"a": instance("a"), "b": instance("b", service="db"), "c": instance("c", host="fe80::1%eth0")}
    for id, value in stored.items():
        state.apply(PutRequest(key=f"/discoverd/instances/web/{id}".encode(), value=msgspec.json.encode(value)))
    for name in (b"z", b"db"):
        state.apply(PutRequest(key=b"/discoverd/services/" + name, value=b"{}"))
    catalog = Catalog(state)
    assert (catalog.counts(), [listed.id for listed in catalog.instances("web")]) == ((2, 1), ["a"])
    catalog.on_changed(changed_names.add)
    state.replace_with(KeyValueState())
    catalog.on_reset(0)
    assert (catalog.counts(), catalog.instances("web"), changed_names) == ((0, 0), (), {"web", "db", "z"})


async def test_refused_or_removed_service_leaves_no_key() -> None:
    daemon = Daemon.from_member(cast(Member, MemoryMember([])))
    registry = ServiceRegistry(daemon.member, daemon.catalog, daemon.watches)
    for service in (Service(name="a/b"), Service(name="web", leader_type="newest")):
        with pytest.raises(Invalid):
            await registry.create(service)
    await registry.create(Service(name="web", leader_type="manual"))
    await registry.register(instance("a"), 0)
    await registry.set_leader("web", "a")
    await registry.set_meta("web", ServiceMeta())
    await registry.remove("web")
    with pytest.raises(ServiceNotFound):
        await registry.set_meta("web", ServiceMeta())
    assert daemon.member.state.key_count == 0


async def test_unreadable_instance_stays_up_until_it_is_deregistered(daemon: Daemon) -> None:
    registered = await daemon.services.register(Instance(service="web", id="a", host="10.0.0.1", port=1), 0)
    await daemon.member.propose(PutRequest(key=b"/discoverd/instances/web/a", value=b'{"id":'))
    daemon.catalog.on_reset(0)
    assert daemon.catalog.instances("web") == (registered,)
    changes = daemon.services.follow("")
    assert [(await anext(changes)).kind for _ in range(2)] == ["up", "current"]
    await daemon.services.deregister("web", "a")
    change = await anext(changes)
    assert (change.kind, change.instance, daemon.catalog.instances("web")) == ("down", registered, ())


async def test_registration_keeps_unknown_fields(daemon: Daemon) -> None:
    key, fields = b"/discoverd/instances/web/a", {"service": "web", "id": "a", "host": "10.0.0.1", "port": 1, "x": 7}
    await daemon.member.propose(PutRequest(key=key, value=msgspec.json.encode(fields)))
    (stored,) = daemon.catalog.instances("web")
    await daemon.services.register(msgspec.structs.replace(stored, port=2), 0)
    assert msgspec.json.decode(daemon.member.state.value(key) or b"").items() >= (fields | {"port": 2}).items()
