"""A packet capture between two nodes without a mesh shows no platform key and no app variable."""

from __future__ import annotations

import base64
import re
import secrets
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from hostd.types.jobs import Job
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1500)]
PUSH_SCRIPT = """
set -e
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
cd hello
echo "$2" >>source-marker.txt
git add .
git commit -q -m Marker
git push "ssh://git@$1:2222/hello.git" main
"""
PLATFORM_APPS = ("controller", "blobstore", "gitreceive", "router")


@contextmanager
def packet_capture(lab: Lab, file: Path) -> Iterator[None]:
    """Write every packet between nodes a and b to `file`. Fails if tcpdump drops any."""
    capture_filter = f"host {lab['a'].address} and host {lab['b'].address}"
    tcpdump = ["tcpdump", "-i", "bridge", "-Z", "root", "-B", "262144", "-U", "-w", str(file), capture_filter]
    with subprocess.Popen(["ip", "netns", "exec", lab.switch, *tcpdump], stderr=subprocess.PIPE, text=True) as process:
        assert process.stderr is not None
        try:
            assert "listening on bridge" in process.stderr.readline()
            yield
        finally:
            process.send_signal(signal.SIGINT)
        summary = process.stderr.read()
    assert "\n0 packets dropped by kernel" in summary, summary


def encoded_forms(secret: str) -> list[bytes]:
    """Return the plain secret, and the invariant part of its base64 form at each of the three alignments."""
    raw = secret.encode()
    return [
        raw,
        *(base64.b64encode(raw[skip_bytes : skip_bytes + (len(raw) - skip_bytes) // 3 * 3]) for skip_bytes in range(3)),
    ]


def platform_jobs(machine: Machine) -> list[Job]:
    jobs = machine.request("api/hostd.sock", "/jobs", list[Job])
    return [job for job in jobs if job.spec.labels.get("app_name") in PLATFORM_APPS]


def platform_keys(machine: Machine) -> dict[str, str]:
    """Return every random key in the platform jobs' environment, with the name of its variable."""
    variables = [item for job in platform_jobs(machine) for item in job.spec.env.items()]
    keys = [(name, value) for name, value in variables if re.search("_(KEY|TOKEN)", name)]
    return {key: name for name, value in keys for key in re.findall("[0-9a-f]{32,}", value)}


def platform_runs_on_both_nodes(machine: Machine, other_node: Machine) -> bool:
    def running_apps(node: Machine) -> set[str]:
        return {job.spec.labels["app_name"] for job in platform_jobs(node) if job.is_up}

    return running_apps(machine) == running_apps(other_node) == set(PLATFORM_APPS)


@pytest.fixture
def other_node(lab: Lab, node: Machine) -> Iterator[Machine]:
    """A second node. The platform's logs are printed afterwards, which pytest shows if the test fails."""
    machine = lab.add_node()
    wait_until("the platform runs on both nodes", lambda: platform_runs_on_both_nodes(node, machine), 240)
    yield machine
    for member in (node, machine):
        for job in platform_jobs(member):
            print(member.name, job.spec.id, member.try_run("hostd", "log", job.spec.id).text[-2000:])


def test_no_key_or_variable_is_sent_between_nodes_in_cleartext(
    lab: Lab, node: Machine, other_node: Machine, tmp_path: Path
) -> None:
    variable, source, cookie = (f"marker-{name}-{secrets.token_hex(12)}" for name in ("variable", "source", "cookie"))
    keys, file = platform_keys(node), tmp_path / "between.pcap"
    assert {"CONTROLLER_KEY", "BLOBSTORE_KEY", "ROUTER_TOKEN"} <= set(keys.values())

    with packet_capture(lab, file):
        # Routers alternate between the nodes' instances, so one of two requests crosses to the other node.
        for machine in (node, other_node):
            machine.run("flynn", "-a", "hello", "env", "set", f"MARKER_{machine.name.upper()}={variable}")
            for _ in range(2):
                assert variable in machine.run("flynn", "-a", "hello", "env")
        for _ in range(2):
            node.run("bash", "-c", PUSH_SCRIPT, "bash", other_node.address, source)
        other_node.run("hostd", "backup", "/root/backup.tar.zst")
        for machine in (node, other_node) * 2:
            machine.run("curl", "-fsS", "-H", "Host: hello.flynn.test", "-b", f"control={cookie}", "http://127.0.0.1")
        # The positive control: requests from a router to an app on the other node are sent in cleartext.
        wait_until("the capture has the app's cookie", lambda: cookie.encode() in file.read_bytes(), 30)

    packets = file.read_bytes()
    print(f"captured {len(packets)} bytes, searched for {len(keys)} keys")
    names_by_secret = keys | {variable: "the app's variable", source: "the app's source"}
    assert [
        name for secret, name in names_by_secret.items() if any(form in packets for form in encoded_forms(secret))
    ] == []
    # Slugs and bundles are compressed, which hides the markers. Check for their HTTP request lines instead.
    assert set(re.findall(rb"(?:GET|HEAD|PUT|POST|DELETE) /\S* HTTP/1\.1", packets)) == {b"GET / HTTP/1.1"}
    assert b"\r\n\r\n\0\r\nQUIT\n" in packets, "no push crossed from a router to the other node's git-receive"
