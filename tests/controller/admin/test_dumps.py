"""Streaming dumps between database jobs and a backup."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator

import pytest
from starlette.responses import Response

from controller.admin.backup.dumps import FAILOVER_TIMEOUT_S, RootControllerClient
from controller.model.errors import EngineFailed, ResourceNotReady
from controller.model.jobs import AppJob
from controller.model.resources import NewResourceJob
from discovery import clock
from discovery.wire.attach import frames
from discovery.wire.errors import Conflict, ServiceError, Unavailable
from discovery.wire.http import server
from hostd.types.jobs import Job, JobSpec
from tests.controller.admin.stand_ins import StandInCluster
from tests.controller.fake_host import LAYERS, FakeHost


@pytest.fixture
async def resources(stand_ins: StandInCluster) -> RootControllerClient:
    async def start_job(request: server.RequestContext) -> AppJob:
        if request.path["name"] != "db":
            await asyncio.sleep(FAILOVER_TIMEOUT_S / 3)
            raise ResourceNotReady("no primary")
        return AppJob(id="load.db", app_id="", release_id="", type="", host_id="one", state="up", created_at=0)

    await stand_ins.add_service("controller", "down")
    await stand_ins.add_service(
        "controller", "one", [("POST", "/apps/shop/resources/{name}/jobs", start_job, NewResourceJob)]
    )
    return RootControllerClient(stand_ins.clients)


@pytest.mark.parametrize(
    ("ending", "error", "message"),
    [
        ([], Unavailable, "was closed"),
        ([frames.ExitFrame(137)], EngineFailed, "exited with status 137"),
        ([frames.ErrorFrame(Conflict("no layer").to_body())], Conflict, "no layer"),
        (
            [
                frames.DataFrame(frames.STDERR, b"notice\n" * 500 + b"bad "),
                frames.DataFrame(frames.STDERR, b"page\n"),
                frames.ExitFrame(1),
            ],
            EngineFailed,
            "^bad page$",
        ),
    ],
)
async def test_dump_is_incomplete_unless_its_job_succeeds(
    stand_ins: StandInCluster,
    resources: RootControllerClient,
    ending: list[frames.Frame],
    error: type[ServiceError],
    message: str,
) -> None:
    class FailingDumpHost(FakeHost):
        async def attach(self, request: server.RequestContext) -> Response:
            async with server.open_websocket(request) as websocket:
                for frame in (frames.DataFrame(frames.STDOUT, b"rows"), *ending):
                    await websocket.send_bytes(frames.encode(frame))
            return server.RESPONSE_SENT

    async with FailingDumpHost(
        "one", stand_ins.run_dir, f"unix://{stand_ins.run_dir}/discovery/discovery.sock"
    ).serve():
        chunks = resources.dump("shop", "db")
        assert await anext(chunks) == b"rows"
        with pytest.raises(error, match=message):
            await anext(chunks)


async def test_load_splits_large_chunks_and_stops_its_job_if_the_archive_is_unreadable(
    stand_ins: StandInCluster, resources: RootControllerClient
) -> None:
    def unreadable() -> Iterator[bytes]:
        yield b"start"
        raise EOFError("truncated")

    host, chunks = await stand_ins.add_host("one"), [os.urandom(frames.FRAME_MAX_BYTES + 1), b"", b"end"]
    await resources.load("shop", "db", iter(chunks))
    assert stand_ins.databases["db"] == b"".join(chunks)
    spec = JobSpec(id="load.db", layers=LAYERS, args=("serve",))
    host.jobs[spec.id] = Job(spec=spec, host_id="one", status="running", host_ip="", created_at=0)
    with pytest.raises(EOFError, match="truncated"):
        await asyncio.wait_for(resources.load("shop", "db", unreadable()), 20)
    assert host.jobs[spec.id].status != "running"


async def test_dump_waits_only_as_long_as_a_failover_takes(resources: RootControllerClient) -> None:
    started_s = clock.monotonic_s()
    with pytest.raises(ResourceNotReady):
        await asyncio.wait_for(anext(resources.dump("shop", "down")), 2 * FAILOVER_TIMEOUT_S)
    assert clock.monotonic_s() - started_s > FAILOVER_TIMEOUT_S


async def test_backup_request_without_a_controller_is_only_a_warning(
    stand_ins: StandInCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    for _ in ("not bootstrapped", "down"):
        await asyncio.wait_for(RootControllerClient(stand_ins.clients).request_backup("db"), 60)
        assert capsys.readouterr().out.endswith("next scheduled backup: no controller is running\n")
        await stand_ins.add_service("controller", "down")
