"""Finds the package manager that an app asks for, and puts it into the app, for its scripts and its processes.

`packageManager` in package.json names it, else the lock file; `yarnPath` in `.yarnrc.yml` is a Yarn of the repository's
own. npm's registry has all of them, so corepack is not needed. Called by `packs.nodejs`; standard library and npm only.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import debian, output
from buildpack.builder.errors import BuildRefused
from buildpack.builder.packs.node import runtime
from buildpack.builder.packs.node.workspace import LOCKS

MODERN_YARN = "@yarnpkg/cli-dist"
"""Yarn 2 and later; npm's package `yarn` ends with version 1."""
_EXACT = re.compile(r"\d+\.\d+\.\d+\S*")
_NAMED = re.compile(r"(npm|yarn|pnpm|bun)@(\d[\w.-]*)(?:\+(sha(?:1|224|256|384|512))\.([0-9a-f]+))?")


@dataclass(frozen=True)
class Manager:
    """A package manager: its program, npm's package that has it, and a version or range; none is the stack's npm.

    `checksum` is an algorithm and what it says of that version.
    """

    name: str
    package: str
    version: str = ""
    checksum: tuple[str, str] | None = None

    @property
    def is_modern_yarn(self) -> bool:
        return self.package == MODERN_YARN


def wanted_manager(root: Path, package: Mapping[str, Any]) -> Manager:
    """Return the package manager that a project asks for. Raises `BuildRefused`."""
    if named := package.get("packageManager"):
        match = _NAMED.fullmatch(str(named))
        if match is None:
            raise BuildRefused(
                f"packageManager in package.json: {str(named)[:80]!r} is not npm, yarn, pnpm or bun with a version",
                "for example yarn@4.9.2",
            )
        name, version, algorithm, digest = match.groups()
        is_modern = name == "yarn" and not version.startswith(("0.", "1."))
        return Manager(name, MODERN_YARN if is_modern else name, version, (algorithm, digest) if algorithm else None)
    found = [name for name in LOCKS if (root / name).exists()]
    if len({LOCKS[name] for name in found}) > 1:
        raise BuildRefused(
            f"more than one lock file: {', '.join(found)}",
            "keep the one of the tool you use, or name that in package.json: packageManager",
        )
    name = LOCKS[found[0]] if found else "npm"
    engine = contract.section(package, "engines").get(name)
    asked = engine.strip() if isinstance(engine, str) else ""
    if name in ("npm", "bun"):
        return Manager(name, name, asked or ("latest" if name == "bun" else ""))
    package_name, fitting = _fitting(name, (root / found[0]).read_text("utf-8", "replace"))
    return Manager(name, package_name, f"{asked} {fitting}".strip())


def _fitting(name: str, lock: str) -> tuple[str, str]:
    """Return npm's package and the range of versions that read a lock file as it is."""
    written = re.search(r"^(?:lockfileVersion:|__metadata:\n  version:) *'?(\d+)", lock, re.MULTILINE)
    number = int(written[1]) if written else 0
    if name == "pnpm":
        return name, "7.x" if number == 5 else "8.x" if number == 6 else ">=9 <11"
    if not number:
        return name, "1.x"
    return MODERN_YARN, "2.x" if number < 5 else "3.x" if number < 8 else "4.x"


def provide_manager(shop: contract.Workshop, root: Path, wanted: Manager) -> Manager:
    """Put the package manager into the app, and return it with its exact version. Raises `BuildRefused`."""
    home = shop.app / runtime.HOME
    if wanted.name == "yarn" and (script := setting(root, "yarnPath")):
        return _link_own_yarn(root / script, home)
    if wanted.name == "npm":
        own = runtime.npm_version(shop)
        if not wanted.version or runtime.pick_version([own], wanted.version, shop):
            output.step(f"Using npm {own}")
            return replace(wanted, version=own)
    key = hashlib.sha256(repr(wanted).encode()).hexdigest()[:32]
    kept = shop.cache / "managers" / key
    if not (kept.is_dir() if _EXACT.fullmatch(wanted.version) else debian.is_recent(kept)):
        _fetch(shop, wanted, kept)
    shop.copy(kept, home, "cp failed")
    description = json.loads((home / "lib" / "node_modules" / wanted.package / "package.json").read_text("utf-8"))
    output.step(f"Using {wanted.name} {description['version']}")
    return replace(wanted, version=description["version"])


def environment(manager: Manager, root: Path, shop: contract.Workshop) -> dict[str, str]:
    """Return what a manager needs to keep its downloads in the build cache, and to reach the world."""
    folder = str(shop.cache / "yarn")
    if not manager.is_modern_yarn:
        return {"YARN_CACHE_FOLDER": folder, "BUN_INSTALL_CACHE_DIR": str(shop.cache / "bun")}
    outer = {name.lower(): value for name, value in shop.environment.items()}
    proxies = {f"YARN_{name.upper()}": outer[name] for name in ("http_proxy", "https_proxy") if outer.get(name)}
    # Without node_modules, the running app reads its packages where Yarn has put them.
    is_inside = setting(root, "nodeLinker") != "node-modules" or (root / ".yarn" / "cache").is_dir()
    return {
        **proxies,  # it does not look at the usual variables
        "YARN_GLOBAL_FOLDER": folder,
        "YARN_ENABLE_GLOBAL_CACHE": str(not is_inside).lower(),
        "YARN_ENABLE_TELEMETRY": "false",
    }


def setting(root: Path, name: str) -> str:
    """Return a setting of `.yarnrc.yml`, empty if there is none."""
    text = contract.text_of(root / ".yarnrc.yml")
    found = re.search(rf"""^{name}: *["']?([^"'#\n]+)""", text, re.MULTILINE)
    return found[1].strip() if found else ""


def _link_own_yarn(script: Path, home: Path) -> Manager:
    if not script.is_file():
        raise BuildRefused(
            f".yarnrc.yml: there is no {script.name} at yarnPath",
            "commit the folder .yarn/releases, or remove yarnPath",
        )
    script.chmod(0o755)
    link = home / "bin" / "yarn"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(os.path.relpath(script.resolve(), link.parent.resolve()))
    output.step(f"Using {script.name} of the repository")
    is_old = script.name.startswith(("yarn-0.", "yarn-1."))
    return Manager("yarn", "yarn" if is_old else MODERN_YARN, script.name)


def _fetch(shop: contract.Workshop, wanted: Manager, kept: Path) -> None:
    fresh = shop.cache / "manager-new"
    shutil.rmtree(fresh, ignore_errors=True)
    fresh.mkdir()

    def npm(*arguments: str) -> None:
        command = [*runtime.stack_npm(shop), *arguments]
        otherwise = f"{wanted.name} {wanted.version} cannot be installed"
        runtime.for_registry(shop).run(command, otherwise, "npm's output is above", cwd=fresh, silent=True)

    output.step(f"Downloading {wanted.name} {wanted.version}")
    npm("pack", f"{wanted.package}@{wanted.version}")
    (archive,) = fresh.glob("*.tgz")
    _check(wanted, archive)
    npm("install", "--global", "--prefix", "new", f"./{archive.name}")
    shutil.rmtree(kept, ignore_errors=True)
    kept.parent.mkdir(exist_ok=True)
    (fresh / "new").rename(kept)


def _check(wanted: Manager, archive: Path) -> None:
    """Compare what was downloaded with the checksum that the app names; Yarn's is that of its program."""
    if wanted.checksum is None:
        return
    algorithm, digest = wanted.checksum
    content = archive.read_bytes()
    if wanted.is_modern_yarn:
        import tarfile  # late: builds of other languages import this module, too

        with tarfile.open(archive) as tar:
            program = tar.extractfile("package/bin/yarn.js")
            content = program.read() if program else b""
    found = hashlib.new(algorithm, content).hexdigest()
    if found != digest:
        raise BuildRefused(
            f"{wanted.name} {wanted.version} is not the one that packageManager in package.json names",
            f"its {algorithm} is {found}",
        )
