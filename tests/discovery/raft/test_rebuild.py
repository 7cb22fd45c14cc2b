"""Quarantine never discards the only copy of the data by accident."""

from __future__ import annotations

from pathlib import Path

from discovery.raft import rebuild
from discovery.raft.membership.config import Identity, save_identity
from discovery.raft.storage.disk import lock_directory
from discovery.wire.errors import Conflict, NotFound


def test_possible_only_copy_is_moved_only_by_force_and_while_unused(tmp_path: Path) -> None:
    directory = tmp_path / "state"
    arguments = ["--state-dir", str(directory)]
    assert rebuild.main(arguments) == NotFound.exit_code
    directory.mkdir()
    assert rebuild.main(arguments) == NotFound.exit_code
    for name in ("journal-1", "identity"):
        (directory / name).touch()
        assert rebuild.main(arguments) == Conflict.exit_code
    save_identity(directory, Identity("a", 1, is_sole_voter=True))
    assert rebuild.main(arguments) == Conflict.exit_code
    with lock_directory(directory):
        assert rebuild.main([*arguments, "--force"]) == Conflict.exit_code
    assert rebuild.main([*arguments, "--force"]) == 0
    assert sorted(path.name for path in tmp_path.glob("state.corrupt-*/*")) == ["identity", "journal-1"]
