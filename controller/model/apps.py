"""Apps, the requests that change them, and the records that the platform keeps about them."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec

from controller.model.errors import AppProtected
from controller.model.forks import ForkAllowance, ForkKind, ForkOrigin, ForkSettings
from controller.model.names import is_web
from controller.model.releases import PROCESS_TYPES_MAX, ProcessType
from discovery.wire.errors import Remedy
from discovery.wire.limits import LineStr, Metadata, NameList, NameStr, max_entries, max_items
from hostd.types.limits import Variables
from hostd.types.network import LINKS_MAX

SYSTEM_META_KEY = "system"
REVIEW_TEMPLATE_META_KEY = "review.template"
"""Metadata key that enables review apps. Its value is the ID of the app whose variables they copy, or empty."""
LEGACY_PARENT_META_KEY, LEGACY_BRANCH_META_KEY = "review.of", "review.branch"
"""Metadata keys in which release 1.0.0 keeps a fork's parent and branch. They are still written for its clients."""
DEFAULT_DEPLOY_TIMEOUT_S = 120.0
COMPOSE_PROJECT_META_KEY = "compose.project"
"""Metadata key of an app that `flynn compose` manages. Its value is the name of the project."""
COMPOSE_SERVICE_META_KEY = "compose.service"
"""Metadata key of such an app: the name of its main service."""
COMPOSE_TASK_META_PREFIX = "compose.ran."
"""Followed by a process type, this is the app's metadata key for the release in which that task last succeeded."""
APPLIANCE_META_KEY = "appliance"
"""Metadata key of a system app that runs a database service. Its value is the name of the provider."""
DISPOSABLE_META_KEY = "appliance.disposable"
"""Metadata key that such an app has if its server belongs to a fork."""
REVIEW_COPY_META_KEY = "review.copy"
"""Metadata key of a parent app: the name of the resource whose data new review apps copy."""
DELETED_APP_RETENTION_S = 7 * 86400.0
SETUP_COUNT_MAX = 4
"""The maximum number of jobs of one process type that app.json can start."""
TEAM_NETWORK = "*"
"""The network of all apps of a team that have no networks of their own."""


class ProcessNetworks(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The networks of a process type. Its jobs connect only with those of the same team that share one of the `names`.

    Attributes:
        is_internal: Its jobs reach neither the Internet nor the router, and resolve only the names of their links.
        closed_resources: The variables of the app's resources that its jobs do not reach.
    """

    names: NameList
    is_internal: bool = False
    closed_resources: NameList = ()


class NetworkPeer(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """One app, or all apps of a team."""

    kind: Literal["app", "team"]
    name: NameStr


class NetworkAccess(msgspec.Struct, frozen=True, kw_only=True):
    """Who can connect to an app's ports: `allowed`, and its own `team`. If that is empty, the apps without a team."""

    team: str
    allowed: tuple[NetworkPeer, ...]
    networks: dict[str, ProcessNetworks] | msgspec.UnsetType = msgspec.UNSET
    """If set, only those jobs of the team can connect that share a network with the process type."""


class Link(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A host name and TCP port at which an app's jobs reach either a `service` or an attached resource.

    `variable` identifies the resource by the variable that holds its URL.
    """

    hostname: NameStr
    port: int
    service: NameStr = ""
    variable: NameStr = ""


class App(msgspec.Struct, frozen=True, kw_only=True):
    """An application.

    `release_id` is the current release, or empty if there is none yet. `meta["system"]` marks a system app.
    Changes to `links` apply to jobs that start afterwards.
    """

    id: str
    name: str
    release_id: str = ""
    meta: dict[str, str] = {}
    deploy_timeout_s: float = DEFAULT_DEPLOY_TIMEOUT_S
    links: tuple[Link, ...] | msgspec.UnsetType = msgspec.UNSET
    team_id: str | msgspec.UnsetType = msgspec.UNSET
    allowed_clients: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The other teams and apps that can connect to its ports (`controller.state.network_access`)."""
    networks: dict[str, ProcessNetworks] | msgspec.UnsetType = msgspec.UNSET
    """By process type. If set, the app is not open to its whole team. Changes apply to running jobs."""
    fork: ForkSettings | msgspec.UnsetType = msgspec.UNSET
    grants: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """See `controller.model.grants`. It is unset in an app of release 1.0.0, until the leader has converted that."""
    created_at: float = 0
    updated_at: float = 0

    def __post_init__(self) -> None:
        if LEGACY_PARENT_META_KEY in self.meta and not self.origin:
            msgspec.structs.force_setattr(self, "fork", _converted_fork(self))

    @property
    def origin(self) -> ForkOrigin | None:
        """What the app copies, if it belongs to a fork."""
        return (self.fork and self.fork.origin) or None

    @property
    def parent_id(self) -> str:
        return self.origin.parent_id if self.origin else ""

    @property
    def fork_kind(self) -> ForkKind | None:
        return self.origin.kind if self.origin else None

    @property
    def branch(self) -> str:
        return self.origin.branch if self.origin else ""


def _converted_fork(app: App) -> ForkSettings:
    """Return the settings of a fork or a review app that release 1.0.0 has stored. Only one with data had any."""
    branch = app.meta.get(LEGACY_BRANCH_META_KEY, "")
    kind = ForkKind.REVIEW if branch or not app.fork else ForkKind.STANDALONE
    origin = ForkOrigin(parent_id=app.meta[LEGACY_PARENT_META_KEY], kind=kind, branch=branch, is_empty=not app.fork)
    fork = app.fork or ForkSettings(id=app.id, allowed=tuple(map(str, ForkAllowance)), is_ready=True)
    return msgspec.structs.replace(fork, origin=origin)


AppState = Literal["new", "deploying", "up", "degraded", "down", "stopped", "asleep", "maintenance"]


class PendingSetting(msgspec.Struct, frozen=True, kw_only=True):
    """A setting that is stored but not yet in effect, and the command that applies it.

    `kind` is `variables`, `links` or `volumes`. `remedy` has the same command, together with its request.
    """

    kind: str
    message: str
    command: str
    remedy: Remedy | msgspec.UnsetType = msgspec.UNSET


class AppStatus(App, frozen=True, kw_only=True):
    """An app with its state and its best URL, which is empty if it has no HTTP route.

    `new` was never deployed, and `stopped` is scaled to 0. `degraded` lacks some jobs that work or a database, or
    has a crash loop. `down` has no web job that serves its visitors or, without a web process, no healthy job.
    """

    state: AppState
    url: str = ""
    host_names: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    has_failed_first_deploy: bool | msgspec.UnsetType = msgspec.UNSET
    is_finished: bool | msgspec.UnsetType = msgspec.UNSET
    """Set for a `stopped` app whose compose services all run once, such as a migration, and have succeeded."""

    @property
    def shown_state(self) -> str:
        """The state for people. `state` lacks `failed` and `finished`, because clients of 1.0.0 refuse new values."""
        if self.is_finished:
            return "finished"
        return "failed" if self.has_failed_first_deploy else self.state


class NewApp(msgspec.Struct, frozen=True, kw_only=True):
    """A request to create an app. An empty `name` selects a random one. Setting `id` makes the request idempotent."""

    name: NameStr = ""
    id: NameStr = ""
    meta: Metadata = {}
    team: NameStr | msgspec.UnsetType = msgspec.UNSET
    """A team's name. The default is no team if the caller may deploy to the whole cluster, or else the only choice."""


class NewReviewApp(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the review app of a branch."""

    branch: LineStr


class PushedReviewApp(App, frozen=True, kw_only=True):
    """The review app of a branch. A caller who can run code in it also gets its URL's password, if it needs one."""

    password: str | msgspec.UnsetType = msgspec.UNSET


class AppSetup(msgspec.Struct, frozen=True, kw_only=True):
    """A request to set up an app before its first deploy, as its app.json describes.

    `defaults` are values of variables, `generated` are the names of random secrets, and `required` has the description
    of each variable that the operator must set. `resources` maps variables to providers, and `counts` process types to
    numbers of jobs. A request with `is_postdeploy_done` only records that the `postdeploy` script has succeeded.
    """

    defaults: Variables = {}
    generated: Annotated[tuple[NameStr, ...], max_items(1024)] = ()
    required: Variables = {}
    resources: Metadata = {}
    counts: Annotated[dict[str, int], max_entries(PROCESS_TYPES_MAX)] = {}
    is_postdeploy_done: bool = False


class AppSetupResult(msgspec.Struct, frozen=True, kw_only=True):
    """Lines that describe an app's setup without secret values, and whether its `postdeploy` script has succeeded."""

    summary: tuple[str, ...] = ()
    is_postdeploy_done: bool = False


class ReviewResource(msgspec.Struct, frozen=True, kw_only=True):
    """The progress of a review app's resource. The fields are those of `controller.model.resources.ResourceInfo`."""

    name: str
    variable: str
    state: str
    message: str = ""


class AppChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update to an app. Fields that are `None` are left unchanged."""

    meta: Metadata | None = None
    deploy_timeout_s: float | None = None
    links: Annotated[tuple[Link, ...], max_items(LINKS_MAX)] | None = None
    networks: Annotated[dict[str, ProcessNetworks], max_entries(PROCESS_TYPES_MAX)] | None = None


class AppDeleted(msgspec.Struct, frozen=True, kw_only=True):
    """The number of objects that were deleted with an app."""

    app_id: str
    route_count: int
    release_count: int
    volume_count: int = 0


class DeletedApp(msgspec.Struct, frozen=True, kw_only=True):
    """An app that can be restored. `expires_in_s` counts down only while the cluster runs."""

    app: App
    deleted_at: float
    deleted_by: str
    expires_in_s: float


class NewAppRestore(msgspec.Struct, frozen=True, kw_only=True):
    """A request to restore a deleted app, optionally under another name or without routes that are in use."""

    name: NameStr = ""
    skips_conflicts: bool = False


class AppRestored(msgspec.Struct, frozen=True, kw_only=True):
    """A restored app, and the names of its former routes that other apps now use."""

    app: App
    skipped_routes: tuple[str, ...] = ()


def is_system(app: App) -> bool:
    """Return whether the app is part of the platform."""
    return app.meta.get(SYSTEM_META_KEY) == "true"


def is_confined(app: App) -> bool:
    """Return whether the app is a fork, or runs the database server of one."""
    return bool(app.fork) or (is_system(app) and DISPOSABLE_META_KEY in app.meta)


def is_allowed_to(app: App, allowance: ForkAllowance) -> bool:
    """Return whether an app may do this. Only forks are restricted."""
    return not app.fork or allowance in app.fork.allowed


def is_worker(app: App, type: str, process: ProcessType) -> bool:
    """Return whether a process type is off in a fork. In a compose project, every service with a port runs."""
    return not is_web(type) and not (process.ports and COMPOSE_PROJECT_META_KEY in app.meta)


def check_changeable(app: App) -> None:
    """Raise `AppProtected` for a system app, which cannot be changed through the API."""
    if is_system(app):
        raise AppProtected(
            f"{app.name} is part of the platform and cannot be deleted or changed through the API",
            hint="to update it, run `hostd bootstrap` as root on a node",
        )


# The API does not expose the following records.


class RestoreJournal(msgspec.Struct, frozen=True, kw_only=True):
    """A restore in progress. `staged_volumes` maps each uploaded but uncommitted volume to its host."""

    backup_id: str
    staged_volumes: dict[str, str] = {}
    is_committed: bool = False


class ParkedRecord(msgspec.Struct, frozen=True):
    """The stored value of a route or certificate, and the name that its app had."""

    app_name: str
    value: bytes


class PortReservation(msgspec.Struct, frozen=True, kw_only=True):
    """The ports `first` to `last`, inclusive. `type` is the process type, or empty for a fixed port."""

    first: int
    last: int
    app_id: str
    type: str = ""


class Bundle(msgspec.Struct, frozen=True, kw_only=True):
    """A git bundle in the blob store. `refs_digest` identifies the repository's refs after the bundle is applied."""

    digest: str
    size_bytes: int
    refs_digest: str


class BundleChain(msgspec.Struct, frozen=True, kw_only=True):
    """A repository as stored in the cluster: one complete bundle, followed by incremental ones.

    `head` is the ref of the deployed branch. `lfs_digests` identify the deployed commit's Git LFS objects.
    """

    bundles: tuple[Bundle, ...]
    head: str
    lfs_digests: tuple[str, ...] = ()
