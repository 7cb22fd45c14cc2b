"""Requests per second and p99 through our router's HAProxy against a plain HAProxy with the same backends.

wrk with 64 connections that stay open, for a few seconds a round, on loopback. The backends are a third
HAProxy that answers 1 KB by itself.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import tempfile
import time
from functools import partial
from pathlib import Path

from bench.measure import Row, interleave, row
from bench.wrk import free_ports, wrk
from discovery.types import Instance
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import Route

CONNECTIONS = 64
ROUTES = 100


def start_plain(folder: Path, name: str, text: str, port: int) -> subprocess.Popen[bytes]:
    path = folder / f"{name}.cfg"
    path.write_text("defaults\n mode http\n timeout connect 3s\n timeout client 75s\n timeout server 75s\n" + text)
    process = subprocess.Popen(["haproxy", "-db", "-f", str(path)])
    deadline = time.monotonic() + 10
    while time.monotonic() < deadline:
        with socket.socket() as sock:
            if sock.connect_ex(("127.0.0.1", port)) == 0:
                return process
        time.sleep(0.02)
    process.kill()
    raise RuntimeError(f"{name} does not listen on {port}")


async def _measure(rounds: int) -> list[Row]:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        ours_port, tls_port, plain_port, *backends = free_ports(5)
        static = f"http-request return status 200 content-type text/plain string {'x' * 1024}"
        answer = "".join(f"frontend b{p}\n bind 127.0.0.1:{p}\n {static}\n" for p in backends)
        servers = "".join(f" server s{p} 127.0.0.1:{p}\n" for p in backends)
        plain = f"frontend f\n bind 127.0.0.1:{plain_port}\n default_backend b\n"
        plain += f"backend b\n balance roundrobin\n http-reuse safe\n{servers}"
        ours = Haproxy(
            HaproxySettings(directory=folder, http_port=ours_port, https_port=tls_port, bind_address="127.0.0.1")
        )
        processes = []
        try:
            processes.append(start_plain(folder, "backend", answer, backends[0]))
            processes.append(start_plain(folder, "plain", plain, plain_port))
            routes = [Route(id=str(n), kind="http", service="web", domain=f"app{n}.test") for n in range(ROUTES)]
            instances = [Instance(id=str(p), service="web", host="127.0.0.1", port=p) for p in backends]
            await ours.apply(build_table(routes, {"web": instances}))
            ask = partial(wrk, clients=CONNECTIONS, options=("-H", "Host: app50.test"))
            arms = {"ours": partial(ask, ours_port), "peer": partial(ask, plain_port)}
            found = await asyncio.to_thread(interleave, arms, rounds)
        finally:
            await ours.stop()
            for process in processes:
                process.kill()
                process.wait()
    mine, other, peer = found["ours"], found["peer"], "HAProxy, 2 servers, no routing"
    return [
        row("router_rps", [load.per_s for load in mine], [load.per_s for load in other], peer, "req/s"),
        row("router_p99", [load.p99_ms for load in mine], [load.p99_ms for load in other], peer, "ms"),
    ]


def measure(rounds: int) -> list[Row]:
    return asyncio.run(_measure(rounds))
