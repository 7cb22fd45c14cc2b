"""Log drains are validated, limited, and never returned with their secrets."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.loops.log_drains import report_failures
from controller.model.apps import NewApp
from controller.model.logs import LogDrainInfo, NewLogDrain
from controller.state.log_drains import DRAINS_MAX, add_drain, check_drain, describe, list_drains, remove_drain
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.tables import PROBLEMS
from hostd.types.conditions import Condition
from hostd.types.logs import LogDrain, LogDrainProgress
from tests.controller.conftest import KEY
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import leader_term
from tests.controller.state.support import APP
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of


@pytest.mark.parametrize(
    "new",
    [
        *(NewLogDrain(url=url) for url in ("syslog://a", "https://a:99999/hunter2", "https://a/hunter2\r\nX: y")),
        *(NewLogDrain(url=url) for url in ("syslog+tls://hunter2@a", "syslog+tls://a/hunter2", "https://[::1]/")),
        NewLogDrain(url="https://a", headers={"X": "hunter2\r\nY: z"}),
        NewLogDrain(url="https://a", headers={"Host": "hunter2"}),
        NewLogDrain(url="https://a", ca_pem="hunter2"),
    ],
)
def test_invalid_drain_is_refused_without_repeating_it(new: NewLogDrain) -> None:
    with pytest.raises(Invalid) as refusal:
        check_drain(new)
    assert "hunter2" not in refusal.value.message + refusal.value.hint


async def test_drains_hide_secrets_and_end_with_their_app(controller: ControllerDaemon) -> None:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        await http.request("POST", "/apps", body=NewApp(name="shop"))
        for index in range(DRAINS_MAX):
            new = NewLogDrain(url=f"https://hunter2:hunter2@logs.test/hunter2?{index}", headers={"X": "hunter2"})
            drain = await http.request("POST", "/apps/shop/drains", body=new, into=dict)
            assert drain["url"] == "https://logs.test/***"
        with pytest.raises(Conflict, match="already 5"):
            await http.request("POST", "/apps/shop/drains", body=NewLogDrain(url="https://a"))
        with pytest.raises(NotFound):
            await http.request("DELETE", f"/drains/{drain['id']}")
        assert b"hunter2" not in await http.request("GET", "/apps/shop/drains")
        items = (await controller.store.raw.range("/")).items
        assert all(item.key.startswith("/controller/log_drains/") for item in items if b"hunter2" in item.value)
        await http.request("DELETE", "/apps/shop?purge")
        assert not (await controller.store.raw.range("/controller/log_drains/")).items


def test_drain_is_connected_only_if_every_reporting_node_is() -> None:
    drain = LogDrain(id="1", app_id="", url="https://a.test?secret")
    good = LogDrainProgress(has_connected=True, sent_line_count=1, pending_bytes=2, dropped_bytes=3)
    assert describe(drain, {"a": good, "b": replace(good, error="refused"), "c": None}) == LogDrainInfo(
        id="1",
        url="https://a.test/***",
        state="failing",
        errors={"b": "refused"},
        missing_nodes=("c",),
        sent_line_count=2,
        pending_bytes=4,
        dropped_bytes=6,
    )
    assert describe(drain, {"a": good, "b": None}).state == "connected"
    assert describe(drain, {"a": good, "b": LogDrainProgress()}).state == describe(drain, {}).state == "connecting"


async def test_only_valid_and_distinct_drains_of_existing_apps_are_stored(store: ControllerStore) -> None:
    new = NewLogDrain(url="http://a:65535")
    first, second = await asyncio.gather(
        add_drain(store, "", new), add_drain(store, "", replace(new, headers={"A": "b"}))
    )
    for app_id, refused, reason in (
        ("", new, "already has"),
        ("deleted", new, "their app"),
        ("", replace(new, ca_pem="x"), "not encrypted"),
        ("", replace(new, ca_pem="x" * 2**15), "larger"),
        ("", replace(new, headers={"A:": "b"}), "header"),
        ("", NewLogDrain(url="syslog+tls://a", headers={"A": "b"}), "no headers"),
    ):
        with pytest.raises(ServiceError, match=reason):
            await add_drain(store, app_id, refused)
    await remove_drain(store, "", first.id)
    assert [drain.id for drain in (await list_of(store.raw, "/controller/log_drains/", list[LogDrain]))[0]] == [
        second.id
    ]
    await remove_drain(store, "", second.id)
    assert not (await store.raw.range("/controller/log_drains/")).items


async def test_failing_drains_are_problems_until_they_are_removed(
    store: ControllerStore, discovery: MemoryDiscovery
) -> None:
    progress: dict[str, LogDrainProgress] = {}

    class ShippingHost(FakeHost):
        def endpoints(self) -> list[Endpoint]:
            return [*super().endpoints(), Endpoint("GET", "/log-drains", self.drains, "")]

        async def drains(self, _: RequestContext) -> dict[str, LogDrainProgress]:
            return progress

    async def problems() -> dict[str, Condition]:
        await asyncio.sleep(35)
        return {
            item.subject: item for items in await list_of(store.raw, PROBLEMS.prefix, list[Condition]) for item in items
        }

    await store.create_app(APP)
    host = ShippingHost("one", discovery.directory, discovery.address)
    async with host.serve(), host.register(), leader_term(store, host) as term:
        hosts = term.hosts
        report_failures(term.supervisor, term.informers, store, hosts)
        own, shared, good = [
            (await add_drain(store, app_id, NewLogDrain(url=f"https://{name}/secret"))).id
            for app_id, name in ((APP.id, "a"), ("", "b"), ("", "c"))
        ]
        progress.update(dict.fromkeys((own, shared), LogDrainProgress(error="refused")))
        progress[good] = LogDrainProgress(has_connected=True)
        found = await problems()
        assert {id: (item.app, item.message) for id, item in found.items()} == {
            own: ("shop", "node one cannot send the logs of shop to https://a/***: refused"),
            shared: ("", "node one cannot send the logs of all apps to https://b/***: refused"),
        }
        assert "-a shop" in found[own].hint
        assert "--all-apps" in found[shared].hint
        assert [(info.state, info.missing_nodes) for info in await list_drains(store, hosts, "")] == [
            ("failing", ("two",)),
            ("connected", ("two",)),
        ]
        for app_id, id in ((APP.id, own), ("", shared), ("", good)):
            await remove_drain(store, app_id, id)
        assert (await problems(), await list_drains(store, hosts, "")) == ({}, [])
