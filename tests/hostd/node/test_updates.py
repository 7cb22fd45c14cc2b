"""Update logic that can be tested without a cluster."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from discovery.client import Store
from discovery.wire.errors import Invalid, Unavailable
from hostd.cli.update import ClusterUpdate
from hostd.config import load
from hostd.node import identity, self_update
from hostd.node.updates import is_needed_for_quorum

REPO_ROOT = Path(__file__).parents[3]


@pytest.mark.parametrize(
    ("voters", "healthy_ids", "is_needed"),
    [("a", "a", False), ("abc", "abc", False), ("abc", "ab", True), ("abc", "abd", True), ("bcd", "abc", False),
     ("abcde", "abcd", False), ("abcde", "abc", True)],
)  # fmt: skip
def test_store_restarts_only_if_the_other_voters_have_a_quorum(voters: str, healthy_ids: str, is_needed: bool) -> None:
    assert is_needed_for_quorum("a", set(voters), set(healthy_ids)) == is_needed


@pytest.mark.parametrize("id", ["", "..", "../../../etc", "0123456789ab/", "0123456789ab\n"])
def test_malformed_version_id_never_becomes_a_path(id: str) -> None:
    with pytest.raises(Invalid):
        self_update.version_dir(id)


def test_spawner_files_are_the_modules_that_the_spawner_imports() -> None:
    code = (
        "import sys, hostd.runtime.spawner.daemon; print(*(getattr(m, '__file__', None) for m in sys.modules.values()))"
    )
    result = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=REPO_ROOT, capture_output=True, text=True, check=True
    )
    files = [Path(name) for name in result.stdout.split() if not name.endswith("__init__.py")]
    assert {str(file.relative_to(REPO_ROOT)) for file in files if file.is_relative_to(REPO_ROOT)} == {
        name for name in self_update.SPAWNER_FILES if name.endswith(".py")
    }


async def test_update_on_a_removed_node_reports_the_removal(tmp_path: Path) -> None:
    config = load({"host_id": "a", "state_dir": str(tmp_path), "run_dir": "/nonexistent"}, file=tmp_path / "none")
    identity.retire(config, "removed")
    async with Store(f"unix://{config.discovery_socket}") as store:
        with pytest.raises(Unavailable, match="Node a was removed"):
            await ClusterUpdate(config, store).update_cluster([])
