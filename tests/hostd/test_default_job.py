"""Test the isolation of a job with default settings, by running a hostile probe inside it on a real node."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hostd.types.network import Port
from tests.netns import namespaces
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, kernel_state, sh
from vagrant.lab.node import node as new_node

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.X86_64)]  # for the system call numbers

PROBE_PATH = Path(__file__).with_name("hostile.py")
GATEWAY_IP, HOST_IP, EXTERNAL_IP = "100.102.0.1", "192.0.2.1", "192.0.2.2"
METADATA_IPS = ("169.254.169.254", "169.254.170.2", "168.63.129.16", "100.100.100.200")
"""Cloud metadata addresses: the common one, Amazon ECS, Azure and Alibaba."""


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with new_node() as node:
        external_netns = f"{node.name}_out"  # a namespace that simulates the external network
        sh("ip", "netns", "add", external_netns)
        try:
            sh(*node.netns_command("ip", "link", "set", "out0", "netns", external_netns))
            for address in (f"{EXTERNAL_IP}/24", *(f"{ip}/32" for ip in METADATA_IPS)):
                sh("ip", "-n", external_netns, "addr", "add", address, "dev", "out0")
            sh("ip", "-n", external_netns, "link", "set", "out0", "up")
            before = kernel_state(node)
            node.up()
            yield node
            node.down()
            assert kernel_state(node) == before
        finally:
            sh("ip", "netns", "del", external_netns)


def run_probe(node: LabNode, job_id: str, function: str, *arguments: str, **fields: object) -> dict[str, Any]:
    """Run one function of the probe in a job and return its results. `fields` override the default spec."""
    command = ("python3", "-c", PROBE_PATH.read_text(), function, *arguments)
    node.start(node.spec(job_id, *command, image="system", **fields))
    assert node.wait_ended(job_id).exit_status == 0, node.log(job_id)
    results: dict[str, Any] = json.loads(node.log(job_id)[-1])
    return results


def test_system_calls_for_namespaces_mounts_devices_and_keys_are_denied(node: LabNode) -> None:
    results = run_probe(node, "calls", "probe_syscalls")
    allowed_syscalls = {name for name, result in results.items() if result == "OK"}
    assert allowed_syscalls <= {"ptrace of itself", "chroot"}, results
    assert {results[name] for name in results if name.startswith(("unshare", "mount", "mknod", "clone "))} == {"EPERM"}


def test_only_ordinary_socket_types_are_allowed(node: LabNode) -> None:
    results = run_probe(node, "sockets", "probe_sockets")
    assert {name for name, result in results.items() if result == "OK"} == {"tcp", "udp", "unix", "netlink route"}, (
        results
    )


def test_kernel_settings_are_read_only_and_sensitive_files_are_masked(node: LabNode) -> None:
    before = Path("/dev/null").stat()
    results = run_probe(node, "files", "probe_files")
    assert results["writable"] == []
    assert results["readable"] == []
    assert results["changed"]  # the masks belong to the job, so changing them does not affect the host
    after = Path("/dev/null").stat()
    assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)


def test_only_the_dns_port_of_the_host_is_reachable(node: LabNode) -> None:
    wait_until("the DNS server listens", lambda: sh(*node.netns_command("ss", "-Hltn", "sport = :53")))
    host_ports = [(HOST_IP, "8080"), (GATEWAY_IP, "8080"), (GATEWAY_IP, "4001"), (GATEWAY_IP, "22")]
    results = run_probe(
        node, "ports", "connect", *(f"{host}:{port}" for host, port in [*host_ports, (GATEWAY_IP, "53")])
    )
    assert results.pop(f"{GATEWAY_IP}:53") == "OK"
    assert set(results.values()) == {"ECONNREFUSED"}


def test_cloud_metadata_is_unreachable(node: LabNode) -> None:
    results = run_probe(node, "metadata", "connect", *(f"{address}:80" for address in (EXTERNAL_IP, *METADATA_IPS)))
    assert results.pop(f"{EXTERNAL_IP}:80") == "ECONNREFUSED"
    assert set(results.values()) == {"timeout"}, results


def test_cloud_metadata_is_reachable_only_for_a_job_that_requests_it(node: LabNode) -> None:
    addresses = [f"{address}:80" for address in METADATA_IPS]
    results = run_probe(node, "reader", "connect", *addresses, allow_metadata_access=True)
    assert set(results.values()) == {"ECONNREFUSED"}, results
    assert set(run_probe(node, "no-reader", "connect", *addresses).values()) == {"timeout"}


def test_other_jobs_are_reachable_only_through_published_ports(node: LabNode) -> None:
    script = "python3 -m http.server 9000 & exec python3 -m http.server $PORT"
    node.start(node.spec("tenant", "/bin/sh", "-c", script, image="system", ports=(Port(service="tenant"),)))
    other_job = node.wait_up("tenant")
    wait_until("the server responds", lambda: node.curl(f"http://{other_job.ip}:9000/"))
    port = other_job.ports[0]
    direct_addresses = (f"{other_job.ip}:{port}", f"{other_job.ip}:9000")
    results = run_probe(node, "neighbour", "connect", *direct_addresses, f"{HOST_IP}:{port}", f"{HOST_IP}:9000")
    assert results == {
        direct_addresses[0]: "timeout",
        direct_addresses[1]: "timeout",
        f"{HOST_IP}:{port}": "OK",
        f"{HOST_IP}:9000": "ECONNREFUSED",
    }
    node.stop("tenant")


def test_node_apis_are_unreachable(node: LabNode) -> None:
    """No listener on the host is reachable, on any of the host's addresses."""
    with Path(f"/run/netns/{node.name}").open() as netns, namespaces.enter(netns.fileno()):
        listeners = [socket.create_server(("0.0.0.0", port)) for port in (1113, 2379, 4002, 22)]
    ports = [listener.getsockname()[1] for listener in listeners]
    addresses = [f"{host}:{port}" for host in (HOST_IP, GATEWAY_IP, "127.0.0.1") for port in ports]
    results = run_probe(node, "apis", "connect", *addresses)
    assert set(results.values()) == {"ECONNREFUSED"}, results
    results = run_probe(node, "apis-host", "connect", *addresses, has_host_network=True)
    assert set(results.values()) == {"OK"}, results
    for listener in listeners:
        listener.close()


def test_ipv6_reaches_neither_the_host_nor_another_job(node: LabNode) -> None:
    node.start(node.spec("six", "python3", "-m", "http.server", "9000", "--bind", "::", image="system"))
    other_ip = wait_until("the job has an address", lambda: node.job("six").ip)
    results = run_probe(node, "from-six", "connect6", GATEWAY_IP, other_ip)
    assert set(results.values()) <= {"timeout", "EHOSTUNREACH"}, results
    node.stop("six")


def test_source_address_cannot_be_spoofed(node: LabNode) -> None:
    results = run_probe(node, "spoof", "spoof", "100.102.0.200", GATEWAY_IP)
    assert "OK" not in results.values(), results


def test_very_deep_directory_tree_is_deleted_with_its_job(node: LabNode) -> None:
    daemon_pid = node.pid
    run_probe(node, "deep", "create_deep_tree", "5000")
    wait_until("the job's files are deleted", lambda: list((node.state_dir / "jobs").iterdir()) == [])
    assert node.pid == daemon_pid
    assert node.log("deep")


@pytest.mark.slow
def test_connection_to_a_dead_peer_fails_within_a_minute(node: LabNode) -> None:
    """With the kernel's default, an app would wait 15 minutes for a database that has lost power."""
    sender_script = f"""
import socket, time
connection = socket.create_connection(("{EXTERNAL_IP}", 7000))
print("connected")
try:
    while True:
        connection.send(b"more")
        time.sleep(0.1)
except OSError as error:
    print("send failed:", error)
"""
    external_netns = f"{node.name}_out"
    with Path(f"/run/netns/{external_netns}").open() as netns, namespaces.enter(netns.fileno()):
        listener = socket.create_server((EXTERNAL_IP, 7000))
    try:
        node.start(node.spec("sender", "python3", "-uc", sender_script, image="system"))
        wait_until("the job is connected", lambda: "connected" in node.log("sender"))
        sh("ip", "-n", external_netns, "link", "set", "out0", "down")
        wait_until("the connection has failed", lambda: "send failed" in node.log("sender")[-1], 60)
    finally:
        listener.close()
        sh("ip", "-n", external_netns, "link", "set", "out0", "up")
