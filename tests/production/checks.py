"""The platform's promises, as pure functions of the history. They judge its last step, and know no operation."""

from __future__ import annotations

import math
import re
from collections.abc import Collection, Iterator

from tests.production.history import (
    APPS,
    PROJECT,
    BrokenPromise,
    ProductionHistory,
    RestoredMoment,
    Rewind,
    ShopPage,
    ShopState,
    Visit,
)

ANNOUNCED_OUTAGE_MAX_S = 60
"""The commands announce a brief interruption, and the shop has little data to move."""
APP_STATE_DELAY_MAX_S = 30
DIAGNOSIS_DELAY_MAX_S = 60
"""Doctor does not report jobs that are still starting, as after a boot."""
ALERT_DELAY_MAX_S = 120
ALERT_END_DELAY_MAX_S = 300
"""docs/alerts.md allows three minutes. A failed schedule first needs a successful run."""
TASK_LIFETIME_S = 15
"""How long after its order a task can still be queued or running."""
REPORT_AGE_MAX_S = 150
"""The schedule is due every minute."""
PAGE_AGE_MAX_S = 3
"""During a rollout, two releases answer in turn."""
BACKUPS_KEPT_MIN = 24
"""Beyond this number, a volume's backups may expire."""
ATTEMPTS_KEPT_MIN = 20
"""Beyond this number, the oldest attempts to deploy are dropped."""
FAILED_DEPLOY_KINDS = ("deploy-failed", "migration-kept")
"""The problems that a failed deploy causes although the app keeps serving. They last until the next deploy."""


def check_step(history: ProductionHistory, state: ShopState) -> Iterator[BrokenPromise]:
    """Judge the last step, which has led to `state`."""
    rewinds = history.steps[-1].rewinds
    for store, items in state.items.items():
        rewind = rewinds.get(store, Rewind(state.at, state.at))
        yield from check_items(history, store, items, rewind, read_at=state.at)
    if "page" in rewinds:
        yield from check_restored_page(history, state.page, rewinds["page"])
        yield from check_restored_project(history, state.project_version, rewinds["page"])
    else:
        yield from check_deploys(history, {**state.page, PROJECT: state.project_version})
    yield from check_inventory(history, state)
    yield from check_errors(history)
    yield from check_background_work(history, state)
    yield from check_status(history)
    yield from check_alerts(history, state.at)


def check_items(
    history: ProductionHistory, store: str, items: frozenset[str], rewind: Rewind, *, read_at: float = math.inf
) -> Iterator[BrokenPromise]:
    """Nothing acknowledged is lost beyond the bound, and a restore gives a state that existed.

    The visitor continues to write after `items` were read at `read_at`.
    """
    writes = [write for write in history.writes(store) if write.started_at < read_at]
    acknowledged = [write for write in writes if not write.error]
    earliest = history.items_at(store, rewind.earliest_at)
    latest = history.items_at(store, rewind.latest_at, is_switched=True)
    required = (earliest & latest) | {write.item for write in acknowledged if write.started_at > rewind.ended_at}
    # The writes are sequential, so a state that has one of them also has the earlier ones.
    in_order = [write.item for write in acknowledged if write.item in latest and write.ended_at < rewind.started_at]
    while in_order and in_order[-1] not in items:
        in_order.pop()
    if lost := required.union(in_order) - items:
        yield BrokenPromise("data", f"acknowledged {store} are lost: {_sample(lost)}")
    in_window = (w for w in writes if w.started_at <= rewind.latest_at and (w.error or w.ended_at > rewind.earliest_at))
    since_switch = (write for write in writes if write.ended_at >= rewind.started_at)
    if unexpected := items - earliest - latest - {write.item for write in (*in_window, *since_switch)}:
        yield BrokenPromise("data", f"{store} of another time or app are present: {_sample(unexpected)}")


def check_restored_page(history: ProductionHistory, page: ShopPage, rewind: Rewind) -> Iterator[BrokenPromise]:
    """Restored code, settings and schema served together at the restored time."""
    pages = [seen for at, seen in history.pages if at <= rewind.earliest_at][-1:]
    pages += [seen for at, seen in history.pages if rewind.earliest_at < at <= rewind.latest_at]
    if page not in pages:
        yield BrokenPromise("restore", f"the shop shows {page}, but showed {pages[-1]} at the restored time")


def check_restored_project(history: ProductionHistory, version: str, rewind: Rewind) -> Iterator[BrokenPromise]:
    """The restored compose project has a version that it had at the restored time."""
    versions = [state.project_version for state in history.states if state.at <= rewind.earliest_at][-1:]
    versions += [state.project_version for state in history.states if rewind.earliest_at < state.at <= rewind.latest_at]
    if version not in versions:
        yield BrokenPromise("restore", f"the project has version {version}, but had {versions} at the restored time")


def check_moment(history: ProductionHistory, moment: RestoredMoment) -> Iterator[BrokenPromise]:
    """Code, schema and rows are those that the visitor saw around the restored time."""
    at, label = moment.at, f"the restore to {moment.at:.3f}"
    pages = [page for seen_at, page in history.pages if seen_at < at - PAGE_AGE_MAX_S][-1:]
    pages += [page for seen_at, page in history.pages if abs(seen_at - at) <= PAGE_AGE_MAX_S]
    pages += [page for seen_at, page in history.pages if seen_at > at + PAGE_AGE_MAX_S][:1]
    if (restored := {**moment.code, "products": moment.products}) not in (
        {key: page[key] for key in restored} for page in pages
    ):
        yield BrokenPromise("restore", f"{label} has {restored}, but the shop showed {pages}")
    if moment.columns != set(re.findall(r"Edition (\d+)", moment.products)):
        yield BrokenPromise("restore", f"{label} has the columns {set(moment.columns)} with {moment.products}")
    index = sum(state.at <= at for state in history.states)
    since_at = history.states[index - 1].at if index else 0
    writes = history.writes("orders")
    uncertain = {
        w.item for w in writes if since_at < w.ended_at and w.started_at <= at and (w.error or w.ended_at > at)
    }
    rewind = history.steps[index].rewinds.get("orders", Rewind(0, 0))
    candidates = [history.items_at("orders", at)] if at <= rewind.ended_at else []
    if at >= rewind.started_at:
        candidates.append(history.states[index].items["orders"] - {w.item for w in writes if w.started_at > at})
    if difference := min(((moment.orders ^ items) - uncertain for items in candidates), key=len):
        yield BrokenPromise("restore", f"{label} differs from that time in these orders: {_sample(difference)}")


def check_deploys(history: ProductionHistory, page: ShopPage) -> Iterator[BrokenPromise]:
    """A deploy takes effect if it reports success, and otherwise only if a fault cut it short."""
    old_page = {**history.states[-1].page, PROJECT: history.states[-1].project_version}
    for name, value in page.items():
        deploys = [(command, part[name]) for command, part in history.steps[-1].deploys if name in part]
        succeeded = [(command, new) for command, new in deploys if command.status == 0]
        last_started_at = max((command.started_at for command, _ in succeeded), default=0)
        expected = {new for command, new in succeeded if command.ended_at >= last_started_at}
        expected = expected or {old_page[name]}
        for command, new in deploys:
            is_cut_short = history.has_fault_in(command.started_at, command.ended_at)
            if command.status != 0 and (is_cut_short or name == "products"):  # A failed deploy keeps its migrations.
                expected.add(new)
        if value not in expected:
            yield BrokenPromise("deploy", f"{name} is {value!r}, but the commands reported {expected}")


def _omitted_trash(history: ProductionHistory) -> Iterator[str]:
    """Yield the deleted apps that a restore in the last step has named as left out (docs/recovery-kit.md)."""
    for command in history.commands:
        listed = re.search(r"apps in the trash: LEFT OUT: (.+)", command.output)
        if listed and command.started_at >= history.steps[-1].started_at:
            yield from listed[1].split(", ")


def check_inventory(history: ProductionHistory, state: ShopState) -> Iterator[BrokenPromise]:
    """No setting, database or backup disappears, except what a restored cluster is too old for or says it omits."""
    rewind = history.steps[-1].rewinds.get("page", Rewind(state.at, state.at))
    earlier = next((item for item in reversed(history.states) if item.at <= rewind.earliest_at), state)
    expected = earlier.inventory & history.states[-1].inventory
    omitted_prefixes = tuple(f"database {app}-" for app in _omitted_trash(history))
    if missing := [item for item in expected - state.inventory if not item.startswith(omitted_prefixes)]:
        yield BrokenPromise("inventory", f"no longer listed: {sorted(missing)}")
    missing_ids = (earlier.backup_ids & history.states[-1].backup_ids) - state.backup_ids
    if missing_ids and len(state.backup_ids) < BACKUPS_KEPT_MIN:
        yield BrokenPromise("backups", f"no longer listed: {sorted(missing_ids)}")
    missing_attempts = (earlier.project_attempts & history.states[-1].project_attempts) - state.project_attempts
    if missing_attempts and len(state.project_attempts) < ATTEMPTS_KEPT_MIN:
        yield BrokenPromise("inventory", f"no longer listed: {sorted(missing_attempts)}")


def check_errors(history: ProductionHistory) -> Iterator[BrokenPromise]:
    """Planned work shows the visitor no error, unless its command announced an interruption and that is brief."""
    failed_visits: dict[str, list[Visit]] = {}
    for visit in history.visits:
        if visit.error and visit.ended_at > history.steps[-1].started_at and not _is_excused(history, visit):
            failed_visits.setdefault(visit.app, []).append(visit)
    for app, visits in failed_visits.items():
        duration_s, errors = visits[-1].started_at - visits[0].started_at, {visit.error for visit in visits}
        yield BrokenPromise("errors", f"{len(visits)} visits to the {app} failed in {duration_s:.0f} s: {errors}")


def check_downtime(history: ProductionHistory, since_at: float, downtime_s: float) -> Iterator[BrokenPromise]:
    """After the loss of a node, no visit to the shop fails later than `flynn info` had predicted."""
    failures_at = [visit.started_at for visit in history.visits if visit.app == "shop" and visit.error]
    if (outage_s := max(failures_at, default=0) - since_at) > downtime_s:
        yield BrokenPromise("prediction", f"the shop failed for {outage_s:.0f} s, instead of {downtime_s:.0f} s")


def check_background_work(history: ProductionHistory, state: ShopState) -> Iterator[BrokenPromise]:
    """Tasks finish and schedules run. With its defaults, Celery loses the tasks that an interruption hits."""
    lost_tasks: dict[str, list[str]] = {}
    for order in history.writes("orders"):
        is_new = order.item > history.states[-1].last_printed
        interruptions = history.interruptions_in(order.started_at, order.ended_at + TASK_LIFETIME_S)
        is_interrupted = any("shop" in item.apps for item in interruptions)
        is_restored = "orders" in history.steps[-1].rewinds
        if is_new and order.item in state.overtaken and not (order.error or is_interrupted or is_restored):
            lost_tasks.setdefault(state.overtaken[order.item], []).append(order.item)
    for status, items in lost_tasks.items():
        yield BrokenPromise("tasks", f"orders stay {status}: {_sample(items)}")
    due_at = state.at - REPORT_AGE_MAX_S
    if max(state.reported_at, history.states[0].at) < due_at and not _has_trouble(history, due_at, state.at):
        yield BrokenPromise("schedule", f"the schedule has not run for {REPORT_AGE_MAX_S} s")


def check_status(history: ProductionHistory) -> Iterator[BrokenPromise]:
    """`flynn apps`, `hostd doctor` and the alerts report an app that fails for the visitor."""
    for reading in history.readings:
        for app in APPS if reading.at > history.steps[-1].started_at else ():
            outage_s = _outage_s(history, app, reading.at)
            if outage_s > APP_STATE_DELAY_MAX_S and reading.app_states.get(app) == "up":
                yield BrokenPromise("apps", f"flynn apps says that the {app} is up while it fails")
            if outage_s > DIAGNOSIS_DELAY_MAX_S and not reading.findings:
                yield BrokenPromise("doctor", f"hostd doctor finds no problem while the {app} fails")
            if outage_s > ALERT_DELAY_MAX_S and not history.open_alerts(reading.at):
                yield BrokenPromise("alerts", f"no alert has arrived while the {app} fails")


def check_alerts(history: ProductionHistory, now_at: float) -> Iterator[BrokenPromise]:
    """Every alert has a cause that the operator or the visitor saw, and ends when that cause is over."""
    for alert in history.alerts:
        if alert.event == "started" and alert.at > history.steps[-1].started_at:
            since_at = alert.problem_started_at - ALERT_DELAY_MAX_S
            has_failure = any(command.status and command.ended_at > since_at for command in history.commands)
            if history.restored_at > since_at:  # A restored cluster finds the failed deploy in its records.
                has_failure |= any(command.status for step in history.steps for command, _ in step.deploys)
            is_about_deploy = alert.kind in FAILED_DEPLOY_KINDS
            if not (has_failure if is_about_deploy else _has_trouble(history, since_at, alert.at)):
                yield BrokenPromise("alerts", f"false alarm: {alert.text}")
    quiet_since_at = now_at - ALERT_END_DELAY_MAX_S
    for alert in history.open_alerts(now_at):
        is_overdue = alert.at < quiet_since_at and not history.interruptions_in(quiet_since_at, now_at)
        if is_overdue and alert.kind not in FAILED_DEPLOY_KINDS:
            yield BrokenPromise("alerts", f"an alert has not ended: {alert.text}")


def _is_excused(history: ProductionHistory, visit: Visit) -> bool:
    causes = [item for item in history.interruptions_in(visit.started_at, visit.ended_at) if visit.app in item.apps]
    if visit.is_reset_by_move or any(cause.is_fault for cause in causes):
        return True
    return bool(causes) and any(
        (other.app, other.action, other.error) == (visit.app, "page", "")
        for other in history.visits
        if 0 <= visit.started_at - other.ended_at <= ANNOUNCED_OUTAGE_MAX_S
    )


def _outage_s(history: ProductionHistory, app: str, at: float) -> float:
    """Return for how long an app's page had failed at a time, or 0 if the next visit succeeded."""
    visits = [visit for visit in history.visits if (visit.app, visit.action) == (app, "page")]
    if not next((visit.error for visit in visits if visit.started_at > at), ""):
        return 0
    served_at = max(visit.ended_at for visit in visits if not visit.error and visit.started_at <= at)
    return at - max(served_at, history.restored_at, history.booted_at)


def _has_trouble(history: ProductionHistory, started_at: float, ended_at: float) -> bool:
    has_errors = any(visit.error and started_at <= visit.ended_at <= ended_at for visit in history.visits)
    return has_errors or history.has_fault_in(started_at, ended_at)


def _sample(items: Collection[str]) -> str:
    return f"{len(items)}, from {min(items)} to {max(items)}"
