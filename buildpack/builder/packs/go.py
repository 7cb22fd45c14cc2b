"""Builds a Go app: every program of its module, into `bin/`. Standard library, `go` and apt only."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context as contract
from buildpack.builder import debian, output


def detect(app: Path) -> str | None:
    """Take an app with a go.mod."""
    return "Go" if (app / "go.mod").is_file() else None


def compile(shop: contract.Workshop) -> None:
    """Build with Debian's Go; another one that go.mod asks for is fetched by Go itself."""
    debian.install(("golang-go",), shop)
    (shop.app / "bin").mkdir(exist_ok=True)
    output.step("go build ./...")
    shop.for_tools(
        GOTOOLCHAIN=shop.app_environment.get("GOTOOLCHAIN", "auto"),
        GOCACHE=str(shop.cache / "build"),
        GOMODCACHE=str(shop.cache / "modules"),
        GOFLAGS="-buildvcs=false -modcacherw " + shop.app_environment.get("GOFLAGS", ""),
    ).run(["go", "build", "-o", "bin/", "./..."], "the app does not compile", "the compiler's output is above")
    shop.write_profile("go", 'export PATH="$PATH:$HOME/bin"\n')  # Procfiles for Heroku name the program alone


def release(app: Path) -> Mapping[str, str]:
    """Start the program, if it is the only one."""
    return contract.only_program(app / "bin")
