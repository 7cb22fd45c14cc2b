"""Go buildpack: compile every program in the module into `bin/`."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context, debian, output


def detect(app: Path) -> str | None:
    """Detect an app with a go.mod."""
    return "Go" if (app / "go.mod").is_file() else None


def compile(ctx: context.BuildContext) -> None:
    """Build with Debian's Go, which downloads another toolchain if go.mod requires one."""
    debian.install(("golang-go",), ctx)
    (ctx.app / "bin").mkdir(exist_ok=True)
    output.step("Running: go build ./...")
    ctx.with_app_env(
        GOTOOLCHAIN=ctx.app_environment.get("GOTOOLCHAIN", "auto"),
        GOCACHE=str(ctx.cache / "build"),
        GOMODCACHE=str(ctx.cache / "modules"),
        GOFLAGS="-buildvcs=false -modcacherw " + ctx.app_environment.get("GOFLAGS", ""),
    ).run(["go", "build", "-o", "bin/", "./..."], "go build failed")
    ctx.write_profile("go", 'export PATH="$PATH:$HOME/bin"\n')  # Heroku Procfiles name the program without a path


def release(app: Path) -> Mapping[str, str]:
    """Return a `web` process type if the build produced exactly one program."""
    return context.single_program_process(app / "bin")
