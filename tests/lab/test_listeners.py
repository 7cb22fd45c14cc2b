"""The router's job serves IPv6 and HTTP/3 with the privileges and the HAProxy that it has in production."""

from __future__ import annotations

import pytest

from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
CURL = ("curl", "-sk", "-m", "10", "--noproxy", "*", "--connect-to", "::[::1]:")


def test_public_ports_answer_over_ipv6(node: Machine) -> None:
    for scheme in ("http", "https"):
        assert node.run(*CURL, f"{scheme}://hello.flynn.test/") == "Hello\n"
    assert "ssh-" in node.run("ssh-keyscan", "-6", "-p", "2222", "::1")


def test_http3_is_advertised_and_its_port_is_published(node: Machine) -> None:
    node.run("hostd", "router", "http3", "on")
    wait_until("HTTP/3 is advertised", lambda: 'h3=":443"' in node.run(*CURL, "-i", "https://hello.flynn.test/"), 60)
    assert {"0.0.0.0:443", "[::]:443"} <= set(node.run("ss", "-Hlun", "sport = :443").split())
    wait_until("the firewall admits UDP 443", lambda: "udp . 443" in node.run("nft", "list", "ruleset"), 60)
