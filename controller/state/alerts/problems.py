"""Turn conditions, deployments and scheduled runs into problems with stable IDs. All functions are pure."""

from __future__ import annotations

import hashlib
from collections.abc import Collection, Iterable, Iterator, Mapping

from msgspec.structs import replace

from controller.model import legacy_text
from controller.model.alerts import Problem
from controller.model.apps import App, is_system
from controller.model.changes import Change
from controller.model.ci import Delivery
from controller.model.cron import Schedule
from controller.model.deployments import Deployment
from controller.model.endpoints.cron import RUN_SCHEDULE
from controller.model.endpoints.releases import KEEP_MIGRATED_DATA, ROLL_BACK_DATA
from controller.model.endpoints.sources import RETRY_ATTEMPT
from controller.model.errors import ChangeAbandoned, UndoFailed
from controller.model.problem_kinds import PROBLEM_KINDS
from controller.model.release_history import REBASE_ID_PREFIX
from controller.model.remedies import remedy_with_call, restart_remedy
from controller.model.restore_points import KeptMigration, NewDataRollback
from discovery.wire.errors import Remedy
from hostd.types.conditions import Condition, node_cause, server_cause
from hostd.types.jobs import Job

TEXT_CHARS_MAX = 1000
PROCESS_KINDS = ("app-failing", "app-waiting", "app-degraded", "app-down")
OUTAGE_KINDS = ("database-down", "database-lost")
MOVE_CAUSE = "move"
"""The cause of a problem of an app whose volume is being moved or enlarged."""
_LOST_NODE_KINDS = ("node-down", "node-unreachable")
_FAMILIES = dict.fromkeys(PROCESS_KINDS, "process") | dict.fromkeys(_LOST_NODE_KINDS, "node")
"""Kinds that describe stages of one incident, and therefore share an ID."""
_ALL_NODE_KINDS = ("reboot-required", "security-updates")
"""Kinds that all nodes get at about the same time. They are one problem, so that they cause one alert."""


def from_condition(condition: Condition, app_id: str = "", *, job_id: str = "", log_at: float = 0) -> Problem:
    """Return the problem for a condition. Its ID does not depend on the message or on the app's name."""
    identity = (
        _FAMILIES.get(condition.kind, condition.kind),
        "" if condition.kind in _ALL_NODE_KINDS else condition.node,
        app_id or condition.app,
        condition.subject,
    )
    is_critical = condition.blocks_placement or condition.is_outage
    return Problem(
        id=hashlib.sha256("\0".join(identity).encode()).hexdigest()[:16],
        kind=condition.kind,
        severity="critical" if is_critical else PROBLEM_KINDS.get(condition.kind, "warning"),
        message=single_line(condition.message),
        hint=single_line(condition.hint),
        node=condition.node,
        app=condition.app,
        app_id=app_id,
        job_id=job_id,
        log_at=log_at,
        causes=condition.causes,
        remedies=condition.remedies,
    )


def cause_name(problem: Problem) -> str:
    """Return the name by which other problems refer to this one in their `causes`, or an empty string."""
    if problem.kind in _LOST_NODE_KINDS:
        return node_cause(problem.node)
    servers = (cause for cause in problem.causes or () if cause.startswith(server_cause("")))
    return next(servers, "") if problem.kind in OUTAGE_KINDS else ""


def single_line(text: str) -> str:
    """Shorten text, and replace line breaks and control characters. Apps can influence the text of a problem."""
    return "".join(char if char.isprintable() else " " for char in text[:TEXT_CHARS_MAX])


def merge_by_id(problems: Iterable[Problem]) -> dict[str, Problem]:
    """Index problems by ID. The messages of those that share an ID are joined."""
    merged: dict[str, Problem] = {}
    for problem in problems:
        first = merged.setdefault(problem.id, problem)
        if problem.message not in first.message:
            worst = problem if problem.severity == "critical" else first
            merged[problem.id] = replace(worst, message=single_line(f"{first.message} {problem.message}"))
    return merged


def _last_job(jobs: Iterable[Job], **labels: str) -> Job | None:
    matching = (job for job in jobs if labels.items() <= job.spec.labels.items())
    return max(matching, key=lambda job: job.ended_at, default=None)


def from_conditions(
    conditions: Iterable[Condition], apps: Mapping[str, App], failed_jobs: list[Job]
) -> Iterator[Problem]:
    """Yield the problem for each condition. A crash loop refers to its most recently failed job."""
    app_ids = {app.name: app.id for app in apps.values()}
    for condition in conditions:
        app_id = app_ids.get(condition.app, "")
        job = _last_job(failed_jobs, app=app_id, type=condition.subject) if condition.kind == "app-failing" else None
        yield from_condition(condition, app_id, job_id=job.spec.id if job else "", log_at=job.ended_at if job else 0)


def failed_deploys(
    apps: Mapping[str, App],
    deployments: Iterable[Deployment],
    deliveries: Mapping[str, Delivery],
    failed_jobs: list[Job],
    *,
    has_newer_attempt: bool = False,
) -> Iterator[Problem]:
    """Yield a problem for each app whose last finished deploy failed.

    `deliveries` has the last finished webhook deploy by app ID. A job's output may contain secrets, so it is omitted.
    With `has_newer_attempt`, no retry is offered, because it would put the failed commit over newer code.
    """
    latest = {item.app_id: item for item in sorted(deployments, key=lambda item: item.created_at) if item.finished_at}
    for app in apps.values():
        deployment, delivery, command = latest.get(app.id), deliveries.get(app.id), f"flynn -a {app.name}"
        hint = "Fix the cause and run the update again." if is_system(app) else "Fix the cause and deploy again."
        remedies = []
        if deployment and deployment.old_processes and not is_system(app):
            remedies = [restart_remedy("keep the current release instead", app)]
        if delivery and delivery.state == "failed" and not (deployment and deployment.created_at > _due_at(delivery)):
            message = f"The last deploy of app {app.name} from its webhook failed."
            hint = f"See `{command} deploys log {delivery.number}`. {hint}"
            condition = Condition("deploy-failed", message, hint, app=app.name)
            if not has_newer_attempt:
                remedies.append(_retry_remedy(app, delivery.number))
            yield from_condition(condition.offering(*remedies), app.id)
        elif deployment and deployment.status == "failed" and app.release_id == deployment.old_release_id:
            reason = failure_reason(deployment)
            action = "restart" if deployment.restart else "rename" if deployment.rename else "deploy"
            message = f"The last {action} of app {app.name} failed: {reason}."
            if action == "deploy" and deployment.new_release_id.startswith(REBASE_ID_PREFIX):
                message = f"App {app.name} failed on the patched stack or runtime, and was not moved: {reason}."
                hint = f"Build it again, or fix the cause and run `hostd rebase --app {app.name}`."
                remedies = [restart_remedy("keep the old stack instead", app)]
            condition = Condition("deploy-failed", message, f"See `{command} log`. {hint}", app=app.name)
            condition = condition.offering(*remedies)
            job = _last_job(failed_jobs, app=app.id, release=deployment.new_release_id)
            yield from_condition(condition, app.id, job_id=job.spec.id if job else "", log_at=deployment.finished_at)


def _retry_remedy(app: App, number: int) -> Remedy:
    command = f"flynn -a {app.name} deploys retry {number}"
    return remedy_with_call(f"retry deploy {number}", command, RETRY_ATTEMPT(app.id, number))


def failure_reason(deployment: Deployment) -> str:
    """Return why a deployment failed, without the job's output."""
    return (deployment.reason or legacy_text.reason_in(deployment.error)).removesuffix(".")


def _due_at(delivery: Delivery) -> float:
    """Return when a delivery stopped waiting for checks. A deploy during that wait must not hide its failure."""
    return max(delivery.received_at, delivery.forge.ended_at if delivery.forge else 0)


def approval_condition(app: App, delivery: Delivery) -> Condition:
    """Return the condition of a project whose latest commit is not deployed until someone approves its plan."""
    command = f"flynn -a {app.name} deploys"
    message = f"Deploy {delivery.number} of {app.name} waits for approval, so its commit is not deployed."
    hint = (
        f"To see its plan and approve it, run `{command} approve {delivery.number}`. "
        f"To reject it, run `{command} cancel {delivery.number}`."
    )
    return Condition("deploy-approval", message, hint, app=app.name)


def kept_migration_condition(app: App, kept: KeptMigration) -> Condition:
    """Return the condition of an app whose failed deploy was undone without its migration."""
    command = f"flynn -a {app.name}"
    message = f"A failed deploy has left app {app.name} with its previous code, on data that a migration has changed."
    hint = "Deploy code that fits the data."
    remedies = []
    if kept.point_rank:
        purpose = "undo the migration, and lose all later writes"
        call = ROLL_BACK_DATA(app.id, body=NewDataRollback())
        remedies.append(remedy_with_call(purpose, f"{command} release rollback --with-data", call, loses_data=True))
    else:
        hint += f" It has no restore point. To restore a backup, find the time with `{command} history`."
    purpose = "keep the data, if the app works as it is"
    remedies.append(remedy_with_call(purpose, f"{command} release keep-data", KEEP_MIGRATED_DATA(app.id)))
    return Condition("migration-kept", message, hint, app=app.name).offering(*remedies)


def unfinished_change_conditions(
    app: App, changes: Iterable[Change], deployments: Collection[Deployment]
) -> list[Condition]:
    """Return a condition if an app's last change was given up, or could not be undone. Its client may be long gone.

    The next change or deployment that succeeds ends it.
    """
    ended = [change for change in changes if change.outcome]
    codes = (ChangeAbandoned.code, UndoFailed.code)
    for change in sorted(ended, key=lambda change: -change.finished_at):
        error = change.outcome and change.outcome.error
        is_superseded = any(item.status == "complete" and item.created_at > change.finished_at for item in deployments)
        if not error or is_superseded:
            break
        if error.code in codes:
            state = (
                "could not be undone" if error.code == UndoFailed.code else "was given up, as two controllers failed"
            )
            message = f"Change {change.id} of app {app.name} {state}."
            hint = f"See `flynn change follow {change.id}`, and deploy again."
            remedy = restart_remedy("keep the app as it is", app)
            return [Condition("change-unfinished", message, hint, app=app.name).offering(remedy)]
    return []


def commit_status_condition(app: App, error: str) -> Condition:
    """Return the condition of an app whose forge does not accept commit statuses."""
    message = f"The deploys of app {app.name} cannot be reported to its forge: {error}."
    hint = (
        f"This is retried for a day. To replace the token, run `flynn -a {app.name} webhook add URL --forge FORGE "
        f"--token-stdin` with the other settings that `flynn -a {app.name} webhook` shows."
    )
    return Condition("commit-status", message, hint, app=app.name)


def failed_runs(apps: Mapping[str, App], schedules: Iterable[Schedule]) -> Iterator[Problem]:
    """Yield a problem for each schedule whose last finished run failed or was missed."""
    for schedule in schedules:
        run = next((run for run in schedule.runs if run.state != "running"), None)
        if run and run.state != "done" and (app := apps.get(schedule.app_id)):
            outcome = "failed" if run.state == "failed" else "was missed"
            message = f"The last run of schedule {schedule.name} of app {app.name} {outcome}: {run.reason}."
            command = f"flynn -a {app.name} cron run {schedule.name}"
            remedy = remedy_with_call("repeat the run now", command, RUN_SCHEDULE(app.id, schedule.name))
            hint = "Fix the cause. The next run that succeeds ends this problem."
            condition = Condition("cron-failed", message, hint, app=app.name, subject=schedule.name).offering(remedy)
            yield from_condition(condition, app.id, job_id=run.job_id, log_at=run.ended_at or run.started_at)
