"""An app's processes, releases, variables and settings."""

from __future__ import annotations

import asyncio
import json
import re
from dataclasses import replace
from functools import partial
from typing import Any
from urllib.parse import unquote

import pytest
from msgspec.json import encode
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.deployments import NewDeployment
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.changes import LIST_CHANGES
from controller.model.jobs import NewJob
from controller.model.logs import LogDrainInfo
from controller.model.rehearsals import RehearsalReport, TableImpact
from controller.model.releases import ProcessType, Release
from controller.state import log_drains
from controller.state.rehearsals import store_report
from controller.state.store import ControllerStore
from controller.web.history import AppHistory
from discovery.wire.tls.certificates import create_ca
from hostd.types.logs import LogDrain, LogDrainProgress
from router.tables import SLEEP_STATES
from router.types import SleepState
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient, PageReply
from tests.support.records import list_of
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

APP = "/apps/example"


async def apply(web: PageClient, client: FullControllerClient, **form: object) -> PageReply:
    return await web.post(f"{APP}/variables", {"base_id": (await client.app("example")).release_id, **form})


async def deployed_env(client: FullControllerClient) -> dict[str, str]:
    async def is_finished() -> bool:
        has_change = any(change.state == "running" for change in await client.send(LIST_CHANGES()))
        return not has_change and all(deployment.finished_at for deployment in await client.deployments("example"))

    await async_wait_until("the deployment has finished", is_finished)
    return (await client.release("example", (await client.app("example")).release_id)).env


@pytest.mark.slow
async def test_edit_variables_beside_another_user_then_roll_back_and_scale(
    page: Page, web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1)
    await apply(web, client, file=r'{"PEM": "\na\r\nb ", "COLOR": "red", "SIZE": "1", "OLD": "x"}')
    before = await deployed_env(client)
    await page.goto(f"{APP}/variables")
    await page.get_by_label("Value of COLOR").fill("blue")
    await page.get_by_role("button", name="Reveal values").click()
    await expect(page.get_by_label("Value of SIZE")).to_have_value("1")
    await page.get_by_label("Remove OLD").check()
    await page.get_by_role("button", name="Add variable").click()
    await page.get_by_label("New name").fill("TEXT")
    await page.get_by_label("New value").fill(" one\n</textarea>&ü\n")

    await apply(web, client, name="SIZE", value="2")
    await expect(page.locator("#outdated")).to_be_visible()
    await page.get_by_role("button", name="Apply changes").click()
    await expect(page.get_by_role("alert")).to_contain_text("v3: change SIZE")
    await assert_accessible(page)
    await page.get_by_role("button", name="Apply changes").click()
    await expect(page.locator("#release-4")).to_contain_text("Current")
    expected = before | {"PEM": "\na\r\nb ", "COLOR": "blue", "SIZE": "2", "TEXT": " one\n</textarea>&ü\n"}
    del expected["OLD"]
    assert await deployed_env(client) == expected

    await assert_accessible(page)
    await page.get_by_label("Roll back to v2").click()
    await expect(page.locator("#confirm")).to_contain_text("set OLD, unset TEXT")
    await page.locator("#confirm-yes").click()
    await page.get_by_role("link", name="Continue").click()
    await expect(page.locator("#release-5")).to_contain_text("Rollback to v2")
    assert await deployed_env(client) == before

    await page.goto(f"{APP}/processes")
    await page.get_by_label("Jobs of web", exact=True).fill("2")
    await page.get_by_label("Scale web").click()
    await expect(page.locator("#type-web")).to_contain_text("2 up")
    await assert_accessible(page)


async def test_only_revealing_reads_secrets(
    web: PageClient, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    async def reads() -> list[str]:
        entries = (await client.send(LIST_AUDIT_ENTRIES())).entries
        allowed = [entry for entry in entries if entry.outcome != "refused"]
        return [entry.actor for entry in allowed if "secret" in entry.action or "secret" in str(entry.details)]

    await client.create_app(NewApp(name="example"))
    alice = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer", can_read_secrets=True)))
    bob = replace(web, token=await sign_in(controller, "bob", RoleGrant(role="deployer")))
    for tab, text in (("", "Nothing is deployed"), ("/deploys", "No deploys"), ("/variables", "No variables")):
        assert text in (await web.get(APP + tab)).text
    await apply(web, client, name="KEY", value="hunter2")
    await apply(bob, client, name="EMPTY", value="")
    for form in ({}, {"name": "A=hunter2", "value": ""}, {"file": "A=1\nhunter2"}, {"file": "PORT=hunter2"}):
        reply = await apply(web, client, **form)
        assert (reply.status, "hunter2" in reply.text) == (400, False)
    for tab in ("", "/deploys", "/variables", "/settings"):
        reply = await web.get(APP + tab)
        assert (reply.status, "hunter2" in reply.text) == (200, False)

    form = {"base_id": (await client.app("example")).release_id}
    assert (await bob.post(f"{APP}/variables/reveal", form)).status == 403
    assert "hunter2" in (await alice.post(f"{APP}/variables/reveal", form)).text
    assert set(await async_wait_until("the read is recorded", reads)) == {"alice"}
    assert await deployed_env(client) == {"KEY": "hunter2", "EMPTY": ""}


async def test_rollout_is_shown_and_stale_forms_do_not_undo_it(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    first_id = (await running_app(client, host, 1)).release_id
    await apply(web, client, type="web", name="A", value="1")
    assert "A" not in await deployed_env(client)
    assert "Value of A" in (await web.get(f"{APP}/variables?type=web")).text
    assert (await web.post(f"{APP}/releases/{first_id}/rollback", {"base_id": first_id})).status == 412

    host.start_delay_s = 60
    await web.post(f"{APP}/restart", {"target": "web"})
    for tab in ("", "/deploys"):
        assert "0 of 1 new jobs up" in (await web.get(APP + tab)).text
    reply = await apply(web, client, name="B", value="1")
    assert "Waiting for the deployment in progress" in unquote(reply.headers["Set-Cookie"])
    assert len(await client.releases("example")) == 2


async def test_failures_link_to_their_log_lines(web: PageClient, client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, 1)
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app, "crash", "7")).id))
    await deployed_env(client)
    failed_at = int((await client.deployments(app.id))[0].finished_at)
    assert f"/logs?at={failed_at}" in (await web.get(f"{APP}/deploys")).text
    assert f"&amp;job={host.starts[1].id}" in (await web.get(f"{APP}/processes")).text


async def test_rehearsal_is_shown_with_its_release(
    web: PageClient, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    release = await new_release(client, await client.create_app(NewApp(name="example")))
    table = TableImpact(name="<orders>", size_bytes=2**20, writes_blocked_s=3)
    report = RehearsalReport(
        release_id=release.id, release_number=1, max_lock_s=2, tables=(table,), error="too slow", output=("a row",)
    )
    await store_report(controller.store, release.app_id, report)
    text = (await web.get(f"{APP}/deploys")).text
    assert "Table &lt;orders&gt; (1.0 MiB) was locked against writes for 3.00 s" in text
    assert ("Rehearsal: too slow" in text, "a row" in text) == (True, False)


async def test_settings_are_changed_and_deletion_needs_the_name(
    web: PageClient, client: FullControllerClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def change(path: str, **form: str) -> str:
        assert (await web.post(f"{APP}/settings/{path}", form)).status == 303
        return (await web.get(f"{APP}/settings")).text

    monkeypatch.setattr("controller.web.views.app.settings.DRAIN_CONNECT_TIMEOUT_S", 0)
    await client.create_app(NewApp(name="example"))
    for name in ("shop", "data"):
        await controller.backend.directory.add_team(name)
    assert "Turn off" in await change("maintenance", is_enabled="1")
    assert "Team shop" in await change("team", team="shop")
    assert "Team data" in await change("network/allow", kind="team", name="data")
    assert "Team data" not in await change("network/revoke", kind="team", name="data")
    text = await change("drains", url="https://logs.example.test/hunter2", headers="X-Key: hunter2")
    assert ("logs.example.test" in text, "hunter2" in text) == (True, False)
    drain_id = text.split('id="drain-')[1].partition('"')[0]
    assert "logs.example.test" not in await change(f"drains/{drain_id}/remove")

    assert (await web.post(f"{APP}/settings/delete", {"name": "other"})).status == 400
    await change("delete", name="example")
    assert [deleted.app.name for deleted in await controller.store.trashed_apps()] == ["example"]


async def test_variables_are_edited_removed_and_rolled_back(web: PageClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    first = await new_release(client, app, env={"A": "1", "B": "2", "C": "3"})
    await client.create_deployment(app.id, NewDeployment(release_id=first.id))
    await deployed_env(client)
    await apply(web, client, remove="B", name="", value="", **{"value:A": " 4"})
    assert await deployed_env(client) == {"A": " 4", "C": "3"}
    stale = await apply(web, client, base_id=first.id, file="D=5")
    assert (stale.status, "v2" in stale.text, "v1" in stale.text) == (409, True, False)
    assert "set twice" in (await apply(web, client, name="D", value="1", file="D=2")).text
    text = (await web.get(f"{APP}/deploys")).text
    assert re.findall(r"Roll back from v2 to (v\d).*?Variables: ([^.]*)", text) == [
        ("v1", "set B, hidden values may differ")
    ]
    form = {"base_id": (await client.app(app.id)).release_id}
    for release_id, status in ((form["base_id"], 412), (first.id, 303)):
        assert (await web.post(f"{APP}/releases/{release_id}/rollback", form)).status == status
    assert await deployed_env(client) == first.env


async def test_pages_count_only_healthy_jobs(web: PageClient, client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1)
    await client.create_app(NewApp(name="blog"))
    (job_id,) = host.jobs
    host.start_delay_s = 60
    for count, status in (("-1", 400), ("x", 400), ("3", 303)):
        assert (await web.post(f"{APP}/scale", {"type": "web", "count": count})).status == status
    await asyncio.sleep(3)
    text = (await web.get(f"{APP}/processes")).text
    assert ("1 of 3 up" in text, text.count('id="job-'), "Recent failures" in text) == (True, 1, False)
    overview = (await web.get("/")).text
    assert "1 app is missing healthy processes" in overview
    assert re.findall(r'<tr id="app-(\w+)', overview) == ["example", "blog", "dashboard"]
    assert "example.cluster.test" in (await web.get("/find")).text
    assert job_id in (await web.get(f"{APP}/terminal")).text
    await web.post(f"{APP}/jobs/{job_id}/stop")
    assert host.stops == [job_id]


async def test_log_page_is_filtered(web: PageClient, client: FullControllerClient, host: FakeHost) -> None:
    async def read(query: str) -> list[dict[str, Any]]:
        page = json.loads((await web.get(f"{APP}/logs/page?{query}")).text)
        assert "has_more" not in page
        return list(page["lines"])

    await running_app(client, host, 1)
    (web_id,) = host.jobs
    run = await client.run_job("example", NewJob(args=("serve",), is_detached=True))
    for job_id, text in ((web_id, "needle1"), (run.id, "needle2"), (web_id, "hay")):
        await asyncio.sleep(1)
        host.write_log(job_id, text)
    first, second = await read("q=needle")
    assert (first["labels"], second["labels"]) == ({"type": "web"}, {"type": "run"})
    between = first["timestamp"] + 0.5
    for query, lines in {
        "process=run": [second],
        f"job={web_id}": [first],
        "stream=stderr": [],
        f"since={between}": [second],
        f"before={between}": [first],
    }.items():
        assert await read(f"q=needle&{query}") == lines, query
    for query in ("at=nan", "stream=9", "q=" + "x" * 201):
        assert (await web.get(f"{APP}/logs?{query}")).status == 400


def test_history_compares_a_release_with_the_last_one_that_served() -> None:
    old, new = ProcessType(args=("old",)), ProcessType(args=("new",))
    release = partial(Release, app_id="", artifact_ids=())
    first = release(number=1, outcome="served", processes={"a": old, "b": old, "same": old})
    last = release(
        number=3, outcome="served", reason="set A", env={"A": "", "B": ""}, processes={"b": new, "c": new, "same": old}
    )
    history = AppHistory({"3": last, "2": release(number=2, outcome="failed"), "1": first}, last, [])
    assert history.further_changes(first) == []
    assert history.further_changes(last) == [
        "set B",
        "remove process a",
        "change the command of process b",
        "add process c",
    ]


@pytest.mark.real_time
async def test_drain_is_kept_only_if_the_nodes_can_connect(
    web: PageClient, client: FullControllerClient, store: ControllerStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def stored() -> list[LogDrain]:
        return [
            drain for drains in await list_of(store.raw, "/controller/log_drains/", list[LogDrain]) for drain in drains
        ]

    async def list_drains(*_: object) -> list[LogDrainInfo]:
        progress = {
            "https://good.test": LogDrainProgress(has_connected=True),
            "https://bad.test": LogDrainProgress(error="refused"),
        }
        return [log_drains.describe(drain, {"one": progress[drain.url]}) for drain in await stored()]

    monkeypatch.setattr(log_drains, "list_drains", list_drains)  # The fake host sends no logs.
    await client.create_app(NewApp(name="example"))
    form = {
        "url": "https://good.test",
        "headers": "A: b:c\n \nD: e",
        "ca_pem": create_ca("CA").certificate_pem.decode().strip(),
    }
    assert "connected" in (await web.post(f"{APP}/settings/drains", form)).headers["Set-Cookie"]
    assert (
        "one cannot send to https://bad.test: refused"
        in (await web.post(f"{APP}/settings/drains", {"url": "https://bad.test"})).text
    )
    assert [(drain.headers, drain.ca_pem.strip()) for drain in await stored()] == [
        ({"A": "b:c", "D": "e"}, form["ca_pem"])
    ]


async def test_process_page_shows_maintenance_autoscaling_and_sleep(
    web: PageClient, client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    app = await client.create_app(NewApp(name="example"))
    processes = dict.fromkeys(("web", "worker", "release"), ProcessType(args=("serve",)))
    await client.set_release(app.id, (await new_release(client, app, processes=processes)).id)
    async with connect(controller, KEY) as api:
        for type in ("web", "worker"):
            await api.request("PUT", f"{APP}/autoscaling/{type}", body={"min_count": 1, "max_count": 3})
        await api.request("PUT", f"{APP}/sleep", body={"after_s": 3600})
    for is_enabled in (1, 0):
        await web.post(f"{APP}/settings/maintenance", {"is_enabled": is_enabled})
        text = (await web.get(f"{APP}/processes")).text
        assert ("Maintenance mode is on" in text) == bool(is_enabled)
    assert ('href="http://example.' in text, "Asleep" in text) == (True, False)
    await controller.store.raw.put(SLEEP_STATES.key(app.id), encode(SleepState(phase="asleep")))
    rows = re.findall(r'<tr id="type-(\w+)(.*?)</tr>', (await web.get(f"{APP}/processes")).text, re.DOTALL)
    assert {type: "Asleep" in row for type, row in rows} == {"web": True, "worker": False}
    await web.post(f"{APP}/scale", {"type": "worker", "count": 0})  # Measuring its CPU use would need real time.
    assert "web allows 1 to 3 jobs" in (await web.get(f"{APP}/autoscaling")).text
