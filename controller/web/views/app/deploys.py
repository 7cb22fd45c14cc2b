"""One list of an app's attempts to deploy and of its other releases, with rollbacks and the switch for rehearsals."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass

from starlette.responses import Response

from controller.model.apps import App
from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.rehearsals import (
    GET_REHEARSAL_RULE,
    LIST_REHEARSALS,
    REMOVE_REHEARSAL_RULE,
    SET_REHEARSAL_RULE,
)
from controller.model.permissions import Permission
from controller.model.redaction import has_hidden_values
from controller.model.rehearsals import RehearsalRule
from controller.model.release_history import changed_variables
from controller.model.releases import RELEASE_PROCESS, Release
from controller.model.sources import DeployAttempt
from controller.web.attempts import AttemptList, load_attempts, load_source
from controller.web.changes import follow_change
from controller.web.history import AppHistory, migrating_release_id
from controller.web.pages import PageGroup, PageRequest, fill_path
from controller.web.projects import load_members
from controller.web.views.overview import if_available
from discovery.wire.errors import Conflict, NotFound

ROWS_SHOWN_MAX = 20

pages = PageGroup()


@dataclass(frozen=True)
class DeployRow:
    """An attempt with the release that it has created in this app, if any, or a release that no attempt has created."""

    created_at: float
    attempt: DeployAttempt | None
    release: Release | None


@pages.add("GET", "/apps/{app}/deploys", Permission.RELEASE_READ)
async def show_deploys(request: PageRequest) -> Response:
    api = request.api
    app = request.app
    members = await load_members(request)
    async with asyncio.TaskGroup() as group:
        attempts = group.create_task(load_attempts(request))
        source = group.create_task(if_available(load_source(request)))
        rehearsals = group.create_task(api.send(LIST_REHEARSALS(app.id, query={"redact": ""})))
        rehearsed_apps = group.create_task(_apps_with_rule(request, members))
        jobs = await api.send(LIST_JOBS(app.id))
        history = await AppHistory.load(request)
    all_rows = _rows(attempts.result(), list(history.releases.values()))
    rows = all_rows if "all" in request.http.query else all_rows[:ROWS_SHOWN_MAX]
    return request.render(
        "app/deploys.html",
        history=history,
        listing=AttemptList(request, members, attempts.result()),
        source=source.result(),
        rows=rows,
        row_count=len(all_rows),
        rehearsals={item.release_id: item for item in rehearsals.result()},
        is_rehearsed=bool(rehearsed_apps.result()),
        questions={row.release.id: _rollback_question(history.current, row.release) for row in rows if row.release},
        failed_at={item.new_release_id: item.finished_at for item in reversed(history.deployments) if item.error},
        jobs=jobs,
        migrating_id=migrating_release_id(jobs),
        waiting=await api.send(GET_WAITING_REASONS(app.id)) if history.rollout else {},
    )


def _rows(attempts: Sequence[DeployAttempt], releases: Sequence[Release]) -> list[DeployRow]:
    """Return the rows, newest first. If an attempt has created several releases of the app, it stands for the last."""
    unclaimed = {release.id: release for release in releases}
    rows = []
    for attempt in attempts:
        own_releases = [unclaimed.pop(id) for id in attempt.release_ids if id in unclaimed]
        rows.append(DeployRow(attempt.created_at, attempt, own_releases[-1] if own_releases else None))
    rows += [DeployRow(release.created_at, None, release) for release in unclaimed.values()]
    return sorted(rows, key=lambda row: -row.created_at)


def _rollback_question(current: Release | None, target: Release) -> str:
    """Describe the rollback to `target`, or return an empty string if it is not an earlier release that served."""
    if current is None or target.number >= current.number or target.outcome != "served" or not target.artifact_ids:
        return ""
    changes = changed_variables(current, target) + (["hidden values may differ"] if has_hidden_values(target) else [])
    restored_types = sorted(target.processes.keys() - current.processes.keys() - {RELEASE_PROCESS})
    return (
        f"Roll back from v{current.number} to v{target.number}? This deploys its code and variables as a new release. "
        f"Volumes, databases and limits stay as they are. Variables: {', '.join(changes) or 'no change'}."
    ) + "".join(f" Process type {type} is restored at scale 0." for type in restored_types)


@pages.add("POST", "/apps/{app}/releases/{release}/rollback", Permission.DEPLOYMENT_CREATE)
async def roll_back(request: PageRequest) -> Response:
    """The controller refuses the rollback unless `base_id`, for which the user confirmed it, is still current."""
    rollback = Rollback(release_id=request.http.path["release"], base_id=request.text("base_id"))
    if rollback.release_id == request.app.release_id:
        raise Conflict("this is already the current release", hint="choose an earlier one")
    patch = ConfigPatch(rollback=rollback, request_id=request.request_id)
    change = await request.api.send(PATCH_CONFIG(request.app.id, body=patch))
    return follow_change(request, change, fill_path("/apps/{}/deploys", request.app.name))


async def _apps_with_rule(request: PageRequest, members: Sequence[App]) -> list[App]:
    """Return the apps that require rehearsals. In a project, the rule of one app covers all."""

    async def has_rule(app: App) -> bool:
        try:
            await request.api.send(GET_REHEARSAL_RULE(app.id))
        except NotFound:
            return False
        return True

    answers = await asyncio.gather(*map(has_rule, members))
    return [app for app, answer in zip(members, answers, strict=True) if answer]


@pages.add("POST", "/apps/{app}/rehearsals/require", Permission.APP_UPDATE)
async def require_rehearsals(request: PageRequest) -> Response:
    """An existing rule stays as it is, because it may allow longer locks than the default."""
    members = await load_members(request)
    if not await _apps_with_rule(request, members):
        await request.api.send(SET_REHEARSAL_RULE(members[0].id, body=RehearsalRule()))
    return request.redirect(fill_path("/apps/{}/deploys", request.app.name), "New code is now rehearsed first.")


@pages.add("POST", "/apps/{app}/rehearsals/waive", Permission.REHEARSAL_WAIVE)
async def waive_rehearsals(request: PageRequest) -> Response:
    for app in await _apps_with_rule(request, await load_members(request)):
        await request.api.send(REMOVE_REHEARSAL_RULE(app.id))
    return request.redirect(fill_path("/apps/{}/deploys", request.app.name), "New code is no longer rehearsed.")
