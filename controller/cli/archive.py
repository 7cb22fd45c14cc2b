"""Pack a directory or a tarball for upload, with only what git would store: files, symlinks and the executable bit."""

from __future__ import annotations

import gzip
import lzma
import os
import stat
import subprocess
import sys
import tarfile
import tempfile
import zlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import IO

from controller.cli.output import print_notice
from controller.cli.programs import find_program, require_program
from controller.client.source_archive import SourceFile, pack
from controller.model.builds import UploadInfo
from discovery.wire.errors import Invalid

_UNTRUSTED_SOURCE_OPTIONS = ("-c", "safe.bareRepository=explicit", "-c", "core.fsmonitor=")
"""Listing files must not run a program that the source configures. See git-config(1)."""


# Directories


def directory_files(directory: Path, prefix: str = "") -> Iterator[SourceFile]:
    """Yield the files that `git add --all` would keep, including those of submodules. Raises `Invalid` or `OSError`."""
    root = directory.resolve(strict=True)
    names = _list_directory(root)
    index_modes = _index_modes(root)
    for name in names:
        path = root / name
        if not path.is_relative_to(root) or ".." in path.parts:
            continue
        # git also lists a tracked file that was deleted, or whose directory was replaced with a symlink.
        if not os.path.lexists(path) or path.parent.resolve() != path.parent:
            continue
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            yield SourceFile(prefix + name, 0o777, status.st_mtime, target=path.readlink().as_posix())
        elif stat.S_ISREG(status.st_mode) and stat.S_ISLNK(index_modes.get(name, 0)):
            # Where git cannot create a symlink, it checks out a file that contains the target.
            yield SourceFile(prefix + name, 0o777, status.st_mtime, target=path.read_text("utf-8", "replace"))
        elif stat.S_ISREG(status.st_mode):
            mode = index_modes.get(name) or (mode_from_content(path) if sys.platform == "win32" else status.st_mode)
            with path.open("rb") as content:
                yield SourceFile(prefix + name, mode, status.st_mtime, status.st_size, content)
        elif (path / ".git").exists():
            yield from directory_files(path, f"{prefix}{name.rstrip('/')}/")
        elif path.is_dir() and not any(path.iterdir()):
            print_notice(f"flynn: warning: submodule {prefix}{name} is empty; run `git submodule update --init`")


def mode_from_content(path: Path) -> int:
    """Return a mode for a file on Windows, which has no executable bit. Scripts and Linux programs are executable."""
    with path.open("rb") as file:
        return 0o755 if file.read(4).startswith((b"#!", b"\x7fELF")) else 0o644


def _index_modes(root: Path) -> dict[str, int]:
    """Return the modes that git takes from its index, because the file system cannot store them. See git-config(1)."""
    if not any((directory / ".git").exists() for directory in (root, *root.parents)) or not find_program("git"):
        return {}
    file_types = [
        file_type
        for setting, file_type in (("core.fileMode", stat.S_IFREG), ("core.symlinks", stat.S_IFLNK))
        if _git(root, "config", "--bool", setting).strip() == "false"
    ]
    entries = _git(root, "ls-files", "-z", "--stage").split("\0") if file_types else []
    modes = {entry.partition("\t")[2]: int(entry.partition(" ")[0], 8) for entry in entries if entry}
    return {name: mode for name, mode in modes.items() if stat.S_IFMT(mode) in file_types}


def _list_directory(root: Path) -> list[str]:
    """Return sorted relative paths. A nested repository is one entry."""
    arguments = ("ls-files", "-z", "--cached", "--others", "--exclude-standard")
    is_in_repository = any((parent / ".git").exists() for parent in root.parents)
    try:
        # An ignored directory, such as dist/, is deployed as if it were outside the repository.
        if (root / ".git").exists() or (is_in_repository and not _git(root, "check-ignore", str(root))):
            listing = _git(root, *arguments)
        else:
            with tempfile.TemporaryDirectory() as git_dir:
                _git(root, "init", "--quiet", "--bare", "--template=", git_dir)
                listing = _git(root, f"--git-dir={git_dir}", "--work-tree=.", *arguments)
    except FileNotFoundError as error:
        paths = [path.relative_to(root) for path in root.rglob("*") if path.is_symlink() or path.is_file()]
        if is_in_repository or any(path.name == ".gitignore" for path in paths):
            raise Invalid("git is needed to apply .gitignore", hint="install git, or deploy a tarball") from error
        return sorted(path.as_posix() for path in paths if ".git" not in path.parts)
    return sorted(set(listing.split("\0")) - {""})


def _git(directory: Path, *arguments: str) -> str:
    command = [require_program("git"), *_UNTRUSTED_SOURCE_OPTIONS, *arguments]
    result = subprocess.run(command, cwd=directory, stdin=subprocess.DEVNULL, capture_output=True, check=False)
    if result.returncode not in (0, 1):  # check-ignore exits with 1 if the path is not ignored.
        raise Invalid(f"cannot list the files in {directory}: {result.stderr.decode(errors='replace').strip()}")
    if result.stderr:
        print_notice(result.stderr.decode(errors="replace").strip())
    return os.fsdecode(result.stdout)


# Tarballs


def pack_tarball(tarball: IO[bytes], label: str, destination: IO[bytes]) -> UploadInfo:
    """Like `pack`, for a seekable tar archive with any common compression. `label` names it in errors."""
    try:
        with tarfile.open(fileobj=tarball) as archive:
            return pack(_tarball_files(archive), destination)
    except (tarfile.TarError, EOFError, gzip.BadGzipFile, zlib.error, lzma.LZMAError, KeyError) as error:
        reason = "unknown format" if "\n" in str(error) else error  # tarfile lists each format that it tried.
        raise Invalid(
            f"{label} is not a valid tar archive: {reason}",
            hint="create one with `git archive HEAD` or `tar -czf FILE -C DIRECTORY .`; nothing was deployed",
        ) from error


def _tarball_files(archive: tarfile.TarFile) -> Iterator[SourceFile]:
    members = [member for member in archive if not member.isdir() and ".git" not in member.name.split("/")]
    names = [member.name for member in members]
    _check_end(archive)
    # `tar -c ./shop` has the top directory `./shop/`. Only `tar -c .` stores the member `.` itself.
    start = 0 if "." in archive.getnames() else len("./")
    top_directories = {name[: name.find("/", start if name.startswith("./") else 0) + 1] for name in names}
    top_directory = top_directories.pop() if len(top_directories) == 1 else ""
    for member in members:
        if member.name.startswith("/") or ".." in member.name.split("/"):
            raise tarfile.TarError(f"{member.name[:200]!r} is outside the archive's directory")
        name = str(PurePosixPath(member.name.removeprefix(top_directory)))
        if member.issym():
            yield SourceFile(name, 0o777, member.mtime, target=member.linkname)
        elif content := archive.extractfile(member):
            size_bytes = archive.getmember(member.linkname).size if member.islnk() else member.size
            yield SourceFile(name, member.mode, member.mtime, size_bytes, content)
    if top_directory not in ("", "./"):
        print_notice(f"Deploying the contents of {top_directory}, the archive's only directory")


def _check_end(archive: tarfile.TarFile) -> None:
    """Raise unless only padding follows the last member. tarfile takes a missing or corrupt header for the end.

    Reading to the end also verifies the checksum of a compressed archive.
    """
    assert archive.fileobj is not None
    archive.fileobj.seek(archive.offset)
    padding_bytes = 0
    while chunk := archive.fileobj.read(tarfile.RECORDSIZE):
        if any(chunk):
            raise tarfile.TarError("a header is truncated or corrupt")
        padding_bytes += len(chunk)
    if padding_bytes < tarfile.BLOCKSIZE:
        raise tarfile.TarError("it is truncated")
