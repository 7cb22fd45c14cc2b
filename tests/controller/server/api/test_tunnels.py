"""What a tunnel may reach, when it ends, and what it leaves in the audit log."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.base import WebSocketCall
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.tunnels import TUNNEL_TO_JOB, TUNNEL_TO_RESOURCE
from controller.model.errors import AppJobNotFound, ResourceNotFound, TooManyRequests
from controller.server import tunnels
from controller.state.resources import records
from discovery.wire.attach import frames
from discovery.wire.errors import Conflict, Forbidden, Invalid, ServiceError
from discovery.wire.http.server import iter_frames
from hostd.tables import SUSPENSIONS
from hostd.types.jobs import Suspension
from hostd.types.network import INTERNAL_ROUTER_PORTS
from router.settings import update_policy
from router.tables import SLEEP_STATES
from router.types import SleepState
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost
from tests.controller.server.api.access import connect
from tests.controller.state.fleet.support import report_jobs
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


@pytest.fixture(autouse=True)
def database(monkeypatch: pytest.MonkeyPatch) -> Iterator[socket.socket]:
    """Listen in place of the first resource's internal route."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        monkeypatch.setattr(tunnels, "INTERNAL_ROUTER_HOST", "127.0.0.1")
        monkeypatch.setattr(records, "INTERNAL_ROUTER_PORTS", [listener.getsockname()[1], *INTERNAL_ROUTER_PORTS])
        yield listener


async def open_tunnel(client: FullControllerClient, call: WebSocketCall) -> None:
    async with client.websocket(call) as websocket:
        if isinstance(frame := await anext(iter_frames(websocket)), frames.ErrorFrame):
            raise ServiceError.from_body(frame.body)


async def test_tunnel_reaches_only_the_resources_and_the_own_code_of_its_app(
    client: FullControllerClient,
    host: FakeHost,
    own: dict[str, str],
    foreign: dict[str, str],
) -> None:
    with pytest.raises(ResourceNotFound):
        await open_tunnel(client, TUNNEL_TO_RESOURCE("apricot", foreign["resource"]))
    with pytest.raises(AppJobNotFound):
        await open_tunnel(client, TUNNEL_TO_JOB("apricot", 80, query={"job": foreign["job"]}))
    for port in (0, -1, 65536):
        with pytest.raises(Invalid):
            await open_tunnel(client, TUNNEL_TO_JOB("apricot", port))
    job = host.jobs[own["job"]]
    labels = job.spec.labels | {"type": ""}
    for spec in (
        replace(job.spec, id="backup", labels=labels, layers=()),
        replace(job.spec, id="build", labels=labels | {"purpose": "build"}),
    ):
        await report_jobs(host, replace(job, spec=spec))
        with pytest.raises(Forbidden):
            await open_tunnel(client, TUNNEL_TO_JOB("apricot", 80, query={"job": spec.id}))


async def test_old_node_and_sleeping_app_are_named(
    controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str]
) -> None:
    call = TUNNEL_TO_JOB("apricot", 9229, query={"check": "1"})
    with pytest.raises(Conflict, match="node one, whose version has no tunnels"):  # Like 0.3.0, it lacks the endpoint.
        await open_tunnel(client, call)
    await update_policy(controller.store.raw, own["app"], lambda policy: replace(policy, sleep_after_s=60))
    await SLEEP_STATES.put(controller.store.raw, own["app"], SleepState(phase="asleep"))
    await async_wait_until("the job has stopped", lambda: not controller.hosts.fleet.jobs_of(own["app"]))
    with pytest.raises(AppJobNotFound, match="apricot is asleep"):
        await open_tunnel(client, call)


@pytest.mark.parametrize("code", ["unauthorized", "resource_not_found", "app_not_found", "app_suspended"])
async def test_loss_of_access_resets_a_session_within_5_s_and_is_audited(
    controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str], database: socket.socket, code: str
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="deployer", can_read_secrets=True, team_id=own["team"]))
    async with connect(controller, key) as http, http.websocket(TUNNEL_TO_RESOURCE("apricot", "apricot-db").path) as ws:
        assert await anext(iter_frames(ws)) == frames.DataFrame(frames.STDERR, b"apricot-db")
        if code == "unauthorized":
            await controller.backend.directory.revoke_tokens(lambda _: True)
        elif code == "resource_not_found":
            await controller.backend.resources.detach(await controller.store.app("apricot"), "apricot-db")
        elif code == "app_not_found":
            await client.send(DELETE_APP("apricot", query={"volumes": ""}))
        else:
            await SUSPENSIONS.put(controller.store.raw, own["app"], Suspension(app_name="apricot"))
        await asyncio.sleep(5)
        with database.accept()[0] as session, pytest.raises(ConnectionResetError):
            session.recv(1, socket.MSG_DONTWAIT)
    await asyncio.sleep(10)
    entries = [entry for entry in (await client.send(LIST_AUDIT_ENTRIES())).entries if entry.actor == "alice"]
    assert {(entry.action, entry.details["resource"]) for entry in entries} == {("tunnel_to_resource", "apricot-db")}
    assert {entry.error or entry.outcome for entry in entries} == {"started", code}


@pytest.mark.real_time
@pytest.mark.usefixtures("short_min_uptime")
async def test_client_that_ignores_its_window_is_disconnected(
    client: FullControllerClient, own: dict[str, str]
) -> None:
    async with client.websocket(TUNNEL_TO_RESOURCE("apricot", "apricot-db")) as websocket:
        for _ in range(256):  # More than the kernel buffers for a target that does not read.
            await websocket.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, bytes(2**16))))
        async with asyncio.timeout(10):
            *_, last_frame = [frame async for frame in iter_frames(websocket)]
    assert isinstance(last_frame, frames.ErrorFrame)
    assert "exceeded its window" in last_frame.body.message


async def test_callers_cannot_take_all_connections(
    controller: ControllerDaemon, client: FullControllerClient, own: dict[str, str]
) -> None:
    call = TUNNEL_TO_RESOURCE("apricot", "apricot-db")
    key = await sign_in(controller, "alice", RoleGrant(role="deployer", can_read_secrets=True))
    with ExitStack() as connections:
        for caller, count in (("alice", 100), ("bob", 78), ("carol", 39)):
            for _ in range(count):
                connections.enter_context(controller.backend.tunnels.admit(caller))
            with pytest.raises(TooManyRequests):
                connections.enter_context(controller.backend.tunnels.admit(caller))
        with pytest.raises(TooManyRequests):
            async with connect(controller, key) as http, http.websocket(call.path):
                pass
        await open_tunnel(client, call)
    async with connect(controller, key) as http, http.websocket(call.path):
        pass
