"""Dumps pass between the browser and a client job, and an incomplete one has no effect. The job is simulated."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass, field, replace
from http.client import IncompleteRead
from pathlib import Path

import pytest
from playwright.async_api import expect
from starlette.responses import Response

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.endpoints.resources import ADD_RESOURCE
from controller.model.resources import NewResource
from controller.state.audit import storage
from discovery.wire.attach import frames
from discovery.wire.errors import Invalid
from discovery.wire.http.server import RESPONSE_SENT, RequestContext, iter_frames, open_websocket
from tests.controller.fake_host import FakeHost
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.controller.server.changes.rollback_support import Shop
from tests.controller.server.changes.rollback_support import shop as shop
from tests.support.browser import browser_page, check_page
from tests.support.dashboard_client import PageClient
from tests.support.users import sign_in
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until

DATABASE = "/apps/shop/databases/shop-postgres"
UPLOAD = f"{DATABASE}/upload?confirm=shop"
DUMP = bytes(range(256)) * 1000


@dataclass
class SimulatedClient:
    """What the last client job has received, and what it answers once its input has ended and `may_exit` is set."""

    id: str = ""
    input: bytes = b""
    has_all_input: bool = False
    is_detached: bool = False
    output: bytes = b""
    exit_status: int = 0
    may_exit: asyncio.Event = field(default_factory=asyncio.Event)


@pytest.fixture(autouse=True)
def job(monkeypatch: pytest.MonkeyPatch) -> SimulatedClient:
    job = SimulatedClient()
    job.may_exit.set()

    async def attach(host: FakeHost, request: RequestContext) -> Response:
        job.id = request.path["id"]
        job.input = b""
        job.has_all_input = False
        async with open_websocket(request) as websocket:
            async for frame in iter_frames(websocket):
                if isinstance(frame, frames.DataFrame):
                    job.input += frame.payload
                    job.has_all_input = not frame.payload
                if job.has_all_input and job.may_exit.is_set():
                    break
            else:
                job.is_detached = True
                return RESPONSE_SENT
            for start in range(0, len(job.output), 60_000):
                await websocket.send_bytes(frames.encode(frames.DataFrame(1, job.output[start : start + 60_000])))
            await websocket.send_bytes(frames.encode(frames.DataFrame(2, b"a message of the job")))
            host.end(job.id, status="crashed" if job.exit_status else "done", exit_status=job.exit_status)
            await websocket.send_bytes(frames.encode(frames.ExitFrame(job.exit_status)))
        return RESPONSE_SENT

    monkeypatch.setattr(FakeHost, "attach", attach)
    return job


@pytest.fixture
def controller(servers: ManagedServers, shop: Shop) -> ControllerDaemon:
    return servers.controller


@asynccontextmanager
async def open_upload(
    web: PageClient, body: bytes, size_bytes: int, path: str = UPLOAD
) -> AsyncIterator[asyncio.StreamReader]:
    """Send the start of a request, and close its connection at the end of the block, like a closed tab."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    reader, writer = await asyncio.open_connection(*web.address.split(":"), ssl=context)
    with ExitStack() as cleanup:
        cleanup.callback(writer.transport.abort)
        head = f"POST {path} HTTP/1.1\r\nHost: {web.origin.removeprefix('https://')}\r\nOrigin: {web.origin}\r\n"
        writer.write(
            f"{head}Cookie: __Host-session={web.token}\r\nContent-Length: {size_bytes}\r\n\r\n".encode() + body
        )
        yield reader


async def test_download_is_audited_and_complete_only_if_its_job_succeeds(
    web: PageClient, job: SimulatedClient, controller: ControllerDaemon
) -> None:
    job.output = DUMP
    reply = await web.post(f"{DATABASE}/dump")
    assert (reply.body, reply.headers["Content-Disposition"].endswith('.dump"')) == (DUMP, True)
    await controller.backend.audit.flush()
    page = await storage.read_page(controller.store.raw, lambda entry: entry.details.get("operation") == "dump", 10)
    assert [entry.app for entry in page.entries] == ["shop"]
    assert (await web.get(f"{DATABASE}/dump")).status in (400, 404)

    job.exit_status = 1
    with pytest.raises((IncompleteRead, OSError)):
        await web.post(f"{DATABASE}/dump")
    job.output = b""
    reply = await web.post(f"{DATABASE}/dump")
    assert (reply.status, "a message of the job" in reply.text) == (500, True)


async def test_upload_needs_the_name_and_ends_its_input_only_when_complete(
    web: PageClient, job: SimulatedClient, host: FakeHost
) -> None:
    assert (await web.request("POST", f"{DATABASE}/upload?confirm=other", b"dump")).status == 400
    assert not job.id
    async with open_upload(web, DUMP, len(DUMP) + 1):
        await async_wait_until("the job has the start", lambda: job.input == DUMP)
    await async_wait_until("the job is stopped", lambda: host.jobs[job.id].status not in ("starting", "running"))
    assert not job.has_all_input

    async with open_upload(web, DUMP, len(DUMP)) as reader:
        assert b"/history/restore?at=" in await reader.readuntil(b'"is_done":true')
    assert (job.input, job.has_all_input) == (DUMP, True)

    job.exit_status = Invalid.exit_code
    async with open_upload(web, DUMP, len(DUMP)) as reader:
        assert b"a message of the job" in await reader.readuntil(b"was not changed")


async def test_load_that_has_begun_continues_without_the_page(
    web: PageClient, job: SimulatedClient, host: FakeHost
) -> None:
    job.may_exit.clear()
    async with open_upload(web, DUMP, len(DUMP)) as reader:
        await reader.readuntil(b"Loading the dump")
    await async_wait_until("the dashboard has left", lambda: job.is_detached, 100)
    await asyncio.sleep(30)
    assert (job.has_all_input, host.jobs[job.id].status) == (True, "running")


async def test_valkey_is_not_loaded_without_a_new_backup(
    web: PageClient, job: SimulatedClient, shop: Shop, controller: ControllerDaemon
) -> None:
    await shop.servers.inventory.set_image("valkey", shop.servers.image)
    await shop.client.send(ADD_RESOURCE("shop", body=NewResource(provider="redis")))
    await asyncio.sleep(5)
    path = "/apps/shop/databases/shop-redis/upload?confirm=shop"
    deployer = replace(web, token=await sign_in(controller, "alice", RoleGrant(role="deployer", can_read_secrets=True)))
    assert (await deployer.request("POST", path, b"dump")).status == 400
    async with open_upload(web, DUMP, len(DUMP), path) as reader:  # The simulated server never stores a new backup.
        await reader.readuntil(b"no new backup was stored")
    await async_wait_until("the job is stopped", lambda: shop.host.jobs[job.id].status not in ("starting", "running"))
    assert not job.has_all_input


@pytest.mark.slow
async def test_dumps_in_a_browser(web: PageClient, job: SimulatedClient, tmp_path: Path) -> None:
    with real_time():
        async with browser_page(web.origin, web.address, web.token) as page:
            await page.goto("/apps/shop/databases")
            await check_page(page, "databases")
            job.output = DUMP
            for job.exit_status in (1, 0):
                async with page.expect_download() as started:
                    await page.get_by_role("button", name="Download dump").first.click()
                download = await started.value
                assert bool(await download.failure()) == bool(job.exit_status)
            await download.save_as(tmp_path / "dump")

            await page.get_by_role("link", name="Upload dump").first.click()
            await page.get_by_label("Dump", exact=True).set_input_files(tmp_path / "dump")
            await page.get_by_label("Type shop to confirm").fill("shop")
            job.exit_status = Invalid.exit_code
            job.output = b""
            await page.get_by_role("button", name="Replace the data").click()
            await expect(page.locator(".form-error")).to_contain_text("was not changed", timeout=20_000)
            job.exit_status = 0
            await page.get_by_role("button", name="Replace the data").click()
            await expect(page.locator("#upload-status")).to_contain_text("now has the data", timeout=20_000)
            assert job.input == DUMP
            await check_page(page, "upload")
            await page.get_by_role("link", name="Return to the previous data").click()
            await expect(page.locator("#plan")).to_contain_text("shop-postgres returns to")
