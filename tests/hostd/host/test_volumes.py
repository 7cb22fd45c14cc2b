"""Tests of the names of volume snapshots."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from discovery.wire.errors import Invalid
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext
from hostd.host.volumes import VolumeService
from hostd.runtime.storage.volumes import VolumeStore
from tests.support.waiting import async_wait_until


@pytest.fixture
def service(tmp_path: Path) -> VolumeService:
    store = VolumeStore(tmp_path)
    store.open()
    (store.ensure("data") / "file").write_text("content")
    return VolumeService(cast(Any, SimpleNamespace(volumes=store)), cast(Any, None))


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
        await async_wait_until("the snapshot is removed", lambda: not service.store.snapshots())
