"""The saved roster survives corruption of either of its files."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from hostd.config import HostdConfig, load
from hostd.node.cluster import roster
from hostd.types import ClusterRecord, Node, Roster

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
    assert "restored" in caplog.text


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
