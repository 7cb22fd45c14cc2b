"""`hostd remove` does not drop the last copy of a slug or a git repository."""

from __future__ import annotations

from functools import partial

import pytest

from discovery.types import Instance
from netns import floating
from tests.lab.snapshots import start_empty_node
from tests.lab.update_support import node_list
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1200)]
GIT_SETUP_SCRIPT = "set -e; export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'\n"
CREATE_APP_SCRIPT = """
git init -q -b main "$1"; cd "$1"; echo "$1" >index.html; git add .; git commit -q -m First
flynn create "$1"; git push -q flynn main
"""
CLONE_AND_PUSH_SCRIPT = """
git clone -q -b main "$(git -C "$1" remote get-url flynn)" "$1-clone"; cd "$1-clone"; grep -qx "$1" index.html
echo "$1 again" >index.html; git commit -q -am Second; git push -q origin main
"""
APPS = ("one", "two")


def blobstore_instances(node: Machine) -> list[Instance]:
    return node.request("discovery/discovery.sock", "/services/blobstore/instances", list[Instance])


def is_serving(node: Machine, app: str, text: str) -> bool:
    return node.try_run("curl", "-s", "-m", "5", "-H", f"Host: {app}.flynn.test", "http://127.0.0.1").out == f"{text}\n"


@pytest.mark.cluster
def test_apps_survive_removing_two_nodes_back_to_back(lab: Lab) -> None:
    a, b, c = start_empty_node(lab), lab.add_node(), lab.add_node()
    wait_until("every node has a blob store", lambda: len(blobstore_instances(a)) == 3, 180)
    a.run("sh", "-c", "ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519 && flynn key-add")
    for app in APPS:
        a.run("bash", "-c", GIT_SETUP_SCRIPT + CREATE_APP_SCRIPT, "bash", app)
        a.run("flynn", "-a", app, "scale", "web=0")

    # Placement depends on free space, so force the worst case: the remaining node has no blobs.
    (job_id,) = (instance.meta["job_id"] for instance in blobstore_instances(a) if instance.meta["host_id"] == a.name)
    a.run("hostd", "blobstore", "evacuate", a.name)
    a.run("hostd", "exec", job_id, "--", "sh", "-c", "rm -rf /data/blobs/sha256/*")

    c.run("ip", "address", "add", "192.0.2.100/32", "dev", "eth0", "label", floating.LABEL)  # as its holder has it
    output = a.run("hostd", "remove", c.name) + a.run("hostd", "remove", b.name)
    assert "Copying" in output
    wait_until("the floating address is gone", lambda: floating.LABEL not in c.run("ip", "address"))
    cut_power([b, c])
    # A clone may be served from git-receive's cache, but a backup fails if any slug or bundle is missing.
    wait_until("a backup is complete", lambda: a.try_run("sh", "-c", "hostd backup - >/dev/null").status == 0, 120)
    for app in APPS:
        a.run("flynn", "-a", app, "scale", "web=1")
        wait_until(f"{app} starts", partial(is_serving, a, app, app), 90)
        a.run("bash", "-c", GIT_SETUP_SCRIPT + CLONE_AND_PUSH_SCRIPT, "bash", app)
        wait_until(f"{app} serves the new commit", partial(is_serving, a, app, f"{app} again"), 90)


@pytest.mark.cluster
def test_dead_node_needs_force_if_apps_lack_blobs(lab: Lab) -> None:
    a, dead_node = lab["a"], lab.add_node()
    cut_power([dead_node])
    (job_id,) = (instance.meta["job_id"] for instance in blobstore_instances(a) if instance.meta["host_id"] == a.name)
    a.run("hostd", "blobstore", "evacuate", dead_node.name)  # succeeds while a has every blob
    a.run("hostd", "exec", job_id, "--", "sh", "-c", "rm -rf /data/blobs/sha256/*")
    refusal = a.try_run("hostd", "remove", dead_node.name)
    assert refusal.status == 75, refusal.text
    for app in APPS:
        assert f"app {app}" in refusal.text
    a.run("hostd", "remove", "--force", dead_node.name)
    assert [member.id for member in node_list(a)] == [a.name]
