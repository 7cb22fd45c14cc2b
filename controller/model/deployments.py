"""Deployments, including restarts and renames."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from controller.model.releases import PROCESS_TYPES_MAX, ReleaseRef
from discovery.wire.errors import Remedy, ServiceError, quote_log
from discovery.wire.limits import NameStr, max_entries

DEPLOY_TIMEOUT_MAX_S = 3600.0


DeploymentStatus = Literal["pending", "running", "complete", "failed"]


class NewRestart(msgspec.Struct, frozen=True, kw_only=True):
    """A request to restart jobs. `target` is a process type, a job ID, or empty for all process types."""

    target: NameStr = ""


class RestartPlan(msgspec.Struct, frozen=True, kw_only=True):
    """The jobs that a restart replaces, and the other jobs of the same process type."""

    job_ids: tuple[str, ...]
    kept_job_ids: tuple[str, ...] = ()


class AppRename(msgspec.Struct, frozen=True, kw_only=True):
    """A request to rename an app."""

    name: NameStr


class RenamePlan(msgspec.Struct, frozen=True, kw_only=True):
    """The two names of a rename. At its end, `stale_apps` names the linking apps that could not be restarted."""

    old_name: str
    new_name: str
    stale_apps: tuple[str, ...] = ()


class Deployment(msgspec.Struct, frozen=True, kw_only=True):
    """A transition from one release to another. If it fails, the old release is restored.

    `processes` are the target counts of the new release. `old_processes` are the counts that a rollback restores.
    `timeout_s` applies to each step, not to the whole deployment.

    `error` describes a failure for people. `reason`, `log` and `remedies` have the same facts as data, as in
    `ServiceError`. The reason is a single line. A record of release 1.1.0 has only `error`.
    """

    id: str
    app_id: str
    old_release_id: str
    new_release_id: str
    status: DeploymentStatus
    timeout_s: float
    processes: dict[str, int] = {}
    old_processes: dict[str, int] = {}
    restart: RestartPlan | msgspec.UnsetType = msgspec.UNSET
    """Set for a restart. Both releases are then the same, and `processes` counts the replacements."""
    rename: RenamePlan | msgspec.UnsetType = msgspec.UNSET
    is_cancelled: bool | msgspec.UnsetType = msgspec.UNSET
    """Set to ask a running rollout to fail, instead of waiting for the new jobs that have not come up yet."""
    error: str = ""
    reason: str | msgspec.UnsetType = msgspec.UNSET
    log: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    remedies: tuple[Remedy, ...] | msgspec.UnsetType = msgspec.UNSET
    created_at: float = 0
    finished_at: float = 0

    @property
    def failure_reason(self) -> str:
        """What failed, or the whole `error` if release 1.1.0 wrote this record."""
        return self.reason or self.error

    def failure(self) -> ServiceError:
        """Return the error of a failed deployment, as a cause for `ServiceError.wrapping`."""
        message = self.error or "no reason given"
        return ServiceError(message, reason=self.failure_reason, log=self.log or (), remedies=self.remedies or ())

    def with_failure(self, error: ServiceError) -> Deployment:
        """Return this deployment as one that has failed with `error`."""
        return msgspec.structs.replace(
            self,
            status="failed",
            error=error.message,
            reason=" ".join(error.reason.split()),
            log=error.log or msgspec.UNSET,
            remedies=error.remedies or msgspec.UNSET,
        )


class NewDeployment(ReleaseRef, frozen=True, kw_only=True):
    """A request to deploy a release. `processes` are the initial counts of types that are not running yet."""

    timeout_s: float = 0
    processes: Annotated[dict[str, int], max_entries(PROCESS_TYPES_MAX)] = {}
    restores_settings: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether a rollback also returns to the earlier release's limits, health checks, volumes and placement."""


class DeploymentEvent(msgspec.Struct, frozen=True, kw_only=True):
    """One step of a deployment. The last event has the status `complete` or `failed`."""

    deployment_id: str
    status: DeploymentStatus
    timestamp: float
    job_type: str = ""
    job_id: str = ""
    job_state: str = ""
    wait_reason: str = ""
    """The reason why the next job of `job_type` cannot start yet."""
    error: str = ""
    reason: str | msgspec.UnsetType = msgspec.UNSET
    """Set in the event that announces a rollback. See `Deployment`."""


class ComposeFix(msgspec.Struct, frozen=True, kw_only=True):
    """The parts of a command that only the client can assemble, because it knows the files and the options.

    Attributes:
        file, line: A line to append to a file of `service`. The path is relative to the image's working directory.
        before, after: Shell commands to run before the edit, and after the next `compose up`.
    """

    service: str = ""
    file: str = ""
    line: str = ""
    before: str = ""
    after: str = ""


class ReleaseDiagnosis(msgspec.Struct, frozen=True, kw_only=True):
    """Why a release does not serve: the last `lines` of a job, the likely cause, and a shell command that fixes it.

    For a compose service, `compose_edit` can be a YAML document that fixes it. The hint then ends with that document.
    """

    lines: tuple[str, ...] = ()
    hint: str = ""
    command: str = ""
    can_roll_back: bool = False
    compose_edit: str = ""
    compose_fix: ComposeFix | None = None

    @property
    def quoted_log(self) -> str:
        """The lines, as a suffix for an error message."""
        return quote_log(self.lines)

    @property
    def remedies(self) -> tuple[Remedy, ...]:
        """The command, as the remedies of an error."""
        return (Remedy(purpose="fix it", command=self.command),) if self.command else ()

    def advice(self, *general_lines: str) -> str:
        """Return an error's hint. The command comes last, where the user looks first."""
        return "\n".join(filter(None, [*general_lines, self.hint, *map(Remedy.sentence, self.remedies)]))
