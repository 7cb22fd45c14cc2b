"""Finds files of an image in its unpacked layers, without mounting anything.

Reads them as overlayfs would show them: the top one first, whiteouts and opaque directories hide what is below,
symlinks stay inside the image. Each name is opened by itself in a directory that is open already, never through a
symlink, so no path leads out. Blocking; called by `rootfs.passwd` and `hostd.runtime`.

Source: Documentation/filesystems/overlayfs.rst.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from rootfs.errors import NameInvalid

_FILE_BYTES_MAX = 1024 * 1024
_LINKS_MAX = 40
_PARTS_MAX = 256
_LOOK = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
_NOT_THERE = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL)


class Found(NamedTuple):
    """What a path leads to: the same place without symlinks and without a slash in front, and a plain file's bytes.

    What is not there has the kind 0, a folder `stat.S_IFDIR`. `layer` is where a plain file lies.
    """

    path: str
    kind: int = 0
    content: bytes = b""
    layer: Path = Path()


def read(layers: Sequence[Path], path: str) -> bytes:
    """Return the bytes of a file of the image, none if there is none. Raises `NameInvalid`."""
    return find(layers, path).content


def find(layers: Sequence[Path], path: str) -> Found:
    """Return what is at a path of the image. Raises `NameInvalid`: it leads in circles, or the file is too large."""
    with ExitStack() as stack:
        return _Walk(layers, stack).find(path)


class _Walk:
    """One look through layers; a directory is the list of its open parts, top layer first."""

    def __init__(self, layers: Sequence[Path], stack: ExitStack) -> None:
        self._stack = stack
        self._layers = {}
        self._root = []
        for layer in reversed(layers):
            self._root.append(self._kept(os.open(layer, _LOOK | os.O_DIRECTORY)))
            self._layers[self._root[-1]] = layer

    def _kept(self, fd: int) -> int:
        self._stack.callback(os.close, fd)
        return fd

    def find(self, path: str) -> Found:
        todo, stack, names = _parts(path), [self._root], [""]
        links = steps = 0
        while todo:
            steps += 1
            name = todo.pop(0)
            if steps > _PARTS_MAX * 4:
                raise NameInvalid(f"{path} leads too far")
            if name == "..":
                stack, names = stack[:-1] or stack, names[:-1] or names
                continue
            found = self._look(stack[-1], name)
            if isinstance(found, list):
                stack.append(found)
                names.append(name)
                continue
            parent, mode = found
            if stat.S_ISLNK(mode) and (links := links + 1) <= _LINKS_MAX:
                target = os.readlink(name, dir_fd=parent)
                if target.startswith("/"):
                    stack, names = [self._root], [""]
                todo = _parts(target) + todo
            elif stat.S_ISLNK(mode):
                raise NameInvalid(f"{path} leads in circles")
            else:
                place = posixpath.normpath("/".join((*names, name, *todo))).lstrip("/")
                if not stat.S_ISREG(mode) or todo:
                    return Found(place, 0 if todo else stat.S_IFMT(mode))
                return Found(place, stat.S_IFREG, self._content(parent, name, path), self._layers[parent])
        return Found("/".join(names).lstrip("/"), stat.S_IFDIR)

    def _look(self, folder: list[int], name: str) -> list[int] | tuple[int, int]:
        """Return what `name` is there: a directory's parts, or the part where it lies and its mode (0: nothing)."""
        parts: list[int] = []
        for parent in folder:
            try:
                fd = self._kept(os.open(name, _LOOK, dir_fd=parent))
            except OSError as error:
                if error.errno in _NOT_THERE:
                    continue
                raise
            self._layers[fd] = self._layers[parent]
            found = os.fstat(fd)
            if not stat.S_ISDIR(found.st_mode):
                is_whiteout = stat.S_ISCHR(found.st_mode) and found.st_rdev == 0
                return parts or (parent, 0 if is_whiteout else found.st_mode)
            parts.append(fd)
            if _is_opaque(fd):
                break
        return parts or (-1, 0)

    def _content(self, parent: int, name: str, path: str) -> bytes:
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=parent)
        with os.fdopen(fd, "rb") as file:
            content = file.read(_FILE_BYTES_MAX + 1)
        if len(content) > _FILE_BYTES_MAX:
            raise NameInvalid(f"{path} of the image has more than {_FILE_BYTES_MAX} bytes")
        return content


def _parts(path: str) -> list[str]:
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if len(parts) > _PARTS_MAX:
        raise NameInvalid("a symlink of the image leads too far")
    return parts


def _is_opaque(fd: int) -> bool:
    try:
        return os.getxattr(f"/proc/self/fd/{fd}", "trusted.overlay.opaque") == b"y"
    except OSError:
        return False
