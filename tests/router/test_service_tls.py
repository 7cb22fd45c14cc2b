"""Tests that HAProxy connects to the platform's services only over TLS, and verifies their names."""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from discovery.client import Services, Store
from discovery.types import Instance
from hostd.node.ca import CertificateAuthority
from router.daemon import RouterDaemon
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.routes import Routes
from router.table import build_table
from tests.discovery.wire.tls.support import ensure_tls_dir, serving
from tests.router.helpers import backend, get, route, running_discovery, wait_for_status

ROUTE = route("controller", "controller.test")


def instance(port: int) -> Instance:
    return Instance(id=str(port), service="controller", host="127.0.0.1", port=port)


async def test_controller_requests_never_reach_another_job_at_its_address(
    haproxy: Haproxy,
    settings: HaproxySettings,
    tmp_path: Path,
) -> None:
    tls_dir, received_requests = ensure_tls_dir(tmp_path / "tls"), list[str]()
    ca_pem = (tls_dir / "ca.pem").read_text()
    await haproxy.apply(build_table([ROUTE], {}, ca_pem=ca_pem))
    pid = haproxy.pid
    async with (
        backend("an app") as app,
        serving(tls_dir, "blobstore", received_requests) as blobstore_port,
        serving(tls_dir, "controller") as controller_port,
    ):
        for port, status in ((app.port, 503), (blobstore_port, 503), (controller_port, 200)):
            await haproxy.apply(build_table([ROUTE], {"controller": [instance(port)]}, ca_pem=ca_pem))
            assert (await get(settings, "controller.test"))[0] == status
        assert (received_requests, haproxy.pid) == ([], pid)
        # A missing CA must not cause a fallback to cleartext.
        await haproxy.apply(build_table([ROUTE], {"controller": [instance(app.port)]}))
        assert (await get(settings, "controller.test"))[0] == 503


async def test_router_reloads_a_replaced_ca(settings: HaproxySettings, tmp_path: Path) -> None:
    tls_dir = ensure_tls_dir(tmp_path / "tls")
    with tempfile.TemporaryDirectory(prefix="router-") as name:
        address = f"unix://{name}/d.sock"
        async with (
            running_discovery(Path(name)),
            Store(address) as store,
            Services(address) as services,
            asyncio.TaskGroup() as group,
        ):
            await Routes(store).add(ROUTE)
            ca_file = tls_dir / "services/router/ca.pem"
            router_task = group.create_task(RouterDaemon(settings, store, services, ca_file=ca_file).run())
            for _ in range(2):
                async with serving(tls_dir, "controller") as port:
                    await services.register(instance(port), lease=await store.lease_grant(60))
                    await wait_for_status(settings, "controller.test", 200)
                    await services.deregister("controller", str(port))
                CertificateAuthority.ensure(tls_dir, replace=True)
                ensure_tls_dir(tls_dir)
            router_task.cancel()
