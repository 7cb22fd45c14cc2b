"""Brings an app's source into the build folder: the commit, its submodules, and what Git LFS keeps of it.

Called by `compile`; standard library, tar and git only.
"""

from __future__ import annotations

import errno
import os
import posixpath
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import output, transfer
from buildpack.builder.errors import BuildRefused
from buildpack.builder.packs.node import workspace

_POINTER = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\n(?:ext-.*\n)*oid sha256:([0-9a-f]{64})\nsize ([0-9]+)\n"
)
_POINTER_BYTES_MAX = 1024
_SHARED = (".gitattributes", ".gitmodules")
"""What the root of a repository says of all its folders."""
_SUBMODULES = """
set -e
git init --quiet
printf %s "$SUBMODULES" | git update-index --add --index-info
git submodule --quiet update --init --recursive --depth 1
find . -name .git -prune -exec rm -rf {} +
"""


def unpack(url: str, app: Path) -> None:
    """Fetch the commit's files."""
    app.mkdir(parents=True, exist_ok=True)
    with transfer.opened(url, "the source") as source:
        command = ["tar", "-x", "-C", str(app), "--no-same-owner", "-f", "-"]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stderr=subprocess.PIPE) as tar:
            assert tar.stdin is not None
            assert tar.stderr is not None
            try:
                shutil.copyfileobj(source, tar.stdin, transfer.CHUNK_BYTES)
                tar.stdin.close()
            except BrokenPipeError:
                pass  # tar says why
            complaint = tar.stderr.read().decode("utf-8", "replace").strip()
    if tar.returncode != 0:
        if "No space left" in complaint or "Wrote only" in complaint:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        raise BuildRefused(f"the source cannot be unpacked: {complaint[-300:]}")
    if os.path.lexists(app / ".hostd"):
        raise BuildRefused("the repository has .hostd, a name that the platform uses in slugs", "rename it")


def add_submodules(submodules: str, shop: contract.Workshop) -> None:
    """Fetch `submodules`, lines of `git ls-tree`. The app's `GIT_CONFIG_*` may say how private ones are reached."""
    if not submodules:
        return
    if not (shop.app / ".gitmodules").is_file():
        paths = ", ".join(line.partition("\t")[2] for line in submodules.splitlines())
        output.warn(f"Empty, because it is a repository of its own and no submodule: {paths}")
        return
    output.step("Fetching submodules")
    settings = {name: value for name, value in shop.app_environment.items() if name.startswith("GIT_CONFIG_")}
    shop.adding(**settings, **contract.GIT_ASKS_NOTHING, SUBMODULES=submodules).run(
        ["sh", "-c", _SUBMODULES],
        "a submodule cannot be fetched",
        "the build reaches what anybody may clone; for others see docs/apps.md",
    )


def large_files(app: Path) -> dict[Path, tuple[str, int]]:
    """Return the files of which the commit has only Git LFS's pointer: SHA-256 and size in bytes."""
    attributes = [Path(folder, ".gitattributes") for folder, _, names in os.walk(app) if ".gitattributes" in names]
    if not any(b"filter=lfs" in file.read_bytes() for file in attributes if file.is_file()):
        return {}
    found = {}
    for folder, _, names in os.walk(app):
        for path in (Path(folder, name) for name in names):
            if path.is_file() and not path.is_symlink() and path.stat().st_size < _POINTER_BYTES_MAX:
                if pointer := _POINTER.fullmatch(path.read_bytes()):
                    found[path] = pointer[1].decode(), int(pointer[2])
    return found


def add_large_files(pointers: Mapping[Path, tuple[str, int]], blobstores: Sequence[str], ticket: str) -> None:
    """Put the content in the place of the pointers that are still there. Raises `BuildRefused`."""
    wanted = {path: pointer for path, pointer in pointers.items() if path.exists()}
    if wanted:
        output.step(f"Fetching {len(wanted)} files from Git LFS")
    missing = [path.name for path, pointer in wanted.items() if not _fetch(path, *pointer, blobstores, ticket)]
    if missing:
        more = f" and {len(missing) - 3} more" if len(missing) > 3 else ""
        raise BuildRefused(
            f"Git LFS has not brought the content of {', '.join(missing[:3])}{more}",
            "git lfs push --all flynn main, then push again",
        )


def _fetch(path: Path, sha256: str, size_bytes: int, blobstores: Sequence[str], ticket: str) -> bool:
    """Write a file's content from the first blob store that has it; return whether one did."""
    for place in blobstores:
        url = f"{place}/sha256/{sha256}?ticket={ticket}"
        try:
            with transfer.opened(url, path.name) as content, path.open("wb") as file:
                shutil.copyfileobj(content, file, transfer.CHUNK_BYTES)
        except BuildRefused:
            continue
        if path.stat().st_size == size_bytes:
            return True
    return False


def app_folder(app_environment: Mapping[str, str]) -> str:
    """Return the folder of its repository that an app is in, as its variable `APP_BASE` says; empty for the root."""
    folder = posixpath.normpath(app_environment.get("APP_BASE", "").strip("/") or ".")
    return "" if folder == "." else folder


def choose_folder(root: Path, folder: str) -> list[str]:
    """Leave only the app's own folder, unless that is part of a workspace. `.hostd` stays at the root.

    Return which files of the repository matter to the app, as git's pathspecs.
    """
    app = root / folder
    if not app.is_dir() or app.resolve() != root.resolve() / folder or os.path.lexists(app / ".hostd"):
        raise BuildRefused(
            f"APP_BASE: {folder!r} is not a folder of this repository that can be built",
            "for example: flynn env set APP_BASE=backend",
        )
    output.step(f"Building the folder {folder}")
    if workspace.root_of(app):
        others = [f":(exclude,literal){other.relative_to(root)}" for other in workspace.unrelated(root, app)]
        kept, matters = root, [".", *others]
    else:
        kept, matters = app, [f":(literal){name}" for name in (folder, *_SHARED)]
    while kept != root:
        for other in set(kept.parent.iterdir()) - {kept}:
            _remove(other)
        kept = kept.parent
    (root / ".hostd").mkdir()
    (app / ".hostd").symlink_to(os.path.relpath(root / ".hostd", app))
    return matters


def drop_ignored(app: Path) -> None:
    """Remove what `.slugignore` names."""
    for pattern in contract.text_of(app / ".slugignore").splitlines():
        wanted = pattern.strip().strip("/")
        if not wanted or wanted.startswith("#") or ".." in wanted.split("/"):
            continue
        for path in list(app.glob(wanted if pattern.strip().startswith("/") else f"**/{wanted}")):
            _remove(path)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)
