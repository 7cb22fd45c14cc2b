"""A node's directories, its lock and the rotation of its daemons' logs."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.wire.errors import AlreadyExists
from hostd.cli import background
from hostd.config import HostdConfig, load
from hostd.node import dirs
from hostd.types.limits import MIB
from tests.hostd.stand_in import StandInNode


@pytest.fixture
def config(tmp_path: Path) -> HostdConfig:
    return replace(
        load({"host_id": "a", "state_dir": str(tmp_path / "state")}, file=tmp_path / "none"), run_dir=tmp_path / "run"
    )


def test_directories_are_private_and_stale_links_are_replaced(config: HostdConfig) -> None:
    config.run_dir.mkdir(mode=0o755)
    for name in ("api", "tls"):
        (config.run_dir / name).symlink_to("/nonexistent")
    dirs.create_dirs(config)
    dirs.create_dirs(replace(config, host_id="renamed"))
    root = dirs.sockets_root(config)
    assert {path.name: path.readlink() for path in config.run_dir.iterdir()} == {
        "api": root / "api",
        "discovery": root / "discovery",
        "tls": config.tls_dir,
    }
    assert {path.stat().st_mode & 0o777 for path in (config.state_dir, config.run_dir, root, root / "api")} == {0o700}
    dirs.remove_run_dirs(config)
    assert (config.run_dir.exists(), root.exists(), (config.state_dir / "host_id").read_text()) == (False, False, "a\n")


def test_lock_excludes_a_second_daemon_and_names_the_first(config: HostdConfig) -> None:
    dirs.create_dirs(config)
    assert not background.is_running(config)
    for path in (config.state_dir / "hostd.lock", config.pid_file):
        path.write_text("1\n")
    assert background.daemon_pid(config) == 0
    with dirs.lock_state_dir(config):
        with pytest.raises(AlreadyExists, match=rf"\(pid {os.getpid()}\)"), dirs.lock_state_dir(config):
            pass
        assert background.daemon_pid(config) == os.getpid()
    assert (config.pid_file.exists(), (config.state_dir / "hostd.lock").read_text()) == (False, "")


async def test_logs_are_rotated_above_16_mib(stand_in: StandInNode) -> None:
    stand_in.start(dirs.rotate_logs(stand_in.config))
    for name in ("hostd.log", "discovery.log"):
        path = stand_in.config.state_dir / name
        path.touch()
        os.truncate(path, 16 * MIB)
        dirs.rotate_log(path)
        assert path.stat().st_size == 16 * MIB
        os.truncate(path, 16 * MIB + 1)
    await asyncio.sleep(601)
    assert [path.stat().st_size for path in sorted(stand_in.config.state_dir.glob("*.log*"))] == [0, 16 * MIB + 1] * 2
