"""A node warns about the connections to its API and the series in its metrics history."""

from __future__ import annotations

import dataclasses
import socket
from contextlib import ExitStack

import pytest
from msgspec.structs import replace

from discovery import clock
from discovery.wire.http import server
from hostd.host.history.recorder import UsageRecorder
from hostd.host.limit_check import NodeLimitCheck
from hostd.types.stats import UsageSums
from tests.hostd.daemon_support import open_host
from tests.hostd.stand_in import StandInNode


async def test_node_warns_about_its_api_and_its_history(stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server, "CONNECTIONS_MAX", 10)
    with ExitStack() as stack:
        host, port = stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()
        for _ in range(8):
            stack.enter_context(socket.create_connection((host, port)))
        context = await open_host(stand_in)
        context = dataclasses.replace(context, config=replace(context.config, api_listen=f"host:{port}"))
        recorder = UsageRecorder(context)
        stack.callback(recorder._database.close)
        recorder._latest = {str(number): UsageSums() for number in range(800)}
        await recorder._store(clock.now_s())
        await NodeLimitCheck(context, recorder).check()
    assert {condition.message for condition in context.conditions.current()} >= {
        "hostd on node a uses 8 of 10 API connections (80 %).",
        "Node a uses 800 of 1,000 series in the metrics history (80 %).",
    }
