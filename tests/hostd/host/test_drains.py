"""Log drains in process. `tests/hostd/test_log_drains.py` uses a real node and rsyslog."""

from __future__ import annotations

import asyncio
import json
import socket
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest

from discovery.wire.errors import Unavailable
from discovery.wire.http.server import application, listen_tcp
from hostd.host.drains.destinations import DrainDialer
from hostd.host.drains.manager import LogDrainManager
from hostd.host.drains.senders import SyslogSender
from hostd.jobs.records import JobRecords
from hostd.jobs.store import JobStore
from hostd.logs.logs import LogManager
from hostd.types import LOG_DRAINS_PREFIX, LogDrain, LogLine, Node
from tests.hostd.stand_in import StandInNode, make_job
from tests.support.waiting import async_wait_until


async def test_drain_cannot_reach_internal_addresses(stand_in: StandInNode) -> None:
    stand_in.configure(blocked_networks="203.0.113.0/24")
    dialer = DrainDialer(stand_in.config, lambda: [Node(id="b", address="10.9.0.2", endpoint="198.51.100.2:51820")])
    for host, port, reason in (
        ("10.77.0.5", 80, "job address"),
        ("224.0.0.1", 80, "multicast"),
        ("10.9.0.2", 1113, "a node"),
        ("198.51.100.2", 4001, "a node"),
        ("198.51.100.3", 57000, "port range of apps"),
        ("203.0.113.1", 443, "blocked_networks"),
    ):
        with pytest.raises(PermissionError, match=reason):
            await dialer.connect(host, port)


def test_syslog_frame_counts_bytes_and_has_the_severity_of_its_stream() -> None:
    sender = SyslogSender(LogDrain(id="d", app_id="", url="syslog+tls://logs.test"), cast(Any, None), "a")
    line = LogLine(job_id="job", sequence=1, timestamp=1.5, stream=2, text="größe", labels={"app_name": "my shop"})
    assert sender.encode(line) == "59 <11>1 1970-01-01T00:00:01.500000Z a my_shop job - - größe".encode()


async def test_new_lines_of_the_app_are_sent_once_across_an_outage_and_a_restart(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, receiver = stand_in.config, stand_in.api
    port = await stand_in.enter(listen_tcp(application("t", "0", receiver.endpoints()), "127.0.0.1", 0))
    monkeypatch.setattr(
        DrainDialer, "connect", lambda *_: asyncio.to_thread(socket.create_connection, ("127.0.0.1", port))
    )
    job_store = await stand_in.enter_closing(JobStore(config.database))
    await job_store.open()
    records, logs = JobRecords(job_store), LogManager(config.logs_dir)
    for app in ("shop", "bank"):
        await records.add(make_job(app, labels={"app": app}))
    context = cast(Any, SimpleNamespace(config=config, records=records, logs=logs, cluster=None))
    drain = LogDrain(id="d", app_id="shop", url="http://logs.test/in")
    await stand_in.store.put(LOG_DRAINS_PREFIX + "shop", msgspec.json.encode([drain]))

    async def write(text: str) -> None:
        for app in ("shop", "bank"):
            logs.write_message(app, text)
        await asyncio.sleep(2)

    await write("before the drain")
    manager = LogDrainManager(context)
    task = stand_in.start(manager.run())
    await async_wait_until("the drain runs", manager.progress)
    await write("first")
    accepted_requests = receiver.changes()
    receiver.responses["POST /in"] = Unavailable("overloaded")
    await write("second")
    progress = (await manager.progress())["d"]
    assert (progress.error, progress.sent_line_count) == ("the receiver responded with status 503", 1)
    task.cancel()
    await asyncio.wait([task])
    await write("third")
    receiver.responses.clear()
    receiver.requests.clear()
    stand_in.start(LogDrainManager(context).run())
    await asyncio.sleep(2)
    batches = [json.loads(request.removeprefix("POST /in ")) for request in accepted_requests + receiver.requests]
    lines = [(line["job"], line["message"].removeprefix("hostd: ")) for batch in batches for line in batch]
    assert lines == [("shop", "first"), ("shop", "second"), ("shop", "third")]
