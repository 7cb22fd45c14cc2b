"""The saved roster survives corruption of either of its files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from hostd.config import HostdConfig, load
from hostd.node.cluster import roster
from hostd.types.cluster import ClusterRecord, Node, Roster

NODE_A, NODE_B = (Node(id=name, uuid=name * 32, address="192.0.2.1", joined_at=1) for name in "ab")
FULL_ROSTER = Roster(cluster=ClusterRecord(id="cluster"), nodes={"a": NODE_A, "b": NODE_B})
ROSTER_WITHOUT_B = roster.without_node(FULL_ROSTER, NODE_B)
CORRUPTIONS: dict[str, Callable[[Path], object]] = {
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:40]),
    "empty": lambda path: path.write_bytes(b""),
    "zeroed": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "not UTF-8": lambda path: path.write_bytes(path.read_bytes().replace(b"192", b"\xff")),
    "missing": Path.unlink,
}


@pytest.fixture
def config(tmp_path: Path) -> HostdConfig:
    return load({"state_dir": str(tmp_path)}, file=tmp_path / "none")


@pytest.mark.parametrize("corruption", CORRUPTIONS)
@pytest.mark.parametrize("name", ["nodes.json", "nodes.json.backup"])
def test_corrupt_file_is_restored(
    config: HostdConfig, name: str, corruption: str, caplog: pytest.LogCaptureFixture
) -> None:
    roster.write(config, FULL_ROSTER)
    roster.write(config, ROSTER_WITHOUT_B)
    path = config.state_dir / name
    original_bytes = path.read_bytes()
    CORRUPTIONS[corruption](path)
    assert roster.read(config) == ROSTER_WITHOUT_B
    roster.repair(config)
    assert path.read_bytes() == original_bytes
    assert f"{path} was missing, corrupt or out of date; restored it from " in caplog.text


def test_main_file_is_not_written_unless_the_backup_was(config: HostdConfig) -> None:
    roster.write(config, FULL_ROSTER)
    config.nodes_backup_file.unlink()
    config.nodes_backup_file.mkdir()
    with pytest.raises(IsADirectoryError):
        roster.write(config, ROSTER_WITHOUT_B)
    assert roster.read(config) == FULL_ROSTER


def test_roster_is_empty_if_both_files_are_corrupt(config: HostdConfig, caplog: pytest.LogCaptureFixture) -> None:
    roster.write(config, ROSTER_WITHOUT_B)
    for path in (config.nodes_file, config.nodes_backup_file):
        CORRUPTIONS["zeroed"](path)
    roster.repair(config)
    assert roster.read(config) == Roster()
    assert "copy that file from another node" in caplog.text


def test_new_node_has_nothing_to_repair(config: HostdConfig, caplog: pytest.LogCaptureFixture) -> None:
    roster.repair(config)
    assert (list(config.state_dir.iterdir()), caplog.text) == ([], "")


def test_removal_spares_a_successor_and_retains_the_newest_64_nodes() -> None:
    assert roster.without_node(FULL_ROSTER, replace(NODE_B, uuid="predecessor")) == FULL_ROSTER
    assert roster.without_node(ROSTER_WITHOUT_B, NODE_B) == ROSTER_WITHOUT_B
    current, nodes = ROSTER_WITHOUT_B, tuple(replace(NODE_B, uuid=str(number)) for number in range(64))
    for node in nodes:
        current = roster.without_node(roster.with_node(current, node), node)
    assert current.cluster.removed_nodes == nodes


def test_address_with_the_same_serial_is_not_newer() -> None:
    assert roster.with_addresses(FULL_ROSTER, [replace(NODE_B, address="192.0.2.9")]) == FULL_ROSTER


def test_node_that_forces_a_recovery_is_a_member_and_other_removals_remain() -> None:
    empty = roster.without_node(ROSTER_WITHOUT_B, NODE_A)
    assert (
        roster.after_forced_recovery(empty, replace(NODE_A, is_superseded=True), ["a"], empty.cluster)
        == ROSTER_WITHOUT_B
    )


def test_main_file_that_the_operator_replaced_overrides_the_backup(config: HostdConfig) -> None:
    roster.write(config, ROSTER_WITHOUT_B)
    config.nodes_file.write_bytes(msgspec.json.encode(FULL_ROSTER))
    assert roster.read(config) == FULL_ROSTER
    roster.repair(config)
    config.nodes_file.unlink()
    assert roster.read(config) == FULL_ROSTER
