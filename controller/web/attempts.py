"""The attempts to deploy an app or its project, and what the user can do with each."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from starlette.responses import Response

from controller.model.apps import App
from controller.model.endpoints.releases import ROLL_BACK_DATA
from controller.model.endpoints.sources import GET_SOURCE, LIST_ATTEMPTS
from controller.model.projects import deployed_project
from controller.model.remedies import endpoint_of
from controller.model.sources import DeployAttempt, SourceInfo
from controller.web.pages import PageRequest, fill_path
from controller.web.projects import can_on_all
from discovery.wire.errors import Forbidden, Remedy


@dataclass(frozen=True)
class AttemptList:
    """The recent attempts, newest first. `members` are the apps that they deploy."""

    request: PageRequest
    members: Sequence[App]
    attempts: list[DeployAttempt]

    def can(self, permission: str) -> bool:
        return can_on_all(self.request, permission, self.members)

    @property
    def is_project(self) -> bool:
        return bool(deployed_project(self.request.app))

    @property
    def latest(self) -> DeployAttempt | None:
        """The newest attempt for the app itself that had something to deploy."""
        return next((item for item in self.attempts if not item.is_review and item.state != "skipped"), None)

    def is_latest(self, attempt: DeployAttempt) -> bool:
        return self.latest is not None and self.latest.number == attempt.number

    def offers_retry(self, attempt: DeployAttempt) -> bool:
        """The retry of an older attempt would put its code over newer code."""
        has_failed = attempt.state in ("failed", "cancelled")
        is_relevant = attempt.is_review or self.is_latest(attempt)
        return has_failed and is_relevant and attempt.can_retry and self.can("build_create")

    def offers_project_rollback(self, attempt: DeployAttempt) -> bool:
        """A project returns to earlier code by deploying that commit again, so that all services get it together."""
        deployed = [item for item in self.attempts if item.state == "deployed" and not item.is_review]
        is_earlier = any(item.number == attempt.number for item in deployed[1:])
        has_other_code = is_earlier and (attempt.commit != deployed[0].commit or not attempt.commit)
        return self.is_project and has_other_code and attempt.can_retry and self.can("build_create")

    def direct_remedies(self, attempt: DeployAttempt) -> list[Remedy]:
        """Return the remedies, apart from the rollback with data. That has its own page, which shows its plan first."""
        return [item for item in attempt.remedies if item.request and endpoint_of(item.request) is not ROLL_BACK_DATA]

    def data_rollback_url(self, attempt: DeployAttempt) -> str:
        """Return the page that undoes an attempt with its data, or an empty string if there is none for the user."""
        if attempt.is_pending or not attempt.has_restore_point:
            return ""
        if not (self.request.can_open("/apps/{app}/rollback-with-data") and self.can("resource_attach")):
            return ""
        if not self.is_project:
            releases = attempt.release_ids
            return fill_path("/apps/{}/rollback-with-data?before={}", attempt.app, releases[0]) if releases else ""
        # That page finds a restore point by a release of the same app. A project's page belongs to its source app,
        # which has no releases. It can therefore undo only the latest deploy that has a restore point.
        is_overtaken = any(item.has_restore_point and item.number > attempt.number for item in self.attempts)
        return "" if is_overtaken else fill_path("/apps/{}/rollback-with-data", attempt.app)


def follow_attempt(request: PageRequest, attempt: DeployAttempt) -> Response:
    """Send the browser to the page of an attempt."""
    return request.redirect(fill_path("/apps/{}/attempts/{}", attempt.app, attempt.number))


async def load_attempts(request: PageRequest) -> list[DeployAttempt]:
    """Return the attempts. A user who has a role on only some apps of a project may not see any."""
    try:
        return await request.api.send(LIST_ATTEMPTS(request.app.id))
    except Forbidden:
        return []


async def load_source(request: PageRequest) -> SourceInfo | None:
    """Return the stored source, or `None` if there is none that the user may see."""
    try:
        source = await request.api.send(GET_SOURCE(request.app.id))
    except Forbidden:
        return None
    return source if source.webhook or source.image_reference else None
