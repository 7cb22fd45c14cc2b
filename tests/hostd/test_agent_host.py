"""Two hosts share one store. The second proxies to the first over mutual TLS, on a port that is closed to jobs."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from discovery.types import Instance, StoreStatus
from discovery.wire.http.sync_client import SyncHttpClient
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh
from vagrant.lab.node import node as new_node

pytestmark = pytest.mark.needs_root
FIRST_IP, SECOND_IP = "192.0.2.1", "192.0.2.2"
CONNECT_SCRIPT = """
import socket, sys
for address in sys.argv[1:]:
    host, port = address.split(":")
    try:
        socket.create_connection((host, int(port)), 20)
        print(address, "open")
    except OSError as error:
        print(address, type(error).__name__)
"""
STORE_SCRIPT = """
import base64, json, os, ssl, urllib.error, urllib.request
tls = ssl.create_default_context(cafile=os.environ["STORE_CA"])
tls.load_cert_chain(os.environ["STORE_CERT"], os.environ["STORE_KEY"])
b64 = lambda text: base64.b64encode(text.encode()).decode()
for path, body in (("lease/grant", {"TTL": 9}), ("kv/put", {"key": b64("/app/a")}), ("kv/put", {"key": b64("/b")})):
    request = urllib.request.Request(os.environ["STORE_URL"] + "/v3/" + path, json.dumps(body).encode())
    try:
        print(urllib.request.urlopen(request, context=tls).status)
    except urllib.error.HTTPError as error:
        print(error.code)
"""


def connect_hosts(first: LabNode, second: LabNode) -> None:
    """Connect the second host to the veth peer of the first host's uplink."""
    sh(*second.netns_command("ip", "link", "del", "up0"))
    sh(*first.netns_command("ip", "link", "set", "out0", "netns", second.name, "name", "up0"))
    for command in (f"addr add {SECOND_IP}/24 dev up0", "link set up0 up", f"route add default via {FIRST_IP}"):
        sh(*second.netns_command("ip", *command.split()))


@pytest.fixture(scope="module")
def hosts() -> Iterator[tuple[LabNode, LabNode]]:
    with ExitStack() as stack:
        first, second = stack.enter_context(new_node(20)), stack.enter_context(new_node(21))
        connect_hosts(first, second)
        first.settings = {"HOSTD_DISCOVERY_LISTEN": "0.0.0.0:1111"}
        first.up()
        bundle_file, ca_file = second.directory / "host.pem", first.state_dir / "tls" / "ca.pem"
        result = first.hostd("tls", "client", "other", "--role", "controller")
        assert result.returncode == 0, result.stderr
        bundle_file.write_text(result.stdout)
        second.subnet = "100.103.0.0/24"
        second.settings = {
            "HOSTD_HOST_ID": "other",
            "HOSTD_STORE": f"https://{FIRST_IP}:1111",
            "HOSTD_STORE_CA": str(ca_file),
            "HOSTD_STORE_CERT": str(bundle_file),
        }
        second.up()
        yield first, second
        second.down()
        first.down()


def store_client(node: LabNode) -> SyncHttpClient:
    return SyncHttpClient(f"unix://{node.run_dir}/discovery/discovery.sock", timeout_s=30)


def instance_hosts(node: LabNode, service: str) -> list[str]:
    service_instances = store_client(node).request("GET", f"/services/{service}/instances", into=list[Instance])
    return [instance.host for instance in service_instances]


def test_agent_host_shares_services_through_the_store(hosts: tuple[LabNode, LabNode]) -> None:
    first, second = hosts
    status = wait_until(
        "the agent reports its status", lambda: store_client(second).request("GET", "/status", into=StoreStatus)
    )
    assert (status.role, status.upstream_address) == ("agent", f"https://{FIRST_IP}:1111")
    wait_until(
        "both hosts are listed",
        lambda: instance_hosts(first, "hostd") == instance_hosts(second, "hostd") == [FIRST_IP, SECOND_IP],
    )
    second.start(second.web("there", "web"))
    wait_until("the first host sees the second host's service", lambda: instance_hosts(first, "web") == [SECOND_IP])
    port = second.job("there").ports[0]
    wait_until("the service is reachable", lambda: first.curl(f"http://{SECOND_IP}:{port}/").strip() == "there")
    second.stop("there")
    wait_until("the service is deregistered", lambda: instance_hosts(first, "web") == [])


def test_only_jobs_on_the_host_network_reach_the_store_port(hosts: tuple[LabNode, LabNode]) -> None:
    wait_until("both hosts are listed", lambda: len(instance_hosts(hosts[1], "hostd")) == 2)
    for node in hosts:
        program = (CONNECT_SCRIPT, f"{FIRST_IP}:1111", f"{FIRST_IP}:22")
        for job_id, expected, fields in (
            ("inside", "ConnectionRefusedError", {}),
            ("outside", "open", {"has_host_network": True}),
        ):
            node.start(node.spec(job_id, "python3", "-c", *program, image="system", **fields))
            assert node.wait_ended(job_id).exit_status == 0
            assert node.log(job_id) == [f"{FIRST_IP}:1111 {expected}", f"{FIRST_IP}:22 ConnectionRefusedError"], (
                node.name
            )


def test_store_grants_work_on_both_hosts(hosts: tuple[LabNode, LabNode]) -> None:
    first, second = hosts
    for node in (first, second):
        node.start(node.spec("granted", "python3", "-c", STORE_SCRIPT, image="system", store_prefixes=("/app/",)))
        assert node.wait_ended("granted").exit_status == 0, node.log("granted")
        assert node.log("granted") == ["200", "200", "403"]
