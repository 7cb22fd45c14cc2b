"""Commands send what their options say, ask before they destroy data, and report only a real success."""

from __future__ import annotations

import io
import json
import re
import shlex
import tarfile
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from controller.cli import ssh
from controller.cli.config import ClientConfig, ClusterProfile
from controller.cli.session import RECONNECT_TIMEOUT_S
from controller.model.apps import REVIEW_COPY_META_KEY, REVIEW_TEMPLATE_META_KEY, App, DeletedApp
from controller.model.auth import CallerInfo, Principal, PrincipalKind, UserInfo
from controller.model.builds import ImageRegistry
from controller.model.deployments import Deployment, RenamePlan
from controller.model.errors import DeploymentInProgress
from controller.model.formations import AutoscaleChange, AutoscaleRule, AutoscaleStatus, SleepStatus
from controller.model.history import RestorePart, RestorePlan
from controller.model.jobs import AppJob
from controller.model.metrics import DeployMark, MetricSeries
from controller.model.progress import format_destination
from controller.model.releases import HIDDEN_VALUE, IMAGE_DIGEST_META_KEY, IMAGE_REFERENCE_META_KEY, ProcessType
from controller.model.resources import BackupKey, BackupReport, StoredBackup
from controller.model.restore_points import DatabaseRewind, DataRollbackPlan
from controller.model.routes import RouteUrl
from controller.model.ssh_keys import SshKey
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from discovery import clock
from discovery.wire.errors import DeadlineExceeded, Forbidden, Invalid, Unavailable
from hostd.types.health import HealthCheck
from hostd.types.network import Port
from router.types import Route
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.cli.scripted import ScriptedController, rows
from tests.controller.cli.support import DATABASE

pytestmark = pytest.mark.usefixtures("instant_sleep")

APP = "/apps/shop"
DOWN = Unavailable("restarting")
BACKUPS = tuple(StoredBackup(id=f"b{day}", kind="full", finished_at=day * 86400, size_bytes=2**20) for day in (1, 2))
REPORT = BackupReport(destination="node b", backups=BACKUPS, verified_at=1)
PLAN = RestorePlan(app="shop", target_at=86400, parts=(RestorePart(kind="database", name="shop-db", at=86400),))
JOB = AppJob(id="j1", app_id="shop", release_id="r", type="web", host_id="a", state="up")
DEPLOYMENT = Deployment(id="d", app_id="shop", old_release_id="q", new_release_id="r", status="complete", timeout_s=9)
URL = RouteUrl(route_id="r", url="http://shop.test")


class TypedInput(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def controller(home: Path, monkeypatch: pytest.MonkeyPatch) -> ScriptedController:
    monkeypatch.setenv("FLYNN_APP", "shop")
    monkeypatch.setattr("sys.stdin", io.StringIO())
    controller = ScriptedController()
    controller.apps = {"shop": App(id="shop", name="shop")}
    controller.releases, controller.process_counts = {"shop": []}, {"shop": {}}
    return controller


def failure(flynn: FlynnRunner, line: str, code: int = 1) -> str:
    result = flynn(*shlex.split(line))
    assert result.code == code, (line, result)
    return result.err


def lines(flynn: FlynnRunner, line: str) -> list[str]:
    return rows(flynn.ok(*shlex.split(line)))


def sent(controller: ScriptedController) -> list[tuple[str, dict[str, Any]]]:
    """Return the changes, each with the fields that are not null."""
    return [(line, {k: v for k, v in (body or {}).items() if v is not None}) for line, body in controller.changes()]


def test_declined_question_changes_nothing(
    flynn: FlynnRunner, controller: ScriptedController, monkeypatch: pytest.MonkeyPatch
) -> None:
    for _ in range(2):
        controller.add_release("shop")
    controller.resources["shop-db"] = DATABASE
    controller.script(
        "GET /deleted-apps",
        [DeletedApp(app=App(id="1", name="old"), deleted_at=1, deleted_by="ann", expires_in_s=93600)],
    )
    assert lines(flynn, "trash")[1].endswith("|ann|1d 2h")
    for line, question in {
        "delete": "shop-db (recoverable for 7 days)?",
        "delete --purge": "(permanently)?",
        "rename blog": "shop to blog?",
        "release rollback v1": "from v2 to v1?",
        "repository reset": "Empty",
        "volume reset data": "all data",
        "volume restore data": "Replace volume",
        "volume backups disable data": "all backups",
        "trash purge old": "Permanently",
        "user remove ann": "Remove ann",
        "pg promote": "lose the commits",
        "pg restore --clean -f /dev/null": "Replace all data",
        "resource remove shop-db": "Remove shop-db from shop?",
        "resource remove shop-db --purge": "Permanently",
    }.items():
        monkeypatch.setattr("sys.stdin", TypedInput("no\n"))
        assert re.search(f"{re.escape(question)}.*cancelled", failure(flynn, line)), line
    assert all(request.startswith("GET") for request in controller.requests)
    controller.script(f"DELETE {APP}/repository")
    for answer, code in (("\n", 1), ("Y\n", 0), (" yes\n", 0)):
        monkeypatch.setattr("sys.stdin", TypedInput(answer))
        assert flynn("repository", "reset").code == code


def test_contradictory_or_empty_arguments_are_refused_without_a_request(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    for line, reason in {
        "deploy ''": "is empty",
        "deploy --image ''": "is empty",
        "deploy --commit xyz": "invalid commit",
        "deploy . --image a": "cannot be combined",
        f"deploy --commit {'a' * 40} --image a": "cannot be combined",
        "deploy missing": "no such file",
        "volume restore data -y --backup ''": "is empty",
        "volume add :/data": "NAME:PATH",
        "volume add data:/": "NAME:PATH",
        "volume add data:data": "NAME:PATH",
        "log --access -j j1": "cannot be combined",
        "log --access -t web": "cannot be combined",
        "sleep enable --after 0s": "at least 1s",
        "sleep enable --after 5": "invalid duration",
        "autoscale web 1..2 --cpu nan": "invalid target",
        "route add http a.test --no-hsts --hsts-max-age 5": "contradicts",
        "route add http /api": "not a domain",
        "registry logout https://r.test": "invalid registry",
        "registry add r.test": "no setting",
        "deployment show ..": "invalid deployment",
        "link add :80 a-web": "invalid address",
        "team move a --none": "exactly one",
        "user add ann --team a": "no role",
        "login -p x": "need a domain",
        "cp web:a web:b": "must be local",
        "cp web:a ''": "must be local",
        "info -a --json": "needs a name",
    }.items():
        assert reason in failure(flynn, line, 64)
    assert not controller.requests


@pytest.mark.parametrize("option", ["--host a", "--status 200", "--path /"])
def test_server_refuses_a_health_check_with_a_command_and_http_options(
    flynn: FlynnRunner, controller: ScriptedController, option: str
) -> None:
    assert "cannot be combined" in failure(flynn, f"healthcheck set web --command a {option}", 64)
    assert controller.requests == ["PATCH /apps/shop/config"]


def test_failed_restart_or_rename_is_an_error(flynn: FlynnRunner, controller: ScriptedController) -> None:
    for action in ("restart", "rename"):
        controller.script(f"POST {APP}/{action}", DEPLOYMENT)
    controller.deployments = [replace(DEPLOYMENT, status="failed")]
    assert "restarting web failed: no reason given" in failure(flynn, "restart web")
    assert "renaming shop failed" in failure(flynn, "rename blog")
    controller.deployments = [
        replace(DEPLOYMENT, rename=RenamePlan(old_name="shop", new_name="blog", stale_apps=("api",)))
    ]
    assert "restarting api failed" in failure(flynn, "rename blog")
    controller.deployments = [replace(DEPLOYMENT, status="running")]  # The stream ends without an outcome.
    controller.script(
        "GET /deployments/d", *controller.deployments, replace(DEPLOYMENT, status="failed", error="crash"), DEPLOYMENT
    )
    assert "restarting shop failed: crash" in failure(flynn, "restart")
    assert "Restarted shop" in flynn.ok("restart")


@pytest.mark.parametrize(
    ("line", "change", "response", "path"),
    [
        ("restart", f"POST {APP}/restart", DEPLOYMENT, "/deployments/d/events"),
        ("volume backups create a", f"POST {APP}/volumes/a/backups", None, f"{APP}/volume-backups"),
        ("volume move a b", f"PUT {APP}/volumes/a/node", [AppVolume(name="a", host_id="a")], f"{APP}/volumes"),
        ("pg fork", f"POST {APP}/resources", replace(DATABASE, state="copying"), "/resources/shop-db"),
    ],
)
def test_wait_ends_after_a_long_outage(
    flynn: FlynnRunner, controller: ScriptedController, line: str, change: str, response: object, path: str
) -> None:
    controller.resources["shop-db"] = DATABASE
    controller.script(change, response)
    controller.script(f"GET {path}", *[DOWN] * 200, Invalid("waited too long"))
    failure(flynn, line, 69)
    assert clock.monotonic_s() == pytest.approx(RECONNECT_TIMEOUT_S, abs=1)


def test_backup_and_test_restore_succeed_only_with_evidence(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.resources["shop-db"] = DATABASE
    old = replace(REPORT, backups=BACKUPS[:1])
    controller.script("POST /resources/shop-db/backups", replace(old, is_backup_pending=True))
    controller.script("GET /resources/shop-db/backups", old, old, old, REPORT)
    assert "no new backup" in failure(flynn, "pg backups create")
    assert lines(flynn, "pg backups create") == ["Created backup b2", "Destination:|node b"]
    controller.script("POST /resources/shop-db/verifications", replace(REPORT, is_verification_pending=True))
    controller.script(
        "GET /resources/shop-db/backups",
        replace(REPORT, verified_at=0),
        replace(REPORT, backups=()),
        replace(REPORT, verification_error="x"),
        REPORT,
    )
    assert [flynn("pg", "backups", "verify").code for _ in range(4)] == [1, 1, 1, 0]


def test_backup_report_states_its_limits() -> None:
    assert "SAME DISK" in format_destination(replace(REPORT, shares_disk=True))
    assert format_destination(BackupReport(destination="")) == "no destination yet"


def test_problems_of_a_database_are_shown(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.resources["shop-db"] = replace(DATABASE, state="unavailable", message="no primary", is_rotating=True)
    controller.resources["shop-new"] = replace(DATABASE, name="shop-new", message="fine", attachments={"shop": "A_URL"})
    assert lines(flynn, "resource")[3:] == ["shop-db: no primary"]
    report = replace(REPORT, error="full", verification_error="corrupt", verification_start_error="no node")
    controller.script("GET /resources/shop-db/backups", report, report, replace(report, error=""))
    controller.script(f"GET {APP}/resources/shop-db/restore-plan", PLAN)
    assert {"=== shop-db", "Backup error:|full", "Test restore error:|corrupt", "Test restore blocked:|no node"} <= set(
        lines(flynn, "pg backups")
    )
    for error in ("full", "corrupt"):
        assert {"State:|unavailable: no primary", f"Backup error:|{error}", "Server:|server (dedicated)"} <= set(
            lines(flynn, "pg info")
        )
    controller.script(
        "GET /backup-keys", [BackupKey(contents=("db",), bucket_url="b", region="r", path="p", passphrase="s")], []
    )
    assert lines(flynn, "resource backup-keys") == [
        "Contents:|db",
        "Bucket:|b",
        "Region:|r",
        "Repository:|p",
        "Passphrase:|s",
        "",
    ]
    assert "No backups" in flynn("resource", "backup-keys").err


def test_resource_commands_wait_for_the_server_and_never_repeat_a_fork(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    controller.resources["shop-db"] = DATABASE
    controller.script("GET /resources/shop-db", replace(DATABASE, state="failed", message="crash"))
    controller.script(f"GET {APP}/resources/shop-db/restore-plan", PLAN)
    for line, request in {
        "pg promote -y": "POST /resources/shop-db/promotions",
        "pg restore --at 1970-01-02 --dedicated": f"POST {APP}/resources",
    }.items():
        controller.script(request, replace(DATABASE, state="unavailable"))
        assert "shop-db failed: crash" in failure(flynn, line)
    body = sent(controller)[-1][1]
    assert (body["is_dedicated"], body["source"]) == (
        True,
        {"resource": "shop-db", "is_from_backup": True, "target_at": 86400},
    )
    controller.add_release("shop")
    controller.script(f"POST {APP}/resources", DOWN, DATABASE)
    assert flynn("pg", "fork").code == 69
    flynn.ok("pg", "fork")
    assert not controller.deployments


def test_command_waits_for_the_lock_and_names_its_holder(flynn: FlynnRunner, controller: ScriptedController) -> None:
    locked = DeploymentInProgress("locked", lock_holder="change 1 by alice")
    controller.script(f"POST {APP}/restart", locked, locked, Invalid("its turn"))
    result = flynn("restart")
    assert result.err.count("Waiting for change 1 by alice") == 1
    assert "its turn" in result.err


def test_scale_waits_for_healthy_jobs_of_the_current_release(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    processes = {"web": ProcessType(), "agent": ProcessType(is_global=True)}
    web = replace(JOB, release_id=controller.add_release("shop", processes=processes).id)
    agent = replace(web, type="agent")
    old_crashes = [replace(web, id=f"c{number}", state="crashed") for number in range(6)]
    for argument, steps in {
        "web=1": [old_crashes, [JOB, *old_crashes], [web, replace(JOB, id="j2", state="stopping")], [web]],
        "agent=global": [[], [], [agent, replace(agent, id="j2")]],
        "agent=0": [[agent], [agent], []],
    }.items():
        controller.received.clear()
        controller.script(f"GET {APP}/jobs", *steps)
        flynn.ok("scale", argument)
        assert len(controller.received) == len(steps)


def test_volume_backup_settings_and_warnings_are_shown(flynn: FlynnRunner, controller: ScriptedController) -> None:
    report = VolumeBackupReport(
        name="data", interval_s=900, has_failover=True, failover_grace_s=120, destination="a", backups=BACKUPS
    )
    controller.script(f"GET {APP}/volume-backups", [VolumeBackupReport(name="other"), report])
    controller.script(f"PUT {APP}/volumes/data/backup-policy")
    assert (
        "every 15m, and fails over"
        in lines(flynn, "volume backups enable data --every 15m --failover --failover-after 2m")[0]
    )
    lines(flynn, "volume backups enable data")
    assert [body for _, body in sent(controller)] == [
        {"interval_s": 900, "has_failover": True, "failover_grace_s": 120},
        {},
    ]
    _, other, data, consistency = lines(flynn, "volume backups")
    assert consistency == report.consistency
    assert other == "other|disabled|no|none yet|none|never"
    assert re.fullmatch(r"data\|15m\|after 2m\|a\|.* ago\|never", data)
    assert [line[:13] for line in lines(flynn, "volume backups data")[4:6]] == ["b2|1970-01-03", "b1|1970-01-02"]
    failure(flynn, "volume backups none", 66)
    for changed, note in (
        (replace(report, shares_disk=True), "would be lost together"),
        (replace(report, is_in_bucket=True), "backup-keys"),
        (replace(report, waiting_reason="down"), "are waiting: down"),
        (replace(report, waiting_reason="down", pending=("verify",)), "test restore of volume data is waiting: down"),
        (replace(report, pending=("backup",)), "is in progress"),
        (replace(report, errors={"backup": "full"}), "failed: full"),
        (replace(report, notes=("restored",)), "restored"),
    ):
        controller.script(f"GET {APP}/volume-backups", [changed])
        _, _, line = (text for text in lines(flynn, "volume backups") if text != report.consistency)
        assert note in line


def test_volume_on_a_down_node_is_not_listed_as_ready(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.volumes["shop"] = [
        AppVolume(name="a", host_id="n", node_state="down", problem="n is down", error="old"),
        AppVolume(name="b", host_id="n", moving_to="m"),
        AppVolume(name="c", host_id="", state="new"),
    ]
    controller.script(f"GET {APP}/volume-backups", [VolumeBackupReport(name="a", notes=("restored",))])
    assert lines(flynn, "volume")[1:] == [
        "a|none|n (down)|unavailable",
        "b|none|n (up)|moving to m",
        "c|none|none yet",
        "n is down",
        "restored",
    ]
    assert "with data: a, b\n" in flynn("delete", "-y").err


def test_env_files_keep_resource_variables_apart(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.add_release("shop", env={"A": "1", "DB_URL": "stale"}, processes={"web": ProcessType(env={"W": "2"})})
    controller.resource_env = {"DB_URL": "db"}
    for line, env in {
        "export": {"A": "1"},
        "export --with-resources": {"A": "1", "DB_URL": "db"},
        "export -t web --with-resources": {"W": "2"},
        "list -t web": {"W": "2"},
    }.items():
        assert json.loads(flynn.ok("env", *line.split(), "--json")) == env
    for text, code in (("", 64), ("DB_URL=other", 75), ("DB_URL=db\nB=3", 0)):
        Path("file").write_text(text)
        assert flynn("env", "import", "file", "--replace").code == code
    assert [release.env for release in controller.releases["shop"][1:]] == [{"B": "3"}]
    controller.add_release("shop", env={"A": HIDDEN_VALUE})
    for line in ("env get A", "env export"):
        assert "may not read" in failure(flynn, line, Forbidden.exit_code)


def test_health_check_suits_the_first_port_and_keeps_the_others(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    second = Port(target=81, service="shop--b")
    udp = Port(protocol="udp", target=53, service="shop--dns", check=HealthCheck(kind="udp"))
    controller.add_release(
        "shop",
        processes={"web": ProcessType(ports=(Port(service="shop-web"), second)), "dns": ProcessType(ports=(udp,))},
    )
    assert "UDP port" in failure(flynn, "healthcheck set dns --path /", 64)
    assert "fixed timing" in failure(flynn, "healthcheck set web --interval 9", 64)
    for line, check in {
        "dns --command dig": HealthCheck(kind="command", command=("dig",)),
        "dns --command ''": udp.check,
        "web --host a.test --interval 9": HealthCheck(kind="http", host="a.test", interval_s=9),
        "web --path ''": HealthCheck(),
        "web --status 204": HealthCheck(kind="http", status=204),
        "web --command up --timeout 7": HealthCheck(
            kind="command", command=("up",), timeout_s=7, requires_connection=True
        ),
    }.items():
        lines(flynn, f"healthcheck set {line}")
        assert controller.releases["shop"][-1].processes[line[:3]].ports[0].check == check
    assert controller.releases["shop"][-1].processes["web"].ports[1:] == (second,)
    *table, command, timing = lines(flynn, "healthcheck")
    assert table[1:] == ["dns|-|-|any|default", "web|-|-|-|default"]
    assert (command, "timeout of 7 s" in timing) == ("web is checked with: up", True)


def test_review_apps_copy_only_an_attached_resource(flynn: FlynnRunner, controller: ScriptedController) -> None:
    controller.resources = {"shop-db": DATABASE, "blog-db": replace(DATABASE, attachments={"blog": "A_URL"})}
    controller.apps["shop"] = app = App(id="shop", name="shop", meta={REVIEW_COPY_META_KEY: "old-db"})
    controller.script(f"POST {APP}", app)
    assert "not attached" in failure(flynn, "review enable --copy-data blog-db", 64)
    assert "read a copy of shop-db" in flynn("review", "enable", "--copy-data", "DATABASE").err
    assert "Warning" not in flynn("review", "enable").err + flynn("review", "disable").err
    enabled = {REVIEW_TEMPLATE_META_KEY: ""}
    assert [body["meta"] for _, body in sent(controller)] == [enabled | {REVIEW_COPY_META_KEY: "shop-db"}, enabled, {}]


def test_rejected_mirror_is_undone(flynn: FlynnRunner, controller: ScriptedController) -> None:
    Path("ca").write_text("PEM")
    for method in ("GET", "POST"):
        controller.script(f"{method} /registries/r", ImageRegistry(host="r", mirror="old"))
    controller.script("POST /registries/m", Invalid("bad CA"))
    failure(flynn, "registry mirror m/hub --for r --ca-file ca", 64)
    for line in ("mirror off --for r", "add r --secure", "add r --ca-file ca"):
        lines(flynn, f"registry {line}")
    assert [body for _, body in sent(controller)] == [
        {"mirror": "m/hub"},
        {"ca_pem": "PEM"},
        {"mirror": "old"},
        {"mirror": ""},
        {"is_insecure": False},
        {"ca_pem": "PEM"},
    ]


def test_rollback_with_data_lists_the_writes_that_will_be_lost(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    for _ in range(2):
        controller.add_release("shop")
    old, new = sorted(controller.releases["shop"], key=lambda release: release.number)
    rewind = DatabaseRewind(resource="shop-db", variable="DATABASE_URL", since_at=86400)
    plan = DataRollbackPlan(
        base_id=new.id,
        base_number=2,
        release_id=old.id,
        number=1,
        before_id=new.id,
        before_number=2,
        databases=(rewind,),
    )
    controller.script(f"POST {APP}/data-rollbacks/plan", plan)
    output = flynn.ok("release", "rollback", "--with-data", "--dry-run")
    assert re.search(r"These writes will be lost:\n  shop-db: from 1970-01-02.* to now", output)


def test_sleep_and_autoscaling_explain_their_state(flynn: FlynnRunner, controller: ScriptedController) -> None:
    for status, text in (
        (SleepStatus(after_s=60), "awake; sleeps after 1m"),
        (SleepStatus(after_s=60, obstacle="TCP"), "stays awake, because TCP"),
        (SleepStatus(after_s=60, is_asleep=True), "asleep after 1m"),
    ):
        controller.script(f"GET {APP}/sleep", status)
        assert text in flynn.ok("info")
        assert ("shop is" in flynn.ok("ps")) == status.is_asleep
    assert "asleep" not in flynn.ok("ps", "-t", "worker")
    rule = AutoscaleRule(app_id="shop", type="web", min_count=1, max_count=5)
    change = AutoscaleChange(old_count=2, new_count=3, reason="busy", changed_at=1)
    controller.script(
        f"GET {APP}/autoscaling",
        [AutoscaleStatus(rule=rule, count=3, pause_reason="deploy", wait_reason="full", changes=(change,))],
    )
    result = flynn("autoscale")
    assert rows(result.out)[1].startswith("web|1..5|3|unknown|")
    assert rows(result.out)[-1].endswith("|web|2=>3|busy")
    assert result.err.endswith("is paused: deploy\nweb is waiting: full\n")


def test_metrics_name_missing_nodes_and_deploys(flynn: FlynnRunner, controller: ScriptedController) -> None:
    values: dict[str, Any] = {
        name: [0, None, 7] for name in ("requests_per_s", "errors_per_s", "latency_ms", "cpu_cores", "memory_bytes")
    }
    mark = DeployMark(timestamp=1, release_number=3, reason="push", status="failed")
    controller.script(f"GET {APP}/metrics", MetricSeries(start_at=0, step_s=60, deploys=(mark,), **values))
    controller.script("GET /nodes/a/metrics", MetricSeries(start_at=0, step_s=60, missing_nodes=("a",), **values))
    table = lines(flynn, "metrics --range 24h")
    assert (table[1][-3:], table[-1].partition("|")[2]) == ("▁·█", "v3|failed|push")
    assert controller.received[0].query == {"range": "24h"}
    node = flynn("metrics", "--node", "a")
    assert ("a did not report" in node.err, "DEPLOYED" in node.out) == (True, False)


def test_keys_are_listed_with_their_owners(flynn: FlynnRunner, controller: ScriptedController) -> None:
    key = SshKey(fingerprint="f", sha256="s", public_key="")
    controller.keys = [key, replace(key, user_id="1"), replace(key, user_id="2", apps=("shop", "gone"))]
    controller.script(
        "GET /me",
        CallerInfo(
            principal=Principal(PrincipalKind.USER, "ann", "1"), grants=(), token=None, permissions=("user_read",)
        ),
    )
    controller.script("GET /users", [UserInfo(id="2", name="bob", grants=(), created_at=0)])
    assert lines(flynn, "key")[1:] == ["s|all|(none)", "s|by role|ann", "s|shop, (deleted)|bob"]
    assert lines(flynn, "user me") == ["Name:|ann", "Roles:|none", "Expires:|never"]


def test_release_shows_its_origin_and_what_a_rollback_restores(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    meta = {"git.commit": "abc", "git.pusher": "ann", IMAGE_REFERENCE_META_KEY: "app:1", IMAGE_DIGEST_META_KEY: "d"}
    controller.add_release("shop", meta=meta, reason="push", env={"A": HIDDEN_VALUE})
    assert {"Reason:|push", "Image:|app:1", "Digest:|d", "Commit:|abc", "Pushed:|by ann"} <= set(
        lines(flynn, "release show")
    )
    controller.add_release("shop", processes={"web": ProcessType()})
    _, variables, restored, *_ = lines(flynn, "release rollback v1")
    assert variables == "Variables: set A, hidden values may differ"
    assert "worker is restored at scale 0" in restored


def test_route_is_found_by_an_alias_and_its_path(flynn: FlynnRunner, controller: ScriptedController) -> None:
    route = Route(id="root", kind="http", service="shop-web", owner="shop", domain="a.test")
    tcp = replace(route, id="tcp", kind="tcp", port=3000, tls_mode="terminate", proxy_protocol="v2")
    controller.routes = [route, replace(route, id="api", path="/api/"), tcp, replace(tcp, id="b", domain="b.test")]
    controller.script(
        f"GET {APP}/urls", [replace(URL, route_id=id, host_names=("a.test", "alias")) for id in ("root", "api")]
    )
    assert {"ID:|api", "Aliases:|alias", "HSTS:|off", "Sticky:|no", "Allowed clients:|all"} <= set(
        lines(flynn, "route show alias/api")
    )
    assert {"URL:|tcp://a.test:3000", "TLS:|terminate", "PROXY protocol:|v2"} <= set(
        lines(flynn, "route show tcp:a.test:3000")
    )
    assert lines(flynn, "route")[3].endswith("|tls=terminate,proxy-protocol=v2")
    assert "2 routes match" in failure(flynn, "route remove tcp:3000", 66)


def test_json_option_prints_only_json(flynn: FlynnRunner, controller: ScriptedController) -> None:
    for path in (
        "/problems",
        "/alert-channels",
        "/teams",
        "/deleted-apps",
        "/backup-keys",
        f"{APP}/drains",
        f"{APP}/autoscaling",
        f"{APP}/volume-backups",
    ):
        controller.script(f"GET {path}", [])
    commands = "problems alert team trash drain autoscale volume cron link review port limit healthcheck deployment"
    for line in (*commands.split(), "resource backup-keys", "volume backups"):
        assert not json.loads(flynn.ok(*line.split(), "--json")), line


def test_deploy_packs_a_directory_or_tarball_only_for_an_existing_app(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    Path("code").mkdir()
    Path("code/Dockerfile").touch()
    with tarfile.open("code.tar", "w") as archive:
        archive.add("code")
    for source in ("code", "code.tar"):
        result = flynn("deploy", source, "--commit", "a" * 40)
        assert ("Uploading" in result.out, bool(result.code)) == (True, True)  # This controller cannot build.
    assert not flynn("deploy", "code", "-a", "unknown").out


def test_ssh_settings_are_included_once_and_keep_the_users_own(home: Path) -> None:
    ssh.install(ClientConfig(clusters=(ClusterProfile(name="a", url=""),)))
    (home / ".ssh").mkdir()  # Without a host key, nothing was written.
    (home / "dotfile").write_text("Host own\n")
    (home / ".ssh/config").symlink_to(home / "dotfile")
    clusters = tuple(ClusterProfile(name=name, url="", git_address="h:2222", git_host_keys=("t KEY",)) for name in "ab")
    ssh.install(ClientConfig(default="b", clusters=clusters))
    assert re.findall(r"cluster connect (\w)", (home / ".ssh/flynn_config").read_text()) == ["b", "a"]
    ssh.install(ClientConfig())
    assert "KEY" not in (home / ".ssh/flynn_known_hosts").read_text()
    assert (home / "dotfile").read_text() == f'Include "{home}/.ssh/flynn_config"\nHost own\n'


def test_only_an_idempotent_request_is_repeated_and_never_after_a_timeout(
    flynn: FlynnRunner, controller: ScriptedController
) -> None:
    for command, method, error, succeeds in (
        ("drain", "PUT", DOWN, True),
        ("undrain", "DELETE", DOWN, False),
        ("drain", "PUT", DeadlineExceeded("slow"), False),
    ):
        controller.script(f"{method} /nodes/a/drain", error, None)
        assert (flynn("node", command, "a").code == 0) == succeeds


def test_release_with_a_newer_setting_is_shown(flynn: FlynnRunner, controller: ScriptedController) -> None:
    release = {"id": "r", "app_id": "shop", "number": 1, "created_at": 0, "artifact_ids": [], "env": {"A": "1"}}
    controller.script("GET /apps/shop", App(id="shop", name="shop", release_id="r"))
    controller.script("GET /apps/shop/releases/r", release | {"processes": {"web": {"args": ["a"], "newer": 1}}})
    assert flynn.ok("-a", "shop", "env", "get", "A") == "1\n"
