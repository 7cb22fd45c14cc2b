"""A state directory without a format number, or with a newer one, is refused and left unchanged."""

from __future__ import annotations

import os
import secrets
import subprocess
import sys
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict
from hostd.node import state_format


def read_tree(directory: Path) -> dict[Path, bytes | bool]:
    return {path: path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def run_python(tmp_path: Path, *args: str) -> subprocess.CompletedProcess[str]:
    """Run Python in new network and mount namespaces, with settings that point below `tmp_path`."""
    name = "fmt" + secrets.token_hex(3)
    settings = {
        "HOSTD_STATE_DIR": str(tmp_path / "state"),
        "HOSTD_RUN_DIR": f"/run/{name}",
        "HOSTD_CGROUP_PARENT": name,
        "HOSTD_HOST_IP": "192.0.2.1",
        "JOIN_TOKEN": "token",
    }
    command = ["unshare", "--net", "--mount", sys.executable, *args]
    return subprocess.run(command, env=os.environ | settings, capture_output=True, text=True, timeout=120, check=False)


@pytest.fixture
def unversioned_state(tmp_path: Path) -> Path:
    state_dir = tmp_path / "state"
    (state_dir / "volumes/data").mkdir(parents=True)
    (state_dir / "volumes/data/file").write_text("data")
    (state_dir / "host_id").write_text("a\n")
    return state_dir


@pytest.mark.parametrize("existing_dirs", [(), ("images", "layers", "tls")])
def test_new_state_gets_the_lowest_format(tmp_path: Path, existing_dirs: tuple[str, ...]) -> None:
    state_dir = tmp_path / "state"
    for name in existing_dirs:
        (state_dir / name).mkdir(parents=True)
    assert state_format.check(state_dir) is None
    state_format.initialize(state_dir)
    (state_dir / "hostd.db").touch()
    state_format.initialize(state_dir)
    assert state_format.check(state_dir) == 1


@pytest.mark.parametrize(
    ("number", "message"),
    [
        (None, "pre-release"),
        (b"99\n", "has state format 99"),
        (b"", "corrupt"),
        (b"\xff", "corrupt"),
        (b"0", "corrupt"),
    ],
)
def test_unsupported_state_is_refused(unversioned_state: Path, number: bytes | None, message: str) -> None:
    if number is not None:
        (unversioned_state / "format").write_bytes(number)
    initial_contents = read_tree(unversioned_state)
    with pytest.raises(Conflict, match=message):
        state_format.initialize(unversioned_state)
    assert read_tree(unversioned_state) == initial_contents


def test_format_never_falls(tmp_path: Path) -> None:
    state_format.advance(tmp_path, 2)
    state_format.advance(tmp_path, 1)
    state_format.initialize(tmp_path)
    assert state_format.check(tmp_path) == 2


@pytest.mark.needs_root
@pytest.mark.parametrize(
    "command",
    [
        "hostd.node.state_format",
        "hostd.cli daemon",
        "hostd.cli up",
        "hostd.cli update",
        "hostd.cli join --ca /etc/passwd https://192.0.2.2:1114/join",
        "hostd.cli discovery snapshot restore /etc/passwd",
    ],
)
def test_command_refuses_unversioned_state(tmp_path: Path, unversioned_state: Path, command: str) -> None:
    initial_contents = read_tree(unversioned_state)
    result = run_python(tmp_path, "-m", *command.split())
    assert result.returncode == Conflict.exit_code, result.stderr
    assert "make purge" in result.stderr
    assert read_tree(unversioned_state) == initial_contents


@pytest.mark.needs_root
def test_down_accepts_unversioned_state_and_keeps_volumes(tmp_path: Path, unversioned_state: Path) -> None:
    result = run_python(tmp_path, "-m", "hostd.cli", "down")
    assert result.returncode == 0, result.stderr
    assert (unversioned_state / "volumes/data/file").exists()


@pytest.mark.parametrize("name", ["host_id", "hostd.db", "discovery", "volumes"])
def test_any_single_entry_counts_as_state(tmp_path: Path, name: str) -> None:
    (tmp_path / name).touch()
    with pytest.raises(Conflict, match="pre-release"):
        state_format.check(tmp_path)
