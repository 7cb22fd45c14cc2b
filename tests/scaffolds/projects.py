"""Create the projects of scaffolds.toml with the newest release of every tool, and cache them."""

from __future__ import annotations

import functools
import hashlib
import os
import re
import shutil
import subprocess
import tomllib
from pathlib import Path
from string import Template

import msgspec

from vagrant.lab.sandbox import proxy_environment

SCAFFOLDS_DIR = Path(__file__).parent
CACHE_DIR = Path("/var/cache/hostd-scaffolds")
CREATE_TIMEOUT_S = 1200.0
NPM_TOOLS = ("node", "npm", "pnpm", "bun", "@yarnpkg/cli-dist")
LOCK_FILES = (
    "package-lock.json",
    "pnpm-lock.yaml",
    "yarn.lock",
    "bun.lock",
    "uv.lock",
    "poetry.lock",
    "requirements.txt",
)


class ScaffoldSpec(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """An entry of scaffolds.toml."""

    tools: tuple[str, ...]
    """The scaffolder and the package manager, each as `npm:NAME` or `pypi:NAME`."""
    framework: str
    """The main package, in the same form."""
    create: str
    """A bash script that creates the project `notes` in the current directory."""
    changed_file: str
    """The source file that the second push changes."""
    form: str = ""
    """The directory in `forms` that is copied over the project. The default is the entry's name."""
    form_path: str = "/"
    database: str = ""
    """`postgres`, `sqlite`, or empty if the app only echoes the form."""


def read_scaffolds() -> dict[str, ScaffoldSpec]:
    return msgspec.convert(tomllib.loads((SCAFFOLDS_DIR / "scaffolds.toml").read_text()), dict[str, ScaffoldSpec])


def _bash(script: str, directory: Path, *bin_dirs: Path) -> str:
    """Run a script without the user's settings, which could end up in a lock file. Return its standard output."""
    directory.mkdir(parents=True, exist_ok=True)
    environment = {
        **proxy_environment(),
        "PATH": os.pathsep.join([*map(str, bin_dirs), os.environ["PATH"]]),
        "HOME": str(CACHE_DIR / "home"),
        "LANG": "C.UTF-8",
        "NO_COLOR": "1",
        "DO_NOT_TRACK": "1",
        "TANSTACK_CLI_TELEMETRY_DISABLED": "1",
        "npm_config_yes": "true",
        "npm_config_audit": "false",
        "npm_config_omit_lockfile_registry_resolved": "true",
    }
    result = subprocess.run(
        ["bash", "-euo", "pipefail", "-c", script],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=CREATE_TIMEOUT_S,
    )
    assert result.returncode == 0, f"{script}\nended with status {result.returncode}:\n{result.stdout}{result.stderr}"
    return result.stdout


def _cached(name: str, inputs: object, script: str, *bin_dirs: Path) -> Path:
    """Return a directory in which `script` has run. It runs again if it or `inputs` has changed."""
    digest = hashlib.sha256(repr((inputs, script)).encode()).hexdigest()[:12]
    directory = CACHE_DIR / name / digest
    if not (directory / "complete").exists():
        shutil.rmtree(directory.parent, ignore_errors=True)
        _bash(script, directory, *bin_dirs)
        (directory / "complete").touch()
    return directory


@functools.cache
def newest_version(package: str) -> str:
    """Return the newest release of `npm:NAME` or `pypi:NAME`."""
    registry, _, name = package.partition(":")
    if registry == "npm":
        return _bash(f"npm view {name}@latest version", CACHE_DIR).strip()
    pin = _bash(f"echo {name} | uv pip compile -q --no-deps --no-header --no-annotate -", CACHE_DIR, _python_bin_dir())
    return pin.strip().partition("==")[2]


@functools.cache
def _node_bin_dir() -> Path:
    packages = " ".join(f"{name}@{newest_version(f'npm:{name}')}" for name in NPM_TOOLS)
    return _cached("tools/node", None, f"npm install --prefix . {packages}") / "node_modules/.bin"


@functools.cache
def _python_bin_dir() -> Path:
    """Return a directory with conda-forge's newest Python, and the newest uv."""
    directory = _cached("tools/python", None, "micromamba create -qy -p ./env -c conda-forge python pip")
    _bash("micromamba update -qy -p ./env -c conda-forge python && env/bin/python -m pip install -qU uv", directory)
    return directory / "env/bin"


def create_project(name: str, spec: ScaffoldSpec, target_dir: Path) -> dict[str, str]:
    """Write a project with its form to a new directory. Return the versions of its tools and its framework."""
    bin_dir = _node_bin_dir() if spec.framework.startswith("npm:") else _python_bin_dir()
    newest = {package: newest_version(package) for package in (*spec.tools, spec.framework)}
    cleanup = r"find . \( -name node_modules -o -name .venv -o -name .git \) -prune -exec rm -rf {} +"
    project_dir = _cached(f"projects/{name}", newest, f"(\n{spec.create}\n)\n{cleanup}", bin_dir) / "notes"
    shutil.copytree(project_dir, target_dir, symlinks=True)
    shutil.copytree(SCAFFOLDS_DIR / "forms" / (spec.form or name), target_dir, dirs_exist_ok=True)
    framework = spec.framework.partition(":")[2]
    versions = {package.partition(":")[2]: newest[package] for package in spec.tools}
    return versions | {framework: _locked_version(project_dir, framework) or newest[spec.framework]}


def base_images(project_dir: Path) -> list[str]:
    """Return the official images that a project's generated Dockerfile starts from, if it has one."""
    dockerfile = project_dir / "Dockerfile"
    text = dockerfile.read_text() if dockerfile.exists() else ""
    arguments = dict(re.findall(r"^ARG (\w+)=(\S+)", text, re.MULTILINE))
    references = re.findall(r"^FROM (\S+:\S+)", text, re.MULTILINE)  # The name of a stage has no colon.
    return sorted({Template(reference).substitute(arguments) for reference in references})


def _locked_version(project_dir: Path, package: str) -> str:
    """Return a package's version in any of `LOCK_FILES`, or an empty string. A scaffolder may choose an old one."""
    text = "\n".join((project_dir / name).read_text() for name in LOCK_FILES if (project_dir / name).exists())
    separator = r'@(?:npm:)?|==|": \{\s+"version": "|"\nversion = "'
    match = re.search(rf"""(?:^|[\s"']|"node_modules/){re.escape(package)}(?:{separator})(\d[\w.-]*)""", text, re.I)
    return match[1] if match else ""
