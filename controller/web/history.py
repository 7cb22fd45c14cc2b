"""An app's releases and deployments, without secret values, and without what the platform stores there for itself."""

from __future__ import annotations

from dataclasses import dataclass

from msgspec.structs import replace

from controller.model import legacy_text
from controller.model.builds import COMPOSE_ARGS_VARIABLE, build_variables
from controller.model.deployments import Deployment
from controller.model.endpoints.deployments import LIST_DEPLOYMENTS
from controller.model.endpoints.releases import LIST_RELEASES
from controller.model.jobs import AppJob
from controller.model.release_history import changed_variables
from controller.model.releases import PLACEHOLDER_PROCESS, RELEASE_PROCESS, STAGED_ON_META_KEY, Release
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


def without_internals(release: Release) -> Release:
    """Return a release without the variables that describe a compose service's build, and without the placeholder.

    The compose file decides these variables. Outside a project, a user sets `DOCKERFILE_PATH`, so it is shown there.
    """
    hidden_names = build_variables(release.env).keys() if COMPOSE_ARGS_VARIABLE in release.env else set[str]()
    hidden_changes = {f"{verb} {name}" for verb in ("set", "change") for name in hidden_names}
    hidden_changes.add(f"remove process {PLACEHOLDER_PROCESS}")
    named_changes = release.named_changes or ()
    if not hidden_changes.isdisjoint(named_changes):
        named_changes = tuple(change for change in named_changes if change not in hidden_changes)
        release = replace(release, named_changes=named_changes, reason=", ".join(named_changes) or "build settings")
    if not hidden_names and PLACEHOLDER_PROCESS not in release.processes:
        return release
    env = {name: value for name, value in release.env.items() if name not in hidden_names}
    processes = {type: process for type, process in release.processes.items() if type != PLACEHOLDER_PROCESS}
    return replace(release, env=env, processes=processes)


def _is_internal(release: Release) -> bool:
    """Return whether a release only passes settings to a build, or only holds code until its app is configured."""
    is_staged = STAGED_ON_META_KEY in release.meta and not release.artifact_ids
    return is_staged or PLACEHOLDER_PROCESS in release.processes


@dataclass(frozen=True)
class AppHistory:
    """`releases` are keyed by ID, newest first. Internal ones are left out, and the others are `without_internals`."""

    releases: dict[str, Release]
    current: Release | None
    deployments: list[Deployment]

    @classmethod
    async def load(cls, request: PageRequest) -> AppHistory:
        deployments = await request.api.send(LIST_DEPLOYMENTS(request.app.id, query={"cached": "1"}))
        listed = await request.api.send(LIST_RELEASES(request.app.id, query=REDACTED))
        releases = {release.id: without_internals(release) for release in listed if not _is_internal(release)}
        current = next((without_internals(item) for item in listed if item.id == request.app.release_id), None)
        return cls(releases, current, deployments)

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
