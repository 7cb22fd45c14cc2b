"""The Node.js buildpack and front-end assets, with stand-ins for Node and the package managers."""

from __future__ import annotations

import hashlib
import json
import os
import sys
from dataclasses import replace
from typing import Any

import pytest

from buildpack.builder import context
from buildpack.builder.context import PreviousBuild
from buildpack.builder.errors import BuildError
from buildpack.builder.packs import assets, nodejs
from buildpack.builder.packs.node import manager, runtime
from buildpack.builder.packs.node.manager import MODERN_YARN, PackageManager
from buildpack.builder.packs.node.packages import NodeDependencies
from buildpack.builder.shared import MountedRuntime, RuntimeSpec, SharedLayers, recorded_prefixes
from tests.buildpack.builder.conftest import new_build, runtime_environment
from tests.support.build_tools import FakeBuildTools

SEMVER_SCRIPT = """
import sys
query = eval(input())
def numbers(text):
    return [int(part) for part in text.strip(">=.x").split(".") if part]
def matches(version, wanted):
    return version >= numbers(wanted) if ">" in wanted else version[: len(numbers(wanted))] == numbers(wanted)
versions = sorted(query["versions"], key=numbers)
results = [None if text.isalpha() else [v for v in versions if matches(numbers(v), text)] for text in query["ranges"]]
print(str(results).replace(chr(39), chr(34)).replace("None", "null"))
"""
NODE_SCRIPT = f"""
case $1 in
--version) echo v22.1.0 ;;
-e) exec {sys.executable} -ISc '{SEMVER_SCRIPT}' ;;
*) exec "$@" ;;
esac
"""
MANAGER_SCRIPT = """
case "$1 $2" in
view*) cat "${0%/*}/../versions" ;;
pack*) mkdir -p package/bin; printf %s "$2" >package/bin/yarn.js
    echo '{"version": "4.9.2"}' >package/package.json; tar -czf manager.tgz package ;;
"install --global") home=new/lib/node_modules/$(sed 's/@[^@]*$//' package/bin/yarn.js)
    mkdir -p "$home"; cp package/package.json "$home" ;;
ci*|install*) mkdir -p node_modules/library; [ ! -f library.json ] || cp library.json node_modules/library/package.json
    [ -n "$NPM_CONFIG_IGNORE_SCRIPTS" ] ||
        sed -nE 's/^ *"(postinstall|prepare)": "(echo .*)",?$/\\2/p' package.json | sh ;;
run*) [ ! -f "$2.sh" ] || . "./$2.sh" ;;
esac
"""
PULL_SCRIPT = """
ln -s "${0%/*}/node" "$1/bin/node"
grep -oE '"[0-9.]+"' "${0%/*}/../versions" | tr -d '"' | grep -E "^$3([.]|$)" | tail -n 1
"""
DEPENDENCIES = {"dependencies": {"library": "1"}, "devDependencies": {"tsx": "1"}}
NPM_CI = "npm ci --include=dev"
PUBLISHED = '["16.2.0", "20.1.0", "22.1.0", "22.9.0", "23.0.0", "24.2.0", "24.10.0", "26.1.0", "27.0.0-rc1"]'


@pytest.fixture(autouse=True)
def _node(tools: FakeBuildTools) -> None:
    tools.add("node", NODE_SCRIPT, is_recorded=False)
    tools.add("pull-runtime", PULL_SCRIPT, is_recorded=False)
    for name in ("npm", "yarn", "pnpm", "bun"):
        tools.add(name, MANAGER_SCRIPT)
    (tools.directory / "package.json").write_text('{"version": "10.0.0"}')
    (tools.directory / "versions").write_text('["16.1.0", "16.2.0", "20.1.0", "22.1.0", "23.0.0", "24.0.0-rc1"]')


def project(scripts: str = "", start: str = "node server.js", **fields: Any) -> dict[str, str]:
    package = {"scripts": {"start": start, **dict.fromkeys(scripts.split(), "x")}, **DEPENDENCIES, **fields}
    return {"package.json": json.dumps(package), "package-lock.json": "{}"}


def build(tools: FakeBuildTools, files: dict[str, str], **variables: str) -> list[str]:
    nodejs.compile(new_build(tools, files, **variables))
    return commands_of(tools)


def commands_of(tools: FakeBuildTools) -> list[str]:
    return [command for command in tools.take_commands() if not command.startswith("npm view")]


@pytest.mark.parametrize(
    ("files", "variables", "commands"),
    [
        (project(), {}, ["npm ci --omit=dev"]),
        (project(dependencies={}), {}, []),
        (project("postinstall"), {}, [NPM_CI, "npm run postinstall"]),
        (project("postinstall prepare"), {"NPM_CONFIG_IGNORE_SCRIPTS": "true"}, [NPM_CI]),
        (project("build"), {"NPM_CONFIG_PRODUCTION": "false"}, [NPM_CI, "npm run build"]),
        (project("build"), {"NPM_CONFIG_PRODUCTION": "true"}, ["npm ci --omit=dev", "npm run build"]),
        (project(), {"NODE_ENV": "development"}, [NPM_CI]),
        (project(start="tsx server.ts"), {}, [NPM_CI]),
        (project() | {"Procfile": "worker: tsx worker.ts"}, {}, [NPM_CI]),
        (project("db:migrate"), {}, [NPM_CI]),
        (
            project("heroku-cleanup build heroku-postbuild heroku-prebuild"),
            {},
            ["npm run heroku-prebuild", NPM_CI, "npm run heroku-postbuild", "npm run heroku-cleanup"],
        ),
    ],
)
def test_scripts_run_in_herokus_order_and_dev_dependencies_are_installed_if_anything_needs_them(
    tools: FakeBuildTools, files: dict[str, str], variables: dict[str, str], commands: list[str]
) -> None:
    assert build(tools, files, **variables) == commands


def test_scripts_and_processes_get_the_apps_tools_and_settings(tools: FakeBuildTools) -> None:
    files = project("build", devDependencies={"@sveltejs/adapter-auto": "1"})
    ctx = new_build(tools, files, TOKEN="secret", NODE_OPTIONS="--trace", HOME="/elsewhere")
    nodejs.compile(ctx.with_env(MEMORY_LIMIT_BYTES=str(2**30)))
    expected = {
        "PATH": "/app/.hostd/node/bin:/app/node_modules/.bin:/tools/bin:/usr/bin:/bin:/usr/sbin",
        "NODE_OPTIONS": "--max-old-space-size=768 --trace",
        "NODE_ENV": "production",
        "npm_config_cache": "/cache/npm",
        "YARN_CACHE_FOLDER": "/cache/yarn",
        "GCP_BUILDPACKS": "true",
        "TOKEN": "secret",
        "HOME": "/home",
        "CI": "true",
    }
    assert tools.environment("npm").items() >= expected.items()
    assert "npm_config_nodedir" not in tools.environment("npm")
    assert runtime_environment(ctx.app)["PATH"].startswith("/app/.hostd/node/bin:/app/node_modules/.bin:")


def test_cache_directories_persist_between_builds(tools: FakeBuildTools) -> None:
    script = "for name in .next/cache kept ../home; do mkdir -p $name; echo run >>$name/runs; done"
    files = project("build", cacheDirectories=["kept", "../home", "node_modules"]) | {"build.sh": script}
    for variables, count in (({}, 1), ({}, 2), ({"NODE_MODULES_CACHE": "false"}, 1)):
        build(tools, files, **variables)
        saved = {str(file.relative_to(tools.root)): file.read_text() for file in tools.root.glob("cache/**/runs")}
        assert saved == {f"cache/directories/{name}/runs": "run\n" * count for name in (".next/cache", "kept")}
    assert not (tools.root / "app/.next/cache").exists()
    assert not (tools.root / "cache/directories/node_modules").exists()


@pytest.mark.parametrize(("procfile", "keeps_node"), [("", False), ("worker: node worker.js", True)])
def test_built_site_is_served_by_nginx(tools: FakeBuildTools, procfile: str, keeps_node: bool) -> None:
    script = "mkdir -p dist/about; touch dist/index.html dist/about/index.html"
    build(tools, project("build", "vite") | {"build.sh": script, "index.html": "", "Procfile": procfile})
    app = tools.root / "app"
    assert nodejs.release(app) == {"web": "exec .hostd/static/serve"}
    config = (app / ".hostd/static/conf/nginx.conf").read_text()
    assert "root @APP@/dist;" in config
    assert "$directory/ @pushstate;" in config
    assert (app / "node_modules").exists() == bool(recorded_prefixes(app)) == keeps_node


@pytest.mark.parametrize(
    ("package", "version", "lock_file", "install"),
    [
        ("npm", "7.0.0", "", "install --include=dev --no-package-lock"),
        ("npm", "6.0.0", "package-lock.json", "ci --production=false"),
        ("pnpm", "9", "pnpm-lock.yaml", "install --frozen-lockfile --prod=false"),
        ("pnpm", "9", "yarn.lock", "install --no-frozen-lockfile --prod=false"),
        ("yarn", "1", "yarn.lock", "install --frozen-lockfile --production=false"),
        ("yarn", "1", "", "install --no-lockfile --production=false"),
        (MODERN_YARN, "4", "yarn.lock", "install --immutable"),
        (MODERN_YARN, "4", "", "install --no-immutable"),
        ("bun", "1", "bun.lock", "install --frozen-lockfile"),
    ],
)
def test_each_manager_installs_from_its_lock_file(
    tools: FakeBuildTools, package: str, version: str, lock_file: str, install: str
) -> None:
    ctx = new_build(tools, {"package.json": "{}", lock_file or "README": ""})
    name = "yarn" if package == MODERN_YARN else package
    NodeDependencies(ctx, ctx.app, {}, PackageManager(name, package, version), "22.1.0").install(
        with_dev_dependencies=True
    )
    (command,) = tools.take_commands()
    assert command.startswith(f"{name} {install}")
    assert "--production" not in command.split()


def test_requested_node_is_linked_into_the_app(tools: FakeBuildTools) -> None:
    def ensure(version_range: str) -> tuple[str, tuple[str, ...], list[str]]:
        ctx = new_build(tools, {}, NPM_CONFIG_REGISTRY="mirror", TOKEN="secret")
        node = runtime.ensure_node_runtime(ctx, version_range, version_range)
        (node.prefix / "include/node").mkdir(parents=True)
        assert runtime.environment(ctx, node, ctx.app)["npm_config_nodedir"] == str(node.prefix)
        assert (ctx.app / ".hostd/node/bin/node").readlink() == node.prefix / "bin/node"
        assert (recorded_prefixes(ctx.app), commands_of(tools)) == ({node.prefix}, [])
        (mounted,) = ctx.shared.runtimes
        return node.version, mounted.request.versions, sorted(os.listdir(ctx.app / ".hostd/node/bin"))

    assert ensure("22.x") == ("22.1.0", ("22",), ["node"])
    assert ensure("16.x") == ("16.2.0", ("16",), ["node", "npm", "npx"])
    assert ensure("20.1.0") == ("20.1.0", ("20.1.0",), ["node"])
    assert tools.environment("npm").keys() & {"NPM_CONFIG_REGISTRY", "TOKEN"} == {"NPM_CONFIG_REGISTRY"}
    with pytest.raises(BuildError, match=r"No Node\.js version satisfies '18\.x'") as caught:
        ensure("18.x")
    assert caught.value.hint.endswith("is 23.0.0.\nTo use the default: flynn env set BUILD_NODE_VERSION=22")
    with pytest.raises(BuildError, match="'newest' is not a version range"):
        ensure("newest")


@pytest.mark.parametrize(
    ("version_range", "previous", "version"),
    [
        ("", PreviousBuild(), "24.10.0"),
        (">=20", PreviousBuild(), "24.10.0"),
        ("22", PreviousBuild(), "22.9.0"),
        ("24.2.0", PreviousBuild(), "24.2.0"),
        (">=25", PreviousBuild(), "26.1.0"),
        (">=20", PreviousBuild("Node.js", node_major=20), "20.1.0"),
        (">=24", PreviousBuild("Node.js", node_major=20), "24.10.0"),
        ("", PreviousBuild("Python", node_major=0), "24.10.0"),
        pytest.param(">=20", PreviousBuild("Node.js"), "22.9.0", id="the stack's, from 1.0.0"),
        pytest.param(">=24", PreviousBuild("Node.js"), "26.1.0", id="the newest, from 1.0.0"),
    ],
)
def test_app_gets_the_newest_patch_of_its_own_or_the_default_major_version(
    tools: FakeBuildTools, version_range: str, previous: PreviousBuild, version: str
) -> None:
    (tools.directory / "versions").write_text(PUBLISHED)
    ctx = replace(new_build(tools, {}), previous=previous)
    assert runtime.ensure_node_runtime(ctx, version_range, version_range).version == version


@pytest.mark.parametrize(
    ("needed", "fields", "previous", "version", "warns"),
    [
        (">=26", {}, PreviousBuild(), "26.1.0", False),
        ("22.x", {}, PreviousBuild(), "22.9.0", False),
        ("16.x", {}, PreviousBuild(), "24.10.0", False),
        (">=22.5", {"engines": {"node": "22.1.0"}}, PreviousBuild(), "22.1.0", True),
        (">=26", {}, PreviousBuild("Node.js", node_major=24), "24.10.0", True),
    ],
)
def test_dependency_changes_the_version_only_of_a_new_app_that_allows_it(
    tools: FakeBuildTools,
    capsys: pytest.CaptureFixture[str],
    needed: str,
    fields: dict[str, Any],
    previous: PreviousBuild,
    version: str,
    warns: bool,
) -> None:
    (tools.directory / "versions").write_text(PUBLISHED)
    ctx = new_build(tools, project(**fields) | {"library.json": json.dumps({"engines": {"node": needed}})})
    nodejs.compile(replace(ctx, previous=previous))
    assert json.loads((ctx.app / context.NODE_TOOLS_FILE).read_bytes())["node"] == version
    assert ("flynn env set BUILD_NODE_VERSION=" in capsys.readouterr().out) == warns


@pytest.mark.parametrize(("version", "download_counts"), [("4.9.2", [1, 0, 0]), ("4.x", [1, 0, 1])])
def test_package_manager_is_cached_and_only_a_range_expires(
    tools: FakeBuildTools, version: str, download_counts: list[int]
) -> None:
    for attempt, count in enumerate(download_counts):
        ctx = new_build(tools, {})
        assert manager.install_tool(ctx, PackageManager("npm", "npm", version)) == "4.9.2"
        assert tools.take_commands().count(f"npm pack npm@{version}") == count
        if attempt == 1:
            os.utime(next((ctx.cache / "managers").iterdir()), (0, 0))


def test_modern_yarn_must_match_its_checksum_and_runs_without_node_modules(tools: FakeBuildTools) -> None:
    def files(digest: str) -> dict[str, str]:
        return project(packageManager=f"yarn@4.9.2+sha256.{digest}") | {"yarn.lock": "", ".pnp.cjs": ""}

    with pytest.raises(BuildError, match="does not match the packageManager checksum"):
        build(tools, files("00"))
    commands = build(tools, files(hashlib.sha256(f"{MODERN_YARN}@4.9.2".encode()).hexdigest()))
    assert commands[2:] == ["yarn install --immutable"]
    assert tools.environment("yarn")["YARN_ENABLE_GLOBAL_CACHE"] == "false"
    assert ".pnp.cjs" in runtime_environment(tools.root / "app")["NODE_OPTIONS"]
    assert nodejs.release(tools.root / "app") == {"web": "yarn start"}


def test_workspace_member_installs_at_the_root_and_builds_after_the_members_that_it_needs(
    tools: FakeBuildTools,
) -> None:
    files = project(workspaces=["*"], engines={"node": "20.x"}) | {"source/built": "", "source/build.sh": "exit 1"}
    for name, dependencies in {"api": "ui source", "ui": "base", "base": "", "source": "", "unrelated": ""}.items():
        manifest = {"name": name, "main": "built", "scripts": {"build": "x"}}
        files[f"{name}/package.json"] = json.dumps(
            manifest | {"dependencies": dict.fromkeys(dependencies.split(), "*")}
        )
        files.setdefault(f"{name}/build.sh", f"echo {name} >>../order; touch built")
    root = new_build(tools, files)
    nodejs.compile(replace(root, app=root.app / "api"))
    assert all((root.app / name).exists() for name in ("node_modules", "api/built", "api/.hostd/node/bin/node"))
    assert (root.app / "order").read_text().split() == ["base", "ui", "api"]
    assert "/app/../node_modules/.bin" in runtime_environment(root.app / "api")["PATH"]


@pytest.mark.parametrize(
    ("scripts", "variables", "needs_modules", "commands"),
    [
        ("", {}, False, ["framework"]),
        ("build", {"DISABLE_ASSET_BUILD": "1"}, True, ["framework"]),
        ("production", {"NPM_CONFIG_PRODUCTION": "false"}, False, [NPM_CI, "npm run production", "framework"]),
        ("heroku-prebuild", {}, True, ["npm run heroku-prebuild", NPM_CI, "framework"]),
    ],
)
def test_assets_are_built_before_the_frameworks_step(
    tools: FakeBuildTools, scripts: str, variables: dict[str, str], needs_modules: bool, commands: list[str]
) -> None:
    tools.add("framework")
    with assets.built(new_build(tools, project(scripts), **variables), needs_modules=needs_modules) as ctx:
        ctx.run(["framework"], "failed")
    assert commands_of(tools) == commands
    assert "NODE_ENV" not in tools.environment("framework")
    assert (ctx.app / ".profile.d/nodejs.sh").exists() == (NPM_CI in commands)


@pytest.mark.parametrize(
    ("extra_files", "is_static"),
    [({}, False), ({"Staticfile": ""}, True), ({"Staticfile": "", "Procfile": "web: node ."}, False)],
)
def test_built_server_is_prepared_unless_nginx_serves_the_app(
    tools: FakeBuildTools, extra_files: dict[str, str], is_static: bool
) -> None:
    build(
        tools,
        project(start="next dev") | {".next/standalone/server.js": "", "public/a": ""} | extra_files,
        NODE_MODULES_CACHE="false",
    )
    app = tools.root / "app"
    assert (app / ".hostd/static").exists() == is_static
    assert (app / ".next/standalone/public/a").exists() != is_static
    assert runtime_environment(app).get("HOSTNAME") == (None if is_static else "0.0.0.0")
    assert (app / "node_modules").exists()


@pytest.mark.parametrize(
    ("files", "reason"),
    [
        (project("preinstall"), "package.json has a preinstall script"),
        (project(workspaces=["a"]) | {"a/package.json": '{"scripts": {"prepare": "x"}}'}, "a/package.json has a"),
        (project() | {"binding.gyp": ""}, "the repository contains binding.gyp"),
    ],
)
def test_install_that_runs_the_apps_code_is_repeated_in_every_build(
    tools: FakeBuildTools, capsys: pytest.CaptureFixture[str], files: dict[str, str], reason: str
) -> None:
    assert build(tools, files)[0].startswith("npm ci")
    assert f"Every build installs node_modules, because {reason}" in capsys.readouterr().out


def test_scripts_run_without_dependencies_and_a_matching_npm_is_not_downloaded(tools: FakeBuildTools) -> None:
    files = project("heroku-cleanup", dependencies={}, engines={"npm": "10.x"}) | {"a/package.json": "{}"}
    assert build(tools, files) == [NPM_CI, "npm run heroku-cleanup"]
    assert tools.environment("npm")["NODE_OPTIONS"] == ""


def test_pinned_node_is_requested_from_the_cluster_if_the_registry_is_unreachable(tools: FakeBuildTools) -> None:
    ctx = new_build(tools, {})
    tools.add("npm", "exit 1")
    assert runtime.ensure_node_runtime(ctx, "24.3.1", "24.3.1").version == "24.3.1"
    with pytest.raises(BuildError, match="registry did not answer"):
        runtime.ensure_node_runtime(new_build(tools, {}), "25", "25")


def test_node_18_needs_no_npm_wrapper_and_an_unreachable_registry_is_reported(
    tools: FakeBuildTools, capsys: pytest.CaptureFixture[str]
) -> None:
    ctx = new_build(tools, {".nvmrc": "18"})
    (tools.directory / "versions").write_text('["18.0.0", "22.1.0", "23.0.0"]')
    version_range = runtime.requested_range(ctx.app, {"engines": {"node": " "}})
    runtime.ensure_node_runtime(ctx, version_range, version_range)
    assert os.listdir(ctx.app / ".hostd/node/bin") == ["node"]
    tools.add("npm", """echo '["20.1.0"]'; exit 1""")
    assert runtime.ensure_node_runtime(new_build(tools, {}), "", "").version == "22.1.0"
    assert "did not list the Node.js versions" in capsys.readouterr().out
    tools.add("node", "exit 1")
    with pytest.raises(BuildError, match="Failed to compare versions"):
        runtime.matching_versions([], ["20"], ctx)


def test_mounted_node_with_its_own_npm_needs_no_request_to_the_registry(tools: FakeBuildTools) -> None:
    prefix = tools.root / "node-24"
    context.write(prefix / "lib/node_modules/npm/package.json", '{"version": "11.1.0"}')
    mounted = MountedRuntime(RuntimeSpec("node", ("24",)), "24.10.0", prefix, ["22.9.0", "24.10.0", "26.1.0"])
    ctx = replace(new_build(tools, project()), shared=SharedLayers([mounted]))
    nodejs.ensure_tools(ctx)
    assert (tools.take_commands(), ctx.shared.used_prefixes) == ([], {prefix})
    assert (ctx.app / ".hostd/node/bin/npm").readlink() == prefix / "bin/npm"
