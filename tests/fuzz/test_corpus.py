"""Replay the fuzz seeds and past findings as regression tests."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.fuzz.__main__ import TARGETS, load_target
from tests.fuzz.harness import CORPUS_DIR, replay


@pytest.mark.needs_root
@pytest.mark.parametrize("name", sorted(set(TARGETS) - {"spawner"}))
def test_corpus_replays_without_findings(name: str) -> None:
    target = load_target(name)
    target.open()
    try:
        assert replay(name, target) >= 3
    finally:
        target.close()


@pytest.mark.needs_root
def test_spawner_corpus_replays_without_findings() -> None:
    assert shutil.which("unshare")
    command = [sys.executable, "-m", "tests.fuzz", "spawner", "--replay"]
    run = subprocess.run(command, capture_output=True, text=True, timeout=200, env=dict(os.environ))
    assert run.returncode == 0, run.stdout + run.stderr


def test_every_corpus_has_a_target() -> None:
    assert {path.name for path in CORPUS_DIR.iterdir()} <= set(TARGETS)
