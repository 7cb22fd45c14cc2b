"""Node.js buildpack: install Node, the package manager and dependencies, then run the app's build scripts.

An app that builds only a static site is served by nginx. Script and variable names follow Heroku's Node.js buildpack.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from buildpack.builder import context, debian, limits, output, procfile, shared, survey, version_files
from buildpack.builder.errors import BuildError
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.packs import pythondeps, static
from buildpack.builder.packs.node import manager, runtime, servers, start, workspace
from buildpack.builder.packs.node.packages import (
    INSTALL_SCRIPTS,
    NodeDependencies,
    module_inputs,
    runs_dev_dependency,
)

_PROFILE_SCRIPT = """\
project=$HOME/%s
export PATH="$HOME/.hostd/node/bin:$HOME/node_modules/.bin:$project/node_modules/.bin:$PATH"
export NODE_ENV="${NODE_ENV:-production}"
export NPM_CONFIG_UPDATE_NOTIFIER="${NPM_CONFIG_UPDATE_NOTIFIER:-false}"
"""
_HEADER_LIMIT_PROFILE = f'export NODE_OPTIONS="--max-http-header-size={limits.HEAD_MAX_BYTES} ${{NODE_OPTIONS-}}"\n'
_HEADER_LIMIT_NODE_MAJOR_MIN = 10
"""Some older versions refuse to start with that option."""
# Yarn 2 and later may use Plug'n'Play instead of node_modules, which needs a loader. It also rejects unknown YARN_*
# variables.
_MODERN_YARN_PROFILE = """\
pnp=$project/.pnp
[ ! -f "$pnp.cjs" ] || export NODE_OPTIONS="--require $pnp.cjs $NODE_OPTIONS"
[ ! -f "$pnp.loader.mjs" ] || export NODE_OPTIONS="--experimental-loader file://$pnp.loader.mjs $NODE_OPTIONS"
unset YARN_PRODUCTION
"""
_SITE_GENERATORS = frozenset(
    "astro craco docusaurus eleventy ember gatsby next ng nuxi nuxt parcel react-app-rewired react-scripts rsbuild "
    "svelte-kit vite vitepress vue-cli-service vuepress webpack webpack-dev-server".split()
)
"""Tools whose `start` script runs a development server. Their build output is static or needs a different server."""
_DEVELOPMENT_SERVERS = _SITE_GENERATORS | {"nest", "nodemon", "react-router", "remix", "ts-node-dev", "vinxi"}
_BUILD_SCRIPTS = ("heroku-postbuild", "build")
_SITE_BUILD = re.compile(r"eleventy|(?:astro|docusaurus|gatsby|vite|vitepress|vuepress) build")
_BUILDS_OTHER_MEMBERS = re.compile(r"\b(?:turbo|nx|lerna|workspaces?)\b|--filter|--prefix| -w |\bcd ")
_PYTHON_SERVER = re.compile(r"\b(?:python3?|gunicorn|uvicorn|daphne|hypercorn|granian|waitress-serve|uwsgi|flask)\b")


def detect(app: Path) -> str | None:
    """Detect an app with a package.json. If it is also a Python app, require that it defines a Node.js server."""
    if not (app / "package.json").is_file():
        return None
    if not pythondeps.has_dependency_file(app):
        return "Node.js"
    web = procfile.read(app).get("web", "")
    is_python = _PYTHON_SERVER.search(web) if web else (app / "manage.py").is_file()
    return "Node.js" if not is_python and has_server(app, context.section(read_package(app), "scripts")) else None


def may_start(ctx: context.BuildContext) -> bool:
    """Return whether the app has a server or a site, or a script that could build one. Raises `BuildError`."""
    app, package = ctx.app, read_package(ctx.app)
    scripts = context.section(package, "scripts")
    if release(app) or static.detect(app):
        return True
    names = (_build_script(app, scripts), *_BUILD_SCRIPTS, *INSTALL_SCRIPTS, "heroku-prebuild")
    commands = " ".join(str(scripts[name]) for name in names if name in scripts and "husky" not in str(scripts[name]))
    if not commands or ctx.previous.builder or _DEVELOPMENT_SERVERS.intersection(commands.split()):
        return bool(commands)
    if "workspaces" in package or (app / "pnpm-workspace.yaml").is_file():
        for directory, member in workspace.manifests(app).items():
            member_scripts = context.section(member, "scripts")
            if has_server(directory, member_scripts) or _start_argv(member_scripts)[:2] == ["next", "start"]:
                return False
    output.warn("package.json has no start script. The app can run only if its build creates a server or a site.")
    return True


def start_advice(app: Path) -> tuple[str, list[str]]:
    """Return why the app has no default process, and the commands that might start it. Raises `BuildError`."""
    package = read_package(app)
    scripts = context.section(package, "scripts")
    if problem := start.adapter_problem(package):
        return problem, []
    reason = f"package.json has no start script. Its scripts: {', '.join(scripts) or 'none'}."
    if ((workspace.root_of(app) or app) / "nx.json").is_file():
        reason += (
            " Nx's targets are not read. Add `build` and `start` scripts to the app's package.json, and set APP_BASE"
            " to its directory unless that is the root."
        )
    if ("workspaces" in package or (app / "pnpm-workspace.yaml").is_file()) and len(workspace.manifests(app)) > 1:
        return f"It is the root of a workspace, and {reason}", []
    return reason, start.likely_commands(scripts, package_manager(app))


def install_inputs(ctx: context.BuildContext) -> InstallInputs:
    """Return what the install of Node, the package manager and the dependencies reads. Raises `BuildError`."""
    root = workspace.root_of(ctx.app) or ctx.app
    facts = [_node_range(ctx.app, root), str(_needs_dev_dependencies(ctx.app))]
    return module_inputs(ctx, root) + InstallInputs([ctx.app / "package.json"], facts)


def _needs_dev_dependencies(app: Path) -> bool:
    """Return whether a script of the build, a process or a migration may run one of them."""
    package, root = read_package(app), workspace.root_of(app) or app
    scripts = context.section(package, "scripts")
    hooks = {*scripts, *context.section(read_package(root), "scripts")} & {*INSTALL_SCRIPTS, "heroku-cleanup"}
    commands = list({"web": "npm start", **procfile.read(app)}.values())
    return bool(
        _build_script(app, scripts)
        or hooks
        or runs_dev_dependency(commands, package)
        or survey.can_create_tables(app)
        or (root != app and workspace.unbuilt_members(root, app))
    )


def _node_range(app: Path, root: Path) -> str:
    return runtime.requested_range(app, read_package(app)) or runtime.requested_range(root, read_package(root))


def package_manager(app: Path) -> manager.PackageManager:
    """Return the package manager that an app or its workspace requests. Raises `BuildError`."""
    root = workspace.root_of(app) or app
    return manager.requested_manager(root, read_package(root))


def ensure_tools(ctx: context.BuildContext, node_range: str = "") -> NodeDependencies:
    """Install Node and the package manager unless the app has them. Return its dependencies. Raises `BuildError`."""
    root, file = workspace.root_of(ctx.app) or ctx.app, ctx.app / context.NODE_TOOLS_FILE
    if not file.exists():
        declared_range = _requested_node_range(ctx, root)
        node = runtime.ensure_node_runtime(ctx, node_range or declared_range, declared_range)
        tool = manager.ensure_package_manager(ctx, root, package_manager(ctx.app), node)
        version_files.warn_if_overridden(ctx.app, tool.name, tool.version)
        record = {"node": node.version, "prefix": str(node.prefix), "manager": [tool.name, tool.package, tool.version]}
        context.write(file, json.dumps(record))
    tools = json.loads(file.read_bytes())
    node, tool = runtime.NodeRuntime(tools["node"], Path(tools["prefix"])), manager.PackageManager(*tools["manager"])
    environment = runtime.environment(ctx, node, root) | manager.environment(tool, root, ctx)
    if "@sveltejs/adapter-auto" in context.section(read_package(ctx.app), "devDependencies"):
        # SvelteKit's default adapter builds nothing on an unknown platform. On this one, it installs adapter-node.
        environment["GCP_BUILDPACKS"] = "true"
        if tool.name == "pnpm":
            environment |= dict.fromkeys(("npm_config_store_dir", "pnpm_config_store_dir"), str(ctx.cache / "pnpm"))
    return NodeDependencies(replace(ctx, environment=environment), root, read_package(root), tool, node.version)


def _requested_node_range(ctx: context.BuildContext, root: Path) -> str:
    return ctx.app_environment.get("BUILD_NODE_VERSION") or _node_range(ctx.app, root)


def install_modules(ctx: context.BuildContext, *, with_dev_dependencies: bool) -> None:
    """Install what the dependency layer holds. Repeat that if the packages need another Node. Raises `BuildError`.

    Only the installed packages show their requirements, because most kinds of lock files omit them.
    """
    packages = ensure_tools(ctx)
    packages.install_early(with_dev_dependencies=with_dev_dependencies)
    ranges = packages.required_node_ranges()
    if not (ranges and (choice := runtime.major_for_dependencies(ctx, packages.node_version, ranges))):
        return
    major, name = choice
    reason = f"{name} needs Node.js {ranges[name][:60]}"
    (allowed,) = runtime.matching_versions([f"{major}.999.0"], [_requested_node_range(ctx, packages.root)], ctx)
    if ctx.previous.builder or not allowed:  # A running app keeps its major version.
        output.warn(f"{reason}. To use it: {context.set_command('BUILD_NODE_VERSION', str(major))}")
        return
    output.step(f"Changing the version, because {reason}")
    for directory in (ctx.app / runtime.NODE_DIR, ctx.app / "node_modules", packages.root / "node_modules"):
        shutil.rmtree(directory, ignore_errors=True)
    shared.remove_from_app("node", ctx.app)
    ensure_tools(ctx, str(major)).install_early(with_dev_dependencies=with_dev_dependencies)


def _install(ctx: context.BuildContext) -> None:
    packages = ensure_tools(ctx)
    with_dev_dependencies = _installs_dev_dependencies(packages)
    if with_dev_dependencies or packages.needs_install:
        install_modules(ctx, with_dev_dependencies=with_dev_dependencies)


def compile(ctx: context.BuildContext) -> None:
    """Install Node, the package manager and dependencies, and run the app's scripts in Heroku's order."""
    app = ctx.app
    scripts = context.section(read_package(app), "scripts")
    ctx.dependencies.install(partial(_install, ctx))
    packages = ensure_tools(ctx)
    start.create_env_files(app, scripts)
    servers.allow_astro_hosts(app)
    old_page_mtimes_ns = _page_mtimes_ns(app)
    build(packages, scripts)
    built_pages = [page for page, mtime_ns in _page_mtimes_ns(app).items() if old_page_mtimes_ns.get(page) != mtime_ns]
    site = min(built_pages, key=lambda page: (len(page.parts), page)).parent if built_pages else None
    procfile_types = procfile.read(app)
    is_static_site = "web" not in procfile_types and is_served_by_nginx(app, scripts, site)
    if "heroku-cleanup" in scripts:
        packages.run("heroku-cleanup", app)
    write_profile(packages)
    if is_static_site:
        static.serve(ctx, site)
    elif server := servers.find(app):
        servers.prepare(ctx, server)
    if is_static_site and site is not None and not procfile_types:  # Node.js is not needed at run time
        if not debian.read_aptfile(app):
            ctx.dependencies.omit()
        shared.remove_from_app("node", app)
        unused = (app / runtime.NODE_DIR / "bin", app / runtime.NODE_DIR / "lib")
        for directory in (app / "node_modules", packages.root / "node_modules", *unused):
            shutil.rmtree(directory, ignore_errors=True)


def write_profile(packages: NodeDependencies) -> None:
    """Make Node, the package manager and the dependencies available to the app's processes."""
    profile = _PROFILE_SCRIPT % os.path.relpath(packages.root, packages.ctx.app)
    profile += "".join(
        f"export {name}={value}\n" for name, value in manager.runtime_variables(packages.manager).items()
    )
    if int(packages.node_version.partition(".")[0]) >= _HEADER_LIMIT_NODE_MAJOR_MIN:
        profile += _HEADER_LIMIT_PROFILE
    packages.ctx.write_profile("nodejs", profile + (_MODERN_YARN_PROFILE if packages.manager.is_modern_yarn else ""))


def release(app: Path) -> Mapping[str, str]:
    """Return the default `web` process type: nginx, a production script, a framework's server, or the main module."""
    if (app / static.START_SCRIPT).is_file():
        return static.release(app)
    package = read_package(app)
    scripts = context.section(package, "scripts")
    tool = package_manager(app)
    if not _has_production_start(app, scripts):
        server = servers.find(app)
        prestart = f"{tool.script_command('prestart')} && " if "prestart" in scripts else ""
        if "start:prod" in scripts and not (server and _runs_missing_file(app, str(scripts["start:prod"]).split())):
            return {"web": tool.script_command("start:prod")}
        if server:
            return {"web": prestart + server.command}
    if "start" in scripts:
        return {"web": _direct_start(app, package) or tool.script_command("start")}
    if (app / "server.js").is_file() and tool.name != "bun":
        return {"web": "node server.js"}
    command = "" if procfile.has_processes(app) else start.main_command(app, package, tool.name)
    if not command and (app / "server.js").is_file():
        command = "node server.js"
    return {"web": command} if command else {}


def _has_production_start(app: Path, scripts: Mapping[str, Any]) -> bool:
    """Return whether `npm start` is the way to run the built app in production."""
    argv = _start_argv(scripts)
    if not argv:
        return (app / "server.js").is_file()
    if argv[:2] == ["next", "start"] or "&&" in argv:
        return True
    return argv[0] not in _DEVELOPMENT_SERVERS and not _runs_missing_file(app, argv)


def _runs_missing_file(app: Path, argv: list[str]) -> bool:
    """Return whether a command is `node FILE` without that file. AdonisJS's is relative to the build directory."""
    return len(argv) == 2 and argv[0] == "node" and not any((app / f"{argv[1]}{end}").exists() for end in ("", ".js"))


def _direct_start(app: Path, package: dict[str, Any]) -> str:
    """Return the `start` script if a package manager would only add its `npm_package_*` variables, or an empty string.

    npm is a second Node.js process. It takes longer to start than most apps, and uses memory for as long as they run.
    """
    scripts = context.section(package, "scripts")
    has_hooks = scripts.keys() & {"prestart", "poststart"}
    is_declared = any("nodemon" in context.section(package, name) for name in ("dependencies", "devDependencies"))
    if not is_declared and not has_hooks and re.fullmatch(r"nodemon [\w./][\w./-]*", str(scripts["start"])):
        return str(scripts["start"]).replace("nodemon", "node", 1)  # The app's author has installed it globally.
    is_plain_node_command = re.fullmatch(r"node [\w ./=-]+", str(scripts["start"])) and not has_hooks
    root = workspace.root_of(app) or app
    if not is_plain_node_command or "config" in package or (root / ".npmrc").exists() or (root / ".pnp.cjs").exists():
        return ""
    variables = {f"npm_package_{name}": package[name] for name in ("name", "version") if name in package}
    variables |= {"npm_package_json": app / "package.json", "npm_lifecycle_event": "start", "INIT_CWD": app}
    return " ".join([*(f"{name}={shlex.quote(str(value))}" for name, value in variables.items()), scripts["start"]])


def read_package(app: Path) -> dict[str, Any]:
    """Parse package.json. Raises `BuildError`."""
    try:
        package = json.loads((app / "package.json").read_text("utf-8-sig"))
    except (ValueError, OSError) as error:
        raise BuildError(f"Failed to parse package.json: {error}") from error
    if not isinstance(package, dict):
        raise BuildError("Failed to parse package.json: not a JSON object")
    return package


def build(packages: NodeDependencies, scripts: dict[str, Any]) -> None:
    """Complete the install, and build the app after the workspace members that it needs. Raises `BuildError`."""
    app = packages.ctx.app
    if "heroku-prebuild" in scripts:
        packages.run("heroku-prebuild", app)
    with_dev_dependencies = _installs_dev_dependencies(packages)
    if with_dev_dependencies or packages.needs_install:
        packages.finish_install(with_dev_dependencies=with_dev_dependencies)
    script = _build_script(app, scripts)
    if packages.root != app and not _BUILDS_OTHER_MEMBERS.search(str(scripts.get(script, ""))):
        for member in workspace.unbuilt_members(packages.root, app):
            packages.run("build", member)
    if script:
        with packages.cached_directories():
            packages.run(script, app)


def _build_script(app: Path, scripts: Mapping[str, Any]) -> str:
    """Return the name of the script that builds the app, or an empty string.

    An app without processes may use any name for a script that only generates its site. A script with hooks does not
    count, because a hook such as `postdeploy` may publish the site elsewhere.
    """
    if name := next((name for name in _BUILD_SCRIPTS if name in scripts), ""):
        return name
    if has_server(app, scripts) or procfile.has_processes(app):
        return ""
    for name, command in scripts.items():
        if _SITE_BUILD.fullmatch(str(command)) and not scripts.keys() & {f"pre{name}", f"post{name}"}:
            return name
    return ""


def _installs_dev_dependencies(packages: NodeDependencies) -> bool:
    """Return whether to install devDependencies, based on the app's needs and on Heroku's variables."""
    environment = packages.ctx.environment
    production = {environment.get(name, "") for name in ("NPM_CONFIG_PRODUCTION", "YARN_PRODUCTION")}
    if "true" in production:
        return False
    is_requested = "false" in production or environment["NODE_ENV"] != "production"
    has_any = bool(context.section(packages.package, "devDependencies"))
    return (is_requested and has_any) or _needs_dev_dependencies(packages.ctx.app)


def is_served_by_nginx(app: Path, scripts: Mapping[str, Any], build_output: Path | None) -> bool:
    """Return whether nginx serves the app: it has a Staticfile, or it has a static site and no server."""
    if build_output is not None and start.starts_only_preview(app, str(scripts.get("start", ""))):
        scripts = {}
    has_web_server = start.has_web_server(app, workspace.read_manifest(app))
    has_plain_pages = "start" not in scripts and static.detect(app) is not None and not has_web_server
    has_static_site = build_output is not None or has_plain_pages
    return (app / "Staticfile").is_file() or (
        has_static_site and not has_server(app, scripts) and not servers.find(app)
    )


def has_server(app: Path, scripts: Mapping[str, Any]) -> bool:
    """Return whether the app defines a server other than a site generator's development server."""
    argv = _start_argv(scripts)
    return (bool(argv) and argv[0] not in _SITE_GENERATORS) or (app / "server.js").is_file()


def _start_argv(scripts: Mapping[str, Any]) -> list[str]:
    """Return the words of the `start` script, or of the script that it calls, without assignments and wrappers."""
    script = str(scripts.get("start", ""))
    alias = re.fullmatch(r"(?:npm|yarn|pnpm)(?: run)? ([\w:-]+)", script)
    argv = str(scripts.get(alias[1], script) if alias else script).split()
    argv = [word for word in argv if "=" not in word and word not in ("cross-env", "npx")]
    # npx also accepts a package, such as @11ty/eleventy@3, in place of its program.
    return [re.sub(r"^@[\w.-]+/|@.*", "", argv[0]), *argv[1:]] if argv else []


def _page_mtimes_ns(app: Path) -> dict[Path, int]:
    """Return the modification time in nanoseconds of each index.html in the app."""
    pages = (directory / "index.html" for directory in (*workspace.directories(app), app / ".output/public"))
    return {page: page.stat().st_mtime_ns for page in pages if page.is_file()}
