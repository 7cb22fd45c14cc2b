"""Stored changes on a real controller: their order, rights, checks, reports and limits."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App, NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import ChangeLine
from controller.model.config_patch import ConfigPatch, LimitsEdit, PlacementEdit, VolumeEdit
from controller.model.deployments import NewDeployment
from controller.model.endpoints.app_config import APPLY_CONFIG, EXPORT_CONFIG, PLAN_CONFIG
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.changes import CANCEL_CHANGE, GET_CHANGE, LIST_CHANGES, PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.resources import DETACH_RESOURCE, LIST_APP_RESOURCES
from controller.model.errors import AppExists, BudgetExceeded, ChangeNotFound, LimitExceeded
from controller.model.resources import NewResource
from controller.server.changes.engine import executor, output, records
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Table
from discovery.wire.errors import Conflict, Forbidden, ServiceError
from router.tables import ROUTES
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import SECRET, SETTINGS, apply_request, error_code_of, outcome_of, set_env
from tests.controller.server.changes.support import alice as alice
from tests.controller.server.changes.support import app as app
from tests.support.task_faults import task_faults


async def test_concurrent_changes_wait_for_a_deployment_and_all_take_effect(
    client: FullControllerClient, host: FakeHost, app: App
) -> None:
    pushed = await new_release(client, app, "up-after", "5")
    await client.create_deployment(app.id, NewDeployment(release_id=pushed.id))
    changes = [*await asyncio.gather(set_env(client, A="1"), set_env(client, B="1")), await set_env(client, B="2")]
    patch = ConfigPatch(
        limits=LimitsEdit(process_type="web", pids_max=77),
        volume=VolumeEdit(name="data", path="/data"),
        placement={"web": PlacementEdit(mode="singleton")},
    )
    changes.append(await client.send(PATCH_CONFIG(app.id, body=patch)))
    await asyncio.sleep(2)
    assert len(await client.releases(app.id)) == 2
    assert [await error_code_of(client, change) for change in changes] == [None] * 4
    (job,) = host.up_jobs()
    assert (job.spec.env["A"], job.spec.env["B"], job.spec.resources.pids_max) == ("1", "2", 77)
    assert (job.spec.args, len(await client.releases(app.id))) == (("up-after", "5"), 6)


async def test_repeated_request_is_not_applied_again(client: FullControllerClient) -> None:
    first, again = await asyncio.gather(set_env(client, "r", A="1"), set_env(client, "r", A="1"))
    await outcome_of(client, await set_env(client, A="2"))
    late = await set_env(client, "r", A="1")
    assert (again.id, late.id, late.state) == (first.id, first.id, "succeeded")
    assert [release.env for release in await client.releases("example")] == [{"A": "2"}, {"A": "1"}, {}]
    events = [event async for event in client.stream(WATCH_CHANGE(first.id))]
    assert [event async for event in client.stream(WATCH_CHANGE(first.id, query={"after": "1"}))] == events[1:]


async def test_secret_is_stored_only_in_the_input_and_the_release(
    client: FullControllerClient, alice: FullControllerClient, raw_store: Store
) -> None:
    async def tables_with_secret() -> set[object]:
        items = (await raw_store.range("/")).items
        return {tables.CATALOG.table_of(item.key) for item in items if SECRET.encode() in item.value}

    change = await set_env(alice, TOKEN=SECRET)
    await asyncio.sleep(1)
    assert await tables_with_secret() == {tables.CHANGE_INPUTS, tables.RELEASES}
    assert await error_code_of(alice, change) is None
    assert await tables_with_secret() == {tables.RELEASES}
    entries = (await client.send(LIST_AUDIT_ENTRIES(query={"actor": "alice"}))).entries
    assert sorted(entry.action for entry in entries) == ["create_deployment", "create_release", "patch_config"]
    assert ({entry.address for entry in entries}, SECRET in repr(entries)) == ({"127.0.0.1"}, False)

    await outcome_of(alice, await set_env(alice, TOKEN=SECRET))  # A correct guess looks like a wrong one.
    await outcome_of(alice, await set_env(alice, OTHER="1"))
    release = await client.current_release("example")
    assert (release.number, release.env) == (4, {"TOKEN": SECRET, "OTHER": "1"})


@pytest.mark.parametrize("code", ["unauthorized", "forbidden", "change_cancelled"])
async def test_waiting_change_ends_with_its_rights_or_when_cancelled(
    controller: ControllerDaemon, client: FullControllerClient, alice: FullControllerClient, code: str
) -> None:
    first, change = await set_env(client, A="1"), await set_env(alice, B="1")
    if code == "unauthorized":
        await controller.backend.directory.revoke_tokens(lambda _: True)
    elif code == "forbidden":
        await controller.backend.directory.change_grants("alice", lambda _: [RoleGrant(role="viewer")])
        with pytest.raises(Forbidden):
            await alice.send(CANCEL_CHANGE(first.id))
    else:
        await alice.send(CANCEL_CHANGE(change.id))
    assert (await error_code_of(client, first), await error_code_of(client, change)) == (None, code)
    assert (await outcome_of(client, change)).report() == ["Not changed:", "  example: change the variables B"]
    assert len(await client.releases("example")) == 2


@pytest.mark.parametrize(
    ("name", "settings", "error"),
    [
        ("example", {"has_access_log": True}, Forbidden),
        ("example", {"processes": {"web": {"count": 4}}}, LimitExceeded),
        ("example", {"processes": {"web": {"ports": [{"number": 4000}]}}}, Forbidden),
        ("new", {"cron": SETTINGS["cron"]}, Forbidden),
        ("new", {"source": {"image": "app:1"}, "processes": {"web": {"count": 3}}}, LimitExceeded),
        ("hidden", {}, AppExists),
    ],
)
async def test_refused_step_prevents_the_first_write(
    client: FullControllerClient,
    alice: FullControllerClient,
    name: str,
    settings: dict[str, Any],
    error: type[ServiceError],
) -> None:
    await client.create_app(NewApp(name="hidden"))
    apps = await client.apps()
    with pytest.raises(error):
        await alice.send(APPLY_CONFIG(body=apply_request(name, deploy_timeout_s=50, **settings)))
    assert (await client.apps(), await client.send(LIST_CHANGES())) == (apps, [])


async def test_change_that_creates_an_app_is_hidden_from_other_tenants(
    client: FullControllerClient, alice: FullControllerClient
) -> None:
    foreign = await client.send(APPLY_CONFIG(body=apply_request("foreign")))
    own = [await alice.send(APPLY_CONFIG(body=apply_request("new", env={"A": value}))) for value in "12"]
    assert [await error_code_of(alice, change) for change in own] == [None, None]
    assert (await client.current_release("new")).env == {"A": "2"}
    assert {change.id for change in await alice.send(LIST_CHANGES())} == {change.id for change in own}
    with pytest.raises(ChangeNotFound):
        await alice.send(GET_CHANGE(foreign.id))


async def test_failure_reports_what_was_and_was_not_changed(client: FullControllerClient) -> None:
    processes = {"web": {"entrypoint": ["crash", "1"]}}
    request = apply_request(links=SETTINGS["links"], processes=processes, cron=SETTINGS["cron"])
    change = await client.send(APPLY_CONFIG(body=request))
    assert await error_code_of(client, change) == "deployment_rolled_back"
    assert (await outcome_of(client, change)).report() == [
        "Not changed:",
        "  example: set the links",
        "  example: roll out the new release",
        "  example: add the schedule clean",
    ]
    assert not (await client.app("example")).links


async def test_cancelled_apply_restores_the_links_but_keeps_a_new_resource(
    client: FullControllerClient, host: FakeHost
) -> None:
    (old_job,) = host.up_jobs()
    never_ready = apply_request(links=SETTINGS["links"], resources={"DATABASE_URL": {"provider": "postgres"}})
    change = await client.send(APPLY_CONFIG(body=never_ready))
    await asyncio.sleep(0.5)
    await client.send(CANCEL_CHANGE(change.id))
    assert (await outcome_of(client, change)).interrupted == "example: create the resource for DATABASE_URL"
    assert not (await client.app("example")).links
    with pytest.raises(Conflict, match="DATABASE_URL is set by a resource"):
        await set_env(client, DATABASE_URL="x")
    (resource,) = await client.send(LIST_APP_RESOURCES("example"))
    await client.send(DETACH_RESOURCE("example", resource.name))
    request = apply_request()
    assert [item.path for item in (await client.send(PLAN_CONFIG(body=request))).changes] == ["jobs"]
    assert await error_code_of(client, await client.send(APPLY_CONFIG(body=request))) is None
    assert old_job.spec.id not in [job.spec.id for job in host.up_jobs()]
    assert (await client.send(PLAN_CONFIG(body=request))).changes == ()


async def test_apply_removes_nothing_that_the_user_has_not_seen(client: FullControllerClient) -> None:
    await set_env(client, A="1")
    request = replace(apply_request(env={"B": "1"}), prunes=True, confirmed=("+ env.B",))
    assert await error_code_of(client, await client.send(APPLY_CONFIG(body=request))) == "release_outdated"
    assert (await client.current_release("example")).env == {"A": "1"}


@pytest.mark.parametrize("table", [ROUTES, tables.RESOURCES], ids=["route", "resource"])
async def test_export_fails_instead_of_omitting_an_unreadable_record(
    controller: ControllerDaemon, client: FullControllerClient, raw_store: Store, app: App, table: Table[Any]
) -> None:
    await controller.backend.resources.add(app, NewResource(provider="postgres"))
    (name,) = (name for name, record in (await table.list(raw_store)).complete().items() if app.id in repr(record))
    await client.create_app(NewApp(name="bystander"))
    await raw_store.put(table.key(name), b"{")
    with pytest.raises(RecordUnreadable):
        await client.send(EXPORT_CONFIG("example"))
    assert (await client.send(EXPORT_CONFIG("bystander"))).routes


@pytest.mark.slow
async def test_changes_have_a_budget_and_old_ones_are_removed(
    client: FullControllerClient, alice: FullControllerClient, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(records, "ACCOUNT_RUNNING_MAX", 2)
    monkeypatch.setattr(executor, "RETAINED_CHANGES_MAX", 1)
    first, second = await set_env(alice, A="1"), await set_env(alice, A="2")
    with pytest.raises(BudgetExceeded):
        await set_env(alice, A="3")
    third = await set_env(client, A="4")
    await asyncio.sleep(executor.RETENTION_MIN_S + 30)
    assert {change.id for change in await client.send(LIST_CHANGES())} == {second.id, third.id}
    assert not [item for item in (await raw_store.range("/")).items if first.id in item.key]


async def test_endless_output_keeps_only_its_latest_lines(raw_store: Store) -> None:
    writer = output.ChangeOutput(raw_store, "id", {})
    for number in range(1, 1001):
        writer.add(ChangeLine(f"{number:01000d}"))
        if number % 200 == 0:
            await writer.flush()
    assert sum((await records.event_sizes(raw_store, "id")).values()) <= output.RETAINED_MAX_BYTES
    *_, last = (await tables.CHANGE_EVENTS.list(raw_store)).complete().values()
    assert (last.lines[0].text.endswith("lines omitted)"), int(last.lines[-1].text)) == (True, 1000)


@pytest.mark.parametrize(("task", "code"), [("change", "internal"), ("change output", None)])
async def test_bug_in_a_task_does_not_block_the_queue(
    client: FullControllerClient, task: str, code: str | None
) -> None:
    with task_faults() as faults:
        faults.set(task)
        assert await error_code_of(client, await set_env(client, A="1")) == code
    assert await error_code_of(client, await set_env(client, B="1")) is None


async def test_release_with_a_newer_setting_is_not_copied(client: FullControllerClient, raw_store: Store) -> None:
    (item,) = (await raw_store.range(tables.RELEASES.prefix)).items
    await raw_store.put(item.key, item.value.replace(b'"web":{', b'"web":{"newer":1,'))
    assert "would remove" in repr(await outcome_of(client, await set_env(client, A="1")))
    assert len(await client.releases("example")) == 1
