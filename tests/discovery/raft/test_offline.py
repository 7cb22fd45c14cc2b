"""Save, verify and restore snapshot files, including crashes during a restore."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from discovery.client import Store
from discovery.errors import Compacted
from discovery.raft import offline
from discovery.raft.membership import config as membership
from discovery.raft.storage import snapshot
from discovery.raft.storage.disk import DiskIO
from discovery.raft.storage.wal import WriteAheadLog
from discovery.store import codec
from discovery.store.operations import LeaseGrant, Operation, PutRequest, RangeRequest, StateSnapshot, StoreCommand
from discovery.types import StoreStatus
from discovery.wire.errors import Conflict, Invalid, NotFound
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.cli import main as cli
from hostd.node import state_format
from tests.discovery.conftest import DaemonProcess
from tests.discovery.proxy.support import running_agent
from tests.support.waiting import async_wait_until


@pytest.fixture
def store_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[DaemonProcess]:
    """Run a discovery daemon at the paths where the `hostd` commands expect it."""
    monkeypatch.setenv("HOSTD_STATE_DIR", str(tmp_path / "lib"))
    monkeypatch.setenv("HOSTD_RUN_DIR", str(tmp_path / "run"))
    (tmp_path / "run" / "discovery").mkdir(parents=True)
    state_format.initialize(tmp_path / "lib")
    process = DaemonProcess(tmp_path / "run" / "discovery")
    (tmp_path / "run" / "discovery" / "discovery.sock").symlink_to("d.sock")
    process.flags = ["--state-dir", str(tmp_path / "lib" / "discovery"), "--member-id", "host-1"]
    process.start()
    yield process
    if process.child is not None and process.child.poll() is None:
        process.kill()


async def write_keys(process: DaemonProcess, *keys: str) -> None:
    async with Store(process.address) as store:
        for key in keys:
            await store.put(key, b"v")


async def stored_keys(process: DaemonProcess) -> list[str]:
    async with Store(process.address) as store:
        return [item.key for item in (await store.range("")).items]


def run_discovery_cli(*args: str) -> int:
    return cli.main(["discovery", *args])


async def test_snapshot_commands_save_and_restore_the_store(
    store_process: DaemonProcess, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    await write_keys(store_process, "a", "b")
    file = tmp_path / "store.snapshot"
    assert run_discovery_cli("snapshot", "save", str(file), "--json") == 0
    summary = json.loads(capsys.readouterr().out)
    assert (summary["keys"], summary["revision"], summary["size_bytes"]) == (2, 3, file.stat().st_size)
    assert file.stat().st_mode & 0o077 == 0
    assert run_discovery_cli("snapshot", "save", str(file)) == Conflict.exit_code
    assert "--replace" in capsys.readouterr().err
    await write_keys(store_process, "c")
    assert run_discovery_cli("snapshot", "restore", str(file)) == Conflict.exit_code
    assert "--discard-current" in capsys.readouterr().err
    assert await stored_keys(store_process) == ["a", "b", "c"]

    store_process.stop()
    assert run_discovery_cli("snapshot", "restore", str(file), "--discard-current") == 0
    assert "restored 2 keys as of revision 3" in capsys.readouterr().out
    store_process.start()
    assert await stored_keys(store_process) == ["a", "b"]
    await write_keys(store_process, "d")
    store_process.kill()
    store_process.start()
    assert await stored_keys(store_process) == ["a", "b", "d"]
    async with Store(store_process.address) as store:
        assert (await store.range("")).revision == 3 + offline.REVISION_BUMP + 1
        with pytest.raises(Compacted):  # noqa: PT012 — a client that saw "c" at revision 4 must not resume
            async for event in store.watch("", from_revision=5):
                assert event.is_current
    # The replaced store is intact and can be moved back.
    store_process.stop()
    shutil.rmtree(tmp_path / "lib" / "discovery")
    (tmp_path / "lib" / "discovery.before-1").rename(tmp_path / "lib" / "discovery")
    store_process.start()
    assert await stored_keys(store_process) == ["a", "b", "c"]


async def test_running_daemon_switches_to_the_restored_store_on_restart(
    store_process: DaemonProcess, tmp_path: Path
) -> None:
    """In production, hostd restarts the daemon."""
    await write_keys(store_process, "a")
    file = tmp_path / "store.snapshot"
    assert run_discovery_cli("snapshot", "save", str(file)) == 0
    await write_keys(store_process, "b")
    offline.stage_snapshot(file, tmp_path / "lib" / "discovery", may_discard=True)
    with pytest.raises(Conflict):
        offline.adopt_staged(tmp_path / "lib" / "discovery")
    assert await stored_keys(store_process) == ["a", "b"]
    store_process.kill()
    store_process.start()
    assert await stored_keys(store_process) == ["a"]
    assert "switched to the staged store" in store_process.log


async def test_status_members_and_metrics_describe_the_store(
    store_process: DaemonProcess, capsys: pytest.CaptureFixture[str]
) -> None:
    await write_keys(store_process, "a")
    assert run_discovery_cli("status", "--json") == 0
    status = json.loads(capsys.readouterr().out)
    assert (status["role"], status["member_id"], status["keys"], status["revision"]) == ("leader", "host-1", 1, 2)
    assert run_discovery_cli("status") == 0
    assert "revision:" in capsys.readouterr().out
    assert run_discovery_cli("members") == 0
    assert "host-1" in capsys.readouterr().out
    text = SyncHttpClient(store_process.address).request("GET", "/metrics").decode()
    assert "discovery_revision 2.0\n" in text
    assert "discovery_is_leader 1.0\n" in text
    assert "discovery_proposals_total 1.0\n" in text
    samples = dict(line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#"))
    assert len(samples) == sum(not line.startswith("#") for line in text.splitlines()), "duplicate sample names"
    assert float(samples["discovery_log_sync_seconds_count"]) >= 2
    assert samples['discovery_log_sync_seconds_bucket{le="+Inf"}'] == samples["discovery_log_sync_seconds_count"]
    assert float(samples["discovery_log_sync_seconds_sum"]) > 0
    assert SyncHttpClient(store_process.address).request("GET", "/status", into=StoreStatus).lease_count == 0


def test_commands_print_a_hint_when_the_daemon_is_not_running(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("HOSTD_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("HOSTD_RUN_DIR", str(tmp_path))
    for args in (("status",), ("members",), ("snapshot", "save", str(tmp_path / "x"))):
        assert run_discovery_cli(*args) == 69
        assert "sudo hostd up" in capsys.readouterr().err
    assert run_discovery_cli("snapshot", "restore", str(tmp_path / "nothing")) == NotFound.exit_code
    assert list(tmp_path.iterdir()) == []


async def test_snapshot_truncated_or_corrupted_at_any_byte_is_refused(
    store_process: DaemonProcess, tmp_path: Path
) -> None:
    await write_keys(store_process, "a", "b")
    file, directory = tmp_path / "store.snapshot", tmp_path / "other"
    assert run_discovery_cli("snapshot", "save", str(file)) == 0
    original_content = file.read_bytes()
    for offset_bytes in range(len(original_content)):
        file.write_bytes(original_content[:offset_bytes])
        with pytest.raises(Invalid):
            offline.read_snapshot(file)
        file.write_bytes(
            original_content[:offset_bytes]
            + bytes([original_content[offset_bytes] ^ 0x10])
            + original_content[offset_bytes + 1 :]
        )
        with pytest.raises(Invalid):
            offline.stage_snapshot(file, directory, may_discard=True)
    assert not directory.exists()
    assert not offline.sibling_path(directory, ".next").exists()


class SimulatedPowerFailure(BaseException):
    """Simulates a power failure."""


@pytest.mark.parametrize("step", range(12))
@pytest.mark.slow
async def test_crash_at_any_step_leaves_the_old_store_or_the_new_one(
    store_process: DaemonProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: int
) -> None:
    await write_keys(store_process, "a")
    file, directory = tmp_path / "store.snapshot", tmp_path / "lib" / "discovery"
    assert run_discovery_cli("snapshot", "save", str(file)) == 0
    await write_keys(store_process, "b")
    store_process.stop()
    steps_left = step

    def with_crash_point(function: object) -> object:
        def call(*args: object, **kwargs: object) -> object:
            nonlocal steps_left
            if steps_left == 0:
                raise SimulatedPowerFailure
            steps_left -= 1
            return function(*args, **kwargs)  # type: ignore[operator]

        return call

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", with_crash_point(Path.rename))
        patch.setattr(DiskIO, "rename", with_crash_point(DiskIO.rename))
        patch.setattr(Path, "mkdir", with_crash_point(Path.mkdir))
        patch.setattr(DiskIO, "sync_directory", with_crash_point(DiskIO.sync_directory))
        patch.setattr(shutil, "rmtree", with_crash_point(shutil.rmtree))
        try:
            offline.stage_snapshot(file, directory, may_discard=True)
            offline.adopt_staged(directory)
        except SimulatedPowerFailure:
            pass
    store_process.start()
    assert await stored_keys(store_process) in (["a"], ["a", "b"])
    if steps_left:
        assert await stored_keys(store_process) == ["a"], "without a crash the restore must complete"


async def test_agent_that_saw_lost_revisions_resyncs(store_process: DaemonProcess, tmp_path: Path) -> None:
    file, directory = tmp_path / "store.snapshot", tmp_path / "lib" / "discovery"
    await write_keys(store_process, "a")
    assert run_discovery_cli("snapshot", "save", str(file)) == 0
    async with running_agent(tmp_path / "a.sock", store_process.address) as agent:
        await write_keys(store_process, "lost-1", "lost-2")
        await async_wait_until("the agent has the writes", lambda: agent.mirror.state.revision == 4)
        store_process.stop()
        offline.stage_snapshot(file, directory, may_discard=True)
        store_process.start()
        await write_keys(store_process, "b", "c", "d")
        await async_wait_until(
            "the agent has resynced", lambda: agent.mirror.is_connected and agent.mirror.state.key_count == 4
        )
        result = agent.mirror.state.read(RangeRequest(key=b"\0", range_end=b"\0", keys_only=True))
        assert [record.key for record in result.records] == [b"a", b"b", b"c", b"d"]


def test_program_gives_a_restored_or_forced_member_a_new_cluster(
    tmp_path: Path, request: pytest.FixtureRequest
) -> None:
    umask = os.umask(0o022)
    request.addfinalizer(lambda: os.umask(umask))
    directory, file = tmp_path / "state", tmp_path / "snapshot"
    file.write_bytes(b"".join(snapshot.encode_file(5, 2, codec.encode_state(StateSnapshot(3, 3, [], [], [])))))

    def run(*arguments: str) -> int:
        return offline.main([*arguments, f"--state-dir={directory}"])

    def cluster_id(expected_revision: int) -> int:
        identity, (store, *position) = membership.read_identity(directory), offline.load_store(directory)
        peer = membership.Peer("a", "a:1", identity.incarnation, is_voter=True)
        assert store.membership == membership.Membership(identity.cluster_id, (peer,))
        assert (store.state.revision, position) == (expected_revision, [5, 2])
        return identity.cluster_id

    assert (run("force"), run("force", "--on-next-start")) == (NotFound.exit_code, Conflict.exit_code)
    directory.mkdir()
    membership.save_identity(directory, membership.Identity("a", 1, cluster_id=7))
    assert run("force", "--on-next-start") == NotFound.exit_code, "the member has lost its log"
    assert (run("restore", str(file), "--address=a:1"), run("adopt")) == (0, 0)
    restored_id = cluster_id(3 + offline.REVISION_BUMP)
    assert (run("force"), run("force", "--on-next-start")) == (0, 0)
    assert len({7, restored_id, cluster_id(3 + 2 * offline.REVISION_BUMP)}) == 3
    assert directory.stat().st_mode & 0o077 == 0
    assert offline.apply_pending(directory).endswith("state.before-3")


def test_forced_cluster_keeps_the_whole_log_except_leased_keys(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    directory.mkdir()
    operations: list[Operation] = [LeaseGrant(id=1, ttl_s=9), PutRequest(key=b"leased", lease=1), PutRequest(key=b"k")]
    peers = (membership.Peer("a", "a:1", 1, True), membership.Peer("b", "b:1", 1))
    with closing(WriteAheadLog(directory)) as wal:
        wal.append(b"\x02" + membership.encode(membership.Membership(7, peers)), 1, 1)
        for id, operation in enumerate(operations, 2):
            wal.append(b"\x00" + codec.encode_command(StoreCommand(id=id, time_ms=0, operation=operation)), id, 1)
        wal.set_term(6, None)
    for error_class in (Conflict, NotFound):
        for force in (offline.request_force, offline.force_new_cluster):
            with pytest.raises(error_class):
                force(directory)
        membership.save_identity(directory, membership.Identity("b", 1, 7, lost_cluster_id=7))
    membership.save_identity(directory, membership.Identity("b", 1, 7))
    offline.request_force(directory)
    assert [bool(offline.apply_pending(directory)) for _ in range(2)] == [True, False]
    (machine, index, term), identity = offline.load_store(directory), membership.read_identity(directory)
    assert (index, term, machine.dedup.is_duplicate(4, 0)) == (4, 6, True)
    assert offline.summarize_state(machine.state) == {"revision": offline.REVISION_BUMP + 3, "keys": 1, "leases": 0}
    assert (machine.state.value(b"k"), machine.state.compacted_revision) == (b"", machine.state.revision)
    sole_voter = membership.Peer("b", "b:1", identity.incarnation, True)
    assert machine.membership == membership.Membership(identity.cluster_id, (sole_voter,))
