"""Installs a Node.js app's packages as its lock file says, runs its scripts, and removes what only the build needed.

The build cache keeps `node_modules` as it was installed, for the next build with the same manifests, lock file, Node
and package manager. Called by `packs.nodejs`; standard library, tar, zstd and the app's package manager only.
"""

from __future__ import annotations

import hashlib
import json
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from buildpack.builder import context as contract
from buildpack.builder import output
from buildpack.builder.packs.node import workspace
from buildpack.builder.packs.node.manager import Manager, setting
from buildpack.builder.packs.node.workspace import LOCKS

INSTALL_SCRIPTS = ("preinstall", "install", "postinstall", "prepare")
"""Scripts of an app that its package manager runs when it installs; Yarn 2 and later leaves out the last."""
_INPUTS = {"package.json", ".npmrc", ".yarnrc", ".yarnrc.yml", "pnpm-workspace.yaml", ".pnpmfile.cjs", *LOCKS}
_NOT_PRUNED = "the development dependencies cannot be removed"
_NO_CACHE = "the build cache cannot be used"
_NEXT_CACHE = Path(".next/cache")
_SETTINGS = ("NODE_", "NPM_", "YARN", "PNPM_")


@dataclass(frozen=True)
class Packages:
    """The packages of one app; `root` is the folder with its lock file, `package` what package.json there says."""

    shop: contract.Workshop
    root: Path
    package: Mapping[str, Any]
    manager: Manager
    node_version: str

    @property
    def _lock(self) -> str:
        """The name of the lock file, empty if there is none."""
        names = (name for name, tool in LOCKS.items() if tool == self.manager.name)
        return next((name for name in names if (self.root / name).exists()), "")

    @property
    def are_there(self) -> bool:
        """Return whether there is anything to install; only npm starts an app that it has not installed."""
        kinds = ("dependencies", "optionalDependencies", "workspaces")
        return self.manager.name != "npm" or any(self.package.get(kind) for kind in kinds)

    def run(self, script: str, folder: Path) -> None:
        """Run a script of the package.json in a folder, as the app's developers do."""
        output.step(f"Running the {script} script")
        self.shop.run([self.manager.name, "run", script], f"the {script} script failed", cwd=folder)

    def install(self, *, has_development: bool) -> None:
        """Install what the lock file names, with or without development packages. Raises `BuildRefused`."""
        kept = self._kept(has_development=has_development)
        if kept and kept.is_file():
            output.step("Restoring node_modules from the build cache")
            self._tar("-x", "-f", str(kept))
            scripts = contract.section(self.package, "scripts")
            for name in INSTALL_SCRIPTS[: 3 if self.manager.is_modern_yarn else 4]:
                if name in scripts:
                    self.shop.run(["npm", "run", "--ignore-scripts", name], f"the {name} script failed", cwd=self.root)
            return
        output.step("Installing dependencies")
        tool, lock = self.manager.name, self._lock
        mend = f"; if {lock} does not fit package.json: {tool} install, then commit {lock}" if lock else ""
        command = self._install_command(has_development=has_development)
        self.shop.run(command, "the dependencies cannot be installed", f"{tool}'s output is above{mend}", cwd=self.root)
        if kept and (installed := self._installed()):
            shutil.rmtree(kept.parent, ignore_errors=True)
            kept.parent.mkdir()
            fresh = kept.with_name("new")
            self._tar("-c", "-f", str(fresh), *installed)
            fresh.rename(kept)

    @contextmanager
    def lasting_folders(self) -> Iterator[None]:
        """Give a build what the last one has kept for it: Next.js's cache, and Heroku's `cacheDirectories`."""
        app, cache = self.shop.app, self.shop.cache / "folders"
        asked = self.package.get("cacheDirectories")
        names = [Path(str(name)) for name in asked] if isinstance(asked, list) else []
        inside = [name for name in names if not name.is_absolute() and ".." not in name.parts and name.name]
        wanted = [_NEXT_CACHE, *(name for name in inside if name != Path("node_modules"))]
        if self.shop.environment.get("NODE_MODULES_CACHE") != "false":
            self._copy(wanted, cache, app)
        yield
        shutil.rmtree(cache, ignore_errors=True)
        self._copy(wanted, app, cache)
        shutil.rmtree(app / _NEXT_CACHE, ignore_errors=True)  # it can be larger than the app, which needs none of it

    def _copy(self, names: Sequence[Path], source: Path, target: Path) -> None:
        for name in names:
            if (source / name).is_dir():
                self.shop.copy(source / name, target / name, _NO_CACHE)

    def prune(self) -> None:
        """Remove development packages."""
        manifests = workspace.manifests(self.root)
        if not any(content.get("devDependencies") for content in manifests.values()):
            return
        output.step("Removing development dependencies")
        if self.manager.is_modern_yarn or self.manager.name == "bun":
            self._prune_by_manifest(manifests)
        else:
            command = self._install_command(has_development=False, is_pruning=True)
            self.shop.run(command, _NOT_PRUNED, cwd=self.root, silent=True)

    def _install_command(self, *, has_development: bool, is_pruning: bool = False) -> list[str]:
        cache = self.shop.cache
        match self.manager.name:
            case "npm":
                is_old = int(self.manager.version.split(".")[0]) < 7
                omit = f"--production={str(not has_development).lower()}" if is_old else "--omit=dev"
                dev = "--include=dev" if has_development and not is_old else omit
                if is_pruning:
                    return ["npm", "prune", dev, "--ignore-scripts"]
                return ["npm", "ci", dev] if self._lock else ["npm", "install", dev, "--no-package-lock"]
            case "pnpm":
                pruning = ["--ignore-scripts", "--config.modules-cache-max-age=0"] if is_pruning else []
                lock = "--frozen-lockfile" if self._lock else "--no-frozen-lockfile"
                prod = f"--prod={str(not has_development).lower()}"
                return ["pnpm", "install", lock, prod, f"--store-dir={cache / 'pnpm'}", *pruning]
            case "bun":
                lock = "--frozen-lockfile" if self._lock else "--no-save"
                return ["bun", "install", lock, *([] if has_development else ["--production"])]
        if self.manager.is_modern_yarn:
            return ["yarn", "install", "--immutable" if self._lock else "--no-immutable"]
        pruning = ["--ignore-scripts", "--prefer-offline"] if is_pruning else []
        lock = "--frozen-lockfile" if self._lock else "--no-lockfile"
        production = f"--production={str(not has_development).lower()}"
        return ["yarn", "install", lock, production, "--ignore-engines", "--non-interactive", *pruning]

    def _prune_by_manifest(self, manifests: Mapping[Path, Mapping[str, Any]]) -> None:
        """Install from manifests without development packages: Yarn 2 to 4 and Bun cannot take them away otherwise.

        Yarn starts nothing of an app whose manifest names packages that are not there, so the manifests stay like this.
        Their scripts are away meanwhile, since the app is already built.
        """

        def write(*left_out: str) -> None:
            for folder, content in manifests.items():
                kept = {name: value for name, value in content.items() if name not in left_out}
                (folder / "package.json").write_text(json.dumps(kept, indent=2) + "\n", encoding="utf-8")

        write("devDependencies", "scripts")
        shop = self.shop.adding(YARN_ENABLE_IMMUTABLE_INSTALLS="false")
        shop.run([self.manager.name, "install"], _NOT_PRUNED, cwd=self.root, silent=True)
        write("devDependencies")

    # what the build cache keeps

    def _installed(self) -> list[str]:
        found = [folder / "node_modules" for folder in workspace.folders(self.root)]
        found += self.root.glob(".yarn/*-state.*")
        return [str(path.relative_to(self.root)) for path in found if path.exists()]

    def _tar(self, *arguments: str) -> None:
        self.shop.run(["tar", "-I", "zstd -1 -T0", *arguments], _NO_CACHE, cwd=self.root)

    def _kept(self, *, has_development: bool) -> Path | None:
        """Return where the cache has what would be installed; None if only an installation can tell."""
        if self.shop.environment.get("NODE_MODULES_CACHE") == "false":
            return None
        if self.manager.is_modern_yarn and (not self._lock or setting(self.root, "nodeLinker") != "node-modules"):
            return None  # without a lock file it runs nothing; without node_modules it installs in no time
        digest = hashlib.sha256(f"{self.node_version} {self.manager} {has_development}".encode())
        settings = {name: value for name, value in self.shop.app_environment.items() if name.startswith(_SETTINGS)}
        digest.update(json.dumps(settings, sort_keys=True).encode())
        for folder in workspace.folders(self.root):
            for file in sorted(folder.iterdir()):
                if file.is_file() and (file.name in _INPUTS or file.suffix == ".patch"):
                    content = file.read_bytes()
                    if b'"file:' in content or (folder != self.root and _has_install_script(file.name, content)):
                        return None
                    digest.update(f"{file.relative_to(self.root)} {len(content)} ".encode() + content)
        return self.shop.cache / "modules" / f"{digest.hexdigest()}.tar.zst"


def _has_install_script(name: str, content: bytes) -> bool:
    return name == "package.json" and any(f'"{script}"'.encode() in content for script in INSTALL_SCRIPTS)
