"""Measure the router's throughput and p99 latency, against a plain HAProxy that sets the same headers.

wrk uses 64 keep-alive connections on loopback for a few seconds per round. The backends are a third HAProxy that
returns a static 1 KiB response.
"""

from __future__ import annotations

import asyncio
import socket
import subprocess
import tempfile
import time
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

from bench.measure import Row, interleave, row
from bench.support.wrk import free_ports, wrk
from discovery.types import Instance
from router.haproxy.config import HaproxySettings
from router.haproxy.http import PROXY_HEADERS, SAFE_REQUEST_ID_ACL
from router.haproxy.process import Haproxy
from router.table import build_table
from router.types import Route

CONNECTION_COUNT = 64
ROUTE_COUNTS = {"router": 100, "router_5000": 5000}
"""The number of routes, by the prefix of the row's name."""
PLAIN_HEADER_RULES = f"""\
 http-request del-header '^({PROXY_HEADERS})' -m reg
 http-request add-header Connection upgrade if {{ req.hdr(upgrade) -m found }}
 http-request add-header X-Forwarded-For %[src]
 http-request add-header X-Forwarded-Host %[req.hdr(host)]
 http-request add-header X-Forwarded-Proto %[ssl_fc,iif(https,http)]
 http-request add-header X-Forwarded-Port %[dst_port]
 http-request add-header X-Request-Start t=%[date(0,ms)]
 http-request set-header X-Request-Id %[uuid] unless {SAFE_REQUEST_ID_ACL}
"""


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


async def start_router(directory: Path, route_count: int, backend_ports: list[int], stack: AsyncExitStack) -> int:
    """Start a router that `stack` will stop, and return its HTTP port."""
    http_port, https_port = free_ports(2)
    directory.mkdir()
    router = Haproxy(HaproxySettings(directory, http_port, https_port, bind_address="127.0.0.1"))
    stack.push_async_callback(router.stop)
    routes = [Route(id=str(n), kind="http", service="web", domain=f"app{n}.test") for n in range(route_count)]
    instances = [Instance(id=str(port), service="web", host="127.0.0.1", port=port) for port in backend_ports]
    await router.apply(build_table(routes, {"web": instances}))
    return http_port


async def _measure(rounds: int) -> list[Row]:
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        plain_port, *backend_ports = free_ports(3)
        static_response = f"http-request return status 200 content-type text/plain string {'x' * 1024}"
        backend_config = "".join(f"frontend b{p}\n bind 127.0.0.1:{p}\n {static_response}\n" for p in backend_ports)
        servers = "".join(f" server s{p} 127.0.0.1:{p}\n" for p in backend_ports)
        plain_config = f"frontend f\n bind 127.0.0.1:{plain_port}\n{PLAIN_HEADER_RULES} default_backend b\n"
        plain_config += f"backend b\n balance roundrobin\n http-reuse safe\n{servers}"
        for name, config, port in (("backend", backend_config, backend_ports[0]), ("plain", plain_config, plain_port)):
            stack.callback(stack.enter_context(start_haproxy(directory, name, config, port)).kill)
        ports = {"baseline": plain_port}
        for name, route_count in ROUTE_COUNTS.items():
            ports[name] = await start_router(directory / name, route_count, backend_ports, stack)
        run_wrk = partial(wrk, connection_count=CONNECTION_COUNT, options=("-H", "Host: app50.test"))
        samples = await asyncio.to_thread(interleave, {arm: partial(run_wrk, ports[arm]) for arm in ports}, rounds)
    baseline_name = "HAProxy, same headers, no routing"
    rates = {arm: [result.requests_per_s for result in results] for arm, results in samples.items()}
    p99s_ms = {arm: [result.p99_ms for result in results] for arm, results in samples.items()}
    return [
        *(row(f"{name}_rps", rates[name], rates["baseline"], baseline_name, "req/s") for name in ROUTE_COUNTS),
        row("router_p99", p99s_ms["router"], p99s_ms["baseline"], baseline_name, "ms"),
    ]


def measure(rounds: int) -> list[Row]:
    return asyncio.run(_measure(rounds))
