"""A real controller records requests with their actor and address, and without secrets."""

from __future__ import annotations

from ipaddress import IPv4Network

import pytest
from starlette.requests import HTTPConnection

from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.audit import AuditEntry, AuditPage
from controller.model.jobs import NewJob
from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.http import forwarded
from discovery.wire.http.client import HttpClient
from netns.nat import JOB_SOURCE_PORTS
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DASHBOARD_KEY, KEY, PUSH_KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.state.audit.support import read_all


async def audit(controller: ControllerDaemon, key: str = KEY, **query: str) -> list[AuditEntry]:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=key) as http:
        return (await http.request("GET", "/audit", into=AuditPage, query=query)).entries[::-1]


async def test_changes_terminals_and_secret_reads_are_durable_and_contain_no_values(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    await client.releases(app.id)  # There are no variables yet.
    await new_release(client, app, "serve", "hunter2", env={"PASSWORD": "hunter2"})
    await client.releases(app.id)
    await client.releases(app.id)
    job = await client.run_job(app.id, NewJob(args=("echo", "hunter2"), env={"A": "hunter2"}))
    async with client.attach(app.id, job.id):
        entries = [entry for entry in await read_all(controller.store.raw) if entry.app_id == app.id][::-1]
    assert [(entry.action, entry.outcome, entry.details) for entry in entries[3:8]] == [
        ("scale_app", "ok", {"scale": "web=1"}),
        ("create_release", "ok", {"changes": "set PASSWORD", "release": "v2", "secrets": "read"}),
        ("read_secrets", "ok", {"request": "list_releases"}),
        ("run_job", "ok", {"job": job.id}),
        ("attach_job", "started", {"job": job.id}),
    ]
    text = repr(await audit(controller))
    assert not [secret for secret in ("hunter2", KEY) if secret in text]
    await client.delete_app(app.id)
    assert len(await audit(controller, app_name=app.name, action="create_release")) == 2
    with pytest.raises(Invalid):
        await audit(controller, limit="0")


async def test_refusals_are_merged_and_hostile_text_is_replaced(controller: ControllerDaemon) -> None:
    for key, path in [*[("wrong" * 8, "/apps/%1b%0a" + "x" * 999)] * 3, (PUSH_KEY, "/audit"), (KEY, "/apps/none")]:
        async with HttpClient(f"http://127.0.0.1:{controller.port}", key=key) as http:
            with pytest.raises(ServiceError):
                await http.request("GET", path)
    anonymous, push_key = await audit(controller)
    assert (anonymous.actor, anonymous.count, anonymous.app) == ("anonymous", 3, "??" + "x" * 126 + "...")
    assert (push_key.action, push_key.outcome, push_key.error) == ("list_audit_entries", "refused", "forbidden")


async def test_only_the_dashboard_can_state_an_address(controller: ControllerDaemon) -> None:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        for key in (DASHBOARD_KEY, "", KEY):
            headers = {"X-Dashboard-Key": key, "X-Client-Address": "192.0.2.7"}
            await http.exchange("POST", "/apps", headers=headers, timeout_s=20)
    assert [entry.address for entry in await audit(controller)] == ["192.0.2.7", "127.0.0.1", "127.0.0.1"]


@pytest.mark.parametrize(
    ("peer", "header", "expected"),
    [
        (("10.0.0.2", 40000), "::ffff:192.0.2.7", "192.0.2.7"),
        (("10.0.0.2", 40000), "<script>", "10.0.0.2"),
        (("10.0.0.2", JOB_SOURCE_PORTS[0]), "192.0.2.7", "10.0.0.2"),
        (("10.0.0.2", JOB_SOURCE_PORTS[-1]), "192.0.2.7", "10.0.0.2"),
        (("10.88.0.1", 40000), "192.0.2.7", "10.88.0.1"),
    ],
)
def test_forwarded_header_of_a_job_is_ignored(
    monkeypatch: pytest.MonkeyPatch, peer: tuple[str, int], header: str, expected: str
) -> None:
    monkeypatch.setattr(forwarded, "_job_networks", lambda: [IPv4Network("10.88.0.0/16")])
    connection = HTTPConnection({"type": "http", "client": peer, "headers": [(b"x-forwarded-for", header.encode())]})
    assert forwarded.client_address(connection) == expected


async def test_each_filter_selects_its_entries(controller: ControllerDaemon, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="shop"))
    first = AuditEntry(timestamp=1, actor="ann", action="x1", outcome="ok", address="a", app="former", app_id=app.id)
    second = AuditEntry(timestamp=2, actor="bob", action="x2", outcome="failed", address="b", app="blog")
    for entry in (first, second):
        controller.backend.audit.add(entry)
    for name, value in {"actor": "ann", "outcome": "ok", "address": "a", "app_name": "shop", "before": "2"}.items():
        assert await audit(controller, KEY, action="x", **{name: value}) == [first], name
    for name, value in {"since": "2", "limit": "1", "app_name": "blog"}.items():
        assert await audit(controller, KEY, action="x", **{name: value}) == [second], name


async def test_action_filter_matches_any_part_of_the_name(controller: ControllerDaemon) -> None:
    entry = AuditEntry(timestamp=1, actor="ann", action="add_log_drain", outcome="ok", address="a")
    controller.backend.audit.add(entry)
    for part, expected in {"add": [entry], "log": [entry], "drain": [entry], "remove": []}.items():
        assert await audit(controller, actor="ann", action=part) == expected, part
