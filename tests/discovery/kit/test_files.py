"""Tests of atomic file replacement."""

from __future__ import annotations

from pathlib import Path

import pytest

from discovery.kit.files import write_private


def test_write_is_private_and_does_not_modify_other_files(tmp_path: Path) -> None:
    (tmp_path / "config.new").write_text("other")
    write_private(tmp_path / "config", "text")
    assert {path.name: path.read_text() for path in tmp_path.iterdir()} == {"config": "text", "config.new": "other"}
    assert (tmp_path / "config").stat().st_mode & 0o777 == 0o600


def test_failed_write_leaves_no_temporary_file(tmp_path: Path) -> None:
    (tmp_path / "config").mkdir()
    with pytest.raises(IsADirectoryError):
        write_private(tmp_path / "config", "text")
    assert [path.name for path in tmp_path.iterdir()] == ["config"]
