"""Measure how hostile clients at a member's Raft port affect latency, memory and state.

Run `make hostile-clients`. While a legitimate client writes and reads, an attacker in another network namespace runs
these attacks:

- A port scan.
- Random bytes.
- TLS records and frames with oversized lengths.
- Idle connections.
- Certificates that have expired, have the wrong role or were issued by another CA.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import os
import random
import socket
import ssl
import statistics
import sys
import time
from collections.abc import Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path

from hostd.node.ca import CertificateAuthority
from tests.discovery.crash import rounds
from tests.discovery.crash.rounds import CrashTestCluster
from tests.discovery.crash.targets import RAFT_PORT, REPO_ROOT, DiscoveryTarget, member_environment

ATTACKER_MODULE = "tests.discovery.crash.hostile_clients"
ATTACKS = ("scan", "noise", "oversized", "idle", "certificates")
MEMORY_GROWTH_MAX_BYTES = 96 * 1024 * 1024
LATENCY_SAMPLE_COUNT = 150


# The attacker, which runs in its own process


async def _send_noise(address: tuple[str, int], end_s: float) -> int:
    count = 0
    rng = random.Random(1)
    while time.monotonic() < end_s:
        count += 1
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection(*address)
            writer.write(rng.randbytes(rng.choice([1, 5, 100, 5000, 200_000])))
            with contextlib.suppress(OSError, TimeoutError):
                async with asyncio.timeout(0.5):
                    await writer.drain()
            writer.close()
        await asyncio.sleep(0.005)
    return count


async def _scan_ports(address: tuple[str, int], end_s: float) -> int:
    """Return the number of open ports other than the Raft port."""
    open_port_count = 0
    for port in range(1, 12_000):
        with socket.socket() as sock:
            sock.settimeout(0.2)
            open_port_count += sock.connect_ex((address[0], port)) == 0 and port != address[1]
    del end_s
    return open_port_count


async def _hold_idle_connections(address: tuple[str, int], end_s: float, count: int) -> int:
    """Hold `count` connections, half of them mid-handshake, and keep replacing the oldest."""
    connections: list[socket.socket] = []
    opened_count = 0
    while time.monotonic() < end_s:
        if len(connections) >= count:
            connections.pop(0).close()
            await asyncio.sleep(0.01)
        sock = socket.socket()
        sock.setblocking(False)
        sock.connect_ex(address)
        connections.append(sock)
        opened_count += 1
        if opened_count % 2:
            await asyncio.sleep(0)
            with contextlib.suppress(OSError):
                sock.send(b"\x16\x03\x01\x02\x00\x01")
        if opened_count > count:
            await asyncio.sleep(0.002)
    return opened_count


def _tls_context(work_dir: Path, name: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    if name:
        context.load_cert_chain(work_dir / f"{name}.pem")
    return context


async def _exchange(address: tuple[str, int], context: ssl.SSLContext, raw: bytes) -> bytes:
    """Send bytes over TLS and return the response, which is empty if the member closes the connection."""
    try:
        async with asyncio.timeout(3.0):
            reader, writer = await asyncio.open_connection(*address, ssl=context)
            try:
                writer.write(raw)
                await writer.drain()
                return await reader.read(1000)
            finally:
                writer.transport.abort()
    except (OSError, TimeoutError):
        return b""


async def _send_oversized(address: tuple[str, int], end_s: float, work_dir: Path) -> int:
    """Send oversized TLS records. With a valid member certificate, also send frames that declare 4 GiB."""
    count = 0
    while time.monotonic() < end_s:
        await _exchange(address, _tls_context(work_dir, "z"), b"\xff\xff\xff\xff" + bytes(100_000))
        with contextlib.suppress(OSError):
            _, writer = await asyncio.open_connection(*address)
            writer.write(b"\x16\x03\x03\xff\xff" + bytes(70_000))
            writer.close()
        count += 2
        await asyncio.sleep(0.02)
    return count


async def _present_bad_certificates(address: tuple[str, int], end_s: float, work_dir: Path) -> int:
    """Return the number of connections with an unacceptable certificate that received a response."""
    response_count = 0
    while time.monotonic() < end_s:
        for name in ("", "other", "expired", "role"):
            response_count += bool(await _exchange(address, _tls_context(work_dir, name), b"\x00\x00\x00\x05hello"))
        await asyncio.sleep(0.05)
    return response_count


async def attack(kind: str, address: tuple[str, int], duration_s: float, work_dir: Path, idle_count: int) -> int:
    end_s = time.monotonic() + duration_s
    if kind == "noise":
        return await _send_noise(address, end_s)
    if kind == "scan":
        return await _scan_ports(address, end_s)
    if kind == "idle":
        return await _hold_idle_connections(address, end_s, idle_count)
    return await (_send_oversized if kind == "oversized" else _present_bad_certificates)(address, end_s, work_dir)


# The driver


def _write_certificates(work_dir: Path, ca: CertificateAuthority) -> None:
    month_ago = datetime.now(UTC) - timedelta(days=30)
    for name, raw in (
        ("z", ca.issue_member("z")),
        ("other", CertificateAuthority.create().issue_member("a")),
        ("expired", ca.issue_member("a", days=1, not_before=month_ago)),
        ("role", ca.issue_client("a")),
    ):
        (work_dir / f"{name}.pem").write_bytes(raw)


async def _latency_s(cluster: CrashTestCluster) -> float:
    """Return the median time of a write and a read."""
    store = cluster.stores["a"]
    durations_s = []
    for _ in range(LATENCY_SAMPLE_COUNT):
        start_s = time.monotonic()
        await store.put("served", b"served:0:", wants_previous=False)
        await store.get("served")
        durations_s.append(time.monotonic() - start_s)
        await asyncio.sleep(0.005)
    return statistics.median(durations_s)


def _memory_bytes(pid: int) -> int:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


async def run(duration_s: float, idle_count: int, kinds: Sequence[str] = ATTACKS) -> list[str]:
    """Run the attacks sequentially and return one summary line for each."""
    lines = []
    async with rounds.running_cluster(DiscoveryTarget(sync_s=0.0, compact_entries=20_000)) as cluster:
        tls = cluster.work_dir / "tls"
        _write_certificates(tls, cluster.ca)
        victim = cluster.members[0]
        for kind in kinds:
            before_s, baseline_bytes = await _latency_s(cluster), _memory_bytes(victim.pid)
            keys_before, _ = await cluster.stores["a"].range("t")
            process = await asyncio.create_subprocess_exec(
                *cluster.network.netns_command("b", sys.executable, "-m", ATTACKER_MODULE),
                "--attack", kind, "--work-dir", str(tls),
                "--address", cluster.network.address("a"), "--seconds", str(duration_s), "--idle", str(idle_count),
                stdout=asyncio.subprocess.PIPE, env=member_environment(), cwd=REPO_ROOT,
            )  # fmt: skip
            async with asyncio.TaskGroup() as group:
                attacker = group.create_task(process.communicate())
                await asyncio.sleep(min(2.0, duration_s / 3))
                samples_s: list[float] = []
                growth_bytes = 0
                while not samples_s or not attacker.done():
                    samples_s.append(await _latency_s(cluster))
                    growth_bytes = max(growth_bytes, _memory_bytes(victim.pid) - baseline_bytes)
            output, _ = await attacker
            count, during_s = int(output), statistics.median(samples_s)
            lines.append(
                f"{kind}: {count}; latency {before_s * 1000:.1f} ms before, {during_s * 1000:.1f} ms during "
                f"({during_s / before_s:.2f}x, at worst {max(samples_s) / before_s:.2f}x in {len(samples_s)} samples); "
                f"memory {growth_bytes / 2**20:+.1f} MiB"
            )
            print(lines[-1], flush=True)
            assert process.returncode == 0
            assert growth_bytes < MEMORY_GROWTH_MAX_BYTES, lines[-1]
            assert kind not in ("scan", "certificates") or count == 0, lines[-1]
            assert (await cluster.stores["a"].range("t"))[0] == keys_before
        assert await cluster.wait_ready()
        assert [problem for member in cluster.members for problem in member.problems] == []
    return lines


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.discovery.crash.hostile_clients")
    parser.add_argument("--seconds", type=float, default=120.0, help="duration of each attack")
    parser.add_argument("--idle", type=int, default=2000, help="number of idle connections")
    parser.add_argument("--kinds", nargs="+", choices=ATTACKS, default=ATTACKS, help="attacks to run")
    parser.add_argument("--attack", choices=ATTACKS, help="run as the attacker (internal)")
    parser.add_argument("--address", default="")
    parser.add_argument("--work-dir", type=Path, default=Path())
    args = parser.parse_args()
    if args.attack:
        print(asyncio.run(attack(args.attack, (args.address, RAFT_PORT), args.seconds, args.work_dir, args.idle)))
    else:
        asyncio.run(run(args.seconds, args.idle, args.kinds))
    return 0


if __name__ == "__main__":
    sys.exit(main())
