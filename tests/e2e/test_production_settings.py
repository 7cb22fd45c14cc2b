"""Real frameworks that accept only their own domain and force HTTPS: broken releases, and jobs that hang."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
    pytest.mark.usefixtures("registered_key"),
]
DOMAIN = "www.example.com"
PUSH_TIMEOUT_S = 900

DJANGO_APP = f"""\
import time
from pathlib import Path
from django.conf import settings
from django.core.wsgi import get_wsgi_application
from django.http import HttpResponse
from django.urls import path

settings.configure(
    ROOT_URLCONF=__name__,
    SECRET_KEY="test",
    ALLOWED_HOSTS=["{DOMAIN}"],
    SECURE_SSL_REDIRECT=True,
    SECURE_PROXY_SSL_HEADER=("HTTP_X_FORWARDED_PROTO", "https"),
    MIDDLEWARE=["django.middleware.security.SecurityMiddleware", "django.middleware.common.CommonMiddleware"],
)
urlpatterns = [
    path("", lambda _: HttpResponse(Path("page.txt").read_text())),
    path("slow", lambda _: HttpResponse(time.sleep(25) or "slow")),
]
application = get_wsgi_application()
"""
FASTAPI_APP = f"""\
from pathlib import Path
from fastapi import FastAPI
from fastapi.middleware.httpsredirect import HTTPSRedirectMiddleware
from fastapi.middleware.trustedhost import TrustedHostMiddleware
from fastapi.responses import PlainTextResponse

app = FastAPI()
app.add_middleware(HTTPSRedirectMiddleware)
app.add_middleware(TrustedHostMiddleware, allowed_hosts=["{DOMAIN}"])
app.get("/")(lambda: PlainTextResponse(Path("page.txt").read_text()))
"""
EXPRESS_APP = f"""\
const app = require("express")();
app.set("trust proxy", true);
app.use((req, res, next) => (req.hostname === "{DOMAIN}" ? next() : res.sendStatus(403)));
app.use((req, res, next) => (req.secure ? next() : res.redirect(301, `https://${{req.hostname}}${{req.url}}`)));
app.get("/", (_, res) => res.send(require("fs").readFileSync("page.txt")));
app.listen(process.env.PORT);
"""
RAILS_APP = f"""\
require "logger"
require "rails"
require "action_controller/railtie"

class Site < Rails::Application
  config.eager_load = true
  config.logger = Logger.new($stdout)
  config.hosts << "{DOMAIN}"
  config.force_ssl = true
  routes.append {{ root to: ->(_) {{ [200, {{}}, [File.read("page.txt")]] }} }}
end

run Site.initialize!
"""
APPS = {
    "django": {
        "app.py": DJANGO_APP,
        "requirements.txt": "Django==5.2.20\ngunicorn==27.0.1\n",
        "Procfile": "web: gunicorn --workers 1 app\n",
    },
    "fastapi": {
        "app.py": FASTAPI_APP,
        "requirements.txt": "fastapi==0.163.2\nuvicorn==0.54.0\n",
        "Procfile": "web: uvicorn app:app --host 0.0.0.0 --port $PORT\n",
    },
    "express": {
        "app.js": EXPRESS_APP,
        "package.json": '{"name": "site", "scripts": {"start": "node app.js"}, "dependencies": {"express": "4.21.2"}}',
    },
    "rails": {
        "config.ru": RAILS_APP,
        "Aptfile": "puma\nruby-railties\n",
        "Gemfile": 'gem "puma"\ngem "railties"\n',
        "Procfile": "web: SECRET_KEY_BASE=test bundle exec puma -e production -p $PORT\n",
    },
}
"""Each view reads `page.txt`, and answers 500 without it."""


class StrictApp:
    """An app of `APPS` with the route `DOMAIN`."""

    def __init__(self, sandbox: Sandbox, name: str, directory: Path) -> None:
        self.sandbox, self.name, self.directory = sandbox, name, directory

    def flynn(self, *args: str) -> str:
        return self.sandbox.run("flynn", *args, cwd=self.directory).out

    def push(self, page: str | None) -> str:
        """Push a version with this page. Return git's output if the push failed, or else an empty string."""
        (self.directory / "page.txt").unlink(missing_ok=True)
        if page:
            (self.directory / "page.txt").write_text(page)
        commit(self.sandbox, self.directory, f"Show {page}")
        result = self.sandbox.try_run("git", "push", "flynn", "main", cwd=self.directory, timeout_s=PUSH_TIMEOUT_S)
        return result.text if result.status else ""

    def get(self, url: str) -> str:
        """Return the body and the status."""
        options = ("-sk", "-m", "60", "-w", " %{http_code}", "--connect-to", f"::{self.sandbox.host_ip}:")
        return self.sandbox.try_run("curl", *options, url).out

    def state(self) -> str:
        return str(next(app["state"] for app in json.loads(self.flynn("apps", "--json")) if app["name"] == self.name))


@contextmanager
def deployed(sandbox: Sandbox, name: str, source_dir: Path) -> Iterator[StrictApp]:
    for file_name, text in APPS[name].items():
        (source_dir / file_name).write_text(text)
    app = StrictApp(sandbox, name, new_app(sandbox, name, source_dir, "main"))
    try:
        app.flynn("route", "add", "http", DOMAIN)
        assert app.push("first") == ""
        wait_until("the app serves", lambda: app.get(f"https://{DOMAIN}/") == "first 200")
        yield app
    finally:
        app.flynn("delete", "--purge", "-y")
        sandbox.run("rm", "-rf", str(app.directory))


@pytest.mark.parametrize("name", ["fastapi", "express", "rails"])
def test_good_release_deploys_and_broken_one_reaches_no_visitor(sandbox: Sandbox, tmp_path: Path, name: str) -> None:
    """The production test does the same with Django."""
    with deployed(sandbox, name, tmp_path) as app:
        assert app.get(f"http://{DOMAIN}/")[-3:] in ("301", "307")
        assert app.get(f"https://{name}.flynn.test/")[-3:] in ("400", "403")
        app.flynn("scale", "web=3")
        with HttpLoad(sandbox, DOMAIN, is_https=True) as visitor:
            assert app.push("second") == ""
            assert f"https://{DOMAIN}/ responds with status 500, unlike other instances" in app.push(None)
        print(name, visitor.codes)
        assert (set(visitor.codes), visitor.bodies) == ({"200"}, {"first", "second"})
        assert (app.get(f"https://{DOMAIN}/"), app.state()) == ("second 200", "up")


def test_gunicorn_is_kept_while_busy_reported_while_failing_and_replaced_when_hung(
    sandbox: Sandbox, tmp_path: Path
) -> None:
    with deployed(sandbox, "django", tmp_path) as app:
        assert app.get(f"http://{DOMAIN}/")[-3:] == "301"
        assert app.get("https://django.flynn.test/")[-3:] == "400"
        app.flynn("healthcheck", "set", "web", "--down-timeout", "30")
        wait_until("the old job has ended", lambda: len(app.flynn("ps", "-q").split()) == 1, 60)
        job_id = app.flynn("ps", "-q").strip()
        with HttpLoad(sandbox, DOMAIN, is_https=True):
            assert app.get(f"https://{DOMAIN}/slow") == "slow 200"
        assert "is down" not in app.flynn("log", "-j", job_id)

        app.flynn("exec", "web", "--", "mv", "page.txt", "moved.txt")
        wait_until("the app is down", lambda: app.state() == "down", 30)
        wait_until("doctor reports it", lambda: "status 500" in sandbox.try_run("hostd", "doctor").text, 60)
        app.flynn("exec", "web", "--", "mv", "moved.txt", "page.txt")
        wait_until("the app is up", lambda: app.state() == "up", 30)
        assert app.flynn("ps", "-q").strip() == job_id

        app.flynn("exec", "web", "--", "sh", "-c", "kill -STOP -1")
        wait_until("the job is unhealthy", lambda: " unhealthy " in app.flynn("ps"), 30)
        assert (app.state(), app.get(f"https://{DOMAIN}/")[-3:]) == ("down", "503")
        wait_until("the job is replaced", lambda: app.get(f"https://{DOMAIN}/") == "first 200", 90)
