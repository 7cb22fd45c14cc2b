"""Common layouts of apps that were not written for this platform, built and run in the real images."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from controller.model.app_config import NO_RELEASE
from tests.buildpack.builder.support import hinted_variables
from tests.buildpack.conftest import GitTestServer
from tests.buildpack.image_chroot import ImageChroot, push, request_paths, unpack_slug

pytestmark = [pytest.mark.slow, pytest.mark.needs_root, pytest.mark.timeout(1800)]

SERVER = "require('http').createServer((_, response) => response.end('Hello')).listen(process.env.PORT)"
FLASK = "import flask\ndef create_app():\n app = flask.Flask('a'); app.route('/')(lambda: 'Hello'); return app"


def django(interface: str, directory: str = "") -> dict[str, str]:
    header = "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'shop.settings'\nfrom django.core import "
    files = {
        "manage.py": header + "management; management.execute_from_command_line()",
        f"shop/{interface}.py": header + f"{interface}; application = {interface}.get_{interface}_application()",
        "shop/settings.py": "ALLOWED_HOSTS = ['*']; SECRET_KEY = 'x'; ROOT_URLCONF = 'shop.urls'",
        "shop/urls.py": "from django import http, urls\n"
        "urlpatterns = [urls.path('', lambda _: http.HttpResponse('Hello'))]",
    }
    return {directory + name: text for name, text in files.items()}


def node(scripts: dict[str, str], **fields: object) -> dict[str, str]:
    return {"package.json": json.dumps({"scripts": scripts, **fields}), "lib/web.js": SERVER}


APPS = {
    "asgi-only": django("asgi") | {"requirements.txt": "django==5.2\ndaphne==4.2.1"},  # railwayapp/nixpacks#855
    "old-nested-django": django("wsgi", "src/")
    | {"requirements/base.txt": "Django==4.1.13\ndocopt==0.6.2\nPyYAML==5.4.1", "requirements/prod.txt": "-r base.txt"},
    "old-gunicorn": {"requirements.txt": "flask\ngunicorn==20.1.0", "shop/__init__.py": FLASK},
    "old-c-extension": {"requirements.txt": "flask\nPyYAML==3.13", "app.py": "import _yaml\n" + FLASK},
    "new-sqlalchemy": {
        "requirements.txt": "flask\nsqlalchemy==2.1.*\npsycopg2-binary",
        "app.py": "import sqlalchemy\nsqlalchemy.create_engine('postgresql://')\n" + FLASK,
    },
    "missing-gunicorn": {"requirements.txt": "flask", "a.py": FLASK, "Procfile": "web: gunicorn 'a:create_app()'"},
    "mkdocs": {"mkdocs.yml": "site_name: A\ntheme:\n  name: material", "docs/index.md": "Hello"},
    "old-mkdocs": {"mkdocs.yml": "site_name: A", "docs/index.md": "Hello", "docs/requirements.txt": "pyyaml==6.0"},
    "env-file": node({"start": "node --env-file=.env lib/web.js"}),
    "old-compiler": node(
        {"build": "webpack ./lib/web.js --target node", "start": "node dist/main.js"},
        devDependencies={"webpack": "4.44.2", "webpack-cli": "3.3.12"},
    ),
    "live-reload": node({"build": "mkdir dist && echo Hello >dist/index.html", "start": "browser-sync dist"}),
    "global-nodemon": node({"start": "nodemon lib/web.js"}),
    "dev-dependency": node({"start": "cross-env node lib/web.js"}, devDependencies={"cross-env": "7.0.3"}),
    "server-beside-page": node({}) | {"index.js": SERVER, "index.html": ""},
}
APPS_THAT_NEED_A_COMMAND = {
    "prod-script": node({"prod": "node lib/web.js"}),
    "workspace": node({}, workspaces=["lib"]) | {"lib/package.json": '{"scripts": {"start": "node web.js"}}'},
    "two-locks": node({"start": "node lib/web.js"}) | {"package-lock.json": "{}", "yarn.lock": ""},
    "outdated-lock": node({"start": "node lib/web.js"}, dependencies={"ms": "2.1.3"})
    | {"package-lock.json": '{"lockfileVersion": 3, "packages": {}}'},
    "unknown-node": node({"start": "node lib/web.js"}, engines={"node": "999"}),
    "retired-python": {"requirements.txt": "flask", "app.py": FLASK, "runtime.txt": "python-3.6.5"},
}


@pytest.mark.parametrize("name", APPS | APPS_THAT_NEED_A_COMMAND)
async def test_app_serves_at_once_or_after_the_printed_command(
    image_server: GitTestServer, image_chroot: ImageChroot, tmp_path: Path, name: str
) -> None:
    status, text = await push(image_server, (APPS | APPS_THAT_NEED_A_COMMAND)[name])
    if name in APPS_THAT_NEED_A_COMMAND:
        assert status != 0, text
        image_server.controller.current_releases["id-example"] = replace(NO_RELEASE, env=hinted_variables(text))
        status, text = await push(image_server, {})
    assert (status, "Failed to build" in text) == (0, False), text
    responses = await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), ["/"])
    assert "Hello" in responses["/"][1]


@pytest.mark.parametrize(
    ("files", "statuses"),
    [
        ({"index.html": "", "compose.yaml": "", "a.yaml": ""}, {"/a.yaml": 200, "/compose.yaml": 404}),
        (
            node({"build": "cp -r pages dist"})
            | {"pages/index.html": '<script src="/repo/a.js">', "pages/a.js": "", "pages/.env": ""},
            {"/repo": 200, "/repo/a.js": 200, "/a.js": 200, "/repo/.env": 404},
        ),
    ],
)
async def test_site_serves_its_base_path_but_no_configuration(
    image_server: GitTestServer,
    image_chroot: ImageChroot,
    tmp_path: Path,
    files: dict[str, str],
    statuses: dict[str, int],
) -> None:
    status, text = await push(image_server, files)
    assert status == 0, text
    responses = await request_paths(image_chroot, unpack_slug(image_server, tmp_path / "slug"), list(statuses))
    assert {path: response[0] for path, response in responses.items()} == statuses
