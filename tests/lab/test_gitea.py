"""Hooks, commit statuses, checks, tags and compose projects between a real Gitea and a real node."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.production.tickets_checkout import TicketsCheckout
from tests.support.gitea import GiteaServer, running_gitea
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.sandbox import ProcessResult

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1200)]
FLYNN = ("flynn", "-a", "shop")
COMPOSE_FILE = """
x-database: &database
  DATABASE_URL: postgres://postgres:secret@db/postgres
services:
  db:
    image: postgres:17
    environment: {POSTGRES_PASSWORD: secret}
  migrate:
    build: {context: api, dockerfile: migrate.Dockerfile}
    environment: *database
    depends_on: [db]
  api:
    build: api
    expose: [8080]
    environment: *database
    depends_on: {migrate: {condition: service_completed_successfully}}
  web:
    build: web
    expose: [80]
    depends_on: [api]
"""
WEB_DOCKERFILE = """
FROM scratch
COPY . /
COPY --chmod=755 api /cgi-bin/
CMD ["/busybox", "httpd", "-f"]
"""
WEB_CGI = """#!/busybox sh
printf 'Status: 200 OK\\r\\n\\r\\n'
/busybox wget -qO- "http://api:8080$REQUEST_URI"
"""
PUSH_SCRIPT = """
set -e
export EMAIL=me@lab.test
cd "$(mktemp -d)"
git clone -q "$1" .
flynn -a shop-api remote add
printf pushed >web/index.html
git commit -q -a -m Pushed
git push flynn main
"""


def fetch(node: Machine, url: str = "http://shop.flynn.test") -> str:
    return node.run("curl", "-sS", "--noproxy", "*", "--connect-to", "::127.0.0.1:", url)


def try_connect(node: Machine, gitea: GiteaServer, *options: str, token: str = "") -> ProcessResult:
    arguments = ("source", "set", gitea.clone.url, "--forge", "gitea", "--token-stdin", *options)
    return node.try_run(*FLYNN, *arguments, stdin=token or gitea.token)


def connect(node: Machine, gitea: GiteaServer, *options: str) -> None:
    """The command succeeds only if Gitea's test delivery has arrived."""
    result = try_connect(node, gitea, *options)
    assert result.status == 0, result.text


def app_and_resource_names(node: Machine) -> set[str]:
    lists = (node.run("flynn", "apps", "--json"), node.run("flynn", "resource", "list", "--all", "--json"))
    return {item["name"] for text in lists for item in json.loads(text)}


def only_job(node: Machine, app: str) -> Any:
    (job,) = (job for job in json.loads(node.run("flynn", "-a", app, "ps", "--json")) if job["state"] == "up")
    return job


def can_connect(node: Machine, client_app: str, server_app: str) -> bool:
    server = only_job(node, server_app)
    command = ("timeout", "5", "wget", "-qO-", f"http://{server['host_ip']}:{server['ports'][0]}")
    return node.try_run("hostd", "exec", only_job(node, client_app)["id"], "--", *command).status == 0


@pytest.fixture
def gitea(lab: Lab, node: Machine, tmp_path: Path) -> Iterator[GiteaServer]:
    """Gitea with a repository whose page says "one", and the empty app `shop`."""
    with running_gitea(lab.gateway, node, tmp_path) as server:
        server.push("one")
        wait_until("Gitea has registered the push", lambda: server.call("branches/main"))
        node.run("flynn", "create", "shop")
        yield server
        node.try_run("flynn", "compose", "down", "-p", "shop", "--purge", "-y")
        node.try_run(*FLYNN, "delete", "--purge", "-y")


def test_source_has_a_hook_and_statuses_until_it_is_removed(node: Machine, gitea: GiteaServer) -> None:
    result = try_connect(node, gitea, token="wrong")
    assert (result.status != 0, "401" in result.err, gitea.call("hooks")) == (True, True, []), result.text
    result = try_connect(node, gitea, "--branch", "absent")
    assert (result.status != 0, "absent" in result.err) == (True, True), result.text
    connect(node, gitea)
    assert fetch(node) == "one"
    (hook,) = gitea.call("hooks")
    assert hook["config"]["url"].startswith("https://gitreceive.")

    commit = gitea.push("two")
    url = gitea.wait_for_status(commit, "flynn/shop", "success")["target_url"]
    attempt, *_ = json.loads(node.run(*FLYNN, "deploys", "--json"))
    assert (attempt["commit"], fetch(node)) == (commit, "two")
    assert url.endswith(f"/apps/shop/attempts/{attempt['number']}")

    node.run(*FLYNN, "review", "enable")
    commit = gitea.push("fixed", "fix")
    gitea.call("pulls", {"title": "Fix", "head": "fix", "base": "main"})
    url = gitea.wait_for_status(commit, "flynn/shop/review", "success")["target_url"]
    assert fetch(node, url) == "fixed"

    node.run(*FLYNN, "source", "remove")
    assert (gitea.call("hooks"), fetch(node)) == ([], "two")


def test_only_a_commit_whose_checks_pass_is_deployed(node: Machine, gitea: GiteaServer) -> None:
    connect(node, gitea)
    connect(node, gitea, "--wait-for-checks", "10m", "--no-deploy")
    superseded = gitea.push("superseded")
    gitea.wait_for_status(superseded, "flynn/shop", "pending")
    broken = gitea.push("broken")
    gitea.wait_for_status(superseded, "flynn/shop", "warning")
    for name, state in {"a": "pending", "b": "success", "unit": "failure", "y": "success", "z": "success"}.items():
        gitea.set_check(broken, name, state)  # They fill several pages.
    gitea.wait_for_status(broken, "flynn/shop", "failure")
    deliveries = json.loads(node.run(*FLYNN, "webhook", "show", "--json"))["deliveries"]
    assert any(item["commit"] == broken and "unit" in item["message"].split() for item in deliveries), deliveries

    good = gitea.push("good")
    gitea.wait_for_status(good, "flynn/shop", "pending")
    (controller,) = json.loads(node.run("flynn", "-a", "controller", "ps", "--json"))
    node.run("hostd", "signal", controller["id"], "KILL")
    assert fetch(node) not in ("superseded", "broken", "good")
    gitea.set_check(good, "unit", "success")
    gitea.wait_for_status(good, "flynn/shop", "success")
    assert fetch(node) == "good"


def test_tag_is_deployed_instead_of_the_branch(node: Machine, gitea: GiteaServer) -> None:
    connect(node, gitea, "--tag", "v*", "--no-deploy")
    tagged, broken = gitea.push("tagged"), gitea.push("later", Procfile="release: false")
    for tag, commit, state in (("v1.9", tagged, "success"), ("v1.10", broken, "failure")):
        gitea.clone.git("tag", "--annotate", "--message", "Release", tag, commit)
        gitea.clone.git("push", "--quiet", "origin", tag)
        gitea.wait_for_status(commit, "flynn/shop", state)
        assert fetch(node) == "tagged"
    assert gitea.token not in node.run(*FLYNN, "webhook", "log") + node.run("flynn", "-a", "controller", "log")


def test_commits_and_pull_requests_deploy_a_whole_project(node: Machine, gitea: GiteaServer) -> None:
    production = "http://shop-web.flynn.test"
    TicketsCheckout(gitea.clone.directory / "api").write_next_version()
    (gitea.clone.directory / "web").mkdir()
    shutil.copy("/bin/busybox", gitea.clone.directory / "web")
    web_files = {"web/Dockerfile": WEB_DOCKERFILE, "web/api": WEB_CGI, "web/index.html": "one"}
    gitea.push("", **web_files, **{"deploy.yaml": COMPOSE_FILE})
    result = try_connect(node, gitea, "--compose", "deploy.yaml")
    attempt, *_ = json.loads(node.run(*FLYNN, "deploys", "--json"))
    assert (attempt["state"], "shop-web.flynn.test" in result.text) == ("needs_approval", True), result.text
    node.run(*FLYNN, "deploys", "approve", str(attempt["number"]), "-y")
    fetch(node, f"{production}/cgi-bin/api/order?production")
    assert json.loads(fetch(node, f"{production}/cgi-bin/api/tickets")).keys() == {"production"}

    api_job = only_job(node, "shop-api")
    gitea.wait_for_status(gitea.push("", **{"web/index.html": "two"}), "flynn/shop", "success")
    assert fetch(node, production) == "two"
    assert only_job(node, "shop-api")["id"] == api_job["id"]
    log = node.run(*FLYNN, "deploys", "log")
    assert set(re.findall(r"Building (shop-\w+)", log)) == {"shop-web"}

    node.run("bash", "-c", PUSH_SCRIPT, "bash", gitea.clone.git("remote", "get-url", "origin"))
    assert fetch(node, production) == "pushed"

    label = "    labels: {traefik.enable: 'true', traefik.http.routers.a.rule: 'Host(`bank.example.com`)'}\n"
    commit = gitea.push("", **{"deploy.yaml": COMPOSE_FILE + label})
    wait_until("the deploy waits", lambda: "approve" in str(gitea.call(f"statuses/{commit}")), 180)
    assert "bank.example.com" not in node.run("flynn", "-a", "shop-web", "route")
    assert fetch(node, production) == "pushed"

    node.run(*FLYNN, "review", "enable")
    names = app_and_resource_names(node)
    commit = gitea.push("", "fix", **{"web/index.html": "fixed"})
    pull = gitea.call("pulls", {"title": "Fix", "head": "fix", "base": "main"})
    review = gitea.wait_for_status(commit, "flynn/shop/review", "success")["target_url"]
    assert (fetch(node, review), fetch(node, production)) == ("fixed", "pushed")
    fetch(node, f"{review}/cgi-bin/api/order?review")
    assert json.loads(fetch(node, f"{review}/cgi-bin/api/tickets")).keys() == {"review"}
    assert json.loads(fetch(node, f"{production}/cgi-bin/api/tickets")).keys() == {"production"}
    assert can_connect(node, "shop-api", "shop-web")
    assert not can_connect(node, "shop-review-fix-api", "shop-web")

    gitea.call(f"pulls/{pull['number']}", {"state": "closed"}, method="PATCH")
    wait_until("the review copy is deleted", lambda: app_and_resource_names(node) == names, 180)
