"""A job reaches other services by name through its links, on a real node."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.types import CLIENT_HOSTS_DIR
from hostd.errors import InvalidSpec
from hostd.types.network import ROUTE_PORTS, JobLink, Port
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh, up_node

pytestmark = [pytest.mark.needs_root, pytest.mark.timeout(600)]

CLIENT = """
import sys, urllib.request
for _ in range(40):
    try:
        print(urllib.request.urlopen(sys.argv[1], timeout=10).read().decode())
    except OSError as error:
        print(type(getattr(error, "reason", error)).__name__)
"""
API_LINK = JobLink(hostname="my_api", port=8080, service="api")


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node() as lab_node:
        yield lab_node


def answers(node: LabNode, url: str = "http://my_api:8080") -> set[str]:
    return set(node.hostd("exec", "client", "--", "python3", "-c", CLIENT, url).stdout.split())


def test_link_follows_the_instances_of_its_service_across_a_restart_of_hostd(node: LabNode) -> None:
    node.start(node.spec("client", "sleep", "600", image="system", links=(API_LINK,)))
    namespace = Path(f"/proc/{node.wait_up('client').pid}/ns/net").readlink()
    assert answers(node) == {"ConnectionRefusedError"}

    for name in ("one", "two"):
        node.start(node.web(name, "api"))
    wait_until("both instances answer", lambda: answers(node) == {"one", "two"})
    assert answers(node, "http://my_api:8081") == {"ConnectionRefusedError"}

    node.kill_daemon()
    node.up()
    node.stop("one")
    wait_until("only the remaining instance answers", lambda: answers(node) == {"two"})

    node.start(node.spec("once", "python3", "-c", CLIENT, "http://my_api:8080", image="system", links=(API_LINK,)))
    node.wait_ended("once")
    assert set(node.log("once")) == {"two", ""}, "the rules must exist before the job starts"

    node.stop("client")
    descriptors = ("find", f"/proc/{node.pid}/fd", "-ignore_readdir_race", "-printf", "%l ")
    wait_until("hostd has released the namespace", lambda: str(namespace) not in sh(*descriptors))


RESOLVER = """
import sys, dns.message, dns.query
for server in sys.argv[1:]:
    for send in (dns.query.udp, dns.query.tcp):
        for name, kind in (("My_Api", "A"), ("my_api", "AAAA")):
            reply = send(dns.message.make_query(name, kind), server, timeout=20)
            print(*(rrset[0] for rrset in reply.answer), "ok" if reply.rcode() == 0 else "error", sep=":")
"""


def test_link_names_resolve_through_dns_only_for_their_job(node: LabNode) -> None:
    def resolve(pid: int, *servers: str) -> list[str]:
        return sh("nsenter", f"-t{pid}", "-n", sys.executable, "-c", RESOLVER, *servers).split()

    node.start(node.spec("linked", "sleep", "600", links=(API_LINK,)))
    node.start(node.spec("other", "sleep", "600", links=(JobLink(hostname="db", port=1, service="db"),)))
    linked, other = node.wait_up("linked").pid, node.wait_up("other").pid
    gateway = Path(f"/proc/{linked}/root/etc/resolv.conf").read_text().split()[1]
    assert "198.19.255.1:ok" not in resolve(other, "127.0.0.11")
    node.kill_daemon()
    assert resolve(linked, gateway, "127.0.0.11") == ["198.19.255.1:ok", "ok"] * 4
    os.kill(other, signal.SIGKILL)
    node.up()
    assert resolve(linked, "127.0.0.11") == ["198.19.255.1:ok", "ok"] * 2
    node.stop("linked")
    directory = node.run_dir / "discovery" / CLIENT_HOSTS_DIR
    wait_until("the names of both jobs are removed", lambda: not any(directory.iterdir()))


def test_server_can_bind_its_own_link_name(node: LabNode) -> None:
    ports, links = (Port(service="own", target=80),), (JobLink(hostname="me", port=80, service="own"),)
    node.start(
        node.spec("own", "python3", "-m", "http.server", "-b", "me", "80", image="system", ports=ports, links=links)
    )
    node.wait_up("own")


@pytest.mark.parametrize(
    "link",
    [
        API_LINK,
        JobLink(hostname="a\nb", port=80, service="api"),
        JobLink(hostname="localhost", port=80, service="api"),
        JobLink(hostname="a", port=0, service="api"),
        JobLink(hostname="a", port=80, service="../api"),
        JobLink(hostname="a", port=80, internal_port=ROUTE_PORTS.stop),
    ],
)
def test_invalid_or_duplicate_link_is_refused(node: LabNode, link: JobLink) -> None:
    with pytest.raises(InvalidSpec, match="link"):
        node.start(node.spec("invalid", "true", links=(API_LINK, link)))
