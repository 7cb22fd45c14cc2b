"""The commands for drains, webhooks, alerts, nodes, volumes, logins and cron: what they send and report."""

from __future__ import annotations

import io
import json
import os
import re
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from controller.cli import config, cron
from controller.model.alerts import AlertChannelInfo, JoinCommand, NodeJob, NodeList, NodeSummary, Problem
from controller.model.apps import LEGACY_BRANCH_META_KEY, LEGACY_PARENT_META_KEY, App, AppRestored, DeletedApp
from controller.model.audit import AuditEntry, AuditPage
from controller.model.auth import TOKEN_PREFIX, PrincipalKind
from controller.model.builds import ImageRegistry
from controller.model.ci import Delivery, DeliveryLog, WebhookInfo, WebhookOptions
from controller.model.cron import Schedule, ScheduleRun
from controller.model.logs import AccessLogSetting, LogDrainInfo
from controller.model.resources import StoredBackup
from controller.model.routes import CaCertificate, CertificateInfo, RouteUrl
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from discovery import clock
from discovery.wire.errors import Invalid, Unauthorized, Unavailable
from hostd.types.jobs import ExecSpec
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.scripted import ScriptedController, rows
from tests.controller.cli.support import DATABASE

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
    flags: dict[str, Any] = {"has_public_certificate": True, "has_token": True, "has_review_apps": False}
    webhook = WebhookInfo(
        url="https://hook", repository_url="https://git", branch="live", secret="s", deliveries=(), **flags
    )
    controller.script("PUT /apps/shop/webhook", webhook)
    controller.script("GET /apps/shop/webhook", webhook, webhook, replace(webhook, deliveries=deliveries))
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
    options = WebhookOptions(forge="gitea", checks_timeout_s=60, tag_pattern="v*")
    controller.script("GET /apps/shop/webhook", replace(webhook, options=options))
    warnings = flynn("webhook", "add", "https://git", "--forge", "gitea").err.splitlines()
    assert [line.split()[-1] for line in warnings] == ["--tag.", "--wait-for-checks."]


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
    assert rows(flynn.ok("volume"))[1:] == [
        "data|none|a (up)|ready",
        "the last move or resize of volume data failed: disk full",
    ]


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
    assert "Signed in to cluster 'default' as ann" in flynn.ok("login", url)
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
    monkeypatch.setattr("discovery.kit.terminal.attach", lambda *_, **__: 5)
    controller.script("POST /apps/shop/schedules/clean/runs", CRON_RUN)
    assert flynn.ok("cron", "run", "clean", "-d") == "j1\n"
    running, ended = ([replace(SCHEDULE, runs=(run,))] for run in (CRON_RUN, replace(CRON_RUN, state="failed")))
    for later, wait_s in ((ended, 0.25), (running, cron.RECORD_TIMEOUT_S)):
        controller.script("GET /apps/shop/schedules", running, later)
        started_s = clock.monotonic_s()
        assert flynn("cron", "run", "clean").code == 5
        assert clock.monotonic_s() - started_s == wait_s


def test_options_and_their_defaults_reach_the_request(flynn: FlynnRunner, controller: ScriptedController) -> None:
    Path("key.pem").write_text("KEY")
    controller.add_release("shop")
    controller.script("GET /registries/r", ImageRegistry(host="r", mirror="m"))
    cases: dict[str, dict[str, dict[str, object]]] = {
        "POST /apps/shop/schedules": {
            "cron add a @daily -z Asia/Tokyo --timeout 5 x": {"time_zone": "Asia/Tokyo", "timeout_s": 5, "args": ["x"]},
            "cron add a @daily x": {"name": "a", "cron_expression": "@daily", "time_zone": "UTC", "timeout_s": 86400},
        },
        "POST /alert-channels": {
            "alert add a smtp://m --from a@b --user c@d --no-test": {
                "url": "smtp://m",
                "sender": "a@b",
                "skips_test": True,
            },
            "alert add a https://m": {"password": "", "ca_pem": ""},
            "alert add a smtp://m --user bot": {"sender": "", "password": "second"},
        },
        "PUT /apps/shop/autoscaling/web": {
            "autoscale web 2..3 --cpu 40": {"metric": "cpu", "target": 40, "min_count": 2, "max_count": 3},
            "autoscale --requests 8 web 1..2": {"metric": "requests", "target": 8, "down_after_s": 300},
        },
        "POST /apps/shop/certificates": {
            "cert add ca.pem key.pem --name a --name b": {
                "certificate": "PEM",
                "private_key": "KEY",
                "names": ["a", "b"],
            },
        },
        "DELETE /apps/shop/certificates/a.test": {"cert remove a.test": {}},
        "POST /apps/shop/routes": {
            "route add http a.test --cert ca.pem --key key.pem -s b": {
                "certificate": "PEM",
                "private_key": "KEY",
                "service": "b",
            },
            "route add tcp --proxy-protocol v2 -p 3001": {"proxy_protocol": "v2", "port": 3001},
        },
        "POST /registries/r": {
            "registry remove r": {"username": "", "password": "", "mirror": "", "is_insecure": False, "ca_pem": ""},
            "registry add r --insecure": {"is_insecure": True},
        },
        "PUT /apps/shop/webhook": {"webhook add https://git": {"branch": "main", "token": ""}},
        "PUT /apps/shop/volumes/a/backup-policy": {"volume backups enable a --no-failover": {"has_failover": False}},
        "POST /apps/shop/jobs": {"run -l --user ann x": {"has_log": True, "user": "ann", "is_detached": False}},
    }
    for request, commands in cases.items():
        controller.script(request, Invalid("recorded"))
        for line, fields in commands.items():
            assert "recorded" in flynn(*line.split()).err, line
            ((received, body),) = controller.changes()
            assert (received, {name: body[name] for name in fields}) == (request, fields), line


def test_json_option_prints_the_response(flynn: FlynnRunner, controller: ScriptedController) -> None:
    webhook = WebhookInfo(
        url="u", repository_url="r", branch="b", has_public_certificate=False, has_token=False, has_review_apps=True
    )
    for line, request, response, text in (
        ("node add", "POST /join-tokens", JoinCommand(command="join now", expires_at=1), "\njoin now\n"),
        ("node", "GET /nodes", NodeList(), "not been checked"),
        ("registry", "GET /registries", [ImageRegistry(host="r.test")], "r.test"),
        ("cert ca", "GET /cluster/ca", CaCertificate(name="n", certificate="PEM"), "PEM"),
        ("access-log", "GET /apps/shop/access-log", AccessLogSetting(is_enabled=True), "on"),
        ("webhook", "GET /apps/shop/webhook", webhook, "No deliveries yet"),
        ("webhook add u", "PUT /apps/shop/webhook", webhook, "(without a token)"),
        (
            "webhook log 7",
            "GET /apps/shop/webhook/deliveries/7",
            DeliveryLog(delivery=Delivery(event="push"), output=""),
            "7: queued\n",
        ),
        (
            "alert add a u --no-test",
            "POST /alert-channels",
            AlertChannelInfo(name="a", kind="email", destination="d"),
            "alert test a",
        ),
    ):
        controller.script(request, response)
        assert json.loads(flynn.ok(*line.split(), "--json")) == json.loads(msgspec.json.encode(response)), line
        assert text in flynn.ok(*line.split())
    shown = flynn("webhook")
    assert ("Review apps:|enabled" in rows(shown.out), "Secret" in shown.out, "no publicly trusted" in shown.err) == (
        True,
        False,
        True,
    )


def test_audit_filters_are_sent_and_reading_stops_at_the_number(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("FLYNN_APP")
    entry = AuditEntry(timestamp=1, actor="ann", address="ip", action="scale", app="shop", outcome="refused", error="e")
    controller.script("GET /audit", AuditPage(entries=[entry], next_cursor="next"))
    started_at = clock.now_s()
    text = flynn.ok("audit", "--action=scale", "--outcome=refused", "--address=ip", "--since=1h", "-n1")
    assert rows(text)[1:] == ["1970-01-01T00:00:01Z|ann|ip|scale|shop|refused|error=e"]
    query = controller.received[0].query
    assert started_at <= float(query.pop("since")) + 3600 <= clock.now_s()
    assert query == {"action": "scale", "outcome": "refused", "address": "ip", "limit": "1"}


def test_certificates_are_listed_with_their_expiry_and_errors(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    expired = CertificateInfo(
        name="a", app="shop", certificate_name="*", source="cluster_ca", issuer="CA", expires_at=1, error="bad"
    )
    controller.script("GET /certificates", [expired, replace(expired, source="", issuer="", next_attempt_at=60)])
    assert rows(flynn.ok("cert", "--all"))[1:] == [
        "shop|a|cluster-ca|CA|1970-01-01 (expired)|bad",
        "shop|a|none yet|bad (next attempt by 1970-01-01 00:01 UTC)",
    ]


def test_registries_are_listed_and_a_login_carries_its_tls_options(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    plain = ImageRegistry(host="r")
    controller.script(
        "GET /registries",
        [plain, replace(plain, username="u", ca_pem="PEM"), replace(plain, mirror="m", is_insecure=True)],
    )
    assert rows(flynn.ok("registry"))[1:] == ["r|-|-|TLS", "r|u|-|TLS, private CA", "r|-|m|insecure"]
    for method in ("GET", "POST"):
        controller.script(f"{method} /registries/r", plain)
    assert flynn("registry", "remove", "r").code == flynn("registry", "add", "r", "--ca-file=missing").code == 66
    flynn.ok("registry", "login", "r", "-u", "u", "--password-stdin", "--insecure", "--ca-file=ca.pem")
    assert [(body["is_insecure"], body["ca_pem"]) for _, body in controller.changes()] == [(True, "PEM")]


def test_restore_names_the_routes_that_it_skipped(flynn: FlynnRunner, controller: ScriptedController) -> None:
    app = App(id="1", name="old")
    controller.script("GET /deleted-apps", [DeletedApp(app=app, deleted_at=1, deleted_by="ann", expires_in_s=1)])
    controller.script("POST /deleted-apps/1/restore", AppRestored(app=app, skipped_routes=("a.test",)))
    assert "a.test was not restored" in flynn("trash", "restore", "old", "--skip-conflicts").err
    assert "remote add" not in flynn.ok("trash", "restore", "old")
    assert [body["skips_conflicts"] for _, body in controller.changes()] == [True, False]


def test_review_apps_are_listed_with_their_own_urls(flynn: FlynnRunner, controller: ScriptedController) -> None:
    meta = {LEGACY_PARENT_META_KEY: "shop", LEGACY_BRANCH_META_KEY: "fix"}  # as a controller of 1.0.0 sends it
    controller.script("GET /apps/shop/review-apps", [App(id="id", name="shop-fix", meta=meta)])
    controller.script("GET /apps/id/urls", [RouteUrl(route_id="r", url="http://fix.test")])
    assert rows(flynn.ok("review"))[1:] == ["fix|shop-fix|http://fix.test"]


def test_health_check_options_are_stored_and_reset(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.add_release("shop")
    flynn.ok("healthcheck", "set", "web", "--path=/up", "--failures=7", "--interval=8", "--timeout=9")
    assert "every 8 s with a timeout of 9 s, and is down after 7 failures" in flynn.ok("healthcheck")
    flynn.ok("healthcheck", "set", "web", "--command=")
    assert "is checked" not in flynn.ok("healthcheck")


def test_terminal_is_allocated_only_if_both_streams_are_one(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    specs: list[dict[str, Any]] = []

    def attach(*_: object, first_message: str, has_tty: bool, **__: object) -> int:
        specs.append(msgspec.structs.asdict(msgspec.json.decode(first_message, type=ExecSpec)))
        assert has_tty == specs[-1]["has_tty"]
        return 0

    controller.add_release("shop")
    controller.add_job("shop")
    controller.script("POST /apps/shop/jobs", Invalid("recorded"))
    monkeypatch.setattr("discovery.kit.terminal.attach", attach)
    monkeypatch.setattr("discovery.kit.terminal.window_size", lambda: (50, 120))
    monkeypatch.setenv("TERM", "vt100")
    both = ("stdin", "stdout")
    for command in ("run", "exec web", "run -T", "run -d", "exec -T web"):
        for terminals in (both, both[:1], both[1:]):
            master_fd, slave_fd = os.openpty()
            with (
                os.fdopen(master_fd),
                os.fdopen(slave_fd, "w") as tty,
                Path(os.devnull).open("r+") as null,
                monkeypatch.context() as patch,
            ):
                for stream in both:
                    patch.setattr(f"sys.{stream}", tty if stream in terminals else null)
                flynn(*command.split(), "x")
            spec = specs.pop() if command.startswith("exec") else controller.changes()[0][1]
            has_tty = terminals == both and "-" not in command
            expected = (True, 50, 120, {"TERM": "vt100"}) if has_tty else (False, 24, 80, {})
            assert (spec["has_tty"], spec["rows"], spec["columns"], spec["env"]) == expected, (command, terminals)


def test_job_is_stopped_if_attaching_is_refused_but_not_after_an_outage(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [Unavailable("lost"), Invalid("refused")]

    def attach(*_: object, **__: object) -> int:
        raise errors.pop(0)

    controller.add_release("shop")
    job = controller.add_job("shop", "")
    controller.script("POST /apps/shop/jobs", job)
    monkeypatch.setattr("discovery.kit.terminal.attach", attach)
    monkeypatch.setattr("sys.stdin.fileno", lambda: 0)
    for text, state in ((f"flynn kill {job.id}", "up"), ("refused", "down")):
        assert text in flynn("run", "x").err
        assert controller.jobs[job.id].state == state


def test_prompted_route_password_must_be_repeated(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    answers = iter("abcc")
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    monkeypatch.setattr("getpass.getpass", lambda _: next(answers))
    controller.script("POST /apps/shop/routes", Invalid("recorded"))
    for text in ("passwords differ", "recorded"):
        assert text in flynn("route", "add", "http", "a.test", "--basic-auth=ann", "--password-stdin").err
    assert [body["basic_auth"] for _, body in controller.changes()] == [{"ann": "c"}]


def test_database_options_reach_the_request(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    controller.resources["shop-db"] = DATABASE
    monkeypatch.setattr("sys.stdin", io.StringIO("postgres://a/b\n"))
    monkeypatch.setattr("discovery.kit.terminal.window_size", lambda: (50, 120))
    jobs, sizes = "POST /apps/shop/resources/shop-db/jobs", {"memory_bytes": 2**30, "volume_bytes": 2**31}
    cases: list[tuple[str, str, Mapping[str, object]]] = [
        (
            "pg psql -- -c x",
            jobs,
            {"operation": "console", "args": ["-c", "x"], "has_tty": False, "term": "", "rows": 50},
        ),
        ("pg diagnose", jobs, {"operation": "diagnose"}),
        ("pg restore --from-url", jobs, {"source_url": "postgres://a/b", "replaces_data": False}),
        ("pg restore -f ca.pem --clean -y", jobs, {"source_url": "", "replaces_data": True}),
        ("pg restore -f ca.pem --database shop", jobs, {"source_database": "shop"}),
        ("pg fork --memory 1G --disk 2G", "POST /apps/shop/resources", sizes),
    ]
    for line, request, fields in cases:
        controller.script(request, Invalid("recorded"))
        assert "recorded" in flynn(*line.split()).err, line
        ((_, body),) = controller.changes()
        assert {name: body[name] for name in fields} == fields, line
    commands: dict[str, Mapping[str, object]] = {
        "resource add redis --memory 1G --disk 2G --dedicated": sizes | {"is_dedicated": True},
        "resource attach shop-db --as A --force": {"may_displace": True},
        "pg fork --as COPY": {"variable": "COPY_URL"},
    }
    for line, fields in commands.items():
        controller.script("POST /resource-commands", Invalid("recorded"))
        assert "recorded" in flynn(*line.split()).err, line
        ((_, body),) = controller.changes()
        assert {name: body["command"]["new"][name] for name in fields} == fields, line


def test_app_is_created_in_a_team_and_an_older_release_is_scaled(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    old, _ = (controller.add_release("shop") for _ in range(2))
    for line, request, field, value in (
        ("create blog --team squad", "POST /apps", "team", "squad"),
        ("scale web=1 --release v1", "PUT /apps/shop/scale", "release_id", old.id),
        ("scale web=1", "PUT /apps/shop/scale", "release_id", ""),
    ):
        controller.script(request, Invalid("recorded"))
        flynn(*line.split())
        assert [body[field] for _, body in controller.changes()] == [value]


def test_cluster_options_are_saved(flynn: FlynnRunner, url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    key = config.load().clusters[0].key
    monkeypatch.setattr("sys.stdin", io.StringIO(f"{key}\n"))
    assert "(default)" in flynn.ok("cluster", "add", "other", url, "-", "--default", "--git=git.test:22")
    saved = config.load().find("")
    assert (saved.key, saved.git_address) == (key, "git.test:22")
    assert json.loads(flynn.ok("cluster", "default", "--json")) == {"name": "other"}
    assert [item["is_default"] for item in json.loads(flynn.ok("cluster", "--json"))] == [False, True]
