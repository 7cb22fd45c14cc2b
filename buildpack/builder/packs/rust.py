"""Rust buildpack: compile every program in the Cargo workspace into `bin/`."""

from __future__ import annotations

import os
import re
import shutil
from collections.abc import Mapping
from pathlib import Path

from buildpack.builder import context, debian, output, version_files
from buildpack.builder.shared import RuntimeSpec


def detect(app: Path) -> str | None:
    """Detect an app with a Cargo.toml."""
    return "Rust" if (app / "Cargo.toml").is_file() else None


def compile(ctx: context.BuildContext) -> None:
    """Build with the requested Rust version, or else Debian's, and copy only the executables into the app."""
    search_path = ctx.environment["PATH"]
    version = requested_version(ctx.app)
    version_files.warn_if_overridden(ctx.app, "rust", version or "Debian's version")
    if version:
        rust = ctx.shared.require(RuntimeSpec("rust", (version,)))
        output.step(f"Using Rust {rust.version}")
        search_path = f"{rust.prefix}/bin:{search_path}"
    else:
        debian.install(("cargo",), ctx)
    lock_options = ["--locked"] if (ctx.app / "Cargo.lock").is_file() else []
    # Cargo keeps the executables of renamed or removed targets. It restores the current ones without recompiling.
    for path in _executables(ctx.cache / "target" / "release"):
        path.unlink()
    # Cargo ignores a changed file that is older than its last build, and files have the time of their commit.
    for path in ctx.app.rglob("*"):
        os.utime(path, follow_symlinks=False)
    output.step("Running: cargo build --release")
    ctx.with_app_env(
        PATH=search_path,
        CARGO_HOME=str(ctx.cache / "home"),
        CARGO_TARGET_DIR=str(ctx.cache / "target"),
    ).run(["cargo", "build", "--release", *lock_options], "cargo build failed")
    (ctx.app / "bin").mkdir(exist_ok=True)
    for path in _executables(ctx.cache / "target" / "release"):
        shutil.copy2(path, ctx.app / "bin")
    if not (ctx.app / "target").exists():  # Procfiles usually refer to target/release
        (ctx.app / "target").mkdir()
        (ctx.app / "target/release").symlink_to("../bin")


def _executables(directory: Path) -> list[Path]:
    return [
        path for path in directory.glob("*") if path.is_file() and os.access(path, os.X_OK) and path.suffix != ".so"
    ]


def requested_version(app: Path) -> str:
    """Return the version in the app's toolchain file or a version file, if any. `1` is the latest stable release."""
    text = "\n".join(context.read_optional(file) for file in sorted(app.glob("rust-toolchain*")))
    match = re.search(r"""^(?:channel\s*=\s*["'])?(stable|1[\d.]+)""", text, re.MULTILINE)
    return match[1].replace("stable", "1") if match else version_files.pinned_number(app, "rust")


def release(app: Path) -> Mapping[str, str]:
    """Return a `web` process type if the build produced exactly one program."""
    return context.single_program_process(app / "bin")
