"""Each piece of advice that a Dockerfile's build prints leads to a serving app.

tests/e2e/test_docker_differential.py does the same for the ways around the differences from Docker.
"""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest

from vagrant.lab.apps import commit
from vagrant.lab.registry import LabRegistry, open_registry
from vagrant.lab.sandbox import ProcessResult, Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
SERVE = "httpd -f -p $PORT -h /www"
PAGE = "followed\n"
COPY_PAGE = "COPY page /www/index.html\n"
CONNECT = 'address=${REDIS_URL##*@}; address=${address%/*}; echo "$address"; nc ${address%:*} ${address#*:} -e true'
WORKSPACE_FILES = {
    "package.json": '{"workspaces": ["apps/*"]}',
    "package-lock.json": "{}",
    "apps/api/package.json": "{}",
}


@dataclass(frozen=True)
class AdviceCase:
    """A repository, which also has the file `page`, and the advice that its first push must print.

    `lead` is the text before the command, or the whole advice if it has none. `edit` then holds the files to change.
    `placeholders` are what the user fills in. `preparation` is a shell command that runs before the first push.
    """

    files: dict[str, str]
    lead: str
    variables: tuple[str, ...] = ()
    preparation: str = "true"
    placeholders: dict[str, str] = field(default_factory=dict)
    edit: dict[str, str] = field(default_factory=dict)


def dockerfile(steps: str = "") -> dict[str, str]:
    return {"Dockerfile": f"FROM tiny\n{steps}\n{COPY_PAGE}"}


def needing(variable: str, message: str) -> dict[str, str]:
    """Return a Dockerfile whose step fails with a tool's message unless it has a variable, which it does not name."""
    script = f'[ -n "${variable}" ] || {{ echo "{message}"; exit 1; }}'
    return {**dockerfile("COPY tool /\nRUN sh /tool"), "tool": script}


CASES = {
    "withheld-variable": AdviceCase(needing("API_URL", "API_URL is not set"), "every step", ("API_URL=a",)),
    "withheld-secret": AdviceCase(
        dockerfile('RUN test "$TOKEN"'),
        "use RUN --mount=type=secret,id=NAME,env=NAME",
        ("TOKEN=a",),
        edit=dockerfile('RUN --mount=type=secret,id=TOKEN,env=TOKEN test "$TOKEN"'),
    ),
    "misspelled-instruction": AdviceCase(dockerfile("COPPY page /"), "is misspelled", edit=dockerfile("COPY page /")),
    "missing-variable": AdviceCase(
        needing("API_KEY", "Set the API_KEY environment variable"), "the variable API_KEY", placeholders={"VALUE": "a"}
    ),
    "missing-database": AdviceCase(needing("REDIS_URL", "REDIS_URL is not set"), "no such database yet"),
    "version-from-git": AdviceCase(
        needing("SETUPTOOLS_SCM_PRETEND_VERSION", "unable to detect version for /app"),
        "To supply it",
        placeholders={"=VERSION": "=1.0"},
    ),
    "legacy-openssl": AdviceCase(needing("NODE_OPTIONS", "ERR_OSSL_EVP_UNSUPPORTED"), "To run them"),
    "peer-dependencies": AdviceCase(needing("NPM_CONFIG_LEGACY_PEER_DEPS", "npm error code ERESOLVE"), "them anyway"),
    "warnings-as-errors": AdviceCase(
        needing("CI", "Treating warnings as errors because process.env.CI = true"), "To allow warnings"
    ),
    "memory": AdviceCase(
        dockerfile("RUN set -o pipefail; dd if=/dev/zero bs=1200M count=1 | dd of=/dev/null bs=1200M iflag=fullblock"),
        "If the node has more",
        preparation="flynn limit set build memory=2G",
    ),
    "own-memory-limit": AdviceCase(
        dockerfile("RUN dd if=/dev/zero of=/dev/null bs=400M count=1"),
        "remove it",
        preparation="flynn limit set build memory=256M",
    ),
    "migration-in-the-build": AdviceCase(
        dockerfile(f"ARG REDIS_URL\nRUN {CONNECT}"),
        "Move migrations to the Procfile: `release: COMMAND`",
        preparation="flynn resource add redis",
        edit={**dockerfile(), "Procfile": f"release: {CONNECT}"},
    ),
    "unreachable-server": AdviceCase(
        dockerfile("RUN wget http://unknown.invalid || { echo 'Could not resolve host'; exit 1; }"),
        "Check the address",
        edit=dockerfile("RUN wget -O /dev/null http://@REGISTRY@/v2/"),
    ),
    "required-secret": AdviceCase(
        dockerfile("RUN --mount=type=secret,id=npm-token,required true"), "Set it", placeholders={"VALUE": "a"}
    ),
    "unknown-target": AdviceCase(dockerfile(), "its last stage", ("DOCKERFILE_TARGET=unknown",)),
    "unknown-path": AdviceCase(
        dockerfile(), "the app's directory", ("DOCKERFILE_PATH=unknown",), placeholders={"=PATH": "=Dockerfile"}
    ),
    "unknown-context": AdviceCase(
        dockerfile(), "the app's directory", ("DOCKERFILE_CONTEXT=unknown",), placeholders={"=PATH": "=."}
    ),
    "other-name": AdviceCase({"docker/Dockerfile.prod": dockerfile()["Dockerfile"]}, "docker/Dockerfile.prod"),
    "subdirectory": AdviceCase(
        {"api/Dockerfile": "FROM tiny\nCOPY . /www\n", "api/index.html": PAGE}, "which has Dockerfile"
    ),
    "subdirectory-that-copies-from-the-root": AdviceCase(
        {"apps/api/Dockerfile": dockerfile()["Dockerfile"]}, "which has Dockerfile"
    ),
    "subdirectory-without-an-app": AdviceCase(
        {"image/Dockerfile": "FROM tiny\nCOPY . /app\nRUN cp /app/page /www/index.html\n"}, "which has Dockerfile"
    ),
    "dockerfile-beside-a-static-site": AdviceCase(
        {"index.html": "", "docker/Dockerfile": dockerfile()["Dockerfile"]}, "Dockerfile instead"
    ),
    "member-of-a-workspace": AdviceCase(
        {**WORKSPACE_FILES, "apps/api/Dockerfile": "FROM tiny\nCOPY . /app\nRUN cp /app/page /www/index.html\n"},
        "which has Dockerfile",
    ),
    "failed-buildpack": AdviceCase(
        {**dockerfile(), "package.json": '{"engines": {"node": "none"}}', "Procfile": f"web: {SERVE}"},
        "the Dockerfile instead",
    ),
    "no-command": AdviceCase(
        dockerfile("CMD []"),
        "add `web: COMMAND` or `worker: COMMAND` to a Procfile",
        edit={"Procfile": f"web: {SERVE}"},
    ),
    "no-web-process": AdviceCase({**dockerfile(), "Procfile": "worker: sleep 900"}, "To serve them"),
    "no-files": AdviceCase({"Dockerfile": "FROM scratch\nCMD a\n"}, "use another base image", edit=dockerfile()),
    "unknown-image": AdviceCase(
        {"Dockerfile": "FROM @REGISTRY@/unknown\n"}, "check the image's name", edit=dockerfile()
    ),
    "ignored-file": AdviceCase(
        {**dockerfile(), ".dockerignore": "page"}, "what .dockerignore lists", edit={".dockerignore": ""}
    ),
    "file-missing-in-a-stage": AdviceCase(
        dockerfile("FROM tiny\nCOPY --from=0 /built /"),
        "create the file at this path",
        edit=dockerfile("RUN touch /built\nFROM tiny\nCOPY --from=0 /built /"),
    ),
    "no-repository": AdviceCase(
        dockerfile("RUN echo 'fatal: not a git repository'; false"),
        "use the variable SOURCE_COMMIT",
        edit=dockerfile("RUN test ${#SOURCE_COMMIT} = 40"),
    ),
}


class AdvisedApp:
    """A new app with a repository."""

    def __init__(self, sandbox: Sandbox, directory: Path) -> None:
        self._sandbox = sandbox
        self._directory = directory

    def run(self, command: str, stdin: str = "") -> None:
        self._sandbox.run("sh", "-c", command, cwd=self._directory, stdin=stdin)

    def push(self, files: dict[str, str]) -> ProcessResult:
        for name, text in files.items():
            (self._directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self._directory / name).write_text(text)
        (self._directory / "version").touch()
        with (self._directory / "version").open("a") as file:
            file.write("next\n")
        commit(self._sandbox, self._directory, "Change")
        return self._sandbox.try_run("git", "push", "flynn", "main", cwd=self._directory)

    def follow(self, log: str, lead: str, placeholders: dict[str, str], stdin: str = "") -> None:
        """Run the printed command after `lead`, and push again unless it does that itself."""
        match = re.search(rf"{re.escape(lead)}(?:: | `)(flynn [^`\n]*)", log)
        assert match, log
        command = match[1].strip()
        for placeholder, value in placeholders.items():
            command = command.replace(placeholder, value)
        self.run(command, stdin)
        if "git push" not in command:
            assert self.push({}).status == 0

    def page(self) -> str:
        return self._sandbox.curl("advised.flynn.test").out


@pytest.fixture
def app(sandbox: Sandbox, registry: LabRegistry, registered_key: None) -> Iterator[AdvisedApp]:
    directory = sandbox.directory / "advised"
    sandbox.run("git", "init", "-q", "-b", "main", str(directory))
    sandbox.run("flynn", "create", "advised", cwd=directory)
    sandbox.run("flynn", "registry", "mirror", registry.address, "--insecure")
    (directory / "page").write_text(PAGE)
    yield AdvisedApp(sandbox, directory)
    sandbox.run("flynn", "delete", "--purge", "-y", cwd=directory)
    sandbox.run("rm", "-r", str(directory))


@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_advice_of_a_build_leads_to_a_serving_app(app: AdvisedApp, registry: LabRegistry, case: AdviceCase) -> None:
    if case.variables:
        app.run(f"flynn env set {' '.join(case.variables)}")
    app.run(case.preparation)

    def push(files: dict[str, str]) -> ProcessResult:
        return app.push({name: text.replace("@REGISTRY@", registry.address) for name, text in files.items()})

    log = push(case.files).text
    assert app.page() != PAGE
    if case.edit:
        assert case.lead in log
        assert push(case.edit).status == 0
    else:
        app.follow(log, case.lead, case.placeholders)
    assert app.page() == PAGE


@pytest.mark.campaign
def test_advice_for_an_old_python_package_leads_to_a_serving_app(app: AdvisedApp, registry: LabRegistry) -> None:
    steps = f'RUN python -c "import cgi"\n{COPY_PAGE}CMD python -m http.server --directory /www $PORT\n'
    log = app.push({"Dockerfile": f"FROM {registry.add('python:3.13-slim')}\n{steps}"}).text
    (series,) = set(re.findall(r"needs Python (\S+) or older\. .* or change the base image", log))
    assert app.push({"Dockerfile": f"FROM {registry.add(f'python:{series}-slim')}\n{steps}"}).status == 0
    assert app.page() == PAGE


def test_advice_for_a_private_image_leads_to_a_serving_app(app: AdvisedApp, sandbox: Sandbox) -> None:
    with open_registry(sandbox.gateway, password="sesame") as private:
        app.run(f"flynn registry add {private.address} --insecure")
        log = app.push({"Dockerfile": f"FROM {private.add('tiny')}\n{COPY_PAGE}"}).text
        placeholders = {"USER": f"{private.username} --password-stdin"}
        app.follow(log, "if it is private, run", placeholders, stdin=private.password)
    assert app.page() == PAGE


class RateLimitHandler(BaseHTTPRequestHandler):
    """A registry that refuses every download, with the error of the OCI distribution specification."""

    def do_GET(self) -> None:
        is_ping = self.path == "/v2/"
        body = b"{}" if is_ping else b'{"errors": [{"code": "TOOMANYREQUESTS", "message": "limit reached"}]}'
        self.send_response(HTTPStatus.OK if is_ping else HTTPStatus.TOO_MANY_REQUESTS)
        self.send_header("Content-Type", "application/json")
        self.send_header("Retry-After", "0")
        self.end_headers()
        self.wfile.write(body)


@pytest.mark.parametrize("cause", ["limits downloads", "is unreachable"])
def test_advice_for_an_unusable_registry_leads_to_a_serving_app(
    app: AdvisedApp, sandbox: Sandbox, registry: LabRegistry, cause: str
) -> None:
    with HTTPServer((sandbox.gateway, 0), RateLimitHandler) as server:
        host = f"{sandbox.gateway}:{server.server_port if cause == 'limits downloads' else 1}"
        threading.Thread(target=server.serve_forever).start()
        try:
            app.run(f"flynn registry add {host} --insecure")
            log = app.push({"Dockerfile": f"FROM {host}/library/tiny\n{COPY_PAGE}"}).text
            assert ("limits downloads" if cause == "limits downloads" else "that this node can reach it") in log
            app.follow(log, "To use a mirror", {"MIRROR": registry.address, "HOST": host})
        finally:
            server.shutdown()
    assert app.page() == PAGE
