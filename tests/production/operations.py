"""What happens to the cluster. An operation runs commands, and records what the documentation lets the operator expect.

Its second argument is a number below `CHOICE_COUNT` that selects a variant, such as a node or an earlier time.
"""

from __future__ import annotations

import base64
import json
import math
import re
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from typing import Literal
from urllib.parse import urlsplit

import msgspec

from controller.model.resources import VALKEY_LOSS_MAX_S
from controller.model.survival import SurvivalReport
from discovery import clock
from hostd import cluster_version
from tests.lab.snapshots import leader_node, up_jobs
from tests.production import checks, effects, installation
from tests.production.history import APPS, PROJECT, PROJECT_APP, PROJECT_APPS, STORES, OperatorCommand, Rewind
from tests.production.infrastructure import OPEN_FIREWALL
from tests.production.operator import COMMAND_TIMEOUT_S, SETTLE_TIMEOUT_S, ClusterOperator
from tests.production.shop_repository import ShopCommit
from tests.production.visitor import DOMAIN, WebClient, read_state, write_item
from tests.support.forge import push_event
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab.machine import Machine, cut_power

CHOICE_COUNT = 6
DISASTER = "all nodes are lost"
NODE_TIMEOUT_S = 15
"""After this time, the cluster treats a silent node as down."""
WAL_LOSS_MAX_S = 60
"""Twice the interval at which WAL is archived (docs/databases.md)."""
FIREWALL_REPAIR_MAX_S = 2
FIREWALL_RELOAD_COUNT = 50
PORT_PROBE = """
const reached = new Set();
setInterval(() => process.argv.slice(1).forEach((target) => {
  const [host, port] = target.split(":"), socket = require("net").connect({ host, port, timeout: 200 });
  socket.on("error", () => {}).on("timeout", () => socket.destroy()).on("connect", () => {
    if (!reached.has(target)) console.log("connected to", target);
    reached.add(target);
    socket.destroy();
  });
}), 100);
"""

OperationFunction = Callable[[ClusterOperator, int], None]
Overlap = Literal["never", "second", "any"]


@dataclass(frozen=True)
class ProductionOperation:
    run: OperationFunction
    weight: int
    overlap: Overlap
    """Its possible positions in a step of two operations. The second starts during the first one's deploy."""


OPERATIONS: dict[str, ProductionOperation] = {}


def operation(weight: int, overlap: Overlap = "never") -> Callable[[OperationFunction], OperationFunction]:
    def register(function: OperationFunction) -> OperationFunction:
        OPERATIONS[function.__name__] = ProductionOperation(function, weight, overlap)
        return function

    return register


# Deploys


def push_line(commit: ShopCommit, remote: str = "flynn") -> str:
    return f"git push {remote} {commit.id[:12]}:refs/heads/main"


def _push_mistake(operator: ClusterOperator, file: str, line: str, exception_name: str) -> None:
    commit = operator.repository.commit(mistake=(file, line))
    command = operator.try_deploy(push_line(commit), commit.page)
    operator.require(command.status, "deploy", "the push of broken code succeeded")
    if installation.has_failover(operator):  # Release 1.0.0 is not under test.
        effects.check_exception_is_shown(operator, command, exception_name)


@operation(3, "any")
def push(operator: ClusterOperator, _: int) -> None:
    commit = operator.repository.commit()
    operator.deploy(push_line(commit), commit.page)


@operation(4, "any")
def deploy_archive(operator: ClusterOperator, _: int) -> None:
    commit = operator.repository.commit()
    operator.deploy(f"git archive {commit.id} | flynn deploy --commit {commit.id} -", commit.page)


@operation(2, "any")
def migrate(operator: ClusterOperator, _: int) -> None:
    commit = operator.repository.commit(has_migration=True)
    operator.deploy(push_line(commit), commit.page)


@operation(3, "any")
def promote(operator: ClusterOperator, _: int) -> None:
    commit = operator.repository.commit(has_migration=True)
    operator.run(push_line(commit, "staging"))
    operator.deploy("flynn promote staging shop -y", commit.page)


@operation(5, "any")
def set_variable(operator: ClusterOperator, _: int) -> None:
    banner = f"Sale-{secrets.token_hex(3)}"
    operator.deploy(f"flynn env set BANNER={banner}/{installation.SEASON_REFERENCE}", {"banner": banner})


@operation(3)
def set_shared_variable(operator: ClusterOperator, _: int) -> None:
    season = secrets.token_hex(3)
    operator.deploy(f"flynn team env set --team shop SEASON={season}", {"season": season})


@operation(2)
def push_broken_views(operator: ClusterOperator, _: int) -> None:
    _push_mistake(operator, "shop/views.py", "render = redirect = None", "TypeError")


@operation(2)
def push_broken_start(operator: ClusterOperator, choice: int) -> None:
    file = ("config/wsgi.py", "shop/migrations/0002_products.py")[choice % 2]
    _push_mistake(operator, file, "1 / 0", "ZeroDivisionError")


@operation(4)
def roll_back(operator: ClusterOperator, choice: int) -> None:
    commits, current_number = operator.repository.good_commits, operator.query("flynn release show")["number"]
    releases = sorted(operator.query("flynn release"), key=lambda release: -release["number"])
    served = [item for item in releases if item["outcome"] == "served" and item["number"] < current_number]
    earlier = [item for item in served if item["meta"].get("git.commit") in commits]
    number = earlier[: 1 + choice % 3][-1]["number"]
    release = operator.query(f"flynn release show v{number}")
    version, banner = commits[release["meta"]["git.commit"]].page["version"], release["env"]["BANNER"].split("/")[0]
    operator.deploy(f"flynn release rollback -y v{number}", {"version": version, "banner": banner})


@operation(4)
def restart(operator: ClusterOperator, choice: int) -> None:
    operator.run(f"flynn restart {('worker', 'web')[choice % 2]}")


@operation(5, "second")
def scale(operator: ClusterOperator, choice: int) -> None:
    operator.deploy(f"flynn scale web={1 + choice % 3}", {})


@operation(4, "second")
def deploy_blog(operator: ClusterOperator, _: int) -> None:
    operator.run(f"echo {secrets.token_hex(3)} >post.txt && flynn deploy", "blog")


def _send_webhook(operator: ClusterOperator, commit_id: str) -> int:
    """Notify the cluster of a push to the project's repository, and return the number of the attempt."""
    url = urlsplit(operator.project_hook_url)
    event = push_event(commit=commit_id)
    client = replace(operator.visitor.project, host=url.netloc, headers=event.headers(operator.project_hook_secret))
    return int(json.loads(client.submit(url.path, event.body))["number"])


@operation(6, "any")
def deploy_project(operator: ClusterOperator, choice: int) -> None:
    """Deploy the next commit of the compose project. The choice selects the way."""
    if not operator.has_project:
        print("     skipped, because this cluster has no compose project")
        return
    way = ("up", "rehearse", "webhook", "push", "source", "upload")[choice]
    commit = operator.project.commit()
    if way in ("webhook", "source"):
        operator.site.forge.git("fetch", "-q", "--update-head-ok", str(operator.project.directory), f"{commit.id}:main")
    if way == "webhook":
        line = f"flynn deploys log {_send_webhook(operator, commit.id)}"
    elif way == "source":
        line = "flynn deploy"
    elif way == "push":
        line = f"git push {PROJECT_APPS[commit.version % len(PROJECT_APPS)]} {commit.id}:refs/heads/main"
    elif way == "upload":
        line = f"git archive {commit.id} | flynn deploy --commit {commit.id} -"
    else:  # It needs a directory of its own, because an overlapping deploy changes the files of the checkout.
        line = f"git worktree add -q ../{commit.version} {commit.id} && cd ../{commit.version} && flynn compose up -y"
        line += " --rehearse" if way == "rehearse" else ""
    command = operator.deploy(line, {PROJECT: str(commit.version)}, PROJECT)
    if command.status == 0:
        has_passed = "The rehearsal passed" in command.output
        operator.require(has_passed == (way == "rehearse"), "deploy", f"a rehearsal has passed: {has_passed}")
    if "+" not in operator.step.text:
        effects.wait_for_project_versions(operator, code=commit.version, schema=commit.version)


# Backups, copies and restores


def _earlier_time(operator: ClusterOperator, steps_back: int, *, after_at: float = 0) -> tuple[float, str]:
    """Return the end of an earlier step, also as an argument for `--at`."""
    at = [state.at for state in operator.history.states if state.at > after_at][-1 - steps_back :][0]
    return at, datetime.fromtimestamp(at, UTC).isoformat()


def from_backups(operator: ClusterOperator, at: float, postgres_loss_s: float = 0) -> dict[str, Rewind]:
    snapshot, archive = Rewind(operator.history.last_backup_before(at), at), Rewind(at - postgres_loss_s, at)
    return {"drafts": snapshot, "uploads": snapshot, "orders": archive, PROJECT: archive, "page": archive}


def expect_rewind(operator: ClusterOperator, store: str, rewind: Rewind, started_at: float) -> None:
    operator.step.rewinds[store] = replace(rewind, started_at=started_at, ended_at=clock.now_s())


def create_fork(operator: ClusterOperator, options: str = "") -> OperatorCommand:
    keep = "--keep BANNER" if installation.has_grants(operator) else ""  # It has a shared value.
    return operator.run(f"flynn fork copy-{len(operator.history.steps)} {keep} {options}")


def fork_client(operator: ClusterOperator, created: OperatorCommand) -> WebClient:
    login = ":".join(re.findall(r"^(?:User|Password): +(\S+)", created.output, re.MULTILINE))
    shop, history = operator.visitor.shop, operator.history
    client = replace(shop, host=f"copy-{len(history.steps)}.{DOMAIN}", cookies=dict(shop.cookies))
    return replace(client, headers={"Authorization": f"Basic {base64.b64encode(login.encode()).decode()}"})


def _visit_fork(operator: ClusterOperator, created: OperatorCommand, rewinds: dict[str, Rewind]) -> None:
    client, history = fork_client(operator, created), operator.history
    state = wait_until("the fork serves", lambda: read_state(client))
    operator.step.violations += checks.check_restored_page(history, state.page, rewinds["page"])
    for store in STORES:
        operator.step.violations += checks.check_items(history, store, state.items[store], rewinds[store])
        write_item(client, store, "fork")  # It must not appear in the original.
    operator.run(f"flynn fork delete -y copy-{len(history.steps)}")


@operation(4, "second")
def back_up(operator: ClusterOperator, _: int) -> None:
    command = operator.run("flynn redis backups create && flynn volume backups create uploads")
    operator.history.backups.append(command)


@operation(2)
def fork(operator: ClusterOperator, _: int) -> None:
    command = create_fork(operator)
    _visit_fork(operator, command, dict.fromkeys((*STORES, "page"), Rewind(command.started_at, command.ended_at)))


@operation(1)
def fork_masked(operator: ClusterOperator, _: int) -> None:
    """The mask changes nothing, so the fork that is built from its result must have all data."""
    command = create_fork(operator, "--mask true --keep '*'" if installation.has_grants(operator) else "--mask true")
    _visit_fork(operator, command, dict.fromkeys((*STORES, "page"), Rewind(command.started_at, command.ended_at)))


@operation(2)
def fork_earlier(operator: ClusterOperator, choice: int) -> None:
    at, argument = _earlier_time(operator, choice)
    command = create_fork(operator, f"--at {argument}")
    _visit_fork(operator, command, from_backups(operator, at))


@operation(3)
def restore_database(operator: ClusterOperator, choice: int) -> None:
    at, argument = _earlier_time(operator, choice)
    output = operator.run(f"flynn pg restore --at {argument}").output
    hints = dict(re.findall(r"^To (inspect|discard) it: +(.*)", output, re.MULTILINE))
    orders = frozenset(
        operator.run(f"{hints['inspect']} -- -At -R ' ' -c 'SELECT text FROM shop_order'").output.split()
    )
    operator.step.violations += checks.check_items(operator.history, "orders", orders, Rewind(at, at))
    operator.run(f"{hints['discard']} -y")


@operation(2)
def restore_volume(operator: ClusterOperator, choice: int) -> None:
    backups = [
        (listed["id"], Rewind(taken.started_at, taken.ended_at))
        for listed in operator.query("flynn volume backups list uploads")[0]["backups"]
        for taken in operator.history.backups
        if taken.started_at <= listed["finished_at"] <= taken.ended_at
    ]
    backup_id, rewind = backups[-1 - choice :][0]
    command = operator.run(f"flynn volume restore uploads --backup {backup_id} -y")
    expect_rewind(operator, "uploads", rewind, command.started_at)


@operation(2)
def undo_migration(operator: ClusterOperator, choice: int) -> None:
    """Migrate, sometimes do something else, and return to the code, the variables and the orders from before."""
    commit = operator.repository.commit(has_migration=True)
    pushed = operator.deploy(push_line(commit), commit.page)
    if meanwhile := (None, set_variable, set_shared_variable, rotate_password, scale, None)[choice]:
        meanwhile(operator, 0)
    page = {name: value for name, value in operator.history.states[-1].page.items() if name != "season"}
    undone = operator.deploy("flynn release rollback --with-data -y", page)
    expect_rewind(operator, "orders", Rewind(pushed.started_at, pushed.ended_at), undone.started_at)


@operation(0)
def undo_rollback(operator: ClusterOperator, _: int) -> None:
    """Follows `undo_migration`. Return to the code and the orders from before its rollback."""
    rolled_back = operator.history.steps[-2].deploys[-1][0]
    page = next(page for at, page in reversed(operator.history.pages) if at < rolled_back.started_at)
    undone = operator.deploy("flynn release rollback --undo -y", page)
    expect_rewind(operator, "orders", Rewind(rolled_back.started_at, rolled_back.ended_at), undone.started_at)


@operation(3)
def undo_compose_migration(operator: ClusterOperator, _: int) -> None:
    """Deploy a project that drops the column with its orders and then crashes. Undo that with the printed command."""
    if not operator.has_project:
        print("     skipped, because this cluster has no compose project")
        return
    old = operator.visitor.read_project_versions()
    broken_version = operator.project.commit(is_broken=True).version
    operator.begin_fault("a migration drops a column", apps=(PROJECT_APP,))
    failed = operator.try_run("flynn compose up -y", PROJECT)
    operator.require(failed.status, "deploy", "the deploy of a crashing service succeeded")
    remedies = set(re.findall(r"flynn -a \S+ release rollback --with-data", failed.output))
    operator.require(len(remedies) == 1, "deploy", f"the output offers {remedies}: {failed.output[-600:]}")
    (remedy,) = remedies
    effects.wait_for_project_versions(operator, code=old["web"], schema=broken_version)
    effects.wait_for_one_project_commit(operator)
    effects.wait_for_kept_migration(operator, remedy)

    undone = operator.run(f"{remedy} -y", PROJECT)
    effects.wait_for_project_versions(operator, code=old["web"], schema=old["schema"])
    effects.wait_for_kept_migration(operator, None)
    (point,) = re.findall(r": from (\S+Z) .* to now", undone.output)
    point_at = datetime.fromisoformat(point).timestamp()
    is_during_deploy = failed.started_at < point_at < failed.ended_at
    operator.require(is_during_deploy, "restore", f"the restore point of {point} is not from the failed deploy")
    expect_rewind(operator, PROJECT, Rewind(point_at, failed.ended_at), undone.started_at)


@operation(1)
def switch_database(operator: ClusterOperator, _: int) -> None:
    """Restore the newest orders into a copy, and switch to it with the command that is printed."""
    restored = operator.run("flynn pg restore --at latest")
    (line,) = re.findall(r"^To switch to it: +(.*)", restored.output, re.MULTILINE)
    replaced = next(item for item in operator.query("flynn resource") if "DATABASE_URL" in item["attachments"].values())
    switched = operator.run(line)
    expect_rewind(operator, "orders", Rewind(restored.started_at, restored.ended_at), switched.started_at)
    operator.run(f"flynn resource remove {replaced['name']} -y")


@operation(1)
def import_orders(operator: ClusterOperator, _: int) -> None:
    """Load a dump of the orders into a new app, wrapped as Dokploy's backups are."""
    if not installation.has_import(operator):
        return
    name = f"moved-{len(operator.history.steps)}"
    operator.run(f"flynn create {name} --remote '' && flynn -a {name} resource add postgres")
    dumped = operator.run("flynn pg dump -f ../orders.dump && gzip -f ../orders.dump")
    operator.run(f"flynn -a {name} pg restore -f ../orders.dump.gz")
    listed = operator.run(f"flynn -a {name} pg psql -- -At -R ' ' -c 'SELECT text FROM shop_order'")
    orders, rewind = frozenset(listed.output.split()), Rewind(dumped.started_at, dumped.ended_at)
    operator.step.violations += checks.check_items(operator.history, "orders", orders, rewind)
    operator.run(f"flynn -a {name} delete -y && rm ../orders.dump.gz")


# Administration


def _nodes_by_role(operator: ClusterOperator) -> list[Machine]:
    """Return a node for each choice: that of the volume, of Valkey and of PostgreSQL's primary, and then all three."""
    volume_node, primary_nodes = operator.query("flynn volume")[0]["host_id"], {}
    for resource in operator.query("flynn resource"):
        for member in resource["members"]:
            if member["role"] == "primary":
                primary_nodes[resource["provider"]] = member["host_id"]
    return [operator.lab[name] for name in (volume_node, primary_nodes["redis"], primary_nodes["postgres"], *"abc")]


@operation(3)
def rotate_password(operator: ClusterOperator, choice: int) -> None:
    operator.run(f"flynn resource rotate {('DATABASE_URL', 'REDIS_URL')[choice % 2]}")


@operation(1)
def rotate_keys(operator: ClusterOperator, _: int) -> None:
    installation.connect_teams(operator, operator.run("hostd rotate", operator.node).output)


@operation(1)
def update(operator: ClusterOperator, _: int) -> None:
    """Install the next release, or else a change that replaces every daemon and every job of the platform."""
    is_next_release = len(operator.sources) > 1  # A release may also move the apps to a newer stack.
    if is_next_release:
        del operator.sources[0]
    else:
        with (operator.sources[0] / "discovery/clock.py").open("a") as file:
            file.write("# changed\n")
    started_at = clock.now_s()  # With one node, `make up` already does the whole update.
    with nullcontext() if is_next_release else effects.keeping_app_jobs(operator):
        installation.make_up(operator, operator.node)
        operator.run("hostd update", operator.node)
    finish_update(operator, started_at)


def finish_update(operator: ClusterOperator, started_at: float) -> None:
    """Wait for what `hostd update` leaves to the background, and then use the features of the new version."""

    def obstacle() -> str:
        servers = [
            app["name"] for app in operator.query("flynn apps --all", operator.node) if "appliance" in app["meta"]
        ]
        jobs = [job for name in servers for job in operator.query(f"flynn -a {name} ps", operator.node) if job["type"]]
        return " ".join(f"{job['id']} has not restarted" for job in jobs if job["created_at"] < started_at)

    operator.wait("update", obstacle)
    if installation.has_failover(operator):
        is_1_2 = "RELEASE_1_2" in (operator.sources[0] / "hostd/cluster_version.py").read_text()
        line = f"version is {cluster_version.RELEASE_1_2 if is_1_2 else cluster_version.RELEASE_1_1}"
        wait_until("the update is complete", lambda: line in operator.node.run("hostd", "update"), 300)
        installation.publish_addresses(operator)
        operator.run("flynn restart worker")  # As docs/releases.md says: a job keeps the init that started it.


@operation(2)
def move_volume(operator: ClusterOperator, choice: int) -> None:
    source, *_ = _nodes_by_role(operator)
    target = [node for node in operator.lab.machines() if node != source][choice % 2]
    operator.run(f"flynn volume move uploads {target.name}")


@operation(2)
def resize_volume(operator: ClusterOperator, _: int) -> None:
    size_mib = operator.query("flynn volume")[0]["size_bytes"] // 2**20 + 128
    operator.deploy(f"flynn volume resize uploads {size_mib}M --stop", {})
    df_mib = int(operator.run("flynn exec web -- df -m --output=size /data").output.split()[-1])
    operator.require(df_mib > 0.93 * size_mib, "data", f"the volume has {df_mib} MiB instead of {size_mib}")


@operation(1)
def drain_node(operator: ClusterOperator, choice: int) -> None:
    name = _nodes_by_role(operator)[choice].name
    operator.run(f"hostd drain {name}", operator.node)
    effects.check_postgres_has_left(operator, name)
    operator.run(f"hostd undrain {name}", operator.node)


def _reload_firewalls(operator: ClusterOperator) -> None:
    """Load each node's /etc/nftables.conf. Until hostd has repaired its tables, requests fail (docs/networking.md)."""
    operator.begin_fault("the firewall is reloaded")
    for node in operator.lab.machines():
        operator.run("systemctl reload nftables", node)
    operator.history.interruptions[-1].ended_at = clock.now_s() + FIREWALL_REPAIR_MAX_S


@operation(1)
def reload_firewall(operator: ClusterOperator, _: int) -> None:
    for node in operator.lab.machines():
        operator.run("cat >/etc/nftables.conf && sync -f /etc", node, OPEN_FIREWALL)
    _reload_firewalls(operator)


@operation(1)
def reload_saved_firewall(operator: ClusterOperator, choice: int) -> None:
    for node in operator.lab.machines():
        operator.run("(echo flush ruleset; nft list ruleset) >/etc/nftables.conf && sync -f /etc", node)
    cut_all_power(operator, choice)
    operator.settle()
    effects.wait_until_every_node_serves(operator)
    _reload_firewalls(operator)


def _start_port_probe(operator: ClusterOperator, team: str) -> str:
    """Start a job that keeps connecting to the ports of the shop's jobs and of its Valkey, and return its ID."""
    url = urlsplit(operator.query("flynn env")["REDIS_URL"])
    targets = [f"{url.hostname}:{url.port}"]
    for job in (job for node in operator.lab.machines() for job in up_jobs(node, "shop")):
        targets += [f"{address}:{port}" for address in (job.host_ip, job.ip) for port in job.ports]
    line = f'flynn run -d -- node -e "$PROBE" {" ".join(targets)}'
    return operator.run(line, team, PROBE=PORT_PROBE).output.split()[-1]


@operation(0)
def reload_firewall_often(operator: ClusterOperator, _: int) -> None:
    """Load stock, saved and stale rule sets on every node. The apps must recover each time, and stay isolated."""
    save_line = "(echo flush ruleset; nft list ruleset) >{}.nft"
    for node in operator.lab.machines():
        operator.run(f"cat >stock.nft && {save_line.format('stale')}", node, OPEN_FIREWALL)
    for team in APPS:
        operator.run("flynn restart", team)
    probe_ids = {team: _start_port_probe(operator, team) for team in APPS}
    operator.begin_fault("the firewall is reloaded")  # An open connection may be reset (docs/networking.md).
    for number in range(FIREWALL_RELOAD_COUNT):
        name = ("stock", "saved", "stale")[number % 3]
        for node in operator.lab.machines():
            operator.run(f"{save_line.format('saved')} && nft -f {name}.nft", node)
        operator.wait("firewall", partial(operator.failing_apps, clock.now_s()), SETTLE_TIMEOUT_S)
    for team, job_id in probe_ids.items():
        has_connected = "connected" in operator.run(f"flynn log --job {job_id} && flynn kill {job_id}", team).output
        operator.require(has_connected == (team == "shop"), "isolation", f"the {team} has connected: {has_connected}")


# Faults


def _predicted_downtime_s(operator: ClusterOperator, node: Machine) -> float:
    report = msgspec.convert(operator.query("flynn info")["survival"], SurvivalReport)
    downtime_s = next((loss.downtime_s for loss in report.nodes if loss.node == node.name), 0)
    return math.inf if downtime_s is None else downtime_s


@contextmanager
def _node_failure(operator: ClusterOperator, choice: int, cause: str, *, is_lost: bool = True) -> Iterator[Machine]:
    """The block makes a node fail. Doctor must name it, and the apps must serve as `flynn info` has predicted."""
    volume_node, valkey_node, *_ = nodes = _nodes_by_role(operator)
    node, has_failover = nodes[choice], installation.has_failover(operator)
    apps = ("blog",) if node == volume_node or (node == valkey_node and not has_failover) else ("blog", "shop")

    def wrong_prediction() -> str:  # A replica may still be catching up.
        predicted_s = _predicted_downtime_s(operator, node)
        return "" if (predicted_s < math.inf) == ("shop" in apps) else f"it is {predicted_s} s for node {node.name}"

    if has_failover:
        operator.wait("prediction", wrong_prediction)
    downtime_s = _predicted_downtime_s(operator, node) if has_failover else math.inf
    operator.failed_node, started_at = node, operator.begin_fault(f"{cause} on node {node.name}")
    yield node
    if node == valkey_node and has_failover:
        fenced_at = clock.now_s() + VALKEY_LOSS_MAX_S
        operator.step.rewinds["drafts"] = Rewind(started_at - VALKEY_LOSS_MAX_S, fenced_at, started_at, fenced_at)

    def obstacle() -> str:
        is_reported = any(finding["node"] == node.name for finding in operator.read_status().findings)
        return operator.failing_apps(started_at, apps) if is_reported else "hostd doctor does not name the node"

    def missing_report() -> str:
        return "" if operator.read_shop().reported_at > started_at + NODE_TIMEOUT_S else "the schedule has not run"

    operator.wait("failover", obstacle)
    if "shop" in apps:
        operator.wait("schedule", missing_report)
    if is_lost and len(operator.step.operations) == 1:
        operator.step.violations += checks.check_downtime(operator.history, started_at, downtime_s * TIMEOUT_MULTIPLIER)
    operator.failed_node = None


@operation(1)
def hang_process(operator: ClusterOperator, _: int) -> None:
    if any("hang_process" in step.operations for step in operator.history.steps[:-1]):
        operator.run("flynn restart web")  # A second replacement within ten minutes would wait twice as long.
    operator.begin_fault("a web job hangs", apps=("shop",))
    operator.run("flynn exec web -- sh -c 'kill -STOP -1'")


@operation(2, "second")
def kill_hostd(operator: ClusterOperator, choice: int) -> None:
    node = _nodes_by_role(operator)[choice]
    operator.begin_fault(f"hostd is killed on node {node.name}", apps=())
    operator.run("systemctl kill --kill-whom=main --signal=KILL hostd", node)


@operation(2, "second")
def kill_leader(operator: ClusterOperator, choice: int) -> None:
    """Kill the leading controller. In a deploy of the project, an odd choice waits until its services differ."""

    def is_half_deployed() -> bool:
        versions = operator.visitor.read_project_versions()
        return versions["worker"] != versions["web"]

    if choice % 2 and operator.has_project and "deploy_project" in operator.step.operations:
        wait_until("the worker has newer code than the web service", is_half_deployed, COMMAND_TIMEOUT_S)
    node = wait_until("a controller leads", lambda: leader_node(operator.lab.machines()))
    operator.begin_fault(f"the controller is killed on node {node.name}", apps=())
    operator.run(f"kill -KILL {' '.join(str(job.pid) for job in up_jobs(node, 'controller'))}", node)


@operation(2, "second")
def cut_node_power(operator: ClusterOperator, choice: int) -> None:
    with _node_failure(operator, choice, "power cut") as node:
        cut_power([node])
    node.power_on()


@operation(1, "second")
def isolate_node(operator: ClusterOperator, choice: int) -> None:
    with _node_failure(operator, choice, "network failure") as node:
        for direction in ("iifname", "oifname"):
            operator.lab.nft(f"add rule bridge lab cut {direction} {node.link} drop")
    operator.lab.heal()


@operation(1, "second")
def partition_node(operator: ClusterOperator, choice: int) -> None:
    """The visitor still reaches the node."""
    with _node_failure(operator, choice, "partition") as node:
        for other in operator.lab.machines():
            if other != node:
                operator.lab.cut(node.name, other.name)
    operator.lab.heal()


@operation(1)
def fill_disk(operator: ClusterOperator, choice: int) -> None:
    with _node_failure(operator, choice, "full disk", is_lost=False) as node:
        node.fill_disk()
        time.sleep(WAL_LOSS_MAX_S)  # Doctor reports the disk at once, but the archive and the schedule write later.
    node.free_disk()


@operation(1, "second")
def cut_all_power(operator: ClusterOperator, _: int) -> None:
    operator.begin_fault("power cut on all nodes")
    cut_power(operator.lab.machines())
    for node in operator.lab.machines():
        node.power_on()
    operator.history.booted_at = clock.now_s()


@operation(1)
def lose_node(operator: ClusterOperator, choice: int) -> None:
    """Destroy a node, wait for the alert, and recover with one command, or on release 1.0.0 as doctor says."""
    volume_node, valkey_node, *_ = _nodes_by_role(operator)
    history, has_failover = operator.history, installation.has_failover(operator)
    store_nodes = {"uploads": volume_node} | ({} if has_failover else {"drafts": valkey_node})
    with _node_failure(operator, choice, "permanent loss") as node:
        operator.lab.remove(node)
    lost_at = history.interruptions[-1].started_at

    def missing_alert() -> str:
        return (
            "" if any(f"Node {node.name} " in item.text for item in history.open_alerts(clock.now_s())) else "no alert"
        )

    operator.wait("alerts", missing_alert, checks.ALERT_DELAY_MAX_S)
    operator.run(f"hostd {'recover -y' if has_failover else 'remove --force'} {node.name}", operator.node)
    installation.join_node(operator)
    if not has_failover:
        operator.follow_remedies(operator.read_status(), "recover|volume restore", "-y")
    for store in (store for store, store_node in store_nodes.items() if store_node == node):
        expect_rewind(operator, store, from_backups(operator, lost_at)[store], lost_at)


def wait_for_archived_account(operator: ClusterOperator) -> None:
    """Wait until a disaster may no longer lose the visitor's account, which is older than the first state."""
    time.sleep(max(0, operator.history.states[0].at + WAL_LOSS_MAX_S - clock.now_s()))


def replace_all_nodes(operator: ClusterOperator) -> float:
    """Destroy all disks, install new nodes, and return the time of the disaster."""
    wait_for_archived_account(operator)
    lost_at = operator.begin_fault(DISASTER)
    operator.lab.remove(*operator.lab.machines())
    installation.install_nodes(operator)
    return lost_at


def restore_cluster(operator: ClusterOperator, options: str, rewinds: dict[str, Rewind]) -> OperatorCommand:
    line = f"hostd restore --from {operator.site.s3.access().url} --ca s3-ca.pem {options}"
    command = operator.run(line, operator.node, **operator.secrets)
    operator.history.restored_at = command.ended_at
    for store, rewind in rewinds.items():
        expect_rewind(operator, store, rewind, command.started_at)
    for node in operator.lab.machines():
        operator.run("hostd bootstrap --no-steps --configure-cli", node)
    installation.connect_teams(operator, command.output)
    return command


@operation(1)
def lose_cluster(operator: ClusterOperator, _: int) -> None:
    lost_at = replace_all_nodes(operator)
    restore_cluster(operator, "", from_backups(operator, lost_at + 1, WAL_LOSS_MAX_S))


@operation(1)
def restore_earlier_cluster(operator: ClusterOperator, choice: int) -> None:
    at, argument = _earlier_time(operator, 2 * choice, after_at=operator.history.restored_at)
    time.sleep(max(0, at + WAL_LOSS_MAX_S - clock.now_s()))
    replace_all_nodes(operator)
    restore_cluster(operator, f"--at {argument}", from_backups(operator, at))
