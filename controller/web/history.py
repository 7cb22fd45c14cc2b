"""An app's releases and deployments, without secret values."""

from __future__ import annotations

from dataclasses import dataclass

from controller.model import legacy_text
from controller.model.deployments import Deployment
from controller.model.endpoints.deployments import LIST_DEPLOYMENTS
from controller.model.endpoints.releases import LIST_RELEASES
from controller.model.jobs import AppJob
from controller.model.release_history import changed_variables
from controller.model.releases import RELEASE_PROCESS, Release
from controller.web.pages import PageRequest

REDACTED = {"redact": "1"}
_RUNNING_STATES = ("pending", "starting", "up")


def is_building(jobs: list[AppJob]) -> bool:
    """Return whether one of an app's jobs is fetching or building its code."""
    return any(job.deploy_purpose == "build" and job.state in _RUNNING_STATES for job in jobs)


def migrating_release_id(jobs: list[AppJob]) -> str:
    """Return the ID of the release whose release command is running, or an empty string."""
    commands = (job for job in jobs if job.deploy_purpose == RELEASE_PROCESS and job.state in _RUNNING_STATES)
    return next((job.release_id for job in commands), "")


@dataclass(frozen=True)
class AppHistory:
    """`releases` are keyed by ID, newest first."""

    releases: dict[str, Release]
    current: Release | None
    deployments: list[Deployment]

    @classmethod
    async def load(cls, request: PageRequest) -> AppHistory:
        deployments = await request.api.send(LIST_DEPLOYMENTS(request.app.id))
        listed = await request.api.send(LIST_RELEASES(request.app.id, query=REDACTED))
        releases = {release.id: release for release in listed}
        return cls(releases, releases.get(request.app.release_id), deployments)

    @property
    def rollout(self) -> Deployment | None:
        """The deployment or restart in progress."""
        return next((item for item in self.deployments if item.status in ("pending", "running")), None)

    def label(self, release_id: str) -> str:
        return f"v{self.releases[release_id].number}" if release_id in self.releases else release_id[:8]

    def further_changes(self, release: Release) -> list[str]:
        """Return the added and removed variables and the changed commands that `release.reason` does not name."""
        served = (item for item in self.releases.values() if item.outcome == "served")
        if (base := next((item for item in served if item.number < release.number), None)) is None:
            return []
        old, new = ({type: process.args for type, process in item.processes.items()} for item in (base, release))
        changes = changed_variables(base, release) + [
            f"{'remove' if type not in new else 'change the command of' if type in old else 'add'} process {type}"
            for type in sorted(old.keys() | new.keys())
            if old.get(type) != new.get(type)
        ]
        named = release.named_changes or legacy_text.changes_in(release.reason)
        return [change for change in changes if change not in named]
