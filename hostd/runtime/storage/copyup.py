"""Initialize a new volume with the image's content at its mount point, including owners and modes, as Docker does.

The image's layers are mounted as a read-only overlay in a temporary mount namespace. The directory is resolved
beforehand (`rootfs.layers.lookup`), so a symlink in the image cannot lead cp to a host file. All functions block.

Source: Docker's volume documentation ("populate a volume using a container"); mount(8), `LIBMOUNT_FORCE_MOUNT2`.
"""

from __future__ import annotations

import os
import stat
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from hostd.runtime.storage.snapshots import run_write_command
from rootfs.errors import NameInvalid
from rootfs.layers.lookup import find, kind_of

_COPY_SCRIPT = """
cd "$1" && export LIBMOUNT_FORCE_MOUNT2=always
mount -t overlay -o "ro,nodev,nosuid,noexec,lowerdir=$2" overlay root && exec cp -a -- "root/$3/." "$4/"
"""


def check_mount_points(layers: Sequence[Path], paths: Sequence[str]) -> None:
    """Raise `NameInvalid` if the image has a file at the mount point of a volume. `layers` are ordered bottom first."""
    for path in paths:
        if any(path.startswith(f"{other}/") for other in paths):
            continue  # The outer volume hides what the image has there.
        is_file = False
        with suppress(NameInvalid):  # The mount reports a path that cannot be resolved.
            is_file = kind_of(layers, path) == stat.S_IFREG
        if is_file:
            raise NameInvalid(
                f"cannot mount a volume at {path}, because a volume is a directory and the image has a file there",
                hint=f"mount it at a directory; to keep only a data file, run `flynn volume keep {path}`; "
                "to replace a configuration file, list it under `files` in flynn.yaml",
            )


def volume_initializer(layers: Sequence[Path], path: str, user: str = "0") -> Callable[[Path], None] | None:
    """Return a function that prepares a new volume for the mount point `path`, or None if there is nothing to do.

    The function copies the image's directory, and raises `HostFull` if the content does not fit. `layers` are ordered
    bottom first. Unlike in Docker, an empty volume of root is given to the job's `user`, so that the job can write.
    """
    directory = None
    with suppress(NameInvalid):
        if (resolved := find(layers, path)).kind == stat.S_IFDIR:
            directory = resolved.path
    uid, _, gid = user.partition(",")[0].partition(":")  # Numeric, and checked at admission, unlike the image's IDs.
    is_root = uid == "0"

    def fill(target: Path) -> None:
        if directory is not None:
            _copy(layers, directory, target)
        if not is_root and target.stat().st_uid == 0 and not any(target.iterdir()):
            os.chown(target, int(uid), int(gid or uid))

    return None if directory is None and is_root else fill


def _copy(layers: Sequence[Path], path: str, target: Path) -> None:
    with tempfile.TemporaryDirectory() as work_dir:
        for name in ("root", "none"):  # Without an upper directory, overlayfs requires two lower ones.
            Path(work_dir, name).mkdir()
        for number, layer in enumerate(reversed(layers)):  # Use short names, because the options must fit in one page.
            Path(work_dir, str(number)).symlink_to(layer)
        lower = ":".join((*map(str, range(len(layers))), "none"))
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-c", _COPY_SCRIPT, "copyup")
        run_write_command(*command, work_dir, lower, path, str(target))
