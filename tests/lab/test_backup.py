"""A backup of a lost two-node cluster restores its apps and user credentials on a fresh node."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from tests.lab.snapshots import is_serving, start_empty_node
from tests.lab.support import BACKUP_FILE, INTERRUPTED_RESTORE_SCRIPT, run_in_app
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]
USER_FILES = (".flynnrc", ".ssh", "hello")
ADD_VOLUME_SCRIPT = """
import msgspec
from controller.cli.app import current_release
from controller.cli.deployment import watch_deployment
from controller.model.deployments import NewDeployment
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.cli.session import Session
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.releases import NewRelease
from controller.model.releases import Release
from hostd.types.limits import MIB
from hostd.types.volumes import VolumeMount

session = Session("hello")
current = current_release(session)
volume = VolumeMount(name="data", path="/data", size_bytes=64 * MIB)
web = msgspec.structs.replace(current.processes["web"], volumes=(volume,))
new = NewRelease(artifact_ids=current.artifact_ids, processes={"web": web})
body = NewDeployment(release_id=session.send(CREATE_RELEASE(session.app, body=new)).id)
assert watch_deployment(session, session.send(CREATE_DEPLOYMENT(session.app, body=body))) is None
"""
PUSH_SCRIPT = """
set -e
cd hello
echo Again >index.html
EMAIL=me@lab.test git commit -qam Again
GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=yes' git push flynn main
"""


@pytest.fixture(scope="module")
def saved_files(lab: Lab, node: Machine, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Back up and destroy a cluster. Return a directory with the backup and the user's keys and repository."""
    other_node = lab.add_node()
    node.run("hostd", "drain", node.name)  # place the volume on the other node
    node.run("/opt/hostd/venv/bin/python", "-c", ADD_VOLUME_SCRIPT)
    run_in_app(other_node, "echo saved >/data/note")
    node.run("hostd", "backup", BACKUP_FILE)
    refusal = node.try_run("hostd", "backup", BACKUP_FILE)
    assert (refusal.status, "exists" in refusal.text) == (75, True)
    directory = tmp_path_factory.mktemp("saved")
    for name in (Path(BACKUP_FILE).name, *USER_FILES):
        copy_path(Path(f"/proc/{node.pid}/root/root/{name}"), directory / name)
    lab.remove(node, other_node)
    return directory


def copy_path(source: Path, target: Path) -> None:
    if source.is_dir():
        shutil.copytree(source, target, dirs_exist_ok=True)  # flynn has already created ~/.ssh
    else:
        shutil.copy2(source, target)


@pytest.mark.cluster
def test_fresh_node_restores_the_lost_cluster(lab: Lab, saved_files: Path) -> None:
    new_node = start_empty_node(lab)
    home = Path(f"/proc/{new_node.pid}/root/root")
    copy_path(saved_files / Path(BACKUP_FILE).name, home / Path(BACKUP_FILE).name)
    assert (home / ".flynnrc").read_text() != (saved_files / ".flynnrc").read_text()
    # Interrupt the restore first while the platform is down, then while apps are partly restored.
    for trigger in ("run-app controller", "^Restored volume "):
        new_node.run("bash", "-c", INTERRUPTED_RESTORE_SCRIPT, "-", BACKUP_FILE, trigger)
    new_node.run("hostd", "restore", BACKUP_FILE)
    assert (home / ".flynnrc").read_text() == (saved_files / ".flynnrc").read_text()
    wait_until("the app serves", lambda: is_serving(new_node), 60)
    assert run_in_app(new_node, "cat /data/note") == "saved\n"
    for name in (".ssh", "hello"):
        copy_path(saved_files / name, home / name)
    new_node.run("bash", "-c", PUSH_SCRIPT)
    assert new_node.run("curl", "-s", "-H", "Host: hello.flynn.test", "http://127.0.0.1") == "Again\n"
    assert run_in_app(new_node, "cat /data/note") == "saved\n"
    refusal = new_node.try_run("hostd", "restore", BACKUP_FILE)
    assert (refusal.status, "hello" in refusal.text, "--remove-apps" in refusal.text) == (75, True, True)
    new_node.run("hostd", "restore", "--remove-apps", BACKUP_FILE)
    wait_until("the app serves the restored version", lambda: is_serving(new_node), 60)


def test_plain_directory_volume_can_be_exported_and_imported(lab: Lab) -> None:
    machine = lab.machines()[0] if lab.machines() else start_empty_node(lab)
    run_command = ("hostd", "run", "--image", "base")
    machine.run(
        *run_command, "-v", "one:/data", "--", "sh", "-c", "mkdir /data/x; echo hello >/data/x/y; chown 5:6 /data/x/y"
    )
    url = "http://host/v1/volumes"
    curl = "curl -fsS --unix-socket /run/hostd/api/hostd.sock"
    machine.run("bash", "-c", f"set -o pipefail; {curl} -X POST {url}/one/content | {curl} -T - {url}/two/content")
    output = machine.run(*run_command, "-v", "two:/data", "--", "sh", "-c", "cat /data/x/y; stat -c %u:%g /data/x/y")
    assert output == "hello\n5:6\n"
    wait_until("no snapshot remains", lambda: json.loads(machine.run("hostd", "volume", "snapshots", "--json")) == [])
