"""Select the app's Node.js version, and install it in the app if the stack's version does not match.

The version comes from `engines.node`, `.nvmrc` or `.node-version`. Binaries are downloaded from the npm registry.
"""

from __future__ import annotations

import json
import os
import platform
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context, debian, output
from buildpack.builder.errors import BuildError
from buildpack.builder.memory import BuildMemory

NODE_DIR = Path(".hostd/node")
"""The directory for the app's Node and package manager. Its `bin` is on the app's `PATH`."""
_NPM_NODE_MAJOR_MIN = 18
_LTS_MAJORS = {"erbium": 12, "fermium": 14, "gallium": 16, "hydrogen": 18, "iron": 20, "jod": 22, "krypton": 24}
_SETTING_PREFIXES = ("NODE_OPTIONS", "NPM_CONFIG_", "npm_config_", "YARN_")


@dataclass(frozen=True)
class NodeRuntime:
    """A Node.js installation. Its headers are in `prefix/include`."""

    version: str
    prefix: Path


def requested_range(app: Path, package: Mapping[str, Any]) -> str:
    """Return the Node version range that the app requests, or an empty string for any version."""
    engine = context.section(package, "engines").get("node")
    if isinstance(engine, str) and engine.strip():
        return engine.strip()
    for name in (".nvmrc", ".node-version"):
        file = app / name
        if file.is_file():
            version_range = context.first_line(file)
            if (codename := version_range.lower().removeprefix("lts/")) in _LTS_MAJORS:
                return str(_LTS_MAJORS[codename])
            return "" if version_range in ("node", "stable", "lts/*", "*") else version_range.removeprefix("v")
    return ""


def ensure_node_runtime(ctx: context.BuildContext, version_range: str) -> NodeRuntime:
    """Return the stack's Node if it is in the range, or else install one in the app. Raises `BuildError`."""
    program = _stack_program(ctx, "node")
    stack_version = subprocess.check_output([program, "--version"], text=True).strip().removeprefix("v")
    output.step(
        f"Requested node range: {version_range}" if version_range else "No node version specified, using the default"
    )
    if not version_range or pick_version([stack_version], version_range, ctx):
        output.step(f"Resolved node version: {stack_version}")
        return NodeRuntime(stack_version, program.parent.parent)
    version = pick_version(
        [
            cache_entry.name
            for cache_entry in (ctx.cache / "node").glob("*")
            if debian.is_cache_entry_fresh(cache_entry)
        ],
        version_range,
        ctx,
    )
    if not version:
        published_versions = _published_versions(ctx)
        version = pick_version(published_versions, version_range, ctx)
        if not version:
            raise _version_not_found_error(version_range, stack_version, published_versions)
    output.step(f"Resolved node version: {version}")
    return NodeRuntime(version, _install_node(ctx, version))


def _stack_program(ctx: context.BuildContext, name: str) -> Path:
    path = shutil.which(name, path=ctx.environment.get("PATH"))
    if path is None:
        raise BuildError(f"The build image is broken: {name} is missing")
    return Path(path)


def _npm_script(ctx: context.BuildContext) -> Path:
    return _stack_program(ctx, "npm").resolve()


def stack_npm(ctx: context.BuildContext) -> list[str]:
    """Return the command that runs the stack's npm with the stack's Node."""
    return [str(_stack_program(ctx, "node")), str(_npm_script(ctx))]


def npm_version(ctx: context.BuildContext) -> str:
    """Return the version of the stack's npm."""
    return str(json.loads((_npm_script(ctx).parent.parent / "package.json").read_text("utf-8"))["version"])


def pick_version(versions: Sequence[str], version_range: str, ctx: context.BuildContext) -> str:
    """Return the highest version in the range according to npm's semver, or an empty string. Raises `BuildError`."""
    semver = _npm_script(ctx).parent.parent / "node_modules" / "semver"
    script = (
        "const s=require(process.argv[1]);const i=JSON.parse(require('fs').readFileSync(0,'utf8'));"
        "if(s.validRange(i.range)===null){process.exit(3)}"
        "console.log(s.maxSatisfying(i.versions,i.range)||'')"
    )
    query = json.dumps({"range": version_range, "versions": list(versions)})
    result = ctx.capture(str(_stack_program(ctx, "node")), "-e", script, str(semver), input=query)
    if result.returncode == 3:
        raise BuildError(f"{version_range!r} is not a version range", "Examples: 22.x, >=20")
    if result.returncode != 0:
        raise BuildError(f"Failed to compare versions: {result.stderr.strip()[-300:]}")
    return result.stdout.strip()


def with_registry_settings(ctx: context.BuildContext) -> context.BuildContext:
    """Return a context in which npm can download build tools with the app's registry settings."""
    settings = {name: value for name, value in ctx.app_environment.items() if name.startswith(_SETTING_PREFIXES)}
    return replace(ctx, environment={**settings, **ctx.environment, **npm_settings(ctx)})


def npm_settings(ctx: context.BuildContext) -> dict[str, str]:
    """Return npm's configuration for a build, as environment variables."""
    return {
        "npm_config_cache": str(ctx.cache / "npm"),
        "npm_config_fund": "false",
        "npm_config_audit": "false",
        "npm_config_update_notifier": "false",
        "npm_config_progress": "false",
    }


def _node_package() -> str:
    names = {"x86_64": "x64", "aarch64": "arm64", "armv7l": "armv7l", "ppc64le": "ppc64le", "s390x": "s390x"}
    return f"node-linux-{names.get(platform.machine(), platform.machine())}"


def _published_versions(ctx: context.BuildContext) -> list[str]:
    """Return the Node versions in the npm registry, or none if it is unreachable."""
    result = with_registry_settings(ctx).capture(
        *stack_npm(ctx), "view", _node_package(), "versions", "--json", timeout=120
    )
    try:
        versions = json.loads(result.stdout) if result.returncode == 0 else []
    except ValueError:
        versions = []
    return [version for version in versions if isinstance(version, str)] if isinstance(versions, list) else []


def _version_not_found_error(version_range: str, stack_version: str, published_versions: Sequence[str]) -> BuildError:
    newest_by_major = {version.split(".")[0]: version for version in published_versions if "-" not in version}
    if newest_by_major:
        alternatives = f"The npm registry has versions up to {', '.join(newest_by_major.values())}."
    else:
        alternatives = "Other versions come from the npm registry, which is unreachable."
    alternatives += f"\nTo use the default: flynn env set BUILD_NODE_VERSION={stack_version.partition('.')[0]}"
    return BuildError(
        f"No Node.js version satisfies {version_range!r}", f"The default version is {stack_version}. {alternatives}"
    )


def _install_node(ctx: context.BuildContext, version: str) -> Path:
    """Install a Node version in the app. Return its cache directory, which also contains the headers."""
    cache_entry = ctx.cache / "node" / version
    if not (cache_entry / "bin" / "node").is_file():
        output.step("Downloading and installing node")
        shutil.rmtree(ctx.cache / "node", ignore_errors=True)
        staging_dir = ctx.cache / "node-new"
        shutil.rmtree(staging_dir, ignore_errors=True)
        staging_dir.mkdir(parents=True)
        command = [
            *stack_npm(ctx),
            "install",
            "--no-save",
            "--prefix",
            str(staging_dir),
            f"{_node_package()}@{version}",
        ]
        with_registry_settings(ctx).run(command, f"Failed to install node {version}", cwd=staging_dir, silent=True)
        package = staging_dir / "node_modules" / _node_package()
        (cache_entry / "bin").mkdir(parents=True)
        if (package / "include").is_dir():
            shutil.copytree(package / "include", cache_entry / "include")
        shutil.copy2(package / "bin" / "node", cache_entry / "bin" / "node.new")
        (cache_entry / "bin" / "node.new").rename(cache_entry / "bin" / "node")
        shutil.rmtree(staging_dir)
    else:
        output.step(f"Using node {version} from the build cache")
    target = ctx.app / NODE_DIR / "bin"
    target.mkdir(parents=True, exist_ok=True)
    shutil.copy2(cache_entry / "bin" / "node", target / "node")
    if int(version.split(".")[0]) < _NPM_NODE_MAJOR_MIN:
        _write_npm(ctx, target)
    return cache_entry


def _write_npm(ctx: context.BuildContext, directory: Path) -> None:
    """Write wrappers that run the stack's npm with the stack's Node. The app's scripts still use its older Node."""
    stack_node = _stack_program(ctx, "node")
    for name in ("npm", "npx"):
        script = _npm_script(ctx).with_name(f"{name}-cli.js")
        context.write(directory / name, f'#!/bin/sh\nexec "{stack_node}" "{script}" "$@"\n')


def environment(ctx: context.BuildContext, node: NodeRuntime, root: Path) -> dict[str, str]:
    """Return the environment for the app's tools and scripts. `root` is the directory with the lock file."""
    bins = [ctx.app / NODE_DIR / "bin", ctx.app / "node_modules" / ".bin", root / "node_modules" / ".bin"]
    inherited_path = ctx.environment.get("PATH", "/usr/local/bin:/usr/bin:/bin")
    heap_mib = BuildMemory.read(ctx.environment).heap_bytes // 1024**2
    heap_option = f"--max-old-space-size={heap_mib}" if heap_mib else ""
    has_headers = (node.prefix / "include" / "node").is_dir()
    return {
        "NODE_ENV": "production",
        **ctx.app_environment,
        **ctx.environment,
        **npm_settings(ctx),
        "PATH": os.pathsep.join([*dict.fromkeys(map(str, bins)), inherited_path]),
        "CI": "true",
        "NODE_OPTIONS": f"{heap_option} {ctx.app_environment.get('NODE_OPTIONS', '')}".strip(),  # the last one wins
        **({"npm_config_nodedir": str(node.prefix)} if has_headers else {}),  # stops node-gyp from downloading headers
    }
