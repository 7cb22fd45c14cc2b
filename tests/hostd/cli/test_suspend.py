"""`hostd suspend` and `hostd resume`, without a controller."""

from __future__ import annotations

import pytest

from controller.model.apps import SYSTEM_META_KEY, App
from controller.state.store import ControllerStore
from controller.tables import APPS
from hostd.host.report import _store_view
from hostd.tables import SUSPENSIONS
from hostd.types.cluster import Node
from hostd.types.jobs import Suspension
from tests.hostd.stand_in import StandInNode, make_job
from tests.support.hints import ends_problem


async def add_app(node: StandInNode, app: App, *, is_readable: bool) -> None:
    await ControllerStore(node.store).create_app(app)
    await node.records.add(Node(id="b", address="192.0.2.2"))
    if not is_readable:
        await node.store.put(APPS.key(app.id), b"{")


@pytest.mark.parametrize(("argument", "is_readable"), [("shop", True), ("shop", False), ("id1", False)])
@ends_problem("app-suspended")
async def test_app_is_suspended_stopped_reported_and_resumed(
    stand_in: StandInNode, argument: str, is_readable: bool
) -> None:
    await add_app(stand_in, App(id="id1", name="shop"), is_readable=is_readable)
    job = make_job("web")
    peer = await stand_in.add_peer("b", {"GET /jobs": [job], "POST /jobs/web/stop": job})
    assert "app 'typo' not found" in (await stand_in.hostd("suspend typo")).stderr
    assert ((await stand_in.hostd(f"suspend {argument}")).status, peer.changes()) == (0, [])

    await stand_in.records.add(Node(id="down", address="192.0.2.3"))
    assert "did not respond: down" in (await stand_in.hostd(f"suspend {argument} --stop")).stderr
    assert ("id1" in peer.requests[-2], peer.changes()) == (True, ["POST /jobs/web/stop"])
    assert await SUSPENSIONS.get(stand_in.store, "id1") == Suspension(app_name="shop", stops_jobs=True)

    (problem,) = (await _store_view(stand_in.store.address)).problems
    assert (problem.kind, problem.app) == ("app-suspended", "shop")
    assert (await stand_in.hostd(problem.hint.split("`")[1].removeprefix("hostd "))).status == 0
    assert not (await _store_view(stand_in.store.address)).problems
    assert "is not suspended" in (await stand_in.hostd(f"resume {argument}")).stderr


@pytest.mark.parametrize("is_readable", [True, False])
async def test_system_app_cannot_be_suspended(stand_in: StandInNode, is_readable: bool) -> None:
    await add_app(stand_in, App(id="id1", name="postgres", meta={SYSTEM_META_KEY: "true"}), is_readable=is_readable)
    peer = await stand_in.add_peer("b", {"GET /jobs": [make_job("member", read_only_paths=("/",))]})
    assert "is part of the platform" in (await stand_in.hostd("suspend postgres --stop")).stderr
    assert (peer.changes(), await SUSPENSIONS.get(stand_in.store, "id1")) == ([], None)
