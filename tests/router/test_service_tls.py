"""The real HAProxy reaches the platform's services over TLS only, and verifies their names."""

from __future__ import annotations

import asyncio
import shutil
import tempfile
from pathlib import Path

import pytest

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.node.ca import Authority
from router.client import Routes
from router.daemon import Router
from router.haproxy.config import Settings
from router.haproxy.process import Haproxy
from router.table import build
from tests.discovery.wire.tls.test_services import node_tls, serving
from tests.router.haproxy.test_process import backend, get, haproxy, route, settings  # noqa: F401 — fixtures
from tests.router.test_daemon import running_discovery

pytestmark = pytest.mark.skipif(shutil.which("haproxy") is None, reason="needs haproxy (Debian package)")
ROUTE = route("controller", "controller.test")


def instance(port: int) -> Instance:
    return Instance(id=str(port), service="controller", host="127.0.0.1", port=port)


async def test_request_for_the_controller_reaches_no_other_job_at_its_address(
    haproxy: Haproxy,  # noqa: F811
    settings: Settings,  # noqa: F811
    tmp_path: Path,
) -> None:
    folder, seen = node_tls(tmp_path / "tls"), list[str]()
    ca_pem = (folder / "ca.pem").read_text()
    await haproxy.apply(build([ROUTE], {}, ca_pem=ca_pem))
    pid = haproxy.pid
    async with (
        backend("an app") as app,
        serving(folder, "blobstore", seen) as other,
        serving(folder, "controller") as right,
    ):
        for port, status in ((app.port, 503), (other, 503), (right, 200)):
            await haproxy.apply(build([ROUTE], {"controller": [instance(port)]}, ca_pem=ca_pem))
            assert (await get(settings, "controller.test"))[0] == status
        assert (seen, haproxy.pid) == ([], pid)
        await haproxy.apply(build([ROUTE], {"controller": [instance(app.port)]}))  # no CA is no reason for cleartext
        assert (await get(settings, "controller.test"))[0] == 503


async def test_router_follows_a_replaced_ca(settings: Settings, tmp_path: Path) -> None:  # noqa: F811
    folder = node_tls(tmp_path / "tls")

    async def until_served() -> None:
        async with asyncio.timeout(30):
            while True:
                try:
                    if (await get(settings, "controller.test"))[0] == 200:
                        return
                except (OSError, ServiceError):
                    pass  # HAProxy is starting
                await asyncio.sleep(0.05)

    with tempfile.TemporaryDirectory(prefix="router-") as name:
        address = f"unix://{name}/d.sock"
        async with (
            running_discovery(Path(name)),
            Store(address) as store,
            Services(address) as services,
            asyncio.TaskGroup() as group,
        ):
            await Routes(store).add(ROUTE)
            ca_file = folder / "services/router/ca.pem"
            running = group.create_task(Router(settings, store, services, ca_file=ca_file).run())
            for _ in range(2):
                async with serving(folder, "controller") as port:
                    await services.register(instance(port), lease=await store.lease_grant(60))
                    await until_served()
                    await services.deregister("controller", str(port))
                Authority.ensure(folder, replace=True)
                node_tls(folder)
            running.cancel()
