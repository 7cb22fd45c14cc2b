"""The errors that the controller and its administrative commands raise."""

from __future__ import annotations

from discovery.wire.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Internal,
    Invalid,
    NotFound,
    Remedy,
    Unauthorized,
    Unavailable,
)

LOCK_HOLDER_DETAIL = "lock_holder"
"""In the `detail` of a request that may be repeated once the app's lock is free: a description of its holder."""


class AppNotFound(NotFound):
    code = "app_not_found"


class ChangeNotFound(NotFound):
    code = "change_not_found"


class ChangeFailed(Conflict):
    """The request was valid, but what it started did not succeed."""

    code = "change_failed"
    exit_code = 1


class ChangeCancelled(ChangeFailed):
    code = "change_cancelled"


class ChangeAbandoned(ChangeFailed):
    """Two controllers died while they ran the change, so no third one resumes it."""

    code = "change_abandoned"


class ApprovalRequired(ChangeFailed):
    """A commit asks for more than a push may do. The `detail` of the change's error has the `Approval` to give."""

    code = "approval_required"


class DeploymentRolledBack(ChangeFailed):
    code = "deployment_rolled_back"


class DeploymentFailed(Conflict):
    """New code has failed, and the previous release is current."""

    code = "deployment_failed"


class AppNotServing(Conflict):
    """The new release is current, but a process is down or the app answers with a server error."""

    code = "app_not_serving"


class UndoFailed(AppNotServing):
    """A change has failed, and could not be undone completely. Its new release may still be current."""

    code = "undo_failed"
    exit_code = 1


class AppExists(AlreadyExists):
    code = "app_exists"


class ReleaseNotFound(NotFound):
    code = "release_not_found"


class ArtifactNotFound(NotFound):
    code = "artifact_not_found"


class DeploymentNotFound(NotFound):
    code = "deployment_not_found"


class UserNotFound(NotFound):
    code = "user_not_found"


class TeamNotFound(NotFound):
    code = "team_not_found"


class SshKeyNotFound(NotFound):
    code = "ssh_key_not_found"


class SshKeyExists(AlreadyExists):
    code = "ssh_key_exists"


class ScheduleNotFound(NotFound):
    code = "schedule_not_found"


class AutoscaleRuleNotFound(NotFound):
    code = "autoscale_rule_not_found"


class WebhookNotFound(NotFound):
    code = "webhook_not_found"


class ScheduleExists(AlreadyExists):
    code = "schedule_exists"


class DeploymentInProgress(Conflict):
    """A deployment or another operation holds the app's lock."""

    code = "deployment_in_progress"

    @classmethod
    def locked_by(cls, holder: str, remedy: Remedy | None) -> DeploymentInProgress:
        """Return the refusal of a request for a busy app. It names a holder, so clients wait and repeat the request."""
        remedies = [remedy] if remedy else []
        hint = "\n".join(["try again when that has finished", *(item.sentence() for item in remedies)])
        error = cls(f"the app is locked by {holder}", hint=hint, remedies=remedies)
        error.detail[LOCK_HOLDER_DETAIL] = holder
        return error

    @classmethod
    def running(cls, deployment_id: str, remedy: Remedy | None = None) -> DeploymentInProgress:
        """Like `locked_by`, for a write during a deployment."""
        hint = "check it with `flynn deployment`, and try again when it has finished"
        error = cls("a deployment of this app is in progress", hint=hint, remedies=[remedy] if remedy else [])
        error.detail |= {"deployment_id": deployment_id, LOCK_HOLDER_DETAIL: "the deployment in progress"}
        return error

    @property
    def waiting_notice(self) -> str:
        """The line to show while an operation waits for the holder that this error names."""
        sentences = [f"Waiting for {self.detail[LOCK_HOLDER_DETAIL]}", *(item.sentence() for item in self.remedies)]
        return ". ".join(sentences)


class AppLockLost(Unavailable):
    """An operation was stopped halfway, because its hold on the app's lock has expired."""

    code = "app_lock_lost"


class ReleaseOutdated(Conflict):
    """The release that a request was based on is no longer the app's current release."""

    code = "release_outdated"


class RehearsalRequired(Conflict):
    """The app requires a rehearsal of new code, and the release has not passed one."""

    code = "rehearsal_required"


class RehearsalFailed(ChangeFailed):
    code = "rehearsal_failed"


class DataAtRisk(ChangeFailed):
    """A deploy would replace a job that has data outside its volumes."""

    code = "data_at_risk"


class VolumeNotWritable(ChangeFailed):
    """The user of a new release cannot write to one of the app's volumes."""

    code = "volume_not_writable"


class UnknownProcessType(Invalid):
    code = "unknown_process_type"


class InvalidName(Invalid):
    code = "invalid_name"


class NoRelease(Conflict):
    """The app has no release yet, because nothing was pushed."""

    code = "no_release"


class NothingToRestart(Conflict):
    """The app, or the selected process type, is not scaled up."""

    code = "nothing_to_restart"


class AppProtected(Forbidden):
    """A system app cannot be changed, deleted or scaled to zero through the API."""

    code = "app_protected"


class GrantMissing(Forbidden):
    """A release needs a shared variable or a port that was not granted to its app."""

    code = "grant_missing"


class AppSuspended(Conflict):
    """Root has suspended the app with `hostd suspend`."""

    code = "app_suspended"


class AppHasVolumes(Conflict):
    """The app has data, and the caller did not ask to delete it."""

    code = "app_has_volumes"


class VolumeNotFound(NotFound):
    code = "app_volume_not_found"


class VolumeUnavailable(Conflict):
    """The volume exists, but a job cannot use it now: it is missing, being moved, or on another node."""

    code = "volume_unavailable"


class AppJobNotFound(NotFound):
    code = "app_job_not_found"


class NoHosts(Unavailable):
    """No host can currently run the job."""

    code = "no_hosts"


class TlsRequired(Unauthorized):
    """A key was sent over plain HTTP."""

    code = "tls_required"


class DomainMismatch(Conflict):
    """The cluster was bootstrapped with a different domain."""

    code = "domain_mismatch"


class HostPortTaken(Conflict):
    """A port that the platform needs on the host is in use by another process."""

    code = "host_port_taken"


class StepFailed(Internal):
    """A bootstrap step failed. Running bootstrap again resumes at that step."""

    code = "step_failed"


class ResourceNotFound(NotFound):
    code = "resource_not_found"


class ReaderNotFound(NotFound):
    """A database has no read-only login."""

    code = "reader_not_found"


class ResourceNotReady(Unavailable):
    """A database is still being created or copied, or its server is down."""

    code = "resource_not_ready"


class EngineFailed(Internal):
    """A database server, client or backup program reported an error."""

    code = "engine_failed"


class DumpNotLoadable(EngineFailed):
    """The server refused a statement of an intact dump."""

    code = "dump_not_loadable"


class ImportUnconfirmed(Internal):
    """An import was loaded, but its comparison with the source failed."""

    code = "import_unconfirmed"
    exit_code = 1


class SigninFailed(Forbidden):
    """A password, code, passkey or provider's response was not accepted."""

    code = "signin_failed"


class SigninExpired(SigninFailed):
    """A link or a step of a sign-in is unknown, already used or too old."""

    code = "signin_expired"


class TooManyAttempts(Forbidden):
    code = "too_many_attempts"
    http_status = 429


class TooManyRequests(Forbidden):
    """The caller has used its share of the API. The request had no effect."""

    code = "too_many_requests"
    http_status = 429
    exit_code = 75
    retry = True


class KitNotFound(NotFound):
    """The bucket has no recovery kit, or not the requested version."""

    code = "kit_not_found"


class WrongRecoveryKey(Invalid):
    """The key is well-formed, but belongs to another kit or has been replaced."""

    code = "wrong_recovery_key"


class KitDamaged(Invalid):
    """An object of a recovery kit is corrupt or forged."""

    code = "kit_damaged"


class KitPartial(Invalid):
    """An object of a recovery kit is missing."""

    code = "kit_partial"


class KitTooNew(Invalid):
    """A recovery kit was written by a newer version of hostd."""

    code = "kit_too_new"


class BudgetExceeded(Conflict):
    """A change would take an app above one of its fixed budgets."""

    code = "budget_exceeded"


class LimitExceeded(Conflict):
    """A change would exceed a team's quota or the maximum per job, which a cluster admin sets."""

    code = "limit_exceeded"


class RecentSigninRequired(Forbidden):
    code = "recent_signin_required"


class WeakPassword(Invalid):
    code = "weak_password"


class ForgeError(Exception):
    """A request to a forge failed. `status` is the HTTP status, or 0 if there was no usable response."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status
