"""Compare our store with Debian's etcd. Both sync every write to the same disk and serve etcd's JSON API.

Each cluster has three members on loopback, with mutual TLS between them. wrk sends requests to the leader over
plain HTTP and shares the machine's cores with the servers. It uses 1,000 distinct keys with 256-byte values.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import select
import signal
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives.serialization import Encoding

from bench.measure import Row, interleave, pss_mib, row
from bench.support.interrupts import raise_if_interrupted
from bench.support.wrk import WrkResult, free_ports, wrk
from discovery.keyring import KEY_FILE, Keyring
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.node.ca import CertificateAuthority

MEMBER_COUNT = 3
CLIENT_COUNTS = (1, 16, 64)
WATCHER_COUNT = 1000
KEY_COUNT = 100_000
BASELINE_NAME = f"etcd 3.4, {MEMBER_COUNT} members"
START_TIMEOUT_S = 60.0
_PUTS_PER_TXN = 100
_WRK_SCRIPT = """
wrk.method = "POST"
wrk.headers["Content-Type"] = "application/json"
local number = 0
local value = string.rep("dmFs", 85) .. "dg=="
function request()
  number = (number + 1) % 1000
  local key = string.format("a2V5LW%04dAA", number)
  return wrk.format(nil, "PATH", nil, '{"key":"' .. key .. '"VALUE}')
end
"""


def post(port: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
    """Send a JSON request to a member and return the response. Raise `ServiceError` on failure."""
    client = SyncHttpClient(f"http://127.0.0.1:{port}", timeout_s=START_TIMEOUT_S)
    return client.request("POST", path, into=dict[str, Any], body=body)


@dataclass
class StoreCluster:
    """The members of one store."""

    name: str
    directory: Path
    client_ports: list[int] = field(default_factory=lambda: free_ports(MEMBER_COUNT))
    peer_ports: list[int] = field(default_factory=lambda: free_ports(MEMBER_COUNT))
    processes: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def prepare(self) -> None:
        """Create the certificates and directories that the members need before their first start."""
        raise NotImplementedError

    def command(self, number: int) -> list[str]:
        raise NotImplementedError

    def start(self) -> None:
        if not self.directory.exists():
            self.directory.mkdir()
            self.prepare()
        for number in range(MEMBER_COUNT):
            with (self.directory / f"log{number}").open("ab") as log:
                self.processes.append(subprocess.Popen(self.command(number), stdout=log, stderr=log))

    def wait_ready(self) -> int:
        """Wait until a linearizable read succeeds, and return the leader's client port."""
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while True:
            try:
                port = self.leader_port()
                post(port, "/v3/kv/range", {"key": "AA=="})
                return port
            except ServiceError as error:
                if time.monotonic() > deadline_s or any(process.poll() is not None for process in self.processes):
                    logs = [(self.directory / f"log{number}").read_text()[-1000:] for number in range(MEMBER_COUNT)]
                    raise RuntimeError(f"{self.name} is not responding: {error}: {logs}") from error
                time.sleep(0.002)

    def leader_port(self) -> int:
        """Return the leader's client port. Raise `Unavailable` if there is no leader."""
        for port in self.client_ports:
            with contextlib.suppress(ServiceError):
                status = post(port, "/v3/maintenance/status", {})
                if status.get("leader") == status["header"]["member_id"]:  # the field is absent during an election
                    return port
        raise Unavailable("the cluster has no leader")

    def kill(self) -> None:
        for process in self.processes:
            process.send_signal(signal.SIGKILL)
        for process in self.processes:
            process.wait()
        self.processes.clear()

    def pss_mib(self) -> float:
        """Return the mean PSS of the members."""
        return statistics.mean(pss_mib(process.pid) for process in self.processes)


class DiscoveryCluster(StoreCluster):
    def prepare(self) -> None:
        ca = CertificateAuthority.create()
        (self.directory / "ca.pem").write_bytes(ca.certificate.public_bytes(Encoding.PEM))
        for number in range(MEMBER_COUNT):
            (self.directory / str(number)).mkdir()
            (self.directory / str(number) / "tls.pem").write_bytes(ca.issue_member(str(number)))
            key_file = self.directory / str(number) / KEY_FILE  # Every real node encrypts its store.
            key_file.parent.mkdir(mode=0o700)
            key_file.write_bytes(Keyring().with_new_key())

    def command(self, number: int) -> list[str]:
        members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in enumerate(self.peer_ports))
        command = [sys.executable, "-m", "bench.support.store_member", str(self.directory / str(number))]
        return [*command, str(self.client_ports[number]), str(number), members]


class EtcdCluster(StoreCluster):
    def prepare(self) -> None:
        """Create one self-signed certificate that all members share."""
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=bench"
        names = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", str(self.directory / "tls.key")]
        argv = [*command.split(), *names, "-out", str(self.directory / "tls.crt")]
        subprocess.run(argv, check=True, capture_output=True)

    def command(self, number: int) -> list[str]:
        peers = [f"https://127.0.0.1:{port}" for port in self.peer_ports]
        client = f"http://127.0.0.1:{self.client_ports[number]}"
        return [
            "etcd", "--name", str(number), "--data-dir", str(self.directory / f"data{number}"),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number],
            "--initial-cluster", ",".join(f"{name}={peer}" for name, peer in enumerate(peers)),
            "--peer-client-cert-auth", "--peer-trusted-ca-file", str(self.directory / "tls.crt"),
            "--peer-cert-file", str(self.directory / "tls.crt"), "--peer-key-file", str(self.directory / "tls.key"),
        ]  # fmt: skip


def measure_throughput(clusters: dict[str, StoreCluster], directory: Path, rounds: int) -> list[Row]:
    """Measure writes at each concurrency in `CLIENT_COUNTS`, and reads with 16 clients."""
    put, get = directory / "put.lua", directory / "get.lua"
    put.write_text(_WRK_SCRIPT.replace("PATH", "/v3/kv/put").replace("VALUE", ',"value":"\' .. value .. \'"'))
    get.write_text(_WRK_SCRIPT.replace("PATH", "/v3/kv/range").replace("VALUE", ""))
    rows = []
    for script, verb, count in (*((put, "put", count) for count in CLIENT_COUNTS), (get, "read", 16)):

        def run_load(cluster: StoreCluster, script: Path = script, count: int = count) -> WrkResult:
            return wrk(cluster.leader_port(), count, ("-s", str(script)))

        samples = interleave({name: partial(run_load, cluster) for name, cluster in clusters.items()}, rounds)
        for suffix, attribute, unit in (
            ("", "requests_per_s", f"{verb}s/s"),
            ("_p50", "p50_ms", "ms"),
            ("_p99", "p99_ms", "ms"),
        ):
            hostd_samples, etcd_samples = (
                [getattr(result, attribute) for result in samples[name]] for name in ("hostd", "etcd")
            )
            rows.append(row(f"store_{verb}_{count}{suffix}", hostd_samples, etcd_samples, BASELINE_NAME, unit))
    return rows


@contextlib.contextmanager
def open_watches(port: int) -> Iterator[list[socket.socket]]:
    """Open `WATCHER_COUNT` connections that each watch the same prefix."""
    body = json.dumps({"create_request": {"key": b64("w/"), "range_end": b64("w0")}}).encode()
    request = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    sockets: list[socket.socket] = []
    try:
        for _ in range(WATCHER_COUNT):
            sockets.append(socket.create_connection(("127.0.0.1", port), timeout=START_TIMEOUT_S))
            sockets[-1].sendall(request)
        for sock in sockets:
            received = b""
            while b'"created"' not in received:
                received += sock.recv(4096)
        yield sockets
    finally:
        for sock in sockets:
            sock.close()


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def fan_out_ms(port: int, sockets: list[socket.socket]) -> float:
    """Return the time from a put request until the last watcher has received the event."""
    poll = select.epoll()
    by_fd = {sock.fileno(): sock for sock in sockets}
    for fd in by_fd:
        poll.register(fd, select.EPOLLIN)
    pending_fds = set(by_fd)
    started_s = time.perf_counter()
    post(port, "/v3/kv/put", {"key": b64("w/a"), "value": b64("x" * 256)})
    while pending_fds:
        for fd, _ in poll.poll(START_TIMEOUT_S):
            if b'"events"' in by_fd[fd].recv(65536):
                pending_fds.discard(fd)
    elapsed_ms = (time.perf_counter() - started_s) * 1000
    poll.close()
    return elapsed_ms


def measure_fan_out(clusters: dict[str, StoreCluster], rounds: int) -> Row:
    with contextlib.ExitStack() as stack:
        arms = {}
        for name, cluster in clusters.items():
            port = cluster.leader_port()
            arms[name] = partial(fan_out_ms, port, stack.enter_context(open_watches(port)))
        samples = interleave(arms, rounds)
    return row("store_watch_1000", samples["hostd"], samples["etcd"], BASELINE_NAME, "ms")


def write_keys(port: int) -> None:
    """Write `KEY_COUNT` keys with 256-byte values."""
    value = b64("v" * 256)
    for start in range(0, KEY_COUNT, _PUTS_PER_TXN):
        raise_if_interrupted()
        puts = [
            {"request_put": {"key": b64(f"full/{n:06}"), "value": value}} for n in range(start, start + _PUTS_PER_TXN)
        ]
        post(port, "/v3/kv/txn", {"success": puts})


def restart_ms(cluster: StoreCluster) -> float:
    """Kill and restart all members, and return the time until the store serves reads again."""
    cluster.kill()
    started_s = time.perf_counter()
    cluster.start()
    cluster.wait_ready()
    return (time.perf_counter() - started_s) * 1000


def measure_restart(clusters: dict[str, StoreCluster], rounds: int) -> list[Row]:
    for cluster in clusters.values():
        write_keys(cluster.wait_ready())
    samples = interleave({name: partial(restart_ms, cluster) for name, cluster in clusters.items()}, rounds)
    return [
        row("store_restart", samples["hostd"], samples["etcd"], BASELINE_NAME, "ms"),
        row("store_memory", [clusters["hostd"].pss_mib()], [clusters["etcd"].pss_mib()], BASELINE_NAME, "MiB"),
    ]


def measure(rounds: int) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-store-", dir="/var/tmp") as name:
        directory = Path(name)
        clusters: dict[str, StoreCluster] = {
            "hostd": DiscoveryCluster("hostd", directory / "hostd"),
            "etcd": EtcdCluster("etcd", directory / "etcd"),
        }
        try:
            for cluster in clusters.values():
                cluster.start()
            for cluster in clusters.values():
                cluster.wait_ready()
            rows = measure_throughput(clusters, directory, rounds)
            rows.append(measure_fan_out(clusters, 2 * rounds))
            return rows + measure_restart(clusters, 3)
        finally:
            for cluster in clusters.values():
                cluster.kill()
