"""Build the front-end assets of a Python, PHP or Ruby app that also has a package.json."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from buildpack.builder import context, output
from buildpack.builder.inputs import InstallInputs
from buildpack.builder.packs import nodejs

_SKIP_HINT = "To skip this step: flynn env set DISABLE_ASSET_BUILD=1"
_BUILD_SCRIPTS = ("heroku-postbuild", "build", "production")  # Laravel Mix uses the last one


def _scripts(ctx: context.BuildContext, *, needs_modules: bool) -> dict[str, Any] | None:
    """Return the scripts of package.json, or None if the app has no assets to build."""
    is_enabled = ctx.app_environment.get("DISABLE_ASSET_BUILD", "") in ("", "0")
    package = nodejs.read_package(ctx.app) if is_enabled and (ctx.app / "package.json").is_file() else {}
    scripts = context.section(package, "scripts")
    return scripts if scripts.keys() & _BUILD_SCRIPTS or (package and needs_modules) else None


def _with_own_cache(ctx: context.BuildContext) -> context.BuildContext:
    (ctx.cache / "assets").mkdir(exist_ok=True)
    return replace(ctx, cache=ctx.cache / "assets")


def install_inputs(ctx: context.BuildContext, *, needs_modules: bool = False) -> InstallInputs:
    """Return what `install` reads. Raises `BuildError`."""
    return InstallInputs() if _scripts(ctx, needs_modules=needs_modules) is None else nodejs.install_inputs(ctx)


def install(ctx: context.BuildContext, *, needs_modules: bool = False) -> None:
    """Install Node.js and the packages that `built` needs, as part of the dependency layer. Raises `BuildError`."""
    if _scripts(ctx, needs_modules=needs_modules) is not None:
        output.step("Installing the tools for front-end assets")
        output.detail(_SKIP_HINT)
        nodejs.install_modules(_with_own_cache(ctx), with_dev_dependencies=True)


@contextmanager
def built(ctx: context.BuildContext, *, needs_modules: bool = False) -> Iterator[context.BuildContext]:
    """Run the build script, if there is one, and yield a context with Node.js for the framework's own asset step.

    With `needs_modules`, dependencies are installed even without a build script.
    Install the language's dependencies first, because scripts read `vendor/` or call the app. Raises `BuildError`.
    """
    if (scripts := _scripts(ctx, needs_modules=needs_modules)) is None:
        yield ctx
        return
    output.step("Building front-end assets from package.json")
    packages = nodejs.ensure_tools(_with_own_cache(ctx))
    if "heroku-prebuild" in scripts:
        packages.run("heroku-prebuild", ctx.app)
    packages.finish_install(with_dev_dependencies=True)
    if script := next((name for name in _BUILD_SCRIPTS if name in scripts), ""):
        packages.run(script, ctx.app)
    # Rails installs again, and NODE_ENV=production would make that remove the build tools.
    variables = {name: value for name, value in packages.ctx.environment.items() if name != "NODE_ENV"}
    yield replace(ctx, environment=variables)
    nodejs.write_profile(packages)
