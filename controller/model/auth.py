"""Users, teams, grants and tokens, and the requests that manage them."""

from __future__ import annotations

from dataclasses import dataclass
from enum import StrEnum, auto
from typing import Literal

import msgspec

from discovery.wire.limits import NameStr

AccessRole = Literal["viewer", "deployer", "admin"]
ROLES: tuple[AccessRole, ...] = ("viewer", "deployer", "admin")
"""Each role includes the ones before it."""
TokenKind = Literal["session", "cli", "api"]
"""A browser session, the result of `flynn login`, or a scoped token for a program."""

TOKEN_PREFIX = "flynn_"  # noqa: S105 — lets secret scanners recognize a token
SESSION_IDLE_TIMEOUT_S = 3600.0
TOKEN_TTL_MAX_S = 366 * 86400.0
DEFAULT_TOKEN_TTLS_S: dict[TokenKind, float] = {"session": 12 * 3600.0, "cli": 30 * 86400.0, "api": 90 * 86400.0}


class RoleChoice(msgspec.Struct, frozen=True, kw_only=True):
    """A role, and the separate permission to read secrets."""

    role: AccessRole
    can_read_secrets: bool = False


class RoleGrant(RoleChoice, frozen=True, kw_only=True):
    """A role on an app and its review apps, on a team and its apps, or with neither ID on the whole cluster."""

    team_id: str = ""
    app_id: str = ""


class ProjectGrant(RoleGrant, frozen=True, kw_only=True):
    """The role of a commit on the present and future apps of the project that `app_id` belongs to. It is never stored.

    A project is identified by its name together with its team, and a review copy also by its fork.
    """

    project: str
    project_team_id: str
    fork_id: str


class GrantInfo(RoleChoice, frozen=True, kw_only=True):
    """A grant with the name of its team or app."""

    team: NameStr = ""
    app: NameStr = ""

    def __str__(self) -> str:
        scope = f"app {self.app}" if self.app else f"team {self.team}" if self.team else "the cluster"
        return f"{self.role} of {scope}" + (" with secrets" if self.can_read_secrets else "")


class User(msgspec.Struct, frozen=True, kw_only=True):
    """A person, with at most one grant for each scope."""

    id: str
    name: str
    grants: tuple[RoleGrant, ...] = ()
    created_at: float = 0


class NewUser(msgspec.Struct, frozen=True, kw_only=True):
    """A request to add a user, optionally with a first role."""

    name: NameStr
    grant: GrantInfo | None = None


class UserInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A user with the grants that the caller may see."""

    id: str
    name: str
    grants: tuple[GrantInfo, ...]
    created_at: float


class Team(msgspec.Struct, frozen=True, kw_only=True):
    """A group of apps. Its members are the users who have a grant on it."""

    id: str
    name: str
    created_at: float = 0


class NewTeam(msgspec.Struct, frozen=True, kw_only=True):
    """A request to create a team."""

    name: NameStr


class AppMove(msgspec.Struct, frozen=True, kw_only=True):
    """A request to move an app to a team, or with an empty name out of its team."""

    team: NameStr


class AccessToken(msgspec.Struct, frozen=True, kw_only=True):
    """A stored token. It may do what both its user and its `limit` allow. The cluster key's tokens have no user."""

    id: str
    kind: TokenKind
    name: str
    user_id: str
    secret_sha256: str
    limit: RoleGrant | None = None
    address: str = ""
    created_at: float
    expires_at: float
    last_used_at: float = 0
    is_for_fork: bool | msgspec.UnsetType = msgspec.UNSET
    """Set if `limit` names a fork. Another person may hold it, so it must not use up its creator's budgets."""

    def has_expired(self, now_s: float) -> bool:
        idle_s = now_s - max(self.created_at, self.last_used_at)
        return now_s >= self.expires_at or (self.kind == "session" and idle_s >= SESSION_IDLE_TIMEOUT_S)


class NewToken(GrantInfo, frozen=True, kw_only=True):
    """A request for an API token. Without a team or an app, it applies to the whole cluster."""

    name: NameStr
    ttl_s: float = DEFAULT_TOKEN_TTLS_S["api"]


class TokenInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A token. `secret` is set only in the response that creates it. `last_used_at` lags by up to five minutes."""

    id: str
    kind: TokenKind
    name: str
    user: str
    limit: GrantInfo | None
    address: str
    created_at: float
    expires_at: float
    last_used_at: float
    secret: str = ""


class PrincipalKind(StrEnum):
    """The type of credential that a caller presented."""

    ANONYMOUS = auto()
    CLUSTER_KEY = auto()
    PUSH_KEY = auto()
    """The restricted key of git-receive."""
    CODE_DEPLOY = auto()
    """No credential, but a change while it deploys built code to one app."""
    COMMIT = auto()
    """No credential, but a change while it deploys a commit to a compose project. It has one `ProjectGrant`."""
    USER = auto()
    """A browser session, or the token of `flynn login`."""
    API_TOKEN = auto()


@dataclass(frozen=True)
class Principal:
    """The caller of a request. `name` identifies the caller and is safe to log. See `AccessToken` for the rest."""

    kind: PrincipalKind
    name: str
    user_id: str = ""
    token_id: str = ""
    grants: tuple[RoleGrant, ...] = ()
    limit: RoleGrant | None = None
    is_for_fork: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def account(self) -> str:
        """The ID for the caller's budgets. A user's tokens share one, and those for forks another."""
        return f"{self.user_id}-forks" if self.user_id and self.is_for_fork else self.user_id or self.token_id


class CallerInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The caller. `permissions` are those that need no app. `permissions.is_allowed` answers for an app or a team."""

    principal: Principal
    grants: tuple[GrantInfo, ...]
    token: TokenInfo | None
    permissions: tuple[str, ...]
    is_drill: bool = False
    """Set if the cluster is a copy that `hostd restore --drill` created."""
