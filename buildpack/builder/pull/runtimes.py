"""Download a language runtime or a build tool, and pack it as a layer that all apps share.

Node.js comes from the npm registry, which has each security release within days. Everything else comes from
conda-forge. No setting of an app applies here, and no install script of a package runs.

Environment:
    RUNTIMES_DIR: the parent of all runtimes, by default /opt/hostd/runtimes.
"""

from __future__ import annotations

import json
import os
import platform
import re
from collections.abc import Collection
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from buildpack.builder import context, image, output, slug
from buildpack.builder.errors import BuildError
from buildpack.builder.memory import BuildMemory
from buildpack.builder.packs.node import manager
from buildpack.builder.packs.node import runtime as node
from buildpack.builder.pull import conda
from buildpack.builder.pull.npm import NpmRegistry, newest_release
from buildpack.builder.shared import RuntimeSpec

_LINES_WITH_ONE_NUMBER = ("gradle", "node", "openjdk")
"""For these, a line of compatible releases is a major version. For the others it has two numbers, such as 3.12."""
_BUILDAH_PACKAGES = ("buildah", "gpgme", "libassuan", "libgpg-error", "libseccomp")
"""The program and its libraries. Steps in a chroot need none of its other dependencies, such as runc."""
_NODE_MEMORY_MIN_BYTES = 192 * 1024**2
_NEWEST_MAJORS_COUNT = 40
_FIRST_NODE_WITH_NPM_11 = 24
"""From this version on, a runtime has its own npm. The stack's npm 10 finds many later lock files out of date."""
_RARELY_IMPORTED_PATTERN = "/(idlelib|lib2to3|site-packages|test|tkinter|turtledemo)/"
_SQLITE_ICU_SCRIPT = r"""
import sqlite3
print(sqlite3.connect(":memory:").execute("SELECT lower('\xc9')").fetchone()[0] == "\xe9")
"""


@dataclass(frozen=True)
class _InstalledRuntime:
    """Some fields of `controller.model.shared_layers.Runtime`. The files exist only if the identity is a new one."""

    version: str
    prefix: str
    identity: str
    newest_versions: tuple[str, ...] = ()


def publish(request: RuntimeSpec, known_identities: Collection[str], work_dir: Path) -> dict[str, Any]:
    """Upload a runtime's layer, unless the cluster has it. Return fields of the `BuildResult`. Raises `BuildError`."""
    ctx = context.BuildContext(work_dir, work_dir, {}, {**os.environ, "HOME": str(work_dir)})
    line = "{0}" if request.name in _LINES_WITH_ONE_NUMBER else "{0}.{1}"
    prefix_template = f"{os.environ.get('RUNTIMES_DIR', '/opt/hostd/runtimes')}/{request.name}-{line}"
    install = _install_node if request.name == "node" else _install_from_conda_forge
    installation = install(request, prefix_template, known_identities, ctx)
    layers = []
    if installation.identity not in known_identities:
        output.step(f"Storing {request.name} {installation.version} for all apps")
        file = work_dir / "runtime.tar.zst"
        # Without its times, Node.js gives the same layer even if two builds download it at the same moment.
        keeps_times = request.name != "node"
        layer = slug.pack_directory(Path("/"), installation.prefix.lstrip("/"), file, keeps_times=keeps_times)
        image.LayerUploader().add(layer, file)
        layers.append(asdict(layer))
    runtime = {"request": asdict(request), "machine": platform.machine(), **asdict(installation)}
    return {"runtime": runtime, "layers": layers}


def _install_node(
    request: RuntimeSpec, prefix_template: str, known_identities: Collection[str], ctx: context.BuildContext
) -> _InstalledRuntime:
    _check_memory(f"Node.js {request.versions[0]}")
    registry = NpmRegistry(ctx)
    releases = registry.releases(node.package_name())
    version = newest_release(releases, request.versions, node.package_name())
    prefix = Path(prefix_template.format(node.major_of(version)))
    if version not in known_identities:
        output.step(f"Downloading Node.js {version} from the npm registry")
        manager.unpack_package(ctx, registry.download(releases[version]), prefix)
        if node.major_of(version) >= _FIRST_NODE_WITH_NPM_11:
            npm_releases = registry.releases("npm")
            npm_version = newest_release(npm_releases, ["11"], "npm")
            manager.unpack_npm(ctx, registry.download(npm_releases[npm_version]), prefix)
    newest_versions = list(node.newest_by_major(list(releases)).values())
    return _InstalledRuntime(version, str(prefix), version, tuple(newest_versions[-_NEWEST_MAJORS_COUNT:]))


def _check_memory(subject: str) -> None:
    """Raise `BuildError` if the node is too full to store a new Node.js.

    This job itself would fit. But about 500 MB pass through the page cache until the runtime is unpacked. On a full
    node, they push out the pages of the running apps, and the install that follows would fail anyway. A build
    that gets this error continues with the stored release of its version, if there is one.
    """
    memory = BuildMemory.read(os.environ)
    if 0 < memory.memory_bytes + memory.swap_bytes < _NODE_MEMORY_MIN_BYTES:
        memory_mib = memory.memory_bytes // 1024**2
        raise BuildError(
            f"Cannot download {subject}, because the node could spare only {memory_mib} MiB of memory",
            "Give builds swap as root on that node: hostd swap enable",
        )


def _install_from_conda_forge(
    request: RuntimeSpec, prefix_template: str, known_identities: Collection[str], ctx: context.BuildContext
) -> _InstalledRuntime:
    output.step(f"Getting {request.name} {request.versions[0]} from conda-forge")
    result_file = ctx.cache / "conda-result.json"
    task = {
        **asdict(request),
        "prefix_template": prefix_template,
        "only": _BUILDAH_PACKAGES if request.name == "buildah" else (),
        "known_identities": list(known_identities),
        "result_file": str(result_file),
    }
    uv = ["uv", "run", "--quiet", "--no-project", "--python=/usr/bin/python3", f"--with={conda.RATTLER_REQUIREMENT}"]
    ctx.run(
        [*uv, "python", "-P", conda.__file__, json.dumps(task)],
        f"Failed to download {request.name} {request.versions[0]} from conda-forge",
        "Request another version, or use a Dockerfile.",
        hint_if=conda.NO_SUCH_VERSION,
    )
    installation = _InstalledRuntime(**json.loads(result_file.read_bytes()))
    if installation.identity not in known_identities:
        _adapt_to_stack(Path(installation.prefix))
        if request.name == "python":
            _check_sqlite(request, Path(installation.prefix), ctx)
            _compile_standard_library(Path(installation.prefix), ctx)
    return installation


def _adapt_to_stack(prefix: Path) -> None:
    """Make Python and Ruby compile native extensions with the stack's tools instead of conda's."""
    for linker in prefix.glob("**/*compiler_compat/ld"):  # It does not find Debian's libraries.
        linker.unlink()
    for config in prefix.glob("lib/ruby/*/*/rbconfig.rb"):
        config.write_bytes(re.sub(rb"[\w/.-]*-conda\w*-linux-gnu-", b"", config.read_bytes()))


def _compile_standard_library(prefix: Path, ctx: context.BuildContext) -> None:
    """Replace the bytecode that conda-forge ships, most of which does not match the times of the installed sources.

    Every job would otherwise compile the modules that it imports. Python works without bytecode, so errors are ignored.
    """
    libraries = [str(path.parent) for path in prefix.glob("lib/python3.*/os.py") if not path.parent.is_symlink()]
    ctx.capture(str(prefix / "bin/python3"), "-Im", "compileall", "-q", "-x", _RARELY_IMPORTED_PATTERN, *libraries)


def _check_sqlite(request: RuntimeSpec, prefix: Path, ctx: context.BuildContext) -> None:
    """Raise `BuildError` if SQLite is not of the requested kind. An app's indexes on `lower()` would then lose rows."""
    result = ctx.capture(str(prefix / "bin/python3"), "-Ic", _SQLITE_ICU_SCRIPT)
    if result.stdout.strip() != str(request.has_sqlite_icu):
        kind = "with" if request.has_sqlite_icu else "without"
        raise BuildError(f"conda-forge's Python {request.versions[0]} does not have a working SQLite {kind} ICU")
