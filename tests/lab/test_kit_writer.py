"""A real cluster keeps its recovery kit current through an outage of S3, a loss in the bucket and a recovered store."""

from __future__ import annotations

import asyncio
import json
import re
import time
from collections.abc import Iterator

import pytest

from controller import tables
from controller.state.recovery_kit.keys import RecoveryKey
from controller.state.recovery_kit.reader import RecoveryKit, open_kit
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.support import FILL_SQL, ITEMS_SQL, NEXT_SEGMENT_SQL, mark_time
from tests.support.hints import ends_problem, hint_command
from tests.support.s3 import S3Server, best_engine, s3_server
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1800)]
SETUP_SCRIPT = """
read AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
exec hostd kit setup "$1" --ca /root/s3-ca.pem --wait 420
"""


@pytest.fixture(scope="module")
def s3(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), lab.gateway, has_tls=True, engine=best_engine()) as server:
        yield server


@pytest.fixture(scope="module", autouse=True)
def key(node: Machine, s3: S3Server) -> RecoveryKey:
    DatabaseApp.create(node, "shop").query(FILL_SQL)
    node.run("flynn", "-a", "hello", "scale", "web=1")
    node.run("flynn", "-a", "hello", "volume", "add", "data:/data")
    node.run("hostd", "kit", "accept-risk", "--undo")
    wait_until("the kit is missed", lambda: "kit-missing" in problem_kinds(node))
    (node.root / "root/s3-ca.pem").write_text(s3.ca_file.read_text())
    keys = f"{s3.key} {s3.secret}\n"
    result = node.try_run("sh", "-c", SETUP_SCRIPT, "-", s3.access().url, stdin=keys, timeout_s=BUILD_TIMEOUT_S)
    print(result.text, node.try_run("hostd", "doctor").text)
    assert (result.status, "hostd restore --from" in result.out) == (0, True)
    assert excluded_parts(node) == []
    assert re.search(r"volume data of app hello +saved", result.out)
    return RecoveryKey(*re.findall(r"AGE-SECRET-KEY-\w+", result.out))


@pytest.fixture(autouse=True)
def diagnostics(node: Machine) -> Iterator[None]:
    yield
    print(node.try_run("sh", "-c", "hostd kit; hostd doctor; flynn -a controller log -n 15").text)


def problem_kinds(node: Machine) -> set[str]:
    return {item["kind"] for item in json.loads(node.try_run("hostd", "doctor", "--json").out)}


def excluded_parts(node: Machine) -> list[str]:
    parts = json.loads(node.try_run("hostd", "kit", "--json").out)["parts"]
    return [part["name"] for part in parts if part["state"] == "excluded"]


def newest_kit(s3: S3Server, key: RecoveryKey) -> RecoveryKit:
    """obstore's threads stay in the network namespace of their first use, so no other lab file may use it too."""
    return asyncio.run(open_kit(s3.access(prefix=""), key))


def wait_for_app(s3: S3Server, key: RecoveryKey, name: str) -> None:
    wait_until(
        "the kit has the app", lambda: name in tables.APP_NAMES.decode_all(newest_kit(s3, key).items).names(), 60
    )


def test_change_arrives_within_a_minute_and_an_idle_cluster_writes_nothing(
    node: Machine, s3: S3Server, key: RecoveryKey
) -> None:
    node.run("flynn", "create", "-r", "", "new")
    started_s = time.monotonic()
    wait_for_app(s3, key, "new")
    print(f"the change took {time.monotonic() - started_s:.1f} s")

    def is_idle() -> bool:
        before = newest_kit(s3, key)
        time.sleep(30)
        return newest_kit(s3, key).id == before.id

    wait_until("no version is written", is_idle, 180)


def test_outage_is_reported_and_does_not_stop_a_local_backup(node: Machine, s3: S3Server, key: RecoveryKey) -> None:
    s3.pause()
    try:
        node.run("flynn", "create", "-r", "", "late")
        result = node.try_run("hostd", "backup", "/root/backup")
        assert (result.status, s3.access().url in result.err) == (69, True), result.text
        assert "volumes: 1, blobs: 0, databases: 1" in result.out
        wait_until("the kit is old", lambda: "kit-old" in problem_kinds(node), 150)
    finally:
        s3.resume()
    wait_for_app(s3, key, "late")
    wait_until("the problem has ended", lambda: "kit-old" not in problem_kinds(node), 60)


@ends_problem("kit-incomplete")
def test_deleted_repository_is_missing_until_the_next_backup(node: Machine, s3: S3Server) -> None:
    """The problem waits for a quarter of an hour. `hostd kit` shows the same gap and hint at once."""
    (config,) = (name for name in s3.objects() if name.endswith("/config"))
    s3.delete(config.removesuffix("config"))
    parts = json.loads(node.try_run("hostd", "kit", "--json").out)["parts"]
    (gap,) = (part for part in parts if part["state"] == "missing")
    node.run(*hint_command(gap["advice"], "create"))
    wait_until("the kit is complete", lambda: node.try_run("hostd", "kit").status == 0, 180)


def test_recovered_store_continues_in_a_new_prefix_with_its_history(
    node: Machine, s3: S3Server, key: RecoveryKey
) -> None:
    shop, old_prefix = DatabaseApp(node, "shop"), newest_kit(s3, key).access.prefix
    moment, rows = mark_time(shop, "before the recovery")
    node.run("hostd", "discovery", "snapshot", "save", "/root/snapshot")
    node.run("hostd", "discovery", "snapshot", "restore", "/root/snapshot", "--discard-current")
    wait_until("the kit has moved", lambda: newest_kit(s3, key).access.prefix != old_prefix, 180)
    marker = tables.BLOB_RETENTION.key()
    wait_until("the move has ended", lambda: node.try_run("hostd", "discovery", "get", marker).status != 0, 180)
    s3.delete(old_prefix)
    shop.query(NEXT_SEGMENT_SQL)
    shop.flynn("pg", "backups", "create")
    shop.flynn("pg", "restore", "--at", moment.isoformat(), "--as", "OLD")
    assert shop.query(ITEMS_SQL, "OLD_URL") == rows
    assert "blobs: 0" not in node.run("hostd", "backup", "/root/after")
    for part in json.loads(node.try_run("hostd", "kit", "--json").out)["parts"]:
        # The restored database is newer than its server's last backup.
        if (part["name"], part["state"]) == ("database shop-postgres-2 of app shop", "missing"):
            node.run(*hint_command(part["advice"], "create"))
    wait_until("the kit is complete", lambda: node.try_run("hostd", "kit").status == 0, 180)
    assert "hostd restore --from" in node.run("hostd", "kit", "check", stdin=key.text)
    assert excluded_parts(node) == []
    assert not [name for name in s3.objects() if name.startswith(old_prefix)]
