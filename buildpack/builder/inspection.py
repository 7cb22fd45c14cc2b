"""Find out whether a built app can run on a newer release of its runtime without a build.

This is a mode of the build job. Its root file system has the new runtimes and the app's slug. It reads the app's files
and runs none of them. But a slug can replace any file of the image, so the answer is only as trustworthy as the app.

Environment:
    INSPECT_RUNTIMES: a JSON list with the fields of a `RuntimeSwap` for each runtime that would be replaced.
    RESULT_URL: gets `obstacles`, with a reason for each runtime that must stay, and the `embedded` runtimes.
"""

from __future__ import annotations

import io
import json
import os
import re
import sysconfig
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from buildpack.builder import context, shared, transfer
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import nodejs, python
from buildpack.builder.packs.node import runtime as node

_ELF_MAGIC = b"\x7fELF"
_SNAPSHOT_MAGIC = b"\x19\xda\x43\x01"
"""Starts the output of `node --build-snapshot`. Source: `SnapshotData::kMagic` in Node's src/env.h."""
_SYMBOL_BY_RUNTIME = {"node": "napi_create_object", "python": "Py_Initialize"}
"""A program or a library that defines this symbol is a copy of the runtime. An extension only refers to it."""
_SYSTEM_LIBRARY_DIR = Path("/usr/lib", sysconfig.get_config_var("MULTIARCH") or "")
_REBUILD = "build it again"


@dataclass(frozen=True)
class RuntimeSwap:
    """The new release of a runtime is at `prefix`, and the files of the old one are in `old_dir`."""

    name: str
    old_version: str
    version: str
    prefix: str
    old_dir: str


@dataclass
class SlugFiles:
    """The paths of a slug that matter here. `app_dirs` are the root, and the app's own directory in a monorepo."""

    app_dirs: list[Path] = field(default_factory=list)
    node_programs: list[Path] = field(default_factory=list)
    elf_files: list[Path] = field(default_factory=list)
    v8_files: list[Path] = field(default_factory=list)

    @classmethod
    def scan(cls, root: Path) -> SlugFiles:
        """Walk a slug without following links."""
        files = cls()
        for directory, subdirectories, names in os.walk(root):
            if ".hostd" in subdirectories:
                files.app_dirs.append(Path(directory))
            for name in names:
                path = Path(directory, name)
                magic = _magic_of(path)
                if path.match("node_modules/.bin/node"):
                    files.node_programs.append(path)
                elif magic == _ELF_MAGIC:
                    files.elf_files.append(path)
                elif magic == _SNAPSHOT_MAGIC or path.suffix == ".jsc":
                    files.v8_files.append(path)
        return files


def _magic_of(path: Path) -> bytes:
    if path.is_symlink() or not path.is_file():
        return b""
    with path.open("rb") as file:
        return file.read(len(_ELF_MAGIC))


def inspect_slug(job_environment: Mapping[str, str]) -> None:
    """Inspect the slug and upload the result. Raises `BuildError`."""
    root = Path(job_environment.get("BUILD_DIR", "/app"))
    ctx = context.BuildContext(root, Path("/"), {}, {"PATH": job_environment["PATH"], "LC_ALL": "C"})
    swaps = [RuntimeSwap(**fields) for fields in json.loads(job_environment["INSPECT_RUNTIMES"])]
    body = json.dumps(findings(swaps, ctx)).encode()
    transfer.upload(job_environment["RESULT_URL"], "Failed to upload the result", io.BytesIO(body), len(body))


def findings(swaps: Sequence[RuntimeSwap], ctx: context.BuildContext) -> dict[str, object]:
    """Return the result for the slug in `ctx.app`. Raises `BuildError`."""
    files = SlugFiles.scan(ctx.app) if swaps else SlugFiles()
    obstacles = {}
    for swap in swaps:
        if reason := next(_obstacles(swap, files, ctx), ""):
            obstacles[swap.name] = reason
    return {"obstacles": obstacles, "embedded": list(_embedded_runtimes(ctx.app))}


def _embedded_runtimes(root: Path) -> Iterator[str]:
    """Yield the runtimes that a build until 1.1.0 has put into the slug itself. Later builds put links there."""
    if _magic_of(root / node.NODE_DIR / "bin/node") == _ELF_MAGIC:
        yield "node"
    python_dir = root / context.CONDA_PYTHON_DIR
    if python_dir.is_dir() and not python_dir.is_symlink():
        yield "python"


def _obstacles(swap: RuntimeSwap, files: SlugFiles, ctx: context.BuildContext) -> Iterator[str]:
    """Yield each reason to keep the old release, together with what the app's owner can do."""
    record_path = shared.RECORDS_DIR / f"{swap.name}.json"
    if not (ctx.app / record_path).is_file():
        yield f"the app has no {record_path}; {_REBUILD}"
        return
    declared_range = json.loads((ctx.app / record_path).read_bytes())["range"]
    if not _is_allowed(swap.name, swap.version, declared_range, ctx):
        yield f"the app asks for version {declared_range}; allow {swap.version}, and {_REBUILD}"
    if swap.name == "node":
        yield from _node_obstacles(swap, files, ctx)
    elif not (ctx.app / python.VENV_DIR / "bin/python").resolve().is_relative_to(swap.prefix):
        yield f"the python of its virtual environment is not a link to the runtime; {_REBUILD}"
    for path in files.elf_files:
        if _SYMBOL_BY_RUNTIME[swap.name] in ctx.capture("nm", "-Dj", "--defined-only", str(path)).stdout.split():
            yield f"the app has its own copy in {path}; update or remove that, and {_REBUILD}"
    yield from _missing_libraries(swap, files, ctx)


def _is_allowed(name: str, version: str, version_range: str, ctx: context.BuildContext) -> bool:
    if not version_range:
        return True
    if name == "python":
        return python.satisfies(version, version_range)
    (matches,) = node.matching_versions([version], [version_range], ctx)
    return bool(matches)


def _node_obstacles(swap: RuntimeSwap, files: SlugFiles, ctx: context.BuildContext) -> Iterator[str]:
    # A build records only the range that it followed, but a package manager may refuse to start because of another.
    for directory in files.app_dirs:
        package = {}
        with suppress(BuildError):  # An app in another language may have no package.json here.
            package = nodejs.read_package(directory)
        ranges = {
            "engines.node": str(context.section(package, "engines").get("node", "")),
            "devEngines.runtime": node.dev_engines(package, "runtime").get("node", ""),
        }
        for setting, version_range in ranges.items():
            was_allowed = _is_allowed("node", swap.old_version, version_range, ctx)
            if was_allowed and not _is_allowed("node", swap.version, version_range, ctx):
                yield f"{setting} asks for version {version_range}; allow {swap.version}, and {_REBUILD}"
    for path in sorted(files.node_programs):  # That of the app comes before those of its packages.
        yield f"the app's scripts run its own {path}; update or remove that dependency, and {_REBUILD}"
    for path in files.v8_files:
        yield f"{path} was compiled for one version of V8; {_REBUILD}"


def _missing_libraries(swap: RuntimeSwap, files: SlugFiles, ctx: context.BuildContext) -> Iterator[str]:
    """Yield a reason for each native file that needs a library which only the old release has.

    Other unresolved libraries do not count. Many packages bring files that are never loaded, such as those for musl.
    """
    old_names = {path.name for path in Path(swap.old_dir).glob("lib/*.so*")}
    remaining = [*Path(swap.prefix).glob("lib/*.so*"), *_SYSTEM_LIBRARY_DIR.glob("*.so*"), *files.elf_files]
    lost_names = old_names - {path.name for path in remaining}
    if not lost_names:
        return
    for path in files.elf_files:
        dynamic_section = ctx.capture("readelf", "--dynamic", str(path), errors="replace").stdout
        needed_names = re.findall(r"\(NEEDED\).*\[(.+)\]", dynamic_section)
        for name in sorted(lost_names.intersection(needed_names)):
            yield f"{path} needs {name}, which the new release lacks; {_REBUILD}"
