"""Builds a Rust app: every program of its workspace, into `bin/`. Standard library, `cargo` and apt only."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import conda, debian, output
from buildpack.builder import context as contract


def detect(app: Path) -> str | None:
    """Take an app with a Cargo.toml."""
    return "Rust" if (app / "Cargo.toml").is_file() else None


def compile(shop: contract.Workshop) -> None:
    """Build with the Rust that the app names, else Debian's, and take the programs only."""
    home = Path(shop.environment["TMPDIR"], "rust")
    if version := wanted_version(shop.app):
        conda.install("rust", [version], home, shop)
    else:
        debian.install(("cargo",), shop)
    locked = ["--locked"] if (shop.app / "Cargo.lock").is_file() else []
    output.step("cargo build --release")
    shop.for_tools(
        PATH=f"{home}/bin:{shop.environment['PATH']}",
        CARGO_HOME=str(shop.cache / "home"),
        CARGO_TARGET_DIR=str(shop.cache / "target"),
    ).run(["cargo", "build", "--release", *locked], "the app does not compile", "the compiler's output is above")
    (shop.app / "bin").mkdir(exist_ok=True)
    for path in (shop.cache / "target" / "release").iterdir():
        if path.is_file() and os.access(path, os.X_OK) and path.suffix != ".so":
            shutil.copy2(path, shop.app / "bin")
    if not (shop.app / "target").exists():  # where Procfiles look for them
        (shop.app / "target").mkdir()
        (shop.app / "target/release").symlink_to("../bin")


def wanted_version(app: Path) -> str:
    """Return the version in the app's toolchain file, `1` for the newest stable one; empty if it names none."""
    text = "\n".join(file.read_text("utf-8", "replace") for file in sorted(app.glob("rust-toolchain*")))
    found = re.search(r"""^(?:channel\s*=\s*["'])?(stable|1[\d.]+)""", text, re.MULTILINE)
    return found[1].replace("stable", "1") if found else ""


def release(app: Path) -> Mapping[str, str]:
    """Start the program, if it is the only one."""
    return contract.only_program(app / "bin")
