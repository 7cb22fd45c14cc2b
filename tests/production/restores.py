"""Operations that judge restores: to many times of the history, and after a disaster in the middle of an operation."""

from __future__ import annotations

import random
import re
import shlex
import time
from dataclasses import replace
from datetime import UTC, datetime
from urllib.parse import urlsplit

from discovery import clock
from tests.production import checks, installation
from tests.production.history import PROJECT, OperatorCommand, RestoredMoment, Rewind, ShopPage
from tests.production.operations import (
    DISASTER,
    WAL_LOSS_MAX_S,
    create_fork,
    fork_client,
    from_backups,
    operation,
    push_line,
    replace_all_nodes,
    restore_cluster,
    rotate_keys,
    set_variable,
    wait_for_archived_account,
)
from tests.production.operator import ClusterOperator
from tests.production.visitor import DOMAIN, WebClient, parse_code
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

RESTORE_COUNT, DRILL_COUNT = 25, 5
BUCKET_FAILURE_S = 300
HISTORY_OPERATIONS = {
    "deploy_archive": 5,
    "migrate": 3,
    "set_variable": 5,
    "set_shared_variable": 2,
    "push_broken_views": 1,
    "roll_back": 3,
    "undo_migration": 3,
    "switch_database": 1,
    "rotate_password": 1,
    "rotate_keys": 1,
    "back_up": 2,
    "restore_volume": 1,
    "lose_cluster": 1,
}
"""The weights of the operations that change an app's history. One node is enough for them."""
_MOMENT_SQL = """
SELECT string_agg(name, ', ' ORDER BY id) FROM shop_product;
SELECT string_agg(substr(column_name, 8), ' ') FROM information_schema.columns
    WHERE table_schema = 'public' AND column_name ~ '^option_';
SELECT string_agg(text, ' ') FROM shop_order;
"""
_STOP_AT_LINE = """
setsid sh -c {line} >~/command.log 2>&1 &
while kill -0 $! && ! grep -q -F -e {text} ~/command.log; do sleep 0.05; done
kill -KILL -- -$!
cat ~/command.log
grep -q -F -e {text} ~/command.log
"""


def _iso_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat()


# Restores to many times


def _read_moment(
    operator: ClusterOperator, at: float, psql: str, client: WebClient | None, on: Machine | str = "shop"
) -> None:
    code = parse_code(wait_until("the copy serves", lambda: client.get("/"), 120)) if client else {}
    products, columns, orders = operator.run(f"{psql} -- -At 2>/dev/null", on, _MOMENT_SQL).output.split("\n")[:3]
    moment = RestoredMoment(at, code, products, frozenset(columns.split()), frozenset(orders.split()))
    operator.step.violations += checks.check_moment(operator.history, moment)


def _require_planned(operator: ClusterOperator, command: OperatorCommand, at: float) -> None:
    planned = re.search(r"^  database \S*postgres\S*: (\S+Z)", command.output, re.MULTILINE)
    is_planned = planned and datetime.fromisoformat(planned[1]).timestamp() == int(at)
    operator.require(is_planned, "restore", f"`{command.line}` printed no plan with that time")


def _restore_fork(operator: ClusterOperator, at: float) -> None:
    name, command = f"copy-{len(operator.history.steps)}", create_fork(operator, f"--at {_iso_time(at)}")
    _require_planned(operator, command, at)
    _read_moment(operator, at, f"flynn -a {name} pg psql", replace(fork_client(operator, command), cookies={}))
    operator.run(f"flynn fork delete -y {name}")


def _restore_database(operator: ClusterOperator, at: float) -> None:
    command = operator.run(f"flynn pg restore --at {_iso_time(at)}")
    hints = dict(re.findall(r"^To (inspect|discard) it: +(.*)", command.output, re.MULTILINE))
    _require_planned(operator, command, at)
    _read_moment(operator, at, hints["inspect"], None)
    operator.run(f"{hints['discard']} -y")


def _restore_drills(operator: ClusterOperator, times_at: list[float]) -> None:
    """Restore the kit on a spare machine."""
    spare = operator.site.add_machine()
    installation.make_up(operator, spare)
    client = WebClient(f"shop.{DOMAIN}", lambda _: [spare.address], operator.visitor.shop.tls)
    line = f"hostd restore --drill --remove-apps --from {operator.site.s3.access().url} --ca s3-ca.pem"
    for at in times_at:
        command = operator.run(f"{line} --at {_iso_time(at)}", spare, **operator.secrets)
        _require_planned(operator, command, at)
        _read_moment(operator, at, "flynn -a shop pg psql", client, spare)
    operator.lab.remove(spare)


def _choose_times(
    operator: ClusterOperator, spans: list[dict[str, int]], rng: random.Random, count: int
) -> list[float]:
    """Return advertised times, every second one during or just after a command that has changed the shop."""
    history = operator.history
    changes = [item for item in history.commands if re.search("push|deploy|env set|rollback|attach|rotate", item.line)]
    times_at: list[float] = []
    while len(times_at) < count:
        command = rng.choice(changes)
        near_at = rng.choice([rng.uniform(command.started_at, command.ended_at), command.ended_at + rng.uniform(-2, 2)])
        at = rng.uniform(spans[0]["first_at"], history.states[-1].at) if len(times_at) % 2 else near_at
        if any(span["first_at"] <= at <= span["last_at"] for span in spans):
            times_at.append(round(at, 3))
    return times_at


@operation(0)
def restore_times(operator: ClusterOperator, choice: int) -> None:
    """Restore the shop to many advertised times with each command, including both ends of each window."""
    rng, history = random.Random(f"{choice} {[step.text for step in operator.history.steps]}"), operator.history
    spans, database_spans = operator.query("flynn history")["spans"], operator.query("flynn pg backups")["spans"]
    for advertised in (spans, database_spans):
        for state in history.states:  # Only a disaster may cut a hole into the window.
            is_near_loss = any(
                item.cause == DISASTER for item in history.interruptions_in(state.at, state.at + WAL_LOSS_MAX_S)
            )
            is_covered = any(span["first_at"] <= state.at <= span["last_at"] + 1 for span in advertised)
            operator.require(is_covered or is_near_loss, "restore", f"{state.at:.0f} is not in the window {advertised}")
    ends_at = [span[end] for span in spans for end in ("first_at", "last_at")]
    for at in ends_at:
        _restore_fork(operator, at)
    _restore_database(operator, database_spans[-1]["last_at"])
    times_at = _choose_times(operator, spans, rng, RESTORE_COUNT - DRILL_COUNT - 3)
    for index, at in enumerate(times_at):
        (_restore_database if index % 3 == 2 else _restore_fork)(operator, at)
    kit_spans = [span | {"first_at": max(span["first_at"], history.states[0].at)} for span in spans]
    _restore_drills(operator, _choose_times(operator, kit_spans, rng, DRILL_COUNT))


# Disasters in the middle of an operation


def _lose_cluster_at(
    operator: ClusterOperator, line: str, text: str, page: ShopPage, on: Machine | str = "shop"
) -> float:
    """Destroy all disks as soon as a command has printed `text`, and return that time."""
    wait_for_archived_account(operator)
    operator.begin_fault(f"a disaster follows {text!r}")
    command = operator.run(_STOP_AT_LINE.format(line=shlex.quote(line), text=shlex.quote(text)), on)
    operator.step.deploys.append((replace(command, status=1), page))
    return replace_all_nodes(operator)


def _restore_newest(operator: ClusterOperator, lost_at: float, *pages: ShopPage) -> tuple[OperatorCommand, ShopPage]:
    """Restore the cluster, which must show one of the pages, and have all orders up to the time that it reports."""
    rewinds = from_backups(operator, lost_at + 1, WAL_LOSS_MAX_S)
    del rewinds["page"]
    command = restore_cluster(operator, "", rewinds)
    reported = re.findall(r"^  database shop-postgres\S*: (\S+Z)", command.output, re.MULTILINE)[-1]
    reported_at = datetime.fromisoformat(reported).timestamp()
    operator.require(reported_at >= lost_at - WAL_LOSS_MAX_S, "data", f"the orders since {reported} are lost")
    rewind = operator.step.rewinds["orders"]
    operator.step.rewinds["orders"] = replace(rewind, earliest_at=reported_at, latest_at=reported_at + 1)
    if "is deployed, because the disaster interrupted that" in command.output:  # A rollout outlasts the command.
        operator.wait("restore", lambda: "" if operator.read_shop().page in pages else "the deploy has not finished")
    page = operator.read_shop().page
    operator.require(page in pages, "restore", f"the shop shows {page}, which is none of {pages}")
    print(f"     state {pages.index(page) + 1} of {len(pages)}, and {lost_at - reported_at:.0f} s of orders are lost")
    return command, page


@operation(0)
def lose_cluster_in_deploy(operator: ClusterOperator, choice: int) -> None:
    text = ("Creating release", "Running migrations", "Rolling out", " up", " down", "=====>")[choice]
    commit, old_page = operator.repository.commit(has_migration=True), operator.history.states[-1].page
    lost_at = _lose_cluster_at(operator, push_line(commit), text, commit.page)
    _restore_newest(operator, lost_at, old_page, {**old_page, **commit.page})


@operation(0)
def lose_cluster_in_project_deploy(operator: ClusterOperator, _: int) -> None:
    """The worker has the new commit, and the web service does not."""
    commit = operator.project.commit()
    line = f"git push {PROJECT} {commit.id}:refs/heads/main"
    lost_at = _lose_cluster_at(operator, line, "Starting web", {PROJECT: str(commit.version)}, PROJECT)
    _restore_newest(operator, lost_at, operator.history.states[-1].page)


@operation(0)
def lose_cluster_in_rollback(operator: ClusterOperator, choice: int) -> None:
    text = ("Restoring", "copying the data", "Switched to", " up", "Rolled back", "Rolled back")[choice]
    commit, old_page = operator.repository.commit(has_migration=True), operator.history.states[-1].page
    pushed = operator.deploy(push_line(commit), commit.page)
    lost_at = _lose_cluster_at(operator, "flynn release rollback --with-data -y", text, old_page)
    _, page = _restore_newest(operator, lost_at, {**old_page, **commit.page}, old_page)
    if page == old_page:
        switch_at = operator.step.deploys[-1][0].started_at
        operator.step.rewinds["orders"] = Rewind(pushed.started_at, pushed.ended_at, switch_at, clock.now_s())
    else:  # The restore point must have survived.
        operator.run("flynn release rollback --with-data --dry-run")


@operation(0)
def lose_cluster_in_rotation(operator: ClusterOperator, choice: int) -> None:
    lost_at = _lose_cluster_at(operator, "hostd rotate", f"[{choice + 2}/7]", {}, operator.node)
    command, _ = _restore_newest(operator, lost_at, operator.history.states[-1].page)
    operator.require("`hostd rotate` had not finished" in command.output, "restore", "no warning names the rotation")
    rotate_keys(operator, 0)


@operation(0)
def lose_cluster_in_password_rotation(operator: ClusterOperator, choice: int) -> None:
    text = ("Added a new login", "Revoked the old login")[choice % 2]
    lost_at = _lose_cluster_at(operator, "flynn resource rotate DATABASE_URL", text, {})
    _restore_newest(operator, lost_at, operator.history.states[-1].page)


@operation(0)
def lose_cluster_without_bucket(operator: ClusterOperator, _: int) -> None:
    """The bucket fails for five minutes before the disaster, so the restore must report the time of its failure."""
    old_page, failed_at = operator.history.states[-1].page, operator.begin_fault("the bucket fails")
    operator.lab.nft(f"add rule bridge lab cut tcp dport {urlsplit(operator.site.s3.url).port} drop")
    set_variable(operator, 0)
    operator.step.deploys.clear()
    time.sleep(max(0, failed_at + BUCKET_FAILURE_S - clock.now_s()))
    alerts = operator.history.open_alerts(clock.now_s())
    operator.require(any("recovery kit" in item.text for item in alerts), "alerts", "no alert names the recovery kit")
    operator.lab.remove(*operator.lab.machines())
    operator.lab.heal()
    replace_all_nodes(operator)
    _restore_newest(operator, failed_at, old_page)
