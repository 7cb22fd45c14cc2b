"""Finds the Node.js that an app asks for, and puts it into the app if the stack's own does not fit.

The version comes from `engines.node`, `.nvmrc` or `.node-version`; npm's registry has all of them. Called by
`packs.nodejs`; standard library, `node` and `npm` only.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import debian, output
from buildpack.builder.errors import BuildRefused

HOME = Path(".hostd/node")
"""Where an app has its own Node and package manager; `bin` is on the path of its processes."""
_OLDEST_NODE_FOR_NPM = 18
_SETTINGS = ("NODE_OPTIONS", "NPM_CONFIG_", "npm_config_", "YARN_")


@dataclass(frozen=True)
class Node:
    """The Node.js of an app; its headers are in `prefix/include`."""

    version: str
    prefix: Path


def wanted_range(app: Path, package: Mapping[str, Any]) -> str:
    """Return the Node range that the app asks for, empty if it does not care."""
    engine = contract.section(package, "engines").get("node")
    if isinstance(engine, str) and engine.strip():
        return engine.strip()
    for name in (".nvmrc", ".node-version"):
        file = app / name
        if file.is_file():
            wanted = contract.first_line(file)
            return "" if wanted in ("node", "stable", "lts/*", "*") else wanted.removeprefix("v")
    return ""


def provide_node(shop: contract.Workshop, wanted: str) -> Node:
    """Return the Node to use: the stack's, or one put into the app. Raises `BuildRefused`."""
    program = _stack_program(shop, "node")
    own = subprocess.check_output([program, "--version"], text=True).strip().removeprefix("v")
    output.step(f"Requested node range: {wanted}" if wanted else "No node version requested: using the stack's")
    if not wanted or pick_version([own], wanted, shop):
        output.step(f"Resolved node version: {own}")
        return Node(own, program.parent.parent)
    version = pick_version(
        [kept.name for kept in (shop.cache / "node").glob("*") if debian.is_recent(kept)], wanted, shop
    )
    if not version:
        available = _published_versions(shop)
        version = pick_version(available, wanted, shop)
        if not version:
            raise _no_such_version(wanted, own, available)
    output.step(f"Resolved node version: {version}")
    return Node(version, _install_node(shop, version))


def _stack_program(shop: contract.Workshop, name: str) -> Path:
    found = shutil.which(name, path=shop.environment.get("PATH"))
    if found is None:
        raise BuildRefused(f"the stack has no {name}: the builder's image is broken")
    return Path(found)


def _npm_script(shop: contract.Workshop) -> Path:
    return _stack_program(shop, "npm").resolve()


def stack_npm(shop: contract.Workshop) -> list[str]:
    """Return how to call the stack's npm, whatever Node the app has."""
    return [str(_stack_program(shop, "node")), str(_npm_script(shop))]


def npm_version(shop: contract.Workshop) -> str:
    """Return the version of the stack's npm."""
    return str(json.loads((_npm_script(shop).parent.parent / "package.json").read_text("utf-8"))["version"])


def pick_version(versions: Sequence[str], wanted: str, shop: contract.Workshop) -> str:
    """Return the highest version in the range, as npm's own semver reads it; empty if none. Raises `BuildRefused`."""
    semver = _npm_script(shop).parent.parent / "node_modules" / "semver"
    script = (
        "const s=require(process.argv[1]);const i=JSON.parse(require('fs').readFileSync(0,'utf8'));"
        "if(s.validRange(i.wanted)===null){process.exit(3)}"
        "console.log(s.maxSatisfying(i.versions,i.wanted)||'')"
    )
    question = json.dumps({"wanted": wanted, "versions": list(versions)})
    answer = shop.ask(str(_stack_program(shop, "node")), "-e", script, str(semver), input=question)
    if answer.returncode == 3:
        raise BuildRefused(f"{wanted!r} is not a version range", "for example 22.x or >=20")
    if answer.returncode != 0:
        raise BuildRefused(f"versions cannot be compared: {answer.stderr.strip()[-300:]}")
    return answer.stdout.strip()


def for_registry(shop: contract.Workshop) -> contract.Workshop:
    """Return the workshop in which npm fetches what the build itself needs."""
    settings = {name: value for name, value in shop.app_environment.items() if name.startswith(_SETTINGS)}
    return replace(shop, environment={**settings, **shop.environment, **npm_settings(shop)})


def npm_settings(shop: contract.Workshop) -> dict[str, str]:
    """Return npm's settings in a build."""
    return {
        "npm_config_cache": str(shop.cache / "npm"),
        "npm_config_fund": "false",
        "npm_config_audit": "false",
        "npm_config_update_notifier": "false",
        "npm_config_progress": "false",
    }


def _node_package() -> str:
    names = {"x86_64": "x64", "aarch64": "arm64", "armv7l": "armv7l", "ppc64le": "ppc64le", "s390x": "s390x"}
    return f"node-linux-{names.get(platform.machine(), platform.machine())}"


def _published_versions(shop: contract.Workshop) -> list[str]:
    """Return the versions of Node that npm's registry has, none if it cannot be reached."""
    answer = for_registry(shop).ask(*stack_npm(shop), "view", _node_package(), "versions", "--json", timeout=120)
    try:
        versions = json.loads(answer.stdout) if answer.returncode == 0 else []
    except ValueError:
        versions = []
    return [version for version in versions if isinstance(version, str)] if isinstance(versions, list) else []


def _no_such_version(wanted: str, own_version: str, available: Sequence[str]) -> BuildRefused:
    newest = {version.split(".")[0]: version for version in available if "-" not in version}
    others = f", or from npm {', '.join(newest.values())} and those between" if newest else ""
    reached = "" if newest else " (the npm registry, which has others, cannot be reached)"
    return BuildRefused(
        f"no Node.js version satisfies {wanted!r}", f"there is {own_version} (the stack's own){others}{reached}"
    )


def _install_node(shop: contract.Workshop, version: str) -> Path:
    """Put a Node into the app; return the folder in the cache that has its headers, too."""
    kept = shop.cache / "node" / version
    if not (kept / "bin" / "node").is_file():
        output.step("Downloading and installing node")
        shutil.rmtree(shop.cache / "node", ignore_errors=True)
        fresh = shop.cache / "node-new"
        shutil.rmtree(fresh, ignore_errors=True)
        fresh.mkdir(parents=True)
        command = [*stack_npm(shop), "install", "--no-save", "--prefix", str(fresh), f"{_node_package()}@{version}"]
        for_registry(shop).run(command, f"node {version} cannot be installed", cwd=fresh, silent=True)
        package = fresh / "node_modules" / _node_package()
        (kept / "bin").mkdir(parents=True)
        if (package / "include").is_dir():
            shutil.copytree(package / "include", kept / "include")
        shutil.copy2(package / "bin" / "node", kept / "bin" / "node.new")
        (kept / "bin" / "node.new").rename(kept / "bin" / "node")
        shutil.rmtree(fresh)
    else:
        output.step(f"Using node {version} from the build cache")
    target = shop.app / HOME / "bin"
    target.mkdir(parents=True, exist_ok=True)
    shutil.copy2(kept / "bin" / "node", target / "node")
    if int(version.split(".")[0]) < _OLDEST_NODE_FOR_NPM:
        _write_npm(shop, target)
    return kept


def _write_npm(shop: contract.Workshop, folder: Path) -> None:
    """Let the stack's npm run by the stack's Node beside an old one; the scripts that it starts use the old one."""
    own = _stack_program(shop, "node")
    for name in ("npm", "npx"):
        script = _npm_script(shop).with_name(f"{name}-cli.js")
        contract.write(folder / name, f'#!/bin/sh\nexec "{own}" "{script}" "$@"\n')


def environment(shop: contract.Workshop, node: Node, root: Path) -> dict[str, str]:
    """Return the environment of the app's own tools and scripts; `root` has the lock file."""
    bins = [shop.app / HOME / "bin", shop.app / "node_modules" / ".bin", root / "node_modules" / ".bin"]
    inherited = shop.environment.get("PATH", "/usr/local/bin:/usr/bin:/bin")
    has_headers = (node.prefix / "include" / "node").is_dir()
    return {
        "NODE_ENV": "production",
        **shop.app_environment,
        **shop.environment,
        **npm_settings(shop),
        "PATH": os.pathsep.join([*dict.fromkeys(map(str, bins)), inherited]),
        "CI": "true",
        **({"npm_config_nodedir": str(node.prefix)} if has_headers else {}),  # node-gyp downloads none then
    }
