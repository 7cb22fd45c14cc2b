"""PostgreSQL and Valkey back up to an S3 server with a private CA, survive its outage, and are recovered by hand."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.e2e.readme import command_blocks
from tests.lab.app_databases import BUILD_TIMEOUT_S, DatabaseApp
from tests.lab.snapshots import start_empty_node
from tests.lab.support import FILL_SQL, ITEMS_SQL, NEXT_SEGMENT_SQL, doctor_findings, mark_time
from tests.support.s3 import S3Server, s3_server
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(1800),
]
COMMANDS = ("pg", "redis")
SWITCH_TO_S3_SCRIPT = """
read AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
export AWS_ACCESS_KEY_ID AWS_SECRET_ACCESS_KEY
exec hostd blobstore s3 "$1" --ca /root/s3-ca.pem
"""
RECOVER_SCRIPT = """
hostd run -i --no-log --image "$1" -u "$2" -w /tmp -- bash -ec 'eval "$(cat)" >&2; cat recovered.dump' >recovered.dump
"""
"""Run standard input in a job that has Debian's programs, but neither the platform's code nor any credentials."""


@pytest.fixture(scope="module")
def s3(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Iterator[S3Server]:
    with s3_server(tmp_path_factory.mktemp("s3"), lab.gateway, has_tls=True) as server:
        yield server


@pytest.fixture(scope="module")
def shop(lab: Lab) -> DatabaseApp:
    app = DatabaseApp.create(start_empty_node(lab), "shop")
    app.node.run("flynn", "-a", "shop", "resource", "add", "redis", timeout_s=BUILD_TIMEOUT_S)
    app.query(FILL_SQL)
    return app


@pytest.fixture(scope="module", autouse=True)
def state_before_s3(shop: DatabaseApp, s3: S3Server) -> tuple[datetime, list[Any]]:
    """Move the backups from the backup store to S3. Return a time before that, and the rows at that time."""
    shop.flynn("redis", "console", "--", "SET", "note", "before S3")
    shop.flynn("redis", "backups", "create")
    state = mark_time(shop, "before S3")
    shop.flynn("redis", "console", "--", "SET", "note", "in S3")
    shop.flynn("pg", "backups", "verify")  # This also archives the WAL.
    refusal = shop.try_flynn("resource", "backup-keys")
    assert (refusal.status, "hostd blobstore s3" in refusal.err) == (75, True), refusal.text
    (shop.node.root / "root/s3-ca.pem").write_text(s3.ca_file.read_text())
    output = shop.node.run("sh", "-c", SWITCH_TO_S3_SCRIPT, "-", s3.access().url, stdin=f"{s3.key} {s3.secret}\n")
    assert "flynn resource backup-keys" in output
    wait_until_verified(shop)
    return state


def wait_until_verified(app: DatabaseApp) -> None:
    def is_verified(command: str) -> bool:
        report = app.backups(command)
        assert report.destination.startswith("S3 bucket https:"), report
        assert (report.error, report.verification_error) == ("", "")
        is_pending = report.is_backup_pending or report.is_verification_pending
        return not is_pending and report.verified_at >= report.backups[-1].finished_at

    wait_until("the backups in S3 pass their test restores", lambda: all(map(is_verified, COMMANDS)), 300)


def restored_rows(app: DatabaseApp, moment: datetime, alias: str) -> list[Any]:
    app.flynn("pg", "restore", "--at", moment.isoformat(), "--as", alias)
    return app.query(ITEMS_SQL, f"{alias}_URL")


def backup_failures(app: DatabaseApp) -> list[str]:
    return [str(finding) for finding in doctor_findings(app.node) if finding["kind"].startswith("backup-")]


def saved_key(app: DatabaseApp, resource: str) -> dict[str, str]:
    """Return the variables that the guide takes from the output of `flynn resource backup-keys`."""
    (text,) = (part for part in app.flynn("resource", "backup-keys").split("\n\n") if f" {resource}: " in part)
    fields = {label.upper(): value for label, value in re.findall(r"^(\w+): +(\S+)$", text, re.MULTILINE)}
    url, (database,) = urlsplit(fields["BUCKET"]), re.findall(rf" {resource}: .* (db_\w+)", text)
    return fields | {"ENDPOINT": url.netloc, "BUCKET": url.path.strip("/"), "DATABASE": database}


def test_point_in_time_restore_from_s3(shop: DatabaseApp, s3: S3Server) -> None:
    assert "flynn resource backup-keys" in shop.flynn("pg", "backups")
    assert f"{saved_key(shop, 'shop-postgres')['REPOSITORY']}/backup/main/backup.info" in s3.objects()
    moment, rows = mark_time(shop, "in S3")
    assert restored_rows(shop, moment, "RECENT") == rows


def test_time_before_s3_is_restored_from_the_backup_store(
    shop: DatabaseApp, state_before_s3: tuple[datetime, list[Any]]
) -> None:
    moment, rows = state_before_s3
    assert moment.timestamp() < shop.backups().backups[0].finished_at
    assert restored_rows(shop, moment, "OLD") == rows


def test_valkey_is_restored_from_both_destinations(
    shop: DatabaseApp, state_before_s3: tuple[datetime, list[Any]]
) -> None:
    for time_text, note in (("latest", "in S3"), (state_before_s3[0].isoformat(), "before S3")):
        name = shop.flynn("redis", "restore", "--at", time_text).split("--purge")[0].split()[-1]
        assert shop.flynn("redis", "console", "-r", name, "--", "GET", "note") == note
        shop.flynn("resource", "remove", name, "--purge", "-y")


@pytest.mark.parametrize(("provider", "command"), [("postgres", "pg"), ("redis", "redis")])
def test_guide_recovers_the_data_with_stock_programs(
    shop: DatabaseApp, s3: S3Server, provider: str, command: str
) -> None:
    shop.query("INSERT INTO item (name) VALUES ('only in the WAL')")
    if provider == "postgres":
        shop.flynn("pg", "backups", "verify")  # This also archives the WAL.
    section = (ROOT / "docs/databases.md").read_text().partition("## Recover from S3 without the cluster")[2]
    _, postgres_lines, restic_lines, *_ = command_blocks(section)
    image, user, lines = ("postgres", "postgres", postgres_lines) if command == "pg" else ("valkey", "0", restic_lines)
    variables = saved_key(shop, f"shop-{provider}") | {"KEY_ID": s3.key, "KEY_SECRET": s3.secret}
    script = [f"{name}={shlex.quote(value)}" for name, value in variables.items()]
    script += ["CA_FILE=/tmp/ca.pem", f"echo {shlex.quote(s3.ca_file.read_text())} >$CA_FILE", *lines]
    shop.node.run("sh", "-c", RECOVER_SCRIPT, "-", image, user, stdin="\n".join(script))
    recovered = DatabaseApp.create(shop.node, f"recovered-{provider}", provider)
    recovered.flynn(command, "restore", "-f", "/root/recovered.dump")
    if provider == "postgres":
        assert recovered.query(ITEMS_SQL) == shop.query(ITEMS_SQL)
    else:
        assert recovered.flynn("redis", "console", "--", "GET", "note") == "in S3"
    recovered.flynn("resource", "remove", f"recovered-{provider}-{provider}", "--purge", "-y")


def test_outage_of_s3_is_reported_and_loses_nothing(shop: DatabaseApp, s3: S3Server) -> None:
    wait_until_verified(shop)
    s3.pause()
    try:
        moment, rows = mark_time(shop, "during the outage")
        shop.query(NEXT_SEGMENT_SQL)
        # The periodic check would find the outage too, but only after five minutes.
        with ThreadPoolExecutor() as pool:
            results = list(pool.map(lambda command: shop.try_flynn(command, "backups", "create"), COMMANDS))
        for command, result in zip(COMMANDS, results, strict=True):
            print(result.text)
            assert (result.status, s3.access().url in result.err) == (1, True), result.text
            assert re.search(rf"Backup error: .*{re.escape(s3.access().url)}", shop.flynn(command, "backups"))
        wait_until("doctor reports both", lambda: sum(s3.access().url in text for text in backup_failures(shop)) == 2)
        print(shop.node.try_run("hostd", "doctor").text)
        assert shop.query("INSERT INTO item (name) VALUES ('still writable') RETURNING 1") == [(1,)]
        assert shop.flynn("redis", "console", "--", "SET", "other", "still writable") == "OK"
    finally:
        s3.resume()
    wait_until_verified(shop)
    wait_until("doctor no longer reports it", lambda: not backup_failures(shop), 30)
    assert restored_rows(shop, moment, "OUTAGE") == rows


def test_half_initialized_repository_is_repaired(shop: DatabaseApp, s3: S3Server) -> None:
    """An interrupted `pgbackrest stanza-create` leaves the directory `archive` without the directory `backup`."""
    wait_until_verified(shop)
    s3.delete(f"{saved_key(shop, 'shop-postgres')['REPOSITORY']}/backup/")
    shop.flynn("pg", "backups", "create")
    wait_until_verified(shop)
    assert len(shop.backups().backups) == 1


def test_secrets_are_not_in_logs_or_process_lists(shop: DatabaseApp, s3: S3Server) -> None:
    secrets = [s3.secret, *(saved_key(shop, name)["PASSPHRASE"] for name in ("shop-postgres", "shop-redis"))]
    text = shop.node.run("sh", "-c", "cat /var/lib/hostd/*.log; ps -eww -o args; hostd ps --json")
    for app in {"controller", *(resource.appliance for resource in shop.resources())}:
        text += shop.node.run("flynn", "-a", app, "log", "-n", "10000")
    assert "taking a backup" in text
    assert not [secret for secret in secrets if secret in text]
