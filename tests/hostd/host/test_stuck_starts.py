"""A job that stays in `starting` is a problem of its node."""

from __future__ import annotations

import asyncio
import dataclasses

import pytest

from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import listen_unix
from hostd.host.stuck_starts import CHECK_INTERVAL_S, STUCK_AFTER_S
from hostd.runtime.launch import Launcher
from tests.hostd.daemon_support import open_host, pending_spec, start_daemon
from tests.hostd.stand_in import StandInNode
from tests.support.hints import ends_problem, hint_command
from tests.support.virtual_time import real_time


@ends_problem("start-stuck")
async def test_stop_ends_a_start_that_takes_too_long(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> None:
    stand_in.configure(has_discovery="false")
    context = dataclasses.replace(await open_host(stand_in), download_slots=asyncio.Semaphore(1))
    monkeypatch.setattr(Launcher, "launch", lambda *_: asyncio.Event().wait())
    monkeypatch.setattr(context.network, "find_problems", lambda: asyncio.sleep(0, []))  # This node has no network.
    daemon = await start_daemon(stand_in, context, monkeypatch)
    path = stand_in.config.api_socket
    async with listen_unix(daemon.create_app(), path), HttpClient(f"unix://{path}") as client:
        for job_id in ("stuck", "queued"):
            await client.request("PUT", f"/jobs/{job_id}", body=pending_spec(job_id))
        await asyncio.sleep(STUCK_AFTER_S - CHECK_INTERVAL_S)
        assert "start-stuck" not in [item.kind for item in context.conditions.current()]
        await asyncio.sleep(3 * CHECK_INTERVAL_S)
        assert "Job stuck on node a has been starting" in (await stand_in.hostd("doctor")).stdout
        (condition,) = [item for item in context.conditions.current() if item.kind == "start-stuck"]
        with real_time():
            await stand_in.hostd(" ".join(hint_command(condition.hint, "stop")[1:]))
        await asyncio.sleep(2 * CHECK_INTERVAL_S)
        assert condition not in context.conditions.current()
