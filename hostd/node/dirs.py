"""The directories of a node, its lock, and the size of its daemons' logs. Called by `hostd.daemon`."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import shutil
from collections.abc import Iterator
from pathlib import Path

from discovery.wire.errors import AlreadyExists
from hostd.config import Config, kept_host_id
from hostd.node.discovery_process import log_path
from rootfs.layers.removal import remove_tree
from rootfs.oci.store import try_lock

log = logging.getLogger(__name__)

_LOOK_S = 600.0
_LOG_BYTES_MAX = 16 * 1024 * 1024


def make_dirs(config: Config) -> None:
    """Make the directories that only root may enter.

    Those that a job may be granted lie on the disk of the state directory, with a link from where everybody looks for
    them: what jobs see of the host they see through an idmapped mount, and a tmpfs can be one only since Linux 6.3.
    One that a hostd before this made in the run directory itself stays until the next boot: jobs hold it.
    """
    for path in (config.state_dir, config.run_dir, granted_dirs(config)):
        path.mkdir(parents=True, exist_ok=True)
        path.chmod(0o700)
    if not kept_host_id(config.state_dir):
        (config.state_dir / "host_id").write_text(config.host_id + "\n")
    for link in (config.api_socket.parent, config.discovery_socket.parent):
        place = granted_dirs(config) / link.name
        place.mkdir(mode=0o700, exist_ok=True)
        if link.is_symlink() and link.readlink() != place:
            link.unlink()
        with contextlib.suppress(FileExistsError):
            link.symlink_to(place)
    tls_link = config.run_dir / "tls"
    if tls_link != config.tls_dir and not (tls_link.is_symlink() and tls_link.readlink() == config.tls_dir):
        tls_link.unlink(missing_ok=True)
        tls_link.symlink_to(config.tls_dir)


def granted_dirs(config: Config) -> Path:
    """Return where the directories are whose sockets jobs may be granted."""
    return config.state_dir / "run"


def remove_run_dirs(config: Config) -> None:
    """Remove what lives only as long as this node is up; nothing there is fine."""
    for path in (config.run_dir, granted_dirs(config)):
        remove_tree(path, lambda name, error: log.warning("cannot remove %s: %s", name, error))


@contextlib.contextmanager
def locked(config: Config) -> Iterator[None]:
    """Hold this node's lock: one hostd for one state directory. Raises `AlreadyExists`: another hostd has it."""
    with (config.state_dir / "hostd.lock").open("a+") as file:
        if not try_lock(file):
            file.seek(0)
            owner = file.read().strip() or "unknown"
            raise AlreadyExists(f"hostd is already running for {config.state_dir} (pid {owner})", hint="hostd status")
        file.truncate(0)
        with contextlib.suppress(OSError):  # a full disk: the lock is what counts
            file.write(f"{os.getpid()}\n")
            file.flush()
        config.pid_file.write_text(f"{os.getpid()}\n")
        try:
            yield
        finally:
            file.truncate(0)
            config.pid_file.unlink(missing_ok=True)


async def bound_logs(config: Config) -> None:
    """Keep the daemons' logs small, for ever."""
    while True:
        await asyncio.sleep(_LOOK_S)
        for path in (log_path(config), config.daemon_log):
            bound_log(path)


def bound_log(path: Path) -> None:
    """Begin a log file anew when it is too large; the old content stays beside it as `.1`."""
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size > _LOG_BYTES_MAX:
            shutil.copyfile(path, path.with_name(path.name + ".1"))
            os.truncate(path, 0)  # its writers append, so they go on at the new end
