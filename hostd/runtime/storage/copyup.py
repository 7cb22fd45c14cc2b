"""Initialize a new volume with the image's content at its mount point, including owners and modes, as Docker does.

The image's layers are mounted as a read-only overlay in a temporary mount namespace. The directory is resolved
beforehand (`rootfs.layers.lookup`), so a symlink in the image cannot lead cp to a host file. All functions block.

Source: Docker's volume documentation ("populate a volume using a container"); mount(8), `LIBMOUNT_FORCE_MOUNT2`.
"""

from __future__ import annotations

import stat
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from hostd.runtime.storage.volumes import run_write_command
from rootfs.errors import NameInvalid
from rootfs.layers.lookup import find

_COPY_SCRIPT = """
cd "$1" && export LIBMOUNT_FORCE_MOUNT2=always
mount -t overlay -o "ro,nodev,nosuid,noexec,lowerdir=$2" overlay root && exec cp -a -- "root/$3/." "$4/"
"""


def volume_initializer(layers: Sequence[Path], path: str) -> Callable[[Path], None] | None:
    """Return a function that copies the image's directory `path` into a target, or None if there is no such directory.

    `layers` are ordered bottom first. The function raises `HostFull` if the content does not fit.
    """
    try:
        resolved = find(layers, path)
    except NameInvalid:
        return None
    return partial(_copy, layers, resolved.path) if resolved.kind == stat.S_IFDIR else None


def _copy(layers: Sequence[Path], path: str, target: Path) -> None:
    with tempfile.TemporaryDirectory() as work_dir:
        for name in ("root", "none"):  # Without an upper directory, overlayfs requires two lower ones.
            Path(work_dir, name).mkdir()
        for number, layer in enumerate(reversed(layers)):  # Use short names, because the options must fit in one page.
            Path(work_dir, str(number)).symlink_to(layer)
        lower = ":".join((*map(str, range(len(layers))), "none"))
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-c", _COPY_SCRIPT, "copyup")
        run_write_command(*command, work_dir, lower, path, str(target))
