"""Inspect JavaScript workspaces: repositories that contain several packages.

A workspace has one lock file at its root. Members declare their dependencies on each other in package.json, as
Turborepo and Nx also require.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

MANAGER_BY_LOCK_FILE = {
    "package-lock.json": "npm",
    "npm-shrinkwrap.json": "npm",
    "yarn.lock": "yarn",
    "pnpm-lock.yaml": "pnpm",
}
MANAGER_BY_LOCK_FILE |= {"bun.lock": "bun", "bun.lockb": "bun"}
_DEPENDENCY_FIELDS = ("dependencies", "devDependencies", "optionalDependencies", "peerDependencies")


def root_of(app: Path) -> Path | None:
    """Return the root of the workspace that `app` belongs to, or None. A member has no lock file of its own."""
    if not (app / "package.json").is_file() or any((app / name).exists() for name in MANAGER_BY_LOCK_FILE):
        return None
    root = next(
        (directory for directory in app.parents if any((directory / name).exists() for name in MANAGER_BY_LOCK_FILE)),
        app,
    )
    manifest = root / "package.json"
    has_members = manifest.is_file() and b'"workspaces"' in manifest.read_bytes()
    return root if root != app and (has_members or (root / "pnpm-workspace.yaml").is_file()) else None


def directories(root: Path) -> Iterator[Path]:
    """Yield every directory under `root`, except `node_modules` and hidden directories."""
    for path, names, _ in os.walk(root):
        names[:] = sorted(name for name in names if name != "node_modules" and not name.startswith("."))
        yield Path(path)


def manifests(root: Path) -> dict[Path, dict[str, Any]]:
    """Return the parsed package.json of every directory that has one."""
    by_directory = {}
    for directory in directories(root):
        with suppress(OSError, ValueError):  # missing, or invalid like some test fixtures
            content = json.loads((directory / "package.json").read_text("utf-8-sig"))
            if isinstance(content, dict):
                by_directory[directory] = content
    return by_directory


def unrelated_members(root: Path, app: Path) -> list[Path]:
    """Return the workspace members that neither the root nor the app depends on, directly or transitively."""
    by_directory = manifests(root)
    by_name = {str(content.get("name")): directory for directory, content in by_directory.items()}
    needed_dirs, pending_dirs = set[Path](), [root, app]
    while pending_dirs:
        directory = pending_dirs.pop()
        if directory not in needed_dirs:
            needed_dirs.add(directory)
            dependencies = [
                name for kind in _DEPENDENCY_FIELDS for name in by_directory.get(directory, {}).get(kind) or ()
            ]
            pending_dirs += [by_name[name] for name in dependencies if name in by_name]
    return [
        directory for directory in by_directory if not any(other.is_relative_to(directory) for other in needed_dirs)
    ]
