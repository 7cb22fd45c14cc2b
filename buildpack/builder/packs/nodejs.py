"""Builds a Node.js app: its Node, its package manager, its packages, its scripts; serves what is only pages.

The scripts and variables are those of Heroku's buildpack. `packs.node` has the parts; standard library, `node`,
`npm` and what they fetch only.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import output, procfile
from buildpack.builder.errors import BuildRefused
from buildpack.builder.packs import python, static
from buildpack.builder.packs.node import manager, runtime, workspace
from buildpack.builder.packs.node.packages import INSTALL_SCRIPTS, Packages

_PROFILE = """\
project=$HOME/%s
export PATH="$HOME/.hostd/node/bin:$HOME/node_modules/.bin:$project/node_modules/.bin:$PATH"
export NODE_ENV="${NODE_ENV:-production}"
"""
# Yarn 2 and later may have no node_modules: then Node asks this file; and it refuses variables that it does not know.
_MODERN_YARN_PROFILE = """\
pnp=$project/.pnp
[ ! -f "$pnp.cjs" ] || export NODE_OPTIONS="--require $pnp.cjs $NODE_OPTIONS"
[ ! -f "$pnp.loader.mjs" ] || export NODE_OPTIONS="--experimental-loader file://$pnp.loader.mjs $NODE_OPTIONS"
unset YARN_PRODUCTION
"""
_PAGE_BUILDERS = frozenset(
    "astro craco docusaurus eleventy ember gatsby next ng nuxi nuxt parcel react-app-rewired react-scripts rsbuild "
    "svelte-kit vite vitepress vue-cli-service vuepress webpack webpack-dev-server".split()
)
"""Whoever starts one of these has a server for development; what they build is only pages, or has another server."""


def detect(app: Path) -> str | None:
    """Take an app with a package.json; beside a Python app's files only if it says what to start."""
    if not (app / "package.json").is_file():
        return None
    is_python = python.detect(app) and not has_server(app, contract.section(read_package(app), "scripts"))
    return None if is_python else "Node.js"


def compile(shop: contract.Workshop) -> None:
    """Install Node, the package manager and the packages, and run the app's scripts in Heroku's order."""
    app = shop.app
    scripts = contract.section(read_package(app), "scripts")
    root = workspace.root_of(app) or app
    project = read_package(root)
    wanted = runtime.wanted_range(app, read_package(app)) or runtime.wanted_range(root, project)
    node = runtime.provide_node(shop, wanted)
    tool = manager.provide_manager(shop, root, manager.wanted_manager(root, project))
    environment = runtime.environment(shop, node, root) | manager.environment(tool, root, shop)
    packages = Packages(replace(shop, environment=environment), root, project, tool, node.version)
    before = _pages(app)
    is_prunable = build(packages, scripts)
    made = [page for page, changed in _pages(app).items() if before.get(page) != changed]
    site = min(made, key=lambda page: (len(page.parts), page)).parent if made else None
    declared = procfile.read(app)
    is_site = "web" not in declared and serves_pages(app, scripts, site)
    is_only_site = is_site and site is not None and not declared
    if is_prunable and not is_only_site:
        packages.prune()
    if "heroku-cleanup" in scripts:
        packages.run("heroku-cleanup", app)
    output.step("Building runtime environment")
    profile = _PROFILE % os.path.relpath(root, app)
    shop.write_profile("nodejs", profile + (_MODERN_YARN_PROFILE if tool.is_modern_yarn else ""))
    if is_site:
        static.serve(app, site)
    if is_only_site:  # nothing runs but nginx
        for folder in (app / "node_modules", root / "node_modules", app / runtime.HOME):
            shutil.rmtree(folder, ignore_errors=True)


def release(app: Path) -> Mapping[str, str]:
    """Start what package.json or a server.js says, or serve the pages."""
    if (app / static.RUNNER).is_file():
        return static.release(app)
    package = read_package(app)
    if "start" in contract.section(package, "scripts"):
        has_modules = not ((workspace.root_of(app) or app) / ".pnp.cjs").is_file()
        return {"web": _npm_start(app, package) if has_modules else "yarn start"}
    return {"web": "node server.js"} if (app / "server.js").is_file() else {}


def _npm_start(app: Path, package: dict[str, Any]) -> str:
    """Return `npm start`, or the script itself if npm would add nothing to it but the variables that name the package.

    npm is a second Node.js, which takes longer to start than most apps and stays in each process's memory.
    """
    scripts = contract.section(package, "scripts")
    has_hooks = scripts.keys() & {"prestart", "poststart"}
    is_plain = re.fullmatch(r"node [\w ./=-]+", str(scripts["start"])) and not has_hooks
    if not is_plain or "config" in package or ((workspace.root_of(app) or app) / ".npmrc").exists():
        return "npm start"
    known = {f"npm_package_{name}": package[name] for name in ("name", "version") if name in package}
    known |= {"npm_package_json": app / "package.json", "npm_lifecycle_event": "start", "INIT_CWD": app}
    return " ".join([*(f"{name}={shlex.quote(str(value))}" for name, value in known.items()), scripts["start"]])


def read_package(app: Path) -> dict[str, Any]:
    """Return package.json. Raises `BuildRefused`."""
    try:
        package = json.loads((app / "package.json").read_text("utf-8-sig"))
    except (ValueError, OSError) as error:
        raise BuildRefused(f"package.json does not parse: {error}") from error
    if not isinstance(package, dict):
        raise BuildRefused("package.json does not parse: it is not a JSON object")
    return package


def build(packages: Packages, scripts: dict[str, Any]) -> bool:
    """Install the packages and build the app; return whether development packages have to go. Raises `BuildRefused`."""
    app = packages.shop.app
    if "heroku-prebuild" in scripts:
        packages.run("heroku-prebuild", app)
    script = next((name for name in ("heroku-postbuild", "build") if name in scripts), "")
    hooks = scripts | contract.section(packages.package, "scripts")
    needs = bool(script) or any(name in hooks for name in (*INSTALL_SCRIPTS, "heroku-cleanup"))
    has_development, stays = development(packages.shop.environment, needs=needs)
    has_development = has_development or packages.manager.is_modern_yarn  # it always installs all
    if not needs and not packages.are_there:
        output.step("No dependencies to install")
        return False
    packages.install(has_development=has_development)
    if script:
        with packages.lasting_folders():
            packages.run(script, app)
    return has_development and not stays


def development(environment: Mapping[str, str], *, needs: bool) -> tuple[bool, bool]:
    """Return whether development packages are installed, and whether they stay, by Heroku's variables."""
    production = {environment.get(name, "") for name in ("NPM_CONFIG_PRODUCTION", "YARN_PRODUCTION")}
    skipped = {environment.get(name, "") for name in ("YARN2_SKIP_PRUNING", "PNPM_SKIP_PRUNING")}
    stays = "false" in production or "true" in skipped or environment["NODE_ENV"] != "production"
    return (needs or stays) and "true" not in production, stays


def serves_pages(app: Path, scripts: Mapping[str, Any], built: Path | None) -> bool:
    """Return whether nginx serves the app: it has no server of its own, but pages, or a Staticfile says so."""
    has_pages = built is not None or ("start" not in scripts and static.detect(app) is not None)
    return (app / "Staticfile").is_file() or (has_pages and not has_server(app, scripts))


def has_server(app: Path, scripts: Mapping[str, Any]) -> bool:
    """Return whether the app has a server of its own, and not only that of the tool that builds its pages."""
    script = str(scripts.get("start", ""))
    called = re.fullmatch(r"(?:npm|yarn|pnpm)(?: run)? ([\w:-]+)", script)
    words = str(scripts.get(called[1], "") if called else script).split()
    program = next((word for word in words if "=" not in word and word not in ("cross-env", "npx")), "")
    return (bool(script) and program not in _PAGE_BUILDERS) or (app / "server.js").is_file()


def _pages(app: Path) -> dict[Path, int]:
    """Return each index.html of the app, with the time of its last change."""
    pages = (folder / "index.html" for folder in workspace.folders(app))
    return {page: page.stat().st_mtime_ns for page in pages if page.is_file()}
