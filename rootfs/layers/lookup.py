"""Look up an image's files in its unpacked layers, without mounting them.

Lookups follow the rules of overlayfs. Upper files, whiteouts and opaque directories hide lower entries.
Symlinks are resolved inside the image. Each path component is opened with `O_NOFOLLOW` relative to its open parent,
so no path can escape. All functions block.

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

_FILE_MAX_BYTES = 1024 * 1024
_SYMLINKS_MAX = 40
_PATH_COMPONENTS_MAX = 256
_DESCRIPTORS_MAX = 2048
"""For one lookup. Each path component takes a descriptor for every layer that has it."""
_LOOKUP_FLAGS = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC
_NOT_FOUND_ERRNOS = (errno.ENOENT, errno.ENOTDIR, errno.ENAMETOOLONG, errno.EINVAL)


class ResolvedPath(NamedTuple):
    """The result of a lookup.

    `path` has no symlinks and no leading slash. `kind` is the `stat.S_IFMT`, or 0 if the path does not exist. `content`
    and `layer` are set for regular files only.
    """

    path: str
    kind: int = 0
    content: bytes = b""
    layer: Path = Path()


def read(layers: Sequence[Path], path: str) -> bytes:
    """Return the content of a file in the image, or b"" if there is no such file. Raises `NameInvalid`."""
    return find(layers, path).content


def find(layers: Sequence[Path], path: str) -> ResolvedPath:
    """Resolve a path in the image. Raises `NameInvalid` for a symlink loop or a file larger than 1 MiB."""
    with ExitStack() as stack:
        return _PathResolver(layers, stack).find(path)


def kind_of(layers: Sequence[Path], path: str) -> int:
    """Return `find(layers, path).kind` for a file of any size. Raises `NameInvalid` for a symlink loop."""
    with ExitStack() as stack:
        return _PathResolver(layers, stack).find(path, reads_content=False).kind


class _PathResolver:
    """One lookup. A directory is a list of descriptors, one for each layer that contributes to it, top first."""

    def __init__(self, layers: Sequence[Path], stack: ExitStack) -> None:
        self._stack = stack
        self._layer_by_fd = {}
        self._root_fds = []
        for layer in reversed(layers):
            self._root_fds.append(self._close_on_exit(os.open(layer, _LOOKUP_FLAGS | os.O_DIRECTORY)))
            self._layer_by_fd[self._root_fds[-1]] = layer

    def _close_on_exit(self, fd: int) -> int:
        self._stack.callback(os.close, fd)
        return fd

    def find(self, path: str, *, reads_content: bool = True) -> ResolvedPath:
        pending_names, stack, names = _path_components(path), [self._root_fds], [""]
        symlink_count = step_count = 0
        while pending_names:
            step_count += 1
            name = pending_names.pop(0)
            if step_count > _PATH_COMPONENTS_MAX * 4:
                raise NameInvalid(f"{path} has too many path components")
            if name == "..":
                stack, names = stack[:-1] or stack, names[:-1] or names
                continue
            entry = self._lookup(stack[-1], name)
            if isinstance(entry, list):
                stack.append(entry)
                names.append(name)
                continue
            parent, mode = entry
            if stat.S_ISLNK(mode) and (symlink_count := symlink_count + 1) <= _SYMLINKS_MAX:
                target = os.readlink(name, dir_fd=parent)
                if target.startswith("/"):
                    stack, names = [self._root_fds], [""]
                pending_names = _path_components(target) + pending_names
            elif stat.S_ISLNK(mode):
                raise NameInvalid(f"{path} has too many levels of symbolic links")
            else:
                resolved = posixpath.normpath("/".join((*names, name, *pending_names))).lstrip("/")
                if not stat.S_ISREG(mode) or pending_names or not reads_content:
                    return ResolvedPath(resolved, 0 if pending_names else stat.S_IFMT(mode))
                return ResolvedPath(
                    resolved, stat.S_IFREG, self._content(parent, name, path), self._layer_by_fd[parent]
                )
        return ResolvedPath("/".join(names).lstrip("/"), stat.S_IFDIR)

    def _lookup(self, directory: list[int], name: str) -> list[int] | tuple[int, int]:
        """Return a subdirectory's descriptors, or else the entry's parent descriptor and mode (0 if it is missing)."""
        if len(self._layer_by_fd) > _DESCRIPTORS_MAX:
            raise NameInvalid("a path in the image leads through too many directories")
        parts: list[int] = []
        for parent in directory:
            try:
                fd = self._close_on_exit(os.open(name, _LOOKUP_FLAGS, dir_fd=parent))
            except OSError as error:
                if error.errno in _NOT_FOUND_ERRNOS:
                    continue
                raise
            self._layer_by_fd[fd] = self._layer_by_fd[parent]
            status = os.fstat(fd)
            if not stat.S_ISDIR(status.st_mode):
                is_whiteout = stat.S_ISCHR(status.st_mode) and status.st_rdev == 0
                return parts or (parent, 0 if is_whiteout else status.st_mode)
            parts.append(fd)
            if _is_opaque(fd):
                break
        return parts or (-1, 0)

    def _content(self, parent: int, name: str, path: str) -> bytes:
        fd = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC, dir_fd=parent)
        with os.fdopen(fd, "rb") as file:
            content = file.read(_FILE_MAX_BYTES + 1)
        if len(content) > _FILE_MAX_BYTES:
            raise NameInvalid(f"{path} in the image is larger than {_FILE_MAX_BYTES} bytes")
        return content


def _path_components(path: str) -> list[str]:
    parts = [part for part in path.split("/") if part not in ("", ".")]
    if len(parts) > _PATH_COMPONENTS_MAX:
        raise NameInvalid("a path in the image has too many components")
    return parts


def _is_opaque(fd: int) -> bool:
    try:
        return os.getxattr(f"/proc/self/fd/{fd}", "trusted.overlay.opaque") == b"y"
    except OSError:
        return False
