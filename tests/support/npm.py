"""Pinned npm packages and Node.js for tests. `make deps` installs them into the virtual environment."""

from __future__ import annotations

import argparse
import fcntl
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

from rootfs.build import npm

TOOLS_PROJECT_DIR = Path(__file__).parent / "npm_tools"


def assets_dir() -> Path:
    """Return the dashboard's `ASSETS_DIR`, which has one directory for each package."""
    return _node_modules(npm.ASSETS_PROJECT_DIR)


def tools_dir() -> Path:
    """Return the `node_modules` directory with axe-core and oidc-provider."""
    return _node_modules(TOOLS_PROJECT_DIR)


def node_program() -> Path:
    return _cached(npm.NODE_WHEEL.requirement.replace("==", "-"), npm.unpack_node) / "usr/local/bin/node"


def _node_modules(project_dir: Path) -> Path:
    return _cached(npm.project_key(project_dir), lambda target: npm.install(project_dir, target)) / "node_modules"


def _cached(key: str, fill: Callable[[Path], object]) -> Path:
    directory, staging_dir = Path(sys.prefix, "npm", key), Path(sys.prefix, "npm", "staging")
    if not directory.exists():
        directory.parent.mkdir(exist_ok=True)
        with (directory.parent / "lock").open("w") as lock_file:
            fcntl.flock(lock_file, fcntl.LOCK_EX)
            if not directory.exists():
                shutil.rmtree(staging_dir, ignore_errors=True)
                staging_dir.mkdir()
                fill(staging_dir)
                staging_dir.rename(directory)
    return directory


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    assets_dir()
    tools_dir()
    node_program()
