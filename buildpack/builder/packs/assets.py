"""Build the front-end assets of a Python, PHP or Ruby app that also has a package.json."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

from buildpack.builder import context, output
from buildpack.builder.packs import nodejs

_BUILD_SCRIPTS = ("heroku-postbuild", "build", "production")  # Laravel Mix uses the last one


@contextmanager
def built(ctx: context.BuildContext, *, needs_modules: bool = False) -> Iterator[context.BuildContext]:
    """Run the build script, if there is one, and yield a context with Node.js for the framework's own asset step.

    With `needs_modules`, dependencies are installed even without a build script. devDependencies are pruned on exit.
    Install the language's dependencies first, because scripts read `vendor/` or call the app. Raises `BuildError`.
    """
    is_enabled = ctx.app_environment.get("DISABLE_ASSET_BUILD", "") in ("", "0")
    package = nodejs.read_package(ctx.app) if is_enabled and (ctx.app / "package.json").is_file() else {}
    scripts = context.section(package, "scripts")
    script = next((name for name in _BUILD_SCRIPTS if name in scripts), "")
    if not script and not (package and needs_modules):
        yield ctx
        return
    output.step("Building front-end assets from package.json")
    output.detail("To skip this step: flynn env set DISABLE_ASSET_BUILD=1")
    (ctx.cache / "assets").mkdir(exist_ok=True)
    packages = nodejs.install_tools(replace(ctx, cache=ctx.cache / "assets"))
    if "heroku-prebuild" in scripts:
        packages.run("heroku-prebuild", ctx.app)
    packages.install(with_dev_dependencies=True)
    if script:
        packages.run(script, ctx.app)
    # Rails installs again, and NODE_ENV=production would make that remove the build tools.
    variables = {name: value for name, value in packages.ctx.environment.items() if name != "NODE_ENV"}
    yield replace(ctx, environment=variables)
    if not nodejs.dev_dependency_policy(packages.ctx.environment, has_build_scripts=True)[1]:
        nodejs.prune_unless_needed(packages, {})
    nodejs.write_profile(packages)
