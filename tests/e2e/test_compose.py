"""`flynn compose` with five shapes of compose file, a client without Compose, and stand-in images."""

from __future__ import annotations

import json
import re
import subprocess
import textwrap
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec
import pytest

from controller.model.compose import ComposeInputs
from controller.model.endpoints.compose import RESOLVE_PROJECT
from discovery.wire.errors import NotFound
from tests.support.waiting import wait_until
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import ProcessResult, Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1800)]


@dataclass
class ComposeDirectory:
    """The directory of the project `shop`. Its files can use $REGISTRY."""

    sandbox: Sandbox
    path: Path
    environment: dict[str, str]

    def write(self, name: str, text: str) -> None:
        (self.path / name).parent.mkdir(parents=True, exist_ok=True)
        (self.path / name).write_text(textwrap.dedent(text).lstrip())

    def write_cgi(self, name: str, command: str) -> None:
        self.write(name, f"#!/bin/sh\necho Content-Type: text/plain; echo\n{command}\n")
        (self.path / name).chmod(0o755)

    def try_compose(self, *args: str, **variables: str) -> ProcessResult:
        options = {"cwd": self.path, "environment": self.environment | variables, "timeout_s": 1500}
        return self.sandbox.try_run("flynn", "compose", *args, "-y", **options)  # type: ignore[arg-type]

    def compose(self, *args: str, **variables: str) -> str:
        result = self.try_compose(*args, **variables)
        assert result.status == 0, result.text
        return result.text

    def fail(self, **variables: str) -> str:
        result = self.try_compose("up", **variables)
        assert result.status != 0
        assert "is deployed" not in result.text
        return result.text

    def get(self, service: str, path: str = "/") -> str:
        return self.sandbox.curl(f"shop-{service}.localhost", path).out

    def releases(self) -> dict[str, str]:
        apps = json.loads(self.sandbox.run("flynn", "apps", "--json").out)
        return {app["name"]: app["release_id"] for app in apps if "compose.project" in app["meta"]}


@pytest.fixture
def project(sandbox: Sandbox, registry: LabRegistry, tmp_path: Path) -> Iterator[ComposeDirectory]:
    for name in ("docker", "docker-compose"):
        (tmp_path / name).symlink_to("/bin/false")
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    environment = {"PATH": f"{tmp_path}:{sandbox.environment['PATH']}", "REGISTRY": f"{registry.address}/library"}
    directory = ComposeDirectory(sandbox, tmp_path / "shop", environment)
    yield directory
    directory.try_compose("down", "-p", "shop", "--purge")
    sandbox.run("flynn", "registry", "remove", registry.address)
    assert not directory.releases()
    assert "-check-" not in sandbox.run("flynn", "trash").out


def test_single_service_keeps_its_data_and_domain(project: ComposeDirectory) -> None:
    text = """
        services:
          notes:
            image: $REGISTRY/tiny
            command: sh -c 'echo "$$WORD $$(hostname)" >>/data/index.html; exec httpd -f -p 80 -h /data'
            hostname: notes.example.test
            env_file: app.env
            ports: ["${BIND:-0.0.0.0}:8080:80"]
            volumes: [./data:/data, /etc/localtime:/etc/localtime:ro]
        """
    project.write("compose.yaml", text)
    project.write("app.env", "WORD='pa$word'")
    output = project.compose("up")
    assert ("answered 200" in output, "pa$word" in output) == (True, False)
    project.sandbox.run("flynn", "-a", "shop-notes", "route", "add", "http", "notes.example.test")
    assert "No changes" in project.compose("up")
    project.compose("down")
    assert project.sandbox.http_status("shop-notes.localhost") == 503
    project.compose("up", BIND="127.0.0.1")
    assert project.sandbox.curl("notes.example.test").out == "pa$word notes.example.test\n" * 2
    assert project.sandbox.http_status("shop-notes.localhost") == 404


def test_gateway_reaches_a_private_service_by_every_name(project: ComposeDirectory) -> None:
    text = """
        services:
          gateway:
            image: $REGISTRY/tiny:${TAG:-latest}
            ports: ["80:8080"]
            volumes: [./cgi:/www/cgi-bin:ro]
            secrets: [token]
            depends_on: {the_api: {condition: service_healthy}}
          the_api:
            image: $REGISTRY/tiny
            container_name: box
            environment: [TAG]
            networks: {default: {aliases: [backend]}}
            healthcheck: {test: pidof httpd}
        secrets: {token: {file: token.txt}}
        """
    project.write("compose.yaml", text)
    project.write("token.txt", "one")
    # Only the image's EXPOSE reveals this port.
    project.write_cgi("cgi/all", "for h in the_api box backend; do wget -qO- $h:8080; done; cat /run/secrets/token")
    assert "tiny:missing" in project.fail(TAG="missing")
    assert not project.releases()
    project.compose("up")
    assert project.get("gateway", "/cgi-bin/all") == "tiny\n" * 3 + "one"
    assert project.sandbox.http_status("shop-the-api.localhost") == 404
    before = project.releases()
    project.fail(TAG="missing")
    assert project.releases() == before
    project.write("token.txt", "two")
    project.compose("up")
    assert project.get("gateway", "/cgi-bin/all").endswith("two")
    assert project.releases()["shop-the-api"] == before["shop-the-api"]


def test_refused_files_change_nothing(project: ComposeDirectory) -> None:
    project.write("compose.yaml", "services: [")
    assert "line 1" in project.fail()
    project.sandbox.run("flynn", "create", "shop-b", "-r", "")
    project.write("compose.yaml", "services: {a: {image: a, privileged: true}, b: {image: b}}")
    output = project.fail()
    assert [part for part in ("a: privileged", "shop-b") if part not in output] == []
    assert project.try_compose("down", "--volumes").status == NotFound.exit_code
    project.sandbox.run("flynn", "-a", "shop-b", "delete", "--purge", "-y")


def test_compose_cannot_open_the_nodes_files(project: ComposeDirectory) -> None:
    # This path leaves the directory of the uploaded copies. `flynn` would normalize it, so the API is called directly.
    project.write("node.env", "A=1")
    text = f"services: {{a: {{image: a, env_file: {'../' * 20}{project.path}/node.env}}}}"
    inputs = ComposeInputs(contents=(("/shop/compose.yaml", text.encode()),), files=("/shop/compose.yaml",))
    sandbox = project.sandbox
    key = tomllib.loads((sandbox.home / ".flynnrc").read_text())["cluster"][0]["key"]
    project.write("headers", f"Authorization: Bearer {key}\nContent-Type: application/json\n")
    options = ("-sSk", "--noproxy", "*", "--connect-to", f"::{sandbox.host_ip}:", "-H", f"@{project.path}/headers")
    url = f"https://controller.localhost{RESOLVE_PROJECT(body=inputs).path}"
    assert "node.env not found" in sandbox.run("curl", *options, "-d", msgspec.json.encode(inputs).decode(), url).out


def test_crashing_client_is_retried_and_a_silent_port_is_not_deployed(project: ComposeDirectory) -> None:
    text = """
        services:
          server: {image: $REGISTRY/tiny}
          client:
            image: $REGISTRY/tiny
            restart: always
            depends_on: [server]
            entrypoint: /data/start.sh
            volumes: [/data, ./start.sh:/data/start.sh]
            ports: ["80:80"]
            healthcheck: {test: "true"}
        """
    project.write("compose.yaml", text)
    project.write_cgi("start.sh", "mkdir /data/first-attempt && exit 1; exec nc -ll -p 80 -e echo hello")
    output = project.fail()
    assert "Retrying client" in output
    assert re.search(r"shop-client\b.*HTTP/1\.1.*flynn\.http-port=none", output)


def test_migration_runs_before_the_services_that_share_its_volume(project: ComposeDirectory) -> None:
    text = """
        x-app: &app
          image: $REGISTRY/tiny
          volumes: [data:/data]
          environment: [V]
          depends_on: {schema: {condition: service_completed_successfully}}
        services:
          schema: {<<: *app, depends_on: [], command: sh -c 'test $$V != bad && echo schema$$V >>/data/log'}
          web: {<<: *app, ports: ["80:80"], command: sh -c 'echo web$$V >>/data/log; exec httpd -f -h /data'}
          worker: {<<: *app, depends_on: [web], command: sh -c 'test $$V != crash && exec sleep 9999'}
        volumes: {data: {}}
        """
    project.write("compose.yaml", text)
    output = project.fail(V="bad")
    assert re.search(r"\bschema .*status 1\b", output), "the error names the service and its exit status"
    assert "deployed" not in output.lower()
    project.compose("up", V="1")
    assert "No changes" in project.compose("up", V="1")
    project.compose("up", V="2")
    assert project.get("web", "/log").split() == ["schema1", "web1", "schema2", "web2"]
    project.fail(V="crash")


def test_built_service_and_tcp_profile_survive_a_killed_client(project: ComposeDirectory) -> None:
    text = """
        services:
          site:
            build: {context: site, dockerfile: ci/Dockerfile, target: live, args: [REGISTRY, "WORD=${WORD:-one}"]}
            ports: ["80:8080"]
            deploy: {replicas: 2}
          mail:
            image: $REGISTRY/tiny
            profiles: [mail]
            user: nobody
            entrypoint: [httpd, -f, -h, /www, -p]
            command: ["2525"]
            ports: ["3925:2525"]
        """
    project.write("compose.yaml", text)
    stages = "FROM $REGISTRY/tiny AS live\nARG WORD\nRUN echo $WORD >/www/index.html\nFROM live\nRUN false\n"
    project.write("site/ci/Dockerfile", f"ARG REGISTRY\n{stages}")
    command = ("flynn", "compose", "up", "-y")
    with project.sandbox.start(
        *command, cwd=project.path, environment=project.environment, stdout=subprocess.DEVNULL
    ) as client:
        wait_until("the first app", project.releases, timeout_s=120)
        client.kill()
    wait_until("the site answers without a client", lambda: project.get("site") == "one\n", timeout_s=600)
    project.compose("up")
    assert (project.get("site"), list(project.releases())) == ("one\n", ["shop-site"])
    assert "No changes" in project.compose("up")
    project.compose("up", "--profile", "mail", WORD="two")
    assert project.get("site") == "two\n"
    assert project.sandbox.run("curl", "-sS", f"http://{project.sandbox.host_ip}:3925/").out == "tiny\n"
    before = project.releases()
    project.compose("up", "--profile", "mail", "--pull", WORD="two")
    assert dict(project.releases().items() - before.items()).keys() == {"shop-mail"}
    assert "flynn -a shop-mail delete" in project.compose("up", WORD="two")


def test_development_file_is_built_once_with_only_its_arguments(project: ComposeDirectory) -> None:
    text = """
        x-app: &app
          build: {args: [REGISTRY, MODE]}
          environment: {TOKEN: runtime-secret}
        services:
          one: {<<: *app, ports: ["81:8080"], volumes: [.:/www, /var/run/docker.sock:/var/run/docker.sock]}
          two: {<<: *app, ports: ["82:8080"], volumes: [./cgi-bin:/www/cgi-bin, ./conf:/conf, ./empty:/conf/empty]}
        """
    steps = "ARG MODE TOKEN=none\nRUN echo $MODE $TOKEN >/built\nENV MODE=production\nCOPY cgi-bin /www/cgi-bin\n"
    files = {"compose.yaml": text, "Procfile": "release: false", "conf/seed": "seed\n", "empty": ""}
    for name, content in (files | {"Dockerfile": f"ARG REGISTRY\nFROM $REGISTRY/tiny\n{steps}"}).items():
        project.write(name, content)
    project.write_cgi("cgi-bin/env.sh", "cat /built; echo $MODE $TOKEN $DOCKERFILE_COMPOSE_ARGS")
    project.write_cgi("cgi-bin/save.sh", "cat /built >>/conf/saved; cat /conf/seed /conf/empty /conf/saved")
    assert "--drop-privileges one" in project.fail()
    saved = "seed\n"
    for mode in ("first", "second"):
        output = project.compose("up", "--drop-privileges", "one", MODE=mode)
        assert (output.count("Building Dockerfile"), "flynn env" in output) == (1, False), output
        for service in ("one", "two"):
            assert project.get(service, "/cgi-bin/env.sh") == f"{mode} none\nproduction runtime-secret\n"
        saved += f"{mode} none\n"
        assert project.get("two", "/cgi-bin/save.sh") == saved
    assert "No changes" in project.compose("up", "--drop-privileges", "one", MODE="second")


def test_file_for_coolify_is_rebuilt_when_its_outside_dockerfile_changes(project: ComposeDirectory) -> None:
    text = """
        services:
          web:
            build: {context: web, dockerfile: ../Dockerfile.web, args: [REGISTRY]}
            environment: [SERVICE_FQDN_WEB_8080]
            exclude_from_hc: true
            volumes: ["./missing:/optional:ro", {source: ./note, target: /note, content: inline}]
        """
    project.write("compose.yaml", text)
    project.write_cgi("web/cgi-bin/env.sh", "echo $(cat /built /note) $(ls /optional) $DOCKERFILE_COMPOSE_TEXT")
    for version in ("first", "second"):
        steps = f"RUN echo {version} >/built\nCOPY cgi-bin /www/cgi-bin\n"
        project.write("Dockerfile.web", f"ARG REGISTRY\nFROM $REGISTRY/tiny\n{steps}")
        project.compose("up")
        assert project.get("web", "/cgi-bin/env.sh") == f"{version} inline\n"


def test_databases_become_resources_and_survive_a_rotation(project: ComposeDirectory, registry: LabRegistry) -> None:
    text = """
        services:
          app:
            build: {args: [REGISTRY]}
            ports: ["80:80"]
            depends_on: [db, cache, maria]
            environment: {DATABASE_URL: "postgres://shop:pw@db/shop", REDIS_URL: "redis://cache:6379/1",
                          MY_HOST: maria, MY_USER: shop, MY_PASSWORD: pw, MY_DATABASE: shop}
          db: {image: "postgres:16", environment: {POSTGRES_USER: shop, POSTGRES_PASSWORD: pw}}
          cache: {image: "redis:7"}
          maria: {image: mariadb, environment: {MYSQL_USER: shop, MYSQL_PASSWORD: pw, MYSQL_DATABASE: shop}}
        """
    dockerfile = """
        ARG REGISTRY
        FROM $REGISTRY/debian
        RUN apt-get update && apt-get install -y --no-install-recommends python3-psycopg2 python3-redis python3-pymysql
        COPY app.py /
        CMD ["python3", "/app.py"]
        """
    program = """
        import psycopg2, pymysql, redis
        from os import environ as env
        from wsgiref.simple_server import make_server

        def app(_, respond):
            psycopg2.connect(env["DATABASE_URL"]).cursor().execute("CREATE TABLE t (a int)")
            login = {key: env[f"MY_{key.upper()}"] for key in ("host", "user", "password", "database")}
            pymysql.connect(**login).cursor().execute("CREATE TABLE IF NOT EXISTS t (a int)")
            respond("200 OK", [])
            return [b"%d" % redis.from_url(env["REDIS_URL"]).incr("hits")]

        make_server("", 80, app).serve_forever()
        """
    for name, content in {"compose.yaml": text, "Dockerfile": dockerfile, "app.py": program}.items():
        project.write(name, content)
    registry.add("debian")
    project.compose("up")
    hits = int(project.get("app"))
    project.sandbox.run("flynn", "-a", "shop-app", "resource", "rotate", "shop-db")
    assert int(project.get("app")) > hits
    assert "No changes" in project.compose("up")


def test_ports_get_names_and_paths_until_the_label_drops_them(project: ComposeDirectory) -> None:
    text = """
        services:
          front:
            image: $REGISTRY/tiny
            command: sh -c 'mkdir /c; echo console >/c/index.html; httpd -p 9001 -h /c; exec httpd -f -p 80 -h /www'
            labels: {flynn.routes: "80$MORE"}
          api:
            image: $REGISTRY/tiny
            command: sh -c 'mkdir /www/api; echo api >/www/api/index.html; exec httpd -f -p 80 -h /www'
            labels: {flynn.routes: 80=front/api}
        """
    project.write("compose.yaml", text)
    assert "http://shop-console." in project.compose("up", MORE=",9001=console")
    assert project.get("front") + project.get("front", "/api/") + project.get("console") == "tiny\napi\nconsole\n"
    project.sandbox.run("flynn", "-a", "shop-front", "route", "add", "http", "manual.example.test")
    assert "No changes" in project.compose("up", MORE=",9001=console")
    assert re.search(r"shop-front\b.* http://shop-closed\.", project.fail(MORE=",9002=closed"))
    assert project.get("console") == "console\n", "the failed deploy is undone with its routes"
    assert project.sandbox.http_status("shop-closed.localhost") == 404
    project.compose("up", MORE="")
    assert project.sandbox.http_status("shop-console.localhost") == 404
    assert project.sandbox.curl("manual.example.test").out == "tiny\n"
