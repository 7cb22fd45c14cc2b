"""Tests of the names of volume snapshots."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
from starlette.responses import Response

from discovery.wire.errors import Internal, Invalid, ServiceError
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.client import HostClient
from hostd.errors import VolumeInUse
from hostd.host.volumes import VolumeService
from hostd.runtime.storage.manager import StorageStep
from hostd.types.volumes import Volume, VolumeMount
from tests.hostd.daemon_support import open_host, write_cgroup
from tests.hostd.stand_in import StandInNode
from tests.support.waiting import async_wait_until


@pytest.fixture
def service(tmp_path: Path) -> VolumeService:
    storage = StorageStep(tmp_path)
    store = storage.volumes
    store.open()
    (store.ensure("data") / "file").write_text("content")
    return VolumeService(storage)


async def test_snapshot_name_that_startup_would_delete_is_refused(service: VolumeService) -> None:
    with pytest.raises(Invalid, match="reserved"):
        await service.snapshot("data", "tmp-export-mine", may_freeze=False)
    await service.snapshot("data", "tmp-export", may_freeze=False)
    service.store.open()
    assert [snapshot.name for snapshot in service.store.snapshots()] == ["tmp-export"]


async def test_export_removes_its_temporary_snapshot(service: VolumeService) -> None:
    async def send(request: RequestContext) -> object:
        return await service.send(request, "data")

    app = server.application("t", "1", [Endpoint("GET", "/data", send, "", kind="bytes")])
    async with (
        server.listen_tcp(app, "127.0.0.1", 0) as port,
        HttpClient(f"http://127.0.0.1:{port}") as client,
        client.stream("GET", "/data") as chunks,
    ):
        assert b"content" in b"".join([chunk async for chunk in chunks])
        await async_wait_until("the snapshot is removed", lambda: not any(service.store.path.glob(".*")))


async def test_jobs_are_frozen_during_a_snapshot_and_thawed_even_if_it_fails(stand_in: StandInNode) -> None:
    context = await open_host(stand_in)
    service, store = VolumeService(context.storage), context.storage.volumes
    write_cgroup(stand_in, "jobs/web", {"cgroup.freeze": 0, "cgroup.events": "frozen 1"})
    state_file = store.ensure("data") / "frozen"  # The snapshot captures the state of the freezer.
    state_file.hardlink_to(stand_in.directory / "cgroup/jobs/web/cgroup.freeze")
    store.acquire("web", [VolumeMount(name="data", path="/data")])
    assert (await service.snapshot("data", "one", may_freeze=True)).frozen_job_ids == ("web",)
    assert (int((store.path_of("data", "one") / "frozen").read_text()), int(state_file.read_text())) == (1, 0)
    with pytest.raises(ServiceError):
        await service.snapshot("data", "one", may_freeze=True)
    assert int(state_file.read_text()) == 0
    assert service.get("data") == Volume(name="data", path=str(store.path_of("data")), used_by=("web",))
    with pytest.raises(VolumeInUse):
        await service.digest("data")


async def test_bad_copy_leaves_nothing_and_an_existing_volume_is_not_pulled_again(
    service: VolumeService, tmp_path: Path, stand_in: StandInNode
) -> None:
    archive = await asyncio.to_thread(lambda: subprocess.check_output(["tar", "-C", service.store.path, "-c", "data"]))
    source, paths = await stand_in.enter(HostClient(f"unix://{stand_in.config.api_socket}")), sorted(os.walk(tmp_path))
    await service.pull("data", source, "old")
    assert stand_in.api.requests == []
    for content, error in ((archive, Internal), (archive[:1030], Invalid)):
        stand_in.api.responses = {"POST /volumes/old/digest": "other", "POST /volumes/old/content": Response(content)}
        with pytest.raises(error):
            await service.pull("new", source, "old")
        assert sorted(os.walk(tmp_path)) == paths
    assert stand_in.api.requests[-1] == "POST /volumes/old/content?unused=1"
