"""What git-receive, the builder and the blob store can refuse."""

from __future__ import annotations

from discovery.wire.errors import Conflict, Forbidden, Invalid, Unauthorized, Unavailable


class PushRefused(Invalid):
    """The push itself is not one that deploys."""

    code = "push_refused"


class PushInProgress(Conflict):
    """Only one push per app is built at a time."""

    code = "push_in_progress"


class PushOvertaken(Conflict):
    """Another push to the app was recorded first."""

    code = "push_overtaken"


class BuildFailed(Invalid):
    """The build job did not make a slug; what it printed says why."""

    code = "build_failed"


class DeploymentFailed(Conflict):
    """The new release did not come up; the old one serves on."""

    code = "deployment_failed"


class KeyNotAllowed(Forbidden):
    """An SSH key is limited to other apps."""

    code = "key_not_allowed"


class HeaderRefused(Unauthorized):
    """A header with the client's address did not come from our router."""

    code = "header_refused"


class RepositoryMissing(Unavailable):
    """No blob store instance that answers has one of a repository's bundles."""

    code = "repository_missing"
