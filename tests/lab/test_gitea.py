"""Commit statuses, checks and tags between a real Gitea and a real node."""

from __future__ import annotations

import http.client
import json
import threading
from collections.abc import Iterator
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import urlsplit

import pytest

from tests.support.gitea import GiteaServer, running_gitea
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1200)]
FLYNN = ("flynn", "-a", "shop")


def fetch(node: Machine, url: str = "http://shop.flynn.test") -> str:
    return node.run("curl", "-sS", "--noproxy", "*", "--connect-to", "::127.0.0.1:", url)


def add_webhook(node: Machine, gitea: GiteaServer, *options: str) -> dict[str, str]:
    arguments = ("webhook", "add", gitea.clone.url, "--forge", "gitea", "--token-stdin", "--json", *options)
    return dict(json.loads(node.run(*FLYNN, *arguments, stdin=gitea.token)))


@pytest.fixture(scope="module")
def gitea(lab: Lab, node: Machine, tmp_path_factory: pytest.TempPathFactory) -> Iterator[GiteaServer]:
    """The cluster's domain is not in DNS, so a relay passes Gitea's deliveries to the router."""

    class DeliveryRelay(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            with closing(http.client.HTTPConnection(node.address, timeout=60)) as router:
                router.request("POST", self.path, body, dict(self.headers) | {"Host": "gitreceive.flynn.test"})
                self.send_response(router.getresponse().status)
            self.end_headers()

    with (
        running_gitea(lab.gateway, tmp_path_factory.mktemp("clone")) as server,
        ThreadingHTTPServer(("127.0.0.1", 0), DeliveryRelay) as relay,
    ):
        node.run("flynn", "create", "shop")
        webhook = add_webhook(node, server)
        url = f"http://127.0.0.1:{relay.server_port}{urlsplit(webhook['url']).path}"
        config = {"url": url, "secret": webhook["secret"], "content_type": "json"}
        server.call("hooks", {"type": "gitea", "active": True, "events": ["push", "pull_request"], "config": config})
        threading.Thread(target=relay.serve_forever).start()
        yield server
        relay.shutdown()


def test_push_and_pull_request_get_a_status_with_their_url(node: Machine, gitea: GiteaServer) -> None:
    commit = gitea.push("one")
    assert gitea.wait_for_status(commit, "flynn/shop", "pending")["target_url"].endswith("/apps/shop")
    url = gitea.wait_for_status(commit, "flynn/shop", "success")["target_url"]
    assert fetch(node, url) == "one"

    node.run(*FLYNN, "review", "enable")
    commit = gitea.push("fixed", "fix")
    gitea.call("pulls", {"title": "Fix", "head": "fix", "base": "main"})
    url = gitea.wait_for_status(commit, "flynn/shop/review", "success")["target_url"]
    assert fetch(node, url) == "fixed"


def test_only_a_commit_whose_checks_pass_is_deployed(node: Machine, gitea: GiteaServer) -> None:
    add_webhook(node, gitea, "--wait-for-checks", "10m")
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
    add_webhook(node, gitea, "--tag", "v*")
    tagged, broken = gitea.push("tagged"), gitea.push("later", Procfile="release: false")
    for tag, commit, state in (("v1.9", tagged, "success"), ("v1.10", broken, "failure")):
        gitea.clone.git("tag", "--annotate", "--message", "Release", tag, commit)
        gitea.clone.git("push", "--quiet", "origin", tag)
        gitea.wait_for_status(commit, "flynn/shop", state)
        assert fetch(node) == "tagged"
    assert gitea.token not in node.run(*FLYNN, "webhook", "log") + node.run("flynn", "-a", "controller", "log")
