"""The access policy of the controller: principals, permissions, and which principal holds which permission."""

from __future__ import annotations

from collections.abc import Iterable
from enum import StrEnum, auto

from controller.model.apps import APPLIANCE_META_KEY, COMPOSE_PROJECT_META_KEY, App, check_changeable, is_system
from controller.model.auth import ROLES, AccessRole, Principal, PrincipalKind, ProjectGrant, RoleChoice, RoleGrant, Team
from discovery.wire.errors import Forbidden

ANONYMOUS = Principal(PrincipalKind.ANONYMOUS, "anonymous")
ROOT_GRANT = RoleGrant(role="admin", can_read_secrets=True)
AccessTarget = App | Team | None
"""The object that a permission is checked against. `None` is the whole cluster."""


class Permission(StrEnum):
    """An operation that a principal may be allowed to perform."""

    PUBLIC = auto()
    """The permission that every caller holds, without authentication."""

    # Permissions that concern people and their credentials.
    CALLER_READ = auto()
    """Describe or revoke the token of the request."""
    OWN = auto()
    """Manage the caller's own password, second factors and sessions."""
    MEMBER_READ = auto()
    MEMBER_WRITE = auto()
    """Grant or revoke roles on an app, a team or the cluster."""
    TEAM_WRITE = auto()
    TOKEN_MANAGE = auto()
    USER_READ = auto()
    USER_WRITE = auto()
    """Add or remove users, and manage the credentials of any user."""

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
    """Read the lists that contain only what the caller may see."""
    APP_CREATE = auto()
    ARTIFACT_LIST = auto()
    ARTIFACT_READ = auto()
    ARTIFACT_CREATE = auto()
    AUDIT_READ = auto()
    AUDIT_REPORT = auto()
    """Add git accesses to the audit log, in the name of any SSH key."""
    BACKUP_KEY_READ = auto()
    """Read the passphrases that decrypt the backups of all apps."""
    CHANGE_MANAGE = auto()
    """Submit, follow or cancel a change. Each of its steps needs its own permission."""
    CLUSTER_DRAIN_MANAGE = auto()
    """List, add or remove the drains that receive the logs of all apps."""
    PROVIDER_READ = auto()
    PROVIDER_UPDATE = auto()
    QUOTA_WRITE = auto()
    """Set the quota of any team, or the maximum per job."""
    REGISTRY_READ = auto()
    REGISTRY_WRITE = auto()
    RESOURCE_READ_ALL = auto()
    ROUTE_LIST_ALL = auto()
    SHARED_CERTIFICATE_WRITE = auto()
    """Add or remove a wildcard certificate for the cluster's domain."""
    SOURCE_UPLOAD = auto()
    """Send an archive or a compose project. Deploying it needs further permissions on each app."""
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
    APP_MOVE = auto()
    APP_RESTORE = auto()
    APP_PURGE = auto()
    ATTEMPT_READ = auto()
    """List the attempts to deploy an app, and read their logs."""
    BUILD_CREATE = auto()
    """Build and deploy code, as `git push` does."""
    CODE_DEPLOY = auto()
    """Deploy any artifact as the result of a build. Only git-receive may do this."""
    DEPLOYMENT_READ = auto()
    DEPLOYMENT_WATCH = auto()
    DEPLOYMENT_CREATE = auto()
    DRAIN_READ = auto()
    DRAIN_WRITE = auto()
    EVENT_READ = auto()
    """Read events. This applies to the whole cluster if the request names no app."""
    FORK_READ = auto()
    FORK_WRITE = auto()
    """Copy an app with its secrets and data, or change the restrictions and the lifetime of such a copy."""
    FORMATION_AUTOSCALE = auto()
    FORMATION_READ = auto()
    FORMATION_SCALE = auto()
    GRANT_WRITE = auto()
    """Add or withdraw the app's grants. Each kind of grant needs a further right."""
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
    MAINTENANCE_WRITE = auto()
    NETWORK_READ = auto()
    NETWORK_WRITE = auto()
    """Let other teams' apps connect to the app's ports."""
    REHEARSAL_CREATE = auto()
    """Try a release on a temporary fork. The caller gets no access to the fork."""
    REHEARSAL_WAIVE = auto()
    """Stop requiring rehearsals, or raise their limit on locks."""
    RELEASE_READ = auto()
    RELEASE_READ_CURRENT = auto()
    RELEASE_CREATE = auto()
    RELEASE_SET_CURRENT = auto()
    REPOSITORY_RESET = auto()
    RESOURCE_ADMINISTER = auto()
    """Resize, back up, rotate or delete a resource. This is checked against each of its apps."""
    RESOURCE_ATTACH = auto()
    """Attach or detach an existing resource."""
    RESOURCE_CREATE = auto()
    RESOURCE_CONNECT = auto()
    """Run a database client as a job of the app."""
    RESOURCE_ENV_READ = auto()
    """Read the variables that the app's resources set. Their values need `SECRET_READ`."""
    RESOURCE_LIST = auto()
    REVIEW_APP_READ = auto()
    REVIEW_APP_CREATE = auto()
    ROUTE_READ = auto()
    ROUTE_WRITE = auto()
    RUNTIME_PLAN = auto()
    """Fetch newer runtimes for an app, and inspect its slug. Only the cluster key may do this."""
    SCHEDULE_READ = auto()
    SCHEDULE_RUN = auto()
    SCHEDULE_WRITE = auto()
    SECRET_READ = auto()
    """Read the values of variables and mounted files."""
    TUNNEL_OPEN = auto()
    """Connect to the app's resources, and to any port inside its jobs. A debugger's port runs any code."""
    VOLUME_MOVE = auto()
    VOLUME_READ = auto()
    VOLUME_RESIZE = auto()
    VOLUME_WRITE = auto()
    WEBHOOK_READ = auto()
    WEBHOOK_WRITE = auto()
    """Choose the repository that an app is deployed from, and read the webhook's secret."""


_PUSH_PERMISSIONS = frozenset(
    {
        Permission.CLUSTER_READ,
        Permission.ARTIFACT_LIST,
        Permission.ARTIFACT_READ,
        Permission.ARTIFACT_CREATE,
        Permission.ATTEMPT_READ,
        Permission.AUDIT_REPORT,
        Permission.CHANGE_MANAGE,
        Permission.SSH_KEY_READ,
        Permission.APP_READ,
        Permission.APP_SET_UP,
        Permission.APP_DELETE,
        Permission.CODE_DEPLOY,
        Permission.JOB_LIST,
        Permission.JOB_WATCH,
        Permission.JOB_RUN,
        Permission.JOB_STOP,
        Permission.LOG_READ,
        Permission.RELEASE_READ_CURRENT,
        Permission.REVIEW_APP_READ,
        Permission.REVIEW_APP_CREATE,
        Permission.SECRET_READ,
    }
)
"""The permissions of git-receive. `controller.server.api.push_access` narrows some by the request's content."""

_SYSTEM_APP_PERMISSIONS = frozenset(
    {
        Permission.ACCESS_LOG_READ,
        Permission.APP_READ,
        Permission.ATTEMPT_READ,
        Permission.CHANGE_MANAGE,
        Permission.DEPLOYMENT_READ,
        Permission.DEPLOYMENT_WATCH,
        Permission.DRAIN_READ,
        Permission.EVENT_READ,
        Permission.FORK_READ,
        Permission.FORMATION_READ,
        Permission.FORMATION_SCALE,
        Permission.JOB_LIST,
        Permission.JOB_READ,
        Permission.JOB_WATCH,
        Permission.LOG_READ,
        Permission.MEMBER_READ,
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

_UNSCOPED_PERMISSIONS = {
    Permission.APP_LIST,
    Permission.CALLER_READ,
    Permission.CHANGE_MANAGE,
    Permission.CLUSTER_READ,
    Permission.OWN,
    Permission.PROVIDER_READ,
    Permission.RESOURCE_READ_ALL,
    Permission.ROUTE_LIST_ALL,
    Permission.SSH_KEY_LIST,
    Permission.SSH_KEY_WRITE,
    Permission.TOKEN_MANAGE,
}
"""These need no role, because their handlers act only on what the caller owns or may see."""

_PERMISSIONS_BY_ROLE: dict[AccessRole, set[Permission]] = {
    "viewer": {
        Permission.ACCESS_LOG_READ,
        Permission.ALERT_READ,
        Permission.APP_READ,
        Permission.ATTEMPT_READ,
        Permission.DEPLOYMENT_READ,
        Permission.DEPLOYMENT_WATCH,
        Permission.DRAIN_READ,
        Permission.EVENT_READ,
        Permission.FORK_READ,
        Permission.FORMATION_READ,
        Permission.JOB_LIST,
        Permission.JOB_READ,
        Permission.JOB_WATCH,
        Permission.LOG_READ,
        Permission.MEMBER_READ,
        Permission.NETWORK_READ,
        Permission.NODE_READ,
        Permission.REGISTRY_READ,
        Permission.RELEASE_READ,
        Permission.RELEASE_READ_CURRENT,
        Permission.RESOURCE_ENV_READ,
        Permission.RESOURCE_LIST,
        Permission.REVIEW_APP_READ,
        Permission.ROUTE_READ,
        Permission.SCHEDULE_READ,
        Permission.SECRET_READ,
        Permission.USER_READ,
        Permission.VOLUME_READ,
        Permission.WEBHOOK_READ,
    },
    "deployer": {
        Permission.APP_CREATE,
        Permission.APP_DELETE,
        Permission.APP_RESTORE,
        Permission.APP_SET_UP,
        Permission.APP_UPDATE,
        Permission.BUILD_CREATE,
        Permission.DEPLOYMENT_CREATE,
        Permission.FORK_WRITE,
        Permission.FORMATION_AUTOSCALE,
        Permission.FORMATION_SCALE,
        Permission.GRANT_WRITE,
        Permission.JOB_ATTACH,
        Permission.JOB_EXEC,
        Permission.JOB_RESTART,
        Permission.JOB_RUN,
        Permission.JOB_STOP,
        Permission.MAINTENANCE_WRITE,
        Permission.REHEARSAL_CREATE,
        Permission.RELEASE_CREATE,
        Permission.RELEASE_SET_CURRENT,
        Permission.RESOURCE_CONNECT,
        Permission.RESOURCE_CREATE,
        Permission.REVIEW_APP_CREATE,
        Permission.SCHEDULE_RUN,
        Permission.SCHEDULE_WRITE,
        Permission.SOURCE_UPLOAD,
        Permission.TUNNEL_OPEN,
        Permission.VOLUME_RESIZE,
    },
}
"""The permissions that each role adds. Every other permission needs the admin role."""

_SECRET_PERMISSIONS = {
    Permission.ALERT_WRITE,
    Permission.APP_MOVE,
    Permission.ARTIFACT_CREATE,
    Permission.ARTIFACT_LIST,
    Permission.ARTIFACT_READ,
    Permission.BACKUP_KEY_READ,
    Permission.FORK_WRITE,
    Permission.JOB_ATTACH,
    Permission.JOB_EXEC,
    Permission.JOB_RUN,
    Permission.NODE_JOIN,
    Permission.REGISTRY_WRITE,
    Permission.RESOURCE_CONNECT,
    Permission.SCHEDULE_WRITE,
    Permission.SECRET_READ,
    Permission.TUNNEL_OPEN,
    Permission.USER_WRITE,
    Permission.WEBHOOK_WRITE,
}
"""These reveal secrets or lead directly to them, so they also need `can_read_secrets`."""

_CREDENTIAL_PERMISSIONS = {
    Permission.APP_MOVE,
    Permission.MEMBER_WRITE,
    Permission.NODE_JOIN,
    Permission.OWN,
    Permission.SSH_KEY_LIST,
    Permission.SSH_KEY_WRITE,
    Permission.TOKEN_MANAGE,
    Permission.USER_WRITE,
    Permission.WEBHOOK_WRITE,
}
"""API tokens lack these, so that they cannot create access that outlasts them."""


def is_allowed(principal: Principal, permission: Permission, target: AccessTarget = None) -> bool:
    """Return whether `check_permission` would succeed."""
    return _holds(principal, permission, target) and not _is_protected(permission, target)


def check_permission(principal: Principal, permission: Permission, target: AccessTarget) -> None:
    """Check that the principal holds the permission on an app, a team or the whole cluster.

    Raises:
        Forbidden: The principal does not hold the permission.
        AppProtected: The app is a system app, and the permission would change it or act with its privileges.
    """
    if not _holds(principal, permission, target):
        scope = f" on {_scope_type(target)} {target.name}" if target else ""
        hint = _denial_hint(principal, permission, target)
        raise Forbidden(f"{principal.name} lacks the permission {permission}{scope}", hint=hint)
    if isinstance(target, App) and _is_protected(permission, target):
        check_changeable(target)


def has_role(principal: Principal, needed: RoleChoice, target: AccessTarget = None) -> bool:
    """Return whether both the principal's grants and its token's limit give it at least this role."""
    if principal.kind is PrincipalKind.CLUSTER_KEY:
        return True
    is_within_limit = principal.limit is None or _satisfies([principal.limit], needed, target)
    return is_within_limit and _satisfies(principal.grants, needed, target)


def _satisfies(grants: Iterable[RoleGrant], needed: RoleChoice, target: AccessTarget) -> bool:
    """Grants add up: the role may come from one, and access to secrets from another."""
    grants = [grant for grant in grants if covers(grant, target)]
    has_secrets = not needed.can_read_secrets or any(grant.can_read_secrets for grant in grants)
    return has_secrets and any(ROLES.index(grant.role) >= ROLES.index(needed.role) for grant in grants)


def covers(grant: RoleGrant, target: AccessTarget) -> bool:
    """Return whether a grant applies to the target. One on the first app of a fork applies to all its apps."""
    if isinstance(grant, ProjectGrant):
        return isinstance(target, App) and _is_in_project(target, grant)
    if grant.app_id:
        if not isinstance(target, App):
            return False
        return grant.app_id in (target.id, target.parent_id, target.fork and target.fork.id)
    if grant.team_id:
        return target is not None and grant.team_id == (target.team_id if isinstance(target, App) else target.id)
    return True


def _is_in_project(app: App, grant: ProjectGrant) -> bool:
    fork_id = app.fork.id if app.fork else ""
    is_same_name = app.meta.get(COMPOSE_PROJECT_META_KEY) == grant.project
    return is_same_name and (app.team_id or "") == grant.project_team_id and fork_id == grant.fork_id


def _required_role(permission: Permission, target: AccessTarget) -> RoleChoice:
    role: AccessRole = next((role for role, held in _PERMISSIONS_BY_ROLE.items() if permission in held), "admin")
    if role == "deployer" and isinstance(target, App) and is_system(target):
        role = "admin"
    return RoleChoice(role=role, can_read_secrets=permission in _SECRET_PERMISSIONS)


def _holds(principal: Principal, permission: Permission, target: AccessTarget) -> bool:
    if permission is Permission.PUBLIC or principal.kind is PrincipalKind.ANONYMOUS:
        return permission is Permission.PUBLIC
    if permission is Permission.RUNTIME_PLAN:
        return principal.kind is PrincipalKind.CLUSTER_KEY
    if principal.kind is PrincipalKind.PUSH_KEY:
        is_system_app = isinstance(target, App) and is_system(target)
        return permission is Permission.APP_READ if is_system_app else permission in _PUSH_PERMISSIONS
    if _needs_sign_in(principal, permission) or permission in (Permission.AUDIT_REPORT, Permission.CODE_DEPLOY):
        return False
    if principal.kind is PrincipalKind.COMMIT and _may_add_service(principal, permission, target):
        return True
    if permission in _UNSCOPED_PERMISSIONS:
        return target is None or _holds(principal, Permission.APP_READ, target)
    targets = [target]
    if target is None and permission in (Permission.APP_CREATE, Permission.AUDIT_READ, Permission.SOURCE_UPLOAD):
        # These handlers choose the team or filter the entries, so the role on any scope is enough to reach them.
        for grant in filter(None, (*principal.grants, principal.limit)):
            if grant.team_id:
                targets.append(Team(id=grant.team_id, name=""))
            elif grant.app_id and permission is not Permission.APP_CREATE:
                targets.append(App(id=grant.app_id, name=""))
    return any(has_role(principal, _required_role(permission, target), item) for item in targets)


def _may_add_service(commit: Principal, permission: Permission, target: AccessTarget) -> bool:
    """Return whether a commit needs this permission, beyond those of a deployer, to add a private service.

    The handler that creates an app keeps it within the project. A new app has a default route, which the commit must be
    able to remove. This would also let it add a route to that app. A commit has no token, and acts only through
    its deploy, which stops before a new route (`controller.server.changes.kinds.compose.approval`).

    Nobody can approve the plan of a review copy, whose services must share their databases. An attachment needs this
    permission on every app that already uses the resource, so the commit reaches only those of its own copy.
    """
    if permission is Permission.RESOURCE_ATTACH:
        return isinstance(target, App) and bool(target.fork) and _holds(commit, Permission.APP_UPDATE, target)
    if permission is Permission.ROUTE_WRITE:
        return isinstance(target, App) and not target.release_id and _holds(commit, Permission.APP_UPDATE, target)
    return permission is Permission.APP_CREATE


def _needs_sign_in(principal: Principal, permission: Permission) -> bool:
    if principal.kind is PrincipalKind.API_TOKEN:
        return permission in _CREDENTIAL_PERMISSIONS
    return permission is Permission.OWN and not principal.user_id


def _is_protected(permission: Permission, target: AccessTarget) -> bool:
    if not isinstance(target, App) or not is_system(target):
        return False
    if permission is Permission.VOLUME_MOVE:
        return APPLIANCE_META_KEY not in target.meta
    return permission is not Permission.PUBLIC and permission not in _SYSTEM_APP_PERMISSIONS


def _scope_type(target: AccessTarget) -> str:
    return "app" if isinstance(target, App) else "team" if target else "cluster"


def _denial_hint(principal: Principal, permission: Permission, target: AccessTarget) -> str:
    if principal.kind is PrincipalKind.PUSH_KEY:
        return "use the cluster key; if this was a push during `hostd update`, push again when that has finished"
    if permission is Permission.AUDIT_REPORT:
        return "only git-receive reports git accesses"
    if permission is Permission.RUNTIME_PLAN:
        return "only root updates runtimes; run `hostd rebase` on a node"
    if permission is Permission.CODE_DEPLOY:
        return "only git-receive deploys the result of a build; use `flynn deploy`"
    if _needs_sign_in(principal, permission):
        return "only a signed-in user can do this; run `flynn login`"
    needed = _required_role(permission, target)
    scope = {Permission.APP_CREATE: "team", Permission.SOURCE_UPLOAD: "app"}.get(permission) or _scope_type(target)
    secrets = " and access to its secrets" if needed.can_read_secrets else ""
    step = "use a token that has it" if principal.limit else "an admin can grant it with `flynn user grant`"
    return f"this needs the {needed.role} role on the {scope}{secrets}; {step}"
