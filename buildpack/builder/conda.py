"""Install language versions that Debian does not package from conda-forge.

The py-rattler library resolves and verifies the packages. uv downloads it into the build cache.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from buildpack.builder import context, output

RATTLER_REQUIREMENT = "py-rattler==0.30.2"
INSTALL_SCRIPT = """
import asyncio, os, sys
import rattler
from rattler.exceptions import SolverError

async def install(target, only, name, *versions):
    for version in versions:
        try:
            virtual = rattler.VirtualPackage.detect()
            records = await rattler.solve(["conda-forge"], [f"{name} {version}.*"], virtual_packages=virtual)
        except SolverError:
            continue
        records = [record for record in records if not only or record.name.normalized in only.split()]
        await rattler.install(records, target, show_progress=False)
        print(*(f"Using {name} {record.version}" for record in records if record.name.normalized == name))
        return 0
    print("conda-forge has no such version")
    return 1

os._exit(asyncio.run(install(*sys.argv[1:])))  # py-rattler can crash during interpreter shutdown
"""


def install(
    name: str, versions: Sequence[str], target: Path, ctx: context.BuildContext, *, only: Sequence[str] = ()
) -> None:
    """Install the first available of `versions` into `target`. Raises `BuildError`.

    A version is a prefix: `3.4` selects the newest 3.4.x. The installation cannot be moved afterwards.
    If `only` names packages, all other dependencies are omitted.
    """
    output.step(f"Installing {name} {versions[0]} from conda-forge")
    uv = ["uv", "run", "--quiet", "--no-project", "--python=/usr/bin/python3", f"--with={RATTLER_REQUIREMENT}"]
    ctx.with_env(XDG_CACHE_HOME=str(ctx.cache / "conda")).run(
        [*uv, "python", "-uc", INSTALL_SCRIPT, str(target), " ".join(only), name, *versions],
        f"Failed to install {name} {versions[0]}",
        "Request another version, or use a Dockerfile.",
        cwd=ctx.cache,
        hint_if="has no such version",
    )
