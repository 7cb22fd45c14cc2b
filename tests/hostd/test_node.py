"""Tests of one real node: the job lifecycle, services, logs, attach, recovery after crashes, and cleanup."""

from __future__ import annotations

import asyncio
import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest

from discovery import clock
from discovery.keyring import Keyring
from discovery.wire.attach import frames as attach_frames
from discovery.wire.errors import Conflict, Invalid, NotFound, ServiceError
from discovery.wire.http import server
from discovery.wire.http.client import HttpClient
from discovery.wire.version import VERSION
from hostd import config
from hostd.client import HostClient
from hostd.errors import JobExists, JobNotRunning
from hostd.jobs.drain import count_connections
from hostd.jobs.store import JobRecord
from hostd.node import identity
from hostd.node.cluster import roster
from hostd.types.health import HealthCheck
from hostd.types.images import LayerRef
from hostd.types.jobs import Job
from hostd.types.logs import LogLine, LogSearch
from hostd.types.network import Port
from hostd.types.stats import Stats
from hostd.types.volumes import VolumeMount
from tests.hostd.runtime.isolation import HAS_EXIT_INFO
from tests.hostd.support import module_node as module_node
from tests.hostd.support import node as node
from tests.hostd.support import registered_ports
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab.node import LabNode, kernel_state, sh
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root


@pytest.fixture
async def client(node: LabNode) -> AsyncIterator[HostClient]:
    async with HostClient(f"unix://{node.run_dir}/api/hostd.sock") as client:
        yield client


def is_alive(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


# job lifecycle


def test_run_forwards_output_and_exit_status(node: LabNode) -> None:
    result = node.hostd("run", "--", "/bin/sh", "-c", "echo out; echo err >&2; exit 42")
    assert (result.returncode, result.stdout, result.stderr) == (42, "out\n", "err\n")


def test_ended_job_keeps_its_log_and_status(node: LabNode) -> None:
    node.start(node.spec("short", "/bin/sh", "-c", "echo one; echo two >&2; exit 3"))
    job = node.wait_ended("short")
    assert (job.status, job.exit_status) == ("crashed", 3)
    assert job.ended_at >= job.started_at >= job.created_at > 0
    assert set(node.log("short")) == {"one", "two", "hostd: ended with exit status 3"}


def test_submitting_the_same_spec_is_idempotent(node: LabNode) -> None:
    spec = node.spec("same", "/bin/true")
    first = node.start(spec)
    node.wait_ended("same")
    assert node.start(spec).created_at == first.created_at
    with pytest.raises(JobExists):
        node.start(node.spec("same", "/bin/false"))


def test_missing_program_fails_the_job_and_is_named_in_the_error(node: LabNode) -> None:
    node.start(node.spec("absent", "nosuchprogram"))
    job = node.wait_ended("absent")
    assert job.status == "failed"
    assert job.error is not None
    assert "nosuchprogram" in job.error.message
    assert any("could not be started" in line for line in node.log("absent"))


def test_invalid_spec_is_rejected_and_not_recorded(node: LabNode) -> None:
    with pytest.raises(Invalid):
        node.start(node.spec("bad", "/bin/true", user="../root"))
    with pytest.raises(NotFound):
        node.job("bad")


def test_port_conflict_fails_the_second_job(node: LabNode) -> None:
    node.start(node.spec("first", "/bin/sleep", "60", ports=(Port(number=55999),)))
    wait_until("the first job is running", lambda: node.job("first").status == "running")
    node.start(node.spec("second", "/bin/sleep", "60", ports=(Port(number=55999),)))
    job = node.wait_ended("second")
    assert (job.status, job.error and job.error.code) == ("failed", "port_taken")


def test_stalled_layer_downloads_can_be_stopped_and_do_not_block_other_jobs(node: LabNode) -> None:
    listener = subprocess.Popen(
        node.netns_command(
            sys.executable, "-c", "import socket, time; s = socket.create_server(('', 8099)); time.sleep(600)"
        )
    )
    try:
        layer = LayerRef(digest="sha256:" + "1" * 64, size_bytes=1000, url=f"http://{node.host_ip}:8099/never")
        ids = [f"stalled-{number}" for number in range(4)]  # the default of concurrent_job_starts_max
        for id in ids:
            node.start(msgspec.structs.replace(node.spec(id, "/bin/true"), layers=(layer,)))
        wait_until("the jobs are starting", lambda: all(node.job(id).status == "starting" for id in ids))
        node.start(node.spec("not-stalled", "/bin/true"))
        assert node.wait_ended("not-stalled").status == "done"
        for id in ids:
            node.client().request("POST", f"/jobs/{id}/stop")
        assert {node.wait_ended(id).status for id in ids} == {"done"}
    finally:
        listener.kill()
        listener.wait()


def test_missing_layer_fails_the_job(node: LabNode) -> None:
    layer = LayerRef(digest="sha256:" + "2" * 64, size_bytes=1000)
    node.start(msgspec.structs.replace(node.spec("missing-layer", "/bin/true"), layers=(layer,)))
    job = node.wait_ended("missing-layer")
    assert (job.status, job.error and job.error.code) == ("failed", "image_not_found")


def test_memory_limit_kills_the_job_and_logs_the_reason(node: LabNode) -> None:
    node.start(node.spec("memory-hog", "/bin/sh", "-c", "x=a; while :; do x=$x$x; done"))
    job = node.wait_ended("memory-hog")
    assert job.status == "crashed"
    assert any("memory limit of 256 MiB" in line for line in node.log("memory-hog"))


def test_killed_job_is_detected(node: LabNode) -> None:
    node.start(node.spec("victim", "/bin/sleep", "600"))
    job = wait_until("the job is running", lambda: running_job(node, "victim"))
    os.kill(job.pid, signal.SIGKILL)
    assert node.wait_ended("victim").exit_status == 137


def running_job(node: LabNode, job_id: str) -> Job | None:
    job = node.job(job_id)
    return job if job.status == "running" else None


def test_stop_sends_sigterm_and_kills_after_the_grace_period(node: LabNode) -> None:
    graceful_script = "trap 'echo bye; exit 0' TERM; echo ready; while :; do sleep 0.1; done"
    node.start(node.spec("graceful", "/bin/sh", "-c", graceful_script))
    ignoring_script = "trap '' TERM; echo ready; while :; do sleep 0.1; done"
    node.start(node.spec("ignores-term", "/bin/sh", "-c", ignoring_script, stop_grace_s=0.5))
    wait_until(
        "both jobs are ready", lambda: node.log("graceful") == ["ready"] and node.log("ignores-term") == ["ready"]
    )
    assert (node.stop("graceful").status, node.log("graceful")[-1]) == ("done", "bye")
    job = node.stop("ignores-term")
    assert (job.status, job.exit_status) == ("done", 137)


def test_signals_reach_the_program(node: LabNode) -> None:
    node.start(
        node.spec("listener", "/bin/sh", "-c", "trap 'echo got it' HUP; echo ready; while :; do sleep 0.1; done")
    )
    wait_until("the job is ready", lambda: node.log("listener") == ["ready"])
    assert node.hostd("signal", "listener", "-HUP").returncode == 0
    wait_until("the job has handled the signal", lambda: node.log("listener") == ["ready", "got it"])
    node.stop("listener")
    with pytest.raises(JobNotRunning):
        node.client().request("POST", "/jobs/listener/signal", body={"number": 1})


def test_delete_requires_an_ended_job_and_removes_its_log(node: LabNode) -> None:
    node.start(node.spec("to-delete", "/bin/sleep", "600"))
    with pytest.raises(Conflict):
        node.client().request("DELETE", "/jobs/to-delete")
    node.stop("to-delete")
    node.client().request("DELETE", "/jobs/to-delete")
    with pytest.raises(NotFound):
        node.job("to-delete")
    assert not (node.state_dir / "logs" / "to-delete").exists()


def test_volumes_outlive_jobs_and_cannot_be_removed_in_use(node: LabNode) -> None:
    mount = (VolumeMount(name="data", path="/data"),)
    node.start(node.spec("writer", "/bin/sh", "-c", "echo saved > /data/file; sleep 600", volumes=mount))
    wait_until("the job is running", lambda: running_job(node, "writer"))
    with pytest.raises(Conflict):
        node.client().request("DELETE", "/volumes/data")
    node.stop("writer")
    node.start(node.spec("reader", "/bin/cat", "/data/file", volumes=mount))
    node.wait_ended("reader")
    assert node.log("reader") == ["saved"]
    node.client().request("DELETE", "/volumes/data")
    assert not (node.state_dir / "volumes" / "data").exists()


def test_status_describes_the_node_and_its_daemons(node: LabNode) -> None:
    settings = config.load({"state_dir": str(node.state_dir)}, file=node.directory / "none")
    node.start(node.spec("counted", "/bin/sleep", "600"))
    wait_until("the cluster has an ID", lambda: roster.read(settings).cluster.id)
    status, cluster = node.status(), roster.read(settings).cluster
    assert (status.host_id, status.uuid, status.version) == ("testhost", identity.node_uuid(settings), VERSION)
    assert (status.cluster_id, status.generation, status.running_job_count) == (cluster.id, cluster.generation, 1)
    assert (status.host_ip, status.subnet, status.gateway) == (node.host_ip, node.subnet, "100.102.0.1")
    assert (status.bridge, status.run_dir) == ("hstest0", str(node.run_dir))
    assert status.discovery == f"unix://{node.run_dir}/discovery/discovery.sock"
    assert status.features["store URL for jobs"] == "https://100.102.0.1:1111"
    for name in ("spawner", "discovery"):
        assert name in Path("/proc", status.features[name].removeprefix("pid "), "cmdline").read_text()
    wait_until(
        "the pool is refilled", lambda: node.client().request("GET", "/stats", into=Stats).node.netns_pool_size >= 4
    )


# services


def test_web_job_is_registered_reachable_and_deregistered(node: LabNode) -> None:
    node.start(node.web("web-1"))
    job = node.wait_up("web-1")
    assert job.ports[0] >= 55000
    assert registered_ports(node, "web") == {"web-1": job.ports[0]}
    assert node.curl(f"http://{node.host_ip}:{job.ports[0]}/").strip() == "web-1"
    node.stop("web-1")
    assert registered_ports(node, "web") == {}


def test_unresponsive_port_is_deregistered_until_it_recovers(node: LabNode) -> None:
    check = HealthCheck(interval_s=0.2, timeout_s=0.5)
    node.start(msgspec.structs.replace(node.web("flaky"), ports=(Port(service="flaky", check=check),)))
    job = node.wait_up("flaky")
    pids = [int(pid) for pid in Path(f"/proc/{job.pid}/task/{job.pid}/children").read_text().split()]
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    wait_until("the job is down", lambda: not node.job("flaky").is_up and registered_ports(node, "flaky") == {})
    for pid in pids:
        os.kill(pid, signal.SIGCONT)
    node.wait_up("flaky")
    assert registered_ports(node, "flaky") == {"flaky": job.ports[0]}
    assert any("is down" in line for line in node.log("flaky"))


def test_jobs_find_services_by_name(node: LabNode) -> None:
    node.start(node.web("named", service="hello"))
    port = node.wait_up("named").ports[0]
    script = f"import urllib.request as u; print(u.urlopen('http://hello.discoverd:{port}/').read().decode().strip())"
    node.start(node.spec("resolver", "/usr/bin/python3", "-c", script, image="system"))
    assert node.wait_ended("resolver").exit_status == 0, node.log("resolver")
    assert node.log("resolver") == ["named"]


def test_stop_waits_for_requests_in_flight(node: LabNode) -> None:
    script = (
        "import http.server, os, time\n"
        "class SlowHandler(http.server.BaseHTTPRequestHandler):\n"
        "    def do_GET(self):\n"
        "        time.sleep(1.5); self.send_response(200); self.end_headers(); self.wfile.write(b'whole')\n"
        "http.server.ThreadingHTTPServer(('', int(os.environ['PORT'])), SlowHandler).serve_forever()\n"
    )
    node.start(node.spec("slow", "/usr/bin/python3", "-c", script, image="system", ports=(Port(service="slow"),)))
    port = node.wait_up("slow").ports[0]
    request = subprocess.Popen(
        node.netns_command("curl", "-sS", f"http://{node.host_ip}:{port}/"), stdout=subprocess.PIPE, text=True
    )
    wait_until("the request is in flight", lambda: _has_connection(node.job("slow").pid, port))
    node.stop("slow")
    assert request.communicate(timeout=10 * TIMEOUT_MULTIPLIER)[0] == "whole"


def _has_connection(pid: int, port: int) -> bool:
    return count_connections(pid, [port]) > 0


# attach


async def attach_and_read(
    client: HostClient, job_id: str, *frames: attach_frames.Frame, replay_log: bool = False
) -> tuple[bytes, attach_frames.Frame]:
    """Send `frames`, then read until the connection closes. Return the job's output and the last frame."""
    output, last_frame = b"", None
    async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER), client.attach(job_id, replay_log=replay_log) as websocket:
        for frame in frames:
            await websocket.send_bytes(attach_frames.encode(frame))
        async for frame in server.iter_frames(websocket):
            if isinstance(frame, attach_frames.DataFrame):
                output += frame.payload
            last_frame = frame
    assert last_frame is not None
    return output, last_frame


async def test_attach_forwards_stdin_and_eof(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("sorter", "/usr/bin/sort", has_stdin=True))
    input_frames = (
        attach_frames.DataFrame(attach_frames.STDIN, b"b\na\n"),
        attach_frames.DataFrame(attach_frames.STDIN, b""),
    )
    assert await attach_and_read(client, "sorter", *input_frames) == (b"a\nb\n", attach_frames.ExitFrame(0))


async def test_input_after_the_job_exits_does_not_affect_output_or_exit_status(
    node: LabNode, client: HostClient
) -> None:
    await client.start(node.spec("ignores-stdin", "/bin/sh", "-c", "head -c 3000000 /dev/zero; exit 7", has_stdin=True))
    async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER), client.attach("ignores-stdin") as websocket:
        await client.wait("ignores-stdin")  # Most of the output is still queued in hostd.
        for _ in range(100):
            await websocket.send_bytes(attach_frames.encode(attach_frames.DataFrame(attach_frames.STDIN, b"late")))
            await asyncio.sleep(0.005)
        *output_frames, last_frame = [frame async for frame in server.iter_frames(websocket)]
    assert last_frame == attach_frames.ExitFrame(7)
    assert sum(len(frame.payload) for frame in output_frames if isinstance(frame, attach_frames.DataFrame)) == 3000000


async def test_terminal_has_the_requested_size_and_can_be_resized(node: LabNode, client: HostClient) -> None:
    script = "trap 'stty size; exit 7' WINCH; stty size; while :; do sleep 0.1; done"
    await client.start(node.spec("term", "/bin/sh", "-c", script, has_tty=True, has_stdin=True, rows=30, columns=99))
    output = b""
    async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER), client.attach("term") as websocket:
        async for frame in server.iter_frames(websocket):
            if isinstance(frame, attach_frames.DataFrame):
                output += frame.payload
                if output == b"30 99\r\n":
                    await websocket.send_bytes(attach_frames.encode(attach_frames.ResizeFrame(40, 120)))
    assert (output, frame) == (b"30 99\r\n40 120\r\n", attach_frames.ExitFrame(7))


async def test_control_c_interrupts_a_program_with_a_terminal(node: LabNode, client: HostClient) -> None:
    script = "echo ready; exec sleep 600"
    await client.start(node.spec("shell", "/bin/sh", "-c", script, has_tty=True, has_stdin=True))
    output = b""
    async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER), client.attach("shell") as websocket:
        async for frame in server.iter_frames(websocket):
            if isinstance(frame, attach_frames.DataFrame):
                output += frame.payload
                if output == b"ready\r\n":
                    await websocket.send_bytes(
                        attach_frames.encode(attach_frames.DataFrame(attach_frames.STDIN, b"\x03"))
                    )
    assert (output, frame) == (b"ready\r\n^C", attach_frames.ExitFrame(130))


async def test_late_client_gets_the_log_first_and_every_byte_once(node: LabNode, client: HostClient) -> None:
    script = "i=0; while [ $i -lt 2000 ]; do echo line $i; i=$((i+1)); done; sleep 0.3; echo end"
    await client.start(node.spec("printer", "/bin/sh", "-c", script))
    output, last_frame = await attach_and_read(client, "printer", replay_log=True)
    assert output.decode().splitlines() == [*(f"line {n}" for n in range(2000)), "end"]
    assert last_frame == attach_frames.ExitFrame(0)
    # The output is the same after the job has ended.
    assert await attach_and_read(client, "printer", replay_log=True) == (output, last_frame)


async def test_job_starts_without_a_client_after_the_attach_timeout(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("unattached", "/bin/echo", "alone", has_tty=True, attach_timeout_s=0.3))
    assert (await client.wait("unattached", timeout_s=20 * TIMEOUT_MULTIPLIER)).exit_status == 0
    assert node.log("unattached") == ["alone"]


async def test_job_that_waits_for_a_client_can_be_stopped(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("unstarted", "/bin/echo", "never", has_stdin=True))
    wait_until("the job is waiting for a client", lambda: node.job("unstarted").pid)
    job = await client.stop("unstarted", wait=True)
    assert job.status == "done"
    assert node.log("unstarted") == []


async def test_attached_client_receives_the_launch_error(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("never", "nosuchprogram", has_tty=True))
    _, last_frame = await attach_and_read(client, "never")
    assert isinstance(last_frame, attach_frames.ErrorFrame)
    assert "nosuchprogram" in last_frame.body.message


async def test_attach_to_an_unknown_job_fails(client: HostClient) -> None:
    with pytest.raises(ServiceError):
        await attach_and_read(client, "nosuch")


async def test_job_with_logging_disabled_writes_no_log(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("quiet", "/bin/cat", has_stdin=True, has_log=False))
    input_frames = (
        attach_frames.DataFrame(attach_frames.STDIN, b"secret\n"),
        attach_frames.DataFrame(attach_frames.STDIN, b""),
    )
    assert await attach_and_read(client, "quiet", *input_frames) == (b"secret\n", attach_frames.ExitFrame(0))
    assert not (node.state_dir / "logs" / "quiet").exists()


async def test_attached_client_can_signal_and_gets_old_output_only_on_request(
    node: LabNode, client: HostClient
) -> None:
    await client.start(node.spec("signaled", "/bin/sh", "-c", "echo old; exec sleep 600"))
    wait_until("the job has printed", lambda: node.log("signaled"))
    for frame in (attach_frames.ExitFrame(0), attach_frames.DataFrame(attach_frames.STDOUT, b"forged")):
        _, last_frame = await attach_and_read(client, "signaled", frame)
        assert isinstance(last_frame, attach_frames.ErrorFrame)
        assert last_frame.body.code == "invalid"
    exit_frame = attach_frames.ExitFrame(143)
    assert await attach_and_read(client, "signaled", attach_frames.SignalFrame(15)) == (b"", exit_frame)
    assert await attach_and_read(client, "signaled") == (b"", exit_frame)
    assert await attach_and_read(client, "signaled", replay_log=True) == (b"old\n", exit_frame)


# events and merged logs


async def test_event_stream_reports_the_whole_lifecycle(node: LabNode, client: HostClient) -> None:
    kinds: list[str] = []
    async with asyncio.timeout(30 * TIMEOUT_MULTIPLIER):
        async for event in client.events({"app": "life"}):
            kinds.append(event.kind)
            if event.kind == "current":
                await client.start(node.web("life", service="life", labels={"app": "life"}))
            if event.kind == "up":
                await client.stop("life")
            if event.kind == "ended":
                break
    assert kinds == ["current", "created", "started", "up", "stopping", "ended"]


async def test_merged_log_includes_jobs_that_start_later(node: LabNode, client: HostClient) -> None:
    labels = {"app": "merged"}
    await client.start(node.spec("merged-1", "/bin/sh", "-c", "echo first; sleep 600", labels=labels))
    await client.start(node.spec("unlabeled", "/bin/echo", "other"))
    lines: list[tuple[str, str]] = []
    async with asyncio.timeout(20 * TIMEOUT_MULTIPLIER):
        async for line in client.logs(labels, follow=True):
            lines.append((line.job_id, line.text))
            if len(lines) == 1:
                await client.start(node.spec("merged-2", "/bin/echo", "second", labels=labels))
            if len(lines) == 2:
                break
    assert lines == [("merged-1", "first"), ("merged-2", "second")]
    assert [line.text async for line in client.logs(labels, lines=1)] == ["second"]
    assert [line.text async for line in client.log("merged-1", lines=5)] == ["first"]


async def test_log_queries_select_jobs_and_lines(node: LabNode, client: HostClient) -> None:
    labels = {"group": "queried"}
    node.start(node.spec("queried", "/bin/sh", "-c", "echo a1; echo a2; echo b1; echo c1 >&2", labels=labels))
    node.start(node.spec("not-queried", "/bin/echo", "a1"))
    for job_id in ("queried", "not-queried"):
        await client.wait(job_id)
    assert [line.text async for line in client.logs(labels, prefix="a")] == ["a1", "a2"]
    assert [line.text async for line in client.logs(labels, prefix="a", lines=1)] == ["a2"]
    (first,) = [line async for line in client.search_logs(labels, LogSearch(text="A1"))]
    async with HttpClient(client.address) as http:
        assert [line.text async for line in http.events("/log?label=group=queried&stream=2", LogLine)] == ["c1"]
        for query, stdout in (
            (f"since={first.sequence}", ["a2", "b1"]),
            (f"since_ms={int(first.timestamp - 1) * 1000}", ["a1", "a2", "b1"]),
            (f"since_ms={int(first.timestamp + 3600) * 1000}", []),
        ):
            lines = http.events(f"/jobs/queried/log?{query}", LogLine)
            assert [line.text async for line in lines if line.stream == 1] == stdout, query


# the host


async def test_host_reports_its_active_jobs_time_nodes_and_usage(node: LabNode, client: HostClient) -> None:
    await client.start(node.spec("finished", "/bin/true"))
    await client.start(node.spec("active", "/bin/sleep", "600"))
    await client.wait("finished")
    assert [job.spec.id for job in await client.fence(timeout_s=30)] == ["active"]
    assert clock.now_s() <= await client.time_s(timeout_s=30) <= clock.now_s()
    host_id = (await client.status()).host_id
    assert (await client.report(timeout_s=30)).host_id == host_id
    assert list((await client.cluster_report(timeout_s=30)).reports) == [host_id]
    assert [member.id for member in await client.nodes()] == [host_id]
    await client.usage()
    points = await client.usage_history("nosuch", step_s=10, count=3, now_s=clock.now_s())
    # A point is None only if the node took no sample in its interval, which depends on the node's age.
    assert [(point.cpu_us, point.memory_byte_s) if point else (0, 0) for point in points] == [(0, 0)] * 3


# API errors


@pytest.mark.parametrize(
    ("method", "path", "body", "code"),
    [
        ("GET", "/jobs/nosuch", None, "job_not_found"),
        ("GET", "/jobs/nosuch/log", None, "job_not_found"),
        ("POST", "/jobs/nosuch/stop", None, "job_not_found"),
        ("DELETE", "/jobs/nosuch", None, "job_not_found"),
        ("POST", "/jobs/nosuch/signal", {"number": 0}, "invalid"),
        ("PUT", "/jobs/a", {"id": "a"}, "invalid"),
        ("PUT", "/jobs/a", {"id": "a", "layers": [], "args": ["x"], "nosuchfield": 1}, "invalid"),
        ("PUT", "/jobs/a", {"id": "b", "layers": [], "args": ["x"]}, "invalid"),
        ("PUT", "/jobs/a", {"id": "a", "layers": [], "args": ["x"]}, "invalid_spec"),
        ("GET", "/jobs?label=nonsense", None, "invalid"),
        ("GET", "/log?lines=-1", None, "invalid"),
        ("GET", "/log?stream=7", None, "invalid"),
        ("GET", "/images/nosuch", None, "image_not_found"),
        ("GET", "/images/..%2F..%2Fetc", None, "image_not_found"),
        ("DELETE", "/volumes/..", None, "invalid_spec"),
        ("DELETE", "/volumes/nosuch", None, "not_found"),
        ("GET", "/images/nosuch/user", None, "image_not_found"),
        ("POST", "/jobs/nosuch/signal", {"number": 64}, "job_not_found"),
        ("POST", "/jobs/nosuch/signal", {"number": 65}, "invalid"),
        ("GET", "/jobs/nosuch/log/raw", None, "job_not_found"),
        ("GET", "/jobs?label==value", None, "invalid"),
        ("GET", "/nosuch", None, "not_found"),
    ],
)
def test_error_responses_have_the_expected_code(node: LabNode, method: str, path: str, body: object, code: str) -> None:
    with pytest.raises(ServiceError) as caught:
        node.client().request(method, path, body=body)
    assert caught.value.code == code


def test_api_serves_its_openapi_document(node: LabNode) -> None:
    document = msgspec.json.decode(node.client().request("GET", "/openapi.json"))
    assert {"/jobs/{id}", "/jobs/{id}/attach", "/log", "/events", "/status"} <= document["paths"].keys()


# recovery after crashes


def test_jobs_and_their_output_survive_a_killed_hostd(node: LabNode) -> None:
    node.start(node.web("survivor", service="survivor"))
    job = node.wait_up("survivor")
    counter_script = "i=0; while [ $i -lt 40 ]; do echo count $i; i=$((i+1)); sleep 0.1; done; exit 5"
    node.start(node.spec("counter", "/bin/sh", "-c", counter_script))
    node.start(node.spec("brief", "/bin/sh", "-c", "sleep 1; echo offline; exit 6"))
    wait_until("both jobs are running", lambda: running_job(node, "counter") and running_job(node, "brief"))
    old_status = node.status()
    node.kill_daemon()
    wait_until("the job has ended while hostd is down", lambda: not is_alive(recorded_pid(node, "brief")), timeout_s=10)
    assert node.curl(f"http://{node.host_ip}:{job.ports[0]}/").strip() == "survivor"
    node.up()
    assert node.job("survivor").pid == job.pid
    assert node.job("survivor").is_up
    assert registered_ports(node, "survivor") == {"survivor": job.ports[0]}
    assert node.wait_ended("brief").exit_status == 6
    assert node.log("brief") == ["offline", "hostd: ended with exit status 6"]
    assert node.wait_ended("counter").exit_status == 5
    assert node.log("counter")[:40] == [f"count {n}" for n in range(40)]
    assert node.status().features["discovery"] == old_status.features["discovery"]


def recorded_pid(node: LabNode, job_id: str) -> int:
    """Read a job's PID from the database, which works while hostd is down. Return an unused PID if it has exited."""
    database = sqlite3.connect(node.state_dir / "hostd.db")
    try:
        (blob,) = database.execute("SELECT record FROM jobs WHERE id = ?", (job_id,)).fetchone()
    finally:
        database.close()
    path = node.state_dir / "hostd.db"
    blob = Keyring.beside(path).decrypt(blob, f"job {job_id}".encode(), path)
    pid = msgspec.msgpack.decode(blob, type=JobRecord).job.pid
    stat = Path(f"/proc/{pid}/stat")
    return pid if stat.exists() and stat.read_text().rpartition(")")[2].split()[0] != "Z" else 2**22 + 1


@pytest.mark.parametrize("delay_s", [0.0, 0.03, 0.08, 0.2, 0.5])
def test_hostd_can_be_killed_at_any_moment_of_a_launch(node: LabNode, delay_s: float) -> None:
    specs = [node.spec(f"chaos-{int(delay_s * 100)}-{n}", "/bin/sh", "-c", f"echo {n}; exit {n}") for n in range(8)]
    for spec in specs:
        node.start(spec)
    time.sleep(delay_s)  # the delay is the parameter under test
    node.kill_daemon()
    node.up()
    for n, spec in enumerate(specs):
        job = node.wait_ended(spec.id)
        if job.error is None:
            assert (job.exit_status, node.log(spec.id)[0]) == (n, str(n))
        else:
            assert job.error.code == "job_lost"


def test_new_daemon_adopts_the_jobs_of_a_stopped_one(node: LabNode) -> None:
    node.start(node.spec("adopted", "/bin/sleep", "600"))
    pid = wait_until("the job is running", lambda: running_job(node, "adopted")).pid
    daemon_pid = node.pid
    os.kill(daemon_pid, signal.SIGTERM)
    wait_until("hostd has exited", lambda: not (node.run_dir / "hostd.pid").exists())
    assert is_alive(pid)
    node.up()
    assert node.job("adopted").pid == pid
    assert node.stop("adopted").status == "done"


def test_job_still_waits_for_its_client_after_a_daemon_restart(node: LabNode) -> None:
    node.start(node.spec("waiting", "/bin/cat", has_stdin=True))
    wait_until("the job is waiting for a client", lambda: node.job("waiting").pid)
    node.kill_daemon()
    node.up()
    wait_until("the job is waiting again", lambda: node.job("waiting").status == "starting")
    result = node.hostd("attach", "waiting", stdin="hello\n")
    assert (result.returncode, result.stdout) == (0, "hello\n")


def test_job_with_restart_always_is_restarted_until_stopped(node: LabNode) -> None:
    node.start(node.spec("restarter", "/bin/sh", "-c", "exit 1", restart="always"))
    successors = wait_until(
        "the job has restarted twice", lambda: [j for j in node.jobs() if j.spec.id.startswith("restarter")][2:]
    )
    assert all(job.spec.id.startswith("restarter-") for job in successors)
    stopped_ids: set[str] = set()
    # Another successor can start between the listing and the stop.
    while new_ids := {job.spec.id for job in node.jobs() if job.spec.id.startswith("restarter")} - stopped_ids:
        assert len(stopped_ids) < 10, "stopped jobs are still restarted"
        for job_id in new_ids:
            node.stop(job_id)
        stopped_ids |= new_ids
    wait_until(
        "no successor is active", lambda: not [j for j in node.jobs(active="") if j.spec.id.startswith("restarter")]
    )


def test_killed_discovery_restarts_with_its_registrations(node: LabNode) -> None:
    node.start(node.web("steady", service="steady"))
    port = node.wait_up("steady").ports[0]
    old_discovery = node.status().features["discovery"]
    os.kill(int(old_discovery.removeprefix("pid ")), signal.SIGKILL)
    wait_until(
        "discovery has restarted", lambda: node.status().features["discovery"] not in (old_discovery, "not running")
    )
    wait_until("the job is registered", lambda: registered_ports(node, "steady") == {"steady": port})


def test_jobs_outlive_a_killed_spawner(node: LabNode) -> None:
    old_spawner = node.status().features["spawner"]
    discovery = node.status().features["discovery"]
    script = "for i in 1 2 3; do read line; echo got $line; echo err $i >&2; done; exit 9"
    interactive_job = node.start(
        node.spec("interactive", "/bin/sh", "-c", script, has_stdin=True, attach_timeout_s=0.1)
    )
    web = node.start(node.web("web-survivor", service="web-survivor"))
    web = node.wait_up("web-survivor")
    interactive_job = wait_until("the job is running", lambda: running_job(node, "interactive"))
    os.kill(int(old_spawner.removeprefix("pid ")), signal.SIGKILL)
    wait_until("the spawner has restarted", lambda: node.status().features["spawner"] != old_spawner)
    new_job = node.start(node.spec("fresh", "/bin/sh", "-c", "echo hi"))
    assert node.wait_ended("fresh").exit_status == 0
    assert new_job.spec.id == "fresh"
    for job, name in ((interactive_job, "interactive"), (web, "web-survivor")):
        current_job = node.job(name)
        assert (current_job.pid, current_job.status, current_job.is_up) == (job.pid, "running", True)
    assert node.status().features["discovery"] == discovery
    assert "web-survivor" in node.curl(f"http://{web.host_ip}:{web.ports[0]}/")
    result = node.hostd("attach", "interactive", stdin="a\nb\nc\n")
    ended_job = node.wait_ended("interactive")
    if HAS_EXIT_INFO or ended_job.exit_status is not None:
        assert result.returncode == 9, result.stderr
        assert (ended_job.exit_status, ended_job.end_reason) == (9, "exited")
    else:
        assert ended_job.end_reason == "unknown"
    assert sorted(node.log("interactive"))[:6] == ["err 1", "err 2", "err 3", "got a", "got b", "got c"]
    node.stop("web-survivor")


def test_jobs_survive_when_hostd_and_the_spawner_are_both_killed(node: LabNode) -> None:
    script = "i=0; while [ ! -e /tmp/stop ]; do i=$((i+1)); echo line $i; sleep 0.05; done; exit 3"
    node.start(node.spec("line-counter", "/bin/sh", "-c", script))
    web = node.start(node.web("both", service="both"))
    web = node.wait_up("both")
    counter = wait_until("the job is running", lambda: running_job(node, "line-counter"))
    wait_until("the job has printed some lines", lambda: len(node.log("line-counter")) > 3)
    status = node.status()
    spawner_pid = int(status.features["spawner"].removeprefix("pid "))
    node.kill_daemon()
    os.kill(spawner_pid, signal.SIGKILL)
    node.up()
    assert node.status().features["spawner"] != status.features["spawner"]
    wait_until(
        "hostd has adopted discovery", lambda: node.status().features["discovery"] == status.features["discovery"]
    )
    for job, name in ((counter, "line-counter"), (web, "both")):
        current_job = node.job(name)
        assert (current_job.pid, current_job.status) == (job.pid, "running"), current_job
    line_count = len(node.log("line-counter"))
    wait_until("the job has printed more lines", lambda: len(node.log("line-counter")) > line_count + 3)
    sh("nsenter", "-t", str(counter.pid), "-U", "-m", "-r", "-S", "0", "-G", "0", "touch", "/tmp/stop")
    ended_job = node.wait_ended("line-counter")
    assert ended_job.exit_status in (3, None)
    assert ended_job.end_reason == ("unknown" if ended_job.exit_status is None else "exited")
    lines = [line for line in node.log("line-counter") if line.startswith("line ")]
    assert lines == [f"line {number}" for number in range(1, len(lines) + 1)]
    assert "both" in node.curl(f"http://{web.host_ip}:{web.ports[0]}/")
    node.stop("both")


def test_unobserved_exit_has_an_unknown_status(node: LabNode) -> None:
    node.start(node.spec("unseen", "/bin/sleep", "600"))
    job = wait_until("the job is running", lambda: running_job(node, "unseen"))
    spawner_pid = int(node.status().features["spawner"].removeprefix("pid "))
    node.kill_daemon()
    for pid in (spawner_pid, job.pid):
        os.kill(pid, signal.SIGKILL)
    wait_until("the job's process has exited", lambda: not is_alive(job.pid))
    node.up()
    ended_job = node.job("unseen")
    assert (ended_job.status, ended_job.exit_status, ended_job.end_reason) == ("crashed", None, "unknown")


# hostd down and hostd up


def test_supervisor_restarts_a_killed_hostd_until_down() -> None:
    with new_node(3, has_discovery=False) as node:
        node.is_supervised = True
        before = kernel_state(node)
        node.up()
        job = node.start(node.spec("steady", "/bin/sleep", "600"))
        job = wait_until("the job is running", lambda: running_job(node, "steady"))
        for _ in range(2):
            old_pid = node.pid
            node.kill_daemon()
            wait_until("hostd has restarted", lambda old_pid=old_pid: node.pid != old_pid and node.status())  # type: ignore[misc]
        assert node.job("steady").pid == job.pid
        assert "(not up)" not in node.hostd("ps").stdout
        node.kill_daemon()
        node.down()
        assert kernel_state(node) == before


def test_down_waits_for_a_daemon_that_is_restarting() -> None:
    with new_node(6, has_discovery=False) as node:
        node.is_supervised = True
        before = kernel_state(node)
        node.up()
        supervisor_pid = int((node.state_dir / "supervisor.pid").read_text())
        killed_pid = node.pid
        os.kill(killed_pid, signal.SIGKILL)
        wait_until("the old daemon has exited", lambda: daemon_pid_of(supervisor_pid) != killed_pid)
        new_pid = wait_until("a new daemon has started", lambda: daemon_pid_of(supervisor_pid))
        os.kill(new_pid, signal.SIGSTOP)  # before it acquires its lock
        down_process = subprocess.Popen(
            node.netns_command(sys.executable, "-m", "hostd.cli", "down"), env=node.environment()
        )
        wait_until("the supervisor has exited", lambda: not is_alive(supervisor_pid))
        with pytest.raises(subprocess.TimeoutExpired):
            down_process.wait(1.0)
        os.kill(new_pid, signal.SIGCONT)
        assert down_process.wait(60 * TIMEOUT_MULTIPLIER) == 0
        wait_until("the daemon has exited", lambda: not is_alive(new_pid))
        assert kernel_state(node) == before


def daemon_pid_of(supervisor_pid: int) -> int | None:
    """Return the PID of the supervisor's daemon. The supervisor briefly has other children as well."""
    for child in Path(f"/proc/{supervisor_pid}/task/{supervisor_pid}/children").read_text().split():
        if b"python" in Path(f"/proc/{child}/cmdline").read_bytes().partition(b"\0")[0]:
            return int(child)
    return None


def test_jobs_restart_in_their_original_order_after_a_power_failure() -> None:
    names = [f"job-{number}" for number in (3, 1, 4, 2, 5)]
    with new_node(4, has_discovery=False) as node:
        node.up()
        for name in names:
            node.start(node.spec(name, "/bin/sh", "-c", "sleep 600", restart="always"))
            wait_until("the job is running", lambda name=name: running_job(node, name))  # type: ignore[misc]
        # The successor of job-1 is the newest job, but keeps its place in the order.
        os.kill(node.job("job-1").pid, signal.SIGKILL)
        wait_until("job-1 has a successor", lambda: [j for j in node.jobs(active="") if j.spec.id.startswith("job-1-")])
        wait_until("all jobs are running", lambda: len([j for j in node.jobs(active="") if j.status == "running"]) == 5)
        pids = [job.pid for job in node.jobs(active="")]
        spawner_pid = int(node.status().features["spawner"].removeprefix("pid "))
        node.kill_daemon()
        for pid in (spawner_pid, *pids):
            os.kill(pid, signal.SIGKILL)
        with sqlite3.connect(node.state_dir / "hostd.db") as database:
            database.execute("UPDATE metadata SET value = 'another' WHERE name = 'boot_id'")
        database.close()
        node.up()
        restarted_jobs = wait_until("all jobs are restarted", lambda: (jobs := node.jobs(active=""))[4:] and jobs)
        assert [job.spec.id[:5] for job in restarted_jobs] == names
        wait_until("all jobs are running", lambda: len([j for j in node.jobs(active="") if j.status == "running"]) == 5)
        start_times_s = [job.started_at for job in node.jobs(active="")]
        assert start_times_s == sorted(start_times_s)
        assert {job.end_reason for job in node.jobs() if job.spec.id in names} <= {"lost", "signaled"}


def test_job_is_killed_and_restarted_after_its_start_timeout(node: LabNode) -> None:
    check = HealthCheck(start_timeout_s=0.3, kills_on_start_timeout=True)
    port = Port(service="late", check=check)
    node.start(node.spec("late", "/bin/sleep", "600", ports=(port,), restart="on-failure"))
    job = node.wait_ended("late")
    assert (job.status, job.exit_status, job.end_reason) == ("crashed", 137, "start-timeout")
    wait_until("the job has a successor", lambda: any(job.spec.id.startswith("late-") for job in node.jobs(active="")))
    for job in node.jobs(active=""):
        node.stop(job.spec.id)


def test_unhealthy_job_is_replaced_after_its_down_timeout(node: LabNode) -> None:
    check = HealthCheck(kind="http", interval_s=0.2, timeout_s=0.5, down_timeout_s=1)
    server_command = ("/bin/sh", "-c", "exec python3 -m http.server $PORT")
    node.start(
        node.spec("hung", *server_command, image="system", ports=(Port(service="hung", check=check),), restart="always")
    )
    init_pid = node.wait_up("hung").pid
    os.kill(int(Path(f"/proc/{init_pid}/task/{init_pid}/children").read_text()), signal.SIGSTOP)
    job = node.wait_ended("hung")
    assert (job.status, job.end_reason) == ("crashed", "down-timeout")
    (successor,) = wait_until("the job has a successor", lambda: node.jobs(active=""))
    node.wait_up(successor.spec.id)
    node.stop(successor.spec.id)


def test_down_cleans_up_and_up_restarts_jobs_with_restart_always() -> None:
    with new_node(1) as node:
        before = kernel_state(node)
        node.up()
        node.up()  # idempotent
        node.start(node.spec("persistent", "/bin/sleep", "600", restart="always"))
        node.start(node.spec("once", "/bin/sleep", "600"))
        wait_until("both jobs are running", lambda: running_job(node, "persistent") and running_job(node, "once"))
        node.down()
        assert kernel_state(node) == before
        node.down()  # idempotent
        node.up()
        (restarted_job,) = wait_until("the job is restarted", lambda: node.jobs(active=""))
        assert restarted_job.spec.id.startswith("persistent-")
        # `hostd down` also cleans up if the daemon is dead.
        wait_until("the job is running", lambda: running_job(node, restarted_job.spec.id))
        node.kill_daemon()
        node.down()
        assert kernel_state(node) == before
