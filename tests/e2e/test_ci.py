"""`flynn deploy` and webhooks, through the router and without an SSH key."""

from __future__ import annotations

import json
import signal
import subprocess
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from controller.model.errors import DeploymentFailed
from discovery.wire.errors import Unauthorized
from tests.e2e.support import BUILD_TIMEOUT_S, kill_main_process, up_jobs_of
from tests.support.forge import TOKEN, ForgeRequest, ServedRepository, pull_event, push_event, serve_repository
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
FLYNN = ("flynn", "-a", "ci")
SLEEPING_PROCFILE = "release: echo sleeping; until [ -e /tmp/wake ]; do sleep 0.2; done"


@pytest.fixture
def ci_environment(sandbox: Sandbox, tmp_path: Path) -> Iterator[dict[str, str]]:
    """Create the app, and yield the variables of a CI job with an empty home directory."""
    cluster = tomllib.loads((sandbox.home / ".flynnrc").read_text())["cluster"][0]
    environment = {f"FLYNN_{name.upper()}": cluster[name] for name in ("key", "pin", "address")}
    sandbox.run("flynn", "create", "ci")
    yield environment | {"FLYNN_DOMAIN": "flynn.test", "HOME": str(tmp_path)}
    sandbox.run(*FLYNN, "delete", "--purge", "-y")


@dataclass
class LabForge:
    sandbox: Sandbox
    repository: ServedRepository
    url: str
    secret: str
    ca_file: Path

    def send(self, request: ForgeRequest, secret: str = "") -> Any:
        headers = [f"-H{name}: {value}" for name, value in request.headers(secret or self.secret).items()]
        options = ("--noproxy", "*", "--cacert", str(self.ca_file), "--connect-to", f"::{self.sandbox.host_ip}:")
        command = ("curl", "-sS", *options, *headers, "--data-binary", "@-", self.url)
        return json.loads(self.sandbox.run(*command, stdin=request.body.decode()).out)

    def wait_for_result(self, number: int) -> Any:
        def result() -> Any:
            log = json.loads(self.sandbox.run(*FLYNN, "webhook", "log", str(number), "--json").out)
            return log["delivery"]["state"] not in ("queued", "running") and log["delivery"]

        return wait_until("the delivery has a result", result, BUILD_TIMEOUT_S)

    def deliver(self, request: ForgeRequest) -> str:
        return str(self.wait_for_result(self.send(request)["number"])["state"])


@pytest.fixture
def forge(sandbox: Sandbox, ci_environment: dict[str, str], tmp_path: Path) -> Iterator[LabForge]:
    with serve_repository(tmp_path, sandbox.gateway) as repository:
        arguments = ("webhook", "add", repository.url, "--token-stdin", "--json")
        webhook = json.loads(sandbox.run(*FLYNN, *arguments, stdin=TOKEN).out)
        (tmp_path / "ca.pem").write_text(sandbox.run("flynn", "cert", "ca").out)
        forge = LabForge(sandbox, repository, webhook["url"], webhook["secret"], tmp_path / "ca.pem")
        refusal = wait_until("the route has a certificate", lambda: forge.send(push_event(), "forged"))
        assert refusal["code"] == Unauthorized.code
        yield forge


def sleeping_job_id(sandbox: Sandbox) -> str:
    """Return the app's running one-off job that has printed `sleeping`, or an empty string.

    The word must end a line, because a build prints the whole release command, which contains it too.
    """
    ids = [job["id"] for job in json.loads(sandbox.run(*FLYNN, "ps", "--json").out) if not job["type"]]
    return next((id for id in ids if "sleeping\n" in sandbox.run(*FLYNN, "log", "--job", id).out), "")


def wake(sandbox: Sandbox, job_id: str) -> None:
    """Let the command of `SLEEPING_PROCFILE` succeed. This fails if its job has been stopped."""
    sandbox.run("hostd", "exec", job_id, "--", "touch", "/tmp/wake")


def test_directory_is_deployed_only_if_it_answers(
    sandbox: Sandbox, ci_environment: dict[str, str], tmp_path: Path
) -> None:
    files = {"index.html": "one", "private.txt": "secret", ".gitignore": "private.txt"}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    assert "Application deployed" in sandbox.run(*FLYNN, "deploy", cwd=tmp_path, environment=ci_environment).out
    assert "secret" not in sandbox.curl("ci.flynn.test", "/private.txt").out
    assert {path.name for path in tmp_path.iterdir()} == files.keys(), "no configuration is written"

    (tmp_path / "index.html").write_text("two")
    (tmp_path / "Procfile").write_text(SLEEPING_PROCFILE)
    with sandbox.start(*FLYNN, "deploy", cwd=tmp_path, environment=ci_environment, stdout=subprocess.PIPE) as deploy:
        try:
            assert "sleeping" in map(str.strip, deploy.stdout or ())
            job_id = sleeping_job_id(sandbox)
        finally:
            deploy.send_signal(signal.SIGINT)
    assert deploy.returncode == 130
    wake(sandbox, job_id)
    wait_until("the deploy has continued", lambda: sandbox.curl("ci.flynn.test").out == "two", BUILD_TIMEOUT_S)

    sandbox.run(*FLYNN, "deployment", "timeout", "5")
    (tmp_path / "Procfile").write_text("web: sleep 600")
    result = sandbox.try_run("sh", "-c", "tar -cz . | flynn -a ci deploy -", cwd=tmp_path, environment=ci_environment)
    assert result.status == DeploymentFailed.exit_code, result.text
    assert "Application deployed" not in result.text
    assert sandbox.curl("ci.flynn.test").out == "two"


def test_webhook_deploys_the_branch_and_review_apps(sandbox: Sandbox, forge: LabForge) -> None:
    old_push = push_event("gitlab", forge.repository.commit({"index.html": "old"}))
    assert forge.deliver(push_event("github", forge.repository.commit({"index.html": "new"}))) == "deployed"
    assert forge.deliver(old_push) == "skipped"

    forge.repository.commit({"index.html": "fixed"}, "fix")
    assert forge.deliver(pull_event("forgejo", "opened")) == "ignored"
    sandbox.run(*FLYNN, "review", "enable")
    assert forge.deliver(pull_event("forgejo", "opened", is_fork=True)) == "ignored"
    assert forge.deliver(pull_event("forgejo", "opened")) == "deployed"
    assert sandbox.curl("ci-review-fix.flynn.test").out == "fixed"
    assert forge.deliver(pull_event("forgejo", "closed", 1)) == "deleted"
    assert forge.deliver(pull_event("forgejo", "opened")) == "ignored"
    assert "ci-review-fix" not in sandbox.run("flynn", "apps").out

    sandbox.run(*FLYNN, "deployment", "timeout", "5")
    broken_push = push_event("github", forge.repository.commit({"Procfile": "web: sleep 600"}))
    delivery = forge.wait_for_result(forge.send(broken_push)["number"])
    assert delivery["state"] == "failed"
    assert "ci-web-" in delivery["message"], "the reason names the job that did not start"
    output = sandbox.run(*FLYNN, "webhook", "log").out
    assert delivery["message"].splitlines()[0] in output
    assert "Application deployed" not in output
    assert sandbox.curl("ci.flynn.test").out == "new"
    assert TOKEN not in sandbox.run(*FLYNN, "webhook").out + sandbox.run(*FLYNN, "log").out


@pytest.mark.parametrize("service", ["gitreceive", "controller"])
def test_interrupted_and_queued_deliveries_are_resumed(sandbox: Sandbox, forge: LabForge, service: str) -> None:
    forge.repository.commit({"index.html": "one", "Procfile": SLEEPING_PROCFILE})
    first = forge.send(push_event())["number"]
    job_id = wait_until("the release command runs", lambda: sleeping_job_id(sandbox), BUILD_TIMEOUT_S)
    latest_commit = forge.repository.commit({"index.html": "two", "Procfile": "release: true"})
    second = forge.send(push_event())["number"]
    kill_main_process(up_jobs_of(sandbox, service)[0])
    wake(sandbox, job_id)
    wait_until("the controller answers", lambda: sandbox.try_run(*FLYNN, "ps").status == 0, BUILD_TIMEOUT_S)

    # The service was killed before the release command could end, so the first attempt cannot have had a result.
    # The next attempt takes the branch's latest commit, which leaves nothing to deploy for the queued delivery.
    interrupted, queued = forge.wait_for_result(first), forge.wait_for_result(second)
    assert (interrupted["state"], interrupted["commit"]) == ("deployed", latest_commit)
    assert interrupted["attempt_count"] > 1
    assert (queued["state"], queued["commit"]) == ("skipped", latest_commit)
    assert sandbox.curl("ci.flynn.test").out == "two"
    assert not sleeping_job_id(sandbox)
