"""Build the client distribution, and collect the files of the `client` and `wheelhouse` layers.

`client` holds the wheel of the `flynn` command and its installer. `wheelhouse` holds the wheels of its libraries for
the common systems. The controller serves both. `python -m rootfs.build.client DIR` builds only the wheel.
"""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from rootfs.build.python_layers import LOCK_FILE, LayerFile, pinned_requirements, run_pip
from rootfs.build.recipes import RECIPES_DIR, cache_key
from rootfs.errors import ImageBuildFailed

CLIENT_CODE_PATHS = (
    "controller/cli/**/*.py",
    "controller/client/blocking.py",
    "controller/client/compose/*.py",
    "controller/client/lock_wait.py",
    "controller/client/source_archive.py",
    "controller/model/**/*.py",
    "discovery/clock.py",
    "discovery/errors.py",
    "discovery/text.py",
    "discovery/types.py",
    "hostd/errors.py",
    *(f"hostd/types/{name}.py" for name in ("cluster", "conditions", "health", "images", "jobs", "limits")),
    *(f"hostd/types/{name}.py" for name in ("file_names", "files", "logs", "network", "platform", "volumes")),
    "router/types.py",
    *(f"discovery/kit/{name}.py" for name in ("cli", "files", "sanitize", "stdio", "terminal", "win32")),
    *(f"discovery/wire/{name}.py" for name in ("errors", "fields", "keepalive", "limits", "version")),
    *(f"discovery/wire/attach/{name}.py" for name in ("frames", "tunnel", "wsclient")),
    "discovery/wire/http/sync_client.py",
    "discovery/wire/tls/services.py",
)
"""Glob patterns of the modules that ship to users' computers. None of them may import a module that does not."""
PROJECT_FILE = RECIPES_DIR / "client/pyproject.toml"
PYTHON_VERSIONS = ("3.11", "3.12", "3.13", "3.14", "3.15")
PLATFORMS = ("manylinux2014_x86_64", "manylinux2014_aarch64", "macosx_11_0_arm64", "win_amd64")
_INSTALLER_PATH = "controller/cli/install.py"
_LAYER_ROOT = "opt/hostd/client"
_BUILD_LOCK_FILE = LOCK_FILE.with_name("build.lock")  # A symlink to the file that pins pip and setuptools.
_ZIP_EPOCH = "315532800"  # 1980, the earliest time in a zip file


def source_files(root: Path) -> list[LayerFile]:
    """Return the client's project: its metadata, its modules from `root`, and their packages' `__init__.py` files."""
    modules = {path.relative_to(root) for pattern in CLIENT_CODE_PATHS for path in root.glob(pattern)}
    modules |= {package / "__init__.py" for module in modules for package in module.parents[:-1]}
    return [
        (PROJECT_FILE.name, PROJECT_FILE.read_bytes(), 0o644),
        *((str(module), (root / module).read_bytes(), 0o644) for module in sorted(modules)),
    ]


def build_wheel(root: Path, directory: Path) -> Path:
    """Build the wheel into `directory` and return its path. The same code gives the same bytes.

    Raises:
        ImageBuildFailed: setuptools failed.
    """
    with tempfile.TemporaryDirectory(prefix="hostd-client-") as project_dir:
        for name, content, mode in source_files(root):
            assert isinstance(content, bytes)
            path = Path(project_dir, name)
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(content)
            path.chmod(mode)
        result = subprocess.run(
            [sys.executable, "-I", "-c", "from setuptools.build_meta import build_wheel; build_wheel('dist')"],
            cwd=project_dir,
            env={"SOURCE_DATE_EPOCH": _ZIP_EPOCH},
            umask=0o022,
            capture_output=True,
            text=True,
            check=False,
        )
        if result.returncode != 0:
            raise ImageBuildFailed("\n  ".join(["cannot build the client's wheel:", *result.stderr.splitlines()[-5:]]))
        (wheel,) = Path(project_dir).glob("dist/*.whl")
        directory.mkdir(parents=True, exist_ok=True)
        return shutil.copyfile(wheel, directory / wheel.name)


def client_files(root: Path, scratch: Path) -> list[LayerFile]:
    """Return the wheel and the installer. Raises `ImageBuildFailed`."""
    return [_layer_file(build_wheel(root, scratch)), _layer_file(root / _INSTALLER_PATH)]


def wheelhouse_key() -> str:
    """Return a hash of everything that determines the result of `wheelhouse_files`."""
    return cache_key(*_locked_libraries().values(), *PYTHON_VERSIONS, *PLATFORMS)


def wheelhouse_files(scratch: Path) -> list[LayerFile]:
    """Download the client's libraries for each of `PLATFORMS` and `PYTHON_VERSIONS`. Raises `ImageBuildFailed`."""
    directory = Path(tempfile.mkdtemp(dir=scratch))
    requirements_file = directory / "requirements.txt"
    pins = _locked_libraries()
    for platform, version in itertools.product(PLATFORMS, PYTHON_VERSIONS):
        requirements_file.write_text("\n".join(pins.values()))
        options = [f"--dest={directory}", f"--platform={platform}", f"--python-version={version}"]
        label = f"the client's libraries for Python {version} on {platform}"
        run_pip(["download", "--retries=1", "--timeout=15", *options], requirements_file, label)
        for pure_wheel in directory.glob("*-none-any.whl"):
            pins.pop(pure_wheel.name.partition("-")[0].replace("_", "-"), None)
    return [_layer_file(path) for path in directory.glob("*.whl")]


def _locked_libraries() -> dict[str, str]:
    """Return the lock file entries by name. They include pip, because a new pipx first installs a current one."""
    pins = pinned_requirements() | pinned_requirements(_BUILD_LOCK_FILE)
    requirements = tomllib.loads(PROJECT_FILE.read_text())["project"]["dependencies"]
    return {name: pins[name] for name in ("pip", *(requirement.partition("==")[0] for requirement in requirements))}


def _layer_file(path: Path) -> LayerFile:
    return f"{_LAYER_ROOT}/{path.name}", path.read_bytes(), 0o644


if __name__ == "__main__":
    if len(sys.argv) != 2:
        sys.exit("usage: python -m rootfs.build.client DIRECTORY")
    sys.stdout.write(f"{build_wheel(Path(__file__).resolve().parents[2], Path(sys.argv[1]))}\n")
