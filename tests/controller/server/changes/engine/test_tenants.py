"""One tenant's plans and changes cannot stall the controller, block an app forever, or receive another's secrets."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.app_config import AppConfig
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppChange, NewApp
from controller.model.auth import RoleGrant
from controller.model.compose import ComposeDownRequest
from controller.model.endpoints.app_config import APPLY_CONFIG, PLAN_CONFIG
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.changes import CANCEL_CHANGE, GET_CHANGE
from controller.model.endpoints.compose import STOP_PROJECT
from controller.model.endpoints.routes import LIST_ROUTES
from controller.model.errors import ChangeNotFound, ReleaseOutdated
from controller.model.routes import NewRoute
from controller.server.api import fairness
from controller.server.changes.kinds.appconfig import planning
from controller.server.changes.kinds.appconfig.snapshot import AppSnapshot
from controller.state.validation import build_route
from discovery import clock
from discovery.client import Store
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY
from tests.controller.server.api.access import connect
from tests.controller.server.changes.helpers import SECRET, apply_request, error_code_of, outcome_of, set_env
from tests.controller.server.changes.support import alice as alice
from tests.controller.server.changes.support import app as app
from tests.support.users import sign_in


def long_routes(count: int) -> Sequence[dict[str, str]]:
    return [{"domain": f"{number}.{'a' * 60}.{'b' * 60}.example.org"} for number in range(count)]


async def grant_alice(controller: ControllerDaemon, grant: RoleGrant) -> None:
    await controller.backend.directory.change_grants("alice", lambda _: [grant])
    await asyncio.sleep(1)


@pytest.mark.parametrize("case", ["own routes", "other routes", "commands"])
async def test_cost_of_a_plan_is_not_quadratic(app: App, case: str) -> None:
    def cpu_s(size: int) -> float:
        owner, prefix = (app, "") if case == "own routes" else (App(id="other", name="other"), "x")
        routes = [build_route(NewRoute(domain=f"{prefix}{number}.example.org"), owner, 0) for number in range(size)]
        settings: dict[str, Any] = {"routes": [{"domain": f"{number}.example.org"} for number in range(size)]}
        if case == "commands":
            env = {f"V{number}": f"value{number}" for number in range(2 * size)}
            settings = {"env": env, "processes": {type: {"command": ["a"] * 2 * size} for type in "abcd"}}
        config, started_s = apply_request(**settings).config, time.thread_time()
        planning.plan(AppSnapshot(app=app, domain="", routes=routes), config)
        return time.thread_time() - started_s

    # One run may include a garbage collection.
    assert min(cpu_s(1500), cpu_s(1500)) < 5 * sum(cpu_s(30) for _ in range(50))


async def test_plan_waits_once_it_has_used_its_callers_share(
    controller: ControllerDaemon, alice: FullControllerClient, app: App, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fairness, "BURST_UNITS", 100.0)
    monkeypatch.setattr(fairness, "UNCONTENDED_UNITS_PER_S", 50.0)
    await grant_alice(controller, RoleGrant(role="admin", app_id=app.id))
    started_s = clock.monotonic_s()
    await alice.send(PLAN_CONFIG(body=apply_request(routes=long_routes(30))))
    assert clock.monotonic_s() - started_s > 2


async def test_long_change_neither_rewrites_its_journal_at_each_step_nor_enlarges_everyones_list(
    client: FullControllerClient, raw_store: Store
) -> None:
    async def journal_bytes() -> int:
        sizes: list[int] = []
        async for write in raw_store.watch(tables.CHANGE_JOURNALS.prefix):
            if write.value:
                sizes.append(len(write.value))
            elif write.key:
                break
        return sum(sizes)

    request = apply_request(routes=long_routes(100), processes={"web": {"entrypoint": ["crash", "1"]}})
    written_bytes, change = await asyncio.gather(journal_bytes(), client.send(APPLY_CONFIG(body=request)))
    outcome = await outcome_of(client, change)
    assert (len(outcome.unchanged), (await client.send(GET_CHANGE(change.id))).outcome) == (101, outcome)
    assert len(await client.send(LIST_ROUTES("example"))) == 1
    (record,) = (await raw_store.range(tables.CHANGES.prefix)).items
    assert (len(record.value) < 1500, written_bytes < 1_000_000) == (True, True)


async def test_apply_for_a_new_app_refuses_one_that_another_team_has_created_since(
    client: FullControllerClient, alice: FullControllerClient
) -> None:
    request = apply_request("new", env={"TOKEN": SECRET})
    keys = tuple(item.key for item in (await client.send(PLAN_CONFIG(body=request))).changes)
    await alice.create_app(NewApp(name="new"))
    with pytest.raises(ReleaseOutdated, match="another team"):
        await client.send(APPLY_CONFIG(body=replace(request, confirmed=keys)))
    assert await error_code_of(alice, await alice.send(APPLY_CONFIG(body=replace(request, confirmed=keys)))) is None


async def test_deployer_can_cancel_but_not_read_a_project_change_that_holds_the_app(
    controller: ControllerDaemon, client: FullControllerClient, alice: FullControllerClient, app: App
) -> None:
    await client.send(UPDATE_APP(app.id, body=AppChange(meta={COMPOSE_PROJECT_META_KEY: "shop"})))
    key = await sign_in(controller, "bob", RoleGrant(role="viewer", app_id=app.id))
    await set_env(client, A="1")
    change = await client.send(STOP_PROJECT(body=ComposeDownRequest(name="shop", app_ids=(app.id,))))
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", key) as bob:
        with pytest.raises(ChangeNotFound):
            await bob.send(CANCEL_CHANGE(change.id))
    with pytest.raises(ChangeNotFound):
        await alice.send(GET_CHANGE(change.id))
    await alice.send(CANCEL_CHANGE(change.id))
    assert await error_code_of(client, change) == "change_cancelled"


async def test_masked_export_has_no_secrets(controller: ControllerDaemon, client: FullControllerClient) -> None:
    await outcome_of(client, await set_env(client, TOKEN=SECRET))
    async with connect(controller, KEY) as http:
        config = await http.request("GET", "/masked/apps/example/config?secrets=1", into=AppConfig)
    assert config.env == {"TOKEN": None}
