"""Convert this computer's paths to the POSIX form of `controller.model.compose` and back, and read mounted files."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from msgspec.structs import replace

from controller.model.compose import LocalFile, LocalPath
from controller.model.releases import PROCESS_FILES_MAX, RELEASE_FILES_MAX_BYTES

_IS_WINDOWS = os.name == "nt"
_PLACEHOLDER_FILES = (".gitkeep", ".gitignore", ".keep", ".DS_Store")
_CODE_FILE = re.compile(r".*\.(py|[cm]?[jt]sx?|vue|svelte|astro|go|rs|e?rb|php|java|kt|cs|exs?|sh|html|ejs|s?css)")
_SEARCHED_FILES_MAX = 2000


def to_posix(path: str, *, is_windows: bool = _IS_WINDOWS) -> str:
    """Return an absolute or relative path in POSIX form, with `~` expanded."""
    if re.match(r"~($|[/\\])", path):
        path = f"{Path.home()}{path[1:]}"
    if not is_windows:
        return path
    path = re.sub(r"^//", "/UNC/", path.replace("\\", "/"))
    return re.sub(r"^([A-Za-z]):/", lambda drive: f"/{drive[1].upper()}/", path)


def to_local(path: str, *, is_windows: bool = _IS_WINDOWS) -> Path:
    """Reverse `to_posix` for an absolute path."""
    if is_windows:
        path = re.sub(r"^/UNC/", "//", re.sub(r"^/([A-Za-z])(/|$)", r"\1:/", path))
    return Path(path)


def working_directory() -> Path:
    """Return the working directory as the shell spells it. Compose names a project after a symlink, not its target."""
    path = Path(os.path.normpath(os.environ.get("PWD", "")))
    with suppress(OSError):
        if not _IS_WINDOWS and path.is_absolute() and path.samefile("."):
            return path
    return Path.cwd()


def outside_paths(paths: Iterable[str], project_directory: str) -> list[str]:
    """Return the real paths that are in neither the project's directory nor its git work tree. Pipes are omitted."""
    root, home = to_local(project_directory).resolve(), Path.home().resolve()
    directories = (path for path in (root, *root.parents) if not home.is_relative_to(path))
    root = next((path for path in directories if (path / ".git").exists()), root)
    real_paths = {path.resolve() for path in map(to_local, paths) if path.is_file() or path.is_dir()}
    return sorted(str(path) for path in real_paths if not path.is_relative_to(root) or ".git" in path.parts)


def read_mount(path: Path) -> LocalPath:
    """Read a file or a directory, or describe why it cannot be copied."""
    names = (name for _, _, names in os.walk(path) for name in names)
    return replace(_read_files(path), has_code=any(map(_CODE_FILE.fullmatch, islice(names, _SEARCHED_FILES_MAX))))


def _read_files(path: Path) -> LocalPath:
    try:
        if not path.exists():
            return LocalPath("missing")
        result, size_bytes = LocalPath("directory" if path.is_dir() else "file"), 0
        for file in _walk(path) if path.is_dir() else [path]:
            # In a container, a link cannot lead out of the mounted directory.
            if not file.is_file() or not file.resolve().is_relative_to(path.resolve()):
                return LocalPath(result.kind, problem=f"includes {file.name}, which is not a regular file")
            size_bytes += file.stat().st_size
            if size_bytes > RELEASE_FILES_MAX_BYTES or len(result.files) == PROCESS_FILES_MAX:
                limit = f"{PROCESS_FILES_MAX} files or {RELEASE_FILES_MAX_BYTES // 1024} KiB"
                return LocalPath(result.kind, problem=f"has more than {limit}")
            name, content = "/".join(file.relative_to(path).parts), file.read_bytes()
            is_executable = content.startswith(b"#!") if _IS_WINDOWS else bool(file.stat().st_mode & 0o100)
            result = LocalPath(result.kind, (*result.files, LocalFile(name, content, is_executable)))
    except OSError as error:
        return LocalPath("file", problem=f"cannot be read ({error.strerror})")
    return result


def _walk(directory: Path) -> Iterator[Path]:
    """Yield the files below a directory. Unlike `Path.rglob`, it does not skip unreadable directories."""
    for path in sorted(directory.iterdir(), key=lambda path: path.name):
        if path.is_dir() and not path.is_symlink():
            yield from _walk(path)
        elif path.name not in _PLACEHOLDER_FILES:
            yield path
