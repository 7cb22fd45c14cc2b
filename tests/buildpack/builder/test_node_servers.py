"""The default web process for the build output of each Node.js framework."""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

from buildpack.builder import context
from buildpack.builder.packs import nodejs
from buildpack.builder.packs.node import servers
from buildpack.builder.packs.node.packages import runs_dev_dependency

BUN_COMMAND = "bun --max-http-header-size=49152 a.ts"


def _write_app(app: Path, files: str, scripts: dict[str, str]) -> None:
    context.write(app / "package.json", json.dumps({"scripts": scripts}))
    for name in files.split():
        context.write(app / name, "worker: work" if name == "Procfile" else "")


def _prepare(app: Path, server: servers.BuiltServer) -> None:
    servers.prepare(context.BuildContext(app, app, {}, {}), server)


@pytest.mark.parametrize(
    ("files", "scripts", "web"),
    [
        (
            "dist/server/server.js node_modules/@tanstack/react-start/x",
            {},
            "srvx --prod --static ../client dist/server/server.js",
        ),
        ("build/index.js build/handler.js", {}, "node build/index.js"),
        ("build/index.js build/handler.js", {"start": "sh run.sh"}, "npm start"),
        (".output/server/index.mjs", {"start": "nuxt dev"}, "node .output/server/index.mjs"),
        (".output/server/index.mjs", {"prestart": "migrate"}, "npm run prestart && node .output/server/index.mjs"),
        ("dist/server/entry.mjs", {"start": "astro dev"}, "node dist/server/entry.mjs"),
        ("build/server/index.js node_modules/@remix-run/serve/x", {}, "remix-serve build/server/index.js"),
        ("dist/main.js", {"start": "nest start", "start:prod": "node dist/main"}, "npm run start:prod"),
        ("dist/src/main.js node_modules/@nestjs/core/x", {"start:prod": "node dist/main"}, "node dist/src/main.js"),
        (".next/BUILD_ID .next/standalone/server.js", {}, "node .next/standalone/server.js"),
        (".next/BUILD_ID", {"start": "next dev"}, "next start"),
        (".next/BUILD_ID", {"start": "next start -p $PORT"}, "npm start"),
        ("angular.json dist/a/server/server.mjs", {"start": "ng serve"}, "node dist/a/server/server.mjs"),
        ("build/ace.js build/bin/server.js", {"start": "node bin/server.js"}, "node build/bin/server.js"),
    ],
)
def test_built_server_is_started_despite_prerendered_pages(
    tmp_path: Path, files: str, scripts: dict[str, str], web: str
) -> None:
    _write_app(tmp_path, files, scripts)
    assert not nodejs.is_served_by_nginx(tmp_path, scripts, tmp_path / "prerendered")
    assert nodejs.release(tmp_path) == {"web": web}


@pytest.mark.parametrize(
    "files", ["build/index.js", ".next/BUILD_ID out/_next/x", "build/server/index.js", "dist/main.js"]
)
def test_static_output_is_not_taken_for_a_server(tmp_path: Path, files: str) -> None:
    _write_app(tmp_path, files, {})
    assert servers.find(tmp_path) is None


def test_next_standalone_server_gets_its_static_files(tmp_path: Path) -> None:
    _write_app(tmp_path, ".next/standalone/server.js .next/static/a.css public/b.png", {})
    _prepare(tmp_path, servers.BuiltServer("Next.js", ""))
    assert all((tmp_path / ".next/standalone" / name).is_file() for name in (".next/static/a.css", "public/b.png"))


@pytest.mark.parametrize(
    ("command", "expected"),
    [("node .", False), ("npm start", True), ("npx prisma a", True), ("node -r tsx/cjs a", True)],
)
def test_dev_dependencies_that_processes_run_are_found(command: str, expected: bool) -> None:
    scripts = {"start": "node .", "prestart": "npm run build", "build": "tsx a.ts && npm start"}
    package = {"scripts": scripts, "devDependencies": dict.fromkeys(("prisma", "tsx"), "*")}
    assert runs_dev_dependency([command], package) == expected


@pytest.mark.parametrize(
    ("fields", "files", "web"),
    [
        ({"devEngines": {"packageManager": {"name": "pnpm", "version": "^12.1"}}}, {}, "pnpm start"),
        ({}, {"pnpm-lock.yaml": ""}, "pnpm start"),
        ({}, {"yarn.lock": ""}, "yarn start"),
        ({}, {"bun.lock": ""}, "bun start"),
        ({"scripts": {}, "module": "a.ts"}, {"bun.lock": "", "a.ts": "Bun.serve({})", "index.html": ""}, BUN_COMMAND),
        ({"scripts": {"dev": "bun run --hot a.ts"}}, {"bun.lock": "", "a.ts": "export default app"}, BUN_COMMAND),
    ],
)
def test_apps_own_package_manager_starts_it(
    tmp_path: Path, fields: dict[str, object], files: dict[str, str], web: str
) -> None:
    package = json.dumps({"scripts": {"start": "NODE_ENV=production node index.js"}} | fields)
    for name, text in (files | {"package.json": package}).items():
        context.write(tmp_path / name, text)
    assert nodejs.release(tmp_path) == {"web": web}
    assert not nodejs.is_served_by_nginx(tmp_path, json.loads(package)["scripts"], None)


@pytest.mark.parametrize("setting", ["", "security: {allowedDomains: [{hostname: 'a.test'}]}"])
def test_astro_server_is_allowed_its_host_names_unless_it_lists_some(tmp_path: Path, setting: str) -> None:
    text = f"import node from '@astrojs/node'\nexport default defineConfig({{{setting}}})"
    context.write(tmp_path / "astro.config.ts", text)
    servers.allow_astro_hosts(tmp_path)
    assert (tmp_path / ("astro.config.ts" if setting else "astro.config.app.ts")).read_text() == text
    assert "allowedDomains" in (tmp_path / "astro.config.ts").read_text()


def test_django_app_with_an_asset_watcher_is_not_a_node_app(tmp_path: Path) -> None:
    _write_app(tmp_path, "requirements.txt manage.py", {"start": "gulp watch"})
    assert nodejs.detect(tmp_path) is None


@pytest.mark.parametrize(
    ("files", "scripts", "web"),
    [
        ("", {}, "node app.js"),
        ("Procfile", {}, None),
        (".next/BUILD_ID server.js", {}, "node server.js"),
        (".next/BUILD_ID", {"start": "nest build && node a"}, "npm start"),
        (".next/BUILD_ID", {"start": "cross-env A=1 nodemon a"}, "next start"),
        (".next/BUILD_ID .npmrc", {"start": "node --inspect a"}, "npm start"),
        (".next/BUILD_ID a.js", {"start:prod": "node a"}, "npm run start:prod"),
        (".pnp.cjs yarn.lock", {"start:prod": "node missing"}, "yarn run start:prod"),
    ],
)
def test_apps_own_production_command_takes_precedence(
    tmp_path: Path, files: str, scripts: dict[str, str], web: str | None
) -> None:
    _write_app(tmp_path, f"index.js {files}", scripts)
    context.write(tmp_path / "app.js", "server.listen(1)")
    assert nodejs.release(tmp_path).get("web") == web


def test_static_files_are_copied_only_for_a_standalone_server_that_lacks_them(tmp_path: Path) -> None:
    _write_app(tmp_path, "public/a", {})
    _prepare(tmp_path, servers.BuiltServer("Next.js", ""))
    assert not (tmp_path / ".next").exists()
    _write_app(tmp_path, ".next/standalone/server.js", {})
    (tmp_path / ".next/standalone/public").symlink_to("../../public")
    _prepare(tmp_path, servers.BuiltServer("Next.js", ""))
    assert sorted(os.listdir(tmp_path / ".next/standalone")) == ["public", "server.js"]


def test_hosting_adapter_is_named_instead_of_a_development_server(tmp_path: Path) -> None:
    package = {"scripts": {"dev": "vite dev"}}
    context.write(tmp_path / "package.json", json.dumps(package))
    assert nodejs.start_advice(tmp_path)[1] == ["npm run dev -- --host 0.0.0.0 --port $PORT"]
    context.write(tmp_path / "package.json", json.dumps(package | {"dependencies": {"@astrojs/netlify": "*"}}))
    reason, commands = nodejs.start_advice(tmp_path)
    assert ("Replace it with @astrojs/node" in reason, commands) == (True, [])


@pytest.mark.parametrize(("options", "is_site"), [("{server: 'dist'}", True), ("{proxy: 'localhost:81'}", False)])
def test_built_site_needs_no_live_reload_server(tmp_path: Path, options: str, is_site: bool) -> None:
    context.write(tmp_path / "start.js", f"require('browser-sync').init({options})")
    scripts = {"start": "npm run build && node start.js"}
    assert nodejs.is_served_by_nginx(tmp_path, scripts, tmp_path / "dist") == is_site
    assert not nodejs.is_served_by_nginx(tmp_path, scripts, None)
