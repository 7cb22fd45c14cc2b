"""Fills a new volume with what the image has at its place: content, owners, modes, as people know it from Docker.

The image's layers are mounted together, read-only, in a mount namespace that ends with the copying. The folder is
looked up before (`rootfs.layers.lookup`), so no symlink of the image leads cp to a file of the host. Blocking; called
for a
volume that `hostd.runtime.storage.volumes` is making.

Source: Docker's page about volumes ("populate a volume using a container"); mount(8), `LIBMOUNT_FORCE_MOUNT2`.
"""

from __future__ import annotations

import stat
import tempfile
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from hostd.runtime.storage.volumes import run
from rootfs.errors import NameInvalid
from rootfs.layers.lookup import find

_COPY = """
cd "$1" && export LIBMOUNT_FORCE_MOUNT2=always
mount -t overlay -o "ro,nodev,nosuid,noexec,lowerdir=$2" overlay root && exec cp -a -- "root/$3/." "$4/"
"""


def filling(layers: Sequence[Path], path: str) -> Callable[[Path], None] | None:
    """Return what copies the folder `path` of an image (its layers bottom first) into another; `None` if it has none.

    That raises `HostFull` if it does not fit.
    """
    try:
        found = find(layers, path)
    except NameInvalid:
        return None
    return partial(_copy, layers, found.path) if found.kind == stat.S_IFDIR else None


def _copy(layers: Sequence[Path], path: str, target: Path) -> None:
    with tempfile.TemporaryDirectory() as place:
        for name in ("root", "none"):  # without an upper directory, overlayfs wants two lower ones
            Path(place, name).mkdir()
        for number, layer in enumerate(reversed(layers)):  # short names: the options have to fit into a page
            Path(place, str(number)).symlink_to(layer)
        lower = ":".join((*map(str, range(len(layers))), "none"))
        command = ("unshare", "--mount", "--propagation", "private", "sh", "-c", _COPY, "copyup")
        run(*command, place, lower, path, str(target))
