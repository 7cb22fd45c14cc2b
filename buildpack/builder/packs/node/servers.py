"""Find the production server that a Node.js framework has built.

Many frameworks define no `start` script, or one that runs a development server. They are recognized by their build
output, because one framework can build either a server or a static site.

Source: each framework's guide to deploying on Node.js.
"""

from __future__ import annotations

import shlex
import shutil
from dataclasses import dataclass, replace
from pathlib import Path

from buildpack.builder import context, output
from buildpack.builder.packs.node import manager, runtime

_LISTEN_ON_ALL = 'export HOST="${HOST:-0.0.0.0}"\n'
_SCHEME_MODULE = runtime.NODE_DIR / "forwarded-proto.cjs"
_SCHEME_MODULE_TEXT = """\
// Written by the build. This app's server has no setting for trusting a proxy, and takes the scheme from the socket.
// Its origin check would refuse every form that is sent over HTTPS.
process.getBuiltinModule?.("diagnostics_channel").subscribe("http.server.request.start", ({ request }) => {
  request.socket.encrypted = request.headers["x-forwarded-proto"] === "https" || undefined;
});
"""
_TRUST_ROUTER = f'export NODE_OPTIONS="--require $HOME/{_SCHEME_MODULE} $NODE_OPTIONS"\n'
# The origin check of forms needs the scheme. The default limit for a body is 512 KiB. We raise it to 100 MiB, but keep
# one, because SvelteKit reads a form into memory.
_SVELTEKIT_PROFILE = """\
export PROTOCOL_HEADER="${PROTOCOL_HEADER:-x-forwarded-proto}"
export ADDRESS_HEADER="${ADDRESS_HEADER:-x-forwarded-for}"
export BODY_SIZE_LIMIT="${BODY_SIZE_LIMIT:-104857600}"
"""
_ASTRO_CONFIG_TEXT = """\
// Written by the build. Without allowedDomains, Astro takes its own host to be localhost and refuses forms.
// The router passes on only this app's host names.
import config from "./%s";
export default { ...config, security: { allowedDomains: [{}], ...config.security } };
"""
_SRVX = manager.PackageManager("srvx", "srvx", "1.0.11")
"""Serves a module that exports a fetch handler."""
_NEXT_STANDALONE_DIR = Path(".next/standalone")


@dataclass(frozen=True)
class BuiltServer:
    """A framework's server. It exists if the glob patterns `entry` and `marker` both match.

    `{}` in `command` stands for the entry. `profile` sets the variables that the server needs behind a router.
    """

    framework: str
    entry: str
    marker: str = "package.json"
    command: str = "node {}"
    profile: str = ""


_SERVERS = (
    BuiltServer("SvelteKit", "build/index.js", "build/handler.js", profile=_SVELTEKIT_PROFILE),
    BuiltServer("Nitro", ".output/server/index.mjs"),  # Nuxt, SolidStart and TanStack Start
    BuiltServer(
        "TanStack Start",
        "dist/server/server.js",
        "node_modules/@tanstack/*-start",
        f"{_SRVX.name} --prod --static ../client {{}}",
        _TRUST_ROUTER,
    ),
    BuiltServer("Analog", "dist/analog/server/index.mjs"),
    BuiltServer("Astro", "dist/server/entry.mjs", profile=_LISTEN_ON_ALL + _TRUST_ROUTER),
    BuiltServer(
        "React Router",
        "build/server/index.js",
        "node_modules/@react-router/serve",
        "react-router-serve {}",
        _TRUST_ROUTER,
    ),
    BuiltServer("Remix", "build/server/index.js", "node_modules/@remix-run/serve", "remix-serve {}", _TRUST_ROUTER),
    BuiltServer("Remix", "build/index.js", "node_modules/@remix-run/serve", "remix-serve {}", _TRUST_ROUTER),
    BuiltServer("NestJS", "dist/main.js", "node_modules/@nestjs/core"),
    BuiltServer("NestJS", "dist/src/main.js", "node_modules/@nestjs/core"),
    BuiltServer("Next.js", f"{_NEXT_STANDALONE_DIR}/server.js", profile="export HOSTNAME=0.0.0.0\n"),
    BuiltServer("Next.js", ".next/BUILD_ID", command="next start"),
    BuiltServer("Nuxt 2", ".nuxt/dist/server/server.js", command="nuxt start", profile=_LISTEN_ON_ALL),
    BuiltServer("Angular", "dist/*/server/server.mjs", "angular.json"),
    BuiltServer("Angular", "dist/*/server/main.js", "angular.json"),
    BuiltServer("AdonisJS", "build/bin/server.js", "build/ace.js", profile=_LISTEN_ON_ALL),
    BuiltServer("AdonisJS", "build/server.js", "build/ace", profile=_LISTEN_ON_ALL),
    *(BuiltServer("Qwik", f"server/entry.{name}.js") for name in ("express", "fastify", "node-server")),
)
_STATIC_EXPORTS = {"Next.js": "out/_next", "Nuxt 2": "dist/_nuxt"}
"""The output of a static export, for the frameworks that leave a server's files behind after one."""


def find(app: Path) -> BuiltServer | None:
    """Return the server in the app's build output, with its complete command."""
    for server in _SERVERS:
        is_exported = server.framework in _STATIC_EXPORTS and (app / _STATIC_EXPORTS[server.framework]).is_dir()
        entry = min(app.glob(server.entry), default=None)
        if entry and any(app.glob(server.marker)) and not is_exported:
            return replace(server, command=server.command.format(shlex.quote(str(entry.relative_to(app)))))
    return None


def allow_astro_hosts(app: Path) -> None:
    """Let a server that Astro is about to build accept the app's host names, unless its configuration lists some."""
    config = min(app.glob("astro.config.*[jt]s"), default=None)
    text = context.read_optional(config) if config else ""
    if config and "@astrojs/node" in text and "allowedDomains" not in text and "export default" in text:
        output.detail(f"Adding security.allowedDomains to {config.name}, so that forms work")
        own_config = config.rename(config.with_stem("astro.config.app"))
        context.write(config, _ASTRO_CONFIG_TEXT % own_config.name)


def prepare(ctx: context.BuildContext, server: BuiltServer) -> None:
    """Add what a built server needs to run behind the router. Raises `BuildError`."""
    if server.command.startswith(_SRVX.name):
        manager.install_tool(ctx, _SRVX)
    if _TRUST_ROUTER in server.profile:
        context.write(ctx.app / _SCHEME_MODULE, _SCHEME_MODULE_TEXT)
    _add_standalone_assets(ctx.app)
    ctx.write_profile("nodejs-server", server.profile)


def _add_standalone_assets(app: Path) -> None:
    """Copy the static files that Next.js omits from its standalone server, which expects a CDN to serve them."""
    for name in ("public", ".next/static"):
        target = app / _NEXT_STANDALONE_DIR / name
        if (app / _NEXT_STANDALONE_DIR / "server.js").is_file() and (app / name).is_dir() and not target.is_symlink():
            shutil.copytree(app / name, target, dirs_exist_ok=True, ignore_dangling_symlinks=True)
