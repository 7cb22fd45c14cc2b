"""Beside another tool's firewall `git push` and `curl` from outside work, or `hostd status` names the remedy."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator

import pytest

from tests.e2e.test_faults import DOMAIN, Faulty
from tests.netns import firewalls
from tests.support.waiting import wait_until
from vagrant.lab.sandbox import Sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def app(sandbox: Sandbox) -> Iterator[Faulty]:
    made = Faulty(sandbox)
    made.create()
    yield made
    made.remove()


@pytest.fixture
def rules(sandbox: Sandbox, request: pytest.FixtureRequest) -> Iterator[str]:
    """Set a tool's rules on the lab's machine, where no iptables rule was before, and remove them again."""
    sandbox.run("iptables-nft-restore", "--noflush", stdin=getattr(firewalls, request.param))
    yield request.param
    sandbox.run("nft", "delete", "table", "ip", "filter")


def network_problems(sandbox: Sandbox) -> list[str]:
    return list(json.loads(sandbox.run("hostd", "status", "--json").out)["network_problems"])


@pytest.mark.parametrize("rules", ["DOCKER", "UFW", "TAILSCALE"], indirect=True)
def test_push_and_curl_from_outside(sandbox: Sandbox, app: Faulty, rules: str) -> None:
    found = network_problems(sandbox)
    if rules == "UFW":  # its operator decides who comes in
        assert [text.partition("to allow it, run: ")[2] for text in found] == ["ufw allow 80,443,2222/tcp"]
        allowed = "-p tcp -m multiport --dports 80,443,2222 -j ACCEPT"  # as that command does it
        sandbox.run("iptables-nft", "-A", "ufw-user-input", *allowed.split())
        found = network_problems(sandbox)
    assert found == []
    page = app.change()
    environment = sandbox.environment | {
        "GIT_SSH_COMMAND": f"ssh -F {sandbox.directory}/faulty_ssh -o HostName={sandbox.host_ip}"
    }
    push = ["git", "push", "flynn", "main"]  # from outside: not in the lab's network
    done = subprocess.run(push, cwd=app.folder, env=environment, capture_output=True, text=True, timeout=240)
    assert done.returncode == 0, done.stdout + done.stderr
    curl = ("curl", "-sS", "-m", "10", "-H", f"Host: {DOMAIN}", f"http://{sandbox.host_ip}/")
    wait_until("the new page is served", lambda: sh(*curl) == page)
