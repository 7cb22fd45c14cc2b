"""Install the npm packages of a lock file, without running any of their code.

npm checks each package against the hash in the lock file. It runs on the host, so the host's proxy, CA and npm settings
apply. A host without npm uses the Node.js of the `stack` recipe, from a temporary directory.

Source: npm-ci(1), package-lock.json(5).
"""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from pathlib import Path

from rootfs.build import python_layers, recipes
from rootfs.errors import ImageBuildFailed

ASSETS_PROJECT_DIR = recipes.RECIPES_DIR / "assets"
_ASSETS_ROOT = "opt/hostd/assets"
_PROJECT_FILES = ("package.json", "package-lock.json")
_NODE_PATH = "usr/local/bin/node"
_CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"


def project_key(project_dir: Path) -> str:
    """Return a cache key that changes with the project's pinned packages."""
    return recipes.cache_key("npm", *((project_dir / name).read_text() for name in _PROJECT_FILES))


def node_wheel() -> recipes.Wheel:
    """Return the pinned wheel that contains Node.js and npm."""
    return next(wheel for wheel in recipes.load()["stack"].wheels if _NODE_PATH in wheel.files.values())


def unpack_node(directory: Path) -> Path:
    """Download Node.js into `directory`, and return the directory of its programs. Raises `ImageBuildFailed`."""
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        files = python_layers.wheel_files(node_wheel(), Path(scratch))
    for name, content, mode in files:
        path = directory / name
        path.parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, str):
            path.symlink_to(content)
        else:
            path.write_bytes(content)
            path.chmod(mode)
    return (directory / _NODE_PATH).parent


def install(project_dir: Path, directory: Path) -> Path:
    """Install a project's packages in `directory`, and return its `node_modules`. Raises `ImageBuildFailed`."""
    for name in _PROJECT_FILES:
        shutil.copyfile(project_dir / name, directory / name)
    environment = {"NODE_EXTRA_CA_CERTS": _CA_BUNDLE, "PATH": os.defpath, **os.environ}
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        if shutil.which("npm") is None:
            environment["PATH"] = f"{unpack_node(Path(scratch))}:{environment['PATH']}"
        options = ["--ignore-scripts", "--no-bin-links", "--no-audit", "--no-fund", "--no-update-notifier"]
        result = subprocess.run(
            ["npm", "ci", *options, "--loglevel=error", f"--cache={scratch}/cache"],
            cwd=directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )
    if result.returncode != 0:
        text = "\n  ".join([f"npm cannot install the packages of {project_dir}:", *result.stderr.splitlines()[:8]])
        raise ImageBuildFailed(text, hint="check that the npm registry is reachable, or set a mirror in ~/.npmrc")
    return directory / "node_modules"


def asset_files(scratch: Path) -> list[python_layers.LayerFile]:
    """Return the dashboard's third-party packages, under `/opt/hostd/assets/PACKAGE`. Raises `ImageBuildFailed`."""
    modules_dir = install(ASSETS_PROJECT_DIR, Path(tempfile.mkdtemp(dir=scratch)))
    # The files directly in `node_modules` are npm's own, and differ between its versions.
    paths = [path for path in modules_dir.glob("*/**/*") if path.is_file() and path.suffix not in (".map", ".ts")]
    return [(f"{_ASSETS_ROOT}/{path.relative_to(modules_dir)}", path.read_bytes(), 0o644) for path in paths]
