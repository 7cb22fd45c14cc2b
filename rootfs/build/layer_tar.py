"""Write zstd-compressed layer tars from a directory tree or a list of files.

For reproducible output, owners are numeric and times are whole seconds (zero in `pack_files`). Devices, logs,
caches and host-specific files are excluded.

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
from rootfs.types import MEDIA_TAR_ZSTD, StoredLayer

_ZSTD_LEVEL = 2  # Level 3 takes twice as long, and its output is only 10% smaller.
_EXCLUDED_PATHS = re.compile(
    r"(dev|proc|sys|run|tmp)/.+"
    r"|etc/(resolv\.conf|hostname|apt/apt\.conf\.d/99mmdebstrap|machine-id|\.pwd\.lock)"
    r"|var/log/.+\.log|var/cache/(apt/.+|ldconfig/.+|debconf/.+-old)|var/lib/(dpkg/.+-old|apt/lists/.+)"
)
_DOCUMENTATION_PATHS = re.compile(r"usr/share/((man|locale|info)/|doc/[^/]+/(?!copyright$))")
_OPAQUE_XATTR = "trusted.overlay.opaque"


class LayerWriter:
    """Writes members to a compressed tar and computes the layer's digests."""

    def __init__(self, file: IO[bytes]) -> None:
        self._compressed_writer = BlobWriter(file)
        compressor: Any = zstandard.ZstdCompressor(level=_ZSTD_LEVEL, threads=2)
        self._compressor = compressor.stream_writer(self._compressed_writer, closefd=False)
        self._uncompressed_writer = BlobWriter(self._compressor)
        tar_output: Any = self._uncompressed_writer
        # Stream mode ("w|") would copy its whole buffer on every write.
        self._tar = tarfile.TarFile(fileobj=tar_output, mode="w", format=tarfile.PAX_FORMAT, copybufsize=2**18)

    def add(self, member: tarfile.TarInfo, content: IO[bytes] | None = None) -> None:
        """Add a member without the metadata that differs between hosts."""
        member.uname = member.gname = ""
        member.mtime = int(member.mtime)
        member.pax_headers = {}
        self._tar.addfile(member, content)

    def add_path(self, path: Path, name: str) -> None:
        """Add the entry at `path` as `name`, converting overlayfs whiteouts and opaque directories to OCI's."""
        member = cast("tarfile.TarInfo | None", self._tar.gettarinfo(path, name))
        if member is None:  # a socket
            return
        if member.ischr():
            if (member.devmajor, member.devminor) == (0, 0):
                self.add(_tar_info(name.removesuffix(path.name) + f".wh.{path.name}", tarfile.REGTYPE, 0o600))
        elif member.isreg():
            with path.open("rb") as content:
                self.add(member, content)
        else:
            self.add(member)
        if member.isdir() and _OPAQUE_XATTR in os.listxattr(path):
            self.add(_tar_info(f"{name}/.wh..wh..opq", tarfile.REGTYPE, 0o600))

    def finish(self) -> StoredLayer:
        """Close the tar and return its description."""
        self._tar.close()
        self._compressor.close()
        return StoredLayer(
            digest=self._compressed_writer.digest,
            size_bytes=self._compressed_writer.size_bytes,
            media_type=MEDIA_TAR_ZSTD,
            diff_id=self._uncompressed_writer.digest,
        )


def pack_tree(tree: Path, target: Path) -> StoredLayer:
    """Write an overlayfs upper directory as a layer, preserving its whiteouts and opaque directories."""
    with target.open("wb") as file:
        writer = LayerWriter(file)
        for path in (tree, *_walk(tree)):
            name = str(path.relative_to(tree))
            # Some packages expect the documentation directories to exist.
            is_documentation = _DOCUMENTATION_PATHS.match(name) and not path.is_dir()
            if not (is_documentation or _EXCLUDED_PATHS.fullmatch(name)):
                writer.add_path(path, name)
        return writer.finish()


def pack_files(files: Iterable[tuple[str, bytes | str, int]], target: Path) -> StoredLayer:
    """Write (path, content, mode) tuples as a layer, owned by root with mtime 0. `str` content is a symlink target."""
    sorted_files = sorted(files)
    directories = sorted({parent for name, _, _ in sorted_files for parent in _ancestors(name)})
    with target.open("wb") as file:
        writer = LayerWriter(file)
        for name in directories:
            writer.add(_tar_info(name, tarfile.DIRTYPE, 0o755))
        for name, content, mode in sorted_files:
            if isinstance(content, str):
                member = _tar_info(name, tarfile.SYMTYPE, 0o777)
                member.linkname = content
                writer.add(member)
            else:
                member = _tar_info(name, tarfile.REGTYPE, mode)
                member.size = len(content)
                writer.add(member, io.BytesIO(content))
        return writer.finish()


def _walk(directory: Path) -> Iterator[Path]:
    for path in sorted(directory.iterdir()):
        yield path
        if path.is_dir() and not path.is_symlink():
            yield from _walk(path)


def _tar_info(name: str, kind: bytes, mode: int) -> tarfile.TarInfo:
    member = tarfile.TarInfo(name or ".")
    member.type, member.mode = kind, mode
    return member


def _ancestors(name: str) -> Iterator[str]:
    """Yield every parent directory of a path, ending with "" for the root."""
    while name:
        name = name.rpartition("/")[0]
        yield name
