"""Tests cannot use the files of an installed node."""

from __future__ import annotations

from pathlib import Path

import pytest

from controller.cli import config as client_config
from hostd import config


def test_default_paths_are_temporary(absent_node_dir: Path) -> None:
    settings = config.load()
    for path in (settings.state_dir, settings.run_dir, client_config.path()):
        assert path.parent == absent_node_dir


def test_reading_a_file_of_the_node_fails_the_test() -> None:
    with pytest.raises(pytest.fail.Exception, match="belongs to an installed node"):
        config.DEFAULT_FILE.read_text()
