"""Errors that git-receive reports to git clients."""

from __future__ import annotations

from discovery.wire.errors import Conflict, Forbidden, Invalid, Unauthorized, Unavailable


class PushRefused(Invalid):
    """The push is invalid or cannot be deployed."""

    code = "push_refused"


class PushInProgress(Conflict):
    """Another push or build has held one of the app's locks for too long."""

    code = "push_in_progress"


class PushOvertaken(Conflict):
    """Another push to the app was recorded first."""

    code = "push_overtaken"


class AppBuildFailed(Invalid):
    """The build job did not produce a slug. Its output gives the reason."""

    code = "build_failed"


class KeyNotAllowed(Forbidden):
    """An SSH key is limited to other apps."""

    code = "key_not_allowed"


class ProxyHeaderRefused(Unauthorized):
    """A PROXY protocol header is malformed or was not signed by the router."""

    code = "header_refused"


class RepositoryMissing(Unavailable):
    """A bundle of the repository is not on any reachable blob store instance."""

    code = "repository_missing"
