"""An app's releases, and rolling back to one."""

from __future__ import annotations

from starlette.responses import Response

from controller.model.config_patch import ConfigPatch, Rollback
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.jobs import LIST_JOBS
from controller.model.endpoints.rehearsals import LIST_REHEARSALS
from controller.model.permissions import Permission
from controller.model.redaction import has_hidden_values
from controller.model.release_history import changed_variables
from controller.model.releases import RELEASE_PROCESS, Release
from controller.web.history import AppHistory, migrating_release_id
from controller.web.pages import PageGroup, PageRequest, fill_path
from discovery.wire.errors import Conflict

RELEASES_SHOWN_MAX = 30

pages = PageGroup()


@pages.add("GET", "/apps/{app}/releases", Permission.RELEASE_READ)
async def show_releases(request: PageRequest) -> Response:
    api, app, history = request.api, request.app, await AppHistory.load(request)
    releases = list(history.releases.values())[: None if "all" in request.http.query else RELEASES_SHOWN_MAX]
    jobs = await api.send(LIST_JOBS(app.id))
    return request.render(
        "app/releases.html",
        history=history,
        releases=releases,
        rehearsals={item.release_id: item for item in await api.send(LIST_REHEARSALS(app.id, query={"redact": ""}))},
        questions={release.id: _rollback_question(history.current, release) for release in releases},
        failed_at={item.new_release_id: item.finished_at for item in reversed(history.deployments) if item.error},
        jobs=jobs,
        migrating_id=migrating_release_id(jobs),
        waiting=await api.send(GET_WAITING_REASONS(app.id)) if history.rollout else {},
    )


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
    await request.api.send(PATCH_CONFIG(request.app.id, body=ConfigPatch(rollback=rollback)))
    return request.redirect(fill_path("/apps/{}/releases", request.app.name), "The rollback has started.")
