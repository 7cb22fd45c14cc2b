"""hostd's API confirms a withdrawal only after a real HAProxy has stopped using the port."""

from __future__ import annotations

import asyncio

import pytest

from discovery.wire.http.server import listen_unix
from hostd.client import HostClient
from hostd.daemon import HostDaemon
from hostd.jobs import routers
from hostd.types.network import PortWithdrawal
from tests.hostd import conftest
from tests.hostd.daemon_support import open_host, open_supervisor
from tests.hostd.host.support import router_job
from tests.hostd.stand_in import StandInNode
from tests.router.helpers import backend, get, route, router_harness, wait_for_status
from tests.support.waiting import async_wait_until

stand_in = conftest.stand_in


async def open_host_with_router(node: StandInNode) -> HostClient:
    """Serve the API of a host whose router job is this process."""
    context = await open_host(node)
    await context.records.add(router_job("router", 1))
    daemon = HostDaemon(context, await open_supervisor(node))
    await node.enter_closing(daemon.fence)
    await node.enter(listen_unix(daemon.create_app(), node.directory / "host.sock"))
    return await node.enter(HostClient(f"unix://{node.directory}/host.sock"))


async def test_withdrawal_is_confirmed_once_haproxy_has_applied_it(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    host = await open_host_with_router(stand_in)
    async with router_harness() as harness, backend("web") as instance, asyncio.TaskGroup() as group:
        router, settings = harness.router, harness.router._haproxy.settings
        monkeypatch.setattr(routers, "ROUTER_WITHDRAWAL_SOCKET", str(settings.directory / "withdrawals"))
        await harness.add(route("web", "a.test"), instance.port)
        await wait_for_status(settings, "a.test", 200)
        async with router._metrics.changing_backends():  # The router cannot apply a table meanwhile.
            await harness.services.deregister("web", str(instance.port))
            await async_wait_until("the router has the event", lambda: not router._instances.registered("web"))
            withdrawal = PortWithdrawal(host=instance.host, ports=(instance.port,))
            confirmation = group.create_task(host.confirm_withdrawal(withdrawal))
            await host.confirm_withdrawal(PortWithdrawal(host="192.0.2.1", ports=(instance.port,)))
            await host.confirm_withdrawal(PortWithdrawal(host=instance.host, ports=(1,)))
            assert (await get(settings, "a.test"))[0] == 200
            assert not confirmation.done()
        await confirmation
        assert (await get(settings, "a.test"))[0] == 503
