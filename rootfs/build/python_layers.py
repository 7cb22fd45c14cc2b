"""Collects the files of the layers that hold Python and tools: our code, what it stands on, and wheels.

`code` is what jobs import of our packages, as they lie in the repository or in site-packages; `deps` the distributions
that they require, as the running interpreter has them (pip fetches those with binaries if the image's Python is
another one);
`tools` are files out of wheels that pip fetches. Byte code is compiled in advance and never checked against times
(nobody could write it in a job). Called by `rootfs.build.images`.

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
from collections.abc import Iterable, Iterator, Sequence
from importlib import metadata
from pathlib import Path

from rootfs.build.recipes import Wheel
from rootfs.errors import BuildFailed

OF_JOBS = (
    "buildpack",
    "controller",
    "router",
    *(f"{room}/{name}.py" for room in ("discovery", "hostd") for name in ("__init__", "client", "errors", "types")),
    *(f"rootfs/{name}.py" for name in ("__init__", "errors", "layers/__init__", "layers/lookup", "passwd")),
    "discovery/wire",
    "discovery/etcd/__init__.py",
    "discovery/etcd/replies.py",
)
"""What the platform's jobs import: of hostd and discovery the front doors. With all of these two in it, the image would
change whenever anything in hostd does, and so all these jobs would be replaced."""
PYTHON_VERSION = f"{sys.version_info.major}.{sys.version_info.minor}"
_CODE_ROOT, _DEPS_ROOT = "opt/hostd/code", "opt/hostd/deps"
_LEFT_OUT = frozenset({".c", ".h", ".pxd", ".pyc", ".pyi", ".pyx"})
LOCK = Path(__file__).parents[1] / "requirements.lock"  # the repository's own, by a link

LayerFile = tuple[str, bytes | str, int]


def code_files(root: Path) -> list[LayerFile]:
    """Return `OF_JOBS` under `/opt/hostd/code`, and `packaging` under `/opt/hostd/deps`, without byte code.

    `packaging` is the only library that the builder imports, and the `build` image has no `deps` layer.
    Raises `BuildFailed` if a part of the code is missing.
    """
    found = deps_files([metadata.distribution("packaging")])
    for name in OF_JOBS:
        if not (root / name).exists():
            raise BuildFailed(f"{root} has no {name}", hint="give the repository or a site-packages folder")
        found += [(f"{_CODE_ROOT}/{path.relative_to(root)}", *_read(path)) for path in _walk(root / name)]
    return found


def _walk(path: Path) -> Iterator[Path]:
    if path.is_dir() and not path.is_symlink():
        if path.name != "__pycache__":
            for inner in sorted(path.iterdir()):
                yield from _walk(inner)
    elif path.suffix != ".pyc":
        yield path


def _read(path: Path) -> tuple[bytes, int]:
    return path.read_bytes(), 0o755 if path.stat().st_mode & 0o111 else 0o644


def deps() -> list[metadata.Distribution]:
    """Return all distributions that a node runs, in the order of their lock.

    Raises:
        BuildFailed: one is not installed.
    """
    found = []
    for name in _pins():
        try:
            found.append(metadata.distribution(name))
        except metadata.PackageNotFoundError as error:
            hint = "pip install --no-build-isolation -r requirements.lock"
            raise BuildFailed(f"{name} is not installed for {sys.executable}", hint=hint) from error
    return found


def _pins() -> dict[str, str]:
    """Return each distribution's lines in the lock, with its version and hashes, by its name."""
    found = re.finditer(r"^([A-Za-z0-9][A-Za-z0-9._-]*)==(?:.*\\\n)+.*", LOCK.read_text(), re.MULTILINE)
    return {_canonical(match[1]): match[0] for match in found}


def _canonical(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def fit_for(tree: Path, found: Sequence[metadata.Distribution], scratch: Path) -> list[metadata.Distribution]:
    """Return the distributions for the Python of a Debian tree: those with binaries come from pip if it is another.

    Raises:
        BuildFailed: pip cannot get one.
    """
    version = (tree / "usr/bin/python3").readlink().name.removeprefix("python")
    if version == PYTHON_VERSION:
        return list(found)
    pins = _pins()
    others = [_canonical(each.name) for each in found if any(file.suffix == ".so" for file in each.files or [])]
    folder = Path(tempfile.mkdtemp(dir=scratch))
    (folder / "requirements.txt").write_text("\n".join(pins[name] for name in others))
    # Every C library from 2.17 to Debian 12's: pip takes these names literally.
    platforms = [f"--platform=manylinux_2_{minor}_{os.uname().machine}" for minor in range(17, 37)]
    _pip(
        ["install", "--no-compile", f"--python-version={version}", *platforms, f"--target={folder}"],
        folder / "requirements.txt",
        f"libraries for Python {version}",
    )
    fetched = {_canonical(each.name): each for each in metadata.distributions(path=[str(folder)])}
    return [fetched.get(_canonical(each.name), each) for each in found]


def deps_files(distributions: Iterable[metadata.Distribution]) -> list[LayerFile]:
    """Return the distributions' files under `/opt/hostd/deps`, without byte code, scripts and C sources."""
    found: list[LayerFile] = []
    for distribution in distributions:
        inside = [file for file in distribution.files or [] if ".." not in file.parts and not file.is_absolute()]
        # `../../bin/x` is a script of the venv; what pip built from a source archive lists files that it left out.
        paths = {str(file): Path(str(file.locate())) for file in inside if file.suffix not in _LEFT_OUT}
        present = {name: path for name, path in paths.items() if path.is_file()}
        if not any(name.endswith((".py", ".so")) for name in present):
            raise BuildFailed(f"{distribution.name} is installed without its files", hint="install it again with pip")
        found += [(f"{_DEPS_ROOT}/{name}", *_read(path)) for name, path in present.items()]
    return found


def compiled(files: Iterable[LayerFile], tree: Path = Path("/")) -> list[LayerFile]:
    """Return the files and the byte code of every module among them, made by a Debian tree's own Python.

    With a fixed hash seed, because the bytes depend on it.
    """
    found = list(files)
    with tempfile.TemporaryDirectory(prefix="hostd-compile-") as folder:
        root = Path(folder)
        for name, content, _ in found:
            if name.endswith(".py") and isinstance(content, bytes):
                path = root / name
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_bytes(content)
        inside = "/usr/bin/python3 -ISm compileall -qq --invalidation-mode unchecked-hash -s /mnt -p / /mnt"
        # Some distributions carry templates that are no valid Python; what does not compile has no byte code.
        enter = f'mount --bind "$1" "$2/mnt"; exec chroot "$2" {inside}'
        done = subprocess.run(
            ["unshare", "--mount", "sh", "-ec", enter, "sh", folder, tree],
            env={"PYTHONHASHSEED": "0", "PYTHONDONTWRITEBYTECODE": "1", "PATH": "/usr/sbin:/usr/bin:/sbin:/bin"},
            check=False,
        )
        if done.returncode > 1:  # 1 is compileall's own, for what does not compile
            raise BuildFailed(f"the Python of {tree} does not run")
        for path in sorted(root.rglob("*.pyc")):
            found.append((str(path.relative_to(root)), path.read_bytes(), 0o644))
    return found


def hash_of(files: Iterable[LayerFile]) -> str:
    """Return a hash over names, contents and modes."""
    digest = hashlib.sha256()
    for name, content, mode in sorted(files):
        raw = content.encode() if isinstance(content, str) else content
        digest.update(f"{name}\0{mode:o}\0{len(raw)}\0{isinstance(content, str)}\0".encode())
        digest.update(raw)
    return digest.hexdigest()


def wheel_files(wheel: Wheel, downloads: Path) -> list[LayerFile]:
    """Fetch a wheel with pip and return the files that the recipe wants of it. Raises `BuildFailed`."""
    folder = Path(tempfile.mkdtemp(dir=downloads))
    pinned = folder / "requirements.txt"
    pinned.write_text(" ".join([wheel.requirement, *(f"--hash=sha256:{each}" for each in wheel.sha256)]))
    _pip(["download", f"--dest={folder}"], pinned, wheel.requirement)
    wheels = list(folder.glob("*.whl"))
    found: list[LayerFile] = []
    with zipfile.ZipFile(wheels[0]) as archive:
        for source, target in wheel.files.items():
            matches = list(_in_wheel(archive, source, target))
            if not matches:
                raise BuildFailed(f"{wheels[0].name} has no {source}")
            found += matches
    return [*found, *((name, to, 0o777) for name, to in wheel.links.items())]


def _pip(command: list[str], pinned: Path, what: str) -> None:
    words = [*command, "-q", "--no-deps", "--only-binary=:all:", "--require-hashes", "-r", str(pinned)]
    done = subprocess.run(
        [sys.executable, "-m", "pip", *words], capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL
    )
    if done.returncode != 0:
        text = "\n  ".join([f"pip cannot download {what}:", *done.stderr.strip().splitlines()[-5:]])
        raise BuildFailed(text, hint="is the package index reachable, and has it the very file that is pinned?")


def _in_wheel(archive: zipfile.ZipFile, source: str, target: str) -> Iterator[LayerFile]:
    for info in archive.infolist():
        is_meant = info.filename == source or (source.endswith("/") and info.filename.startswith(source))
        if is_meant and not info.is_dir():
            content = archive.read(info)
            is_program = content.startswith((b"#!", b"\x7fELF"))
            yield target + info.filename.removeprefix(source), content, 0o755 if is_program else 0o644
