"""Noisy-neighbour workloads: hostile jobs, a well-behaved service, and a client that measures its latency."""

from __future__ import annotations

import math
import secrets
import time
from bisect import bisect
from dataclasses import dataclass

import msgspec

from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import Resources
from hostd.types.network import Port
from vagrant.lab.node import LabNode
from vagrant.lab.timeouts import wait_until

SERVICE_SCRIPT = """
import asyncio, os
with open("/proc/self/comm", "w") as name: name.write("probe-service")
BODY = b"x" * 1024
RESPONSE = b"HTTP/1.1 200 OK\\r\\nContent-Length: 1024\\r\\n\\r\\n" + BODY
async def serve(reader, writer):
    try:
        while await reader.readuntil(b"\\r\\n\\r\\n"):
            writer.write(RESPONSE)
            await writer.drain()
    except (asyncio.IncompleteReadError, ConnectionError):
        writer.close()
async def main():
    async with await asyncio.start_server(serve, "0.0.0.0", int(os.environ["PORT"])) as server:
        await server.serve_forever()
asyncio.run(main())
"""

MEMORY_HOG_SCRIPT = """
import os, sys, time
deadline_s = time.monotonic() + float(sys.argv[1])
while time.monotonic() < deadline_s:  # allocate in child processes first, because the job survives their OOM kills
    if not (child := os.fork()):
        blocks = []
        while True: blocks.append(bytearray(os.urandom(4096)) * 1024)
    os.waitpid(child, 0)
blocks = []
while True: blocks.append(bytearray(os.urandom(4096)) * 1024)
"""

FORK_BOMB_SCRIPT = """
import os
while True:
    try: os.fork()
    except OSError: pass
"""

DISK_FILLER_SCRIPT = """
import os, sys, time
deadline_s = time.monotonic() + float(sys.argv[1])
block = os.urandom(1 << 20)
while True:
    fd = os.open("/big", os.O_WRONLY | os.O_CREAT | os.O_TRUNC)
    try:
        while True:
            if os.write(fd, block) < len(block): os.write(fd, b"x" * (1 << 20))
    except OSError:
        if time.monotonic() > deadline_s: raise
    finally:
        os.close(fd)
"""

FILE_OPENER_SCRIPT = """
import os, sys, time
deadline_s = time.monotonic() + float(sys.argv[1])
while True:
    fds = []
    try:
        while True: fds.append(os.open("/etc/passwd", os.O_RDONLY))
    except OSError:
        if time.monotonic() > deadline_s: raise
    for fd in fds: os.close(fd)
"""

LOG_FLOODER_SCRIPT = """
import os
line = (b"y" * 99 + b"\\n") * 600
while True: os.write(1, line)
"""

BUSY_APP_SCRIPT = """
import os
for _ in range(os.cpu_count() - 1):
    if not os.fork(): break
while True: pass
"""

BUILD_COMMANDS = """
while :; do
    cp -r /usr/lib/python3.* /tmp/app
    python3 -m compileall -q -f -j 0 /tmp/app
    tar -c -C /tmp app | zstd -T0 >/tmp/slug
    rm -r /tmp/app
done
"""

BACKUP_COMMANDS = """
export RESTIC_REPOSITORY=/tmp/repository RESTIC_PASSWORD=benchmark
restic init
cp -a /tmp/repository /tmp/empty
while :; do
    restic backup --quiet --no-cache /usr
    rm -r /tmp/repository
    cp -a /tmp/empty /tmp/repository
done
"""

CLIENT_SCRIPT = """
import json, socket, sys, time
with open("/proc/self/comm", "w") as name: name.write("probe-client")
host, port, duration_s, requests_per_s = sys.argv[1], int(sys.argv[2]), float(sys.argv[3]), float(sys.argv[4])
connection = socket.create_connection((host, port), timeout=30)
connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
samples_ms, sent_at_s, failure_count = [], [], 0
start_s = time.monotonic()
for number in range(int(duration_s * requests_per_s)):
    due_s = start_s + number / requests_per_s
    if (pause_s := due_s - time.monotonic()) > 0: time.sleep(pause_s)
    sent_s = time.monotonic()
    connection.sendall(b"GET / HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n")
    response = b""
    while not response.endswith(b"x" * 1024): response += connection.recv(65536) or sys.exit("connection closed")
    failure_count += not response.startswith(b"HTTP/1.1 200 ")
    samples_ms.append(1000 * (time.monotonic() - sent_s))
    sent_at_s.append(sent_s)
print(json.dumps({"samples_ms": samples_ms, "sent_at_s": sent_at_s, "failure_count": failure_count}))
"""
"""Sends requests at a fixed rate on one connection. A delay counts only toward the slow request, not later ones."""


@dataclass(frozen=True)
class LatencyReport:
    """The latency and monotonic start time of each request, and the number of requests that failed."""

    samples_ms: tuple[float, ...]
    sent_at_s: tuple[float, ...]
    failure_count: int

    def between(self, start_s: float, end_s: float) -> LatencyReport:
        """Return the requests that were sent in an interval, and all failures."""
        selected = slice(bisect(self.sent_at_s, start_s), bisect(self.sent_at_s, end_s))
        return LatencyReport(self.samples_ms[selected], self.sent_at_s[selected], self.failure_count)

    def percentile_ms(self, percent: float) -> float:
        """Return the nearest-rank percentile in milliseconds. `percent` is from 0 to 100."""
        return sorted(self.samples_ms)[max(0, math.ceil(len(self.samples_ms) * percent / 100) - 1)]


def spec(node: LabNode, job_id: str, script: str, *args: str, **options: object) -> JobSpec:
    """Return the spec of a Python job with the default limits, weights and protections."""
    options.setdefault("resources", Resources())
    return node.spec(job_id, "/usr/bin/python3", "-c", script, *args, image="system", **options)


def start_service(node: LabNode) -> Job:
    """Start the well-behaved service, and wait until it is up."""
    node.start(spec(node, "service", SERVICE_SCRIPT, ports=(Port(service="service"),)))
    wait_until("the service is running", lambda: node.job("service").status == "running", 180)
    return node.wait_up("service")


def hostile_specs(node: LabNode, duration_s: float, resources: Resources | None = None) -> list[JobSpec]:
    """Return the specs of the five hostile jobs.

    The memory hog, the disk filler and the file opener keep hitting their limits for `duration_s`, and then fail. The
    fork bomb and the log flooder never exit.
    """
    options = {"resources": resources or Resources()}
    return [
        spec(node, "hog", MEMORY_HOG_SCRIPT, str(duration_s), **options),
        spec(node, "bomb", FORK_BOMB_SCRIPT, **options),
        spec(node, "filler", DISK_FILLER_SCRIPT, str(duration_s), **options),
        spec(node, "opener", FILE_OPENER_SCRIPT, str(duration_s), **options),
        spec(node, "flooder", LOG_FLOODER_SCRIPT, **options),
    ]


def everyday_specs(node: LabNode) -> list[JobSpec]:
    """Return an endless build, backup and busy app, with the platform's priorities. Needs the image `restic`."""
    return [
        node.spec("build", "sh", "-ec", BUILD_COMMANDS, image="system", resources=Resources(is_batch=True)),
        node.spec("backup", "sh", "-ec", BACKUP_COMMANDS, image="restic", resources=Resources(is_batch=True)),
        spec(node, "busy", BUSY_APP_SCRIPT, ports=(Port(),)),
    ]


def measure_latency_from_host(
    node: LabNode, service: Job, duration_s: float, requests_per_s: float = 100.0
) -> LatencyReport:
    """Measure the service's latency from a host process.

    Raises:
        AssertionError: The service closed the connection or did not respond within 30 s.
    """
    args = (service.host_ip, str(service.ports[0]), str(duration_s), str(requests_per_s))
    result = node.python("-c", CLIENT_SCRIPT, *args, timeout_s=duration_s * 5 + 120)
    assert result.returncode == 0, result.stderr
    return msgspec.json.decode(result.stdout, type=LatencyReport)


def measure_latency_from_job(
    node: LabNode, service: Job, duration_s: float, requests_per_s: float = 100.0
) -> LatencyReport:
    """Measure the service's latency from a job that has a port on the host's network, like the router.

    Raises:
        AssertionError: The service closed the connection or did not respond within 30 s.
    """
    job_id = f"client-{secrets.token_hex(4)}"
    args = (service.host_ip, str(service.ports[0]), str(duration_s), str(requests_per_s))
    node.start(spec(node, job_id, CLIENT_SCRIPT, *args, ports=(Port(),), has_host_network=True))
    time.sleep(duration_s)  # polling hostd would take CPU time from the measured jobs
    wait_until("the client has exited", lambda: node.wait_ended(job_id).ended_at, duration_s * 5 + 120)
    log_lines = node.log(job_id)
    assert node.job(job_id).exit_status == 0, log_lines
    return msgspec.json.decode(log_lines[-1], type=LatencyReport)
