"""Python versions, tools and front-end assets, built and run in the real images."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from controller.model.releases import Release
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import BUILD_TIMEOUT_S, ImageChroot, push, request_paths, run_in_slug, unpack_slug

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]
WORKSPACE_LOCK = """version = 1
requires-python = ">=3.11"
manifest = { members = ["api", "lib"] }

[[package]]
name = "api"
version = "1"
source = { virtual = "api" }
dependencies = [{ name = "lib" }]
metadata = { requires-dist = [{ name = "lib", editable = "lib" }] }

[[package]]
name = "lib"
version = "1"
source = { editable = "lib" }
"""


async def test_pin_without_wheel_gets_older_python_unless_app_forbids_it(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    files = {"requirements.txt": "frozenlist==1.3.3", "Procfile": "web: pipenv run python"}
    status, text = await push(image_server, files)
    assert status == 0, text
    assert "Using Python 3.11, the newest that frozenlist==1.3.3 was published for" in text
    assert "Failed to build" not in text
    slug = unpack_slug(image_server, tmp_path / "slug")
    script = "import frozenlist, sqlite3, ssl, sys; print(sys.version_info[:2])"
    assert (await run_in_slug(image_chroot, slug, "pipenv", "run", "python", "-c", script))[1].endswith("(3, 11)\n")
    status, text = await push(image_server, files | {".python-version": "3.13"})
    assert status != 0
    assert "Upgrade it, or request Python 3.11 in .python-version" in text


async def test_assets_are_built_after_requirements(image_server: GitTestServer, tmp_path: Path) -> None:
    scripts = {"build": "python -c 'import itsdangerous' && semver 1.2.3 > built"}
    package = json.dumps({"scripts": scripts, "devDependencies": {"semver": "7.7.2"}})
    status, text = await push(
        image_server, {"requirements.txt": "itsdangerous==2.1.2", "package.json": package, "Procfile": "web: true"}
    )
    assert status == 0, text
    app = unpack_slug(image_server, tmp_path / "slug") / "app"
    assert (app / "built").read_text() == "1.2.3\n"
    assert (app / "node_modules/semver").exists()


async def test_django_project_without_server_or_static_root_serves(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    header = "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'\n"
    files = {
        "requirements.txt": "django==5.2",
        "shop/a.css": "styles",
        "manage.py": header + "from django.core import management; management.execute_from_command_line()",
        "shop/wsgi.py": header + "from django.core import wsgi; application = wsgi.get_wsgi_application()",
        "shop/settings.py": "DEBUG = True; SECRET_KEY = 'x'; ROOT_URLCONF = __name__; urlpatterns = []\n"
        "INSTALLED_APPS = ['django.contrib.staticfiles']; STATIC_URL = 'static/'; STATICFILES_DIRS = ['shop']",
    }
    status, text = await push(image_server, files)
    assert status == 0, text
    assert "manage.py collectstatic" in text
    responses = await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), ["/", "/static/a.css"])
    assert (responses["/"][0], responses["/static/a.css"]) == (200, (200, "styles"))


async def test_member_of_a_uv_workspace_runs_with_its_sibling_and_the_pinned_python(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path
) -> None:
    project = '[project]\nname = "{}"\nversion = "1"\nrequires-python = ">=3.11"\ndependencies = {}\n'
    files = {
        "pyproject.toml": '[tool.uv.workspace]\nmembers = ["api", "lib"]',
        ".python-version": "\N{BYTE ORDER MARK}3.12\r\n",
        "api/pyproject.toml": project.format("api", ["lib"]) + "[tool.uv.sources]\nlib = {workspace = true}",
        "api/Procfile": "web: true",
        "lib/pyproject.toml": project.format("lib", []) + '[build-system]\nrequires = ["setuptools"]',
        "lib/greeting.py": "TEXT = 'hello'",
        "uv.lock": WORKSPACE_LOCK,
    }
    app = image_server.controller.add_app("example")
    release = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env={"APP_BASE": "api"})
    image_server.controller.current_releases[app.id] = release
    git = image_server.git()
    await git.commit(files)
    result = await git("push", image_server.url("example"), "master", timeout_s=BUILD_TIMEOUT_S)
    assert (result.status, "Installing requirements from uv.lock" in result.text) == (0, True), result.text
    script = (
        "import greeting, locale, sys, zoneinfo; print(greeting.TEXT, sys.version_info[:2],"
        "locale.setlocale(locale.LC_ALL, 'en_US.UTF-8'), zoneinfo.ZoneInfo('Asia/Calcutta'))"
    )
    output = await run_in_slug(image_chroot, unpack_slug(image_server, tmp_path / "slug"), "python", "-c", script)
    assert output == (0, "hello (3, 12) en_US.UTF-8 Asia/Calcutta\n")
