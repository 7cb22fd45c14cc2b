"""The commands that replace the store, with a real store on disk."""

from __future__ import annotations

import json
import stat
import sys
from pathlib import Path

import pytest
from starlette.responses import Response

from discovery.client import Store
from discovery.wire.errors import NotFound
from hostd.cli import discovery
from hostd.node import identity, state_format
from hostd.node.cluster import roster
from hostd.types.cluster import Node, Roster
from tests.discovery.conftest import running_daemon
from tests.hostd.stand_in import StandInNode


async def test_new_cluster_is_forced_only_without_a_leader_and_with_consent(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def refusal(options: str) -> str:
        return (await stand_in.hostd(f"discovery force-new-cluster {options}")).stderr

    monkeypatch.setattr(discovery, "_restart_discovery", None)  # it would signal this process
    assert "the store has a leader, a, and needs no recovery" in await refusal("--accept-data-loss")
    assert "pass --accept-data-loss" in await refusal("--ignore-leader")
    stand_in.set_store_status("abc", leader_id="")
    assert "pass --accept-data-loss" in await refusal("")
    identity.retire(stand_in.config, "removed")
    assert "Node a was removed" in await refusal("--accept-data-loss")
    stand_in.configure(store="https://192.0.2.9:2379", store_ca="ca.pem", store_cert="client.pem")
    assert "uses the external store" in await refusal("--accept-data-loss")


async def test_restored_snapshot_replaces_the_store_and_keeps_the_previous_one(
    stand_in: StandInNode, tmp_path: Path
) -> None:
    run_dir, file = stand_in.directory / "run", tmp_path / "snapshot"
    stand_in.configure(run_dir=run_dir, raft_address="127.0.0.1:4001")
    config = stand_in.config
    state_format.initialize(config.state_dir)
    config.discovery_socket.parent.mkdir(parents=True)
    async with (
        running_daemon(config.discovery_state_dir, config.discovery_socket),
        Store(f"unix://{config.discovery_socket}") as store,
    ):
        revision = await store.put("/saved", b"value")
        assert f"1 keys as of revision {revision}" in (await stand_in.hostd(f"discovery snapshot save {file}")).stdout
        await store.put("/later", b"value")
        assert (await stand_in.hostd(f"discovery snapshot save {file}")).status == 75
    assert (list(tmp_path.iterdir()), stat.S_IMODE(file.stat().st_mode)) == ([file], 0o600)
    assert "--discard-current" in (await stand_in.hostd(f"discovery snapshot restore {file}")).stderr
    result = await stand_in.hostd(f"discovery snapshot restore {file} --discard-current")
    (old_store,) = config.state_dir.glob("discovery.before-*")
    assert result.stdout == f"restored 1 keys as of revision {revision}\nthe previous store is in {old_store}\n"


async def test_stopped_store_is_forced_offline_and_the_superseded_nodes_are_named(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.configure(run_dir=stand_in.directory / "stopped")
    config, calls = stand_in.config, stand_in.directory / "calls"
    roster.write(config, Roster(nodes={id: Node(id=id, address="192.0.2.1") for id in "cab"}))
    stand_in.add_program("python", f'echo "$*" >{calls}; echo {{}}')
    monkeypatch.setattr(sys, "executable", f"{stand_in.directory}/bin/python")
    assert "Superseded: b, c." in (await stand_in.hostd("discovery force-new-cluster --accept-data-loss")).stdout
    assert calls.read_text() == f"-I -m discovery.raft.offline force --state-dir {config.discovery_state_dir}\n"
    stand_in.configure(store="https://etcd:2379", store_ca="ca", store_cert="cert")
    assert (await stand_in.hostd("discovery snapshot restore /nonexistent")).status == NotFound.exit_code
    assert (await stand_in.hostd(f"discovery snapshot restore {calls}")).status == 0
    key_file = config.state_dir / "encryption/keys"
    assert calls.read_text() == f"-I -m discovery.proxy.migrate {calls} https://etcd:2379 ca cert {key_file}\n"


async def test_snapshot_replaces_a_file_only_after_it_is_verified(
    stand_in: StandInNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "snapshot"
    file.write_text("old")
    stand_in.config.discovery_socket.unlink()
    stand_in.config.discovery_socket.symlink_to(stand_in.config.api_socket)
    stand_in.api.responses["GET /snapshot"] = lambda: Response(b"new")
    monkeypatch.setattr(sys, "executable", f"{stand_in.directory}/bin/python")
    for script, content in (("exit 1", "old"), ("echo {}", "new")):
        stand_in.add_program("python", script)
        result = await stand_in.hostd(f"discovery snapshot save {file} --replace --json")
        assert (list(tmp_path.iterdir()), file.read_text()) == ([file], content)
    assert json.loads(result.stdout)["size_bytes"] == 3
