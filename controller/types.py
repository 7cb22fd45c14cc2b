"""The nouns of the platform: app, artifact, release, formation, job, schedule, deployment, key, event."""

from __future__ import annotations

import re
from typing import Any, Literal

import msgspec

from controller.errors import InvalidName
from hostd.types import ImageConfig, Layer, Port, Resources, Strict, VolumeMount

APP_NAME_LETTERS_MAX = 40
DEPLOY_TIMEOUT_MAX_S = 3600.0
REVIEW_TEMPLATE = "review.template"
"""In the meta of an app whose branches get review apps: the id of the app whose variables they copy, or nothing."""
REVIEW_OF, REVIEW_BRANCH = "review.of", "review.branch"
"""In the meta of a review app: its parent's id, and its branch."""
REPOSITORY_KEYS, PUSH_KEYS = "/buildpack/repositories/", "/buildpack/pushes/"
"""Store prefixes of git-receive, followed by an app's ID: its repository's bundles, and its push in progress."""
BUILD_COMMAND = ("/usr/bin/python3", "-P", "-m", "buildpack.builder.compile")
RELEASE_PROCESS = "release"
"""The process type that runs once before a release serves."""
RELEASE_COMMAND = ("/bin/bash", f"/app/.hostd/processes/{RELEASE_PROCESS}")
"""How that process runs in a slug."""
_APP_NAME = re.compile(r"(?!.*--)[a-z](?:[a-z0-9-]{0,38}[a-z0-9])?")
_PROCESS_TYPE = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,30}[a-z0-9])?", re.IGNORECASE)


def parse_app_name(text: str) -> str:
    """Return an app's name: 1 to 40 of `a-z 0-9 -`, a DNS label without two dashes in a row. Raises `InvalidName`."""
    if not _APP_NAME.fullmatch(text):
        shown = text if len(text) <= 60 else text[:57] + "..."
        raise InvalidName(
            f"app name {shown!r} is not allowed",
            hint="1 to 40 lowercase letters, digits and single dashes, starting with a letter, not ending with a dash",
        )
    return text


def parse_process_type(text: str) -> str:
    """Return a process type as a Procfile names it. Raises `InvalidName`."""
    if not _PROCESS_TYPE.fullmatch(text):
        raise InvalidName(f"process type {text[:60]!r} is not allowed", hint="letters, digits, dash, underscore")
    return text


def is_port(text: str) -> bool:
    """Return whether the value of an app's `PORT` is a number from 1 to 65535."""
    return bool(re.fullmatch(r"[1-9][0-9]{0,4}", text)) and int(text) <= 65535


def is_web(type: str) -> bool:
    """Return whether a process type gets a port without asking for one."""
    return type == "web" or type.endswith("-web")


def service_name(app_name: str, type: str) -> str:
    """Return the service that instances of a web process type register under: `APP-web`, for others `APP--TYPE`.

    App names have no two dashes in a row, so no Procfile can name a process type that answers for another app.
    """
    return f"{app_name}-{type}" if type == "web" else f"{app_name}--{type}"


class App(Strict, frozen=True, kw_only=True):
    """An app; `release_id` is its current release, empty before the first. `meta["system"]` marks the platform's."""

    id: str
    name: str
    release_id: str = ""
    meta: dict[str, str] = {}
    deploy_timeout_s: float = 120.0
    created_at: float = 0
    updated_at: float = 0


class NewApp(Strict, frozen=True, kw_only=True):
    """Without `name` the app gets a random one. With an `id` a retry is harmless."""

    name: str = ""
    id: str = ""
    meta: dict[str, str] = {}


class NewReview(Strict, frozen=True, kw_only=True):
    branch: str


class AppChange(Strict, frozen=True, kw_only=True):
    meta: dict[str, str] | None = None
    deploy_timeout_s: float | None = None


class AppDeleted(Strict, frozen=True, kw_only=True):
    """What was deleted with an app; its volumes follow when its last job has ended."""

    app_id: str
    routes: int
    releases: int
    volumes: int = 0


NodeState = Literal["up", "down", "removed"]


class AppVolume(Strict, frozen=True, kw_only=True):
    """A volume of an app and its location; `host_id` is empty until a job uses it.

    `problem` says why jobs cannot use it now, and what to do. `error` is why the last move failed.
    """

    name: str
    host_id: str
    id: str = ""
    node_state: NodeState = "up"
    state: Literal["new", "ready", "missing"] = "ready"
    moving_to: str = ""
    problem: str = ""
    error: str = ""


class MoveVolume(Strict, frozen=True, kw_only=True):
    """The node to move a volume to. Naming the node that it is on cancels a move in progress."""

    host_id: str


class NewArtifact(Strict, frozen=True, kw_only=True):
    """Files to run: an image or a slug, as layers (bottom first). `id` may be given so that a retry is harmless."""

    id: str = ""
    kind: Literal["image", "slug"]
    layers: tuple[Layer, ...]
    config: ImageConfig = ImageConfig()
    meta: dict[str, str] = {}


class Artifact(NewArtifact, frozen=True, kw_only=True):
    created_at: float = 0


class ProcessType(Strict, frozen=True, kw_only=True):
    """How one type of process of a release runs. Fields as in `hostd.types.JobSpec`.

    `grants` names host interfaces that the platform's own jobs may use: `discovery`, `hostd`, and `tls` (the
    certificate of the service with the app's name, see `discovery.wire.tls.services`); others get none, and no
    `store_prefixes`. Only nodes that have all `tags` get its jobs. `is_global`: scaled to 1, it runs once on each of
    these nodes, also on those that come later, with volumes of its own.
    """

    args: tuple[str, ...] = ()
    env: dict[str, str] = {}
    ports: tuple[Port, ...] = ()
    volumes: tuple[VolumeMount, ...] = ()
    resources: Resources = Resources()
    has_host_network: bool = False
    user_namespace: Literal["job", "host"] = "job"
    capabilities_add: tuple[str, ...] = ()
    grants: tuple[str, ...] = ()
    store_prefixes: tuple[str, ...] = ()
    restart: Literal["never", "always"] = "never"
    stop_grace_s: float = 30.0
    user: str = "0"
    working_dir: str = ""
    tags: dict[str, str] = {}
    is_global: bool = False
    is_singleton: bool = False


class NewRelease(Strict, frozen=True, kw_only=True):
    """An immutable version of an app: artifacts (bottom first), environment, process types.

    `id` may be given so that a retry is harmless.
    """

    id: str = ""
    artifact_ids: tuple[str, ...]
    env: dict[str, str] = {}
    processes: dict[str, ProcessType] = {}
    meta: dict[str, str] = {}


class Release(NewRelease, frozen=True, kw_only=True):
    """A release as it is kept; `number` is from 1.

    `reason` says why it was created. `rollback_to` is the number of the release that it restores, or 0. `outcome` and
    `error` are filled in only in lists of releases; `outcome` is empty if the release was never deployed.
    """

    app_id: str
    number: int
    reason: str = ""
    rollback_to: int = 0
    outcome: Literal["", "served", "failed"] = ""
    error: str = ""
    created_at: float = 0


class ReleaseRef(Strict, frozen=True, kw_only=True):
    """A release that is to become the current one; with `base_id` only in place of that one (empty: of none)."""

    release_id: str
    base_id: str | msgspec.UnsetType = msgspec.UNSET


class Formation(Strict, frozen=True, kw_only=True):
    """How many of each process type of a release should run."""

    app_id: str
    release_id: str
    processes: dict[str, int] = {}
    updated_at: float = 0


class Scale(Strict, frozen=True, kw_only=True):
    """Wanted counts; types not named keep theirs. Empty `release_id` = the app's current release."""

    processes: dict[str, int]
    release_id: str = ""


JobState = Literal["pending", "starting", "up", "stopping", "down", "crashed", "failed", "lost"]


class ActualJob(Strict, frozen=True, kw_only=True):
    """A job of an app as the controller saw it last. `state` `up` = running and serving (healthy where it has a check).

    `type` is empty for a one-off. `down` ended as told or with status 0. `lost` was running when its node went down.
    """

    id: str
    app_id: str
    release_id: str
    type: str
    host_id: str
    state: JobState
    args: tuple[str, ...] = ()
    host_ip: str = ""
    ports: tuple[int, ...] = ()
    created_at: float = 0
    started_at: float = 0
    ended_at: float = 0
    exit_status: int | None = None
    error: str = ""


class NewJob(Strict, frozen=True, kw_only=True):
    """A one-off job. Empty `release_id` = the current release; `artifact_ids` given = those instead of the release's.

    `is_detached=False`: the job waits for its creator to attach. `volumes`, `resources`, `inherits_proxy` and
    `has_own_mounts` are honoured as in `hostd.types.JobSpec`; `release_env=False` leaves the release's environment out.
    """

    args: tuple[str, ...]
    release_id: str = ""
    artifact_ids: tuple[str, ...] = ()
    env: dict[str, str] = {}
    release_env: bool = True
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    is_detached: bool = False
    has_log: bool = True
    volumes: tuple[VolumeMount, ...] = ()
    resources: Resources = Resources()
    has_own_mounts: bool | msgspec.UnsetType = msgspec.UNSET
    inherits_proxy: bool = False
    working_dir: str = ""
    labels: dict[str, str] = {}


RUN_TIMEOUT_S = 86400.0


class NewSchedule(Strict, frozen=True, kw_only=True):
    """A command to run as a one-off job at `times`: the five fields of crontab(5), in an IANA time zone."""

    name: str
    times: str
    args: tuple[str, ...]
    time_zone: str = "UTC"
    timeout_s: float = RUN_TIMEOUT_S


class Run(Strict, frozen=True, kw_only=True):
    """What became of one time of a schedule; `reason` says why it failed or was missed."""

    due_at: float
    state: Literal["running", "done", "failed", "missed"]
    job_id: str = ""
    started_at: float = 0
    ended_at: float = 0
    reason: str = ""


class Schedule(NewSchedule, frozen=True, kw_only=True):
    """A schedule as it is kept: when its next run is due, why that is `waiting`, and its last runs, newest first."""

    app_id: str
    due_at: float
    waiting: str = ""
    runs: tuple[Run, ...] = ()


DeploymentStatus = Literal["pending", "running", "complete", "failed"]


class Deployment(Strict, frozen=True, kw_only=True):
    """A move from one release to the next. On `failed`, `error` says why and the old release serves again.

    `processes` are the counts that the new release ends with, `old_processes` what a failure returns to;
    `timeout_s` bounds each single step.
    """

    id: str
    app_id: str
    old_release_id: str
    new_release_id: str
    status: DeploymentStatus
    timeout_s: float
    processes: dict[str, int] = {}
    old_processes: dict[str, int] = {}
    error: str = ""
    created_at: float = 0
    finished_at: float = 0


class NewDeployment(ReleaseRef, frozen=True, kw_only=True):
    """Which release to move to; `processes` are started if nothing of the app runs."""

    timeout_s: float = 0
    processes: dict[str, int] = {}


class DeploymentEvent(Strict, frozen=True, kw_only=True):
    """A step of a deployment; the last has status `complete` or `failed`."""

    deployment_id: str
    status: DeploymentStatus
    at: float
    job_type: str = ""
    job_id: str = ""
    job_state: str = ""
    waiting: str = ""
    """Why the next job of `job_type` cannot start yet."""
    error: str = ""


class NewRoute(Strict, frozen=True, kw_only=True):
    """`kind="http"`: `domain`, `path`; `kind="tcp"`: `port` (0 = choose). Empty `service` = `APP-web`."""

    kind: Literal["http", "tcp"] = "http"
    domain: str = ""
    path: str = "/"
    port: int = 0
    service: str = ""
    is_sticky: bool = False
    certificate: str = ""
    private_key: str = ""


class RouteChange(Strict, frozen=True, kw_only=True):
    """New values for a route; what is not named stays. A new `certificate` may be for the key that is there."""

    service: str | None = None
    is_sticky: bool | None = None
    certificate: str | None = None
    private_key: str | None = None


class Key(Strict, frozen=True, kw_only=True):
    """An SSH public key that may push and clone. `fingerprint` is MD5 hex with colons, `sha256` OpenSSH's.

    `apps` are the ids of the apps that it may use; empty: all.
    """

    fingerprint: str
    sha256: str
    public_key: str
    comment: str = ""
    apps: tuple[str, ...] = ()
    created_at: float = 0


class NewKey(Strict, frozen=True, kw_only=True):
    """`apps` are names or ids of apps; empty: all apps."""

    public_key: str
    apps: tuple[str, ...] = ()


class Event(Strict, frozen=True, kw_only=True):
    """Something that happened to an app, release, deployment, scale, job, schedule, run, route or key.

    That is its `kind`, with `_deleted` if it is gone.
    `id` grows, with gaps. A stream of events has one of kind `current` (no data) where history ends.
    """

    id: int
    at: float
    kind: str
    app_id: str = ""
    object_id: str = ""
    data: dict[str, Any] = {}


class ClusterInfo(Strict, frozen=True, kw_only=True):
    version: str
    domain: str
    git_address: str
    host_count: int = 0
    member_count: int = 0
    """All nodes that belong to the cluster, including those that are down."""
    addresses: tuple[str, ...] = ()
    """The IP address at which clients reach each node."""
    git_host_keys: tuple[str, ...] = ()
    """git-receive's public keys, each as `TYPE BASE64`."""

    def url_of(self, app: App) -> str:
        """Return the address that an app has from the start."""
        return f"http://{app.name}.{self.domain}"


class BucketAccess(Strict, frozen=True, kw_only=True):
    """Where an S3-compatible store keeps blobs, and who may use it.

    `url` is `https://HOST/BUCKET` or `https://BUCKET.HOST`, `folder` the cluster's own in it, `authority` the PEM of
    who signed the store's certificate, if no public one did. `is_left`: what is there goes back to the disks.
    """

    url: str
    folder: str
    region: str
    access_key_id: str
    secret_access_key: str
    authority: str = ""
    is_left: bool = False
