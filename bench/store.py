"""Our store beside Debian's etcd: both sync every write to the same disk, both are asked over their JSON gateway.

Each side has `MEMBERS` members on loopback, with mutual TLS between them; clients ask the leader over plain HTTP with
wrk, which shares the machine's cores with the servers. Values have 256 bytes, keys are 1,000 different ones.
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
from bench.stopping import check_stop
from bench.wrk import Load, free_ports, wrk
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.node.ca import Authority

MEMBERS = 3
CLIENTS = (1, 16, 64)
WATCHERS = 1000
KEYS = 100_000
PEER = f"etcd 3.4, {MEMBERS} members"
START_S = 60.0
_BATCH = 100
_SCRIPT = """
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


def ask(port: int, path: str, body: dict[str, Any]) -> dict[str, Any]:
    """Ask a member. Raises `ServiceError`."""
    caller = SyncHttpClient(f"http://127.0.0.1:{port}", timeout_s=START_S)
    return caller.request("POST", path, into=dict[str, Any], body=body)


@dataclass
class Side:
    """The members of one store."""

    name: str
    folder: Path
    client_ports: list[int] = field(default_factory=lambda: free_ports(MEMBERS))
    peer_ports: list[int] = field(default_factory=lambda: free_ports(MEMBERS))
    children: list[subprocess.Popen[bytes]] = field(default_factory=list)

    def prepare(self) -> None:
        """Make what the members need, once."""
        raise NotImplementedError

    def command(self, number: int) -> list[str]:
        raise NotImplementedError

    def start(self) -> None:
        if not self.folder.exists():
            self.folder.mkdir()
            self.prepare()
        for number in range(MEMBERS):
            with (self.folder / f"log{number}").open("ab") as log:
                self.children.append(subprocess.Popen(self.command(number), stdout=log, stderr=log))

    def wait_ready(self) -> int:
        """Wait until the store answers with its newest state; return the port of who leads."""
        deadline = time.monotonic() + START_S
        while True:
            try:
                port = self.leader()
                ask(port, "/v3/kv/range", {"key": "AA=="})
                return port
            except ServiceError as error:
                if time.monotonic() > deadline or any(child.poll() is not None for child in self.children):
                    logs = [(self.folder / f"log{number}").read_text()[-1000:] for number in range(MEMBERS)]
                    raise RuntimeError(f"{self.name} does not answer: {error}: {logs}") from error
                time.sleep(0.002)

    def leader(self) -> int:
        """Return the port of the member that leads. Raises `Unavailable`: nobody does."""
        for port in self.client_ports:
            with contextlib.suppress(ServiceError):
                status = ask(port, "/v3/maintenance/status", {})
                if status["leader"] == status["header"]["member_id"]:
                    return port
        raise Unavailable("nobody leads")

    def kill(self) -> None:
        for child in self.children:
            child.send_signal(signal.SIGKILL)
        for child in self.children:
            child.wait()
        self.children.clear()

    def pss_mib(self) -> float:
        """Return the memory of one member, on average."""
        return statistics.mean(pss_mib(child.pid) for child in self.children)


class Ours(Side):
    def prepare(self) -> None:
        authority = Authority.create()
        (self.folder / "ca.pem").write_bytes(authority.certificate.public_bytes(Encoding.PEM))
        for number in range(MEMBERS):
            (self.folder / str(number)).mkdir()
            (self.folder / str(number) / "tls.pem").write_bytes(authority.issue_member(str(number)))

    def command(self, number: int) -> list[str]:
        members = ",".join(f"{name}=127.0.0.1:{port}" for name, port in enumerate(self.peer_ports))
        command = [sys.executable, "-m", "bench.store_member", str(self.folder / str(number))]
        return [*command, str(self.client_ports[number]), str(number), members]


class Etcd(Side):
    def prepare(self) -> None:
        """Make one certificate for all, which is its own authority."""
        command = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -subj /CN=bench"
        names = ["-addext", "subjectAltName=IP:127.0.0.1", "-keyout", str(self.folder / "tls.key")]
        done = [*command.split(), *names, "-out", str(self.folder / "tls.crt")]
        subprocess.run(done, check=True, capture_output=True)

    def command(self, number: int) -> list[str]:
        peers = [f"https://127.0.0.1:{port}" for port in self.peer_ports]
        client = f"http://127.0.0.1:{self.client_ports[number]}"
        return [
            "etcd", "--name", str(number), "--data-dir", str(self.folder / f"data{number}"),
            "--listen-client-urls", client, "--advertise-client-urls", client,
            "--listen-peer-urls", peers[number], "--initial-advertise-peer-urls", peers[number],
            "--initial-cluster", ",".join(f"{name}={peer}" for name, peer in enumerate(peers)),
            "--peer-client-cert-auth", "--peer-trusted-ca-file", str(self.folder / "tls.crt"),
            "--peer-cert-file", str(self.folder / "tls.crt"), "--peer-key-file", str(self.folder / "tls.key"),
        ]  # fmt: skip


def loads(sides: dict[str, Side], folder: Path, rounds: int) -> list[Row]:
    """Measure writing and reading at each number of clients."""
    put, get = folder / "put.lua", folder / "get.lua"
    put.write_text(_SCRIPT.replace("PATH", "/v3/kv/put").replace("VALUE", ',"value":"\' .. value .. \'"'))
    get.write_text(_SCRIPT.replace("PATH", "/v3/kv/range").replace("VALUE", ""))
    rows = []
    for script, verb, count in (*((put, "put", count) for count in CLIENTS), (get, "read", 16)):

        def load(side: Side, script: Path = script, count: int = count) -> Load:
            return wrk(side.leader(), count, ("-s", str(script)))

        found = interleave({name: partial(load, side) for name, side in sides.items()}, rounds)
        for what, figure, unit in (("", "per_s", f"{verb}s/s"), ("_p50", "p50_ms", "ms"), ("_p99", "p99_ms", "ms")):
            ours, theirs = ([getattr(load, figure) for load in found[name]] for name in ("ours", "etcd"))
            rows.append(row(f"store_{verb}_{count}{what}", ours, theirs, PEER, unit))
    return rows


@contextlib.contextmanager
def watching(port: int) -> Iterator[list[socket.socket]]:
    """Have many watch one prefix, each on a connection of its own."""
    body = json.dumps({"create_request": {"key": b64("w/"), "range_end": b64("w0")}}).encode()
    request = b"POST /v3/watch HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body)
    sockets: list[socket.socket] = []
    try:
        for _ in range(WATCHERS):
            sockets.append(socket.create_connection(("127.0.0.1", port), timeout=START_S))
            sockets[-1].sendall(request)
        for found in sockets:
            seen = b""
            while b'"created"' not in seen:
                seen += found.recv(4096)
        yield sockets
    finally:
        for found in sockets:
            found.close()


def b64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def fan_out_ms(port: int, sockets: list[socket.socket]) -> float:
    """Return how long a change takes, from its request until the last watcher has it."""
    poll = select.epoll()
    by_fd = {found.fileno(): found for found in sockets}
    for fd in by_fd:
        poll.register(fd, select.EPOLLIN)
    missing = set(by_fd)
    begin = time.perf_counter()
    ask(port, "/v3/kv/put", {"key": b64("w/a"), "value": b64("x" * 256)})
    while missing:
        for fd, _ in poll.poll(START_S):
            if b'"events"' in by_fd[fd].recv(65536):
                missing.discard(fd)
    taken_ms = (time.perf_counter() - begin) * 1000
    poll.close()
    return taken_ms


def fan_out(sides: dict[str, Side], rounds: int) -> Row:
    with contextlib.ExitStack() as stack:
        arms = {}
        for name, side in sides.items():
            port = side.leader()
            arms[name] = partial(fan_out_ms, port, stack.enter_context(watching(port)))
        found = interleave(arms, rounds)
    return row("store_watch_1000", found["ours"], found["etcd"], PEER, "ms")


def fill(port: int) -> None:
    """Put `KEYS` keys of 256 bytes."""
    value = b64("v" * 256)
    for start in range(0, KEYS, _BATCH):
        check_stop()
        puts = [{"request_put": {"key": b64(f"full/{n:06}"), "value": value}} for n in range(start, start + _BATCH)]
        ask(port, "/v3/kv/txn", {"success": puts})


def restart_ms(side: Side) -> float:
    """Return how long the store is away when all its members are killed and started again."""
    side.kill()
    begin = time.perf_counter()
    side.start()
    side.wait_ready()
    return (time.perf_counter() - begin) * 1000


def full(sides: dict[str, Side], rounds: int) -> list[Row]:
    for side in sides.values():
        fill(side.wait_ready())
    found = interleave({name: partial(restart_ms, side) for name, side in sides.items()}, rounds)
    return [
        row("store_restart", found["ours"], found["etcd"], PEER, "ms"),
        row("store_memory", [sides["ours"].pss_mib()], [sides["etcd"].pss_mib()], PEER, "MiB"),
    ]


def measure(rounds: int) -> list[Row]:
    with tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-store-", dir="/var/tmp") as name:
        folder = Path(name)
        sides: dict[str, Side] = {"ours": Ours("ours", folder / "ours"), "etcd": Etcd("etcd", folder / "etcd")}
        try:
            for side in sides.values():
                side.start()
            for side in sides.values():
                side.wait_ready()
            rows = loads(sides, folder, rounds)
            rows.append(fan_out(sides, 2 * rounds))
            return rows + full(sides, 3)
        finally:
            for side in sides.values():
                side.kill()
