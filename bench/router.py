"""Measure the router's throughput and p99 latency, against a plain HAProxy with the same backends.

wrk uses 64 keep-alive connections on loopback for a few seconds per round. The backends are a third HAProxy that
returns a static 1 KiB response.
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
from bench.support.wrk import free_ports, wrk
from discovery.types import Instance
from router.haproxy.config import HaproxySettings
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import Route

CONNECTION_COUNT = 64
ROUTE_COUNT = 100


def start_haproxy(directory: Path, name: str, config: str, port: int) -> subprocess.Popen[bytes]:
    path = directory / f"{name}.cfg"
    path.write_text("defaults\n mode http\n timeout connect 3s\n timeout client 75s\n timeout server 75s\n" + config)
    process = subprocess.Popen(["haproxy", "-db", "-f", str(path)])
    deadline_s = time.monotonic() + 10
    while time.monotonic() < deadline_s:
        with socket.socket() as sock:
            if sock.connect_ex(("127.0.0.1", port)) == 0:
                return process
        time.sleep(0.02)
    process.kill()
    raise RuntimeError(f"{name} is not listening on port {port}")


async def _measure(rounds: int) -> list[Row]:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        router_port, tls_port, plain_port, *backend_ports = free_ports(5)
        static_response = f"http-request return status 200 content-type text/plain string {'x' * 1024}"
        backend_config = "".join(f"frontend b{p}\n bind 127.0.0.1:{p}\n {static_response}\n" for p in backend_ports)
        servers = "".join(f" server s{p} 127.0.0.1:{p}\n" for p in backend_ports)
        plain_config = f"frontend f\n bind 127.0.0.1:{plain_port}\n default_backend b\n"
        plain_config += f"backend b\n balance roundrobin\n http-reuse safe\n{servers}"
        router = Haproxy(
            HaproxySettings(directory=directory, http_port=router_port, https_port=tls_port, bind_address="127.0.0.1")
        )
        processes = []
        try:
            processes.append(start_haproxy(directory, "backend", backend_config, backend_ports[0]))
            processes.append(start_haproxy(directory, "plain", plain_config, plain_port))
            routes = [Route(id=str(n), kind="http", service="web", domain=f"app{n}.test") for n in range(ROUTE_COUNT)]
            instances = [Instance(id=str(p), service="web", host="127.0.0.1", port=p) for p in backend_ports]
            await router.apply(build_table(routes, {"web": instances}))
            run_wrk = partial(wrk, connection_count=CONNECTION_COUNT, options=("-H", "Host: app50.test"))
            arms = {"hostd": partial(run_wrk, router_port), "baseline": partial(run_wrk, plain_port)}
            samples = await asyncio.to_thread(interleave, arms, rounds)
        finally:
            await router.stop()
            for process in processes:
                process.kill()
                process.wait()
    baseline_name = "HAProxy, 2 servers, no routing"
    rates = {arm: [result.requests_per_s for result in results] for arm, results in samples.items()}
    p99s_ms = {arm: [result.p99_ms for result in results] for arm, results in samples.items()}
    return [
        row("router_rps", rates["hostd"], rates["baseline"], baseline_name, "req/s"),
        row("router_p99", p99s_ms["hostd"], p99s_ms["baseline"], baseline_name, "ms"),
    ]


def measure(rounds: int) -> list[Row]:
    return asyncio.run(_measure(rounds))
