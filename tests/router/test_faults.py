"""A router with a real HAProxy keeps serving while any of its tasks fails or any of its records is unreadable."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from discovery.client import Services, Store
from discovery.kit import supervisor
from discovery.kit.backoff import Backoff
from discovery.kit.informer import watch_name
from discovery.kit.table import Table
from discovery.types import Instance
from hostd.problems import FALLBACK_REPORT_TASK, REPORT_TASK
from hostd.tables import INTERNAL_ROUTES, NODES, PROBLEMS, UPDATING_NODE
from hostd.types.cluster import Node
from hostd.types.network import ROUTE_PORTS
from router import tables
from router.certificates import Certificates
from router.daemon import RouterDaemon
from router.errors import RouteExists
from router.haproxy.config import HaproxySettings
from router.routes import Routes, request_backend_ports
from router.settings import update_policy, update_settings
from router.sleep import load
from router.types import UNKNOWN_OWNER, AppPages, AppPolicy, EdgeSettings, SleepState
from tests.router.certs.support import CertificateRig, new_record
from tests.router.helpers import backend, get, port_route, route, wait_for_status
from tests.router.support import client, nginx_pids, udp_server, wait_for_reply
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.task_faults import task_faults
from tests.support.waiting import async_wait_until
from tests.support.web import HttpSession

CERTIFICATE = new_record("shop.c.test", owner="shop")
DAMAGE: dict[str, Callable[[bytes], bytes]] = {
    "unknown field": lambda value: json.dumps(json.loads(value) | {"unknown": 1}).encode(),
    "wrong type": lambda value: json.dumps({field: [{}] for field in json.loads(value)}).encode(),
    "truncated": lambda value: value[:-2],
}


@dataclass
class FaultRig(CertificateRig):
    """A router that uses every feature, and a record in each table that it reads."""

    services: Services
    instance: Instance
    tcp_port: int
    udp_port: int

    async def populate(self, udp_server_port: int) -> None:
        store = self.store
        await self.services.register(replace(self.instance, meta={"job_id": "primary"}))
        await self.services.register(replace(self.instance, id="udp", port=udp_server_port, protocol="udp"))
        await self.services.register(replace(self.instance, service="idle", meta={"app": "idle"}))
        await tables.SETTINGS.put(store, "", EdgeSettings(domain="c.test", alias_domains=("localhost",)))
        for new_route in (
            route("web", "shop.c.test", owner="shop", https_redirect="off"),
            route("web", "blog.test", owner="blog"),
            route("web", "blog.test", "/admin/", owner="blog", allowed_networks=("192.0.2.0/24",)),
            route("web", "office.test", owner="office", allowed_networks=("127.0.0.0/8",)),
            route("web", "closed.test", owner="closed"),
            route("idle", "idle.test", owner="idle"),
            port_route("tcp", self.tcp_port),
            port_route("udp", self.udp_port),
        ):
            await Routes(store).add(new_route)
        await self.put(CERTIFICATE)
        await tables.POLICIES.put(store, "closed", AppPolicy(is_in_maintenance=True))
        await tables.POLICIES.put(store, "idle", AppPolicy(sleep_after_s=60))
        await tables.PAGES.put(store, "closed", AppPages(maintenance="<p>Soon"))
        await tables.SLEEP_STATES.put(store, "idle", SleepState(phase="draining"))
        await request_backend_ports(store, "first")
        await NODES.put(store, "other", Node(id="other", address="192.0.2.2"))
        await UPDATING_NODE.put(store, "", "other")
        await INTERNAL_ROUTES.put(store, str(ROUTE_PORTS[0]), "postgres-a")

    async def statuses(self, *urls: str) -> list[int]:
        parts = (url.partition("/") for url in urls)
        return [(await get(self.settings, host, f"/{path}"))[0] for host, _, path in parts]

    async def wait_ready(self) -> None:
        await async_wait_until("all proxies run", lambda: self.router._haproxy.pid and nginx_pids())

    async def check_serving(self) -> tuple[int, ...]:
        """Send a request of every kind, and return the IDs of the proxies' processes."""
        assert await self.statuses("shop.localhost", "blog.test/admin/", "closed.test") == [200, 403, 503]
        assert await self.served("shop.c.test") == CERTIFICATE.certificate
        async with HttpSession().get(f"http://127.0.0.1:{self.tcp_port}/") as response:
            assert response.status == 200
        with client(self.udp_port) as sock:
            await wait_for_reply(sock)
        return self.pid, *nginx_pids()

    async def damage(self, table: Table[Any], kind: str, name: str = "") -> list[str]:
        """Damage the records whose names start with `name`, and return the keys of those that became unreadable."""
        items = (await self.store.range(table.key(name))).items
        assert items, f"`populate` must store a record under {table.prefix}"
        for item in items if table.is_json or kind != "unknown field" else ():
            await self.store.put(item.key, DAMAGE[kind](item.value) if table.is_json else b"\xff")
        return [] if kind == "unknown field" else [item.key for item in items]

    async def give_every_task_work(self, number: int) -> None:
        extra = replace(self.instance, id="extra", service="idle", port=1 + number, meta={"app": "idle"})
        for instance in (extra, replace(extra, service="hostd")):
            await self.services.register(instance)
        await self.services.register(replace(extra, service="unrouted"))
        await self.services.deregister("unrouted", extra.id)
        await tables.SLEEP_STATES.put(self.store, "idle", SleepState(phase="asleep"))
        await self.put(replace(CERTIFICATE, issuer=str(number)))
        await request_backend_ports(self.store, str(number))
        (self.settings.directory / f"tls/{number}").touch()
        router = self.router
        # These run only when a port or a problem changes, which would restart a proxy.
        for loop in (router._ports_loop, router._cleanup_loop):
            loop.wake()
        router._udp._queue.add(str(self.udp_port))
        router._holder.wake("idle")
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_unix_connection(self.settings.hold_socket)
            writer.close()


@pytest.fixture
async def rig() -> AsyncIterator[FaultRig]:
    with tempfile.TemporaryDirectory(prefix="router-") as name:
        settings, ca_file = HaproxySettings(Path(name), free_port(), free_port(), "127.0.0.1"), Path(name, "tls/ca.pem")
        ca_file.parent.mkdir()
        ca_file.write_text(CERTIFICATE.certificate)
        async with (
            memory_discovery(Path(name)) as discovery,
            Store(discovery.address) as store,
            Services(discovery.address) as services,
            backend("web") as instance,
            udp_server("udp") as udp_server_port,
        ):
            router = RouterDaemon(settings, store, services, "127.0.0.1", ca_file, stats_socket=Path(name, "stats"))
            rig = FaultRig(settings, store, router, services, instance, free_port(), free_port())
            await rig.populate(udp_server_port)
            yield rig


async def test_every_task_can_fail_without_affecting_requests(rig: FaultRig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Backoff, "delay_s", lambda *_: 0.02)
    monkeypatch.setattr(supervisor, "STABLE_AFTER_S", 0.5)
    monkeypatch.setattr(load, "LOAD_INTERVAL_S", 0.1)
    monkeypatch.setattr("router.capacity.LIMIT_CHECK_INTERVAL_S", 0.1)
    health, numbers = rig.router.health, itertools.count()

    async def work_until(description: str, has_happened: Callable[[set[str]], bool]) -> None:
        async def probe() -> bool:
            await rig.give_every_task_work(next(numbers))
            assert await rig.check_serving() == pids
            await asyncio.sleep(0.1)
            reports = (await PROBLEMS.list(rig.store)).complete().values()
            return has_happened({problem.subject.removeprefix("router: ") for report in reports for problem in report})

        for _ in range(100):  # Unlike `async_wait_until`, this does not retry a failed request.
            if await probe():
                return
        pytest.fail(f"timed out waiting until {description}: {health.problems()}")

    async def check(task: str) -> None:
        others = {"routing table", "UDP routes", "routed ports"} - {task}
        # The reports have work only while another task fails.
        failing = {task, "backend ports"} if task in (REPORT_TASK, FALLBACK_REPORT_TASK) else {task}
        faults.set(*failing)
        await work_until(f"{task} is reported", lambda reported: reported == failing)
        assert health.failure_counts[task] >= 3
        before = health.pass_counts - health.failure_counts
        await rig.services.register(replace(rig.instance, meta={"job_id": "primary", "task": task}))
        await work_until("others go on", lambda _: others <= set(health.pass_counts - health.failure_counts - before))
        faults.set()
        await work_until(f"{task} has recovered", lambda reported: not reported and not health.problems())

    await tables.POLICIES.put(rig.store, "shop", AppPolicy(reports_load=True))
    with task_faults() as faults:
        async with rig.running():
            await rig.wait_ready()
            pids = await rig.check_serving()
            await work_until("a request was held", lambda _: "held requests" in health.pass_counts)
            for task in sorted(health.pass_counts):
                await check(task)
            await Routes(rig.store).add(route("web", "new.test"))
            await wait_for_status(rig.settings, "new.test", 200)


@pytest.mark.parametrize("kind", DAMAGE)
async def test_running_router_keeps_every_record(rig: FaultRig, kind: str, caplog: pytest.LogCaptureFixture) -> None:
    async with rig.running():
        await rig.wait_ready()
        pids = await rig.check_serving()
        # The watch of the routes and certificates covers all of `/router/`, but the router ignores its other tables.
        watches = tuple(rig.router.health.pass_counts.keys() - {watch_name("/router/")})
        watched_tables = [table for table in tables.CATALOG if watch_name(table.prefix).startswith(watches)]
        assert tables.SETTINGS in watched_tables
        watched_tables += [tables.ROUTES, tables.CERTIFICATES]
        keys = [key for table in watched_tables for key in await rig.damage(table, kind)]
        await async_wait_until("all are seen", lambda: all(f"{key} is unreadable" in caplog.text for key in keys))
        await tables.ROUTES.put(rig.store, "http/new.test/", route("web", "new.test"))
        await wait_for_status(rig.settings, "new.test", 200)
        assert await rig.check_serving() == pids
        assert await rig.statuses("office.test", "idle.test") == [200, 200]
        assert not rig.router.health.failure_counts


@pytest.mark.parametrize("kind", ["wrong type", "truncated"])
async def test_new_router_closes_only_what_unreadable_records_could_restrict(rig: FaultRig, kind: str) -> None:
    await rig.put(new_record("other.test"))
    originals = (await rig.store.range("/router/")).items
    for name in ("http/blog.test/admin/", "http/shop.c.test/", "tcp/", "udp/"):
        await rig.damage(tables.ROUTES, kind, name)
    await rig.damage(tables.POLICIES, kind, "closed")
    await rig.damage(tables.CERTIFICATES, kind, "other.test")
    for table in (tables.SETTINGS, tables.SLEEP_STATES, tables.PORTS_REQUEST):
        await rig.damage(table, kind)
    async with rig.running():
        assert await rig.statuses("blog.test", "idle.test") == [200, 200]
        assert await rig.statuses("blog.test/admin/x", "closed.test", "office.test") == [503] * 3
        for host in ("shop.c.test", "office.test"):
            assert "unreadable-route" in (await get(rig.settings, host))[1]
        assert await rig.statuses("blog.test/%61dmin/") == [400]
        assert await rig.served("shop.c.test") == CERTIFICATE.certificate
        assert UNKNOWN_OWNER not in {stats.app_id for stats in await rig.router._metrics.report()}
        for item in originals:
            await rig.store.put(item.key, item.value)
        for host in ("office.test", "shop.localhost"):
            await wait_for_status(rig.settings, host, 200)


async def test_unreadable_route_keeps_its_name_and_port(rig: FaultRig) -> None:
    routes = Routes(rig.store)
    first = await routes.add(port_route("tcp", 0))
    await rig.damage(tables.ROUTES, "truncated")
    for taken in (route("x", "blog.test", "/other/"), route("x", "shop.localhost"), port_route("udp", rig.udp_port)):
        with pytest.raises(RouteExists, match="unreadable"):
            await routes.add(taken)
    assert (await routes.add(port_route("tcp", 0))).port == first.port + 1


async def test_updates_keep_unknown_fields(rig: FaultRig) -> None:
    for table in (tables.ROUTES, tables.POLICIES, tables.SETTINGS, tables.CERTIFICATES):
        await rig.damage(table, "unknown field")
    revision = (await rig.store.range("/router/")).revision
    await Routes(rig.store).update("blog.test/", is_sticky=True)
    await update_policy(rig.store, "closed", lambda _: AppPolicy())
    await update_settings(rig.store, lambda settings: replace(settings, has_http3=True))
    assert await Certificates(rig.store).replace(CERTIFICATE, replace(CERTIFICATE, issuer="new"))
    items = (await rig.store.range("/router/")).items
    assert [json.loads(item.value)["unknown"] for item in items if item.mod_revision > revision] == [1] * 4


async def test_change_of_an_instance_rebuilds_only_its_own_backends(rig: FaultRig) -> None:
    await tables.SLEEP_STATES.delete(rig.store, "idle")
    async with rig.running():
        await async_wait_until("the start is over", lambda: not rig.router._haproxy.certificates._unannounced_names)
        await rig.wait_ready()
        before = rig.router.desired_table()
        await rig.services.deregister("idle", rig.instance.id)
        await async_wait_until("the table has changed", lambda: rig.router.desired_table() != before)
        after = rig.router.desired_table()
        assert [new.service for old, new in zip(before.backends, after.backends, strict=True) if old is not new] == [
            "idle"
        ]
        rig.router._records_changed()
        assert rig.router.desired_table() == after
