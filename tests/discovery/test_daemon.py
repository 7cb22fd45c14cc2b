"""Tests of the daemon as a process. It must keep every acknowledged write, no matter when it is killed."""

from __future__ import annotations

import asyncio
import random
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import pytest

from discovery.client import Store
from discovery.daemon import SETTINGS, run
from discovery.wire.errors import Internal, Invalid, ServiceError
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.contexts import client_context
from hostd.node.ca import CertificateAuthority
from tests.discovery.conftest import TIMEOUT_S, DaemonProcess
from tests.discovery.members import write_member_certificate
from tests.support.ports import free_port


class ConcurrentWriters:
    """Clients that write unique values until the first error, and record the acknowledged ones."""

    def __init__(self, address: str, target_key_count: int) -> None:
        self.address = address
        self.target_key_count = target_key_count
        self.acknowledged: dict[str, bytes] = {}
        self.attempted: dict[str, bytes] = {}
        self.target_reached = asyncio.Event()

    async def write(self, store: Store, writer: int, round: int) -> None:
        number = 0
        while True:
            number += 1
            key, value = f"w/{writer}/{number % 50}", f"{round}-{writer}-{number}".encode()
            self.attempted[key] = value
            try:
                await store.put(key, value + b"x" * random.randrange(2000))
            except ServiceError:
                return
            self.acknowledged[key] = value
            if len(self.acknowledged) > self.target_key_count:
                self.target_reached.set()

    async def run(self, writer_count: int, round: int) -> None:
        async with Store(self.address) as store, asyncio.TaskGroup() as tasks:
            for writer in range(writer_count):
                tasks.create_task(self.write(store, writer, round))


@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.slow
async def test_sigkill_under_load_keeps_acknowledged_writes(process: DaemonProcess, seed: int) -> None:
    rng = random.Random(seed)
    process.start()
    for round in range(5):
        writers = ConcurrentWriters(process.address, rng.randrange(50, 300))
        async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as tasks:
            tasks.create_task(writers.run(8, round))
            await writers.target_reached.wait()
            await asyncio.sleep(rng.random() * 0.05)
            process.kill()
        process.start()
        async with Store(process.address) as store:
            stored = {item.key: item.value.rstrip(b"x") for item in (await store.range("w/")).items}
        for key, value in writers.acknowledged.items():
            # The write in flight may or may not have been applied, but an older value must not reappear.
            assert stored[key] in (value, writers.attempted[key]), key
    assert "CRITICAL" not in process.log


@pytest.mark.slow
async def test_sigkill_during_compaction_keeps_acknowledged_writes(process: DaemonProcess) -> None:
    """Large values grow the log quickly, so snapshots are frequent."""
    process.start()
    acknowledged: dict[str, bytes] = {}

    async def write(store: Store, writer: int) -> None:
        number = 0
        while True:
            number += 1
            value = b"%d" % number + b"x" * 900_000
            try:
                await store.put(f"w/{writer}", value)
            except ServiceError:
                return
            acknowledged[f"w/{writer}"] = value

    for _ in range(3):
        async with asyncio.timeout(60), Store(process.address) as store, asyncio.TaskGroup() as tasks:
            for writer in range(3):
                tasks.create_task(write(store, writer))
            while not list((process.directory / "state").glob("snapshot-*.tmp")):
                await asyncio.sleep(0.001)
            process.kill()
        process.start()
        async with Store(process.address) as store:
            for key, value in acknowledged.items():
                item = await store.get(key)
                assert item is not None
                assert int(item.value.split(b"x")[0]) >= int(value.split(b"x")[0])


async def test_torn_tail_is_truncated_and_logged(process: DaemonProcess) -> None:
    process.start()
    async with Store(process.address) as store:
        for n in range(5):
            await store.put(f"k{n}", b"v")
    process.kill()
    segment = next((process.directory / "state").glob("journal-*"))
    with segment.open("ab") as file:
        file.write(b"\xd5HR\x1e half a record")
    process.start()
    async with Store(process.address) as store:
        assert len((await store.range("k")).items) == 5
    assert "torn tail" in process.log


async def test_corrupt_log_is_refused_with_a_clear_message(process: DaemonProcess) -> None:
    process.start()
    async with Store(process.address) as store:
        for n in range(5):
            await store.put(f"key-{n}", b"v")
    process.kill()
    segment = next((process.directory / "state").glob("journal-*"))
    raw = bytearray(segment.read_bytes())
    raw[raw.find(b"key-1")] ^= 0xFF
    segment.write_bytes(raw)
    process.start(is_expected_up=False)
    assert process.child is not None
    assert process.child.wait(TIMEOUT_S) == Internal.exit_code
    assert "is corrupt at byte" in process.log
    assert "Traceback" not in process.log


async def test_leases_survive_a_restart_and_then_expire(process: DaemonProcess) -> None:
    process.start()
    async with Store(process.address) as store:
        lease = await store.lease_grant(2)
        await store.put("a", b"1", lease=lease)
        process.kill()
        process.start()
        assert await store.lease_keep_alive(lease) == 2
        async with asyncio.timeout(TIMEOUT_S):
            async for event in store.watch("a"):
                if event.value is None and not event.is_current:
                    break


@pytest.mark.timing
def test_sigterm_stops_the_daemon_promptly_despite_open_watches(process: DaemonProcess) -> None:
    process.start()
    received = threading.Event()

    def follow() -> None:
        try:
            for _ in SyncHttpClient(process.address).events("/instances", dict, {"follow": "1"}):
                received.set()
        except ServiceError:
            pass

    watch_thread = threading.Thread(target=follow)
    watch_thread.start()
    assert received.wait(TIMEOUT_S)
    assert process.child is not None
    process.child.send_signal(signal.SIGTERM)
    assert process.child.wait(1.5) == 0
    watch_thread.join(TIMEOUT_S)
    assert not (process.directory / "d.sock").exists()


def test_state_and_socket_are_accessible_only_to_the_owner(process: DaemonProcess) -> None:
    process.start()
    state = process.directory / "state"
    assert state.stat().st_mode & 0o077 == 0
    assert all(path.stat().st_mode & 0o077 == 0 for path in state.iterdir())
    assert (process.directory / "d.sock").stat().st_mode & 0o077 == 0


def test_second_daemon_reports_that_the_state_is_in_use(process: DaemonProcess, tmp_path: Path) -> None:
    process.start()
    second_daemon = subprocess.run(
        [sys.executable, "-m", "discovery.daemon",
         "--state-dir", str(tmp_path / "state"), "--socket", str(tmp_path / "o")],
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        cwd=Path(__file__).parents[2],
    )  # fmt: skip
    assert second_daemon.returncode == 75
    assert "in use" in second_daemon.stderr


@pytest.mark.timing
def test_idle_daemon_uses_almost_no_cpu(process: DaemonProcess) -> None:
    def cpu_ticks() -> int:
        assert process.child is not None
        fields = Path(f"/proc/{process.child.pid}/stat").read_text().rsplit(")")[1].split()
        return int(fields[11]) + int(fields[12])

    process.flags = ["--dns-address", "127.0.0.1:0"]
    process.start()
    time.sleep(0.5)
    before = cpu_ticks()
    time.sleep(3.0)
    assert cpu_ticks() - before <= 1  # 0.33 % of a core


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"tls_ca": "ca"}, "requires tls_ca and tls_cert"),
        ({"tls_cert": "cert"}, "requires tls_ca and tls_cert"),
        ({"initial_members": "a=a:1"}, "requires tls_ca and tls_cert"),
        ({"tls_ca": "ca", "tls_cert": "cert", "raft_address": ":1"}, "invalid address ':1'"),
        ({"tls_ca": "ca", "tls_cert": "cert", "initial_members": "b=b:1,c=c:x"}, "invalid address 'c:x'"),
        ({"tls_ca": "ca", "tls_cert": "cert", "member_id": "a", "initial_members": "b=b:1, a=a:1"}, "lists a at a:1"),
        ({"members": "https://a:1,b:1"}, "invalid URL 'b:1'"),
        ({"members": "https://a:1", "tls_ca": "/missing", "tls_cert": "cert"}, "cannot load tls_ca"),
    ],
)
async def test_inconsistent_settings_are_refused_before_any_file_is_created(
    tmp_path: Path, options: dict[str, str], message: str
) -> None:
    paths = {"state_dir": tmp_path / "state", "socket": tmp_path / "run/d.sock"}
    with pytest.raises(Invalid, match=message):
        await asyncio.wait_for(
            run({setting.name: setting.default for setting in SETTINGS} | paths | options), TIMEOUT_S
        )
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("is_agent", [False, True])
async def test_api_is_served_over_tls_if_configured(address: str, tmp_path: Path, is_agent: bool) -> None:
    ca, listen = CertificateAuthority.create(), f"127.0.0.1:{free_port()}"
    ca_file, _ = write_member_certificate(ca, tmp_path, "a")
    server_file, client_file = tmp_path / "server.pem", tmp_path / "client.pem"
    server_file.write_bytes(ca.issue_server(["127.0.0.1"]))
    client_file.write_bytes(ca.issue_client("client", role="controller"))
    process = DaemonProcess(tmp_path / "p", ["--members", address] if is_agent else [])
    process.flags += [f"--api-listen={listen}", f"--api-ca={ca_file}", f"--api-cert={server_file}"]
    process.directory.mkdir()
    tls = client_context(str(client_file), str(client_file), ca_file.read_text())
    process.start(is_expected_up=False)
    try:
        async with Store(f"https://{listen}", tls=tls, timeout_s=120) as store:
            assert await store.get("missing") is None
        assert await asyncio.to_thread(process.stop) == 0
    finally:
        process.kill()


def test_incomplete_api_settings_stop_the_daemon_with_a_usage_error(process: DaemonProcess) -> None:
    process.flags = ["--api-listen=127.0.0.1:0", "--api-ca=ca"]
    process.start(is_expected_up=False)
    assert process.child is not None
    assert process.child.wait(120) == Invalid.exit_code
    assert "api_listen requires api_ca and api_cert" in process.log


@pytest.mark.parametrize(("flags", "ttl_min_s"), [([], 2), (["--election-timeout-s=2.5"], 10)])
async def test_shortest_lease_follows_the_election_timeout(
    process: DaemonProcess, flags: list[str], ttl_min_s: int
) -> None:
    process.flags += flags
    process.start()
    async with Store(process.address) as store:
        granted_ttls_s = [await store.lease_keep_alive(await store.lease_grant(ttl_s)) for ttl_s in (1, 20)]
    assert granted_ttls_s == [ttl_min_s, 20]
