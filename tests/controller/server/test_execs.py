"""A command runs only in a job of the app's own code, and gets the buildpack's environment on request."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec.json import encode
from msgspec.structs import replace
from starlette.responses import Response

from controller import tables
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.endpoints.jobs import EXEC_IN_JOB
from controller.model.events import Event
from controller.model.releases import Artifact
from controller.state.fleet.translate import SLUG_RUNNER
from controller.state.store import ControllerStore
from discovery.wire.attach import frames
from discovery.wire.http.server import RESPONSE_SENT, RequestContext, iter_frames, open_websocket, receive_first_message
from hostd.types.jobs import ExecSpec
from tests.controller.conftest import KEY
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.state.fleet.support import report_jobs, web_job
from tests.controller.state.support import APP, RELEASE
from tests.support.memory_store import MemoryDiscovery
from tests.support.records import list_of


class EchoHost(FakeHost):
    async def exec(self, request: RequestContext) -> Response:
        """Print the job's ID and the command."""
        async with open_websocket(request) as websocket:
            spec = await receive_first_message(websocket, ExecSpec)
            await websocket.send_bytes(
                frames.encode(frames.DataFrame(frames.STDOUT, encode([request.path["id"], *spec.args])))
            )
            await websocket.send_bytes(frames.encode(frames.ExitFrame(0)))
        return RESPONSE_SENT


@pytest.fixture
async def host(discovery: MemoryDiscovery) -> AsyncIterator[FakeHost]:
    echo_host = EchoHost("one", discovery.directory, discovery.address)
    async with echo_host.serve(), echo_host.register():
        yield echo_host


async def test_profile_is_loaded_only_in_a_slug_and_arguments_are_not_recorded(
    controller: ControllerDaemon, store: ControllerStore, host: FakeHost
) -> None:
    async def run(job_id: str, **query: str) -> list[object]:
        async with (
            ControllerClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http,
            http.websocket(EXEC_IN_JOB("shop", job_id, query=query)) as websocket,
        ):
            await websocket.send_text(encode(ExecSpec(args=("SECRET",))).decode())
            return [frame async for frame in iter_frames(websocket)]

    def output(*words: str) -> list[object]:
        return [frames.DataFrame(frames.STDOUT, encode(words)), frames.ExitFrame(0)]

    await store.create_app(APP)
    for artifact in (
        Artifact(id="slug", kind="slug", layers=LAYERS),
        Artifact(id="image", kind="image", layers=LAYERS),
    ):
        await store.raw.put(tables.ARTIFACTS.key(artifact.id), encode(artifact))
        release = replace(RELEASE, id=artifact.id, artifact_ids=(artifact.id,))
        await store.raw.put(tables.RELEASES.key(f"{APP.id}/{release.id}"), encode(release))
        await report_jobs(host, web_job(artifact.id, {"release": release.id, "type": ""}))
    assert await run("slug") == output("slug", "SECRET")
    assert await run("slug", profile="1") == output("slug", *SLUG_RUNNER, "--", "SECRET")
    assert await run("image", profile="1") == output("image", "SECRET")
    events = [event for event in await list_of(store.raw, tables.EVENTS.prefix, Event) if event.kind == "exec"]
    assert {(event.app_id, event.object_id) for event in events} == {(APP.id, "slug"), (APP.id, "image")}
    assert "SECRET" not in repr(events)
