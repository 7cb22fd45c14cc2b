"""Fetch an app's source into the build directory: the commit, its submodules and its Git LFS objects."""

from __future__ import annotations

import errno
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path

from buildpack.builder import context, output, transfer, version_files
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import pythondeps
from buildpack.builder.packs.node import workspace
from discovery.text import guide_reference, join_first

_GZIP_MAGIC = b"\x1f\x8b"
_LFS_POINTER = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\n(?:ext-.*\n)*oid sha256:([0-9a-f]{64})\nsize ([0-9]+)\n"
)
_LFS_POINTER_MAX_BYTES = 1024
_ROOT_FILES = (".gitattributes", ".gitmodules")
"""Files in the repository root that affect every subdirectory."""
_FETCH_SUBMODULES_SCRIPT = """
set -e
git init --quiet
printf %s "$SUBMODULES" | git update-index --add --index-info
git submodule --quiet update --init --recursive --depth 1
find . -name .git -prune -exec rm -rf {} +
"""


def unpack(url: str, app: Path) -> None:
    """Extract the tar or tar.gz at `url` into `app`. Raises `BuildError`, or `OSError` if the disk is full."""
    app.mkdir(parents=True, exist_ok=True)
    with transfer.open_url(url, "Failed to download the source") as source, tempfile.TemporaryFile() as messages:
        magic = source.read(len(_GZIP_MAGIC))
        command = ["tar", "-xz" if magic == _GZIP_MAGIC else "-x", "-C", str(app), "--no-same-owner", "-f", "-"]
        # If tar exits early, its messages have the reason.
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=messages) as tar, suppress(BrokenPipeError):
            assert tar.stdin is not None
            with tar.stdin:
                tar.stdin.write(magic)
                shutil.copyfileobj(source, tar.stdin, transfer.CHUNK_BYTES)
        messages.seek(0)
        stderr = messages.read(transfer.CHUNK_BYTES).decode("utf-8", "replace").strip()
    if tar.returncode != 0:
        if "No space left" in stderr or "Wrote only" in stderr:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        raise BuildError(f"Failed to unpack the source: {stderr[-300:]}")
    _check_reserved_name(app)


def keep_only(app: Path, directory: str) -> None:
    """Replace the files in `app` with those of one of its directories. Raises `BuildError`."""
    entries = list(app.iterdir())
    checkout = Path(tempfile.mkdtemp(dir=app))  # It is on the same file system, so nothing has to be copied.
    for entry in entries:
        entry.rename(checkout / entry.name)
    selected = (checkout / directory).resolve()
    if not selected.is_dir() or not selected.is_relative_to(checkout.resolve()):
        raise BuildError(f"The build context {directory} is not a directory of the repository")
    for entry in list(selected.iterdir()):
        entry.rename(app / entry.name)
    shutil.rmtree(checkout)
    _check_reserved_name(app)


def _check_reserved_name(app: Path) -> None:
    if os.path.lexists(app / ".hostd"):
        raise BuildError("The repository contains .hostd, which is a reserved name", "Rename or remove it.")


def fetch_submodules(submodules: str, ctx: context.BuildContext) -> None:
    """Fetch `submodules`, given as `git ls-tree` lines. The app's `GIT_CONFIG_*` variables can supply credentials."""
    if not submodules:
        return
    if not (ctx.app / ".gitmodules").is_file():
        paths = ", ".join(line.partition("\t")[2] for line in submodules.splitlines())
        output.warn(f"Nested repositories that are not submodules will be empty: {paths}")
        return
    output.step("Fetching submodules")
    settings = {name: value for name, value in ctx.app_environment.items() if name.startswith("GIT_CONFIG_")}
    ctx.with_env(**settings, **context.GIT_NO_PROMPT, SUBMODULES=submodules).run(
        ["sh", "-c", _FETCH_SUBMODULES_SCRIPT],
        "Failed to fetch a submodule",
        f"Private submodules need credentials. See {guide_reference('builds', 'Git features and limits')}.",
    )


def find_lfs_pointers(app: Path) -> dict[Path, tuple[str, int]]:
    """Find the Git LFS pointer files, and return each object's SHA-256 and size in bytes by path."""
    attributes = [
        Path(directory, ".gitattributes") for directory, _, names in os.walk(app) if ".gitattributes" in names
    ]
    if not any(b"filter=lfs" in file.read_bytes() for file in attributes if file.is_file()):
        return {}
    pointers = {}
    for directory, _, names in os.walk(app):
        for path in (Path(directory, name) for name in names):
            if path.is_file() and not path.is_symlink() and path.stat().st_size < _LFS_POINTER_MAX_BYTES:
                if pointer := _LFS_POINTER.fullmatch(path.read_bytes()):
                    pointers[path] = pointer[1].decode(), int(pointer[2])
    return pointers


def fetch_lfs_objects(pointers: Mapping[Path, tuple[str, int]], blobstore_urls: Sequence[str], ticket: str) -> None:
    """Replace each pointer file that still exists with its content. Raises `BuildError`."""
    remaining_pointers = {path: pointer for path, pointer in pointers.items() if path.exists()}
    if remaining_pointers:
        output.step(f"Fetching {len(remaining_pointers)} files from Git LFS")
    missing_names = [
        path.name
        for path, pointer in remaining_pointers.items()
        if not fetch_blob(path, *pointer, blobstore_urls, ticket)
    ]
    if missing_names:
        raise BuildError(
            f"Git LFS objects are missing for {join_first(missing_names, 3)}",
            "Run `git lfs push --all flynn main`, then push again.",
        )


def fetch_blob(path: Path, sha256: str, size_bytes: int, blobstore_urls: Sequence[str], ticket: str) -> bool:
    """Download an object from the first blob store instance that has it. Return whether one did."""
    for instance_url in blobstore_urls:
        url = f"{instance_url}/sha256/{sha256}?ticket={ticket}"
        try:
            with transfer.open_url(url, path.name) as content, path.open("wb") as file:
                shutil.copyfileobj(content, file, transfer.CHUNK_BYTES)
        except BuildError:
            continue
        if path.stat().st_size == size_bytes:
            return True
    return False


def check_subdirectory(root: Path, subdirectory: str) -> None:
    """Raise `BuildError` unless `APP_BASE` names a directory of the repository that can hold an app."""
    app = root / subdirectory
    if not app.is_dir() or app.resolve() != root.resolve() / subdirectory or os.path.lexists(app / ".hostd"):
        raise BuildError(
            f"APP_BASE: {subdirectory!r} is not a buildable directory in this repository",
            "Example: flynn env set APP_BASE=backend",
        )
    output.step(f"Building subdirectory {subdirectory}")


def select_subdirectory(root: Path, subdirectory: str, *, needs_repository: bool = False) -> list[str]:
    """Remove everything outside the app's subdirectory, unless it belongs to a workspace or `needs_repository`.

    `.hostd` stays at the root. Return git pathspecs for the files that affect the build.
    """
    app = root / subdirectory
    if needs_repository:
        pathspecs = ["."]
    elif workspace.root_of(app):
        exclusions = [f":(exclude,literal){path.relative_to(root)}" for path in workspace.unrelated_members(root, app)]
        pathspecs = [".", *exclusions]
    elif pythondeps.workspace_root(app):
        pathspecs = ["."]
    else:
        output.detail(
            "The rest of the repository is left out, because this is not a member of a JavaScript or uv workspace"
        )
        pathspecs = [f":(literal){name}" for name in (subdirectory, *_ROOT_FILES, *_remove_all_but(root, subdirectory))]
    (root / ".hostd").mkdir()
    (app / ".hostd").symlink_to(os.path.relpath(root / ".hostd", app))
    return pathspecs


def _remove_all_but(root: Path, subdirectory: str) -> list[Path]:
    """Remove everything outside the subdirectory, except for the version files of its parents, which apply to it.

    Return the relative paths that such files can have.
    """
    version_paths = [parent / name for parent in Path(subdirectory).parents for name in version_files.FILE_NAMES]
    kept_paths = {root / path for path in (Path(subdirectory), *version_paths) if (root / path).exists()}
    kept_parents = {parent for path in kept_paths for parent in path.parents if parent.is_relative_to(root)}
    for directory in kept_parents:
        is_reached_by_link = directory.resolve() != root.resolve() / directory.relative_to(root)
        # Some version files are in directories, such as `mise/config.toml`. The app's own directory may have that name,
        # and must then stay complete.
        if is_reached_by_link or directory.is_relative_to(root / subdirectory):
            continue
        for path in set(directory.iterdir()) - kept_paths - kept_parents:
            remove(path)
    return version_paths


def apply_slugignore(app: Path, more_patterns: Sequence[str] = ()) -> None:
    """Remove the files that match `.slugignore` or `more_patterns`, and name the patterns that matched."""
    matched = []
    for pattern in (*context.read_optional(app / ".slugignore").splitlines(), *more_patterns):
        glob = pattern.strip().strip("/")
        if not glob or glob.startswith("#") or ".." in glob.split("/"):
            continue
        for path in list(app.glob(glob if pattern.strip().startswith("/") else f"**/{glob}")):
            remove(path)
            matched.append(pattern.strip())
    if matched:
        origin = ".slugignore or SLUGIGNORE" if more_patterns else ".slugignore"
        output.detail(f"Leaving out what {origin} lists: {' '.join(dict.fromkeys(matched))}")


def remove(path: Path) -> None:
    """Remove a file, a link or a directory tree, if it exists."""
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
