"""Tests for the router daemon, with a real discovery daemon and a real HAProxy."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import os
import resource
import signal
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing
from pathlib import Path

import msgspec
import pytest

from discovery.client import Services, Store
from discovery.types import Instance
from hostd.conditions import Conditions
from hostd.tables import ROUTED_TCP_PORTS
from hostd.types.conditions import Condition
from hostd.types.stats import RouteStats
from router import tables
from router.capacity import connections_max
from router.daemon import RouterDaemon
from router.errors import RouteExists, RouteNotFound
from router.expired import RETENTION_S, ExpiredInstances, has_expired
from router.haproxy.config import HaproxySettings
from router.routes import Routes, backend_ports, request_backend_ports
from router.settings import read_problems
from router.table import RoutingTable, build_table
from router.tables import ROUTES_PREFIX
from router.types import Route
from tests.router.helpers import (
    backend,
    create_certificate_and_key,
    get,
    port_route,
    running_discovery,
    wait_for_status,
)
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession


@pytest.fixture
def short_dir() -> Iterator[Path]:
    # A Unix socket's path is limited to 107 bytes, so `tmp_path` is too long.
    with tempfile.TemporaryDirectory(prefix="router-") as name:
        yield Path(name)


@asynccontextmanager
async def running_router(short_dir: Path, settings: HaproxySettings) -> AsyncIterator[RouterDaemon]:
    address = f"unix://{short_dir}/d.sock"
    async with Store(address) as store, Services(address) as services:
        router = RouterDaemon(settings, store, services)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(router.run())
            try:
                await router._instances.synced.wait()
                yield router
            finally:
                task.cancel()


async def wait_for_server_hosts(router: RouterDaemon, expected: list[list[str]]) -> None:
    """Wait until the router's backends have servers on these hosts, one list per backend."""
    await async_wait_until(
        f"the backends use {expected}",
        lambda: (
            [[server.host for server in backend.servers] for backend in router.desired_table().backends] == expected
        ),
    )


async def test_router_tracks_changes_across_crashes_of_haproxy_and_discovery(short_dir: Path) -> None:
    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    address = f"unix://{short_dir}/d.sock"
    async with backend("web") as instance, Store(address) as store, Services(address) as services:
        async with running_discovery(short_dir) as discovery, running_router(short_dir, settings) as router:
            await wait_for_status(settings, "a.test", 404)
            route = await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
            await wait_for_status(settings, "a.test", 503)
            await services.register(instance)
            await wait_for_status(settings, "a.test", 200)

            os.kill(router._haproxy.pid, signal.SIGKILL)
            await wait_for_status(settings, "a.test", 200)

            discovery.kill()
            await discovery.wait()
            assert (await get(settings, "a.test"))[0] == 200
            async with running_discovery(short_dir):
                assert (await get(settings, "a.test"))[0] == 200
                await services.deregister("web", instance.id)
                await wait_for_status(settings, "a.test", 503)
                await Routes(store).remove(route.id)
                await wait_for_status(settings, "a.test", 404)


async def test_unreachable_host_gets_no_requests(short_dir: Path) -> None:
    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    address = f"unix://{short_dir}/d.sock"
    async with running_discovery(short_dir), Store(address) as store, Services(address) as services:
        await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
        with (
            socket.create_server(("127.0.0.2", 0), backlog=0) as full_listener,
            socket.create_connection(full_listener.getsockname()),
        ):
            # The first host refuses connections, and the second has a full accept queue.
            for host in ("127.0.0.1", "127.0.0.2"):
                for service in ("hostd", "web"):
                    instance = Instance(id=host[-1], service=service, host=host, port=full_listener.getsockname()[1])
                    await services.register(instance)
            async with running_router(short_dir, settings) as router:
                await wait_for_server_hosts(router, [["127.0.0.1"]])


async def register_with_host(store: Store, services: Services, instance: Instance) -> int:
    """Register a host and then its instance under one lease, as hostd does. Return the lease."""
    lease = await store.lease_grant(600)
    await services.register(Instance(id="a", service="hostd", host=instance.host, port=1), lease=lease)
    await services.register(msgspec.structs.replace(instance, meta={"host_id": "a", "app": "app"}), lease=lease)
    return lease


async def test_expired_instance_is_used_only_while_its_service_has_no_other(short_dir: Path) -> None:
    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    address = f"unix://{short_dir}/d.sock"
    async with running_discovery(short_dir), Store(address) as store, Services(address) as services:
        route = await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
        async with backend("web") as instance, running_router(short_dir, settings) as router:
            lease = await register_with_host(store, services, instance)
            await wait_for_status(settings, "a.test", 200)
            await store.lease_revoke(lease)
            await async_wait_until(
                "the router has no registered instance", lambda: not router._instances.registered("web")
            )
            await wait_for_server_hosts(router, [[instance.host]])
            assert (await get(settings, "a.test"))[0] == 200

            await Routes(store).remove(route.id)
            new_route = await Routes(store).add(msgspec.structs.replace(route, owner="new app with the same name"))
            await wait_for_server_hosts(router, [[]])
            await Routes(store).remove(new_route.id)
            await Routes(store).add(route)
            await wait_for_server_hosts(router, [[instance.host]])

            await services.register(Instance(id="replacement", service="web", host="127.0.0.2", port=1))
            await wait_for_server_hosts(router, [["127.0.0.2"]])
            await services.deregister("web", "replacement")
            await wait_for_server_hosts(router, [[]])

            await register_with_host(store, services, instance)
            await wait_for_status(settings, "a.test", 200)
            await services.deregister("web", instance.id)
            await wait_for_status(settings, "a.test", 503)


def test_instance_has_expired_if_its_host_has_registered_again() -> None:
    instance = Instance(id="1", service="web", host="10.0.0.1", port=1, meta={"host_id": "a"}, created_index=5)
    old_host, new_host = (Instance(id="a", service="hostd", host="10.0.0.1", port=2, created_index=i) for i in (4, 6))
    assert not has_expired(instance, [old_host])
    assert has_expired(instance, [new_host])


def test_expired_instances_are_retained_for_a_limited_time() -> None:
    expired, instance = ExpiredInstances(), Instance(id="1", service="web", host="10.0.0.1", port=1)
    expired.add(instance, 100.0)
    assert not expired.discard_old(100.0 + RETENTION_S)
    assert expired.all() == [instance]
    assert expired.discard_old(101.0 + RETENTION_S)
    assert expired.all() == []


async def test_routes_are_unique_and_tcp_ports_are_allocated(short_dir: Path) -> None:
    async with running_discovery(short_dir), Store(f"unix://{short_dir}/d.sock") as store:
        routes = Routes(store)
        first = Route(id="1", kind="http", service="web", owner="one", domain="a.test")
        await routes.add(first)
        with pytest.raises(RouteExists) as caught:
            await routes.add(Route(id="2", kind="http", service="web", owner="two", domain="A.test"))
        assert caught.value.detail["owner"] == "one"
        ports = [(await routes.add(Route(id=f"t{n}", kind="tcp", service="db", owner="two"))).port for n in range(2)]
        assert ports == [3000, 3001]
        assert await routes.remove_owned("two") == 2
        assert [route.id for route in await routes.list()] == ["1"]
        with pytest.raises(RouteNotFound):
            await routes.remove("2")


async def test_invalid_stored_routes_do_not_affect_others(short_dir: Path) -> None:
    """The valid routes are served, and the problems with the others are published."""
    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    certificate, key = create_certificate_and_key(short_dir, "-newkey", "rsa:2048", "-passout", "pass:secret")
    encrypted_key_route = Route(
        id="locked", kind="http", service="web", domain="b.test", certificate=certificate, private_key=key
    )
    stored_routes = {
        "http/b.test/": msgspec.json.encode(encrypted_key_route),
        "http/c.test/": b"no JSON",
        "http/d.test/": b'{"id": "d", "kind": "http", "service": "web", "domain": "a b\\n"}',
        "tcp/99999": b'{"id": "t", "kind": "tcp", "service": "web", "port": 99999}',
        "http/e.test/": b'{"id": "e", "kind": "http", "service": "web", "domain": "e.test", "port": "x"}',
    }
    async with backend("web") as instance, running_discovery(short_dir), Store(f"unix://{short_dir}/d.sock") as store:
        async with Services(f"unix://{short_dir}/d.sock") as services:
            await services.register(instance)
        for store_key, value in stored_routes.items():
            await store.put(ROUTES_PREFIX + store_key, value)
        routes = Routes(store)
        await routes.add(Route(id="good", kind="http", service="web", domain="a.test", created_at=1))
        with socket.socket() as port_holder:
            port_holder.bind(("127.0.0.1", free_port()))
            port_holder.listen()
            conflicting_route = Route(
                id="in-use", owner="other", kind="tcp", service="web", port=port_holder.getsockname()[1], created_at=2
            )
            await routes.add(conflicting_route)
            async with running_router(short_dir, settings):
                await wait_for_status(settings, "a.test", 200)
                await wait_for_status(settings, "b.test", 200)
                assert [(await get(settings, f"{name}.test"))[0] for name in "cde"] == [503] * 3

                async def problems() -> dict[str, str]:
                    return {route.id: route.problem for route in await routes.statuses() if route.problem}

                async def has_problems(*route_ids: str) -> bool:
                    return set(await problems()) == set(route_ids)

                await async_wait_until("the problems are published", lambda: has_problems("d", "t", "locked", "in-use"))
                assert "passphrase" in (await problems())["locked"]
                assert "in use" in (await problems())["in-use"]
                reports = (await tables.ROUTE_PROBLEMS.list(store)).complete()
                assert [list(report) for name, report in reports.items() if name.endswith("/other")] == [["in-use"]]
                port_holder.close()
                await async_wait_until("the port problem is cleared", lambda: has_problems("d", "t", "locked"))
                async with HttpSession().get(f"http://127.0.0.1:{conflicting_route.port}/") as response:
                    assert response.status == 200


def test_instance_of_an_unrouted_service_changes_nothing() -> None:
    assert build_table([], {"x": [Instance(id="1", service="x", host="10.0.0.1", port=1)]}) == RoutingTable()


async def test_pushes_avoid_unhealthy_nodes_but_app_requests_do_not(short_dir: Path) -> None:
    settings = HaproxySettings(
        directory=short_dir, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1"
    )
    address, hosts = f"unix://{short_dir}/d.sock", ["127.0.0.1", "127.0.0.2"]
    conditions = Conditions("node")
    conditions.set("disk", Condition("disk", "the disk is full", blocks_placement=True))
    async with running_discovery(short_dir), Store(address) as store, Services(address) as services:
        for service in ("gitreceive", "web"):
            await Routes(store).add(Route(id=service, kind="http", service=service, domain=f"{service}.test"))
        for service, host in itertools.product(("hostd", "gitreceive", "web"), hosts):
            await services.register(Instance(id=host[-1], service=service, host=host, port=1))
        async with running_router(short_dir, settings) as router:
            for host_instance, expected in zip(await services.instances("hostd"), (hosts[1:], hosts), strict=True):
                published_instances: asyncio.Queue[Instance] = asyncio.Queue()
                conditions.set("mtu", None)
                conditions.publish(host_instance, published_instances.put_nowait)
                await services.register(await published_instances.get())
                await wait_for_server_hosts(router, [expected, hosts])


async def test_router_publishes_its_own_ports_and_reports_those_of_all_instances(
    short_dir: Path, settings: HaproxySettings
) -> None:
    async with (
        memory_discovery(short_dir) as discovery,
        Store(discovery.address) as store,
        Services(discovery.address) as services,
    ):
        route = await Routes(store).add(port_route("tcp", free_port()))
        for service, port in (("web", 55001), ("unrouted", 55002)):
            await services.register(Instance(id="1", service=service, host="127.0.0.1", port=port))
        async with asyncio.TaskGroup() as group:
            router = RouterDaemon(dataclasses.replace(settings, directory=short_dir), store, services, "10.0.0.1")
            task = group.create_task(router.run())
            item = await async_wait_until(
                "the ports are published", lambda: store.get(ROUTED_TCP_PORTS.key("10.0.0.1"))
            )
            assert msgspec.json.decode(item.value) == [route.port]
            await request_backend_ports(store, "new")
            assert await async_wait_until("the router replies", lambda: backend_ports(store, "new")) == {
                "10.0.0.1": {55001, 55002}
            }
            assert await backend_ports(store, "old") == {}
            task.cancel()


@pytest.mark.parametrize(
    ("descriptors", "memory_gib", "job_limit_gib", "expected"),
    [(5000, 64, 0, 2000), (10**6, 5, 0, 8192), (10**6, 64, 0, 11468), (10**6, 64, 17, 104857)],
)
def test_connection_limit_fits_the_descriptors_the_host_and_the_job(
    monkeypatch: pytest.MonkeyPatch, descriptors: int, memory_gib: int, job_limit_gib: int, expected: int
) -> None:
    """A connection needs two descriptors and 160 KiB."""
    if job_limit_gib:
        monkeypatch.setenv("MEMORY_LIMIT_BYTES", str(job_limit_gib * 2**30))
    with monkeypatch.context() as patch:
        patch.setattr(resource, "getrlimit", lambda _: (1024, descriptors))
        patch.setattr(os, "sysconf", {"SC_PHYS_PAGES": memory_gib * 2**18, "SC_PAGE_SIZE": 4096}.get)
        assert connections_max() == expected


async def test_router_withdraws_solved_problems_serves_statistics_and_drains(
    short_dir: Path, settings: HaproxySettings
) -> None:
    has_request, may_respond, stats_socket = asyncio.Event(), asyncio.Event(), short_dir / "stats"
    route = Route(id="1", kind="http", service="web", domain="a.test")

    async def hold() -> None:
        has_request.set()
        await may_respond.wait()

    async def has_no_problems() -> bool:
        return not await read_problems(store)

    def refuses_connections() -> bool:
        with socket.socket() as probe:
            return bool(probe.connect_ex(("127.0.0.1", settings.http_port)))

    async with (
        memory_discovery(short_dir) as discovery,
        Store(discovery.address) as store,
        Services(discovery.address) as services,
        backend("web", hold) as instance,
        asyncio.timeout(120),
        asyncio.TaskGroup() as group,
    ):
        await services.register(instance)
        broken = msgspec.structs.replace(route, certificate="x", private_key="y")
        await store.put(ROUTES_PREFIX + "http/a.test/", msgspec.json.encode(broken))
        router = RouterDaemon(
            dataclasses.replace(settings, directory=short_dir), store, services, stats_socket=stats_socket
        )
        task = group.create_task(router.run())
        assert list(await async_wait_until("the problem is published", lambda: read_problems(store))) == ["1"]
        await store.put(ROUTES_PREFIX + "http/a.test/", msgspec.json.encode(route))
        await async_wait_until("the problem is withdrawn", has_no_problems)
        await wait_for_status(settings, "other.test", 404)
        request = group.create_task(get(settings, "a.test"))
        await has_request.wait()
        reader, writer = await asyncio.open_unix_connection(stats_socket)
        with closing(writer):
            (stats,) = msgspec.json.decode(await reader.read(), type=list[RouteStats])
        assert (stats.route_id, stats.active_count) == ("1", 1)
        task.cancel()
        await async_wait_until("the router stops listening", refuses_connections)
        may_respond.set()
        assert (await request)[0] == 200
