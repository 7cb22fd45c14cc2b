"""Limits, health checks, sleep, volumes, one-off commands, the database console, and the setup of a domain."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import msgspec
import pytest
from playwright.async_api import Page, expect

from controller.daemon import ControllerDaemon
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, NewApp
from controller.model.auth import RoleGrant
from controller.model.compose_overrides import read_overrides
from controller.model.deployments import NewDeployment
from controller.model.endpoints.sleep import GET_SLEEP
from controller.model.formations import Scale
from controller.model.permissions import ROOT_GRANT
from controller.model.releases import ProcessType
from controller.model.resources import NewResource, TaskRequest
from controller.model.routes import CertificateInfo
from controller.state.store import ControllerStore
from discovery import clock
from hostd.tables import FLOATING_ADDRESS
from hostd.types.cluster import FloatingAddress
from hostd.types.jobs import TERMINAL_JOB_STATUSES, Job
from hostd.types.limits import MIB
from hostd.types.network import Port
from router.types import AcmeCa, AcmeSettings
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.controller.web.support import postgres_image as postgres_image
from tests.controller.web.support import report_ready, wait_for_text
from tests.support.browser import browser_page, check_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

APP = "/apps/example"
DOMAIN = "shop.example.dev"
PUBLIC_ADDRESS = "93.184.216.34"


@pytest.fixture(autouse=True)
async def service(client: FullControllerClient, host: FakeHost) -> None:
    """A running app of a compose project."""
    meta = {COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: "web"}
    app = await client.create_app(NewApp(name="example", meta=meta))
    process = ProcessType(args=("serve",), ports=(Port(service="example-web", target=80),))
    release = await new_release(client, app, processes={"web": process, "worker": ProcessType(args=("work",))})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await client.scale(app.id, Scale(processes={"web": 1, "worker": 0}))
    await async_wait_until("the job is up", host.up_jobs)


@pytest.fixture
def dns(monkeypatch: pytest.MonkeyPatch) -> dict[str, tuple[str, ...]]:
    """The addresses of each name."""
    answers: dict[str, tuple[str, ...]] = {}

    async def lookup_name(name: str, resolver: object) -> tuple[str, ...]:
        return answers.get(name, ())

    monkeypatch.setattr("controller.state.dns_records.lookup_name", lookup_name)
    return answers


async def apply(web: PageClient, path: str, /, **form: str) -> str:
    """Post a form that starts a change, wait for its success, and return the address of its page."""
    reply = await web.post(APP + path, form)
    assert reply.status == 303, reply.text
    await wait_for_text(web, reply.headers["Location"], "Done.")
    return reply.headers["Location"]


async def web_process(client: FullControllerClient) -> ProcessType:
    return (await client.releases("example"))[0].processes["web"]


def one_off_jobs(host: FakeHost) -> list[Job]:
    return [
        job for job in host.jobs.values() if job.spec.labels["app_name"] == "example" and not job.spec.labels["type"]
    ]


async def test_change_that_leaves_the_app_down_ends_with_a_warning(
    web: PageClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def report_outage(*_: object) -> str:
        return "no web job is up\nTo see why: flynn log"

    monkeypatch.setattr("controller.server.changes.kinds.single_app._serving_warning", report_outage)
    location = await apply(web, "/processes/web/limits", memory="512M", cpu="")
    callout = (await web.get(location)).text.partition('id="change"')[2].partition("</section>")[0]
    assert "callout warn" in callout
    assert "is current, but no web job is up." in callout


async def test_only_the_changed_limit_becomes_an_override(web: PageClient, client: FullControllerClient) -> None:
    path = "/processes/web/limits"
    for form in ({"memory": "512"}, {"memory": "lots"}, {"memory": "1G", "cpu": "-1"}):
        assert (await web.post(APP + path, form)).status == 400
    first = await apply(web, path, memory="512 MB", cpu="", request_id="one")
    assert await apply(web, path, memory="512 MB", cpu="", request_id="one") == first
    assert read_overrides(await client.app("example")).names == {"processes.web.limits.memory_bytes"}

    await apply(web, path, memory="512M", cpu="0.5")
    limits = (await web_process(client)).resources
    assert (limits.memory_bytes, limits.cpu_quota_millicores) == (512 * MIB, 500)
    assert "whatever its compose file says" in (await web.get(f"{APP}/processes")).text


async def test_health_check_changes_its_kind_and_is_reset(web: PageClient, client: FullControllerClient) -> None:
    path = "/processes/web/health-check"
    for form in ({"path": "health"}, {"path": "/up", "command": "true"}):
        assert (await web.post(APP + path, form)).status == 400
    assert (await web.post(APP + path)).headers["Location"] == f"{APP}/processes"

    await apply(web, path, command="test -e /ready", start_timeout="90")
    check = (await web_process(client)).ports[0].check
    assert (check.command, check.start_timeout_s) == (("/bin/sh", "-c", "test -e /ready"), 90)
    assert 'value="test -e /ready"' in (await web.get(f"{APP}/processes")).text
    await apply(web, path, path="/up")
    assert "GET /up" in (await web.get(f"{APP}/processes")).text
    await apply(web, path)
    assert (await web_process(client)).ports[0].check.is_default


async def test_sleep_is_enabled_and_disabled(web: PageClient, client: FullControllerClient) -> None:
    for minutes in (20, 0):
        await web.post(f"{APP}/sleep", {"minutes": minutes})
        assert (await client.send(GET_SLEEP("example"))).after_s == minutes * 60
        assert ("Disable sleep" in (await web.get(f"{APP}/processes")).text) == bool(minutes)


async def test_volume_is_added_and_resized(web: PageClient, client: FullControllerClient) -> None:
    assert (await web.post(f"{APP}/volumes", {"name": "data", "path": "/", "size": "1G"})).status == 400
    await apply(web, "/volumes", name="data", path="/data/", size="1G", type="web")
    await apply(web, "/volumes/data/size", size="2G")
    (mount,) = (await web_process(client)).volumes
    assert (mount.path, mount.size_bytes) == ("/data", 2048 * MIB)
    assert not (await client.releases("example"))[0].processes["worker"].volumes
    assert read_overrides(await client.app("example")).names == {"volumes.data"}


async def test_repeated_form_runs_its_command_once(web: PageClient, host: FakeHost) -> None:
    form = {"command": "echo <b>", "request_id": "one"}
    (location,) = {(await web.post(f"{APP}/run", form)).headers["Location"] for _ in range(2)}
    (job,) = one_off_jobs(host)
    assert (job.spec.args[-1], job.spec.has_stdin) == ("echo <b>", False)
    host.end(job.spec.id, exit_status=3)
    await wait_for_text(web, location, "Exit status 3")
    assert "echo &lt;b&gt;" in (await web.get(f"{APP}/run")).text


async def test_viewer_sees_no_control(web: PageClient, controller: ControllerDaemon) -> None:
    await apply(web, "/volumes", name="data", path="/data", size="1G")
    viewer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="viewer")))
    for tab in ("processes", "volumes", "routes"):
        content = (await viewer.get(f"{APP}/{tab}")).text.partition("<main")[2].partition("</main>")[0]
        assert "example" in content
        assert "hx-post" not in content
        assert "data-open" not in content


async def test_pages_of_apps_that_run_nothing(web: PageClient, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="empty"))
    await client.create_app(NewApp(name="shop", meta={COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: ""}))
    for tab in ("processes", "run", "volumes", "routes"):
        assert (await web.get(f"/apps/empty/{tab}")).status == 200
        text = (await web.get(f"/apps/shop/{tab}")).text
        assert 'data-open="add-' not in text
        assert tab == "routes" or "holds the source of its project" in text


async def test_dns_record_is_shown_and_checked(
    web: PageClient, store: ControllerStore, dns: dict[str, tuple[str, ...]]
) -> None:
    assert ">web, port 80</option>" in (await web.get(f"{APP}/routes")).text
    await FLOATING_ADDRESS.put(store.raw, "", FloatingAddress("192.168.1.100"))
    location = (await web.post(f"{APP}/routes", {"location": DOMAIN})).headers["Location"]
    text = (await web.get(location)).text
    assert all(part in text for part in ("<code>A</code>", "<code>192.168.1.100</code>", "only a private address"))

    await FLOATING_ADDRESS.put(store.raw, "", FloatingAddress("entrance.example.dev", has_hook=True))
    assert "<code>CNAME</code>" in (await web.get(location)).text
    dns["entrance.example.dev"] = (PUBLIC_ADDRESS,)
    for addresses, expected in (
        ((), "Waiting for the DNS record"),
        ((PUBLIC_ADDRESS, "8.8.8.8"), "differs from the record"),
        (("2001:db8::1",), "differs from the record"),
        ((PUBLIC_ADDRESS, "2001:db8::1"), "IPv6 addresses are not checked"),
    ):
        dns[DOMAIN] = addresses
        assert expected in (await web.get(f"{location}/status")).text
    await wait_for_text(web, f"{location}/status", "hostd acme enable --email")


async def test_certificate_is_followed_until_it_is_valid(
    web: PageClient, controller: ControllerDaemon, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def describe(apps: object) -> list[CertificateInfo]:
        return [certificate]

    async def read_acme_settings(store: object) -> AcmeSettings:
        return AcmeSettings(cas=(AcmeCa(directory="https://ca.test"),))

    monkeypatch.setattr(controller.backend.certificates, "describe", describe)
    monkeypatch.setattr("controller.state.dns_records.read_acme_settings", read_acme_settings)
    name = "shop.93-184-216-34.sslip.io"
    location = (await web.post(f"{APP}/routes", {"location": name})).headers["Location"]
    assert "needs no DNS record" in (await web.get(location)).text
    pending = CertificateInfo(
        name=name,
        app="example",
        certificate_name=name,
        source="cluster_ca",
        issuer="CA",
        expires_at=clock.now_s() + 9e5,
    )
    failed = msgspec.structs.replace(pending, error="no <A> record", next_attempt_at=1)
    valid = msgspec.structs.replace(pending, source="acme")
    for certificate, expected in ((pending, "is pending"), (failed, "no &lt;A&gt; record"), (valid, "is valid")):
        text = (await web.get(f"{location}/status")).text
        assert expected in text
        assert ("Next attempt" in text) == (certificate is failed)
        assert ("hx-trigger" in text) == (certificate is not valid)


@pytest.mark.slow
async def test_controls_in_a_browser(
    page: Page,
    client: FullControllerClient,
    host: FakeHost,
    store: ControllerStore,
    dns: dict[str, tuple[str, ...]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (job,) = host.up_jobs()
    host.emit(
        "ended", msgspec.structs.replace(job, status="crashed", is_up=False, end_reason="oom", ended_at=clock.now_s())
    )
    await page.goto(f"{APP}/processes")
    await expect(page.locator("#failures")).to_contain_text("ran out of memory")
    await check_page(page, "processes")
    await page.get_by_role("button", name="Raise memory limit").click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_label("Memory").fill("2")
    await dialog.get_by_role("button", name="Save and restart").click()
    await expect(dialog).to_contain_text("did you mean")
    await check_page(page, "limits")
    await dialog.get_by_label("Memory").fill("2G")
    await dialog.get_by_role("button", name="Save and restart").click()
    await page.get_by_role("link", name="Continue").click()
    await expect(page.locator("#settings-web")).to_contain_text("2 GiB")

    await page.get_by_role("link", name="Run", exact=True).click()
    await page.get_by_label("Command", exact=True).fill("rake db:seed")
    await page.get_by_role("button", name="Run", exact=True).click()
    (job,) = await async_wait_until("the command runs", lambda: one_off_jobs(host))
    host.write_log(job.spec.id, "\x1b[1mSeeded <3> users")
    await expect(page.get_by_role("log")).to_contain_text("Seeded <3> users")
    host.end(job.spec.id, status="done", exit_status=0)
    await expect(page.locator("#command")).to_contain_text("Exit status 0")
    await expect(page.get_by_role("log")).to_contain_text("Seeded <3> users")
    await check_page(page, "command")

    monkeypatch.setattr("controller.web.views.app.routes.CHECK_INTERVAL_S", 1)
    await FLOATING_ADDRESS.put(store.raw, "", FloatingAddress(PUBLIC_ADDRESS))
    await page.goto(f"{APP}/routes")
    await page.get_by_role("button", name="Add domain").click()
    await dialog.get_by_label("Domain").fill(DOMAIN)
    await dialog.get_by_role("button", name="Add route").click()
    await expect(page.locator("#domain-status")).to_contain_text("Waiting for the DNS record")
    dns[DOMAIN] = (PUBLIC_ADDRESS,)
    await expect(page.locator("#domain-status")).to_contain_text("The DNS record is correct")
    await check_page(page, "domain")
    await page.get_by_role("link", name="All routes").click()
    await check_page(page, "routes")

    await page.goto(f"{APP}/volumes")
    await page.get_by_role("button", name="Add volume").click()
    await dialog.get_by_label("Name").fill("data")
    await dialog.get_by_label("Directory").fill("/data")
    await dialog.get_by_role("button", name="Add and restart").click()
    await page.get_by_role("link", name="Continue").click()
    await expect(page.get_by_role("button", name="Resize data")).to_be_visible()
    await check_page(page, "volumes")


@pytest.mark.real_time
@pytest.mark.slow
@pytest.mark.usefixtures("postgres_image")
async def test_console_is_read_only_by_default_and_ends_with_its_page_or_session(
    web: PageClient, client: FullControllerClient, host: FakeHost, controller: ControllerDaemon, store: ControllerStore
) -> None:
    async def open_console() -> tuple[str, str]:
        """Return the new job's ID and its database URL."""
        await page.get_by_role("button", name="Open console").click()
        await expect(page.locator("#terminal-status")).to_contain_text("Connected")
        await page.keyboard.type("select")
        while not (jobs := [job for job in one_off_jobs(host) if job.status not in TERMINAL_JOB_STATUSES]):
            await report_ready(store)  # The server confirms the new login.
            await asyncio.sleep(0.05)
        await expect(page.locator(".xterm-rows")).to_contain_text("SELECT")
        (spec,) = (spec for spec in host.starts if spec.id == jobs[0].spec.id)
        return spec.id, msgspec.json.decode(spec.secrets[0].content, type=TaskRequest).url

    await controller.backend.resources.add(await client.app("example"), NewResource(provider="postgres"))
    await report_ready(store)
    async with browser_page(web.origin, web.address, await sign_in(controller, "alice", ROOT_GRANT)) as page:
        await page.goto(f"{APP}/databases")
        await page.get_by_role("link", name="Console").click()
        await check_page(page, "console")
        job_id, url = await open_console()
        assert url.startswith("postgres://reader_db_")
        await page.reload()
        await async_wait_until("leaving ends the job", lambda: host.jobs[job_id].is_stop_requested)

        await page.route("**/live.js*", lambda route: route.fulfill(content_type="text/javascript"))  # No reload.
        await page.reload()
        await page.get_by_label("Access").select_option("read-write")
        job_id, url = await open_console()
        assert url.startswith("postgres://db_")
        await controller.backend.directory.revoke_tokens(lambda token: True)
        await async_wait_until("revocation ends the job", lambda: host.jobs[job_id].is_stop_requested)
