"""The access policy of the controller: principals, permissions, and which principal holds which permission."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto

from controller.state import validation
from controller.types import APPLIANCE_META_KEY, App
from discovery.wire.errors import Forbidden


class PrincipalKind(StrEnum):
    """The type of credential that a caller presented."""

    ANONYMOUS = auto()
    CLUSTER_KEY = auto()
    PUSH_KEY = auto()
    """The restricted key of git-receive."""


@dataclass(frozen=True)
class Principal:
    """The caller of a request. `name` identifies the caller and is safe to log."""

    kind: PrincipalKind
    name: str


ANONYMOUS = Principal(PrincipalKind.ANONYMOUS, "anonymous")


class Permission(StrEnum):
    """An operation that a principal may be allowed to perform."""

    PUBLIC = auto()
    """The permission that every caller holds, without authentication."""

    # Permissions that apply to the whole cluster.
    CLUSTER_READ = auto()
    ALERT_READ = auto()
    ALERT_WRITE = auto()
    """Add, test or remove an alert channel. The controller then connects to any address that the caller names."""
    NODE_READ = auto()
    """See the nodes with the jobs of all apps, and the problems that concern no single app."""
    NODE_DRAIN = auto()
    NODE_JOIN = auto()
    """Create a join token, which is equivalent to root on every node."""
    APP_LIST = auto()
    APP_CREATE = auto()
    ARTIFACT_LIST = auto()
    ARTIFACT_READ = auto()
    ARTIFACT_CREATE = auto()
    AUDIT_READ = auto()
    AUDIT_REPORT = auto()
    """Add git accesses to the audit log, in the name of any SSH key."""
    BACKUP_KEY_READ = auto()
    """Read the passphrases that decrypt the backups of all apps."""
    CLUSTER_DRAIN_MANAGE = auto()
    """List, add or remove the drains that receive the logs of all apps."""
    PROVIDER_READ = auto()
    PROVIDER_UPDATE = auto()
    REGISTRY_READ = auto()
    REGISTRY_WRITE = auto()
    RESOURCE_ADMINISTER = auto()
    """Resize, back up, rotate or delete any resource."""
    RESOURCE_READ_ALL = auto()
    ROUTE_LIST_ALL = auto()
    SHARED_CERTIFICATE_WRITE = auto()
    """Add or remove a wildcard certificate for the cluster's domain."""
    SSH_KEY_LIST = auto()
    SSH_KEY_READ = auto()
    SSH_KEY_WRITE = auto()

    # Permissions that apply to one app.
    ACCESS_LOG_READ = auto()
    APP_READ = auto()
    APP_SET_UP = auto()
    """Apply app.json to an app that has not been deployed."""
    APP_UPDATE = auto()
    APP_RENAME = auto()
    """Rename an app. This also updates and restarts the apps that link to it."""
    APP_DELETE = auto()
    APP_RESTORE = auto()
    APP_PURGE = auto()
    BUILD_CREATE = auto()
    """Build and deploy code, as `git push` does."""
    DEPLOYMENT_READ = auto()
    DEPLOYMENT_WATCH = auto()
    DEPLOYMENT_CREATE = auto()
    DRAIN_READ = auto()
    DRAIN_WRITE = auto()
    EVENT_READ = auto()
    """Read events. This applies to the whole cluster if the request names no app."""
    FORMATION_AUTOSCALE = auto()
    FORMATION_READ = auto()
    FORMATION_SCALE = auto()
    JOB_LIST = auto()
    JOB_READ = auto()
    JOB_WATCH = auto()
    JOB_RUN = auto()
    JOB_STOP = auto()
    JOB_RESTART = auto()
    JOB_ATTACH = auto()
    JOB_EXEC = auto()
    """Run any command inside a running job, as any of its users."""
    LOG_READ = auto()
    NETWORK_READ = auto()
    NETWORK_WRITE = auto()
    """Let other teams' apps connect to the app's ports."""
    RELEASE_READ = auto()
    RELEASE_READ_CURRENT = auto()
    RELEASE_CREATE = auto()
    RELEASE_SET_CURRENT = auto()
    REPOSITORY_RESET = auto()
    RESOURCE_ATTACH = auto()
    """Add, attach or detach a resource. The request can name the resource of any app, to attach or copy it."""
    RESOURCE_CONNECT = auto()
    """Run a database client as a job of the app."""
    RESOURCE_ENV_READ = auto()
    """Read the variables that the app's resources set, which contain their credentials."""
    RESOURCE_LIST = auto()
    REVIEW_APP_READ = auto()
    REVIEW_APP_CREATE = auto()
    ROUTE_READ = auto()
    ROUTE_WRITE = auto()
    SCHEDULE_READ = auto()
    SCHEDULE_RUN = auto()
    SCHEDULE_WRITE = auto()
    VOLUME_MOVE = auto()
    VOLUME_READ = auto()
    VOLUME_WRITE = auto()
    WEBHOOK_READ = auto()
    WEBHOOK_WRITE = auto()
    """Choose the repository that an app is deployed from, and read the webhook's secret."""


_PUSH_PERMISSIONS = frozenset(
    {
        Permission.CLUSTER_READ,
        Permission.ARTIFACT_LIST,
        Permission.ARTIFACT_CREATE,
        Permission.AUDIT_REPORT,
        Permission.SSH_KEY_READ,
        Permission.APP_READ,
        Permission.APP_SET_UP,
        Permission.APP_DELETE,
        Permission.DEPLOYMENT_WATCH,
        Permission.DEPLOYMENT_CREATE,
        Permission.JOB_LIST,
        Permission.JOB_WATCH,
        Permission.JOB_RUN,
        Permission.JOB_STOP,
        Permission.LOG_READ,
        Permission.RELEASE_READ_CURRENT,
        Permission.RELEASE_CREATE,
        Permission.REVIEW_APP_READ,
        Permission.REVIEW_APP_CREATE,
    }
)
"""The permissions of git-receive. `controller.api.push_access` narrows some of them by the content of the request."""

_SYSTEM_APP_PERMISSIONS = frozenset(
    {
        Permission.ACCESS_LOG_READ,
        Permission.APP_READ,
        Permission.DEPLOYMENT_READ,
        Permission.DEPLOYMENT_WATCH,
        Permission.DRAIN_READ,
        Permission.EVENT_READ,
        Permission.FORMATION_READ,
        Permission.FORMATION_SCALE,
        Permission.JOB_LIST,
        Permission.JOB_READ,
        Permission.JOB_WATCH,
        Permission.LOG_READ,
        Permission.NETWORK_READ,
        Permission.RELEASE_READ,
        Permission.RELEASE_READ_CURRENT,
        Permission.RESOURCE_ENV_READ,
        Permission.RESOURCE_LIST,
        Permission.REVIEW_APP_READ,
        Permission.ROUTE_READ,
        Permission.SCHEDULE_READ,
        Permission.VOLUME_READ,
        Permission.WEBHOOK_READ,
    }
)
"""The only permissions allowed on a system app. Its jobs are privileged, so changing it would grant root access."""


def check_permission(principal: Principal, permission: Permission, app: App | None) -> None:
    """Check that the principal holds the permission on the app, or on the whole cluster if `app` is `None`.

    Raises:
        Forbidden: The principal does not hold the permission.
        AppProtected: The app is a system app, and the permission would change it or act with its privileges.
    """
    if permission is Permission.PUBLIC:
        return
    if permission not in _granted_permissions(principal, app):
        scope = f" on app {app.name}" if app else ""
        raise Forbidden(f"{principal.name} lacks the permission {permission}{scope}", hint="use the cluster key")
    is_appliance_volume_move = (
        app is not None and permission is Permission.VOLUME_MOVE and APPLIANCE_META_KEY in app.meta
    )
    if app is not None and permission not in _SYSTEM_APP_PERMISSIONS and not is_appliance_volume_move:
        validation.check_changeable(app)


def _granted_permissions(principal: Principal, app: App | None) -> frozenset[Permission]:
    if principal.kind is PrincipalKind.CLUSTER_KEY:
        return frozenset(Permission)
    if principal.kind is PrincipalKind.PUSH_KEY:
        return frozenset({Permission.APP_READ}) if app and validation.is_system(app) else _PUSH_PERMISSIONS
    return frozenset()
