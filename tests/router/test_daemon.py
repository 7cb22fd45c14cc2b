"""The router's loop with the real discovery daemon and the real HAProxy."""

from __future__ import annotations

import asyncio
import itertools
import os
import shutil
import signal
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec
import pytest

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.conditions import Conditions
from hostd.types import Condition
from router.client import PREFIX, Routes
from router.daemon import Router
from router.errors import RouteExists, RouteNotFound
from router.haproxy.config import Settings
from router.types import Route
from tests.router.haproxy.test_process import backend, free_port, get
from tests.router.test_client import make_pair
from tests.support.web import Session

pytestmark = pytest.mark.skipif(shutil.which("haproxy") is None, reason="needs haproxy (Debian package)")
DEADLINE_S = 20.0


@asynccontextmanager
async def running_discovery(folder: Path) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "discovery.daemon", "--state-dir", str(folder / "state")),
        *("--socket", str(folder / "d.sock"), "--raft-address", f"127.0.0.1:{free_port()}", "--member-id", "m"),
    )
    try:
        async with Store(f"unix://{folder}/d.sock") as store, asyncio.timeout(DEADLINE_S):
            while True:
                with suppress(ServiceError):
                    await store.get("/ready")
                    break
                await asyncio.sleep(0.05)
        yield process
    finally:
        with suppress(ProcessLookupError):
            process.send_signal(signal.SIGTERM)
        await process.wait()


@pytest.fixture
def folder() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(prefix="router-") as name:  # short: a unix socket's path has 107 bytes
        yield Path(name)


@asynccontextmanager
async def running_router(folder: Path, settings: Settings) -> AsyncIterator[Router]:
    address = f"unix://{folder}/d.sock"
    async with Store(address) as store, Services(address) as services:
        router = Router(settings, store, services)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(router.run())
            try:
                yield router
            finally:
                task.cancel()


async def until_status(settings: Settings, host: str, wanted: int) -> None:
    async with asyncio.timeout(DEADLINE_S):
        while True:
            with suppress(OSError):
                if (await get(settings, host))[0] == wanted:
                    return
            await asyncio.sleep(0.02)


async def test_routes_and_instances_are_followed_through_deaths_of_both_neighbours(folder: Path) -> None:
    settings = Settings(directory=folder, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1")
    address = f"unix://{folder}/d.sock"
    async with backend("web") as instance, Store(address) as store, Services(address) as services:
        async with running_discovery(folder) as discovery, running_router(folder, settings) as router:
            await until_status(settings, "a.test", 404)
            route = await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
            await until_status(settings, "a.test", 503)
            await services.register(instance)
            await until_status(settings, "a.test", 200)

            os.kill(router._haproxy.pid, signal.SIGKILL)
            await until_status(settings, "a.test", 200)

            discovery.kill()
            await discovery.wait()
            assert (await get(settings, "a.test"))[0] == 200
            async with running_discovery(folder):
                assert (await get(settings, "a.test"))[0] == 200
                await services.deregister("web", instance.id)
                await until_status(settings, "a.test", 503)
                await Routes(store).remove(route.id)
                await until_status(settings, "a.test", 404)


async def test_a_host_that_does_not_answer_gets_no_requests(folder: Path) -> None:
    settings = Settings(directory=folder, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1")
    address = f"unix://{folder}/d.sock"
    async with running_discovery(folder), Store(address) as store, Services(address) as services:
        await Routes(store).add(Route(id="1", kind="http", service="web", owner="app", domain="a.test"))
        with (
            socket.create_server(("127.0.0.2", 0), backlog=0) as silent,
            socket.create_connection(silent.getsockname()),
        ):
            for host in ("127.0.0.1", "127.0.0.2"):  # the first refuses, the second has a full queue
                for service in ("hostd", "web"):
                    here = Instance(id=host[-1], service=service, host=host, port=silent.getsockname()[1])
                    await services.register(here)
            async with running_router(folder, settings) as router, asyncio.timeout(DEADLINE_S):
                while [s.host for backend in router.wanted().backends for s in backend.servers] != ["127.0.0.1"]:
                    await asyncio.sleep(0.02)


async def test_a_route_is_unique_and_free_ports_are_found(folder: Path) -> None:
    async with running_discovery(folder), Store(f"unix://{folder}/d.sock") as store:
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


async def test_whatever_is_stored_as_a_route_harms_no_other(folder: Path) -> None:
    """As it may have been stored by an earlier version: the others are served, and the owner is told."""
    settings = Settings(directory=folder, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1")
    certificate, key = make_pair(folder, "-newkey", "rsa:2048", "-passout", "pass:secret")
    locked = Route(id="locked", kind="http", service="web", domain="b.test", certificate=certificate, private_key=key)
    stored = {
        "http/b.test/": msgspec.json.encode(locked),
        "http/c.test/": b"no JSON",
        "http/d.test/": b'{"id": "d", "kind": "http", "service": "web", "domain": "a b\\n"}',
        "tcp/99999": b'{"id": "t", "kind": "tcp", "service": "web", "port": 99999}',
        "http/e.test/": b'{"id": "e", "kind": "http", "service": "web", "domain": "e.test", "unknown": 1}',
    }
    async with backend("web") as instance, running_discovery(folder), Store(f"unix://{folder}/d.sock") as store:
        async with Services(f"unix://{folder}/d.sock") as services:
            await services.register(instance)
        for key_of_route, value in stored.items():
            await store.put(PREFIX + key_of_route, value)
        routes = Routes(store)
        await routes.add(Route(id="good", kind="http", service="web", domain="a.test", created_at=1))
        with socket.socket() as holder:
            holder.bind(("127.0.0.1", 0))
            holder.listen()
            taken = Route(id="taken", kind="tcp", service="web", port=holder.getsockname()[1], created_at=2)
            await routes.add(taken)
            async with running_router(folder, settings):
                await until_status(settings, "a.test", 200)
                await until_status(settings, "b.test", 200)
                assert (await get(settings, "d.test"))[0] == 404

                async def problems() -> dict[str, str]:
                    return {route.id: route.problem for route in await routes.statuses() if route.problem}

                async with asyncio.timeout(DEADLINE_S):
                    while set(await problems()) != {"locked", "taken"}:
                        await asyncio.sleep(0.05)
                    assert "passphrase" in (await problems())["locked"]
                    assert "in use" in (await problems())["taken"]
                    holder.close()
                    while set(await problems()) != {"locked"}:
                        await asyncio.sleep(0.05)
                async with Session().get(f"http://127.0.0.1:{taken.port}/") as response:
                    assert response.status == 200


def test_an_instance_of_an_unrouted_service_changes_nothing() -> None:
    from router.table import Table, build

    assert build([], {"x": [Instance(id="1", service="x", host="10.0.0.1", port=1)]}) == Table()


async def test_pushes_avoid_an_unhealthy_node_unless_all_are_and_app_requests_do_not(folder: Path) -> None:
    settings = Settings(directory=folder, http_port=free_port(), https_port=free_port(), bind_address="127.0.0.1")
    address, hosts = f"unix://{folder}/d.sock", ["127.0.0.1", "127.0.0.2"]
    conditions = Conditions("node")
    conditions.set("disk", Condition("disk", "the disk is full", blocks_placement=True))
    async with running_discovery(folder), Store(address) as store, Services(address) as services:
        for service in ("gitreceive", "web"):
            await Routes(store).add(Route(id=service, kind="http", service=service, domain=f"{service}.test"))
        for service, host in itertools.product(("hostd", "gitreceive", "web"), hosts):
            await services.register(Instance(id=host[-1], service=service, host=host, port=1))
        async with running_router(folder, settings) as router, asyncio.timeout(DEADLINE_S):
            for own, expected in zip(await services.instances("hostd"), (hosts[1:], hosts), strict=True):
                published: asyncio.Queue[Instance] = asyncio.Queue()
                conditions.set("mtu", None)
                publishing = asyncio.ensure_future(conditions.publish(own, published.put_nowait))
                await services.register(await published.get())
                publishing.cancel()
                while [[s.host for s in each.servers] for each in router.wanted().backends] != [expected, hosts]:
                    await asyncio.sleep(0.02)
