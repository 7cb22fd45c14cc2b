"""A real node ships logs to a real rsyslog and to HTTP receivers on another machine."""

from __future__ import annotations

import base64
import json
import os
import re
import secrets
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

from discovery.wire.tls import certificates
from hostd.types.limits import MIB
from hostd.types.logs import LogDrain, LogDrainProgress
from tests.hostd.support import put_record
from tests.netns import namespaces
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(600)]

RECEIVER_IP, OTHER_RECEIVER_IP, SECONDARY_NODE_IP = "203.0.113.2", "203.0.113.3", "203.0.113.1"
SYSLOG_URL = f"syslog+tls://{RECEIVER_IP}"
CA = certificates.create_ca("Logs")
CA_PEM = CA.certificate_pem.decode()
RSYSLOG_CONFIG = """
global(DefaultNetstreamDriverCAFile="{0}/ca.pem" DefaultNetstreamDriverCertFile="{0}/server.pem"
       DefaultNetstreamDriverKeyFile="{0}/server.pem")
module(load="imtcp" StreamDriver.Name="gtls" StreamDriver.Mode="1" StreamDriver.AuthMode="anon")
template(name="fields" type="string" string="%app-name%|%procid%|%msgid%|%syslogseverity-text%|%msg%\\n")
ruleset(name="drain") {{ action(type="omfile" file="{0}/received" template="fields") }}
input(type="imtcp" port="6514" ruleset="drain")
"""


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node() as lab_node:
        yield lab_node


@pytest.fixture(scope="module")
def receiver_fd(node: LabNode) -> Iterator[int]:
    """The network namespace of the receivers."""
    fds = namespaces.create()
    sh("ip", "-n", node.name, *f"link add logs0 up type veth peer logs1 netns /proc/{os.getpid()}/fd/{fds[0]}".split())
    sh("ip", "-n", node.name, "addr", "add", f"{SECONDARY_NODE_IP}/24", "dev", "logs0")
    with namespaces.enter(fds.netns_fd):
        for address in (RECEIVER_IP, OTHER_RECEIVER_IP):
            sh("ip", "addr", "add", f"{address}/24", "dev", "logs1")
        sh("ip", "link", "set", "logs1", "up")
    yield fds.netns_fd
    sh("ip", "-n", node.name, "link", "del", "logs0")
    for fd in fds:
        os.close(fd)


@contextmanager
def rsyslog(netns_fd: int, directory: Path) -> Iterator[subprocess.Popen[bytes]]:
    subject, names = certificates.subject_name("logs"), [certificates.host_alt_name(RECEIVER_IP)]
    (directory / "server.pem").write_bytes(certificates.issue(CA, subject, [certificates.SERVER_AUTH], names).pem)
    (directory / "ca.pem").write_text(CA_PEM)
    (directory / "conf").write_text(RSYSLOG_CONFIG.format(directory))
    (directory / "received").touch()
    with namespaces.enter(netns_fd):
        process = subprocess.Popen(["rsyslogd", "-n", "-iNONE", "-f", str(directory / "conf")])
    with process:
        try:
            yield process
        finally:
            process.kill()


def set_drain(node: LabNode, url: str, app_id: str = "shop", **fields: Any) -> Callable[[], LogDrainProgress]:
    """Replace the only drain, and return a function that reads its progress."""
    drain = LogDrain(id=secrets.token_hex(6), app_id=app_id, url=url, **fields)
    put_record(node, "/controller/log_drains/apps/test", [drain])
    unknown = LogDrainProgress()
    return lambda: node.client().request("GET", "/log-drains", into=dict[str, LogDrainProgress]).get(drain.id, unknown)


def run_job(node: LabNode, job_id: str, script: str, app: str = "shop") -> None:
    node.start(node.spec(job_id, "sh", "-c", script, labels={"app": app, "app_name": app, "type": "web"}))
    assert node.wait_ended(job_id).exit_status == 0


@pytest.mark.slow
def test_rsyslog_gets_each_new_line_once_despite_an_outage_and_a_crash(
    node: LabNode, receiver_fd: int, tmp_path: Path
) -> None:
    def received() -> list[str]:
        return sorted(line for line in (tmp_path / "received").read_text().splitlines() if "|notice|" not in line)

    run_job(node, "early", "echo early")
    with rsyslog(receiver_fd, tmp_path):
        progress = set_drain(node, SYSLOG_URL, ca_pem=CA_PEM)
        wait_until("the drain is connected", lambda: progress().has_connected)
        run_job(node, "foreign", "echo secret", app="bank")
        run_job(node, "first", "echo '9 <0>1 größe'; printf unfinished >&2")
        expected = ["shop|first|web|err|unfinished", "shop|first|web|info|9 <0>1 größe"]
        wait_until("the lines arrive", lambda: received() == expected and not progress().pending_bytes)
    run_job(node, "second", "seq 3000")
    wait_until("the outage is reported", lambda: progress().error == "Connection refused")
    (checkpoint,) = (node.state_dir / "log-drains").glob("*.json")
    sent_line_count = progress().sent_line_count
    wait_until("it is saved", lambda: json.loads(checkpoint.read_text())["sent_line_count"] == sent_line_count)
    node.kill_daemon()
    with rsyslog(receiver_fd, tmp_path):
        node.up()
        expected += [f"shop|second|web|info|{number}" for number in range(1, 3001)]
        wait_until("the backlog arrives", lambda: received() == sorted(expected))
    assert progress().dropped_bytes == 0


def test_stalled_receiver_neither_blocks_the_job_nor_fills_memory(
    node: LabNode, receiver_fd: int, tmp_path: Path
) -> None:
    def memory_bytes() -> int:
        return int(re.findall(r"RssAnon:\s*(\d+)", Path(f"/proc/{node.pid}/status").read_text())[0]) * 1024

    with rsyslog(receiver_fd, tmp_path) as process:
        progress = set_drain(node, SYSLOG_URL, ca_pem=CA_PEM)
        wait_until("the drain is connected", lambda: progress().has_connected)
        process.send_signal(signal.SIGSTOP)
        before_bytes = memory_bytes()
        run_job(node, "flood", f"yes {'x' * 3999} | head -n 25000; echo last")
        wait_until("the stall is reported", lambda: "not accepting" in progress().error)
        assert progress().dropped_bytes > 50 * MIB
        assert memory_bytes() - before_bytes < 12 * MIB
        process.send_signal(signal.SIGCONT)
        wait_until("the drain has caught up", lambda: not progress().pending_bytes, 90)
        wait_until("the last line arrives", lambda: "|last\n" in sh("tail", str(tmp_path / "received")))
    text = (tmp_path / "received").read_text()
    assert "bytes dropped by rotation" in text
    assert text.count("x\n") + progress().dropped_bytes / 4000 == pytest.approx(25000, abs=10)


def test_untrusted_certificates_and_internal_addresses_are_refused(
    node: LabNode, receiver_fd: int, tmp_path: Path
) -> None:
    internal_hosts = (
        "localhost",
        "2130706433",
        "0.0.0.0",
        "169.254.169.254",
        SECONDARY_NODE_IP,
        f"{node.host_ip}:1113",
    )
    with rsyslog(receiver_fd, tmp_path):
        for url, ca_pem, reason in (
            (SYSLOG_URL, "", "not trusted"),
            (f"syslog+tls://{OTHER_RECEIVER_IP}", CA_PEM, "mismatch"),
            *((f"http://{host}/", "", "not allowed") for host in internal_hosts),
        ):
            progress = set_drain(node, url, ca_pem=ca_pem)
            wait_until(f"{url} is refused", lambda: reason in progress().error)  # noqa: B023 — called at once


def test_http_batches_are_retried_unless_their_content_is_rejected(node: LabNode, receiver_fd: int) -> None:
    statuses, requests = [503, 302], set()
    lines: list[dict[str, Any]] = []

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            status = 400 if b"poison" in body else statuses.pop() if statuses else 200
            requests.add((self.path, self.headers["Authorization"], self.headers["X-Key"]))
            lines.extend(json.loads(body) if status == 200 else ())
            self.send_response(status)
            self.send_header("Content-Length", "0")
            self.end_headers()

    with namespaces.enter(receiver_fd):
        server = ThreadingHTTPServer((RECEIVER_IP, 80), Handler)
    with server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        progress = set_drain(node, f"http://me:p%40ss@{RECEIVER_IP}/in?a=b", app_id="", headers={"X-Key": "k"})
        wait_until("the drain is connected", lambda: progress().has_connected)
        run_job(node, "rejected", "echo poison")
        wait_until("the batch is dropped", lambda: progress().dropped_bytes >= len("poison\n"))
        run_job(node, "accepted", "echo hello", app="bank")
        wait_until("the line arrives", lambda: not progress().pending_bytes)
        put_record(node, "/controller/log_drains/apps/test", [])
        wait_until("the checkpoint is removed", lambda: not list((node.state_dir / "log-drains").iterdir()))
        server.shutdown()
    assert [(line["app"], line["message"]) for line in lines if line["stream"] == "stdout"] == [("bank", "hello")]
    assert requests == {("/in?a=b", f"Basic {base64.b64encode(b'me:p@ss').decode()}", "k")}
