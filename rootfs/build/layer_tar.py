"""Writes layer tars: a Debian tree or plain files, always zstd-compressed.

The same input gives the same bytes: owners are numbers, times whole seconds, none in `from_files`. `_LEFT_OUT` names
what stays out: devices, logs, caches, files of one machine. Called by `rootfs.build.images`.

Source: OCI image-spec `layer.md` (whiteouts), tar(5).
"""

from __future__ import annotations

import io
import os
import re
import tarfile
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import IO, Any, cast

import zstandard

from rootfs.oci.store import BlobWriter
from rootfs.types import MEDIA_TAR_ZSTD, Layer

_ZSTD_LEVEL = 2  # 3 takes twice the time for a tenth less
_LEFT_OUT = re.compile(
    r"(dev|proc|sys|run|tmp)/.+"
    r"|etc/(resolv\.conf|hostname|apt/apt\.conf\.d/99mmdebstrap|machine-id|\.pwd\.lock)"
    r"|var/log/.+\.log|var/cache/(apt/.+|ldconfig/.+|debconf/.+-old)|var/lib/(dpkg/.+-old|apt/lists/.+)"
)
_DOCUMENTS = re.compile(r"usr/share/((man|locale|info)/|doc/[^/]+/(?!copyright$))")
_OPAQUE = "trusted.overlay.opaque"


class LayerWriter:
    """Collects members into one compressed tar and ends as a `Layer`."""

    def __init__(self, file: IO[bytes]) -> None:
        self._packed = BlobWriter(file)
        compressor: Any = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, threads=2)
        self._compressor = compressor.stream_writer(self._packed, closefd=False)
        self._plain = BlobWriter(self._compressor)
        plain: Any = self._plain
        # Not as a stream ("w|"): that copies its whole buffer for each piece that is added to it.
        self._tar = tarfile.TarFile(fileobj=plain, mode="w", format=tarfile.PAX_FORMAT, copybufsize=2**18)

    def add(self, member: tarfile.TarInfo, content: IO[bytes] | None = None) -> None:
        """Add one member, cleaned of what differs between machines."""
        member.uname = member.gname = ""
        member.mtime = int(member.mtime)
        member.pax_headers = {}
        self._tar.addfile(member, content)

    def add_path(self, path: Path, name: str) -> None:
        """Add what lies at `path`, an upper folder of overlayfs's or a part of it, as `name`."""
        member = cast("tarfile.TarInfo | None", self._tar.gettarinfo(path, name))
        if member is None:  # a socket
            return
        if member.ischr():
            if (member.devmajor, member.devminor) == (0, 0):
                self.add(_info(name.removesuffix(path.name) + f".wh.{path.name}", tarfile.REGTYPE, 0o600))
        elif member.isreg():
            with path.open("rb") as content:
                self.add(member, content)
        else:
            self.add(member)
        if member.isdir() and _OPAQUE in os.listxattr(path):
            self.add(_info(f"{name}/.wh..wh..opq", tarfile.REGTYPE, 0o600))

    def finish(self) -> Layer:
        self._tar.close()
        self._compressor.close()
        return Layer(
            digest=self._packed.digest,
            size_bytes=self._packed.size_bytes,
            media_type=MEDIA_TAR_ZSTD,
            diff_id=self._plain.digest,
        )


def from_tree(tree: Path, target: Path) -> Layer:
    """Write a folder as a layer; what overlayfs has marked there as removed or replaced is so in the layer, too."""
    with target.open("wb") as file:
        writer = LayerWriter(file)
        for path in (tree, *_walk(tree)):
            name = str(path.relative_to(tree))
            is_read = _DOCUMENTS.match(name) and not path.is_dir()  # some packages expect the folders
            if not (is_read or _LEFT_OUT.fullmatch(name)):
                writer.add_path(path, name)
        return writer.finish()


def from_files(files: Iterable[tuple[str, bytes | str, int]], target: Path) -> Layer:
    """Write files as a layer: (path, content, mode); a `str` is the target of a symlink. Owner root, time 0."""
    found = sorted(files)
    folders = sorted({parent for name, _, _ in found for parent in _ancestors(name)})
    with target.open("wb") as file:
        writer = LayerWriter(file)
        for name in folders:
            writer.add(_info(name, tarfile.DIRTYPE, 0o755))
        for name, content, mode in found:
            if isinstance(content, str):
                member = _info(name, tarfile.SYMTYPE, 0o777)
                member.linkname = content
                writer.add(member)
            else:
                member = _info(name, tarfile.REGTYPE, mode)
                member.size = len(content)
                writer.add(member, io.BytesIO(content))
        return writer.finish()


def _walk(folder: Path) -> Iterator[Path]:
    for path in sorted(folder.iterdir()):
        yield path
        if path.is_dir() and not path.is_symlink():
            yield from _walk(path)


def _info(name: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name or ".")
    member.type, member.mode = kind, mode
    return member


def _ancestors(name: str) -> Iterator[str]:
    """Yield every folder above a path, up to `""`."""
    while name:
        name = name.rpartition("/")[0]
        yield name
