"""Log drains in process. `tests/hostd/test_log_drains.py` uses a real node and rsyslog."""

from __future__ import annotations

import asyncio
import base64
import json
import re
import socket
import threading
from contextlib import closing, suppress
from types import SimpleNamespace
from typing import Any, cast

import msgspec
import pytest
from msgspec.structs import replace

from discovery.kit.informer import Informers
from discovery.wire.errors import Unavailable
from discovery.wire.http.server import application, listen_tcp
from hostd.host.drains.destinations import DrainDialer
from hostd.host.drains.manager import LogDrainManager
from hostd.host.drains.senders import BatchRejected, HttpSender, SyslogSender
from hostd.jobs.records import JobRecords
from hostd.jobs.store import JobStore
from hostd.logs.logs import LogManager
from hostd.runtime.network.isolation import JobIsolation
from hostd.tables import APP_NETWORKS, CLUSTER_LOG_DRAINS, NETWORK_POLICY
from hostd.types.cluster import Node
from hostd.types.jobs import CONFINED_JOB, CONFINEMENT_LABEL
from hostd.types.logs import LogDrain, LogDrainProgress, LogLine
from hostd.types.network import AppNetwork, NetworkPolicy
from tests.hostd.daemon_support import open_host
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
    await stand_in.store.put("/controller/log_drains/apps/shop", msgspec.json.encode([drain]))

    async def write(text: str) -> None:
        for app in ("shop", "bank"):
            logs.write_message(app, text)
        await asyncio.sleep(2)

    await write("before the drain")
    manager = LogDrainManager(context)
    task = start_drains(stand_in, manager)
    await async_wait_until("the drain runs", manager.progress)
    await stand_in.store.put("/controller/log_drains/apps/shop", b"[{")  # The drain must keep running.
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
    start_drains(stand_in, LogDrainManager(context))
    await asyncio.sleep(2)  # Its position must survive a restart with the unreadable record.
    await stand_in.store.put("/controller/log_drains/apps/shop", msgspec.json.encode([drain]))
    await asyncio.sleep(2)
    batches = [json.loads(request.removeprefix("POST /in ")) for request in accepted_requests + receiver.requests]
    lines = [(line["job"], line["message"].removeprefix("hostd: ")) for batch in batches for line in batch]
    assert lines == [("shop", "first"), ("shop", "second"), ("shop", "third")]


class HttpDrainReceiver:
    """Answers each request with `status`, or not at all if that is 0. `dialed` has the requested destinations."""

    def __init__(self, node: StandInNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self.node, self.status, self.body = node, 200, b""
        self.dialed: list[tuple[str, int]] = []
        self.heads: list[list[str]] = []
        self.batches: list[Any] = []
        monkeypatch.setattr(DrainDialer, "connect", self.connect)

    async def connect(self, host: str, port: int) -> socket.socket:
        self.dialed.append((host, port))
        client, server = socket.socketpair()
        self.node.start(self.serve(*await asyncio.open_connection(sock=server)))
        return client

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(asyncio.IncompleteReadError, ConnectionError):
            while head := (await reader.readuntil(b"\r\n\r\n")).decode():
                self.heads.append(head.splitlines())
                self.batches.append(json.loads(await reader.readexactly(int(re.findall(r"Length: (\d+)", head)[0]))))
                if self.status:
                    writer.write(b"HTTP/1.1 %d X\r\ncontent-length: %d\r\n\r\n" % (self.status, len(self.body)))
                    writer.write(self.body)


async def test_http_request_has_the_credentials_and_the_status_decides_on_a_retry(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver = HttpDrainReceiver(stand_in, monkeypatch)
    line = LogLine(
        job_id="job", sequence=7, timestamp=0, stream=2, text="hi", labels={"app_name": "shop", "type": "web"}
    )
    for url, target, host, login in (
        ("u:p%40@logs.test:81/in?k=v", "/in?k=v", "logs.test:81", b"u:p@"),
        ("token@logs.test", "/", "logs.test", b"token:"),
    ):
        drain = LogDrain(id="d", app_id="", url=f"http://{url}", headers={"Content-Type": "text/json"})
        with closing(HttpSender(drain, DrainDialer(stand_in.config, list), "a")) as sender:
            for statuses, error in (((400, 413, 422), BatchRejected), ((300, 401, 429, 500), ConnectionError)):
                for receiver.status in statuses:
                    with pytest.raises(error, match=str(receiver.status)):
                        await sender.send([b"1"])
            receiver.status = 200
            await sender.send([sender.encode(line)])
        assert {text for text in receiver.heads[-1] if text and "Length" not in text} == {
            f"POST {target} HTTP/1.1",
            f"host: {host}",
            "content-type: text/json",
            f"authorization: Basic {base64.b64encode(login).decode()}",
        }
    assert receiver.dialed == [("logs.test", 81), ("logs.test", 80)]
    assert receiver.batches[-1] == [
        {
            "timestamp": "1970-01-01T00:00:00.000000Z",
            "app": "shop",
            "type": "web",
            "job": "job",
            "node": "a",
            "stream": "stderr",
            "sequence": 7,
            "message": "hi",
        }
    ]


async def test_large_response_counts_by_its_status_and_ends_the_connection(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    receiver, drain = HttpDrainReceiver(stand_in, monkeypatch), LogDrain(id="d", app_id="", url="http://logs.test")
    with closing(HttpSender(drain, DrainDialer(stand_in.config, list), "a")) as sender:
        for receiver.body in (b"small", b" " * 100_000, b""):
            await sender.send([b"1"])
    assert (len(receiver.batches), len(receiver.dialed)) == (3, 2)


async def test_cluster_drain_accounts_for_sent_rejected_pending_and_removed_output(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    context = await open_host(stand_in)
    config, receiver, records = stand_in.config, HttpDrainReceiver(stand_in, monkeypatch), context.records
    for job in (make_job("web", labels={"app": "shop"}), make_job("cron", labels={"app": "bank"}), make_job("manual")):
        await records.add(job)
    logs, checkpoint = context.logs, config.state_dir / "log-drains/d.json"
    manager = LogDrainManager(context)

    async def write(job_id: str, data: bytes) -> LogDrainProgress | None:
        logs.open(job_id).append(1, data)
        logs.end(job_id)
        await asyncio.sleep(8)
        return (await manager.progress()).get("d")

    await write("web", b"before the drain\n")
    await stand_in.store.put("/controller/log_drains/apps/corrupt", b"{")
    await stand_in.store.put(
        "/controller/log_drains/cluster", msgspec.json.encode([LogDrain(id="d", app_id="", url="http://x")])
    )
    start_drains(stand_in, manager)
    await asyncio.sleep(1)
    assert await write("manual", b"not an app\n") == LogDrainProgress(has_connected=True)
    sent = LogDrainProgress(has_connected=True, sent_line_count=1001)
    assert (await write("web", b"x\n" * 1001), list(map(len, receiver.batches))) == (sent, [1000, 1])
    assert json.loads(checkpoint.read_text())["sent_line_count"] == 1001
    receiver.status = 400
    assert await write("web", b"bad\n") == replace(
        sent, dropped_bytes=4, error="the receiver responded with status 400"
    )
    receiver.status, sent = 200, replace(sent, sent_line_count=1002, dropped_bytes=4)
    assert await write("web", b"good\n") == sent
    receiver.status = 0
    assert await write("web", b"stuck\n") == replace(sent, pending_bytes=6, error="the receiver is not accepting data")
    await write("cron", b"never sent\n")
    await records.remove(["cron"])
    await asyncio.sleep(20)
    assert await manager.progress() == {
        "d": replace(sent, pending_bytes=6, dropped_bytes=15, error="the receiver did not respond in time")
    }
    assert len(receiver.dialed) == 2
    await stand_in.store.delete("/controller/log_drains/apps/corrupt")
    await stand_in.store.delete("/controller/log_drains/cluster")
    assert (await write("web", b"late\n"), checkpoint.exists(), logs.on_output) == (None, False, None)


async def test_drain_cannot_reach_this_node_or_the_metadata_service(stand_in: StandInNode) -> None:
    dialer = DrainDialer(replace(stand_in.config, host_ip="10.9.0.1", external_ip="198.51.100.1"), list)
    for host, reason in (
        ("10.9.0.1", "a node"),
        ("198.51.100.1", "a node"),
        ("169.254.169.254", "metadata"),
        ("127.0.0.9", "loopback"),
        ("0.0.0.1", "loopback"),
    ):
        with pytest.raises(PermissionError, match=reason):
            await dialer.connect(host, 22)


def start_drains(node: StandInNode, manager: LogDrainManager) -> asyncio.Task[None]:
    return node.supervise(lambda supervisor: manager.start(supervisor, Informers(node.store, supervisor)))


async def test_slow_name_server_delays_no_other_drain(monkeypatch: pytest.MonkeyPatch) -> None:
    may_answer, slow_lookups = threading.Event(), list[str]()

    def resolve(host: str) -> tuple[str, list[str], list[str]]:
        if host == "slow.test":
            slow_lookups.append(host)
            may_answer.wait()
        return host, [], ["127.0.0.1"]

    monkeypatch.setattr(socket, "gethostbyname_ex", resolve)
    other_dialer, *slow_dialers = (
        DrainDialer(cast(Any, SimpleNamespace(subnet="10.0.0.0/24")), tuple) for _ in range(9)
    )
    try:
        for dialer in slow_dialers * 3:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(dialer.connect("slow.test", 80), 0.005)
        with pytest.raises(PermissionError, match="loopback"):
            await asyncio.wait_for(other_dialer.connect("fast.test", 80), 30)
        assert len(slow_lookups) <= len(slow_dialers), "a retry must not start another thread"
    finally:
        may_answer.set()


async def test_cluster_drain_omits_the_log_and_access_log_of_a_fork_until_they_are_allowed(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    config, store, receiver = stand_in.config, stand_in.store, HttpDrainReceiver(stand_in, monkeypatch)
    job_store = await stand_in.enter_closing(JobStore(config.database))
    await job_store.open()
    records, logs, isolation = JobRecords(job_store), LogManager(config.logs_dir), JobIsolation(config)
    await records.add(make_job("web", labels={"app": "fork", CONFINEMENT_LABEL: CONFINED_JOB}))
    await records.add(make_job("router", labels={"app": "1", "app_name": "router"}))
    network = SimpleNamespace(isolation=isolation)
    context = SimpleNamespace(config=config, records=records, logs=logs, cluster=None, network=network)
    manager = LogDrainManager(cast(Any, context))
    stand_in.supervise(lambda tasks: isolation.start(tasks, Informers(store, tasks), lambda: asyncio.sleep(0)))
    await CLUSTER_LOG_DRAINS.put(store, "", [LogDrain(id="d", app_id="", url="http://x")])
    start_drains(stand_in, manager)

    async def sent(job_id: str, *lines: str) -> list[str]:
        await asyncio.sleep(2)
        receiver.batches.clear()
        logs.open(job_id).append(1, "".join(f"{line}\n" for line in lines).encode())
        logs.end(job_id)
        await asyncio.sleep(2)
        assert (await manager.progress())["d"].pending_bytes == 0
        return [line["message"] for batch in receiver.batches for line in batch]

    assert await sent("web", "before the policy") == []
    await APP_NETWORKS.put(store, "fork", AppNetwork(is_internal=True, skips_drains=True))
    await NETWORK_POLICY.put(store, "", NetworkPolicy(is_enabled=True, has_app_records=True))
    assert await sent("web", "withheld") == []
    assert await sent("router", "access fork /a", "access shop /b") == ["access shop /b"]
    assert await sent("router", "access fork /c") == []
    await APP_NETWORKS.put(store, "fork", AppNetwork(is_internal=True))
    assert await sent("web", "allowed") == ["allowed"]
    assert await sent("router", "access fork /d") == ["access fork /d"]
