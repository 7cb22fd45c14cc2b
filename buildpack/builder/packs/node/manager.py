"""Select the app's package manager and install it in the app, for use at build time and run time.

`packageManager` or `devEngines.packageManager` in package.json selects it, or else the lock file. `yarnPath` in
`.yarnrc.yml` selects a Yarn release committed to the repository. The npm registry has every supported manager, so
corepack is not needed.
"""

from __future__ import annotations

import hashlib
import json
import os
import re
import shlex
import shutil
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context, debian, output, version_files
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.packs.node import runtime
from buildpack.builder.packs.node.workspace import MANAGER_BY_LOCK_FILE

MODERN_YARN = "@yarnpkg/cli-dist"
"""Yarn 2 and later. The npm package `yarn` stops at version 1."""
_EXACT_VERSION = re.compile(r"\d+\.\d+\.\d+\S*")
_VERSION_RANGE = re.compile(r"[\d~^<>=*][\w .|~^<>=*-]*")
_LOCKED_PNPM = re.compile(r"packageManagerDependencies:\n(?: {6}.*\n)*? {6}pnpm:\n.*\n +version: (\d[\w.-]*)")
_PACKAGE_MANAGER_FIELD = re.compile(r"(npm|yarn|pnpm|bun)@(\d[\w.-]*)(?:\+(sha(?:1|224|256|384|512))\.([0-9a-f]+))?")


@dataclass(frozen=True)
class PackageManager:
    """A package manager: its command name, the npm package that provides it, and a version or range.

    An empty version means the npm that fits the app's Node. `checksum` is a hash algorithm and the expected hex digest.
    """

    name: str
    package: str
    version: str = ""
    checksum: tuple[str, str] | None = None

    @property
    def is_modern_yarn(self) -> bool:
        return self.package == MODERN_YARN

    def script_command(self, script: str, arguments: str = "") -> str:
        """Return the shell command that runs a script of package.json."""
        if script == "start" and not arguments:
            return f"{self.name} start"
        separator = " --" if self.name == "npm" and arguments else ""
        return f"{self.name} run {shlex.quote(script)}{separator} {arguments}".rstrip()


def requested_manager(root: Path, package: Mapping[str, Any]) -> PackageManager:
    """Return the package manager that a project requests. Raises `BuildError`."""
    if field := package.get("packageManager"):
        match = _PACKAGE_MANAGER_FIELD.fullmatch(str(field))
        if match is None:
            raise BuildError(
                f"packageManager in package.json: {str(field)[:80]!r} is not npm, yarn, pnpm or bun with a version",
                "Example: yarn@4.9.2",
            )
        name, version, algorithm, digest = match.groups()
        is_modern = name == "yarn" and not version.startswith(("0.", "1."))
        return PackageManager(
            name, MODERN_YARN if is_modern else name, version, (algorithm, digest) if algorithm else None
        )
    for name, version_range in runtime.dev_engines(package, "packageManager").items():
        if name in MANAGER_BY_LOCK_FILE.values() and _VERSION_RANGE.fullmatch(version_range):
            # pnpm locks its own version, and would download that one at each start.
            locked = _LOCKED_PNPM.search(context.read_optional(root / "pnpm-lock.yaml")) if name == "pnpm" else None
            is_modern = name == "yarn" and not re.match(r"[~^=]*[01]\b", version_range)
            return PackageManager(name, MODERN_YARN if is_modern else name, locked[1] if locked else version_range)
    lock_files = [name for name in MANAGER_BY_LOCK_FILE if (root / name).exists()]
    if len({MANAGER_BY_LOCK_FILE[name] for name in lock_files}) > 1:
        raise BuildError(
            f"Multiple lock files found: {', '.join(lock_files)}",
            "Keep only the lock file of the package manager that you use, or set packageManager in package.json.",
            BuildRemedy(f"To use {lock_files[0]}", context.ignore_command({}, *lock_files[1:])),
        )
    name = MANAGER_BY_LOCK_FILE[lock_files[0]] if lock_files else "npm"
    if not lock_files and "@types/bun" in context.section(package, "devDependencies"):
        name = "bun"
    engine = context.section(package, "engines").get(name)
    engine_range = engine.strip() if isinstance(engine, str) else ""
    # Yarn is left out, because projects pin Yarn 1 only to start the later version that their lock file needs.
    if name != "yarn" and not engine_range and (pinned_version := version_files.pinned_number(root, name)):
        return PackageManager(name, name, pinned_version)
    if name in ("npm", "bun"):
        return PackageManager(name, name, engine_range or ("latest" if name == "bun" else ""))
    package_name, lock_range = _compatible_versions(name, context.read_optional(root / lock_files[0]))
    return PackageManager(name, package_name, f"{engine_range} {lock_range}".strip())


def _compatible_versions(name: str, lock: str) -> tuple[str, str]:
    """Return the npm package and the version range that can read a lock file without converting it."""
    match = re.search(r"^(?:lockfileVersion:|__metadata:\n  version:) *'?(\d+)", lock, re.MULTILINE)
    lock_version = int(match[1]) if match else 0
    if name == "pnpm":
        current_range = ">=11" if lock.startswith("---") else ">=9 <11"  # Only later versions write two documents.
        return name, {5: "7.x", 6: "8.x"}.get(lock_version, current_range)
    if not lock_version:
        return name, "1.x"
    return MODERN_YARN, "2.x" if lock_version < 5 else "3.x" if lock_version < 8 else "4.x"


def ensure_package_manager(
    ctx: context.BuildContext, root: Path, manager: PackageManager, node: runtime.NodeRuntime
) -> PackageManager:
    """Install the package manager in the app and return it with its exact version. Raises `BuildError`."""
    if manager.name == "yarn" and (script := yarn_setting(root, "yarnPath")):
        return _link_committed_yarn(root / script, ctx.app / runtime.NODE_DIR)
    if manager.name == "npm":
        own_version = runtime.npm_version(node.prefix)
        version = own_version or runtime.stack_npm_version(ctx)
        if not manager.version or runtime.matching_versions([version], [manager.version], ctx)[0]:
            for name in ("npm", "npx") if own_version else ():
                link = ctx.app / runtime.NODE_DIR / "bin" / name
                link.parent.mkdir(parents=True, exist_ok=True)
                link.symlink_to(node.prefix / "bin" / name)
            output.step(f"Using npm {version}")
            return replace(manager, version=version)
    version = install_tool(ctx, manager)
    output.step(f"Using {manager.name} {version}")
    return replace(manager, version=version)


def install_tool(ctx: context.BuildContext, tool: PackageManager) -> str:
    """Install a program from the npm registry on the app's `PATH`, and return its version. Raises `BuildError`."""
    home, key = ctx.app / runtime.NODE_DIR, hashlib.sha256(repr(tool).encode()).hexdigest()[:32]
    cache_entry = ctx.cache / "managers" / key
    if not (
        cache_entry.is_dir() if _EXACT_VERSION.fullmatch(tool.version) else debian.is_cache_entry_fresh(cache_entry)
    ):
        _download_manager(ctx, tool, cache_entry)
    ctx.copy(cache_entry, home, f"Failed to copy {tool.name}")
    return str(
        json.loads((home / "lib" / "node_modules" / tool.package / "package.json").read_text("utf-8"))["version"]
    )


def environment(manager: PackageManager, root: Path, ctx: context.BuildContext) -> dict[str, str]:
    """Return the variables that point a package manager at the build cache and the proxy."""
    yarn_cache = str(ctx.cache / "yarn")
    if not manager.is_modern_yarn:
        caches = {"YARN_CACHE_FOLDER": yarn_cache, "BUN_INSTALL_CACHE_DIR": str(ctx.cache / "bun")}
        return caches | runtime_variables(manager)
    variables = {name.lower(): value for name, value in ctx.environment.items()}
    proxies = {f"YARN_{name.upper()}": variables[name] for name in ("http_proxy", "https_proxy") if variables.get(name)}
    # Without node_modules, the app loads packages from Yarn's cache at run time, so the cache must be in the app.
    is_cache_in_app = yarn_setting(root, "nodeLinker") != "node-modules" or (root / ".yarn" / "cache").is_dir()
    return {
        **proxies,  # Yarn ignores the standard proxy variables
        "YARN_GLOBAL_FOLDER": yarn_cache,
        "YARN_ENABLE_GLOBAL_CACHE": str(not is_cache_in_app).lower(),
        "YARN_ENABLE_TELEMETRY": "false",
    }


def runtime_variables(manager: PackageManager) -> dict[str, str]:
    """Return the variables with which a package manager runs a script without checking or repeating the install."""
    if manager.name == "pnpm":
        return {"pnpm_config_verify_deps_before_run": "false"}
    return {"YARN_IGNORE_ENGINES": "true"} if manager.package == "yarn" else {}


def yarn_setting(root: Path, name: str) -> str:
    """Return a setting from `.yarnrc.yml`, or an empty string if it is not set."""
    text = context.read_optional(root / ".yarnrc.yml")
    match = re.search(rf"""^{name}: *["']?([^"'#\n]+)""", text, re.MULTILINE)
    return match[1].strip() if match else ""


def _link_committed_yarn(script: Path, home: Path) -> PackageManager:
    if not script.is_file():
        raise BuildError(
            f".yarnrc.yml: yarnPath points to {script.name}, which does not exist",
            "Commit the .yarn/releases directory, or remove yarnPath.",
        )
    script.chmod(0o755)
    link = home / "bin" / "yarn"
    link.parent.mkdir(parents=True, exist_ok=True)
    link.symlink_to(os.path.relpath(script.resolve(), link.parent.resolve()))
    output.step(f"Using {script.name} from the repository")
    is_classic_yarn = script.name.startswith(("yarn-0.", "yarn-1."))
    return PackageManager("yarn", "yarn" if is_classic_yarn else MODERN_YARN, script.name)


def _download_manager(ctx: context.BuildContext, manager: PackageManager, cache_entry: Path) -> None:
    staging_dir = ctx.cache / "manager-new"
    shutil.rmtree(staging_dir, ignore_errors=True)
    staging_dir.mkdir()

    def npm(*arguments: str) -> None:
        command = [*runtime.stack_npm(ctx), *arguments]
        message = f"Failed to install {manager.name} {manager.version}"
        runtime.with_registry_settings(ctx).run(command, message, "See npm's output.", cwd=staging_dir, silent=True)

    npm("pack", f"{manager.package}@{manager.version}")
    (archive,) = staging_dir.glob("*.tgz")
    _verify_checksum(manager, archive)
    if manager.package == "npm":
        unpack_npm(ctx, archive, staging_dir / "new")
    else:
        npm("install", "--global", "--prefix", "new", f"./{archive.name}")
    shutil.rmtree(cache_entry, ignore_errors=True)
    cache_entry.parent.mkdir(exist_ok=True)
    (staging_dir / "new").rename(cache_entry)


def unpack_package(ctx: context.BuildContext, archive: Path, directory: Path) -> None:
    """Unpack the archive of an npm package into a directory. Raises `BuildError`."""
    directory.mkdir(parents=True, exist_ok=True)
    command = ["tar", "--extract", "--gzip", "--no-same-owner", "--strip-components=1", f"--file={archive}"]
    ctx.run(command, f"Failed to unpack {archive.name}", cwd=directory)


def unpack_npm(ctx: context.BuildContext, archive: Path, prefix: Path) -> None:
    """Install npm with tar, which is thirty times as fast as npm itself. The archive bundles its dependencies."""
    unpack_package(ctx, archive, prefix / "lib/node_modules/npm")
    (prefix / "bin").mkdir(exist_ok=True)
    for name in ("npm", "npx"):
        (prefix / "bin" / name).symlink_to(f"../lib/node_modules/npm/bin/{name}-cli.js")


def _verify_checksum(manager: PackageManager, archive: Path) -> None:
    """Verify the download against the checksum in package.json. For Yarn 2 and later, it covers only `yarn.js`."""
    if manager.checksum is None:
        return
    algorithm, digest = manager.checksum
    content = archive.read_bytes()
    if manager.is_modern_yarn:
        import tarfile  # deferred, because builds of other languages import this module too

        with tarfile.open(archive) as tar:
            program = tar.extractfile("package/bin/yarn.js")
            content = program.read() if program else b""
    actual_digest = hashlib.new(algorithm, content).hexdigest()
    if actual_digest != digest:
        raise BuildError(
            f"{manager.name} {manager.version} does not match the packageManager checksum in package.json",
            f"The download's {algorithm} is {actual_digest}",
        )
