"""Create and lock a node's directories, and rotate its daemons' logs."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from discovery.wire.errors import AlreadyExists
from hostd.config import HostdConfig, stored_host_id
from hostd.node.discovery_process import log_path
from rootfs.files import try_lock
from rootfs.layers.removal import remove_tree

log = logging.getLogger(__name__)

LOG_CHECK_INTERVAL_S = 600.0
_LOG_MAX_BYTES = 16 * 1024 * 1024


def create_dirs(config: HostdConfig) -> None:
    """Create the node's directories, accessible to root only.

    Directories that jobs may mount are stored below the state directory and linked from the run directory. Jobs see
    host files through idmapped mounts, which tmpfs supports only since Linux 6.3.
    """
    for path in (config.state_dir, config.run_dir, sockets_root(config)):
        path.mkdir(parents=True, exist_ok=True)
        path.chmod(0o700)
    if not stored_host_id(config.state_dir):
        (config.state_dir / "host_id").write_text(config.host_id + "\n")
    for link in (config.api_socket.parent, config.discovery_socket.parent):
        target = sockets_root(config) / link.name
        target.mkdir(mode=0o700, exist_ok=True)
        if link.is_symlink() and link.readlink() != target:
            link.unlink()
        with contextlib.suppress(FileExistsError):
            link.symlink_to(target)
    tls_link = config.run_dir / "tls"
    if tls_link != config.tls_dir and not (tls_link.is_symlink() and tls_link.readlink() == config.tls_dir):
        tls_link.unlink(missing_ok=True)
        tls_link.symlink_to(config.tls_dir)


def sockets_root(config: HostdConfig) -> Path:
    """Return the parent of the socket directories that jobs may mount."""
    return config.state_dir / "run"


def remove_run_dirs(config: HostdConfig) -> None:
    """Remove the directories that are needed only while the node is up, if they exist."""
    for path in (config.run_dir, sockets_root(config)):
        remove_tree(path, lambda name, error: log.warning("cannot remove %s: %s", name, error))


@contextlib.contextmanager
def lock_state_dir(config: HostdConfig) -> Iterator[None]:
    """Hold the lock of the state directory. Raises `AlreadyExists` if another hostd holds it."""
    with (config.state_dir / "hostd.lock").open("a+") as file:
        if not try_lock(file):
            file.seek(0)
            owner_pid = file.read().strip() or "unknown"
            raise AlreadyExists(
                f"hostd is already running for {config.state_dir} (pid {owner_pid})", hint="see `hostd status`"
            )
        file.truncate(0)
        with contextlib.suppress(OSError):  # on a full disk, the lock still works without the pid
            file.write(f"{os.getpid()}\n")
            file.flush()
        config.pid_file.write_text(f"{os.getpid()}\n")
        try:
            yield
        finally:
            file.truncate(0)
            config.pid_file.unlink(missing_ok=True)


async def rotate_logs(config: HostdConfig) -> None:
    """Rotate those of the daemons' logs that are too large."""
    for path in (log_path(config), config.daemon_log):
        await asyncio.to_thread(rotate_log, path)


def rotate_log(path: Path) -> None:
    """If a log is too large, copy it to `NAME.1` and truncate it."""
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size > _LOG_MAX_BYTES:
            shutil.copyfile(path, path.with_name(path.name + ".1"))
            os.truncate(path, 0)  # writers use O_APPEND, so they continue at the new end
