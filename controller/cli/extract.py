"""Extract an untrusted tar archive from a job.

Nothing is written outside the new root. Names cannot contain `..`, and symbolic links are created only after all files
and directories, so no write follows one. A link's target may ascend only at its start, through real directories, and
not above the root. Every chain of links therefore stays inside as well. `tarfile`'s own filters have had several
escapes (CVE-2025-4517), and Python 3.11.2 lacks them.

On Windows, a name must not denote a drive, a device, a stream or another directory, and no symbolic link is created.
"""

from __future__ import annotations

import os
import posixpath
import re
import shutil
import stat
import sys
import tarfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import BinaryIO

from discovery.kit.cli import CommandFailed

WINDOWS_RESERVED_NAME_PATTERN = re.compile(
    r'[\x00-\x1f\\:*?"<>|]|[. ]$|^(CON|CONIN\$|CONOUT\$|PRN|AUX|NUL|(COM|LPT)[0-9¹²³]) *(\.|$)', re.IGNORECASE
)
"""Source: "Naming Files, Paths, and Namespaces" in Microsoft's manual."""


def extract(stream: BinaryIO, root: Path, file_name: str) -> list[str]:
    """Create `root` from an archive of either the directory `.` or the single file `file_name`.

    Owners and special mode bits are dropped. Returns the names of the entries that were skipped: special files, and
    links that lead outside. Raises `CommandFailed` for any other content, `tarfile.TarError` and `OSError`.
    """
    links: dict[Path, str] = {}
    skipped_names = []
    with tarfile.open(fileobj=stream, mode="r|") as archive:
        for index, member in enumerate(archive):
            parts = _parts(member.name)
            if index == 0:
                if not ((member.isdir() and not parts) or (member.isreg() and parts == (file_name,))):
                    raise _unexpected_entry(member.name)
                parts = ()
            path = local_path(root, *parts)
            if member.issparse() or not path.parent.is_dir():
                raise _unexpected_entry(member.name)
            target = PurePosixPath(posixpath.normpath(member.linkname))
            stays_inside = not target.is_absolute() and target.parts.count("..") < len(parts)
            if member.isdir():
                path.mkdir(mode=member.mode & 0o777 | 0o700)
            elif member.isreg():
                _write_file(archive, member, path)
            elif member.islnk() and (original := local_path(root, *_parts(member.linkname))).is_file():
                path.hardlink_to(original)
            elif member.issym() and stays_inside and sys.platform != "win32":
                links[path] = str(target)
            else:
                skipped_names.append(member.name)
    for path, link_target in links.items():
        path.symlink_to(link_target)
    return skipped_names


def local_path(directory: Path, *names: str) -> Path:
    """Append the names of a job's files to a directory. Raises `CommandFailed` if this system reserves one."""
    for name in names:
        if sys.platform == "win32" and WINDOWS_RESERVED_NAME_PATTERN.search(name):
            raise CommandFailed(
                f"Windows does not allow the file name {name[:200]!r}",
                "nothing was copied; copy that file to another name, or pack the directory with tar first",
            )
    return directory.joinpath(*names)


def _parts(name: str) -> tuple[str, ...]:
    path = PurePosixPath(name)
    if path.is_absolute() or ".." in path.parts or "\0" in name:
        raise _unexpected_entry(name)
    return path.parts


def _unexpected_entry(name: str) -> CommandFailed:
    return CommandFailed(f"the job sent the unexpected entry {name[:200]!r}", "nothing was copied")


def _write_file(archive: tarfile.TarFile, member: tarfile.TarInfo, path: Path) -> None:
    content = archive.extractfile(member)
    assert content is not None
    with os.fdopen(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, member.mode & 0o777 | 0o600), "wb") as file:
        shutil.copyfileobj(content, file)
    with suppress(OverflowError, ValueError):
        os.utime(path, (member.mtime, member.mtime))


def merge(source: Path, destination: Path) -> None:
    """Move a tree over another on the same file system, without following the destination's links.

    Raises `CommandFailed`, before moving anything, if a directory would replace another kind of file or the reverse.
    """
    for old, new in list(_moves(source, destination)):
        old.replace(new)


def _is_real_directory(path: Path) -> bool:
    if sys.platform == "win32" and path.is_dir() and path.lstat().st_reparse_tag == stat.IO_REPARSE_TAG_MOUNT_POINT:
        return False  # A junction is a link, too.
    return path.is_dir() and not path.is_symlink()


def _moves(source: Path, destination: Path) -> Iterator[tuple[Path, Path]]:
    are_directories = [_is_real_directory(path) for path in (source, destination)]
    if all(are_directories):
        for child in source.iterdir():
            yield from _moves(child, destination / child.name)
    elif not os.path.lexists(destination) or (
        not any(are_directories) and (destination.is_symlink() or destination.is_file())
    ):
        yield source, destination
    else:
        raise CommandFailed(f"{destination} exists and is another kind of file", "nothing was copied")
