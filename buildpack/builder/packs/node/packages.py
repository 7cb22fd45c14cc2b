"""Install a Node.js app's dependencies from its lock file, run its scripts, and prune development dependencies.

The installed `node_modules` is cached, keyed by the manifests, the lock file, and the Node and package manager
versions.
"""

from __future__ import annotations

import hashlib
import json
import re
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from buildpack.builder import context, output
from buildpack.builder.packs.node import workspace
from buildpack.builder.packs.node.manager import PackageManager, yarn_setting
from buildpack.builder.packs.node.workspace import MANAGER_BY_LOCK_FILE

INSTALL_SCRIPTS = ("preinstall", "install", "postinstall", "prepare")
"""Lifecycle scripts that run during an install. Yarn 2 and later does not run `prepare`."""
_CACHE_KEY_FILES = {
    "package.json",
    ".npmrc",
    ".yarnrc",
    ".yarnrc.yml",
    "pnpm-workspace.yaml",
    ".pnpmfile.cjs",
    *MANAGER_BY_LOCK_FILE,
}
_PRUNE_FAILED_MESSAGE = "Failed to prune devDependencies"
_CACHE_FAILED_MESSAGE = "Failed to access the build cache"
_OUTDATED_LOCK_PATTERN = (
    "are in sync|from lock file|lock file's|lockfile needs to be updated|YN0028|OUTDATED_LOCKFILE|lockfile had changes"
)
_NEXT_CACHE = Path(".next/cache")
_SETTING_PREFIXES = ("NODE_", "NPM_", "YARN", "PNPM_")


@dataclass(frozen=True)
class NodeDependencies:
    """The dependencies of one app. `root` is the directory with the lock file, and `package` is its package.json."""

    ctx: context.BuildContext
    root: Path
    package: Mapping[str, Any]
    manager: PackageManager
    node_version: str

    @property
    def _lock_file_name(self) -> str:
        """The name of the lock file, or an empty string if there is none."""
        names = (name for name, manager_name in MANAGER_BY_LOCK_FILE.items() if manager_name == self.manager.name)
        return next((name for name in names if (self.root / name).exists()), "")

    @property
    def needs_install(self) -> bool:
        """Whether an install is needed. Only npm can start an app without one."""
        kinds = ("dependencies", "optionalDependencies", "workspaces")
        return self.manager.name != "npm" or any(self.package.get(kind) for kind in kinds)

    def run(self, script: str, directory: Path) -> None:
        """Run a script from the package.json in `directory`. Raises `BuildError`."""
        output.step(f"Running {script}")
        self.ctx.run([self.manager.name, "run", script], f"The {script} script failed", cwd=directory)

    def install(self, *, with_dev_dependencies: bool) -> None:
        """Install the locked dependencies, with or without devDependencies. Raises `BuildError`."""
        archive = self._cache_archive(with_dev_dependencies=with_dev_dependencies)
        if archive and archive.is_file():
            output.step("Restoring node_modules from the build cache")
            self._tar("-x", "-f", str(archive))
            scripts = context.section(self.package, "scripts")
            for name in INSTALL_SCRIPTS[: 3 if self.manager.is_modern_yarn else 4]:
                if name in scripts:
                    self.ctx.run(["npm", "run", "--ignore-scripts", name], f"The {name} script failed", cwd=self.root)
            return
        output.step("Installing dependencies")
        manager_name, lock = self.manager.name, self._lock_file_name
        self.ctx.run(
            self._install_command(with_dev_dependencies=with_dev_dependencies),
            "Failed to install dependencies",
            f"{lock} is out of date. Run `{manager_name} install` and commit {lock}.",
            cwd=self.root,
            hint_if=_OUTDATED_LOCK_PATTERN,
        )
        if archive and (paths := self._installed_paths()):
            shutil.rmtree(archive.parent, ignore_errors=True)
            archive.parent.mkdir()
            staging = archive.with_name("new")
            self._tar("-c", "-f", str(staging), *paths)
            staging.rename(archive)

    @contextmanager
    def cached_directories(self) -> Iterator[None]:
        """Restore Next.js's cache and Heroku's `cacheDirectories` on entry, and save them on exit."""
        app, cache = self.ctx.app, self.ctx.cache / "directories"
        setting = self.package.get("cacheDirectories")
        names = [Path(str(name)) for name in setting] if isinstance(setting, list) else []
        relative_names = [name for name in names if not name.is_absolute() and ".." not in name.parts and name.name]
        directories = [_NEXT_CACHE, *(name for name in relative_names if name != Path("node_modules"))]
        if self.ctx.environment.get("NODE_MODULES_CACHE") != "false":
            self._copy(directories, cache, app)
        yield
        shutil.rmtree(cache, ignore_errors=True)
        self._copy(directories, app, cache)
        shutil.rmtree(app / _NEXT_CACHE, ignore_errors=True)  # unused at run time, and can be larger than the app

    def _copy(self, names: Sequence[Path], source: Path, target: Path) -> None:
        for name in names:
            if (source / name).is_dir():
                self.ctx.copy(source / name, target / name, _CACHE_FAILED_MESSAGE)

    def dev_dependencies_used_by(self, commands: Sequence[str], package: Mapping[str, Any]) -> list[str]:
        """Return the installed devDependencies of `package` that the commands run, directly or through scripts."""
        scripts = context.section(package, "scripts").copy()
        words, pending = set[str](), list(commands)
        while pending:
            command = pending.pop().replace("node_modules/.bin/", " ")
            words.update(word.partition("/")[0] for word in re.split(r"[\s;&|=\"']+", command))
            for name in re.findall(r"\b(?:npm|yarn|pnpm|bun)(?: run)? ([\w:-]+)", command):
                pending += [str(scripts.pop(key)) for key in (f"pre{name}", name, f"post{name}") if key in scripts]
        names = context.section(package, "devDependencies").keys() - context.section(package, "dependencies").keys()
        return sorted(name for name in names if words & self._programs_of(name))

    def _programs_of(self, name: str) -> set[str]:
        """Return the words by which a command can refer to a package: its name and its executables."""
        files = [directory / "node_modules" / name / "package.json" for directory in (self.ctx.app, self.root)]
        manifest: dict[str, Any] = next((json.loads(file.read_bytes()) for file in files if file.is_file()), {})
        return {name, *context.section(manifest, "bin")}

    def prune(self) -> None:
        """Remove devDependencies."""
        manifests = workspace.manifests(self.root)
        if not any(content.get("devDependencies") for content in manifests.values()):
            return
        output.step("Pruning devDependencies")
        if self.manager.is_modern_yarn or self.manager.name == "bun":
            self._prune_by_manifest(manifests)
        else:
            command = self._install_command(with_dev_dependencies=False, is_pruning=True)
            self.ctx.run(command, _PRUNE_FAILED_MESSAGE, cwd=self.root, silent=True)

    def _install_command(self, *, with_dev_dependencies: bool, is_pruning: bool = False) -> list[str]:
        cache = self.ctx.cache
        match self.manager.name:
            case "npm":
                is_before_npm_7 = int(self.manager.version.split(".")[0]) < 7
                omit = f"--production={str(not with_dev_dependencies).lower()}" if is_before_npm_7 else "--omit=dev"
                dev = "--include=dev" if with_dev_dependencies and not is_before_npm_7 else omit
                if is_pruning:
                    return ["npm", "prune", dev, "--ignore-scripts"]
                return ["npm", "ci", dev] if self._lock_file_name else ["npm", "install", dev, "--no-package-lock"]
            case "pnpm":
                prune_options = ["--ignore-scripts", "--config.modules-cache-max-age=0"] if is_pruning else []
                lock = "--frozen-lockfile" if self._lock_file_name else "--no-frozen-lockfile"
                prod = f"--prod={str(not with_dev_dependencies).lower()}"
                return ["pnpm", "install", lock, prod, f"--store-dir={cache / 'pnpm'}", *prune_options]
            case "bun":
                lock = "--frozen-lockfile" if self._lock_file_name else "--no-save"
                return ["bun", "install", lock, *([] if with_dev_dependencies else ["--production"])]
        if self.manager.is_modern_yarn:
            return ["yarn", "install", "--immutable" if self._lock_file_name else "--no-immutable"]
        prune_options = ["--ignore-scripts", "--prefer-offline"] if is_pruning else []
        lock = "--frozen-lockfile" if self._lock_file_name else "--no-lockfile"
        production = f"--production={str(not with_dev_dependencies).lower()}"
        return ["yarn", "install", lock, production, "--ignore-engines", "--non-interactive", *prune_options]

    def _prune_by_manifest(self, manifests: Mapping[Path, Mapping[str, Any]]) -> None:
        """Prune by reinstalling from manifests without devDependencies, the only way with Yarn 2 to 4 and Bun.

        The manifests stay modified, because Yarn refuses to run an app whose manifest lists missing packages. Scripts
        are removed during the reinstall, because the app is already built.
        """

        def write(*omitted_keys: str) -> None:
            for directory, content in manifests.items():
                manifest = {name: value for name, value in content.items() if name not in omitted_keys}
                (directory / "package.json").write_text(json.dumps(manifest, indent=2) + "\n", encoding="utf-8")

        write("devDependencies", "scripts")
        ctx = self.ctx.with_env(YARN_ENABLE_IMMUTABLE_INSTALLS="false")
        ctx.run([self.manager.name, "install"], _PRUNE_FAILED_MESSAGE, cwd=self.root, silent=True)
        write("devDependencies")

    # Caching

    def _installed_paths(self) -> list[str]:
        paths = [directory / "node_modules" for directory in workspace.directories(self.root)]
        paths += self.root.glob(".yarn/*-state.*")
        return [str(path.relative_to(self.root)) for path in paths if path.exists()]

    def _tar(self, *arguments: str) -> None:
        self.ctx.run(["tar", "-I", "zstd -1 -T0", *arguments], _CACHE_FAILED_MESSAGE, cwd=self.root)

    def _cache_archive(self, *, with_dev_dependencies: bool) -> Path | None:
        """Return the path of the cached `node_modules` archive, or None if this install cannot be cached."""
        if self.ctx.environment.get("NODE_MODULES_CACHE") == "false":
            return None
        if self.manager.is_modern_yarn and (
            not self._lock_file_name or yarn_setting(self.root, "nodeLinker") != "node-modules"
        ):
            return None  # Yarn runs no script without a lock file, and installs quickly without node_modules
        digest = hashlib.sha256(f"{self.node_version} {self.manager} {with_dev_dependencies}".encode())
        settings = {
            name: value for name, value in self.ctx.app_environment.items() if name.startswith(_SETTING_PREFIXES)
        }
        digest.update(json.dumps(settings, sort_keys=True).encode())
        for directory in workspace.directories(self.root):
            for file in sorted(directory.iterdir()):
                if file.is_file() and (file.name in _CACHE_KEY_FILES or file.suffix == ".patch"):
                    content = file.read_bytes()
                    if b'"file:' in content or (directory != self.root and _has_install_script(file.name, content)):
                        return None
                    digest.update(f"{file.relative_to(self.root)} {len(content)} ".encode() + content)
        return self.ctx.cache / "modules" / f"{digest.hexdigest()}.tar.zst"


def _has_install_script(name: str, content: bytes) -> bool:
    return name == "package.json" and any(f'"{script}"'.encode() in content for script in INSTALL_SCRIPTS)
