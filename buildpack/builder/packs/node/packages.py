"""Install a Node.js app's dependencies from its lock file, and run its scripts."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context, output
from buildpack.builder.errors import BuildRemedy
from buildpack.builder.inputs import InstallInputs, existing_paths, strings_in
from buildpack.builder.packs.node import workspace
from buildpack.builder.packs.node.manager import PackageManager
from buildpack.builder.packs.node.workspace import MANAGER_BY_LOCK_FILE

INSTALL_SCRIPTS = ("preinstall", "install", "postinstall", "prepare")
"""Lifecycle scripts that run during an install. Yarn 2 and later does not run `prepare`."""
_INPUT_FILES = {
    "package.json",
    ".npmrc",
    ".yarnrc",
    ".yarnrc.yml",
    "pnpm-workspace.yaml",
    ".pnpmfile.cjs",
    ".pnpmfile.mjs",
    ".yarn",
    ".yarnclean",
    ".pnp.cjs",
    ".pnp.loader.mjs",
    "bunfig.toml",
    *MANAGER_BY_LOCK_FILE,
}
_CACHE_FAILED_MESSAGE = "Failed to access the build cache"
_OUTDATED_LOCK_PATTERN = (
    "are in sync|from lock file|lock file's|lockfile needs to be updated|YN0028|OUTDATED_LOCKFILE|lockfile had changes"
    "|LOCKFILE_CONFIG_MISMATCH"
)
_NEXT_CACHE = Path(".next/cache")
_INPUT_PATTERN = re.compile(r"\.(patch|prisma)$|^(\.puppeteerrc|puppeteer\.config|prisma\.config)\b")
"""Patches, and the files that the install scripts of Prisma and Puppeteer read."""
_EARLY_SCRIPTS = (
    "heroku-prebuild",
    "preinstall",
    "install",
    "pnpm:devPreinstall",
    "prepublish",
    "preprepare",
    "postprepare",
)
"""Scripts that cannot be postponed until after the install."""
_DEPENDENCY_SETTINGS = ("dependencies", "devDependencies", "optionalDependencies", "overrides", "resolutions", "pnpm")
_LOCAL_REFERENCE = re.compile(r"""(?:\bfile:|\bportal:|yarnPath: *["']?|yarn-offline-mirror +"?)([^\s"'#:,(){}]+)""")
_LEGACY_OPENSSL_OPTION = "--openssl-legacy-provider"
_POSTPONED_SCRIPTS_FILE = Path(".hostd/node/postponed-scripts")
"""Exists only if `install_early` has installed the dependencies."""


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
        is_other_member = directory not in (self.ctx.app, self.root)
        output.step(f"Running {script}" + (f" in {directory.relative_to(self.root)}" if is_other_member else ""))
        # With CI=true, Create React App fails on lint warnings.
        default_ci = str("react-scripts" not in context.section(self.package, "dependencies")).lower()
        ctx = self.ctx.with_env(CI=self.ctx.app_environment.get("CI", default_ci))
        if self._needs_legacy_openssl():
            output.detail(f"Using {_LEGACY_OPENSSL_OPTION} for this script, because webpack 4 hashes with MD4")
            ctx = ctx.with_env(NODE_OPTIONS=f"{_LEGACY_OPENSSL_OPTION} {ctx.environment.get('NODE_OPTIONS', '')}")
        ctx.run([self.manager.name, "run", script], f"The {script} script failed", cwd=directory)

    def _needs_legacy_openssl(self) -> bool:
        """Return whether the app has webpack 4 and a Node.js with OpenSSL 3. An older one refuses the option."""
        manifest = context.read_optional(self.root / "node_modules/webpack/package.json")
        if not re.search(r'"version":\s*"4\.', manifest):
            return False
        return self.ctx.with_env(NODE_OPTIONS=_LEGACY_OPENSSL_OPTION).capture("node", "-e", "0").returncode == 0

    def install_early(self, *, with_dev_dependencies: bool) -> None:
        """Install the dependencies without running the app's own scripts, if possible. Raises `BuildError`."""
        if reason := _reuse_obstacle(self.ctx, self.root):
            output.detail(f"Every build installs node_modules, because {reason}")
            return
        manifest, scripts = self.root / "package.json", context.section(self.package, "scripts")
        original = manifest.read_bytes()
        record = self.ctx.app / _POSTPONED_SCRIPTS_FILE
        context.write(record, "")
        # No package manager has an option that skips only these scripts, and runs those of the dependencies.
        # Their replacements record which of them are due, which depends on settings such as `ignore-scripts`.
        recorders = {name: f"echo {name} >>{shlex.quote(str(record))}" for name in INSTALL_SCRIPTS if name in scripts}
        if recorders:
            manifest.write_text(json.dumps({**self.package, "scripts": scripts | recorders}, indent=2) + "\n")
        self.install(with_dev_dependencies=with_dev_dependencies)
        manifest.write_bytes(original)

    def finish_install(self, *, with_dev_dependencies: bool) -> None:
        """Do what `install_early` has left: run the app's install scripts, or else the whole install."""
        record = self.ctx.app / _POSTPONED_SCRIPTS_FILE
        if not record.exists():
            self.install(with_dev_dependencies=with_dev_dependencies)
            return
        # As during an install, a nested `npm install` inherits this option.
        is_inherited = with_dev_dependencies and self.manager.name == "npm"
        ctx = self.ctx.with_env(npm_config_include="dev") if is_inherited else self.ctx
        for name in ("postinstall", "prepare"):
            if name in record.read_text().split():
                replace(self, ctx=ctx).run(name, self.root)

    def install(self, *, with_dev_dependencies: bool) -> None:
        """Install the locked dependencies, with or without devDependencies. Raises `BuildError`."""
        output.step("Installing dependencies")
        manager_name, lock = self.manager.name, self._lock_file_name
        hint = f"{lock} is out of date. Run `{manager_name} install` and commit {lock}."
        command = context.ignore_command(self.ctx.app_environment, lock)
        self.ctx.run(
            self._install_command(with_dev_dependencies=with_dev_dependencies),
            "Failed to install dependencies",
            hint,
            cwd=self.root,
            hint_if=_OUTDATED_LOCK_PATTERN,
            remedy=BuildRemedy("To install unlocked versions instead", command) if self.root == self.ctx.app else None,
        )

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

    def required_node_ranges(self) -> dict[str, str]:
        """Return `engines.node` of each installed package that the app depends on directly, by its name."""
        ranges = {}
        declared = workspace.read_manifest(self.ctx.app)
        for name in [*context.section(declared, "dependencies"), *context.section(declared, "devDependencies")]:
            manifests = (workspace.read_manifest(root / "node_modules" / name) for root in (self.ctx.app, self.root))
            engine = context.section(next(filter(None, manifests), {}), "engines").get("node")
            if isinstance(engine, str):
                ranges[name] = engine
        return ranges

    def _install_command(self, *, with_dev_dependencies: bool) -> list[str]:
        match self.manager.name:
            case "npm":
                is_before_npm_7 = int(self.manager.version.split(".")[0]) < 7
                omit = f"--production={str(not with_dev_dependencies).lower()}" if is_before_npm_7 else "--omit=dev"
                dev = "--include=dev" if with_dev_dependencies and not is_before_npm_7 else omit
                return ["npm", "ci", dev] if self._lock_file_name else ["npm", "install", dev, "--no-package-lock"]
            case "pnpm":
                lock = "--frozen-lockfile" if self._lock_file_name else "--no-frozen-lockfile"
                prod = f"--prod={str(not with_dev_dependencies).lower()}"
                return ["pnpm", "install", lock, prod, f"--store-dir={self.ctx.cache / 'pnpm'}"]
            case "bun":
                lock = "--frozen-lockfile" if self._lock_file_name else "--no-save"
                return ["bun", "install", lock, *([] if with_dev_dependencies else ["--production"])]
        if self.manager.is_modern_yarn:
            return ["yarn", "install", "--immutable" if self._lock_file_name else "--no-immutable"]
        lock = "--frozen-lockfile" if self._lock_file_name else "--no-lockfile"
        return ["yarn", "install", lock, f"--production={str(not with_dev_dependencies).lower()}", "--non-interactive"]


def runs_dev_dependency(commands: Sequence[str], package: Mapping[str, Any]) -> bool:
    """Return whether one of the commands names a devDependency, directly or through scripts."""
    scripts = context.section(package, "scripts").copy()
    words, pending = set[str](), list(commands)
    while pending:
        command = pending.pop().replace("node_modules/.bin/", " ")
        words.update(word.partition("/")[0] for word in re.split(r"[\s;&|=\"']+", command))
        for name in re.findall(r"\b(?:npm|yarn|pnpm|bun)(?: run)? ([\w:-]+)", command):
            pending += [str(scripts.pop(key)) for key in (f"pre{name}", name, f"post{name}") if key in scripts]
    names = context.section(package, "devDependencies").keys() - context.section(package, "dependencies").keys()
    return any(words & {name, name.removesuffix("-cli")} for name in names)


def module_inputs(ctx: context.BuildContext, root: Path) -> InstallInputs:
    """Return what `NodeDependencies.install_early` reads. `root` is the directory with the lock file."""
    paths = [
        path
        for directory in workspace.directories(root)
        for path in directory.iterdir()
        if path.name in _INPUT_FILES or _INPUT_PATTERN.search(path.name)
    ]
    for name in (*MANAGER_BY_LOCK_FILE, "pnpm-workspace.yaml", ".yarnrc", ".yarnrc.yml"):
        paths += existing_paths(root, _LOCAL_REFERENCE.findall(context.read_optional(root / name)))
    for directory, manifest in workspace.manifests(root).items():
        specifiers = strings_in([manifest.get(name) for name in _DEPENDENCY_SETTINGS])
        paths += existing_paths(directory, (text for text in specifiers if re.search(r"^file:|/|\.tgz$", text)))
    return InstallInputs(paths, [_reuse_obstacle(ctx, root)])


def _reuse_obstacle(ctx: context.BuildContext, root: Path) -> str:
    """Return why the install may depend on any file of the app, or an empty string if it does not."""
    if ctx.app_environment.get("NODE_MODULES_CACHE") == "false":
        return "NODE_MODULES_CACHE is false"
    manifests = workspace.manifests(root)
    has_members = "workspaces" in manifests.get(root, {}) or (root / "pnpm-workspace.yaml").exists()
    for directory in manifests if has_members else manifests.keys() & {root}:
        for path in (directory / "node_modules", directory / "binding.gyp"):
            if path.exists():
                return f"the repository contains {path.relative_to(root)}"
        for name, command in context.section(manifests[directory], "scripts").items():
            is_early = name in _EARLY_SCRIPTS or (directory != root and name in INSTALL_SCRIPTS)
            if is_early and not re.fullmatch(r"npx (-y )?only-allow \w+", str(command)):
                return f"{directory.relative_to(root) / 'package.json'} has a {name} script"
    return ""
