"""The pages for databases, routes, volumes, cron, review apps and deleted apps."""

from __future__ import annotations

import asyncio
import re
from dataclasses import replace

import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, NewApp
from controller.model.auth import RoleGrant
from controller.model.cron import Schedule
from controller.model.endpoints.releases import SET_CURRENT_RELEASE
from controller.model.formations import Scale
from controller.model.releases import ProcessType, ReleaseRef
from controller.model.resources import NewResource, ResourceInfo
from controller.model.routes import CertificateInfo
from controller.state.resources.inventory import InventoryStore
from controller.state.store import ControllerStore
from hostd.types.limits import MIB
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from router.tables import SETTINGS
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.controller.web.support import act_as_server, report_ready, wait_for_text
from tests.controller.web.support import postgres_image as postgres_image
from tests.support.browser import assert_accessible
from tests.support.dashboard_client import PageClient
from tests.support.task_faults import task_faults
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

DATABASES = "/apps/example/databases"


async def wait_for_variable(host: FakeHost) -> None:
    await async_wait_until(
        "the job has the URL", lambda: ["DATABASE_URL" in job.spec.env for job in host.running_jobs()] == [True]
    )


@pytest.mark.usefixtures("postgres_image")
@pytest.mark.slow
async def test_app_restarts_once_its_database_is_ready(
    web: PageClient,
    page: Page,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    store: ControllerStore,
) -> None:
    await running_app(client, host, 1)
    deployer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="deployer")))
    await deployer.post(DATABASES, {"provider": "postgres"})
    assert "already has" in (await deployer.post(DATABASES, {"provider": "postgres"})).text
    assert "unused variable" in (await deployer.post(DATABASES, {"provider": "mysql"})).text
    await page.goto(DATABASES)
    await expect(page.locator("#databases")).to_contain_text("Starting the server")
    assert len(await client.releases("example")) == 1

    await report_ready(store)
    await wait_for_variable(host)
    await expect(page.locator("#databases")).to_contain_text("No test restore has succeeded yet")
    await expect(page.locator("#databases .callout")).to_have_count(0)
    await assert_accessible(page)


@pytest.mark.usefixtures("postgres_image")
async def test_missed_restart_is_offered(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    await controller.backend.resources.add(await running_app(client, host, 1), NewResource(provider="postgres"))
    await report_ready(store)
    await wait_for_text(web, DATABASES, "Restart app")
    await web.post(f"{DATABASES}/restart", {})
    await wait_for_variable(host)


@pytest.mark.usefixtures("postgres_image")
async def test_restart_is_offered_after_the_background_task_has_failed(
    web: PageClient, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    await running_app(client, host, 1)
    with task_faults() as faults:
        faults.set("change")
        await asyncio.gather(act_as_server(store), web.post(DATABASES, {"provider": "postgres"}))
        await wait_for_text(web, DATABASES, "Restart app")
        faults.set()
        await web.post(f"{DATABASES}/restart", {})
        await wait_for_variable(host)
    assert "Restart app" not in (await web.get(DATABASES)).text


async def test_routes_are_added_and_removed(web: PageClient, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    path = "/apps/example/routes"
    assert (await web.post(path, {"location": "not a domain"})).status == 400
    assert (await web.post(f"{path}/ports", {"kind": "sctp"})).status == 400
    await web.post(path, {"location": "https://Shop.example.test/api"})
    await web.post(f"{path}/ports", {"kind": "tcp"})
    text = (await web.get(path)).text
    assert all(part in text for part in ("shop.example.test/api", "TCP port", "Certificates"))
    for route in await client.routes("example"):
        await web.post(f"{path}/{route.id}/remove", {})
    assert "No routes" in (await web.get(path)).text


async def test_route_dialog_offers_the_ports_of_the_app(web: PageClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    process = ProcessType(args=("serve",), ports=(Port(service="example--app-80"),))
    release = await new_release(client, app, processes={"app": process})
    await client.send(SET_CURRENT_RELEASE(app.id, body=ReleaseRef(release_id=release.id)))
    assert '<option value="example--app-80">' in (await web.get("/apps/example/routes")).text


async def test_expired_certificate_is_shown_with_its_error(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def describe(apps: object) -> list[CertificateInfo]:
        return [
            CertificateInfo(
                name="a.test",
                app="example",
                certificate_name="a.test",
                source="acme",
                issuer="CA",
                expires_at=1,
                error="no <A> record",
                next_attempt_at=2,
            )
        ]

    await client.create_app(NewApp(name="example"))
    monkeypatch.setattr(controller.backend.certificates, "describe", describe)
    text = (await web.get("/apps/example/routes")).text
    assert all(part in text for part in ("Expired", "no &lt;A&gt; record", "Next attempt"))


async def test_volume_is_listed_before_its_first_use(web: PageClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    assert "No volumes" in (await web.get("/apps/example/volumes")).text
    process = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/files", size_bytes=512 * MIB),))
    await client.set_release(app.id, (await new_release(client, app, processes={"web": process})).id)
    text = (await web.get("/apps/example/volumes")).text
    assert all(part in text for part in ('id="volume-data"', "/files", "512 MiB", "None are scheduled"))


async def test_failed_cron_run_links_to_its_log(web: PageClient, client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1)
    path, form = "/apps/example/cron", {"name": "report", "schedule": "@yearly", "command": "echo <b>"}
    assert (await web.post(path, form | {"schedule": "often"})).status == 400
    await web.post(path, form)
    await web.post(f"{path}/report/run", {})
    (job,) = await async_wait_until("it runs", lambda: [job for job in host.up_jobs() if "echo <b>" in job.spec.args])
    host.end(job.spec.id, exit_status=3)
    await wait_for_text(web, path, "The last run of report failed")
    text = (await web.get(path)).text
    assert f"/apps/example/logs?job={job.spec.id}" in text
    assert "echo &lt;b&gt;" in text
    await web.post(f"{path}/report/remove", {})
    assert "No schedules" in (await web.get(path)).text


async def test_review_apps_are_enabled_and_listed(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await client.create_app(NewApp(name="example", meta={"owner": "shop"}))
    path = "/apps/example/review-apps"
    await web.post(f"{path}/enable", {})
    await controller.backend.review_apps.ensure(await client.app("example"), "fix/cart")
    await web.post(f"{path}/disable", {})
    assert "fix/cart" in (await web.get(path)).text
    assert (await client.app("example")).meta == {"owner": "shop"}


async def test_deleted_app_is_restored_and_purged(
    web: PageClient, controller: ControllerDaemon, client: FullControllerClient
) -> None:
    await async_wait_until("the leader has stored the domain", lambda: SETTINGS.get(controller.store.raw))
    app = await client.create_app(NewApp(name="example"))
    await controller.backend.trash.delete(app.id, "alice")
    await client.create_app(NewApp(name="example"))
    assert "alice" in (await web.get("/deleted-apps")).text
    assert (await web.post(f"/deleted-apps/{app.id}/restore", {"name": "example"})).status == 409
    await web.post(f"/deleted-apps/{app.id}/restore", {"name": "former"})
    assert (await client.app("former")).id == app.id
    await controller.backend.trash.delete(app.id, "alice")
    await web.post(f"/deleted-apps/{app.id}/purge", {})
    assert "No deleted apps" in (await web.get("/deleted-apps")).text


@pytest.mark.usefixtures("postgres_image")
async def test_added_database_restarts_the_app_once(
    web: PageClient, client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    await running_app(client, host, 1)
    await asyncio.gather(act_as_server(store), web.post(DATABASES, {"provider": "postgres"}))
    await wait_for_variable(host)
    for provider in ("postgres", "mysql"):
        assert "unused variable" in (await web.post(DATABASES, {"provider": provider})).text
    await asyncio.sleep(2)
    assert len(await client.releases("example")) == 2
    assert "Restart with the resource example-postgres" in (await web.get("/apps/example/deploys")).text
    assert "example-postgres" in (await web.get("/apps/example/settings/delete")).text
    form = {"file": "DATABASE_URL=a", "base_id": (await client.app("example")).release_id}
    assert "set by a resource" in (await web.post("/apps/example/variables", form)).text
    assert "Restart app" not in (await web.get(DATABASES)).text
    await web.post(f"{DATABASES}/example-postgres/backups")
    assert any(server.backup_request for server in (await InventoryStore(store.raw).read()).appliances.values())


async def test_volume_is_backed_up_and_deleted_only_with_consent(
    web: PageClient, client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    app = await client.create_app(NewApp(name="example"))
    processes = {
        type: ProcessType(args=("serve",), is_global=type == "agent", volumes=(VolumeMount(name=name, path="/files"),))
        for type, name in (("agent", "cache"), ("web", "data"), ("worker", "unused"))
    }
    await client.set_release(app.id, (await new_release(client, app, processes=processes)).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    await async_wait_until("the job is up", host.up_jobs)
    path, deletion = "/apps/example/volumes", "/apps/example/settings/delete"
    await wait_for_text(web, deletion, "deleted with it: data")
    assert "unused" not in (await web.get(deletion)).text
    for action in ("backup-policy", "backups"):
        text = (await web.get(path)).text
        assert f'{path}/data/{action}"' in text
        assert (await web.post(f"{path}/data/{action}")).headers["Location"] == path
    assert [report.pending for report in await controller.backend.volume_backups.reports(app)] == [("backup",)]
    host.used_volume_bytes = dict.fromkeys(host.volumes, 9 * 2**30)
    assert 'class="warn">9 GiB (90%)' in (await web.get(path)).text
    assert re.findall(r"<dt>Node</dt><dd>(\w+)", text) == ["Every", "one", "Chosen"]
    assert (await web.post(f"{path}/unused/backups")).status == 404
    assert (await web.post(deletion, {"name": "example"})).status == 412
    assert (await web.post(deletion, {"name": "example", "volumes": "1"})).headers["Location"] == "/deleted-apps"


async def test_every_field_of_the_route_and_cron_forms_is_stored(
    web: PageClient, client: FullControllerClient, host: FakeHost, controller: ControllerDaemon
) -> None:
    await running_app(client, host, 1)
    options = {"redirect_host": "B.test", "rate_limit": "60", "is_compressed": "1"}
    await web.post("/apps/example/routes", {"location": "http://a.test/", "service": "example--a"} | options)
    await web.post("/apps/example/routes/ports", {"kind": "tcp", "port": 3100, "service": "example-web"})
    routes = {(route.kind, route.service): route for route in await client.routes("example")}
    http = routes["http", "example--a"]
    assert (http.domain, http.path, http.redirect_host) == ("a.test", "/", "b.test")
    assert routes["tcp", "example-web"].port == 3100
    assert (http.rate_limit_per_min, http.is_compressed) == (60, True)
    assert "60 per minute" in (await web.get("/apps/example/routes")).text

    path = "/apps/example/cron"
    for name, command, zone in (("a", "clean", "Europe/Berlin"), ("b", "echo hi", ""), ("c", " ", "")):
        await web.post(path, {"name": name, "schedule": "'@yearly'", "command": command, "time_zone": zone})
    async with connect(controller, KEY) as api:
        schedules = await api.request("GET", "/apps/example/schedules", into=list[Schedule])
    assert [(item.args, item.time_zone) for item in schedules] == [
        (("clean",), "Europe/Berlin"),
        (("/bin/sh", "-c", "echo hi"), "UTC"),
    ]
    assert "/bin/sh -c" not in (await web.get(path)).text


@pytest.mark.real_time
async def test_database_form_sets_the_variable_and_the_kind_of_server(
    web: PageClient, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    await client.create_app(NewApp(name="example"))
    await web.post(DATABASES, {"provider": "postgres", "variable": "other_url", "is_dedicated": "1"})
    async with connect(controller, KEY) as api:
        (resource,) = await api.request("GET", "/apps/example/resources", into=list[ResourceInfo])
    assert (resource.is_dedicated, resource.attachments) == (True, {"example": "OTHER_URL"})


async def test_restart_for_a_database_needs_code_and_keeps_the_variables(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await client.create_app(NewApp(name="empty"))
    assert (await web.post("/apps/empty/databases/restart")).status == 303
    await web.post("/apps/empty/variables", {"file": "A=1", "base_id": ""})
    await web.post("/apps/empty/databases/restart")
    assert len(await client.releases("empty")) == 1

    app = await client.create_app(NewApp(name="example"))
    await client.set_release(app.id, (await new_release(client, app, "never-up", env={"A": "1"})).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    assert [(await web.post(f"{DATABASES}/restart")).status for _ in range(2)] == [303, 303]
    await asyncio.sleep(5)  # The second restart waits for the first.
    assert [release.env["A"] for release in await client.releases(app.id)] == ["1", "1"]


async def test_review_app_keeps_its_template_and_cannot_be_moved_or_restored(
    web: PageClient, client: FullControllerClient, controller: ControllerDaemon
) -> None:
    template = await client.create_app(NewApp(name="blueprint"))
    app = await client.create_app(NewApp(name="example", meta={REVIEW_TEMPLATE_META_KEY: template.id}))
    await controller.backend.directory.add_team("squad")
    await web.post("/apps/example/review-apps/enable")
    text = (await web.get("/apps/example/review-apps")).text
    assert ("blueprint" in text, "review-apps/disable" in text) == (True, True)
    await controller.backend.review_apps.ensure(app, "fix")
    (review,) = (item for item in await client.apps() if item.name.startswith("example-"))
    for name, is_review in ((app.name, False), (review.name, True)):
        assert ('<option value="squad"' in (await web.get(f"/apps/{name}/settings")).text) != is_review
        text = (await web.get(f"/apps/{name}/settings/delete")).text
        assert (review.name in text, "cannot be restored" in text) == (True, is_review)
    assert (await web.post(f"/apps/{review.name}/settings/delete", {"name": review.name})).headers["Location"] == "/"
