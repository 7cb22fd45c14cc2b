"""Inspect JavaScript workspaces: repositories that contain several packages.

A workspace has one lock file at its root. Members declare their dependencies on each other in package.json, as
Turborepo and Nx also require.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from buildpack.builder import context
from buildpack.builder.inputs import strings_in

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


def read_manifest(directory: Path) -> dict[str, Any]:
    """Return a directory's package.json, or an empty object if it is missing, or invalid like some test fixtures."""
    with suppress(OSError, ValueError):
        content = json.loads((directory / "package.json").read_text("utf-8-sig"))
        if isinstance(content, dict):
            return content
    return {}


def manifests(root: Path) -> dict[Path, dict[str, Any]]:
    """Return the parsed package.json of every directory that has one."""
    return {path: manifest for path in directories(root) if (manifest := read_manifest(path))}


def _needed_members(by_directory: Mapping[Path, Mapping[str, Any]], *members: Path) -> list[Path]:
    """Return the members and those that they depend on, each after its own dependencies."""
    by_name = {str(content.get("name")): directory for directory, content in by_directory.items()}
    visited, ordered = set[Path](), list[Path]()

    def visit(directory: Path) -> None:
        visited.add(directory)
        for kind in _DEPENDENCY_FIELDS:
            for name in by_directory.get(directory, {}).get(kind) or ():
                if name in by_name and by_name[name] not in visited:
                    visit(by_name[name])
        ordered.append(directory)

    for member in members:
        visit(member)
    return ordered


def unbuilt_members(root: Path, app: Path) -> list[Path]:
    """Return the members that the app needs and whose `build` script has yet to create an entry point, in order."""
    by_directory = manifests(root)

    def is_unbuilt(directory: Path) -> bool:
        manifest = by_directory[directory]
        entries = [name for name in strings_in([manifest.get("main"), manifest.get("exports")]) if "*" not in name]
        return "build" in context.section(manifest, "scripts") and not all((directory / n).exists() for n in entries)

    return [member for member in _needed_members(by_directory, app) if member not in (root, app) and is_unbuilt(member)]


def unrelated_members(root: Path, app: Path) -> list[Path]:
    """Return the workspace members that neither the root nor the app depends on, directly or transitively."""
    by_directory = manifests(root)
    needed_dirs = _needed_members(by_directory, root, app)
    return [
        directory for directory in by_directory if not any(other.is_relative_to(directory) for other in needed_dirs)
    ]
