"""With another tool's firewall, external `git push` and `curl` work, or `hostd status` reports the fix."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.e2e.support import DOMAIN, VersionedApp
from tests.netns import firewalls
from tests.support.hints import ends_problem
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def app(sandbox: Sandbox) -> Iterator[VersionedApp]:
    app = VersionedApp(sandbox)
    app.create()
    yield app
    app.remove()


@pytest.fixture
def rules(sandbox: Sandbox, request: pytest.FixtureRequest) -> Iterator[str]:
    """Install a tool's iptables rules in the sandbox, which has no others, and remove them afterwards."""
    sandbox.run("iptables-nft-restore", "--noflush", stdin=getattr(firewalls, request.param))
    yield request.param
    sandbox.run("nft", "delete", "table", "ip", "filter")


def network_problems(sandbox: Sandbox) -> list[str]:
    return list(json.loads(sandbox.run("hostd", "status", "--json").out)["network_problems"])


@pytest.mark.parametrize("rules", ["DOCKER_RULES", "UFW_RULES", "TAILSCALE_RULES"], indirect=True)
@ends_problem("network")
def test_push_and_curl_work_from_outside(sandbox: Sandbox, app: VersionedApp, rules: str) -> None:
    problems = network_problems(sandbox)
    if rules == "UFW_RULES":  # with ufw, the operator must open the ports
        (problem,) = problems
        assert problem.endswith(" ufw allow 80,443,2222/tcp")
        allow_rule = "-p tcp -m multiport --dports 80,443,2222 -j ACCEPT"  # the rule that this ufw command adds
        sandbox.run("iptables-nft", "-A", "ufw-user-input", *allow_rule.split())
        problems = network_problems(sandbox)
    assert problems == []
    page = app.commit_new_version()
    environment = sandbox.environment | {
        "GIT_SSH_COMMAND": f"ssh -F {sandbox.directory}/faulty_ssh -o HostName={sandbox.host_ip}"
    }
    push_command = ["git", "push", "flynn", "main"]  # runs outside the sandbox's network namespace
    result = subprocess.run(
        push_command, cwd=app.directory, env=environment, capture_output=True, text=True, timeout=240
    )
    assert result.returncode == 0, result.stdout + result.stderr
    curl_command = ("curl", "-sS", "-m", "10", "-H", f"Host: {DOMAIN}", f"http://{sandbox.host_ip}/")
    wait_until("the new page is served", lambda: sh(*curl_command) == page)
