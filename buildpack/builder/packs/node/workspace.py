"""Says what belongs together in a repository with several packages; called by `source` and `packs`; reads files only.

A workspace has one lock file, at its root, for all its members. What a member needs of the others it says in its
package.json, as the tools of such repositories (Turborepo, Nx) expect it, too.
"""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

LOCKS = {"package-lock.json": "npm", "npm-shrinkwrap.json": "npm", "yarn.lock": "yarn", "pnpm-lock.yaml": "pnpm"}
LOCKS |= {"bun.lock": "bun", "bun.lockb": "bun"}
_DEPENDENCIES = ("dependencies", "devDependencies", "optionalDependencies", "peerDependencies")


def root_of(app: Path) -> Path | None:
    """Return the root of the workspace that a folder is part of: that has the lock file, and the folder has none."""
    if not (app / "package.json").is_file() or any((app / name).exists() for name in LOCKS):
        return None
    root = next((folder for folder in app.parents if any((folder / name).exists() for name in LOCKS)), app)
    manifest = root / "package.json"
    has_members = manifest.is_file() and b'"workspaces"' in manifest.read_bytes()
    return root if root != app and (has_members or (root / "pnpm-workspace.yaml").is_file()) else None


def folders(root: Path) -> Iterator[Path]:
    """Yield all folders of a repository, but none of installed packages."""
    for path, names, _ in os.walk(root):
        names[:] = sorted(name for name in names if name != "node_modules" and not name.startswith("."))
        yield Path(path)


def manifests(root: Path) -> dict[Path, dict[str, Any]]:
    """Return what the package.json of each folder says that has one."""
    found = {}
    for folder in folders(root):
        with suppress(OSError, ValueError):  # there is none, or it is what some test of the app's reads
            content = json.loads((folder / "package.json").read_text("utf-8-sig"))
            if isinstance(content, dict):
                found[folder] = content
    return found


def unrelated(root: Path, app: Path) -> list[Path]:
    """Return the members of a workspace that neither its root nor the app needs, directly or through others."""
    known = manifests(root)
    named = {str(content.get("name")): folder for folder, content in known.items()}
    needed, waiting = set[Path](), [root, app]
    while waiting:
        folder = waiting.pop()
        if folder not in needed:
            needed.add(folder)
            wanted = [name for kind in _DEPENDENCIES for name in known.get(folder, {}).get(kind) or ()]
            waiting += [named[name] for name in wanted if name in named]
    return [folder for folder in known if not any(other.is_relative_to(folder) for other in needed)]
