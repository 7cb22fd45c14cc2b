"""Unpack an untrusted layer tar into an empty directory, or validate it without writing.

OCI whiteouts are converted for overlayfs: `.wh.x` becomes a 0/0 character device named `x`, and `.wh..wh..opq` becomes
the xattr `trusted.overlay.opaque`. A later member replaces an earlier one. Only the xattrs `user.*` (except
`user.overlay.*`) and `security.capability` are kept. Device nodes are skipped, because no job can open them.

A layer is rejected if a path escapes the layer, passes through a file or is too long, or if a hard link points to
anything but an earlier file of the same layer. `rootfs.layers.stream` applies further checks.

The directory is new and only this code writes to it. Paths are therefore resolved in an in-memory copy of the tree,
and the kernel never follows a symlink.

Source: OCI image-spec `layer.md`; Documentation/filesystems/overlayfs.rst; capabilities(7).
"""

from __future__ import annotations

import errno
import math
import os
import posixpath
import stat
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import IO, Any

from rootfs.errors import DiskFull, LayerInvalid
from rootfs.layers.stream import Limits, members, opened

_CHUNK_BYTES = 1024 * 1024
_BLOCK_BYTES, _CHECK_BYTES = 4096, 1024 * 1024
_RESERVED_PART, _RESERVE_BYTES_MAX = 20, 2 * 1024**3
_WHITEOUT, _OPAQUE, _WHITEOUT_META = ".wh.", ".wh..wh..opq", ".wh..wh."
_XATTR = "SCHILY.xattr."
_FOLLOWED_PARTS_MAX = 1_000_000
# The path limit leaves space for the target directory's own path.
_NAME_BYTES_MAX, _PATH_BYTES_MAX, _LINK_BYTES_MAX = 255, 3584, 4095
_XATTR_BYTES_MAX = 3072  # Fits into one ext4 block.
_TIME_S_MAX = 2**34
_ID_MAX = 2**32 - 2
_LEFT_OUT = stat.S_IFBLK
_NOT_FOR_A_DISK = (errno.ENAMETOOLONG, errno.EMLINK, errno.EINVAL, errno.E2BIG, errno.ERANGE, errno.ENOENT)


def unpack(blob: Path, into: Path, *, digest: str = "", diff_id: str = "", limits: Limits | None = None) -> int:
    """Unpack `blob` into the empty directory `into` and return the total size of its files in bytes. Blocks.

    Raises:
        LayerInvalid: The layer is malformed, unsafe or too large.
        BlobMismatch: The layer does not match `digest` or `diff_id`.
        DiskFull: Unpacking would leave too little free space.
    """
    return _walk(blob, _Disk(into), digest, diff_id, limits or Limits()).bytes_written


def look_through(blob: Path, *, digest: str = "", diff_id: str = "", limits: Limits | None = None) -> tuple[int, int]:
    """Run the checks of `unpack` without writing. Return the total file size in bytes and the number of entries."""
    writer = _walk(blob, _Nowhere(), digest, diff_id, limits or Limits())
    return writer.bytes_written, writer.entries


def _walk(blob: Path, disk: _Disk | _Nowhere, digest: str, diff_id: str, limits: Limits) -> _Writer:
    try:
        disk.check_room()
        with opened(blob, limits, digest=digest, diff_id=diff_id) as tar:
            writer = _Writer(disk, tar, limits.plain_bytes_max(blob.stat().st_size))
            for member in members(tar, limits.entries_max):
                writer.write(member)
            writer.finish()
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise DiskFull(f"not enough disk space for layer {digest or blob}", hint="free some disk space") from error
        if error.errno in _NOT_FOR_A_DISK:
            raise LayerInvalid(
                f"layer {digest or blob} has an entry that cannot be stored: {error.strerror}"
            ) from error
        raise
    return writer


class _Folder(dict[str, Any]):
    """A directory's entries by name: a `_DirNode`, a symlink target, or the `stat.S_IFMT` of any other type.

    `mtime` is set if the tar has a member for the directory. `is_implied` means that only whiteouts refer to it.
    """

    __slots__ = ("at", "is_implied", "path")

    def __init__(self, path: str) -> None:
        super().__init__()
        self.path = path
        self.at: int | None = None
        self.is_implied = True


class _Writer:
    """Translates tar members into file system operations and tracks the resulting tree."""

    def __init__(self, disk: _Disk | _Nowhere, tar: tarfile.TarFile, bytes_max: int) -> None:
        self._disk = disk
        self._tar = tar
        self._bytes_max = bytes_max
        self._root = _Folder("")
        self._followed_parts = 0
        self.entries = 0
        self.bytes_written = 0

    def write(self, member: tarfile.TarInfo) -> None:
        self.entries += 1
        name = _clean(member.name)
        parent, _, base = name.rpartition("/")
        if any(part.startswith(_WHITEOUT_META) for part in parent.split("/")):
            return  # aufs bookkeeping
        if base.startswith(_WHITEOUT):
            self._whiteout(parent, base)
        elif not name and not member.isdir():
            raise LayerInvalid("the layer's root is not a directory")
        elif member.isdir():
            folder = self._make_folder(self._folder(parent), base) if name else self._root
            attributes = _Attributes(folder.path, member)
            folder.at, folder.is_implied = attributes.at, False
            self._disk.set_attributes(folder.path, attributes)
        else:
            self._not_dir(self._folder(parent), base, member)

    def finish(self) -> None:
        """Restore the mtimes of directories, which changed when their entries were created."""
        folders = [self._root]
        for folder in folders:
            if folder.at is not None:
                self._disk.set_time(folder.path, folder.at)
            folders += [each for each in folder.values() if isinstance(each, _Folder)]

    def _folder(self, path: str, *, is_made: bool = True) -> _Folder:
        """Resolve `path` to a directory, following symlinks. With `create`, create missing directories."""
        way, todo = [self._root], path.split("/")[::-1]
        while todo:
            name = todo.pop()
            found = way[-1].get(name)
            if isinstance(found, _Folder):
                found.is_implied = False
                way.append(found)
            elif name in ("", "."):
                continue
            elif name == "..":
                way = way[:-1] or way
            elif isinstance(found, str):
                if found.startswith("/"):
                    way = [self._root]
                todo += found.split("/")[::-1]
                self._followed_parts += len(todo)
                if self._followed_parts > _FOLLOWED_PARTS_MAX:
                    raise LayerInvalid(f"{path[:100]!r} has too many levels of symbolic links")
            elif found in (None, stat.S_IFCHR) and is_made:
                way.append(self._make_folder(way[-1], name))
                way[-1].is_implied = False
            else:
                raise LayerInvalid(f"parent path {path[:100]!r} is not a directory")
        return way[-1]

    def _make_folder(self, parent: _Folder, name: str) -> _Folder:
        found = parent.get(name)
        if isinstance(found, _Folder):
            return found
        made = _Folder(_join(parent, name))
        self._remove(parent, name)
        self._disk.make_dir(made.path)
        if found == stat.S_IFCHR:  # The whiteout must keep hiding the lower layers' entries.
            self._disk.make_opaque(made.path)
        parent[name] = made
        return made

    def _remove(self, parent: _Folder, name: str) -> None:
        """Remove whatever earlier members created under this name."""
        if name not in parent:
            return
        doomed = [(_join(parent, name), parent.pop(name))]
        for path, entry in doomed:
            if isinstance(entry, _Folder):
                doomed += [(f"{path}/{inner}", each) for inner, each in entry.items()]
        for path, entry in reversed(doomed):
            if isinstance(entry, _Folder):
                self._disk.remove_dir(path)
            elif entry != _LEFT_OUT:
                self._disk.remove(path)

    def _whiteout(self, path: str, base: str) -> None:
        folder = self._root
        for name in path.split("/") if path else ():
            found = folder.get(name)
            if found is not None and not isinstance(found, _Folder):
                return  # A non-directory already hides the lower layers' entries.
            folder = self._make_folder(folder, name)
        if base == _OPAQUE:
            self._disk.make_opaque(folder.path)
            return
        if base.startswith(_WHITEOUT_META):
            return  # aufs bookkeeping
        hidden = base.removeprefix(_WHITEOUT)
        if hidden in ("", ".", ".."):
            raise LayerInvalid(f"invalid whiteout {base!r}")
        found = folder.get(hidden)
        if isinstance(found, _Folder) and not found.is_implied:
            self._disk.make_opaque(found.path)
        elif found is None or isinstance(found, _Folder):
            self._remove(folder, hidden)
            self._disk.make_whiteout(_join(folder, hidden))
            folder[hidden] = stat.S_IFCHR

    def _not_dir(self, folder: _Folder, name: str, member: tarfile.TarInfo) -> None:
        path = _join(folder, name)
        attributes = _Attributes(path, member)
        self._remove(folder, name)
        if member.islnk():
            target, folder[name] = self._linked(member)
            if folder[name] != _LEFT_OUT:
                self._disk.link(target, path)
            return
        if member.issym():
            folder[name] = _link_target(member)
            self._disk.make_symlink(path, folder[name])
        elif member.isreg():
            self._file(path, member)
            folder[name] = stat.S_IFREG
        elif member.isfifo():
            self._disk.make_fifo(path)
            folder[name] = stat.S_IFIFO
        elif member.isdev():
            folder[name] = _LEFT_OUT
            return
        else:
            raise LayerInvalid(f"{path!r} has unknown type {member.type!r}")
        self._disk.set_attributes(path, attributes, is_symlink=member.issym())
        self._disk.set_time(path, attributes.at)

    def _linked(self, member: tarfile.TarInfo) -> tuple[str, Any]:
        """Return the path of a hard link's target and its entry in the tree."""
        parent, _, name = _clean(member.linkname).rpartition("/")
        folder = self._folder(parent, is_made=False)
        found = folder.get(name)
        if found in (None, stat.S_IFCHR) or isinstance(found, _Folder):
            raise LayerInvalid(f"hard link target {member.linkname[:100]!r} is not an earlier file of this layer")
        return _join(folder, name), found

    def _file(self, name: str, member: tarfile.TarInfo) -> None:
        self.bytes_written += member.size
        if self.bytes_written > self._bytes_max:
            raise LayerInvalid(f"the layer unpacks to more than {self._bytes_max} bytes")
        source = self._tar.extractfile(member)
        assert source is not None
        self._disk.make_file(name, source, member.size)


class _Attributes:
    """A member's owner, mode, mtime and xattrs, checked against the kernel's limits."""

    def __init__(self, name: str, member: tarfile.TarInfo) -> None:
        if not (0 <= member.uid <= _ID_MAX and 0 <= member.gid <= _ID_MAX):
            raise LayerInvalid(f"{name!r} has an invalid owner {member.uid}:{member.gid}")
        if not math.isfinite(member.mtime) or abs(member.mtime) > _TIME_S_MAX:
            raise LayerInvalid(f"{name!r} has an invalid mtime {member.mtime}")
        self.uid, self.gid, self.mode, self.at = member.uid, member.gid, member.mode & 0o7777, int(member.mtime)
        self.xattrs = []
        for key, value in member.pax_headers.items():
            if not key.startswith((_XATTR + "user.", _XATTR + "security.capability")):
                continue
            if key.startswith(_XATTR + "user.overlay."):  # overlayfs would interpret it.
                continue
            content = value.encode("utf-8", "surrogateescape")
            attribute = key.removeprefix(_XATTR)
            if len(content) > _XATTR_BYTES_MAX or len(attribute.encode("utf-8", "surrogateescape")) > _NAME_BYTES_MAX:
                raise LayerInvalid(f"{name!r} has an oversized attribute {key[:60]!r} ({len(content)} bytes)")
            self.xattrs.append((attribute, content))


class _Disk:
    """Writes entries to disk. The caller has validated their names, and no parent is a symlink."""

    def __init__(self, into: Path) -> None:
        self._root = str(into)
        self._unchecked = 0

    def check_room(self, wanted_bytes: int = 0) -> None:
        """Raise `OSError` (ENOSPC) if the write would use the space or inodes reserved for other users of the disk."""
        found = os.statvfs(self._root)
        reserve_bytes = min(found.f_blocks * found.f_frsize // _RESERVED_PART, _RESERVE_BYTES_MAX)
        # A file system without an inode table reports zero inodes, and so passes the inode check.
        if (
            found.f_bavail * found.f_frsize < wanted_bytes + reserve_bytes
            or found.f_favail < found.f_files // _RESERVED_PART
        ):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _expect(self, size_bytes: int = 0) -> None:
        """Recheck the free space after every `_CHECK_BYTES` written. Each entry takes at least one block."""
        self._unchecked += _BLOCK_BYTES + size_bytes
        if self._unchecked >= _CHECK_BYTES:
            self._unchecked = 0
            self.check_room(size_bytes)

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def make_dir(self, name: str) -> None:
        self._expect()
        os.mkdir(self._path(name))  # noqa: PTH102 — Path objects are too slow for this hot path
        os.chmod(self._path(name), 0o755)  # noqa: PTH101, S103 — override the umask

    def make_opaque(self, name: str) -> None:
        os.setxattr(self._path(name), "trusted.overlay.opaque", b"y")

    def make_whiteout(self, name: str) -> None:
        self._expect()
        os.mknod(self._path(name), stat.S_IFCHR | 0o600, os.makedev(0, 0))

    def make_symlink(self, name: str, target: str) -> None:
        self._expect()
        os.symlink(target, self._path(name))  # noqa: PTH211

    def make_fifo(self, name: str) -> None:
        self._expect()
        os.mkfifo(self._path(name))

    def link(self, target: str, name: str) -> None:
        os.link(self._path(target), self._path(name), follow_symlinks=False)

    def remove(self, name: str) -> None:
        os.unlink(self._path(name))  # noqa: PTH108

    def remove_dir(self, name: str) -> None:
        os.rmdir(self._path(name))  # noqa: PTH106

    def make_file(self, name: str, source: IO[bytes], size_bytes: int) -> None:
        self._expect(size_bytes)
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
        fd = os.open(self._path(name), flags, 0o600)
        try:
            for chunk in _chunks(name, source, size_bytes):
                view = memoryview(chunk)
                while view:
                    view = view[os.write(fd, view) :]
        finally:
            os.close(fd)

    def set_attributes(self, name: str, attributes: _Attributes, *, is_symlink: bool = False) -> None:
        path = self._path(name)
        os.chown(path, attributes.uid, attributes.gid, follow_symlinks=False)
        if is_symlink:
            return
        os.chmod(path, attributes.mode)  # noqa: PTH101 — after chown, which clears setuid and capabilities
        for key, content in attributes.xattrs:
            try:
                os.setxattr(path, key, content)
            except OSError as error:
                # ext4 also returns ENOSPC for too many attributes on one file. A full disk fails the next write.
                raise LayerInvalid(f"cannot set attribute {key!r} on {name!r}: {error.strerror}") from error

    def set_time(self, name: str, at: int) -> None:
        os.utime(self._path(name), (at, at), follow_symlinks=False)


class _Nowhere:
    """Stands in for `_DiskSink`: writes nothing, but reads every file's content."""

    def check_room(self) -> None: ...
    def make_dir(self, name: str) -> None: ...
    def make_opaque(self, name: str) -> None: ...
    def make_whiteout(self, name: str) -> None: ...
    def make_symlink(self, name: str, target: str) -> None: ...
    def make_fifo(self, name: str) -> None: ...
    def link(self, target: str, name: str) -> None: ...
    def remove(self, name: str) -> None: ...
    def remove_dir(self, name: str) -> None: ...
    def set_time(self, name: str, at: int) -> None: ...
    def set_attributes(self, name: str, attributes: _Attributes, *, is_symlink: bool = False) -> None: ...

    def make_file(self, name: str, source: IO[bytes], size_bytes: int) -> None:
        for _ in _chunks(name, source, size_bytes):
            pass


def _chunks(name: str, source: IO[bytes], size_bytes: int) -> Iterator[bytes]:
    left = size_bytes
    while left > 0:
        chunk = source.read(min(left, _CHUNK_BYTES))
        if not chunk:
            raise EOFError(f"the layer ends in the middle of {name!r}")
        left -= len(chunk)
        yield chunk


def _clean(name: str) -> str:
    """Return a member's path inside the layer, `""` for the root."""
    path = posixpath.normpath(name).lstrip("/")
    if "\0" in name or path.split("/")[0] == "..":
        raise LayerInvalid(f"path {name[:100]!r} escapes the layer")
    if len(path) > _PATH_BYTES_MAX:
        raise LayerInvalid(f"path {name[:100]!r} is too long")
    return "" if path == "." else path


def _join(folder: _Folder, name: str) -> str:
    path = f"{folder.path}/{name}" if folder.path else name
    name_bytes, path_bytes = (len(text.encode("utf-8", "surrogateescape")) for text in (name, path))
    if name_bytes > _NAME_BYTES_MAX or path_bytes > _PATH_BYTES_MAX:
        raise LayerInvalid(f"path {path[:100]!r} is too long")
    return path


def _link_target(member: tarfile.TarInfo) -> str:
    target = member.linkname
    if not target or "\0" in target or len(target.encode("utf-8", "surrogateescape")) > _LINK_BYTES_MAX:
        raise LayerInvalid(f"symlink {member.name[:100]!r} has an invalid target {target[:100]!r}")
    return target
