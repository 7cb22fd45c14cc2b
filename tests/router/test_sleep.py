"""Holding requests and reporting load, with a real HAProxy and store. The tests act as the controller."""

from __future__ import annotations

import asyncio
import dataclasses
import json
import os
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from discovery.client import VALUE_MAX_BYTES, Services, Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.types import Instance
from discovery.wire import histogram
from router import tables
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.routes import Routes
from router.settings import read_load, update_policy
from router.sleep import holder, load
from router.sleep.holder import STOP_TIMEOUT_S, RequestHolder
from router.sleep.load import LoadReporter
from router.table import BackendServer, RoutingTable, build_table
from router.tables import LOAD_REPORTS, SLEEP_STATES
from router.types import LOAD_INTERVAL_S, REPORTED_SERVICES_MAX, AppPolicy, LoadReport, Route, ServiceLoad
from tests.discovery.wire.tls.support import ensure_tls_dir, serving
from tests.router.helpers import backend, get, route, running_discovery, wait_for_status
from tests.support import machine
from tests.support.memory_store import memory_discovery
from tests.support.ports import free_port
from tests.support.virtual_time import VirtualTimeLoop
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.usefixtures("no_spare_ports")
HELD_PER_APP_MAX = 50
REQUEST = b"GET / HTTP/1.1\r\nHost: a.test\r\n\r\n"


@dataclass
class SleepingApp:
    """The app `app` with the service `web` at `a.test`, behind a running router."""

    settings: HaproxySettings
    store: Store
    services: Services
    router: RouterDaemon
    router_task: asyncio.Task[None]

    async def set_phase(self, phase: str) -> None:
        await self.store.put(SLEEP_STATES.key("app"), msgspec.json.encode({"phase": phase}))

    async def is_awake(self) -> bool:
        return await self.store.get(SLEEP_STATES.key("app")) is None

    async def register(self, instance: Instance) -> None:
        await self.services.register(msgspec.structs.replace(instance, meta={"app": "app"}))

    async def load(self) -> ServiceLoad | None:
        items = (await self.store.range(LOAD_REPORTS.prefix)).items
        return msgspec.json.decode(items[0].value, type=LoadReport).services["web"] if items else None

    async def wait_for_load(self, expected: int | None) -> None:
        """Wait until the report has this many concurrent requests, or until there is no report."""

        async def has_load() -> bool:
            load = await self.load()
            return (load and load.concurrent_requests) == expected

        await async_wait_until(f"the reported load is {expected}", has_load)

    async def fall_asleep(self) -> None:
        """Put the app to sleep, and try again whenever the router wakes it, as the controller would.

        The router wakes an app whose request counter has risen since the previous poll. That can happen after a report
        of no concurrent requests, because HAProxy counts a held request only once the router has released it.
        """

        async def stays_asleep() -> bool:
            if await self.is_awake():
                await self.set_phase("asleep")
            return await self.load() is None and not self.servers() and not await self.is_awake()

        await async_wait_until("the app is asleep", stays_asleep)

    def servers(self) -> list[BackendServer]:
        return [server for backend in self.router.desired_table().backends for server in backend.servers]

    async def reload(self) -> None:
        pid = self.router._haproxy.pid
        await Routes(self.store).add(Route(id=str(pid), kind="tcp", service="other", port=free_port()))
        await async_wait_until("HAProxy is reloaded", lambda: self.router._haproxy.pid != pid)

    def send(self, count: int = 1, host: str = "a.test") -> asyncio.Future[list[tuple[int, str]]]:
        return asyncio.gather(*(get(self.settings, host) for _ in range(count)))

    @asynccontextmanager
    async def connect(self) -> AsyncIterator[tuple[asyncio.StreamReader, asyncio.StreamWriter]]:
        reader, writer = await asyncio.open_connection("127.0.0.1", self.settings.http_port)
        try:
            yield reader, writer
        finally:
            writer.close()


@pytest.fixture
async def app(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> AsyncIterator[SleepingApp]:
    monkeypatch.setattr(load, "LOAD_INTERVAL_S", 0.05)
    with tempfile.TemporaryDirectory(prefix="router-") as name:
        settings = HaproxySettings(Path(name), free_port(), free_port(), "127.0.0.1")
        settings = dataclasses.replace(
            settings, connections_max=8 * HELD_PER_APP_MAX, user="haproxy" if os.geteuid() == 0 else ""
        )
        address = f"unix://{name}/d.sock"
        async with running_discovery(Path(name)), Store(address) as store, Services(address) as services:
            await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
            await update_policy(store, "app", lambda _: AppPolicy(sleep_after_s=60))
            router = RouterDaemon(settings, store, services, ca_file=ensure_tls_dir(tmp_path) / "ca.pem")
            await store.put(SLEEP_STATES.key("app"), b'{"phase": "asleep"}')
            async with asyncio.TaskGroup() as group:
                task = group.create_task(router.run())
                await wait_for_status(settings, "unknown.test", 404)
                yield SleepingApp(settings, store, services, router, task)
                task.cancel()


@pytest.mark.parametrize("disturbance", ["none", "reload", "router stops", "controller races"])
async def test_held_requests_wake_the_app_and_are_answered(app: SleepingApp, disturbance: str) -> None:
    assert await app.load() is None
    responses = app.send(40)
    await async_wait_until("the app is woken", app.is_awake)
    await app.wait_for_load(40)
    if disturbance == "reload":
        await app.reload()
    elif disturbance == "router stops":
        app.router_task.cancel()
        await async_wait_until("the router drains", lambda: not app.router._haproxy._sockets.descriptors())
    elif disturbance == "controller races":
        await app.set_phase("draining")
        await async_wait_until("the app is woken again", app.is_awake)
    async with backend("web") as instance:
        await app.register(instance)
        assert await responses == [(200, "web http")] * 40


async def test_latency_includes_the_wait_for_a_sleeping_app(app: SleepingApp) -> None:
    response = app.send()
    await async_wait_until("the app is woken", app.is_awake)
    await asyncio.sleep(0.5)  # The app takes this long to start.
    async with backend("web") as instance:
        await app.register(instance)
        await response
    (stats,) = await app.router._metrics.report()
    assert (histogram.percentile_ms(stats.latency_counts, 50) or 0) >= 500


@pytest.mark.parametrize(("certified_service", "status"), [("dashboard", 200), ("blobstore", 503)])
async def test_request_held_across_a_reload_verifies_a_platform_service(
    app: SleepingApp, tmp_path: Path, certified_service: str, status: int
) -> None:
    await Routes(app.store).add(Route(id="2", kind="http", service="dashboard", owner="app", domain="b.test"))
    await async_wait_until("the route is served", lambda: "2" in app.router._haproxy.running_table.http_route_ids)
    responses = app.send(host="b.test")
    await async_wait_until("the app is woken", app.is_awake)
    await app.reload()
    async with serving(tmp_path, certified_service) as port:
        await app.register(Instance(id="1", service="dashboard", host="127.0.0.1", port=port))
        assert (await responses)[0][0] == status


async def test_held_request_skips_an_instance_that_stopped_during_a_slow_reload(app: SleepingApp) -> None:
    responses = app.send()
    await app.wait_for_load(1)
    barrier = asyncio.Barrier(2)

    async def pause_reload() -> None:
        await barrier.wait()
        await barrier.wait()

    async def add_tcp_route(id: str) -> None:
        await Routes(app.store).add(Route(id=id, kind="tcp", service="other", port=free_port()))

    # The first reload only delays the second one, so that its table already has the instance.
    app.router._haproxy.before_reload = pause_reload
    await add_tcp_route("first")
    await barrier.wait()
    async with backend("web") as replaced:
        await app.register(replaced)
        await add_tcp_route("second")
        await async_wait_until("the router knows both", lambda: app.servers() and len(app.router._records.routes) == 3)
        await barrier.wait()
        await barrier.wait()
        await app.services.deregister("web", replaced.id)
    await async_wait_until("the router knows that the instance is gone", lambda: not app.servers())
    pid = app.router._haproxy.pid
    await barrier.wait()
    await async_wait_until("HAProxy is reloaded", lambda: app.router._haproxy.pid != pid)
    async with backend("web") as instance:
        await app.register(instance)
        assert await responses == [(200, "web http")]


async def test_held_request_skips_a_removed_instance_while_discovery_is_slow(
    app: SleepingApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    responses = app.send(3)
    await app.wait_for_load(3)
    haproxy, apply = app.router._haproxy, app.router._haproxy.apply
    is_applying, is_querying, may_apply = asyncio.Event(), asyncio.Event(), asyncio.Event()

    async def apply_slowly(table: RoutingTable) -> None:
        if any(backend.servers for backend in table.backends):
            is_applying.set()
            await may_apply.wait()
        await apply(table)

    async def never_answer(_: str) -> None:
        is_querying.set()
        await asyncio.Future()

    await app.reload()
    monkeypatch.setattr(haproxy, "apply", apply_slowly)
    monkeypatch.setattr(app.services, "instances", never_answer)
    async with backend("web") as instance:
        async with backend("replaced") as replaced:
            await app.register(msgspec.structs.replace(replaced, service="web"))
            await is_applying.wait()
            await app.services.deregister("web", replaced.id)
        await is_querying.wait()
        may_apply.set()
        await async_wait_until(
            "the outdated table is applied", lambda: any(b.servers for b in app.router._holder._table.backends)
        )
        await app.register(instance)
        assert await responses == [(200, "web http")] * 3


async def test_connection_from_before_a_reload_reaches_the_app_after_it_slept(app: SleepingApp) -> None:
    async with app.connect() as (reader, writer), backend("web") as second:
        async with backend("web") as first:
            await app.register(first)
            writer.write(REQUEST)
            await reader.readuntil(b"web http")
            await app.reload()
            await app.services.deregister("web", first.id)

        await app.fall_asleep()  # The router objects until it has seen the old process's connection close.
        writer.write(REQUEST)
        await async_wait_until("the app is woken", app.is_awake)
        await app.register(second)
        assert (await reader.read()).startswith(b"HTTP/1.1 200")


async def test_request_right_after_falling_asleep_skips_the_stopping_instance(
    app: SleepingApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holder, "STOP_TIMEOUT_S", 600)
    async with backend("web") as first:
        await app.register(first)
        assert await app.send() == [(200, "web http")]
    await app.wait_for_load(0)
    await app.fall_asleep()
    response = app.send()
    await async_wait_until("the app is woken", app.is_awake)
    async with backend("second") as second:
        await app.wait_for_load(1)
        assert not app.servers()
        await app.register(msgspec.structs.replace(second, service="web"))
        assert await response == [(200, "second http")]


async def test_instance_that_an_early_wake_spared_is_used_again(
    app: SleepingApp, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(holder, "STOP_TIMEOUT_S", 1)
    async with backend("web") as instance:
        await app.register(instance)
        assert await app.send() == [(200, "web http")]
        await app.wait_for_load(0)
        await app.fall_asleep()
        assert await app.send() == [(200, "web http")]


@pytest.mark.parametrize("is_reloaded", [False, True])
async def test_request_in_progress_keeps_the_app_awake_until_it_ends(app: SleepingApp, is_reloaded: bool) -> None:
    has_arrived, may_respond = asyncio.Event(), asyncio.Event()

    async def wait() -> None:
        has_arrived.set()
        await may_respond.wait()

    async with backend("web", wait) as instance:
        await app.register(instance)
        response = app.send()
        await has_arrived.wait()
        if is_reloaded:
            await app.reload()
        await asyncio.sleep(0.5)  # Let the router's request counter settle.
        await app.wait_for_load(1)
        await app.set_phase("draining")
        await async_wait_until("the router objects", app.is_awake)
        may_respond.set()
        assert await response == [(200, "web http")]
        await app.wait_for_load(0)
        revision = (await app.store.range(LOAD_REPORTS.prefix)).revision
        await asyncio.sleep(0.5)
        assert (await app.store.range(LOAD_REPORTS.prefix)).revision == revision, "an unchanged report is not written"
        await app.set_phase("draining")
        await app.wait_for_load(None)
        assert not await app.is_awake()


async def test_held_upload_arrives_whole_and_its_streamed_response_keeps_the_app_awake(app: SleepingApp) -> None:
    """See knative/serving#1292 and sablierapp/sablier#576."""
    body = os.urandom(1_000_000)

    async def echo_without_end(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError):
            await reader.readuntil(b"\r\n\r\n")
            head = b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % (2 * len(body))
            writer.write(head + await reader.readexactly(len(body)))
            await reader.read()

    async with await asyncio.start_server(echo_without_end, "127.0.0.1", 0) as server, app.connect() as streams:
        reader, writer = streams
        writer.write(b"POST / HTTP/1.1\r\nHost: a.test\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))
        await async_wait_until("the app is woken", app.is_awake)
        await app.register(Instance(id="1", service="web", host="127.0.0.1", port=server.sockets[0].getsockname()[1]))
        await reader.readuntil(b"\r\n\r\n")
        assert await reader.readexactly(len(body)) == body
        await asyncio.sleep(0.5)  # Let the router's request counter settle.
        await app.wait_for_load(1)
        await app.set_phase("draining")
        await async_wait_until("the router objects", app.is_awake)


async def test_held_requests_are_bounded_and_refused_once_the_app_is_known_to_fail(app: SleepingApp) -> None:
    responses = app.send(HELD_PER_APP_MAX)
    await app.wait_for_load(HELD_PER_APP_MAX)
    status, text = await get(app.settings, "a.test")
    assert (status, "wake-busy" in text) == (503, True)
    await app.set_phase("failing")
    assert {(status, "wake-failed" in text) for status, text in await responses} == {(503, True)}


async def test_other_apps_held_requests_do_not_take_an_apps_last_slots(app: SleepingApp) -> None:
    for number in range(4):  # Together, these apps reach the router's limit.
        name = f"other-{number}"
        await update_policy(app.store, name, lambda _: AppPolicy(sleep_after_s=60))
        await Routes(app.store).add(Route(id=name, kind="http", service=name, owner=name, domain=f"{name}.test"))
    haproxy = app.router._haproxy
    await async_wait_until(
        "the routes are served",
        lambda: len(haproxy.running_table.http_route_ids) == len(haproxy.running_table.policies) == 5,
    )
    held = asyncio.gather(*(app.send(HELD_PER_APP_MAX, f"other-{number}.test") for number in range(4)))
    await async_wait_until("they are held", lambda: app.router._holder.held_by_service.total() == 4 * HELD_PER_APP_MAX)
    responses = app.send(3)
    await async_wait_until("the app is woken", app.is_awake)
    async with backend("web") as instance:
        await app.register(instance)
        assert await responses == [(200, "web http")] * 3
    for number in range(4):
        await Routes(app.store).remove(f"other-{number}")
    assert {status for responses in await held for status, _ in responses} == {503}


async def test_connection_that_haproxy_resets_does_not_stop_the_router(app: SleepingApp) -> None:
    reader = asyncio.StreamReader()
    reader.feed_data(b"1".hex().encode() + b" 0\n")
    _, writer = await asyncio.open_unix_connection(app.settings.hold_socket)
    async with asyncio.TaskGroup() as group:
        group.create_task(app.router._holder._serve(reader, writer))
        await app.wait_for_load(1)
        reader.set_exception(BrokenPipeError())
    await app.wait_for_load(0)


async def test_held_request_times_out(app: SleepingApp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(holder, "HOLD_TIMEOUT_S", 0.2)
    status, text = await get(app.settings, "a.test")
    assert (status, "wake-timeout" in text) == (503, True)


@pytest.mark.needs(machine.HAPROXY_DETECTS_DISCONNECT)
async def test_client_that_disconnects_frees_its_slot(app: SleepingApp) -> None:
    async with app.connect() as (_, writer):
        writer.write(REQUEST)
        await app.wait_for_load(1)
    await app.wait_for_load(0)


async def test_refused_requests_do_not_wake_the_app(app: SleepingApp) -> None:
    await Routes(app.store).update("1", allowed_networks=("192.0.2.0/24",))
    await update_policy(app.store, "app", lambda policy: msgspec.structs.replace(policy, is_in_maintenance=True))
    await async_wait_until(
        "the policy is applied",
        lambda: app.router._haproxy.running_table.policies.get("app", AppPolicy()).is_in_maintenance,
    )
    assert (await get(app.settings, "a.test"))[0] in (403, 503)
    await update_policy(app.store, "app", lambda policy: msgspec.structs.replace(policy, is_in_maintenance=False))
    await wait_for_status(app.settings, "a.test", 403)
    assert not await app.is_awake()


INSTANCES = [Instance(id=app, service="web", host="::1", port=port, meta={"app": app}) for port, app in enumerate("ab")]


@asynccontextmanager
async def running_holder(
    settings: HaproxySettings, changed: asyncio.Event
) -> AsyncIterator[tuple[RequestHolder, Store]]:
    async with memory_discovery(settings.directory) as discovery, Store(discovery.address) as store:
        holder = RequestHolder(settings, store, lambda: INSTANCES, lambda _: False, lambda _: changed.set())
        async with supervise() as supervisor:
            informers = Informers(store, supervisor)
            holder.start(supervisor, informers)
            await informers.wait_synced(tables.SLEEP_STATES)
            yield holder, store


async def ask_holder(settings: HaproxySettings, server_count: int) -> bytes:
    reader, writer = await asyncio.open_unix_connection(settings.hold_socket)
    with closing(writer):
        writer.write(f"{b'a.test/'.hex()} {server_count}\n".encode())
        return (await reader.read()).strip()


def test_request_is_passed_back_if_its_route_is_gone_or_its_cookie_matters(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        async with running_holder(settings, asyncio.Event()) as (holder, _):
            assert settings.hold_socket.stat().st_mode & 0o077 == 0
            assert await ask_holder(settings, 0) == b"pass"
            async with asyncio.TaskGroup() as tasks:
                held = tasks.create_task(ask_holder(settings, 0))
                await asyncio.sleep(1)
                holder.update(build_table([route("web", "a.test")], {}))
                await asyncio.sleep(10)
                assert holder.held_by_service["web"] == 1
                holder.update(RoutingTable())
                assert await held == b"pass"
                for is_sticky, count, server_count, ending in (
                    (True, 2, 2, b"pass"),
                    (False, 2, 2, b"/h2c"),
                    (True, 1, 1, b"::1/0/h2c"),
                    (True, 2, 0, b"/h2c"),
                ):
                    routed = route("web", "a.test", is_sticky=is_sticky, backend_protocol="h2c")
                    holder.update(build_table([routed], {"web": INSTANCES[:count]}))
                    assert (await ask_holder(settings, server_count)).endswith(ending)
                assert (holder.held_by_service["web"], holder.request_counts["web"]) == (0, 5)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_request_is_held_if_haproxy_stalls_after_connecting(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        async with running_holder(settings, asyncio.Event()) as (request_holder, _):
            request_holder.update(build_table([route("web", "a.test")], {"web": INSTANCES[:1]}))
            reader, writer = await asyncio.open_unix_connection(settings.hold_socket)
            with closing(writer):
                reply = asyncio.ensure_future(reader.read())
                await asyncio.sleep(2 * holder.UNKNOWN_ROUTE_TIMEOUT_S)
                writer.write(f"{b'a.test/'.hex()} 0\n".encode())
                assert await reply == b"::1/0/http1\n"

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


@pytest.mark.parametrize(
    ("phase", "usable"),
    [
        ("draining", [False, True, True]),
        ("asleep", [False, False, True]),
        ("failing", [True] * 3),
        ("malformed", [True] * 3),
    ],
)
def test_instance_is_unused_while_its_own_app_is_paused_or_stopping(
    settings: HaproxySettings, phase: str, usable: list[bool]
) -> None:
    async def scenario() -> None:
        changed, was_usable = asyncio.Event(), True
        async with running_holder(settings, changed) as (holder, store):
            await store.put(SLEEP_STATES.key("a"), json.dumps({"phase": phase}).encode())
            for wait_s, is_usable in zip((1, 1, STOP_TIMEOUT_S), usable, strict=True):
                await asyncio.sleep(wait_s)
                assert [holder.is_usable(instance) for instance in INSTANCES] == [is_usable, True]
                assert changed.is_set() or is_usable == was_usable
                changed.clear()
                was_usable = is_usable
                holder.wake("a")
            assert (await store.get(SLEEP_STATES.key("a")) is None) == (phase in ("draining", "asleep"))

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


@asynccontextmanager
async def reported_load(settings: HaproxySettings, proxy: SimpleNamespace) -> AsyncIterator[Store]:
    """Report on app `a`, whose two backends each have `proxy.stats` and the servers of `proxy.instances`."""
    routes = [route("web", "a.test", owner="a"), route("web", "b.test", owner="a"), route("db", "c.test", owner="b")]
    proxy.settings, proxy.has_old_processes = settings, False
    proxy.running_table = RoutingTable(policies={"a": AppPolicy(reports_load=True), "b": AppPolicy()})
    proxy.running_backends = lambda: {b.name: b for b in build_table(routes, {"web": proxy.instances}).backends}

    async def show_stat(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        for command in (await reader.readline()).decode().split(";"):
            writer.write(f"# pxname,svname,scur,stot\n{command.split()[2]},{proxy.stats}\n".encode())
        writer.close()

    async with (
        await asyncio.start_unix_server(show_stat, settings.socket),
        running_holder(settings, asyncio.Event()) as (holder, store),
        supervise() as supervisor,
    ):
        holder.request_counts["web"] = 100
        LoadReporter(cast(Haproxy, proxy), holder, store, "10.0.0.1").start(supervisor)
        await asyncio.sleep(LOAD_INTERVAL_S / 2)
        yield store


def test_load_is_summed_by_service_and_rewritten_only_if_its_lease_is_lost(settings: HaproxySettings) -> None:
    async def scenario() -> None:
        async with reported_load(settings, SimpleNamespace(stats="BACKEND,1,5", instances=[])) as store:
            (item,) = (await store.range(LOAD_REPORTS.prefix)).items
            await asyncio.sleep(10 * LOAD_INTERVAL_S)
            assert await store.get(item.key) == item
            await store.lease_revoke(item.lease)
            await asyncio.sleep(load.LEASE_TTL_S / 3 + LOAD_INTERVAL_S)
            (report,) = await read_load(store)
            assert report.services == {"web": ServiceLoad(app_id="a", concurrent_requests=2, request_count=110)}

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


@pytest.mark.parametrize(
    ("stats", "server_count", "outcome"),
    [
        ("BACKEND,0,5", 0, "left"),
        ("BACKEND,0,5", 1, "waiting"),
        ("No such proxy", 0, "waiting"),
        ("BACKEND,1,5", 0, "woken"),
        ("BACKEND,0,6", 0, "woken"),
    ],
)
def test_draining_app_leaves_the_report_only_without_servers_and_requests(
    settings: HaproxySettings, stats: str, server_count: int, outcome: str
) -> None:
    async def scenario() -> None:
        proxy = SimpleNamespace(stats="BACKEND,0,5", instances=INSTANCES)
        async with reported_load(settings, proxy) as store:
            await store.put(SLEEP_STATES.key("a"), b'{"phase": "draining"}')
            proxy.stats, proxy.instances = stats, INSTANCES[:server_count]
            await asyncio.sleep(LOAD_INTERVAL_S)
            assert (not await read_load(store)) == (outcome == "left")
            assert (await store.get(SLEEP_STATES.key("a")) is None) == (outcome == "woken")

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


@pytest.mark.parametrize("service_count", [100, 1000])
def test_written_entries_follow_the_busy_services_and_not_the_idle_ones(service_count: int) -> None:
    busy_count, poll_count = 10, 100
    splitter = load.ReportSplitter("router")
    loads = {str(number): ServiceLoad(app_id=str(number)) for number in range(service_count)}
    stored, written_count = splitter.split(loads), 0
    for poll in range(poll_count):
        for name in map(str, range(busy_count)):
            loads = loads | {name: ServiceLoad(app_id=name, concurrent_requests=1, request_count=poll)}
        previous, stored = stored, splitter.split(loads)
        written_count += sum(len(part) for name, part in stored.items() if part != previous[name])
    assert busy_count * poll_count <= written_count <= 1.5 * busy_count * poll_count


def test_report_is_bounded_at_the_expense_of_the_largest_app_and_keeps_reported_apps() -> None:
    busy, small = (
        ServiceLoad(app_id="large", concurrent_requests=1),
        {name: ServiceLoad(app_id="small") for name in "ab"},
    )
    loads = {str(number): busy for number in range(REPORTED_SERVICES_MAX)} | small
    total = ServiceLoad(app_id="large", concurrent_requests=REPORTED_SERVICES_MAX)
    assert load.bounded_loads(loads, ()) == small | {"large/total": total}
    loads = {
        f"{number:063}": ServiceLoad(app_id=f"{number:032}", concurrent_requests=9999, request_count=2**63)
        for number in range(10_000)
    }
    bounded = load.bounded_loads(loads, {f"{9999:032}"})
    assert f"{9999:063}" in bounded
    assert len(msgspec.json.encode(bounded)) < VALUE_MAX_BYTES
