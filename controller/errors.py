"""What the controller can refuse."""

from __future__ import annotations

from discovery.wire.errors import (
    AlreadyExists,
    Conflict,
    Forbidden,
    Internal,
    Invalid,
    NotFound,
    Unauthorized,
    Unavailable,
)


class AppNotFound(NotFound):
    code = "app_not_found"


class AppExists(AlreadyExists):
    code = "app_exists"


class ReleaseNotFound(NotFound):
    code = "release_not_found"


class ArtifactNotFound(NotFound):
    code = "artifact_not_found"


class DeploymentNotFound(NotFound):
    code = "deployment_not_found"


class KeyNotFound(NotFound):
    code = "ssh_key_not_found"


class KeyExists(AlreadyExists):
    code = "ssh_key_exists"


class ScheduleNotFound(NotFound):
    code = "schedule_not_found"


class ScheduleExists(AlreadyExists):
    code = "schedule_exists"


class DeploymentInProgress(Conflict):
    """Only one deployment per app runs at a time."""

    code = "deployment_in_progress"


class ReleaseOutdated(Conflict):
    """The app has moved on from the release that a new one was made from."""

    code = "release_outdated"


class UnknownProcessType(Invalid):
    code = "unknown_process_type"


class InvalidName(Invalid):
    code = "invalid_name"


class NoRelease(Conflict):
    """The app has no release yet: nothing was pushed."""

    code = "no_release"


class AppProtected(Forbidden):
    """A system app cannot be deleted or scaled to nothing."""

    code = "app_protected"


class AppHasVolumes(Conflict):
    """The app has data, and the caller did not ask to delete it."""

    code = "app_has_volumes"


class VolumeNotFound(NotFound):
    code = "app_volume_not_found"


class VolumeUnavailable(Conflict):
    """The volume exists, but a job cannot use it now: it is missing, being moved, or on another node."""

    code = "volume_unavailable"


class JobNotFound(NotFound):
    code = "app_job_not_found"


class NoHosts(Unavailable):
    """No host of the cluster can take the job now."""

    code = "no_hosts"


class NeedsTls(Unauthorized):
    """The cluster's key was sent in clear."""

    code = "needs_tls"


class DomainFixed(Conflict):
    """The cluster was bootstrapped under another domain."""

    code = "domain_fixed"


class HostPortTaken(Conflict):
    """A port that the platform needs on the host belongs to another process."""

    code = "host_port_taken"


class StepFailed(Internal):
    """A bootstrap step failed; `detail["step"]` names it. Running bootstrap again continues there."""

    code = "step_failed"
