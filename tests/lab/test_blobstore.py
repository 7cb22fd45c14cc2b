"""A cluster moves its blobs to an S3 server, survives an outage of that server, and moves them back."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest

from tests.lab.planted_secrets import state_files
from tests.lab.snapshots import is_serving
from tests.support.s3 import S3Server, s3_server
from tests.support.secret_scan import find_secrets
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.sandbox import ProcessResult

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]
SWITCH_TO_S3_SCRIPT = """
read AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
exec hostd blobstore s3 "$1"
"""
PUSH_SCRIPT = "cd hello && EMAIL=me@lab.test git commit -q --allow-empty -m Again && git push -o rebuild flynn main"


@pytest.fixture(scope="module")
def s3(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), lab.gateway) as server:
        yield server


def switch_to_s3(machine: Machine, s3: S3Server, secret: str) -> ProcessResult:
    return machine.try_run("sh", "-c", SWITCH_TO_S3_SCRIPT, "-", s3.access().url, stdin=f"{s3.key} {secret}\n")


def push(machine: Machine) -> ProcessResult:
    return machine.try_run("sh", "-c", PUSH_SCRIPT)


def test_blobs_move_to_an_s3_server_and_back(lab: Lab, node: Machine, s3: S3Server) -> None:
    other_node = lab.add_node()
    refusal = switch_to_s3(node, s3, "wrong")
    assert (refusal.status, "signature" in refusal.text) == (69, True)
    assert s3.access().url not in other_node.run("hostd", "blobstore")
    assert s3.objects() == {}

    result = switch_to_s3(other_node, s3, s3.secret)
    assert (result.status, s3.access().url in result.out) == (0, True), result.text
    wait_until("all blobs have moved", lambda: node.try_run("hostd", "blobstore").out.endswith("MiB.\n"), 120)
    assert push(node).status == 0
    node.run("flynn", "-a", "hello", "scale", "web=4")
    wait_until("both nodes serve", lambda: is_serving(node) and is_serving(other_node), 60)
    blob_names = [name for name in s3.objects() if "/sha256/" in name]
    assert {"." in name for name in blob_names} == {True}, "every blob names its key"
    assert find_secrets({name: s3.get(name) for name in blob_names}, ["refs/heads/main"]) == []
    assert find_secrets(state_files(node), [s3.secret]) == []
    assert s3.secret not in node.run("hostd", "ps", "--json") + node.run("sh", "-c", "cat /var/lib/hostd/*.log")

    s3.pause()
    cut_power([node, other_node])
    node.power_on()
    other_node.power_on()
    wait_until("both nodes serve while S3 is down", lambda: is_serving(node) and is_serving(other_node), 120)
    bucket_and_reason = re.compile(re.escape(s3.access().url) + r".*: \w")
    wait_until("a push reports the S3 outage", lambda: bucket_and_reason.search(push(node).text), 300)
    s3.resume()
    wait_until("a push succeeds again", lambda: push(node).status == 0, 300)

    node.run("hostd", "blobstore", "disks")
    assert s3.objects() == {}
    s3.pause()
    assert push(node).status == 0
