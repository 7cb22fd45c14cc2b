"""Node.js apps with real package managers and packages, built and run in the real images."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from controller.model.releases import Release
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import ImageChroot, push, request_paths, run_in_slug, unpack_slug

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]

LOCK_FILE_DIR = Path(__file__).with_name("locks")
SERVER_JS = """
const body = require('ms')(3600000) + ' ' + require('fs').readFileSync('built', 'utf8')
require('http').createServer((_, response) => response.end(body)).listen(process.env.PORT)
"""
YARN4_SHA = "b8e0b161ae590950fbda696e6f3ca071362768e5280c5fbfdadf064b"


def _app(manager: str, lock: str, **package: object) -> dict[str, str]:
    """Return an app that needs `ms` to run and `semver` to build, and calls its package manager in both phases."""
    name = {"npm": "package-lock.json", "pnpm": "pnpm-lock.yaml", "bun": "bun.lock"}.get(manager, "yarn.lock")
    scripts = {"build": f"{manager} run inner", "inner": "semver 1.2.3 > built", "start": "node server.js"}
    scripts["postinstall"] = "semver 1.0.0 >> installed"
    content = {
        "name": "x",
        "private": True,
        "dependencies": {"ms": "2.1.3"},
        "devDependencies": {"semver": "7.7.2"},
        "scripts": scripts,
    }
    return {
        "package.json": json.dumps(content | package),
        name: (LOCK_FILE_DIR / lock).read_text(),
        "server.js": SERVER_JS,
        "Procfile": f"web: {manager} start\n",
    }


@pytest.mark.parametrize(
    ("manager", "lock", "manager_field", "yarnrc"),
    [
        ("npm", "npm", "", ""),
        ("yarn", "yarn1", "", ""),
        ("yarn", "yarn3", "", "nodeLinker: node-modules\n"),
        ("yarn", "yarn4", f"yarn@4.9.2+sha224.{YARN4_SHA}", ""),
        ("pnpm", "pnpm", "pnpm@9.12.3", ""),
        ("bun", "bun", "", ""),
    ],
)
async def test_package_manager_is_available_at_build_and_run_time(
    image_server: GitTestServer,
    image_chroot: ImageChroot,
    tmp_path: Path,
    manager: str,
    lock: str,
    manager_field: str,
    yarnrc: str,
) -> None:
    app = _app(manager, lock, **({"packageManager": manager_field} if manager_field else {})) | (
        {".yarnrc.yml": yarnrc} if yarnrc else {}
    )
    status, text = await push(image_server, app)
    assert status == 0, text
    assert (
        "Using " + (manager_field.split("+")[0].replace("@", " ") or (f"{manager} {lock[4:]}." if lock[4:] else ""))
        in text
    )
    status, text = await push(image_server, app | {"changed": ""})
    assert (status, "Reusing the dependencies" in text) == (0, True), text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert await request_paths(image_chroot, slug, ["/"]) == {"/": (200, "1h 1.2.3\n")}
    assert (slug / "app/installed").read_text() == "1.0.0\n"
    assert (await run_in_slug(image_chroot, slug, "node", "-e", "require('semver')"))[0] == 0


@pytest.mark.parametrize(("manager", "lock"), [("npm", "npm"), ("yarn", "yarn4")])
async def test_outdated_lock_file_fails_push(image_server: GitTestServer, manager: str, lock: str) -> None:
    app = _app(manager, lock, dependencies={"ms": "2.1.2"})
    status, text = await push(image_server, app)
    assert status != 0
    assert f"is out of date. Run `{manager} install` and commit " in text


async def test_heroku_scripts_run_in_order_and_second_push_uses_cache(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    has_packages = "test -d node_modules/semver && test -d node_modules/ms"
    scripts = {
        "heroku-prebuild": "test ! -d node_modules && echo prebuilt > built",
        "postinstall": "echo installed >> built",
        "heroku-postbuild": f"{has_packages} && echo postbuilt >> built && mkdir -p cached && echo >> cached/builds",
        "build": "exit 1",
        "heroku-cleanup": f"{has_packages} && echo clean >> built",
        "start": "node server.js",
    }
    for number in range(2):
        app = _app("npm", "npm", scripts=scripts, cacheDirectories=["cached"])
        status, text = await push(image_server, app | {"pushed": str(number)})
        assert status == 0, text
        assert "-----> Installing dependencies" in text
        slug = unpack_slug(image_server, tmp_path / f"slug{number}")
        assert (slug / "app" / "built").read_text().split() == ["prebuilt", "installed", "postbuilt", "clean"]
        assert (slug / "app" / "cached" / "builds").read_text() == "\n" * (number + 1)
    assert (await request_paths(image_chroot, slug, ["/"]))["/"][0] == 200


async def test_built_static_site_is_served_as_single_page_app(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    app = {
        "package.json": json.dumps(
            {"scripts": {"start": "vite", "build": "vite build"}, "devDependencies": {"vite": "6.3.5"}}
        ),
        "index.html": "<title>App</title><script type=module src=/main.js></script>",
        "main.js": "document.title = 'It works'",
    }
    status, text = await push(image_server, app)
    assert status == 0, text
    assert "-----> Serving dist/ with nginx" in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert not (slug / "app" / "node_modules").exists()
    responses = await request_paths(image_chroot, slug, ["/", "/some/page", "/assets/nosuch.js", "/main.js"])
    assert [status for status, _ in responses.values()] == [200, 200, 404, 404]
    assert responses["/"] == responses["/some/page"]
    assert "<title>App</title>" in responses["/"][1]


async def test_custom_404_page_disables_single_page_fallback(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    build_script = (
        "mkdir -p out/shop/browser && cd out/shop/browser && echo home > index.html && echo missing > 404.html"
    )
    app = {
        "package.json": json.dumps({"scripts": {"start": "ng serve", "build": build_script}}),
        "public/index.html": "unbuilt",
    }
    status, text = await push(image_server, app)
    assert status == 0, text
    assert "-----> Serving out/shop/browser/ with nginx" in text
    responses = await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), ["/", "/nosuch"])
    assert responses == {"/": (200, "home\n"), "/nosuch": (404, "missing\n")}


async def test_workspace_member_can_use_its_workspace_dependencies(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    scripts = {"build": "semver 1.2.3 > built", "start": "node server.js"}
    api = {"name": "api", "version": "1.0.0", "dependencies": {"shared": "1.0.0"}, "scripts": scripts}
    shared = {"name": "shared", "version": "1.0.0", "main": "i.js", "dependencies": {"ms": "2.1.3"}}
    root = {"name": "root", "workspaces": ["apps/*", "packages/*"], "devDependencies": {"semver": "7.7.2"}}
    app = {
        "package.json": json.dumps(root),
        "package-lock.json": (LOCK_FILE_DIR / "workspace").read_text(),
        "apps/api/package.json": json.dumps(api | {"devDependencies": {"semver": "7.7.2"}}),
        "apps/api/server.js": SERVER_JS.replace("'ms'", "'shared'"),
        "packages/shared/package.json": json.dumps(shared),
        "packages/shared/i.js": "module.exports = require('ms')",
    }
    environment = {"APP_BASE": "apps/api"}
    image_server.controller.current_releases["id-example"] = Release(
        id="r", app_id="id-example", number=1, artifact_ids=(), env=environment
    )
    for is_reused, files in ((False, app | {"packages/shared/i.js": "outdated"}), (True, app)):
        status, text = await push(image_server, files)
        assert (status, "Reusing the dependencies" in text) == (0, is_reused), text
    slug = unpack_slug(image_server, tmp_path / "slug")
    assert await request_paths(image_chroot, slug, ["/"]) == {"/": (200, "1h 1.2.3\n")}
