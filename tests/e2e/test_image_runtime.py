"""An image starts and serves as it does with Docker. If it does not, the printed advice leads to a serving app."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.rootfs.ociimages import ImageFiles, manifest, oci_layout, write_layout
from tests.rootfs.tars import file, link, tar_of
from tests.support.http_load import HttpLoad
from vagrant.lab.registry import LabRegistry, mirrored_stand_ins
from vagrant.lab.sandbox import Sandbox, sh

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.usefixtures("registered_key"),
]
DOMAIN = "shop.flynn.test"
PUSH = "git push flynn main"
SERVE = "exec httpd -f -p $PORT -h /www"
BUSYBOX = """\
FROM scratch
COPY busybox /bin/busybox
RUN ["/bin/busybox", "--install", "-s", "/bin"]
RUN mkdir -m 777 /www /tmp
"""
"""Unlike the stand-in `tiny`, this exposes no port."""


class ImageApp:
    """The app `shop`. Each version of it serves its own number."""

    def __init__(self, sandbox: Sandbox, directory: Path) -> None:
        self.sandbox = sandbox
        self.directory = directory
        self.version = 0

    def shell(self, command: str, *, succeeds: bool = True) -> str:
        result = self.sandbox.try_run("sh", "-c", command, cwd=self.directory)
        assert (result.status == 0) == succeeds, result.text
        return result.text

    def push(self, script: str, instructions: str = "", *, succeeds: bool = True) -> str:
        """Push the next version, which starts with a shell script. `instructions` end its Dockerfile."""
        self.version += 1
        command = json.dumps(["sh", "-c", f"echo {self.version} >/www/index.html; {script}"])
        (self.directory / "Dockerfile").write_text(f"{BUSYBOX}CMD {command}\n{instructions}\n")
        return self.commit_and_push(succeeds=succeeds)

    def write(self, files: dict[str, str]) -> None:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)

    def commit_and_push(self, *, succeeds: bool = True) -> str:
        return self.shell(f"git add -A && git commit -qm Change && {PUSH}", succeeds=succeeds)

    def follow(self, output: str, introduction: str = "To fix it, run: ", **placeholders: str) -> str:
        """Run the last command that follows `introduction` in the output."""
        command = re.findall(rf"{re.escape(introduction)}(.*\S)", output)[-1]
        for placeholder, value in placeholders.items():
            command = command.replace(placeholder, value)
        return self.shell(command)

    def check_serves(self, version: int = 0) -> None:
        assert self.sandbox.curl(DOMAIN).out == f"{version or self.version}\n"

    def check_writes(self) -> None:
        self.shell("flynn exec web -- sh -c 'touch /data/new && rm /data/new && echo more >>/data/notes'")


@pytest.fixture
def app(sandbox: Sandbox, tmp_path: Path) -> Iterator[ImageApp]:
    sh("cp", "/bin/busybox", str(tmp_path))
    image_app = ImageApp(sandbox, tmp_path)
    image_app.shell("git init -q -b main && flynn create shop")
    yield image_app
    image_app.shell("flynn delete --purge -y --with-volumes")


def test_only_http_port_is_used_and_followed_to_another_number(app: ImageApp) -> None:
    other_ports = "httpd -p 127.0.0.1:8000 -h /tmp; nc -ll -p 6379 -e echo -ERR &"
    app.shell("flynn deployment timeout 3600")  # The push ends only if it does not wait for this timeout.
    assert "listens on port 80." in app.push(f"{other_ports} exec httpd -f -p 80 -h /www")
    app.check_serves()
    first_release = re.findall(r"\bv\d+", app.shell("flynn release show"))[0]

    app.shell("flynn deployment timeout 120")
    with HttpLoad(app.sandbox, DOMAIN) as load:
        output = app.push("exec httpd -f -p 5000 -h /www")
    assert "listens on port 5000 instead of $PORT" in output  # A timeout has another reason.
    assert set(load.codes) == {"200"}
    app.shell("flynn scale web=2 && flynn restart")
    app.check_serves()
    app.shell("flynn release rollback")
    assert first_release in app.shell("flynn release show")
    app.check_serves(1)


@pytest.mark.parametrize(
    ("script", "instructions"),
    [
        pytest.param("httpd -p 9090 -h /tmp; exec httpd -f -p 5000 -h /www", "", id="ambiguous"),
        pytest.param("exec httpd -f -p 5000 -h /www", "EXPOSE 81", id="exposed", marks=pytest.mark.campaign),
    ],
)
def test_advice_for_a_port_leaves_the_old_release_on_its_own(app: ImageApp, script: str, instructions: str) -> None:
    app.push("exec httpd -f -p 80 -h /www", "EXPOSE 80")
    app.shell("flynn deployment timeout 20")
    with HttpLoad(app.sandbox, DOMAIN) as load:
        output = app.push(script, instructions, succeeds=False)
        assert "env set PORT=5000" not in output
        app.follow(output)
    assert set(load.codes) == {"200"}
    app.check_serves()
    assert app.shell("flynn env") == "PORT=5000\n"


@pytest.mark.campaign
def test_port_for_metrics_does_not_replace_a_serving_release(app: ImageApp) -> None:
    metrics = "httpd -p 8000 -h /tmp"
    app.push(f"{metrics}; {SERVE}")
    app.shell("flynn deployment timeout 20")
    app.push(f"{metrics}; sleep 600", succeeds=False)
    app.check_serves(1)


def test_new_user_gets_the_volume_before_the_switch_and_after_a_rollback(app: ImageApp) -> None:
    app.shell("flynn volume add data:/data")
    app.push(SERVE)
    app.check_writes()
    refusal = app.push(SERVE, "USER 1000:1000", succeeds=False)
    app.check_serves(1)
    assert "Warning" not in app.follow(refusal)
    app.check_serves()
    app.check_writes()

    app.shell("flynn exec web --user 0 -- chmod 777 /data")
    warning = app.push(SERVE, "USER 2000:2000")
    assert "cannot write to some files" in warning
    app.follow(warning, "after this deploy, run: ")
    app.check_writes()

    app.shell("flynn exec web -- chmod 755 /data")
    warning = app.shell("flynn release rollback")
    app.check_serves(2)
    app.follow(warning, "after this deploy, run: ")
    app.check_writes()


@pytest.mark.campaign
def test_change_from_a_buildpack_to_a_dockerfile_checks_the_volume(app: ImageApp) -> None:
    (app.directory / "index.html").write_text("static")
    app.shell("flynn volume add data:/data")
    app.commit_and_push()
    app.shell("flynn env set BUILDPACK_URL=dockerfile")
    app.follow(app.push(SERVE, "USER 1000:1000", succeeds=False))
    app.check_serves()
    app.check_writes()


def test_entrypoint_without_cmd_gets_a_command_and_its_tini_is_silent(app: ImageApp) -> None:
    sh("cp", "/usr/bin/tini-static", str(app.directory / "tini"))
    entrypoint = json.dumps(["/tini", "--", "sh", "-c", 'echo 1 >/www/index.html; exec "$@"', "entrypoint"])
    (app.directory / "Dockerfile").write_text(f"{BUSYBOX}COPY tini /\nENTRYPOINT {entrypoint}\n")
    failure = app.commit_and_push(succeeds=False)
    assert "no CMD" in failure
    app.follow(failure, COMMAND=SERVE)
    app.check_serves(1)
    assert app.shell("flynn run echo ran") == "ran\n"


def requiring(variable: str) -> str:
    return f'[ "${variable}" ] || {{ echo {variable} is required; exit 1; }}; {SERVE}'


@pytest.mark.campaign
@pytest.mark.parametrize(
    ("preparation", "script", "instructions"),
    [
        pytest.param("true", requiring("SESSION_SECRET"), "", id="secret"),
        pytest.param("true", requiring("API_KEY"), "", id="variable"),
        pytest.param("true", requiring("DATABASE_URL"), "", id="database"),
        pytest.param("flynn deployment timeout 12", "exec httpd -f -p 81 -h /www", "EXPOSE 80", id="port"),
        pytest.param(
            "flynn env set PORT=80 && flynn deployment timeout 12", "exec httpd -f -p 81 -h /www", "", id="own"
        ),
        pytest.param("true", SERVE, "HEALTHCHECK CMD curl localhost", id="check"),
        pytest.param("flynn deployment timeout 12", SERVE, "HEALTHCHECK CMD [ -e /www", id="wrong-check"),
        pytest.param(
            "flynn limit set web memory=64M",
            f"dd if=/dev/zero of=/dev/null bs=100M count=1 || exit; {SERVE}",
            "",
            id="memory",
        ),
        pytest.param(
            "true", "exec httpd -f -p ${HOST:-127.0.0.1}:$PORT -h /www", "WORKDIR /app\nCOPY *.js .", id="host"
        ),
    ],
)
def test_command_after_a_failed_start_fixes_it(app: ImageApp, preparation: str, script: str, instructions: str) -> None:
    (app.directory / "app.js").write_text("process.env.HOST")  # The advice names HOST only if the code reads it.
    app.shell(f"{preparation}")
    app.follow(app.push(script, instructions, succeeds=False), VALUE="secret")
    app.check_serves()


@pytest.mark.campaign
def test_server_in_the_background_is_told_to_stay_in_the_foreground(app: ImageApp) -> None:
    assert "in the foreground" in app.push("exec httpd -p $PORT -h /www", succeeds=False)
    app.push(SERVE)
    app.check_serves()


@pytest.mark.campaign
def test_missing_library_is_installed_in_the_image(app: ImageApp) -> None:
    (app.directory / "index.html").write_text("1\n")
    dockerfile = app.directory / "Dockerfile"
    load = "python -c \"import ctypes; ctypes.CDLL('libodbc.so.2')\""
    dockerfile.write_text(f"FROM python:3.13-slim\nCOPY index.html .\nCMD {load} && python -m http.server $PORT\n")
    with mirrored_stand_ins(app.sandbox, ["python:3.13-slim"]):
        install = re.findall(r"On Debian 13: (.*\S)", app.commit_and_push(succeeds=False))[0]
        dockerfile.write_text(f"{dockerfile.read_text()}RUN apt-get update && {install} -y\n")
        app.commit_and_push()
    app.check_serves(1)


@pytest.mark.campaign
def test_slow_proxy_gets_a_longer_timeout(app: ImageApp) -> None:
    failure = app.push(f"httpd -p 127.0.0.1:8000 -h /tmp; sleep 30; {SERVE}", succeeds=False)
    app.shell(re.findall(r"if it opens \$PORT later: (.*?)\)", failure)[0])
    app.shell(PUSH)
    app.check_serves()


@pytest.mark.campaign
def test_volume_is_added_and_its_lock_makes_the_app_a_singleton(app: ImageApp) -> None:
    script = f"exec 3>/data/lock; /flock -n 3 || exit; {SERVE}"
    flock_source = "#include <sys/file.h>\nint main(void) { return flock(3, LOCK_EX | LOCK_NB) != 0; }"
    app.sandbox.run("gcc", "-static", "-xc", "-", "-o", str(app.directory / "flock"), stdin=flock_source)
    instructions = "COPY flock /\nVOLUME /data"
    app.follow(app.push(script, instructions), "To keep it: ")
    app.follow(app.push(script, instructions, succeeds=False), "on each deploy: ")
    app.shell(PUSH)
    app.check_serves()
    app.check_writes()


@pytest.mark.campaign
def test_app_whose_home_page_fails_is_checked_on_another_page(app: ImageApp) -> None:
    cgi = "printf '#!/bin/sh\\necho HTTP/1.0 500 Error; echo' >/www/cgi-bin/index.cgi; chmod +x /www/cgi-bin/*"
    failure = app.push(f"mkdir /www/cgi-bin; mv /www/index.html /www/up; {cgi}; {SERVE}", succeeds=False)
    app.follow(failure, "to check another page instead: ", PATH="/up")
    assert app.sandbox.curl(DOMAIN, "/up").out == "1\n"
    assert "GET /up answered 200" in app.shell(f"git commit -qm Again --allow-empty && {PUSH}")


@pytest.mark.campaign
def test_ready_image_is_followed_to_its_port_and_asked_for_its_command(
    app: ImageApp, registry: LabRegistry, tmp_path_factory: pytest.TempPathFactory
) -> None:
    def publish(tag: str, config: dict[str, list[str]]) -> str:
        busybox = file("bin/sh", Path("/bin/busybox").read_bytes(), mode=0o755)
        layer = tar_of(busybox, link("bin/httpd", "sh"), file("www/index.html", f"{tag}\n".encode()))
        files: ImageFiles = {}
        layout = tmp_path_factory.mktemp("image")
        write_layout(layout, oci_layout(manifest(files, (layer,), "zstd", config=config), files=files))
        return registry.push(f"oci:{layout}", f"team/shop:{tag}")

    app.shell(f"flynn registry add {registry.address} --insecure")
    for version, port in ((1, "80"), (2, "5000")):
        image = publish(str(version), {"Cmd": ["httpd", "-f", "-p", port, "-h", "/www"]})
        assert f"listens on port {port}." in app.shell(f"flynn deploy --image {image}")
        app.check_serves(version)

    image = publish("3", {"Entrypoint": ["sh", "-c", 'exec "$@"', "entrypoint"]})
    assert "`flynn compose up`" in app.shell(f"flynn deploy --image {image}", succeeds=False)
    compose_file = app.directory / "compose.yaml"
    compose_file.write_text(f"name: stack\nservices:\n  site:\n    image: {image}\n    ports: ['80:80']\n")
    assert "Give the service a `command`" in app.shell("flynn compose up -y", succeeds=False)
    compose_file.write_text(compose_file.read_text() + "    command: httpd -f -p 80 -h /www\n")
    app.shell("flynn compose up -y")
    assert app.sandbox.curl("stack-site.localhost").out == "3\n"
    app.shell("flynn compose down --purge -y")


@pytest.mark.campaign
@pytest.mark.parametrize(
    "service",
    [
        pytest.param({"command": "sh -c 'httpd -f -p $${PORT:-81} -h /www'", "ports": ["80:80"]}, id="port"),
        pytest.param({"healthcheck": {"test": "curl localhost"}, "ports": ["80:8080"]}, id="check"),
    ],
)
def test_compose_service_gets_its_edit(app: ImageApp, registry: LabRegistry, service: dict[str, object]) -> None:
    services = {"site": {"image": f"{registry.address}/library/tiny", **service}}
    (app.directory / "compose.yaml").write_text(json.dumps({"name": "stack", "services": services}) + "\n")
    app.shell(f"flynn registry add {registry.address} --insecure")
    app.follow(app.shell("flynn compose up -y", succeeds=False))
    assert app.sandbox.curl("stack-site.localhost").out == "tiny\n"
    app.shell("flynn compose down --purge -y")


@pytest.mark.campaign
def test_compose_service_that_ends_is_labeled_to_run_once(app: ImageApp, registry: LabRegistry) -> None:
    image = f"{registry.address}/library/tiny"
    services = {"site": {"image": image, "ports": ["80:8080"]}, "report": {"image": image, "command": "true"}}
    app.write({"compose.yaml": json.dumps({"name": "stack", "services": services}) + "\n"})
    app.shell(f"flynn registry add {registry.address} --insecure")
    failure = app.shell("flynn compose up -y", succeeds=False)
    assert "flynn.run-once" in failure
    app.follow(failure)
    assert app.sandbox.curl("stack-site.localhost").out == "tiny\n"
    app.shell("flynn compose down --purge -y")


def python_dockerfile(module: str) -> str:
    return (
        "FROM python:3.13-slim\nWORKDIR /app\nCOPY requirements.txt .\nRUN pip install -q -r requirements.txt\n"
        f"COPY . .\nEXPOSE 8000\nCMD gunicorn --bind 0.0.0.0:8000 {module}\n"
    )


DJANGO_FILES = {
    "Dockerfile": python_dockerfile("shop.wsgi"),
    "requirements.txt": "django\ndj-database-url\ngunicorn\npsycopg[binary]\n",
    "manage.py": """\
import os
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
execute_from_command_line()
""",
    "shop/settings.py": """\
import dj_database_url
SECRET_KEY = "only for this test"
ALLOWED_HOSTS = ["localhost"]
INSTALLED_APPS = ["django.contrib.sessions"]
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
DATABASES = {"default": dj_database_url.config()}
ROOT_URLCONF = "shop.urls"
""",
    "shop/urls.py": """\
from django.contrib.sessions.models import Session
from django.http import HttpResponse
from django.urls import path
urlpatterns = [path("", lambda request: HttpResponse(f"{Session.objects.count() + 1}\\n"))]
""",
    "shop/wsgi.py": """\
import os
from django.core.wsgi import get_wsgi_application
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
application = get_wsgi_application()
""",
}
SQLALCHEMY_FILES = {
    "Dockerfile": python_dockerfile("app:app"),
    "requirements.txt": "flask\ngunicorn\npsycopg[binary]\nsqlalchemy\n",
    "app.py": """\
import os
import flask
import sqlalchemy
engine = sqlalchemy.create_engine(os.environ["DATABASE_URL"])
app = flask.Flask(__name__)
@app.get("/")
def home():
    with engine.connect() as connection:
        return f"{connection.scalar(sqlalchemy.text('SELECT 1'))}\\n"
""",
}


@pytest.mark.campaign
def test_django_is_told_to_allow_its_host_name_and_then_to_migrate(app: ImageApp) -> None:
    app.write(DJANGO_FILES)
    app.shell("flynn resource add postgres")
    with mirrored_stand_ins(app.sandbox, ["python:3.13-slim"]):
        refusal = app.commit_and_push(succeeds=False)
        host, settings = re.findall(r"the host name (\S+)\. Add it to ALLOWED_HOSTS in (\S+)\.", refusal)[0]
        app.write({settings: f"{DJANGO_FILES[settings]}ALLOWED_HOSTS += {[host, DOMAIN]}\n"})
        failure = app.commit_and_push(succeeds=False)
        assert "manage.py migrate" in failure
        app.follow(failure)
    app.check_serves(1)


@pytest.mark.campaign
def test_sqlalchemy_gets_its_spelling_of_the_database_url(app: ImageApp) -> None:
    app.write(SQLALCHEMY_FILES)
    app.shell("flynn resource add postgres")
    with mirrored_stand_ins(app.sandbox, ["python:3.13-slim"]):
        failure = app.commit_and_push(succeeds=False)
        assert "starts with postgresql://" in failure
        app.follow(failure)
    app.check_serves(1)


@pytest.mark.campaign
def test_uv_run_without_root_is_told_not_to_install_again(app: ImageApp) -> None:
    files = {
        "pyproject.toml": '[project]\nname = "shop"\nversion = "1"\n[build-system]\nrequires = ["uv_build"]\n'
        'build-backend = "uv_build"\n',
        "src/shop/__init__.py": "",
        "index.html": "1\n",
        "Dockerfile": "FROM python:3.13-slim\nCOPY --from=astral-sh/uv /uv /bin/\nWORKDIR /app\nCOPY . .\n"
        "RUN uv sync && useradd --create-home app\nUSER app\nEXPOSE 8000\n"
        'CMD ["uv", "run", "python", "-m", "http.server"]\n',
    }
    app.write(files)
    with mirrored_stand_ins(app.sandbox, ["python:3.13-slim", "astral-sh/uv"]):
        app.follow(app.commit_and_push(succeeds=False))
    app.check_serves(1)
