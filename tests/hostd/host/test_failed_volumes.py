"""The daemon restarts the jobs of a failed volume as soon as the volume can be repaired."""

from __future__ import annotations

import asyncio
import dataclasses
import os

import pytest

from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import listen_unix
from hostd.runtime.launch import Launcher
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount
from tests.hostd.daemon_support import open_host, pending_spec, start_daemon
from tests.hostd.stand_in import StandInNode


async def test_jobs_of_a_failed_volume_are_restarted_only_if_the_disk_has_space(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.configure(has_discovery="false")
    context, path = await open_host(stand_in), stand_in.directory / "real.sock"
    volumes, records, free_mib = context.storage.volumes, context.records, 63
    context = dataclasses.replace(context, download_slots=asyncio.Semaphore(2))
    monkeypatch.setattr(Launcher, "launch", lambda *_: asyncio.Event().wait())
    daemon = await start_daemon(stand_in, context, monkeypatch)
    async with listen_unix(daemon.create_app(), path), HttpClient(f"unix://{path}") as client:
        for job_id in ("db", "web"):
            await client.request("PUT", f"/jobs/{job_id}", body=pending_spec(job_id, restart="always"))
    for job_id, name in (("absent", "bad"), ("db", "bad"), ("web", "good")):
        volumes.acquire(job_id, [VolumeMount(name=name, path="/data")])
    monkeypatch.setattr(os, "statvfs", lambda _: os.statvfs_result((1, MIB, 100, 99, free_mib, 0, 0, 0, 0, 255)))
    monkeypatch.setattr(volumes, "failed_names", lambda: ("bad",))
    await asyncio.sleep(10)
    condition = context.conditions.get("volume")
    assert condition
    assert condition.message == "Volumes on node a are read-only after an I/O error: bad (used by absent, db)."
    assert not records.get("db").job.ended_at
    free_mib = 64
    await asyncio.sleep(10)
    assert records.get("db").successor_id
    assert not records.get("web").job.ended_at
    for job_id in ("absent", "db"):
        volumes.release(job_id)
    await asyncio.sleep(6)
    assert not context.conditions.has("volume")
