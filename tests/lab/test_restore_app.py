"""Restoring one app on real nodes, while another app keeps serving. The tests build on each other."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab.snapshots import is_serving, start_empty_node
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1500)]
BACKUP_FILE = "/root/cluster.tar.zst"
FLYNN_COMMAND = ("flynn", "-a", "hello")
RESTORE_COMMAND = ("hostd", "restore", "--app", "hello", BACKUP_FILE)
SETUP_SCRIPT = """
set -e
flynn -a hello scale web=1
flynn -a hello volume add data:/data -s 64M
flynn -a hello run -- sh -c 'head -c 8000000 /dev/urandom >/data/file; sha256sum /data/file >/data/sum; sync'
flynn -a hello env set COLOR=red
flynn -a hello route add http www.hello.test
flynn -a hello route add tcp -p 3306
flynn -a hello cron add cleanup @yearly -- true
git clone -q hello other
cd other
flynn create other
git push -q flynn main
"""
PUSH_SCRIPT = """
set -e
cd hello
echo Again >index.html
EMAIL=me@lab.test git commit -qam Again
git push -q flynn main
"""
RUN_AND_KILL_SCRIPT = """
trigger=$1; shift
mkfifo progress
"$@" >progress 2>&1 &
renice -n -19 $$ >/dev/null
exec 3<progress; rm progress
while read -r line <&3; do
  echo "$line"
  case $line in *"$trigger"*) kill -9 $!; exit;; esac
done
exit 1
"""


def app_state(node: Machine) -> object:
    """Return the app state that a restore must reproduce."""

    def list_fields(command: str, *fields: str) -> list[list[object]]:
        return [
            [item[field] for field in fields]
            for item in json.loads(node.run(*FLYNN_COMMAND, command, "list", "--json"))
        ]

    return (
        list_fields("release", "id", "number", "outcome"),
        list_fields("route", "id", "domain", "port"),
        list_fields("cron", "name", "cron_expression"),
        node.run(*FLYNN_COMMAND, "env"),
        node.run(*FLYNN_COMMAND, "run", "--", "sh", "-c", "sha256sum -c /data/sum && cat /data/sum && ls /data"),
        node.run("git", "-C", "hello", "ls-remote", "flynn"),
    )


def unrelated_job_ids(node: Machine) -> set[str]:
    ids = (job["spec"]["id"] for job in json.loads(node.run("hostd", "ps", "--json")))
    return {job_id for job_id in ids if job_id.startswith(("other-web", "router-"))}


def volume_copies(machine: Machine) -> list[Path]:
    return list(Path(f"/proc/{machine.pid}/root/var/lib/hostd/volumes").glob("hello.data+*"))


@pytest.fixture(scope="module")
def saved_state(node: Machine) -> object:
    node.run("bash", "-c", SETUP_SCRIPT)
    node.run("hostd", "backup", BACKUP_FILE)
    return app_state(node)


@pytest.fixture
def other_jobs_unaffected(node: Machine, saved_state: object) -> Iterator[None]:
    """Check that the other app and the router were not restarted, and that the old key still works."""
    job_ids_before = unrelated_job_ids(node)
    assert len(job_ids_before) == 2
    yield
    print(node.try_run(*FLYNN_COMMAND, "ps", "--all").text, node.try_run(*FLYNN_COMMAND, "volume").text)
    assert unrelated_job_ids(node) == job_ids_before
    assert node.run("curl", "-s", "-H", "Host: other.flynn.test", "http://127.0.0.1") == "Hello\n"


def check_restored(node: Machine, saved_state: object) -> None:
    wait_until("the app serves", lambda: is_serving(node), 60)
    assert app_state(node) == saved_state
    wait_until("one copy of the volume remains", lambda: len(volume_copies(node)) == 1)


@pytest.mark.usefixtures("other_jobs_unaffected")
def test_overwriting_needs_the_flag_and_survives_interruptions(node: Machine, saved_state: object) -> None:
    node.run("bash", "-c", PUSH_SCRIPT)
    node.run(*FLYNN_COMMAND, "route", "add", "http", "new.hello.test")
    node.run(*FLYNN_COMMAND, "cron", "remove", "cleanup")
    node.run(*FLYNN_COMMAND, "run", "--", "touch", "/data/newer")
    refusal = node.try_run(*RESTORE_COMMAND)
    assert (refusal.status, "--overwrite" in refusal.text) == (75, True), refusal.text
    unknown_app_restore = node.try_run("hostd", "restore", "--app", "controller", BACKUP_FILE)
    assert (unknown_app_restore.status, "hello, other" in unknown_app_restore.text) == (66, True), (
        unknown_app_restore.text
    )

    node.run("bash", "-c", RUN_AND_KILL_SCRIPT, "-", "Copying volume", *RESTORE_COMMAND, "--overwrite")
    assert node.run("curl", "-s", "-H", "Host: new.hello.test", "http://127.0.0.1") == "Again\n"
    node.run(*FLYNN_COMMAND, "run", "--", "ls", "/data/newer")
    node.run("bash", "-c", RUN_AND_KILL_SCRIPT, "-", "is in place", *RESTORE_COMMAND, "--overwrite")
    assert "Resuming" in node.run(*RESTORE_COMMAND)
    check_restored(node, saved_state)


@pytest.mark.usefixtures("other_jobs_unaffected")
def test_deleted_app_is_restored_once_its_name_domain_and_port_are_free(node: Machine, saved_state: object) -> None:
    node.run(*FLYNN_COMMAND, "delete", "--purge", "-y", "--with-volumes", cwd="/")
    for route_args, message in ((("http", "www.hello.test"), "www.hello.test"), (("tcp", "-p", "3306"), "port 3306")):
        node.run("flynn", "-a", "other", "route", "add", *route_args)
        refusal = node.try_run(*RESTORE_COMMAND)
        assert (refusal.status, message in refusal.text) == (75, True), refusal.text
        assert "flynn -a other route remove" in refusal.text
        node.run(*refusal.text.rpartition("hint: ")[2].splitlines()[0].split())
    node.run("flynn", "create", "hello", cwd="/")
    refusal = node.try_run(*RESTORE_COMMAND, "--overwrite")
    assert (refusal.status, "flynn -a hello rename" in refusal.text) == (75, True), refusal.text
    node.run(*FLYNN_COMMAND, "delete", "--purge", "-y", cwd="/")
    node.run(*RESTORE_COMMAND)
    check_restored(node, saved_state)


def test_volume_that_was_lost_with_its_node_is_restored(lab: Lab, node: Machine, saved_state: object) -> None:
    second_node = lab.add_node()
    wait_until(
        "the volume moves",
        lambda: node.try_run(*FLYNN_COMMAND, "volume", "move", "data", second_node.name).status == 0,
        60,
    )
    # The original is deleted shortly after the move. If the new copy were lost before that, the original would be kept.
    wait_until("the original is deleted", lambda: not volume_copies(node))
    cut_power([second_node])
    node.run("hostd", "remove", "--force", second_node.name)
    wait_until(
        "flynn ps suggests the restore command",
        lambda: "restore --app hello" in node.try_run(*FLYNN_COMMAND, "ps").text,
        90,
    )
    assert node.try_run("hostd", "backup", "/root/incomplete").status == 69
    partial_restore = node.try_run("hostd", "restore", "--app", "hello", "--overwrite", "/root/incomplete")
    assert (partial_restore.status, "volume data" in partial_restore.text) == (69, True), partial_restore.text
    wait_until("the app still waits for its volume", lambda: "restore --app hello" in node.run(*FLYNN_COMMAND, "ps"))
    node.run(*RESTORE_COMMAND, "--overwrite")
    check_restored(node, saved_state)


def test_app_is_restored_in_another_cluster(lab: Lab, node: Machine, saved_state: object, tmp_path: Path) -> None:
    shutil.copy(f"/proc/{node.pid}/root{BACKUP_FILE}", tmp_path / "backup")
    lab.remove(*lab.machines())
    new_node = start_empty_node(lab)
    shutil.copy(tmp_path / "backup", f"/proc/{new_node.pid}/root{BACKUP_FILE}")
    new_node.run(*RESTORE_COMMAND)
    wait_until("the app serves", lambda: is_serving(new_node), 60)
    assert "other" not in new_node.run("flynn", "apps")
    new_node.run(*FLYNN_COMMAND, "run", "--", "sha256sum", "-c", "/data/sum")
    clone_script = """
        set -e
        ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
        flynn key-add
        GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new' git clone -q ssh://git@127.0.0.1:2222/hello.git
    """
    new_node.run("bash", "-c", clone_script)
    assert new_node.run("cat", "hello/index.html") == "Hello\n"
