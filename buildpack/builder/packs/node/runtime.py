"""Select the app's Node.js version, and link the app to the shared runtime with that version.

The allowed versions come from `engines.node`, `devEngines.runtime`, `volta.node` or a version file. The app gets the
newest patch release of one major version. A pull job downloads it from the npm registry, once for all apps.
"""

from __future__ import annotations

import json
import os
import platform
import re
import shutil
import subprocess
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from buildpack.builder import context, output, version_files
from buildpack.builder.errors import BuildError, BuildRemedy
from buildpack.builder.memory import BuildMemory
from buildpack.builder.shared import MountedRuntime, RuntimeSpec

NODE_DIR = Path(".hostd/node")
"""The directory for the app's Node and package manager. Its `bin` is on the app's `PATH`."""
_RUNTIME_LINK = NODE_DIR / "runtime"
_NPM_NODE_MAJOR_MIN = 18
_LTS_MAJORS = {"erbium": 12, "fermium": 14, "gallium": 16, "hydrogen": 18, "iron": 20, "jod": 22, "krypton": 24}
_RELEASE = re.compile(r"\d+\.\d+\.\d+")
_LATE_MINOR_VERSION = "999.0"
"""After a major version, this stands for its future releases. A range that accepts it follows that major version."""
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
    if version_range := dev_engines(package, "runtime").get("node"):
        return version_range
    if isinstance(volta_version := context.section(package, "volta").get("node"), str):
        return volta_version
    pin = version_files.read_pins(app).get("node")
    if pin is None:
        return ""
    if (codename := pin.text.lower().removeprefix("lts/").removeprefix("lts-")) in _LTS_MAJORS:
        return str(_LTS_MAJORS[codename])
    return "" if pin.is_alias else pin.number or pin.text  # Some managers accept a range, such as `>=20`.


def dev_engines(package: Mapping[str, Any], kind: str) -> dict[str, str]:
    """Return the version range of each tool in a field of `devEngines`, by name. Source: npm's package-json(5)."""
    field = context.section(package, "devEngines").get(kind)
    entries = [entry for entry in (field if isinstance(field, list) else [field]) if isinstance(entry, dict)]
    return {str(entry.get("name")): str(entry.get("version", "")).strip() for entry in entries}


def major_of(version: str) -> int:
    """Return the first number of an exact version."""
    return int(version.partition(".")[0])


def ensure_node_runtime(ctx: context.BuildContext, version_range: str, declared_range: str) -> NodeRuntime:
    """Choose a Node in `version_range`, and link the app to it unless it is the stack's. Raises `BuildError`.

    `declared_range` is the app's own, which may be wider. It limits the later updates of the runtime.
    """
    # An earlier run of this build may have chosen already. But the caller narrows the range when the dependencies need
    # another major version than that choice.
    request = ctx.shared.last_requested("node")
    if request is None or version_range != declared_range:
        request = _choose(ctx, version_range)
    if request is None:
        node = NodeRuntime(_stack_version(ctx), _stack_program(ctx, "node").parent.parent)
    else:
        node = _link(ctx, ctx.shared.add_to_app(request, ctx.app, _RUNTIME_LINK, declared_range))
    output.step(f"Using Node.js {node.version}" + (f", for {version_range}" if version_range else ""))
    version_files.warn_if_overridden(ctx.app, "node", node.version)
    return node


def _choose(ctx: context.BuildContext, version_range: str) -> RuntimeSpec | None:
    """Return the request for a Node in the range, or None for the stack's. Raises `BuildError`."""
    # Most ranges allow the newest release of the preferred major version. The registry then need not list all others.
    available = _newest_versions(ctx)
    allowed = _allowed_versions(ctx, available, version_range) if available else []
    is_offline = False
    if not allowed or _preferred_major(ctx, available) not in newest_by_major(allowed):
        published = published_versions(ctx)
        is_offline = not published
        available = published or _offline_versions(ctx, version_range)
        allowed = _allowed_versions(ctx, available, version_range)
    if not allowed and is_offline:
        message = f"Cannot find a Node.js for {version_range!r}, because the npm registry did not answer"
        raise BuildError(message, "Check that the nodes can reach that registry, and deploy again.")
    if not allowed:
        raise _version_not_found_error(version_range, available)
    kept_major = ctx.previous.node_major
    if ctx.previous.builder and kept_major is None:  # Version 1.0.0 recorded none, and chose by this rule.
        kept_major = major_of(_stack_version(ctx) if _stack_version(ctx) in allowed else allowed[-1])
    default_major = _default_major(available)
    candidates = newest_by_major(allowed)
    # Prefer the app's current major version, then an LTS (even) one, then the nearest to the default, then the newer.
    major = min(candidates, key=lambda major: (major != kept_major, major % 2, abs(major - default_major), -major))
    version = candidates[major]
    if is_offline and version == _stack_version(ctx):
        return None
    # Apps that follow a major version all make the same request, and so share the daily check for a newer release.
    follows_major = _allowed_versions(ctx, [f"{major}.{_LATE_MINOR_VERSION}"], version_range)
    return RuntimeSpec("node", (str(major) if follows_major else version,))


def _preferred_major(ctx: context.BuildContext, available: Sequence[str]) -> int | None:
    return ctx.previous.node_major if ctx.previous.builder else _default_major(available)


def _allowed_versions(ctx: context.BuildContext, versions: Sequence[str], version_range: str) -> list[str]:
    if not version_range:
        return sorted(versions, key=version_numbers)
    (allowed,) = matching_versions(versions, [version_range], ctx)
    if allowed is None:
        raise BuildError(f"{version_range!r} is not a version range", "Examples: 22.x, >=20")
    return allowed


def major_for_dependencies(
    ctx: context.BuildContext, version: str, ranges: Mapping[str, str]
) -> tuple[int, str] | None:
    """Return a major version that more packages accept than `version`, and one package that needs it.

    `ranges` are by package name. Only recent LTS releases qualify, because many ranges were just never updated.
    """
    if [] not in matching_versions([version], list(ranges.values()), ctx):
        return None
    available = _newest_versions(ctx) or published_versions(ctx) or [version]
    default_major = _default_major(available)
    (stable,) = matching_versions(available, [f">={default_major - 2}"], ctx)
    candidates = [version, *(newest for major, newest in newest_by_major(stable or []).items() if major % 2 == 0)]
    accepted = dict(zip(ranges, matching_versions(candidates, list(ranges.values()), ctx), strict=True))

    def supporters(candidate: str) -> set[str]:
        return {name for name, versions in accepted.items() if candidate in (versions or ())}

    best = max(
        candidates, key=lambda other: (len(supporters(other)), other == version, -abs(major_of(other) - default_major))
    )
    return None if best == version else (major_of(best), min(supporters(best) - supporters(version)))


def newest_by_major(ascending_versions: Sequence[str]) -> dict[int, str]:
    """Return the last of the versions for each major version."""
    return {major_of(version): version for version in ascending_versions}


def _default_major(versions: Sequence[str]) -> int:
    """Return the newest even major version that has a successor. It is an LTS release, and needs no table that ages."""
    return (max(map(major_of, versions)) - 1) // 2 * 2


def _stack_version(ctx: context.BuildContext) -> str:
    return subprocess.check_output([_stack_program(ctx, "node"), "--version"], text=True).strip().removeprefix("v")


def _newest_versions(ctx: context.BuildContext) -> Sequence[str]:
    """Return the newest release of each major version, if a mounted runtime came with that list."""
    return next((runtime.newest_versions for runtime in reversed(ctx.shared.runtimes) if runtime.newest_versions), ())


def _offline_versions(ctx: context.BuildContext, version_range: str) -> list[str]:
    """Return the versions that may be available without the registry."""
    output.warn("The npm registry did not list the Node.js versions, so this build may not use the newest one.")
    stack_version = _stack_version(ctx)
    kept_major = ctx.previous.node_major
    # The cluster has a runtime for the major version that the app runs on. Any of its releases stands for that here.
    has_runtime = kept_major and kept_major != major_of(stack_version)
    kept_versions = [f"{kept_major}.{_LATE_MINOR_VERSION}"] if has_runtime else []
    # If the cluster has not stored a pinned version, its download fails with a message of its own.
    pinned_versions = [version_range] if _RELEASE.fullmatch(version_range) else []
    mounted_versions = [runtime.version for runtime in ctx.shared.runtimes if runtime.request.name == "node"]
    return [*kept_versions, *pinned_versions, *mounted_versions, *_newest_versions(ctx), stack_version]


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


def npm_version(prefix: Path) -> str:
    """Return the version of the npm below a directory such as /usr/local, or an empty string if there is none."""
    manifest = context.read_optional(prefix / "lib/node_modules/npm/package.json")
    return str(json.loads(manifest)["version"]) if manifest else ""


def stack_npm_version(ctx: context.BuildContext) -> str:
    """Return the version of the stack's npm."""
    return str(json.loads((_npm_script(ctx).parent.parent / "package.json").read_text("utf-8"))["version"])


def matching_versions(
    versions: Sequence[str], ranges: Sequence[str], ctx: context.BuildContext
) -> list[list[str] | None]:
    """Return the versions in each range in ascending order, or None for an invalid range. Raises `BuildError`."""
    semver = _npm_script(ctx).parent.parent / "node_modules" / "semver"
    script = (
        "const s=require(process.argv[1]),i=JSON.parse(require('fs').readFileSync(0,'utf8'));"
        "const matches=r=>s.validRange(r)===null?null:s.sort(i.versions.filter(v=>s.satisfies(v,r)));"
        "console.log(JSON.stringify(i.ranges.map(matches)))"
    )
    query = json.dumps({"ranges": list(ranges), "versions": list(versions)})
    result = ctx.capture(str(_stack_program(ctx, "node")), "-e", script, str(semver), input=query)
    if result.returncode != 0:
        raise BuildError(f"Failed to compare versions: {result.stderr.strip()[-300:]}")
    return list(json.loads(result.stdout))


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


def package_name() -> str:
    """Return the npm package that has Node.js for this machine."""
    names = {"x86_64": "x64", "aarch64": "arm64", "armv7l": "armv7l", "ppc64le": "ppc64le", "s390x": "s390x"}
    return f"node-linux-{names.get(platform.machine(), platform.machine())}"


def published_versions(ctx: context.BuildContext) -> list[str]:
    """Return the Node versions in the npm registry in ascending order, or none if it is unreachable."""
    result = with_registry_settings(ctx).capture(
        *stack_npm(ctx), "view", package_name(), "versions", "--json", timeout=120
    )
    try:
        versions = json.loads(result.stdout) if result.returncode == 0 else []
    except ValueError:
        versions = []
    releases = filter(_RELEASE.fullmatch, map(str, versions)) if isinstance(versions, list) else ()
    return sorted(releases, key=version_numbers)


def version_numbers(version: str) -> list[int]:
    """Return the numbers of an exact version, which sort in the order of the releases."""
    return [int(part) for part in version.split(".")]


def _version_not_found_error(version_range: str, available: Sequence[str]) -> BuildError:
    newest = max(available, key=version_numbers)
    major = min(set(map(major_of, available)), key=lambda major: abs(major - _default_major(available)))
    remedy = BuildRemedy("To use the default", f"flynn env set BUILD_NODE_VERSION={major}")
    return BuildError(
        f"No Node.js version satisfies {version_range!r}", f"The newest available one is {newest}.", remedy
    )


def _link(ctx: context.BuildContext, node: MountedRuntime) -> NodeRuntime:
    """Put a shared Node on the app's `PATH`."""
    directory = ctx.app / NODE_DIR / "bin"
    directory.mkdir(exist_ok=True)
    (directory / "node").symlink_to(node.prefix / "bin/node")
    if major_of(node.version) < _NPM_NODE_MAJOR_MIN:
        _write_npm(ctx, directory)
    return NodeRuntime(node.version, node.prefix)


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
        # The default for `npm install --global` is the directory of Node.js, which is shared and read-only.
        **({} if "NPM_CONFIG_PREFIX" in ctx.app_environment else {"npm_config_prefix": str(ctx.app / NODE_DIR)}),
        **ctx.app_environment,
        **ctx.environment,
        **npm_settings(ctx),
        "PATH": os.pathsep.join([*dict.fromkeys(map(str, bins)), inherited_path]),
        "CI": "true",
        "NODE_OPTIONS": f"{heap_option} {ctx.app_environment.get('NODE_OPTIONS', '')}".strip(),  # the last one wins
        **({"npm_config_nodedir": str(node.prefix)} if has_headers else {}),  # stops node-gyp from downloading headers
    }
