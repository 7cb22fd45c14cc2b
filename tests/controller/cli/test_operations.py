"""The commands for drains, webhooks, alerts, nodes, volumes, logins and cron: what they send and report."""

from __future__ import annotations

import io
import re
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.alerts.types import AlertChannelInfo, NodeJob, NodeList, NodeSummary, Problem
from controller.audit.types import AuditEntry, AuditPage
from controller.auth.types import TOKEN_PREFIX, PrincipalKind
from controller.ci.types import Delivery, DeliveryLog, WebhookInfo
from controller.cli import config, cron
from controller.resources.types import StoredBackup
from controller.resources.volume_backups.types import VolumeBackupReport
from controller.types import AppVolume, ImageRegistry, LogDrainInfo, Schedule, ScheduleRun
from discovery.wire import clock
from discovery.wire.errors import Unauthorized, Unavailable
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.scripted import ScriptedController, rows

pytestmark = pytest.mark.usefixtures("instant_sleep")
DOWN = Unavailable("restarting")
SCHEDULE = Schedule(name="clean", cron_expression="@daily", args=("true",), app_id="shop", due_at=0)
CRON_RUN = ScheduleRun(due_at=0, state="running", job_id="j1", started_at=10)


@pytest.fixture
def controller(home: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedController:
    monkeypatch.setenv("FLYNN_APP", "shop")
    monkeypatch.setattr("sys.stdin", io.StringIO("first\nsecond\n"))
    (home / "ca.pem").write_text("PEM")
    return ScriptedController()


def test_simple_commands_send_one_change(flynn: FlynnRunner, controller: ScriptedController) -> None:
    for line, request in {
        "node drain b": "PUT /nodes/b/drain",
        "node undrain b": "DELETE /nodes/b/drain",
        "alert test ops": "POST /alert-channels/ops/test",
        "alert remove ops": "DELETE /alert-channels/ops",
        "drain remove d1": "DELETE /apps/shop/drains/d1",
        "drain remove d1 --all-apps": "DELETE /drains/d1",
        "webhook remove": "DELETE /apps/shop/webhook",
        "cron remove clean": "DELETE /apps/shop/schedules/clean",
        "repository reset -y": "DELETE /apps/shop/repository",
        "volume reset data -y": "POST /apps/shop/volumes/data/reset",
        "volume backups disable data -y": "DELETE /apps/shop/volumes/data/backup-policy",
    }.items():
        controller.script(request)
        if line.endswith("-y"):
            assert "Pass -y" in flynn(*line.split()[:-1]).err
        flynn.ok(*line.split())
        assert controller.changes() == [(request, None)]


def test_drain_is_kept_only_if_every_node_can_connect(flynn: FlynnRunner, controller: ScriptedController) -> None:
    counts: dict[str, Any] = {"sent_line_count": 7, "pending_bytes": 1, "dropped_bytes": 2}
    drain = LogDrainInfo(id="d1", url="https://logs", state="connecting", errors={}, missing_nodes=(), **counts)
    failing = replace(drain, state="failing", errors={"b": "refused"}, missing_nodes=("c",))
    controller.script("POST /apps/shop/drains", drain)
    controller.script("DELETE /apps/shop/drains/d1")
    controller.script("GET /apps/shop/drains", [drain], [replace(drain, state="connected")], [failing])
    Path("headers").write_text("Token: a:b\n\n")
    assert flynn.ok("drain", "add", "-", "--ca", "ca.pem", "--headers", "headers").endswith("(connected)\n")
    body = {"url": "first", "headers": {"Token": "a:b"}, "ca_pem": "PEM"}
    assert controller.changes() == [("POST /apps/shop/drains", body)]
    assert "node b cannot send to https://logs: refused" in flynn("drain", "add", "https://logs").err
    assert controller.changes()[1:] == [("DELETE /apps/shop/drains/d1", None)]
    listing = flynn("drain")
    assert rows(listing.out)[1:] == ["d1|https://logs|failing|7|1 B|2 B"]
    assert listing.err == "drain d1 on node c: no report\ndrain d1 on node b: refused\n"
    assert (
        flynn("drain", "remove", "https://u:secret@logs").code
        == flynn("drain", "add", "x", "--ca=/dev/null").code
        == 64
    )


def test_webhook_is_added_and_shows_its_latest_build(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    build = Delivery(number=1, event="push", action="deploy", state="failed", message="a\nb", attempt_count=1)
    deliveries = (build, replace(build, number=2, action="close"), replace(build, number=3, attempt_count=0))
    flags = {"has_public_certificate": True, "has_token": True, "has_review_apps": False}
    webhook = WebhookInfo(
        url="https://hook", repository_url="https://git", branch="live", secret="s", deliveries=(), **flags
    )
    controller.script("PUT /apps/shop/webhook", webhook)
    controller.script("GET /apps/shop/webhook", webhook, replace(webhook, deliveries=deliveries))
    controller.script("GET /apps/shop/webhook/deliveries/1", DeliveryLog(delivery=build, output="compiling\n"))
    monkeypatch.setattr("sys.stdin", io.StringIO("token\n"))
    added = flynn("webhook", "add", "https://git", "-b", "live", "--token-stdin")
    assert controller.changes() == [
        ("PUT /apps/shop/webhook", {"url": "https://git", "branch": "live", "token": "token"})
    ]
    assert ({"Repository:|https://git (with a token)", "Secret:|s"} - set(rows(added.out)), added.err) == (set(), "")
    assert "the token is empty" in flynn("webhook", "add", "https://git", "--token-stdin").err
    assert "no delivery has started a build" in flynn("webhook", "log").err
    assert flynn.ok("webhook", "log") == "compiling\nDelivery 1: failed: a\nb\n"
    assert rows(flynn.ok("webhook"))[-3:] == [f"{number}|push|failed|a" for number in (3, 2, 1)]


def test_alert_channel_reads_its_secrets_from_stdin(flynn: FlynnRunner, controller: ScriptedController) -> None:
    channel = AlertChannelInfo(name="ops", kind="email", destination="mail", signing_secret="s", pending_count=2)
    controller.script("POST /alert-channels", channel)
    controller.script("GET /alert-channels", [channel])
    added = flynn.ok("alert", "add", "ops", "--to", "a@b", "--user", "bot@b", "--ca-file", "ca.pem")
    assert added.endswith("It accepted a test message.\nSigning secret (shown only once): s\n")
    login = {"sender": "bot@b", "username": "bot@b", "password": "second", "ca_pem": "PEM", "skips_test": False}
    assert controller.changes()[0][1] == {"name": "ops", "url": "first", "recipients": ["a@b"], **login}
    assert rows(flynn.ok("alert"))[1:] == ["ops|email|mail|2"]


def test_problems_and_nodes_are_listed(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.script(
        "GET /problems", [], [Problem(id="", kind="", severity="warning", message="disk", hint="free it")]
    )
    assert flynn.ok("problems") == "No problems found.\n"
    assert ((result := flynn("problems")).code, result.out.endswith("disk\n  free it\n")) == (1, True)
    job = NodeJob(id="j1", app="shop", type="web", state="up", started_at=0, pin_reason="")
    unused: dict[str, Any] = {"is_draining": False, "is_controller_leader": False, "store_role": "", "version": ""}
    node = NodeSummary(id="a", address="ip", state="up", tags={}, conditions=("disk",), usage=None, **unused)
    busy_node = replace(node, id="b", jobs=(job, replace(job, id="j2", pin_reason="volume")))
    controller.script("GET /nodes", NodeList(nodes=(node, busy_node), fault_tolerance="None."))
    assert rows(flynn.ok("node"))[1:] == ["a|ip|up|0|disk", "b|ip|up|2|disk", "", "None."]
    assert rows(flynn.ok("node", "ps", "b"))[1:] == ["j1|shop|up|moves", "j2|shop|up|stays: volume"]
    assert flynn("node", "ps", "c").code == 66


def test_audit_log_is_read_in_pages_and_printed_oldest_first(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    old = AuditEntry(timestamp=1, actor="ann", action="app.delete", outcome="ok", details={"name": "a b"}, count=2)
    new = replace(old, timestamp=2, details={}, count=1)
    controller.script("GET /audit", AuditPage(entries=[new], next_cursor="next"), AuditPage(entries=[old]))
    assert rows(flynn.ok("audit", "--user", "ann", "-n", "3"))[1:] == [
        "1970-01-01T00:00:01Z|ann|app.delete|ok|name='a b' count=2",
        "1970-01-01T00:00:02Z|ann|app.delete|ok",
    ]
    query = {"actor": "ann", "app_name": "shop"}
    pages = [query | {"limit": "3"}, query | {"limit": "2", "before": "next"}]
    assert [request.query for request in controller.received] == pages


def test_registry_login_and_logout_change_only_the_credentials(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    registry = ImageRegistry(host="r.test", username="ann")
    controller.script("POST /registries/r.test", registry)
    controller.script("GET /registries/r.test", registry, replace(registry, username=""))
    monkeypatch.setattr("sys.stdin", io.StringIO("secret \n"))
    login = ("registry", "login", "r.test", "-u", "ann", "--password-stdin")
    codes = [flynn(*args).code for args in (login[:-1], login, login, *[("registry", "logout", "r.test")] * 2)]
    assert codes == [64, 0, 64, 0, 66]
    changes = [{name: value for name, value in body.items() if value is not None} for _, body in controller.changes()]
    assert changes == [{"username": "ann", "password": "secret "}, {"username": "", "password": ""}]


def test_volume_move_is_followed_to_its_end_across_an_outage(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    moving = AppVolume(name="data", host_id="a", moving_to="b")
    moved, failed = AppVolume(name="data", host_id="b"), AppVolume(name="data", host_id="a", error="disk full")
    controller.script("PUT /apps/shop/volumes/data/node", [], [moving])
    controller.script("GET /apps/shop/volumes", [moving], DOWN, [moved, replace(moving, name="other")], [failed])
    assert flynn.ok("volume", "move", "data", "a") == "Volume data stays on a\n"
    assert flynn.ok("volume", "move", "data", "b").endswith("Volume data is on b\n")
    assert [body for _, body in controller.changes()] == [{"host_id": "a"}, {"host_id": "b"}]
    assert "volume data was not moved: disk full" in flynn("volume", "move", "data", "b").err
    controller.script("GET /apps/shop/volume-backups", [])
    assert rows(flynn.ok("volume"))[1:] == ["data|none|a (up)|ready", "the last move of volume data failed: disk full"]


@pytest.mark.parametrize(
    ("line", "kind", "path", "result"),
    [
        ("backups create data", "backup", "backups", "Backup new of volume data is stored on node b"),
        ("backups verify data", "verify", "verifications", "was restored and checked"),
        ("restore data --backup old -y", "restore", "restores", "The replaced copy is kept."),
    ],
)
def test_volume_backup_operation_reports_its_own_outcome(
    flynn: FlynnRunner, controller: ScriptedController, line: str, kind: Any, path: str, result: str
) -> None:
    backups = tuple(StoredBackup(id=id, kind="full", finished_at=1) for id in ("old", "new"))
    notes = ("The replaced copy is kept.",)
    done = VolumeBackupReport(name="data", interval_s=60, destination="node b", backups=backups, notes=notes)
    pending = VolumeBackupReport(name="data", interval_s=60, pending=(kind,), waiting_reason="b is down")
    reports = [replace(done, errors={"failover": "other"})], [replace(done, errors={kind: "bad disk"})]
    controller.script("GET /apps/shop/volume-backups", [pending], DOWN, *reports, [replace(done, interval_s=0)])
    controller.script(request := f"POST /apps/shop/volumes/data/{path}")
    success = flynn("volume", *line.split())
    assert (success.code, result in success.out, "Waiting: b is down" in success.out + success.err) == (0, True, True)
    assert controller.changes() == [(request, {"backup_id": "old"} if kind == "restore" else None)]
    assert "failed: bad disk" in flynn("volume", *line.split()).err
    assert "failed: its backups were disabled" in flynn("volume", *line.split()).err


def test_login_replaces_the_saved_key_and_logout_revokes_only_a_personal_token(
    flynn: FlynnRunner, controller: ScriptedController, url: str
) -> None:
    def caller(kind: str) -> object:
        return {"principal": {"kind": kind, "name": "ann", "id": "1"}, "grants": [], "token": None, "permissions": []}

    first, second = ({"signed_in": {"token": TOKEN_PREFIX + text, "user_name": "ann"}} for text in "12")
    controller.script("POST /signin/cli", {"url": "https://dashboard", "code": "CODE", "secret": "secret"})
    controller.script("POST /signin/cli/token", {"signed_in": None}, DOWN, first, second)
    controller.script("GET /me", *[caller(PrincipalKind.CLUSTER_KEY)] * 2, *[caller("user")] * 2, Unauthorized("ended"))
    controller.script("DELETE /me/token")
    for args, code in ((["logout"], 64), (["login"], 73), (["login", "--address=ip"], 64), (["login", "a.test"], 73)):
        assert flynn(*args).code == code
    assert "CODE" in flynn.ok("login", "-f")
    assert controller.received[-2].body == {"code": "CODE", "secret": "secret"}
    assert {request.key for request in controller.received if "signin" in request.line} == {""}
    flynn.ok("login", url)
    assert [cluster.key for cluster in config.load().clusters] == [TOKEN_PREFIX + "2"]
    flynn.ok("logout")
    assert [cluster.key for cluster in config.load().clusters] == [""]
    revoked_keys = [request.key for request in controller.received if request.line == "DELETE /me/token"]
    assert revoked_keys == [TOKEN_PREFIX + "1", TOKEN_PREFIX + "2"]
    flynn.ok("login")
    flynn.ok("logout")
    assert config.load().clusters[0].key == ""


def test_cron_reports_a_wait_and_the_newest_problem_of_the_last_two_runs(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    done = ScheduleRun(due_at=0, state="done")
    missed, failed = replace(done, state="missed", reason="outage"), replace(done, state="failed", reason="timeout")
    schedules = [
        replace(SCHEDULE, name="late", runs=(done, missed)),
        replace(SCHEDULE, name="recovered", runs=(done, done, missed)),
        replace(SCHEDULE, name="broken", runs=(failed, missed)),
        replace(SCHEDULE, name="new", wait_reason="no node"),
    ]
    controller.script("GET /apps/shop/schedules", schedules)
    result = flynn("cron")
    notices = re.sub(" at .*: ", ": ", result.err).splitlines()
    assert notices == ["cron late missed: outage", "cron broken failed: timeout", "cron new is waiting: no node"]
    assert re.findall("done|missed|failed|none yet", result.out) == ["done", "done", "failed", "none yet"]


def test_cron_history_shows_the_duration_of_ended_runs(flynn: FlynnRunner, controller: ScriptedController) -> None:
    runs = (CRON_RUN, *(replace(CRON_RUN, state="done", ended_at=ended_at) for ended_at in (12.5, 9)))
    controller.script("GET /apps/shop/schedules", [replace(SCHEDULE, name="other"), replace(SCHEDULE, runs=runs)])
    _, *lines = rows(flynn.ok("cron", "history", "clean"))
    assert [line.partition(" ago|")[2] for line in lines] == ["j1", "2.5 s|j1", "0.0 s|j1"]


def test_cron_run_returns_the_exit_status_once_the_run_is_recorded_or_after_a_timeout(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("discovery.wire.terminal.attach", lambda *_, **__: 5)
    controller.script("POST /apps/shop/schedules/clean/runs", CRON_RUN)
    assert flynn.ok("cron", "run", "clean", "-d") == "j1\n"
    running, ended = ([replace(SCHEDULE, runs=(run,))] for run in (CRON_RUN, replace(CRON_RUN, state="failed")))
    for later, wait_s in ((ended, 0.25), (running, cron.RECORD_TIMEOUT_S)):
        controller.script("GET /apps/shop/schedules", running, later)
        started_s = clock.monotonic_s()
        assert flynn("cron", "run", "clean").code == 5
        assert clock.monotonic_s() - started_s == wait_s
