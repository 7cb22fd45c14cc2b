"""Installs a version of a language that Debian does not have, from conda-forge.

py-rattler, a library for conda's packages, finds and checks them; uv fetches it into the build cache. Called by the
buildpacks of Ruby, Rust, Java and PHP; standard library and `uv` only.
"""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import output

_INSTALL = """
import asyncio, os, sys
import rattler
from rattler.exceptions import SolverError

async def install(target, name, *versions):
    for version in versions:
        try:
            machine = rattler.VirtualPackage.detect()
            found = await rattler.solve(["conda-forge"], [f"{name} {version}.*"], virtual_packages=machine)
        except SolverError:
            continue
        await rattler.install(found, target, show_progress=False)
        print(*(f"Using {name} {each.version}" for each in found if each.name.normalized == name))
        return 0
    print("conda-forge has no such version")
    return 1

os._exit(asyncio.run(install(*sys.argv[1:])))  # py-rattler has crashed while Python shut down
"""


def install(name: str, versions: Sequence[str], target: Path, shop: contract.Workshop) -> None:
    """Install the first of `versions` that there is (`3.4`: the newest 3.4.x); it works only at `target`.

    Raises `BuildRefused`.
    """
    output.step(f"Installing {name} {versions[0]} from conda-forge")
    uv = ["uv", "run", "--quiet", "--no-project", "--python=/usr/bin/python3", "--with=py-rattler==0.28.0"]
    shop.adding(XDG_CACHE_HOME=str(shop.cache / "conda")).run(
        [*uv, "python", "-uc", _INSTALL, str(target), name, *versions],
        f"{name} {versions[0]} cannot be installed",
        "ask for another version, or bring it along in a Dockerfile",
        cwd=shop.cache,
    )
