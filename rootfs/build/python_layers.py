"""Collect the files of the `code`, `deps` and `tools` layers.

`code` holds the parts of the platform that its jobs import, from the repository or from site-packages. `deps` holds
the third-party distributions, copied from the running interpreter. If the image has a different Python version, pip
downloads those with extension modules. `tools` holds files extracted from wheels.

Bytecode is compiled ahead of time and is not checked against its source, because a job could not update it.

Source: PEP 552 (unchecked hash-based .pyc), PEP 376/427 (RECORD, wheels), PEP 508 (requirements).
"""

from __future__ import annotations

import hashlib
import os
import re
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from importlib import metadata
from pathlib import Path

from rootfs.build.recipes import NpmPackage, Wheel
from rootfs.errors import ImageBuildFailed

_PUBLIC_MODULES = ("__init__", "client", "errors", "tables")
JOB_CODE_PATHS = (
    "buildpack",
    "controller",
    "router",
    *(f"{package}/{name}.py" for package in ("discovery", "hostd") for name in _PUBLIC_MODULES),
    *(f"rootfs/{name}.py" for name in ("__init__", "errors", "layers/__init__", "layers/lookup", "mounts", "passwd")),
    *(f"rootfs/oci/{name}.py" for name in ("__init__", "reference", "skopeo")),
    "netns/__init__.py",
    "netns/capabilities.py",
    "rootfs/types.py",
    "discovery/types.py",
    "hostd/types",
    "hostd/admission.py",
    "hostd/cluster_lock.py",
    "hostd/cluster_version.py",
    "hostd/conditions.py",
    "hostd/diagnosis.py",
    "hostd/limits.py",
    "hostd/problems.py",
    "hostd/silences.py",
    "hostd/visits.py",
    *(f"discovery/{name}.py" for name in ("clock", "fsync", "text")),
    "discovery/kit",
    "discovery/wire",
    "discovery/etcd/__init__.py",
    "discovery/etcd/replies.py",
)
"""The code that the platform's jobs import.

Only the public API of hostd and discovery is included. Otherwise every change to hostd would change the image, and an
update would replace all of these jobs.
"""
FORWARDING_MODULES = {
    "controller.resources.job.agent": "database-agent",
    "controller.resources.job.task": "database-task",
    "controller.resources.volume_backups.job": "volume-backup",
    "controller.server.changes.catalog.job": "catalog",
    "controller.server.changes.compose.job": "compose",
}
"""Modules of release 1.0.0 that exist only in the images, each with the program that it passes to the entry point."""
_FORWARDING_SOURCE = "import sys\nfrom controller.start import run_program\nrun_program({!r}, sys.argv[1:])\n"
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
_CODE_ROOT, _DEPS_ROOT = "opt/hostd/code", "opt/hostd/deps"
_EXCLUDED_SUFFIXES = frozenset({".c", ".h", ".pxd", ".pyc", ".pyi", ".pyx"})
_INSTALLATION_RECORDS = tuple(f".dist-info/{name}" for name in ("INSTALLER", "RECORD", "REQUESTED"))
"""They depend on where and how a distribution was installed."""
LOCK_FILE = Path(__file__).parents[1] / "requirements.lock"  # A symlink to the repository's lock file.

LayerFile = tuple[str, bytes | str, int]


def code_files(root: Path) -> list[LayerFile]:
    """Return `JOB_CODE_PATHS` under `/opt/hostd/code` and two libraries under `/opt/hostd/deps`, without bytecode.

    The builder imports `packaging` and PyYAML, and the `build` image has no `deps` layer. PyYAML's optional extension
    module is left out, because it may not match the image's Python.
    Raises `ImageBuildFailed` if a part of the code is missing.
    """
    libraries = map(metadata.distribution, ("packaging", "pyyaml"))
    files = [(name, content, mode) for name, content, mode in deps_files(libraries) if not name.endswith(".so")]
    for name in JOB_CODE_PATHS:
        if not (root / name).exists():
            raise ImageBuildFailed(f"{root} has no {name}", hint="pass the repository or a site-packages directory")
        files += [(f"{_CODE_ROOT}/{path.relative_to(root)}", *_content_and_mode(path)) for path in _walk(root / name)]
    for module, program in FORWARDING_MODULES.items():
        files.append(
            (f"{_CODE_ROOT}/{module.replace('.', '/')}.py", _FORWARDING_SOURCE.format(program).encode(), 0o644)
        )
    return files


def _walk(path: Path) -> Iterator[Path]:
    if path.is_dir() and not path.is_symlink():
        if path.name != "__pycache__":
            for child in sorted(path.iterdir()):
                yield from _walk(child)
    elif path.suffix != ".pyc":
        yield path


def _content_and_mode(path: Path) -> tuple[bytes, int]:
    return path.read_bytes(), 0o755 if path.stat().st_mode & 0o111 else 0o644


def deps() -> list[metadata.Distribution]:
    """Return the installed distributions that the lock file lists, in its order.

    Raises:
        ImageBuildFailed: A distribution is not installed.
    """
    distributions = []
    for name in pinned_requirements():
        try:
            distributions.append(metadata.distribution(name))
        except metadata.PackageNotFoundError as error:
            hint = "run `pip install --no-build-isolation -r requirements.lock`"
            raise ImageBuildFailed(f"{name} is not installed for {sys.executable}", hint=hint) from error
    return distributions


def pinned_requirements(lock_file: Path = LOCK_FILE) -> dict[str, str]:
    """Return each distribution's entry in the lock file (version and hashes), by canonical name."""
    matches = re.finditer(r"^([A-Za-z0-9][A-Za-z0-9._-]*)==(?:.*\\\n)+.*", lock_file.read_text(), re.MULTILINE)
    return {_canonical_name(match[1]): match[0] for match in matches}


def _canonical_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def compatible_distributions(
    tree: Path, distributions: Sequence[metadata.Distribution], scratch: Path
) -> list[metadata.Distribution]:
    """Return distributions that work with the Python in `tree`.

    If its version differs from the running one, those with extension modules are downloaded again.

    Raises:
        ImageBuildFailed: pip failed to download a distribution.
    """
    version = (tree / "usr/bin/python3").readlink().name.removeprefix("python")
    if version == PYTHON_VERSION:
        return list(distributions)
    pins = pinned_requirements()
    binary_names = [
        _canonical_name(dist.name) for dist in distributions if any(file.suffix == ".so" for file in dist.files or [])
    ]
    directory = Path(tempfile.mkdtemp(dir=scratch))
    (directory / "requirements.txt").write_text("\n".join(pins[name] for name in binary_names))
    run_pip(
        ["install", "--no-compile", *target_options(version), f"--target={directory}"],
        directory / "requirements.txt",
        f"libraries for Python {version}",
    )
    downloads = {_canonical_name(dist.name): dist for dist in metadata.distributions(path=[str(directory)])}
    return [downloads.get(_canonical_name(dist.name), dist) for dist in distributions]


def target_options(python_version: str) -> list[str]:
    """Return pip's options that select wheels for a Python version, such as `3.13`, on this architecture."""
    # pip matches platform tags literally, so list every glibc version from 2.17 to Debian 12's.
    platforms = [f"--platform=manylinux_2_{minor}_{os.uname().machine}" for minor in range(17, 37)]
    return [f"--python-version={python_version}", *platforms]


def deps_files(distributions: Iterable[metadata.Distribution]) -> list[LayerFile]:
    """Return the distributions' files under `/opt/hostd/deps`, without bytecode, scripts and C sources."""
    files: list[LayerFile] = []
    for distribution in distributions:
        package_files = [file for file in distribution.files or [] if ".." not in file.parts and not file.is_absolute()]
        # Paths like `../../bin/x` are venv scripts. A distribution built from source may list files that are missing.
        paths = {str(file): Path(str(file.locate())) for file in package_files if file.suffix not in _EXCLUDED_SUFFIXES}
        existing_paths = {
            name: path for name, path in paths.items() if path.is_file() and not name.endswith(_INSTALLATION_RECORDS)
        }
        if not any(name.endswith((".py", ".so")) for name in existing_paths):
            raise ImageBuildFailed(f"{distribution.name} is installed without its files", hint="reinstall it with pip")
        files += [(f"{_DEPS_ROOT}/{name}", *_content_and_mode(path)) for name, path in existing_paths.items()]
    return files


def with_bytecode(files: Iterable[LayerFile], tree: Path = Path("/")) -> list[LayerFile]:
    """Return `files` plus the bytecode of every module among them, compiled by the Python in `tree`.

    The hash seed is fixed to make the bytecode reproducible.
    """
    all_files = list(files)
    with tempfile.TemporaryDirectory(prefix="hostd-compile-") as directory:
        root = Path(directory)
        for name, content, _ in all_files:
            if name.endswith(".py") and isinstance(content, bytes):
                path = root / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
        compile_command = "/usr/bin/python3 -ISm compileall -qq --invalidation-mode unchecked-hash -s /mnt -p / /mnt"
        # Some distributions contain templates that are not valid Python. Those get no bytecode.
        script = f'mount --bind "$1" "$2/mnt"; exec chroot "$2" {compile_command}'
        result = subprocess.run(
            ["unshare", "--mount", "sh", "-ec", script, "sh", directory, tree],
            env={"PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "1", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
            check=False,
        )
        if result.returncode > 1:  # compileall exits with 1 if a file does not compile.
            raise ImageBuildFailed(f"failed to run Python in {tree}")
        for path in sorted(root.rglob("*.pyc")):
            all_files.append((str(path.relative_to(root)), path.read_bytes(), 0o644))
    return all_files


def hash_files(files: Iterable[LayerFile]) -> str:
    """Return a hash of the files' names, contents and modes."""
    digest = hashlib.sha256()
    for name, content, mode in sorted(files):
        raw = content.encode() if isinstance(content, str) else content
        digest.update(f"{name}\0{mode:o}\0{len(raw)}\0{isinstance(content, str)}\0".encode())
        digest.update(raw)
    return digest.hexdigest()


def wheel_files(wheel: Wheel, scratch: Path) -> list[LayerFile]:
    """Download a wheel with pip and return the files that the recipe selects. Raises `ImageBuildFailed`."""
    directory = Path(tempfile.mkdtemp(dir=scratch))
    requirements_file = directory / "requirements.txt"
    requirements_file.write_text(" ".join([wheel.requirement, *(f"--hash=sha256:{sha256}" for sha256 in wheel.sha256)]))
    run_pip(["download", f"--dest={directory}"], requirements_file, wheel.requirement)
    wheels = list(directory.glob("*.whl"))
    with zipfile.ZipFile(wheels[0]) as archive:
        names = [info.filename for info in archive.infolist() if not info.is_dir()]
        return selected_files(wheel, wheels[0].name, names, archive.read)


def selected_files(
    package: Wheel | NpmPackage, label: str, names: Collection[str], read: Callable[[str], bytes]
) -> list[LayerFile]:
    """Return a package's links, and the files that it selects from an archive's `names`. Raises `ImageBuildFailed`."""
    files: list[LayerFile] = []
    for source, target in package.files.items():
        matches = [name for name in names if name == source or (source.endswith("/") and name.startswith(source))]
        if not matches:
            raise ImageBuildFailed(f"{label} has no {source}")
        for name in matches:
            content = read(name)
            is_program = content.startswith((b"#!", b"\x7fELF"))
            files.append((target + name.removeprefix(source), content, 0o755 if is_program else 0o644))
    return [*files, *((name, link_target, 0o777) for name, link_target in package.links.items())]


def run_pip(command: list[str], requirements_file: Path, label: str) -> None:
    """Run a pip command on exactly the hash-locked wheels in a file. Raises `ImageBuildFailed`."""
    arguments = [*command, "-q", "--no-deps", "--only-binary=:all:", "--require-hashes", "-r", str(requirements_file)]
    result = subprocess.run(
        [sys.executable, "-P", "-m", "pip", *arguments],
        capture_output=True,
        text=True,
        check=False,
        stdin=subprocess.DEVNULL,
    )
    if result.returncode != 0:
        text = "\n  ".join([f"pip cannot download {label}:", *result.stderr.strip().splitlines()[-5:]])
        raise ImageBuildFailed(text, hint="check that the package index is reachable and has the pinned file")
