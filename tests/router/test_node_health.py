"""The health URL, on a real HAProxy and a real store."""

from __future__ import annotations

from contextlib import suppress

from discovery.types import Instance
from discovery.wire.errors import ServiceError
from hostd.tables import NODES, UPDATING_NODE
from hostd.types.cluster import Node
from hostd.types.platform import HOST_SERVICE, NODE_HEALTH_PATH
from router.node_health import is_cut_off
from tests.router.helpers import backend, get, route, router_harness
from tests.support.ports import free_port
from tests.support.waiting import async_wait_until


def test_node_without_the_majority_is_healthy_while_it_needs_no_other() -> None:
    member = Instance(id="1", service="postgres-1", host="b", port=1)
    assert not is_cut_off({*"abc"}, {*"bc"}, [], [{*"ab"}, set()])
    assert is_cut_off({*"abc"}, {*"bc"}, [], [{*"bc"}])
    assert is_cut_off({*"abc"}, {*"bc"}, [member], [{"a"}])
    assert not is_cut_off({*"abc"}, {"b"}, [member], [{"b"}])


async def test_health_url_fails_for_planned_work_unless_no_other_node_can_serve() -> None:
    async with router_harness() as harness, backend("web") as instance:
        settings, store = harness.router._haproxy.settings, harness.store

        async def wait_for(status: int) -> None:
            async def has_status() -> bool:
                with suppress(OSError, ServiceError):
                    return {(await get(settings, host, NODE_HEALTH_PATH))[0] for host in ("a.test", "x")} == {status}
                return False

            await async_wait_until(f"the health URL returns {status}", has_status)

        async def put_node(id: str, address: str, *, is_draining: bool = False) -> None:
            await NODES.put(store, id, Node(id=id, address=address, is_draining=is_draining))
            await harness.services.register(Instance(id=id, service=HOST_SERVICE, host=address, port=free_port()))

        await harness.add(route("web", "a.test"), instance.port)
        await put_node("a", "127.0.0.1", is_draining=True)
        await wait_for(200)
        await put_node("b", "127.0.0.2")
        await wait_for(503)
        pid = harness.router._haproxy.pid
        assert (await get(settings, "a.test"))[0] == 200
        await put_node("a", "127.0.0.1")
        await wait_for(200)
        await UPDATING_NODE.put(store, "", "a")
        await wait_for(503)
        await put_node("b", "127.0.0.2", is_draining=True)
        await wait_for(200)
        assert harness.router._haproxy.pid == pid
