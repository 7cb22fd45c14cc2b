"""Streams and terminals end within five seconds of a loss of access, also on another controller."""

from __future__ import annotations

import asyncio

import pytest

from controller.daemon import ControllerDaemon
from controller.model.auth import RoleGrant
from controller.model.events import Event
from controller.model.jobs import NewJob
from discovery.wire.attach import frames
from discovery.wire.errors import ServiceError
from discovery.wire.http.server import iter_frames
from tests.controller.conftest import KEY, running_controller
from tests.controller.server.api.access import connect
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in

PROMISED_S = 5


@pytest.mark.parametrize(
    ("cause", "code"),
    [
        ("sign-out", "unauthorized"),
        ("token", "unauthorized"),
        ("user", "unauthorized"),
        ("role", "forbidden"),
        ("move", "forbidden"),
        ("store", "unavailable"),
    ],
)
async def test_loss_of_access_ends_streams_and_terminals(
    discovery: MemoryDiscovery, controller: ControllerDaemon, own: dict[str, str], cause: str, code: str
) -> None:
    grant, directory = (
        RoleGrant(role="deployer", can_read_secrets=True, team_id=own["team"]),
        controller.backend.directory,
    )
    session = await sign_in(controller, "alice", grant)
    token, secret = await directory.create_token((await directory.read()).user("alice").id, "api", limit=grant)
    job_path = f"/apps/apricot/jobs/{own['job']}"
    shell = await controller.jobs.run(await controller.store.app("apricot"), NewJob(args=("serve",)))
    async with (
        running_controller(discovery, "second") as second,
        connect(second, session if cause == "sign-out" else secret) as http,
        connect(controller, session if cause == "sign-out" else KEY) as admin,
        http.websocket(f"/apps/apricot/jobs/{shell.id}/attach") as terminal,
    ):
        streams = [http.events(path, dict) for path in (f"{job_path}/wait", "/apps/apricot/changes")]
        streams.append(http.events("/events", dict, {"app": "apricot"}))
        for stream in streams:
            await anext(stream)
        await terminal.send_bytes(frames.encode(frames.DataFrame(frames.STDIN, b"hello")))
        output = iter_frames(terminal)
        assert await anext(output) == frames.DataFrame(frames.STDOUT, b"HELLO")

        if cause == "store":
            discovery.pause()
        elif cause == "move":
            await admin.request("PUT", "/apps/apricot/team", body={"team": ""})
        else:
            paths = {"sign-out": "/me/token", "token": f"/tokens/{token.id}", "user": "/users/alice"}
            await admin.request("DELETE", paths.get(cause, "/teams/apricot/members/alice"))
        try:
            async with asyncio.timeout(PROMISED_S):
                (last_frame,) = [frame async for frame in output]
                assert isinstance(last_frame, frames.ErrorFrame)
                for stream in streams:
                    with pytest.raises(ServiceError) as caught:
                        _ = [event async for event in stream]
                    assert caught.value.code == code
        finally:
            discovery.resume()


async def test_event_stream_follows_the_callers_current_roles(
    controller: ControllerDaemon, own: dict[str, str], foreign: dict[str, str]
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="viewer", team_id=own["team"]))
    async with connect(controller, key) as http, connect(controller, KEY) as root, asyncio.timeout(20):
        events, app_ids = http.events("/events", Event, {"since": "0"}), set()
        while (event := await anext(events)).kind != "current":
            app_ids.add(event.app_id)
        assert app_ids == {own["app"], own["deleted_app"]}
        for app, team in (("apricot", "blueberry"), ("blueberry", "apricot")):
            await root.request("PUT", f"/apps/{app}/team", body={"team": team})
            await root.request("PUT", f"/apps/{app}/maintenance", body={"is_enabled": True})
        assert await anext(event.app_id async for event in events if event.kind == "maintenance") == foreign["app"]
        await events.aclose()
