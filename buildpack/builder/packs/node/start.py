"""Find ways to start a Node.js app that has no `start` script."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from buildpack.builder import context, limits, output, procfile
from buildpack.builder.packs.node.manager import PackageManager

_MODULES = [f"{parent}{name}.js" for parent in ("", "dist/", "src/") for name in ("index", "app", "server", "main")]
SERVER_CODE = re.compile(
    r"""\b(?:Bun|Deno)\.serve\(|(?:require\(|from )["'](?:express|fastify|koa|hono|elysia|bun|(?:node:)?https?)["']"""
)
_TYPESCRIPT_MODULES = [name.replace(".js", ".ts") for name in _MODULES if not name.startswith("dist/")]
_BUN_DEV_SCRIPT = re.compile(r"bun (?:run )?(?:--hot |--watch )?(?:run )?([\w./-]+\.[jt]sx?)")
_BUN_SERVER = re.compile(r"\bserve\(|\.listen\(|(?m:^)export default (?:app\b|\{)")
"""Bun serves a default export that has a `fetch` method."""
_SCRIPT_PATTERNS = (r"(start|serve|server).prod\w*|prod\w*", r"serve|server", r"start.*|.*start", r"preview", r"dev.*")
"""The names of scripts that probably start a server, best first."""
_LOCALHOST_SERVER = re.compile(r"vite(?: dev| serve| preview)?|astro (?:dev|preview)|ng serve")
_PREVIEW_SERVER = re.compile(r"\b(?:browser-sync|live-server)\b")
_BACKEND_SIGN = re.compile(r"proxy|middleware|nodemon|express|fastify|koa|json-server|server\.js|\.listen\(")
_HOSTING_ADAPTER = re.compile(r"(@sveltejs/adapter-|@astrojs/)(vercel|netlify|cloudflare)[\w-]*")
_ENV_FILE_OPTION = re.compile(r"--env-file[= ](?:\./)?([\w.-]{1,60})(?![\w./-])")


def main_command(app: Path, package: Mapping[str, Any], manager_name: str) -> str:
    """Return the command that runs the app's main module if that starts a server, or else an empty string."""
    if manager_name == "bun":
        watched = _BUN_DEV_SCRIPT.fullmatch(str(context.section(package, "scripts").get("dev", "")))
        names = (watched[1] if watched else "", str(package.get("module", "")), *_MODULES, *_TYPESCRIPT_MODULES)
        if name := next((name for name in names if _BUN_SERVER.search(context.read_optional(app / name))), ""):
            return f"bun --max-http-header-size={limits.HEAD_MAX_BYTES} {shlex.quote(name)}"
    name = _listening_module(app, package)
    return name and f"node {shlex.quote(name)}"


def _listening_module(app: Path, package: Mapping[str, Any]) -> str:
    names = (str(package.get("main", "")), *_MODULES, "bin/www")
    return next((name for name in names if ".listen(" in context.read_optional(app / name)), "")


def has_web_server(app: Path, package: Mapping[str, Any]) -> bool:
    """Return whether a main module is certainly a server, and not a script for browsers."""
    names = (_listening_module(app, {}), str(package.get("module", "")), *_MODULES, *_TYPESCRIPT_MODULES)
    return any(SERVER_CODE.search(context.read_optional(app / name)) for name in names)


def starts_only_preview(app: Path, script: str) -> bool:
    """Return whether a script, or a file that it runs, serves files with live reload and has no sign of a backend."""
    files = [app / name for name in re.findall(r"\bnode ([\w./-]+)", script)]
    if not all(map(Path.is_file, files)):
        return False
    text = "\n".join([script, *map(context.read_optional, files)])
    manifest = context.read_optional(app / "package.json")
    return bool(_PREVIEW_SERVER.search(text)) and not _BACKEND_SIGN.search(text + manifest)


def likely_commands(scripts: Mapping[str, Any], manager: PackageManager) -> list[str]:
    """Return the commands for the scripts that probably start a server, best first."""
    names = [name for pattern in _SCRIPT_PATTERNS for name in scripts if re.fullmatch(pattern, name)]
    return [manager.script_command(name, _listen_options(str(scripts[name]))) for name in dict.fromkeys(names)]


def _listen_options(script: str) -> str:
    return "--host 0.0.0.0 --port $PORT" if _LOCALHOST_SERVER.fullmatch(script) else ""


def adapter_problem(package: Mapping[str, Any]) -> str:
    """Return why the build's output runs only at a hosting provider, or an empty string."""
    names = [*context.section(package, "dependencies"), *context.section(package, "devDependencies")]
    adapter = next(filter(None, map(_HOSTING_ADAPTER.fullmatch, names)), None)
    if adapter is None:
        return ""
    return (
        f"{adapter[0]} builds a server that runs only on {adapter[2].title()}. "
        f"Replace it with {adapter[1]}node, in package.json and in the framework's configuration."
    )


def create_env_files(app: Path, scripts: Mapping[str, Any]) -> None:
    """Create the missing files that `node --env-file` insists on. They are rarely committed."""
    commands = "\n".join([*map(str, scripts.values()), *procfile.read(app).values()])
    for name in _ENV_FILE_OPTION.findall(commands):
        if not os.path.lexists(app / name):
            output.detail(f"Creating an empty {name} for --env-file. Set the app's variables with `flynn env set`.")
            context.write(app / name, "")
