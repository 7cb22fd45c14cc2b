"""Test the isolation of a job with default settings, by running a hostile probe inside it on a real node."""

from __future__ import annotations

import json
import os
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from hostd.types import Port
from tests.netns import namespaces
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh, snapshot
from vagrant.lab.node import node as new_node

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root"),
    pytest.mark.skipif(os.uname().machine != "x86_64", reason="the probe uses x86_64 system call numbers"),
]

PROBE = Path(__file__).with_name("hostile.py")
GATEWAY, HOST, OUTSIDE = "100.102.0.1", "192.0.2.1", "192.0.2.2"
METADATA = ("169.254.169.254", "169.254.170.2", "168.63.129.16", "100.100.100.200")
"""Cloud metadata addresses: the common one, Amazon ECS, Azure and Alibaba."""


@pytest.fixture(scope="module")
def machine() -> Iterator[LabNode]:
    with new_node() as node:
        outside = f"{node.name}_out"  # a namespace that stands in for the outside network
        sh("ip", "netns", "add", outside)
        try:
            sh(*node.netns_command("ip", "link", "set", "out0", "netns", outside))
            for address in (f"{OUTSIDE}/24", *(f"{ip}/32" for ip in METADATA)):
                sh("ip", "-n", outside, "addr", "add", address, "dev", "out0")
            sh("ip", "-n", outside, "link", "set", "out0", "up")
            before = snapshot(node)
            node.up()
            yield node
            node.down()
            assert snapshot(node) == before
        finally:
            sh("ip", "netns", "del", outside)


def run_probe(machine: LabNode, job_id: str, function: str, *arguments: str, **fields: object) -> dict[str, Any]:
    """Run one function of the probe in a job and return its results. `fields` override the default spec."""
    command = ("python3", "-c", PROBE.read_text(), function, *arguments)
    machine.start(machine.spec(job_id, *command, image="system", **fields))
    assert machine.wait_ended(job_id).exit_status == 0, machine.log(job_id)
    results: dict[str, Any] = json.loads(machine.log(job_id)[-1])
    return results


def test_system_calls_for_namespaces_mounts_devices_and_keys_are_denied(machine: LabNode) -> None:
    results = run_probe(machine, "calls", "probe_syscalls")
    allowed = {name for name, result in results.items() if result == "OK"}
    assert allowed <= {"ptrace of itself", "chroot"}, results
    assert {results[name] for name in results if name.startswith(("unshare", "mount", "mknod", "clone "))} == {"EPERM"}


def test_only_ordinary_socket_types_are_allowed(machine: LabNode) -> None:
    results = run_probe(machine, "sockets", "probe_sockets")
    assert {name for name, result in results.items() if result == "OK"} == {"tcp", "udp", "unix", "netlink route"}, (
        results
    )


def test_kernel_settings_are_read_only_and_sensitive_files_are_masked(machine: LabNode) -> None:
    before = Path("/dev/null").stat()
    results = run_probe(machine, "files", "probe_files")
    assert results["writable"] == []
    assert results["readable"] == []
    assert results["changed"]  # the masks belong to the job, so changing them does not affect the host
    after = Path("/dev/null").stat()
    assert (after.st_mode, after.st_uid) == (before.st_mode, before.st_uid)


def test_only_the_dns_port_of_the_host_is_reachable(machine: LabNode) -> None:
    wait_until("the DNS server listens", lambda: sh(*machine.netns_command("ss", "-Hltn", "sport = :53")))
    host_ports = [(HOST, "8080"), (GATEWAY, "8080"), (GATEWAY, "4001"), (GATEWAY, "22")]
    results = run_probe(
        machine, "ports", "connect", *(f"{host}:{port}" for host, port in [*host_ports, (GATEWAY, "53")])
    )
    assert results.pop(f"{GATEWAY}:53") == "OK"
    assert set(results.values()) == {"ECONNREFUSED"}


def test_cloud_metadata_is_unreachable(machine: LabNode) -> None:
    results = run_probe(machine, "metadata", "connect", *(f"{address}:80" for address in (OUTSIDE, *METADATA)))
    assert results.pop(f"{OUTSIDE}:80") == "ECONNREFUSED"
    assert set(results.values()) == {"timeout"}, results


def test_cloud_metadata_is_reachable_only_for_a_job_that_requests_it(machine: LabNode) -> None:
    addresses = [f"{address}:80" for address in METADATA]
    results = run_probe(machine, "reader", "connect", *addresses, reaches_metadata=True)
    assert set(results.values()) == {"ECONNREFUSED"}, results
    assert set(run_probe(machine, "no-reader", "connect", *addresses).values()) == {"timeout"}


def test_other_jobs_are_reachable_only_through_published_ports(machine: LabNode) -> None:
    script = "python3 -m http.server 9000 & exec python3 -m http.server $PORT"
    machine.start(machine.spec("tenant", "/bin/sh", "-c", script, image="system", ports=(Port(service="tenant"),)))
    other_job = machine.wait_up("tenant")
    wait_until("the server responds", lambda: machine.curl(f"http://{other_job.ip}:9000/"))
    number = other_job.ports[0]
    direct_addresses = (f"{other_job.ip}:{number}", f"{other_job.ip}:9000")
    results = run_probe(machine, "neighbour", "connect", *direct_addresses, f"{HOST}:{number}", f"{HOST}:9000")
    assert results == {
        direct_addresses[0]: "timeout",
        direct_addresses[1]: "timeout",
        f"{HOST}:{number}": "OK",
        f"{HOST}:9000": "ECONNREFUSED",
    }
    machine.stop("tenant")


def test_node_apis_are_unreachable(machine: LabNode) -> None:
    """No listener on the host is reachable, on any of the host's addresses."""
    with Path(f"/run/netns/{machine.name}").open() as netns, namespaces.enter(netns.fileno()):
        listeners = [socket.create_server(("0.0.0.0", port)) for port in (1113, 2379, 4002, 22)]
    ports = [listener.getsockname()[1] for listener in listeners]
    addresses = [f"{host}:{port}" for host in (HOST, GATEWAY, "127.0.0.1") for port in ports]
    results = run_probe(machine, "apis", "connect", *addresses)
    assert set(results.values()) == {"ECONNREFUSED"}, results
    results = run_probe(machine, "apis-host", "connect", *addresses, has_host_network=True)
    assert set(results.values()) == {"OK"}, results
    for listener in listeners:
        listener.close()


def test_ipv6_reaches_neither_the_host_nor_another_job(machine: LabNode) -> None:
    machine.start(machine.spec("six", "python3", "-m", "http.server", "9000", "--bind", "::", image="system"))
    other_ip = wait_until("the job has an address", lambda: machine.job("six").ip)
    results = run_probe(machine, "from-six", "connect6", GATEWAY, other_ip)
    assert set(results.values()) <= {"timeout", "EHOSTUNREACH"}, results
    machine.stop("six")


def test_source_address_cannot_be_spoofed(machine: LabNode) -> None:
    results = run_probe(machine, "spoof", "spoof", "100.102.0.200", GATEWAY)
    assert "OK" not in results.values(), results


def test_very_deep_directory_tree_is_deleted_with_its_job(machine: LabNode) -> None:
    daemon_pid = machine.pid
    run_probe(machine, "deep", "create_deep_tree", "5000")
    wait_until("the job's files are deleted", lambda: list((machine.state_dir / "jobs").iterdir()) == [])
    assert machine.pid == daemon_pid
    assert machine.log("deep")


def test_connection_to_a_dead_peer_fails_within_a_minute(machine: LabNode) -> None:
    """With the kernel's default, an app would wait 15 minutes for a database that has lost power."""
    sender_script = f"""
import socket, time
link = socket.create_connection(("{OUTSIDE}", 7000))
print("connected")
try:
    while True:
        link.send(b"more")
        time.sleep(0.1)
except OSError as error:
    print("send failed:", error)
"""
    outside = f"{machine.name}_out"
    with Path(f"/run/netns/{outside}").open() as netns, namespaces.enter(netns.fileno()):
        listener = socket.create_server((OUTSIDE, 7000))
    try:
        machine.start(machine.spec("sender", "python3", "-uc", sender_script, image="system"))
        wait_until("the job is connected", lambda: "connected" in machine.log("sender"))
        sh("ip", "-n", outside, "link", "set", "out0", "down")
        wait_until("the connection has failed", lambda: "send failed" in machine.log("sender")[-1], 60)
    finally:
        listener.close()
        sh("ip", "-n", outside, "link", "set", "out0", "up")
