"""Three nodes that run release 1.0.0 with apps, teams, PostgreSQL and cron are updated to this code under traffic."""

from __future__ import annotations

import base64
import json
import re
import shutil
import socket
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psycopg
import pytest

from discovery import clock
from discovery.wire.errors import ServiceError
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd.tables import CLUSTER_VERSION
from hostd.types.jobs import Job
from release_builder.archive import create_key
from tests.lab import database_failover as failover
from tests.lab.database_failover import RELEASE_DIR
from tests.lab.database_sessions import InsertWorkload
from tests.lab.planted_secrets import DUMP_STORE_COMMAND, state_files
from tests.lab.snapshots import DEPLOY_HELLO_SCRIPT, is_serving, up_jobs, wait_for_platform
from tests.lab.support import PROBE, doctor_findings, expect_healthy, move, results
from tests.lab.update_support import (
    CHECKOUT_DIR,
    app_jobs,
    assert_app_unaffected,
    assert_cluster_runs,
    copy_checkout,
    member_releases,
    versions,
)
from tests.support.hints import hint_command
from tests.support.releases import KEY_FILE, download_site, flip_bit, release_file, sign_tree
from tests.support.secret_scan import find_secrets
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.databases import member_jobs
from vagrant.lab.machine import Machine
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

INSTALL_TIMEOUT_S = 1800
NEXT_RELEASE = "1.99.0"
FAIL_AFTER_DEPLOY_SCRIPT = """
[ "$1" = platform ] || exit 0
timeout 180 sh -c 'until hostd discovery get --prefix /problems/log_drains/ | grep -q .; do sleep 2; done'
echo The new controller reports the drain.
exit 1
"""
PUSH_SCRIPT = """
export EMAIL=me@lab.test
echo Updated >index.html
git commit -q -a -m Update
git push flynn main
"""


@pytest.fixture(scope="module")
def workload(lab: Lab) -> Iterator[InsertWorkload]:
    """Install the release with its own code, and write to its database constantly."""
    node = failover.install_release(lab, "1.0.0")
    for _ in range(2):
        lab.add_node()  # The join command installs the cluster's version.
    wait_for_platform(lab)
    create_apps(node)
    workload = failover.create_workload(lab, client_app="hello")  # These jobs outlive every update and rollback.
    try:
        wait_until("hello runs on every node", lambda: sorted(app_jobs(node).values()) == [*"abc"], 120)
        workload.start()
        failover.wait_until_rejoined(workload)
        wait_until("every node serves hello", lambda: all(map(is_serving, lab.machines())), 120)
        node.run("hostd", "kit", "accept-risk")
        yield workload
    finally:
        workload.stop.set()
        for machine in lab.machines():
            print(machine.name, machine.try_run("sh", "-c", "tail -n 40 /var/lib/hostd/*.log").text)


def make_up(node: Machine, checkout_dir: str) -> None:
    print(node.run("make", "up", cwd=checkout_dir, timeout_s=INSTALL_TIMEOUT_S))


def upload(node: Machine, path: Path) -> str:
    """Copy a file into root's home directory, and return its name."""
    shutil.copy(path, node.root / "root")
    return path.name


def create_apps(node: Machine) -> None:
    node.run("bash", "-c", DEPLOY_HELLO_SCRIPT)
    node.run("flynn", "create", "-r", "", "rival")
    for app, team in (("hello", "red"), ("rival", "blue")):
        node.run("flynn", "team", "create", team)
        move(node, app, team)
    node.run("flynn", "create", "-r", "", failover.APP)
    move(node, failover.APP, "red")
    node.run("flynn", "-a", "hello", "scale", "web=3")
    node.run("flynn", "team", "env", "set", "--team", "blue", "USED=1", "UNUSED=2")
    node.run("flynn", "-a", "rival", "env", "set", "KEY=${{shared.UNUSED}}")
    node.run("flynn", "-a", "rival", "env", "set", "KEY=${{shared.USED}}")
    node.run("flynn", "-a", "hello", "review", "enable")
    node.run("git", "push", "flynn", "main:fix", cwd="/root/hello")
    node.run("flynn", "-a", "rival", "deploy", cwd="/root/hello")
    node.run("flynn", "-a", "rival", "cron", "add", "tick", "* * * * *", "true")


def assert_teams_are_isolated(lab: Lab, workload: InsertWorkload) -> None:
    def probe(app: str, jobs: list[Job]) -> set[str]:
        return results(lab["a"], app, "exec", "web", "--", *PROBE, *(f"{job.host_ip}/{job.ports[0]}" for job in jobs))

    web_jobs = [job for machine in lab.machines() for job in up_jobs(machine, "hello")]
    members = [job for machine in lab.machines() for job in member_jobs(machine, workload.appliance)]
    assert probe("hello", web_jobs) == {"open"}
    assert probe("rival", web_jobs + members) == {"closed"}
    route = f"router.internal/{urlsplit(workload.url).port}"
    assert results(lab["a"], "rival", "exec", "web", "--", *PROBE, route) == {"closed"}


def assert_rights_are_converted(lab: Lab) -> None:
    node, review_app = lab["a"], "hello-review-fix"
    assert [grant["name"] for grant in json.loads(node.run("flynn", "-a", "rival", "grant", "--json"))] == ["USED"]
    assert node.run("curl", "-s", "-H", f"Host: {review_app}.flynn.test", "http://127.0.0.1") == "Hello\n"
    ports = [f"{job.host_ip}/{job.ports[0]}" for machine in lab.machines() for job in up_jobs(machine, "hello")]
    assert results(node, review_app, "run", "--", *PROBE, *ports) == {"closed"}


def database_password(node: Machine) -> str:
    items = json.loads(node.run(*DUMP_STORE_COMMAND))["kvs"]
    values = b"".join(base64.b64decode(item.get("value", "")) for item in items)
    return str(re.findall(rb"postgres(?:ql)?://[^:@]+:([^@]+)@", values)[0], "ascii")


def has_cron_run_since(node: Machine, since: float) -> bool:
    runs = json.loads(node.run("flynn", "-a", "rival", "cron", "history", "tick", "--json"))
    return any(run["state"] == "done" and run["due_at"] > since for run in runs)


def test_node_returns_to_the_release_while_the_update_is_incomplete(lab: Lab, workload: InsertWorkload) -> None:
    node = lab["a"]
    old_version = versions(node)[0]
    with assert_app_unaffected(lab.machines()):
        make_up(node, str(ROOT))
        assert old_version not in versions(node)
        failover.wait_until_rejoined(workload)
        make_up(node, RELEASE_DIR)
    assert_cluster_runs(lab.machines(), old_version)
    failover.wait_until_rejoined(workload)


def test_cluster_returns_to_the_release_after_the_new_controllers_have_run(lab: Lab, workload: InsertWorkload) -> None:
    node, old_releases = lab["a"], member_releases(workload)
    old_version = versions(node)[0]
    copy_checkout(node)
    with (node.root / CHECKOUT_DIR.removeprefix("/") / "packaging/provision.sh").open("a") as script:
        script.write(FAIL_AFTER_DEPLOY_SCRIPT)
    with socket.create_server((lab.gateway, 8514)):  # The drain fails once this is closed.
        node.run("flynn", "-a", "hello", "drain", "add", f"http://{lab.gateway}:8514/")
    node.run("flynn", "-a", "hello", "run", "echo", "a line for the drain")
    with assert_app_unaffected(lab.machines()):
        make_up(node, CHECKOUT_DIR)
        result = node.try_run("hostd", "update", timeout_s=INSTALL_TIMEOUT_S)
        print(result.text)
        assert "The new controller reports the drain." in result.out
        assert (result.status, old_version in result.err) == (70, True)
    assert_cluster_runs(lab.machines(), old_version)
    (drain,) = json.loads(node.run("flynn", "-a", "hello", "drain", "list", "--json"))
    node.run("flynn", "-a", "hello", "drain", "remove", drain["id"])
    wait_until("the databases run the release", lambda: member_releases(workload) == old_releases, 600)
    failover.wait_until_rejoined(workload)
    inserts = [insert for insert in workload.inserts if not insert.is_direct]
    print(f"longest pause between commits: {failover.longest_pause_s(inserts, inserts[0].started_s):.1f} s")
    failover.check_history(workload)
    assert_teams_are_isolated(lab, workload)
    expect_healthy(lab)


def cluster_version(node: Machine) -> int | None:
    """Return the cluster version in the store, if one is recorded."""
    body = {"key": base64.b64encode(CLUSTER_VERSION.key().encode()).decode()}
    try:
        response = node.request("discovery/discovery.sock", "/v3/kv/range", dict[str, Any], body)
    except ServiceError as error:
        raise AssertionError(error.message) from error  # `wait_until` retries this.
    items = response.get("kvs", ())
    return json.loads(base64.b64decode(items[0]["value"]))["number"] if items else None


def knows_old_time_zone_names(workload: InsertWorkload) -> bool:
    """Return whether every member knows a name that browsers report, and that release 1.2 has added to the image."""
    for machine in workload.machines:
        try:
            with workload.connect(machine, is_direct=True) as session:
                session.execute("SET TIME ZONE 'Asia/Calcutta'")
        except (psycopg.Error, OSError):  # The member may also be restarting.
            return False
    return True


@pytest.mark.cluster
def test_update_from_the_release_fails_no_request_and_loses_no_data(lab: Lab, workload: InsertWorkload) -> None:
    node, old_releases = lab["a"], member_releases(workload)
    old_version = versions(node)[0]
    assert_cluster_runs(lab.machines(), old_version)
    assert not knows_old_time_zone_names(workload)
    installer = upload(node, release_file())
    with assert_app_unaffected(lab.machines()):
        print(node.run("sh", installer, timeout_s=INSTALL_TIMEOUT_S))
        new_version = versions(node)[0]
        assert new_version != old_version
        assert_teams_are_isolated(lab, workload)

        output = node.run("hostd", "update", timeout_s=INSTALL_TIMEOUT_S)
        print(output)
        updated_at = clock.now_s()
        assert new_version in output
        assert_cluster_runs(lab.machines(), new_version)

        wait_until("the databases run the new code", lambda: not member_releases(workload) & old_releases, 600)
        wait_until("the cluster version rises", lambda: cluster_version(node) == MAX_CLUSTER_VERSION, 600)
        wait_until("every member has the new image", lambda: knows_old_time_zone_names(workload), 600)
        node.run("hostd", "update")  # Repeating a finished update succeeds.
        failover.wait_until_rejoined(workload)
        assert_teams_are_isolated(lab, workload)
    failover.check_history(workload)
    assert_rights_are_converted(lab)
    secrets = [up_jobs(node, "controller")[0].spec.env["CONTROLLER_KEY"], database_password(node)]
    for machine in lab.machines():
        assert find_secrets(state_files(machine), secrets) == []
    node.run("bash", "-ec", PUSH_SCRIPT, cwd="/root/hello")
    get_page = ("curl", "-s", "-H", "Host: hello.flynn.test", "http://127.0.0.1")
    wait_until("the push is served", lambda: all(machine.run(*get_page) == "Updated\n" for machine in lab.machines()))
    wait_until("the new controller runs the schedule", lambda: has_cron_run_since(node, updated_at), 150)
    expect_healthy(lab)


@pytest.fixture
def updated_cluster(lab: Lab, workload: InsertWorkload) -> None:
    """Update the cluster unless the test above has done so. That test is in another tier than those below."""
    if not (lab["a"].root / "opt/hostd/release-key.pub").exists():
        test_update_from_the_release_fails_no_request_and_loses_no_data(lab, workload)


def assert_file_is_refused(lab: Lab, reason: str, *arguments: str) -> None:
    def snapshot() -> list[str]:
        script = "ls /opt/hostd/programs; cat /opt/hostd/release-key.pub; pgrep -f 'hostd.*[d]aemon$'; hostd image list"
        return [machine.run("sh", "-c", script) + str(versions(machine)) for machine in lab.machines()]

    before = snapshot()
    result = lab["b"].try_run("hostd", "update", "--to", *arguments)
    print(result.text)
    assert result.status != 0
    assert reason in result.err
    assert snapshot() == before


@pytest.mark.usefixtures("updated_cluster")
def test_bad_release_files_are_refused(lab: Lab, tmp_path: Path) -> None:
    node, name = lab["b"], upload(lab["b"], release_file())
    flip_bit(node.root / "root" / name, release_file().stat().st_size // 2)
    assert_file_is_refused(lab, "damaged", name)
    tree = export_release("0.3.0", tmp_path / "old/source", "discovery", "vagrant").parent
    create_key(tmp_path / "foreign")
    assert_file_is_refused(lab, "foreign key", upload(node, sign_tree(tree, tmp_path / "foreign", NEXT_RELEASE)))
    assert_file_is_refused(lab, "is for riscv64", upload(node, sign_tree(tree, KEY_FILE, NEXT_RELEASE, "riscv64")))
    assert_file_is_refused(lab, "not safe", upload(node, sign_tree(tree, KEY_FILE, "0.3.0")), "--allow-downgrade")


def update_as_the_feed_suggests(node: Machine, site_url: str) -> None:
    print(node.run("hostd", "feed", "set", f"{site_url}/releases.json"))
    (notice,) = [finding for finding in doctor_findings(node) if finding["kind"] == "release-security"]
    print(node.run(*hint_command(notice["hint"], "--to"), timeout_s=INSTALL_TIMEOUT_S))


@pytest.mark.usefixtures("updated_cluster")
def test_signed_update_works_from_a_node_that_never_had_a_release_file(lab: Lab, workload: InsertWorkload) -> None:
    node, path, old_releases = lab["b"], release_file(NEXT_RELEASE), member_releases(workload)
    with download_site(path.parent, lab.gateway) as url, assert_app_unaffected(lab.machines()):
        update_as_the_feed_suggests(node, url)
        wait_until("the databases run the new code", lambda: not member_releases(workload) & old_releases, 600)
        failover.wait_until_rejoined(workload)
    assert_cluster_runs(lab.machines(), versions(node)[0])
    assert all(NEXT_RELEASE in machine.run("hostd", "version") for machine in lab.machines())
    failover.check_history(workload)
    assert_file_is_refused(lab, "is older", upload(node, release_file()))
    expect_healthy(lab)
