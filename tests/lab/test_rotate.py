"""`hostd rotate` on three nodes under load: no app request fails, and every old key and certificate is refused."""

from __future__ import annotations

import json
import time

import pytest

from hostd.node.ca import CertificateAuthority
from hostd.types.cluster import HostStatus
from hostd.types.jobs import Job
from tests.lab.observers import http_load
from tests.lab.planted_secrets import current_key_id, plant_secrets, state_files
from tests.lab.snapshots import is_serving, wait_for_platform
from tests.lab.support import ROTATE_AND_KILL_SCRIPT, hints_of
from tests.support.hints import ends_problem, hint_command
from tests.support.keyring import uses_key
from tests.support.secret_scan import find_secrets
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1500),
]
TLS_DIR = "/var/lib/hostd/tls"
PUSH_SCRIPT = """
set -e
cd hello
date +%N >stamp.html
git add stamp.html
EMAIL=me@lab.test git commit -qam Again
rm -f ~/.ssh/known_hosts
GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new' git push -q flynn main
test "$(curl -s -H 'Host: hello.flynn.test' http://127.0.0.1/stamp.html)" = "$(cat stamp.html)"
"""
HANDSHAKE_SCRIPT = """
import socket, ssl, sys
context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
context.load_cert_chain("/root/probe.pem")
connection = socket.create_connection((sys.argv[1], int(sys.argv[2])), 10)
try:
    connection = context.wrap_socket(connection)
    if sys.argv[2] != "4001":
        connection.sendall(b"GET /ping HTTP/1.1\\r\\nHost: x\\r\\n\\r\\n")
    print(bool(connection.recv(1)))
except (ssl.SSLError, ConnectionError):
    print(False)
"""


@pytest.fixture(scope="module")
def nodes(three_nodes: list[Machine]) -> list[Machine]:
    for machine in three_nodes:
        wait_until("the platform runs", lambda machine=machine: len(platform_jobs(machine)) == 4, 180)  # type: ignore[misc]
    return three_nodes


def platform_jobs(machine: Machine) -> dict[str, Job]:
    jobs = {
        job.spec.id.split("-")[0]: job for job in machine.request("api/hostd.sock", "/jobs", list[Job]) if job.is_up
    }
    return {name: job for name, job in jobs.items() if name in ("controller", "blobstore", "gitreceive", "router")}


def platform_keys(machine: Machine) -> list[tuple[str, str, str]]:
    """Return the cluster key, git-receive's key and the blob store key, each with a service and path that accept it."""
    env = {name: job.spec.env for name, job in platform_jobs(machine).items()}
    return [
        ("controller", "/apps/hello", env["controller"]["CONTROLLER_KEY"]),
        ("controller", "/apps/hello", env["gitreceive"]["CONTROLLER_KEY"]),
        ("blobstore", "/sha256", env["blobstore"]["BLOBSTORE_KEY"]),
    ]


def key_statuses(machine: Machine, keys: list[tuple[str, str, str]]) -> list[str]:
    statuses = []
    for service, path, key in keys:
        instances = machine.request(
            "discovery/discovery.sock", f"/services/{service}/instances", list[dict[str, object]]
        )
        url = next(f"https://{i['host']}:{i['port']}{path}" for i in instances if i["host"] == machine.address)
        statuses.append(machine.run("curl", "-sko", "/dev/null", "-w", "%{http_code}", "-u", f":{key}", url))
    return statuses


def ports_accepting(machine: Machine, certificate: str) -> list[int]:
    """Return which of hostd's API, the store's API and the Raft port accept a client with this certificate."""
    (machine.root / "root/probe.pem").write_text(certificate)
    gateway = machine.request("api/hostd.sock", "/status", HostStatus).gateway
    listeners = ((machine.address, 1113), (gateway, 1111), (machine.address, 4001))
    return [
        port for host, port in listeners if machine.run("python3", "-c", HANDSHAKE_SCRIPT, host, str(port)) == "True\n"
    ]


def assert_encrypted(machine: Machine, secrets: list[str], old_key_id: str = "") -> None:
    host_key = platform_jobs(machine)["gitreceive"].spec.env["SSH_PRIVATE_KEYS"].splitlines()[4]
    files = state_files(machine)
    assert find_secrets(files, [*secrets, host_key, *(key for *_, key in platform_keys(machine))]) == []
    assert uses_key(files, current_key_id(machine))
    assert not (old_key_id and uses_key(files, old_key_id))


@pytest.fixture(scope="module")
def secrets(nodes: list[Machine]) -> list[str]:
    wait_until("every node has a key", lambda: all(map(current_key_id, nodes)), 60)
    return plant_secrets(nodes[0])


@pytest.mark.cluster
def test_rotation_under_load_revokes_all_old_keys_and_certificates(nodes: list[Machine], secrets: list[str]) -> None:
    old_key_ids = {machine.name: current_key_id(machine) for machine in nodes}
    for machine in nodes:
        assert_encrypted(machine, secrets)
    a, b, c = nodes
    keys, member_certificate = platform_keys(a), c.run("cat", f"{TLS_DIR}/member.pem")
    old_ca = CertificateAuthority.parse(*(a.run("cat", f"{TLS_DIR}/{name}").encode() for name in ("ca.pem", "ca.key")))
    host_key = platform_jobs(a)["gitreceive"].spec.env["SSH_PRIVATE_KEYS"]
    token_url = json.loads(a.run("hostd", "token", "--json"))["url"]
    assert a.try_run("curl", "-skm", "5", token_url).status == 0
    a.run("cp", ".flynnrc", "old.flynnrc")
    a.run("sh", "-c", "flynn cert ca >old-ca.crt")
    assert key_statuses(a, keys) == ["200"] * 3
    assert ports_accepting(a, member_certificate) == [1113, 1111, 4001]

    addresses, started_s = [machine.address for machine in nodes], time.monotonic()
    with (
        http_load("hello", addresses) as new_connection_requests,
        http_load("hello", addresses, keep_alive=True) as keep_alive_requests,
    ):
        output = b.run("hostd", "rotate")
    print(
        output, f"{len(new_connection_requests + keep_alive_requests)} requests in {time.monotonic() - started_s:.0f} s"
    )
    assert len(new_connection_requests) > 100
    assert [request for request in new_connection_requests + keep_alive_requests if request.failure] == []

    for machine in nodes:
        assert_encrypted(machine, secrets, old_key_ids[machine.name])
        assert key_statuses(machine, keys) == ["401"] * 3
        assert key_statuses(machine, platform_keys(machine)) == ["200"] * 3
        for certificate in (
            member_certificate,
            old_ca.issue_member(c.name).decode(),
            old_ca.issue_client("x", role="controller").decode(),
        ):
            assert ports_accepting(machine, certificate) == []
        assert "hello" in machine.run("flynn", "apps")
    assert platform_jobs(a)["gitreceive"].spec.env["SSH_PRIVATE_KEYS"] != host_key
    assert a.try_run("curl", "-skm", "5", token_url).status == 7  # without a token the port is closed
    a.run("sh", "-c", "flynn cert ca >new-ca.crt")
    assert a.run("curl", "-s", "--cacert", "new-ca.crt", "https://hello.localhost") == "Hello\n"
    assert a.try_run("curl", "-s", "--cacert", "old-ca.crt", "https://hello.localhost").status == 60
    a.run("cp", "old.flynnrc", ".flynnrc")
    assert a.try_run("flynn", "apps").status != 0
    a.run("sh", "-c", output.splitlines()[-1])
    a.run("bash", "-c", PUSH_SCRIPT)


@pytest.mark.cluster
def test_cluster_starts_after_a_power_cut_with_only_its_newest_keys(
    lab: Lab, nodes: list[Machine], secrets: list[str]
) -> None:
    for machine in nodes:
        machine.run("sh", "-c", "sed -i '$!d' keys && sync keys .", cwd="/var/lib/hostd/encryption")
    cut_power(nodes)
    for machine in nodes:
        machine.power_on()
    wait_for_platform(lab)
    wait_until("every node serves", lambda: all(is_serving(m) and len(platform_jobs(m)) == 4 for m in nodes), 180)
    assert secrets[0] in nodes[0].run("flynn", "-a", "hello", "run", "printenv", "TOKEN")
    for machine in nodes:
        assert_encrypted(machine, secrets)


def test_encrypted_backup_is_restored_with_new_keys(nodes: list[Machine]) -> None:
    node = nodes[0]
    keys = platform_keys(node)
    node.run("sh", "-ec", 'age-keygen -o id; age-keygen -o other; hostd backup --encrypt-to "$(age-keygen -y id)" all')
    node.run("sh", "-c", "head -c -1 all >cut")
    for identity, file in (("other", "all"), ("id", "cut")):
        assert node.try_run("hostd", "restore", "--remove-apps", "--identity", identity, file).status == 64
    assert is_serving(node)
    node.run("hostd", "restore", "--remove-apps", "--new-keys", "--identity", "id", "all")
    wait_until("the app serves", lambda: is_serving(node), 60)
    assert key_statuses(node, keys) == ["401"] * 3
    assert key_statuses(node, platform_keys(node)) == ["200"] * 3
    for machine in nodes:
        assert "hello" in machine.run("flynn", "apps")
    node.run("bash", "-c", PUSH_SCRIPT)


@ends_problem("rotation")
def test_killed_rotations_are_completed_from_another_node(nodes: list[Machine]) -> None:
    a, b, c = nodes
    keys = platform_keys(a)
    with http_load("hello", [machine.address for machine in nodes]) as requests:
        a.run("bash", "-c", ROTATE_AND_KILL_SCRIPT, "-", "[2/7]")
        assert "being replaced" in b.try_run("hostd", "token").text
        b.run("bash", "-c", ROTATE_AND_KILL_SCRIPT, "-", "[5/7]")
        (hint,) = wait_until("doctor reports the rotation", lambda: hints_of(c, "rotation"), 150)
        c.run(*hint_command(hint, "rotate"))
    wait_until("the problem ends", lambda: not hints_of(c, "rotation"), 60)
    assert [request for request in requests if request.failure] == []
    assert key_statuses(a, keys) == ["401"] * 3
    a.run("bash", "-c", PUSH_SCRIPT)


def test_node_that_is_down_stops_the_rotation_before_any_change(nodes: list[Machine]) -> None:
    a, _, c = nodes
    ca_before = a.run("cat", f"{TLS_DIR}/ca.pem")
    cut_power([c])
    refusal = a.try_run("hostd", "rotate")
    assert (refusal.status, f"hostd remove {c.name}" in refusal.text) == (69, True), refusal.text
    assert a.run("cat", f"{TLS_DIR}/ca.pem") == ca_before
