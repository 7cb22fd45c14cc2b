"""A first push fails for a usual reason, and the command that it prints makes the app serve."""

from __future__ import annotations

import re

import pytest

from tests.lab.pushed_app import PushedApp
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.registry import open_registry

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.campaign, pytest.mark.timeout(900)]
DJANGO_APP = {
    "requirements.txt": "django==5.2.*\ngunicorn\ndj-database-url\npsycopg2-binary\n",
    "Procfile": "web: gunicorn shop.wsgi\nconsole: echo at $FLYNN_COMMIT\n",
    "manage.py": "import shop.wsgi, django.core.management as m\nm.execute_from_command_line()\n",
    "shop/wsgi.py": """import os, django.core.wsgi
os.environ["DJANGO_SETTINGS_MODULE"] = "shop.settings"
application = django.core.wsgi.get_wsgi_application()
""",
    "shop/urls.py": """from django import http, urls
from django.contrib.sessions.models import Session
urlpatterns = [urls.path("", lambda request: http.HttpResponse(f"rows: {Session.objects.count()}"))]
""",
    "shop/settings.py": """import os, dj_database_url
SECRET_KEY = os.environ.get("DJANGO_SECRET_KEY", "insecure")
ALLOWED_HOSTS = os.environ.get("SITE_HOSTS", "localhost").split(",")
DATABASES = {"default": dj_database_url.config(default="sqlite:///db.sqlite3")}
INSTALLED_APPS, ROOT_URLCONF = ["django.contrib.sessions"], "shop.urls"
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
""",
}
NODE_APP = {
    "package.json": '{"scripts": {"start": "node app.js", "migrate": "node app.js init"}, "dependencies": {"pg": "8"}}',
    "app.js": """const db = new (require("pg").Pool)({connectionString: process.env.DB_URI || "postgres://localhost"});
if (process.argv[2]) db.query("create table items ()").then(() => db.end());
else db.query("select from items").then(result =>
    require("http").createServer((_, response) => response.end(`rows: ${result.rowCount}`)).listen(3000));
""",
}
SQLALCHEMY_APP = {
    "requirements.txt": "sqlalchemy==2.0.*\npsycopg2-binary\n",
    "Procfile": "web: python app.py && python -m http.server $PORT\n",
    "app.py": "import os, sqlalchemy\nsqlalchemy.create_engine(os.environ['DATABASE_URL']).connect()\n",
    "index.html": "connected",
}


def test_django_gets_its_host_name_database_and_tables(node: Machine) -> None:
    app = PushedApp(node, "shop", DJANGO_APP)
    app.shell("flynn env set DISABLE_COLLECTSTATIC=1")
    refusal = app.shell("git push flynn main", 1)
    assert "Application deployed" not in refusal.text
    assert re.search(r"GET / .*\b500\b", app.fix(refusal).text)  # before the migration
    assert app.page() == "rows: 0"

    app.shell("flynn run python manage.py migrate sessions zero")
    failure = app.shell("git commit -q --allow-empty -m Again && git push flynn main", 1)
    assert "`release: python manage.py migrate`" in failure.text
    assert "Booting worker" in failure.text
    assert "remote rejected" not in failure.text
    commit = app.shell("git rev-parse HEAD").out.strip()
    assert commit in app.shell("git ls-remote flynn").out
    app.fix(failure)
    assert app.page() == "rows: 0"

    assert app.shell("flynn run console").out == f"at {commit}\n"
    assert "/app/data" in app.shell("flynn volume add d:/app", 64).text
    app.shell("flynn maintenance on")
    warning = app.shell("flynn env set A=1").text
    app.shell(re.findall(r"flynn (?:-a \S+ )?maintenance off", warning)[0])
    assert app.page() == "rows: 0"


def test_django_with_fixed_hosts_gets_a_commit(node: Machine) -> None:
    settings = re.sub(r"ALLOWED_HOSTS = .*", "DEBUG = True\nALLOWED_HOSTS = []", DJANGO_APP["shop/settings.py"])
    app = PushedApp(node, "fixed", DJANGO_APP | {"shop/settings.py": settings.rstrip()})
    app.fix(app.shell("flynn env set DISABLE_COLLECTSTATIC=1 && git push flynn main", 1))
    assert app.page() == "rows: 0"


def test_vite_server_gets_its_package_address_and_host_name(node: Machine) -> None:
    files = {
        "package.json": '{"scripts": {"go": "sh go.sh"}, "devDependencies": {"vite": "6.3.5"}}',
        "go.sh": "vite $OPTIONS",
        "Procfile": "web: npm run go\n",
        "index.html": "reached",
    }
    app = PushedApp(node, "vite", files)
    failure = app.fix(app.shell("git push flynn main", 1), 1)
    assert "flynn deployment timeout 300" in failure.text  # The deploy did not wait for its timeout.
    assert "0.0.0.0" in failure.text
    app.fix(app.shell("flynn env set OPTIONS=--host && git push flynn main", 1))
    assert "reached" in app.page()


def test_crashing_node_app_gets_its_database_tables_and_port(node: Machine) -> None:
    app = PushedApp(node, "items", NODE_APP)
    app.shell("flynn deployment timeout 3600")
    assert re.search(r"\b3000\b", app.fix(app.shell("git push flynn main", 1)).text)
    assert app.page() == "rows: 0"


@pytest.mark.parametrize(("name", "preparation"), [("bare", "true"), ("prepared", "flynn resource add postgres")])
def test_sqlalchemy_gets_a_url_that_it_accepts(node: Machine, name: str, preparation: str) -> None:
    app = PushedApp(node, name, SQLALCHEMY_APP)
    app.fix(app.shell(f"{preparation} && git push flynn main", 1))
    assert app.page() == "connected"


@pytest.mark.parametrize("name", ["unprepared", "portless", "lazy"])
def test_app_without_a_setting_for_the_port_gets_a_link(node: Machine, name: str) -> None:
    code = """import os, pymysql
pymysql.connect(host=os.getenv("DB_HOST"), user=os.getenv("DB_USER", "root"), password=os.getenv("DB_PASSWORD"))
"""
    app = PushedApp(node, name, SQLALCHEMY_APP | {"requirements.txt": "pymysql==1.1.*\n", "app.py": code})
    if name != "unprepared":
        parts = [f"DB_{part.upper()}='${{{{DATABASE_URL.{part}}}}}'" for part in ("host", "user", "password")]
        app.shell(f"flynn resource add mysql && flynn env set {' '.join(parts)}")
    if name == "lazy":
        app.shell("flynn env set PROCFILE_WEB='python -m http.server $PORT'")
    app.fix(app.shell("git push flynn main", 0 if name == "lazy" else 1))
    app.shell("flynn run python app.py")
    assert app.page() == "connected"


def test_app_that_ignores_pgport_gets_a_link(node: Machine) -> None:
    code = """new (require("pg").Pool)({host: process.env.DB_HOST, port: 5432}).query("select")
    .then(() => "connected", console.error)
    .then(text => require("http").createServer((_, response) => response.end(text)).listen(process.env.PORT));
"""
    app = PushedApp(node, "fruits", NODE_APP | {"app.js": code})
    app.shell("flynn resource add postgres && flynn env set DB_HOST='${{DATABASE_URL.host}}'")
    app.fix(app.shell("git push flynn main"))
    assert app.page() == "connected"


def test_app_gets_its_memory_address_and_port(node: Machine) -> None:
    code = """import http.server, os
ballast = b"x" * 140 * 2**20
http.server.test(http.server.SimpleHTTPRequestHandler, port=7001, bind=os.getenv("HOST", "127.0.0.1"))
"""
    files = {"requirements.txt": "", "Procfile": "web: python app.py\n", "app.py": code, "index.html": "reached"}
    app = PushedApp(node, "local", files)
    app.shell("flynn limit set web memory=128M && flynn env set PORT=80 && flynn deployment timeout 27")
    result = app.shell("git push flynn main", 1)
    for cause, next_status in (("128 MiB", 1), ("HOST=0.0.0.0", 1), ("7001", 0)):
        assert cause in result.text
        result = app.fix(result, next_status)
    assert app.page() == "reached"


def test_image_gets_its_secret_and_keeps_its_code_visible(lab: Lab, node: Machine) -> None:
    procfile = "release: test $SESSION_SECRET || ! echo SESSION_SECRET is required\n"
    with open_registry(lab.gateway) as registry:
        dockerfile = f"FROM {registry.add('tiny')}\nWORKDIR /www\nCOPY . .\n"
        app = PushedApp(node, "image", {"Dockerfile": dockerfile, "Procfile": procfile, "a.js": "", "index.html": "hi"})
        app.shell(f"flynn registry add {registry.address} --insecure && flynn env set DOCKERFILE_PATH=Dockerfile")
        app.fix(app.shell("git push flynn main", 1))
    assert app.page() == "hi"
    assert "/www/data" in app.shell("flynn volume add d:/www", 64).text


def test_compose_service_that_never_starts_gets_its_cause(lab: Lab, node: Machine) -> None:
    with open_registry(lab.gateway) as registry:
        service = f"{{image: {registry.add('tiny')}, entrypoint: [sh, -c, '! echo API_KEY is required']}}"
        app = PushedApp(node, "stack", {"compose.yaml": f"services:\n  api: {service}\n"})
        output = app.shell(f"flynn registry add {registry.address} --insecure && ! flynn compose up -y").text
    assert "The app needs a value for API_KEY" in output
    assert "previous release" not in output
