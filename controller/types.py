"""The controller's data types: apps, artifacts, releases, formations, jobs, schedules, deployments and events."""

from __future__ import annotations

import re
from collections.abc import Iterable
from http import HTTPStatus
from typing import Annotated, Any, Literal

import msgspec

from controller.errors import InvalidName
from discovery.wire.limits import LineStr, Metadata, NameList, NameStr, TextStr, max_entries, max_items
from hostd.types import (
    JOB_PORTS_MAX,
    LINKS_MAX,
    ArgumentList,
    ImageDefaults,
    LayerRef,
    Port,
    Resources,
    SecretFile,
    Variables,
    VolumeMount,
)
from router.types import BackendProtocol, Balance, HttpsRedirect, ProxyProtocol, RouteKind, TlsMode

APP_NAME_LENGTH_MAX = 40
ARTIFACTS_MAX = 8
PROCESS_TYPES_MAX = 64
PROCESS_COUNT_MAX = 500
"""The maximum number of jobs of one process type."""
PROCESS_FILES_MAX = 64
"""The maximum number of `ProcessType.files`, which is hostd's limit for a job."""
RELEASE_FILES_MAX_BYTES = 384 * 1024
"""The maximum size of all `ProcessType.files` of a release, as JSON. A release must fit into one value of the store."""
RESOURCE_REFERENCE = re.compile(r"\$\{\{([A-Z][A-Z0-9_]*_URL)\.(user|password|host|port|database)\}\}")
"""In a variable's value, `${{DATABASE_URL.password}}` stands for that part of an attached resource's current URL."""
DEFAULT_SHELL = ("/bin/sh", "-c", "command -v bash >/dev/null && exec bash; exec sh")
HIDDEN_VALUE = "(hidden)"
"""Replaces a secret in a response. In a new release, it stands for the value in the current release."""
DEPLOY_TIMEOUT_MAX_S = 3600.0
BASIC_AUTH_PASSWORD_LENGTH_MIN = 16
"""Routers use a fast hash and do not limit attempts, so a password must be too long to guess."""
REVIEW_TEMPLATE_META_KEY = "review.template"
"""Metadata key that enables review apps. Its value is the ID of the app whose variables they copy, or empty."""
REVIEW_PARENT_META_KEY, REVIEW_BRANCH_META_KEY = "review.of", "review.branch"
"""Metadata keys of a review app: the ID of its parent, and its branch."""
COMPOSE_PROJECT_META_KEY = "compose.project"
"""Metadata key of an app that `flynn compose` manages. Its value is the name of the project."""
COMPOSE_SERVICE_META_KEY = "compose.service"
"""Metadata key of such an app: the name of its main service."""
DETECTED_PORT_META_KEY = "web.port"
"""Metadata key of a release: the fixed port on which `web` was found to listen. A `PORT` variable takes precedence."""
APPLIANCE_META_KEY = "appliance"
"""Metadata key of a system app that runs a database service. Its value is the name of the provider."""
REVIEW_COPY_META_KEY = "review.copy"
"""Metadata key of a parent app: the name of the resource whose data new review apps copy."""
DEPLOY_JOB_TIMEOUT_S = 1800.0
"""The time limit of each job of a deploy: fetch, pull, build, release command and postdeploy script."""
BUILD_COMMAND = ("/usr/bin/python3", "-P", "-m", "buildpack.builder.compile")
ROOT_TRANSFER_PURPOSE = "root-transfer"
"""The `purpose` label of a database dump or load that root has started. No quota or suspension applies to it."""
BUILD_MEMORY_META_KEY = "build.memory_bytes"
"""Metadata key of an app: the memory limit of its builds. Without it, the limit depends on the node."""
BUILD_ENV_META_KEY = "build.env"
"""Metadata key of a release: a digest of its build's variables and images. It is secret, as it confirms a guess."""
APP_ENV_MAX_BYTES = 100 * 1024
"""The limit for an app's variables as JSON. A build receives them in one variable, which Linux limits to 128 KiB."""
PULL_COMMAND = ("/usr/bin/python3", "-P", "-m", "buildpack.builder.pull.job")
PULL_VARIABLES = frozenset({"PULL_IMAGE", "PULL_BASES", "BLOBSTORE_CA", "KNOWN_LAYERS", "LAYERS_URL", "RESULT_URL"})
"""The only variables that a client may set for a job that gets the registry passwords."""
IMAGE_REFERENCE_META_KEY, IMAGE_DIGEST_META_KEY = "image.reference", "image.digest"
"""Metadata keys of a release from a registry: the reference as it was given, and the digest that it resolved to."""
DELETED_APP_RETENTION_S = 7 * 86400.0
PLACEHOLDER_PROCESS = "not_started"
"""The only process type of an app whose code is fetched. No compose service's type has an underscore."""
RELEASE_PROCESS = "release"
"""The process type that runs once before a release is deployed."""
RELEASE_COMMAND = ("/bin/bash", f"/app/.hostd/processes/{RELEASE_PROCESS}")
"""The command that runs the release process in a slug."""
POSTDEPLOY_PURPOSE = "postdeploy"
"""The label `purpose` of the job that runs the `postdeploy` script of app.json."""
SETUP_COUNT_MAX = 4
"""The maximum number of jobs of one process type that app.json can start."""
STAGED_ON_META_KEY = "staged_on"
"""Metadata key of a release without code whose settings a build deploys: the ID of the release that it may replace."""
_APP_NAME = re.compile(r"(?!.*--)[a-z](?:[a-z0-9-]{0,38}[a-z0-9])?")
_PROCESS_TYPE = re.compile(r"[a-z0-9](?:[a-z0-9_-]{0,30}[a-z0-9])?", re.IGNORECASE)


def parse_app_name(text: str) -> str:
    """Validate an app name and return it.

    A name is a DNS label of 1 to 40 characters without consecutive dashes. Raises `InvalidName`.
    """
    if not _APP_NAME.fullmatch(text):
        truncated = text if len(text) <= 60 else text[:57] + "..."
        raise InvalidName(
            f"app name {truncated!r} is not allowed",
            hint="use 1 to 40 lowercase letters, digits and single dashes; start with a letter and end without a dash",
        )
    return text


def parse_process_type(text: str) -> str:
    """Validate the name of a process type and return it. Raises `InvalidName`."""
    if not _PROCESS_TYPE.fullmatch(text):
        raise InvalidName(
            f"process type {text[:60]!r} is not allowed",
            hint="use 1 to 32 letters, digits, dashes and underscores; start and end with a letter or digit",
        )
    return text


def is_port(text: str) -> bool:
    """Return whether the value of an app's `PORT` is a number from 1 to 65535."""
    return bool(re.fullmatch(r"[1-9][0-9]{0,4}", text)) and int(text) <= 65535


def is_web(type: str) -> bool:
    """Return whether a process type gets a port by default."""
    return type == "web" or type.endswith("-web")


def service_name(app_name: str, type: str) -> str:
    """Return the service name of a web process type: `APP-web` for `web`, otherwise `APP--TYPE`.

    App names contain no consecutive dashes, so a Procfile cannot claim another app's service.
    """
    return f"{app_name}-{type}" if type == "web" else f"{app_name}--{type}"


class NetworkPeer(msgspec.Struct, frozen=True, kw_only=True, order=True):
    """One app, or all apps of a team."""

    kind: Literal["app", "team"]
    name: NameStr


class NetworkAccess(msgspec.Struct, frozen=True, kw_only=True):
    """Who can connect to an app's ports: `allowed`, and its own `team`. If that is empty, the apps without a team."""

    team: str
    allowed: tuple[NetworkPeer, ...]


class NewLogDrain(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver of logs, at a `syslog+tls://`, `https://` or `http://` URL. `url` and `headers` are secret.

    If `ca_pem` is set, only that CA is trusted.
    """

    url: LineStr
    headers: Metadata = {}
    ca_pem: TextStr = ""


class LogDrainInfo(msgspec.Struct, frozen=True, kw_only=True):
    """A log drain without its secrets. `errors` is by node. The counts are sums over all but the `missing_nodes`."""

    id: str
    url: str
    state: Literal["connecting", "connected", "failing"]
    errors: dict[str, str]
    missing_nodes: tuple[str, ...]
    sent_line_count: int
    pending_bytes: int
    dropped_bytes: int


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
    deploy_timeout_s: float = 120.0
    links: tuple[Link, ...] | msgspec.UnsetType = msgspec.UNSET
    team_id: str | msgspec.UnsetType = msgspec.UNSET
    allowed_clients: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """The other teams and apps that can connect to its ports (`controller.state.network_access`)."""
    created_at: float = 0
    updated_at: float = 0


AppState = Literal["new", "deploying", "up", "degraded", "down", "stopped", "asleep", "maintenance"]


class AppStatus(App, frozen=True, kw_only=True):
    """An app with its state and its best URL, which is empty if it has no HTTP route.

    `new` was never deployed, and `stopped` is scaled to 0. `degraded` lacks some healthy jobs, and `down` has none.
    """

    state: AppState
    url: str = ""
    host_names: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET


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


NodeState = Literal["up", "down", "removed"]


class AppVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A volume of an app and its location. `host_id` is empty until a job first uses the volume.

    `problem` explains why jobs cannot use it now, and how to fix that. `error` explains why the last move failed.
    """

    name: str
    host_id: str
    id: str = ""
    node_state: NodeState = "up"
    state: Literal["new", "ready", "missing"] = "ready"
    moving_to: str = ""
    problem: str = ""
    error: str = ""


class MoveVolume(msgspec.Struct, frozen=True, kw_only=True):
    """A request to move a volume. Naming its current node cancels a move in progress."""

    host_id: NameStr


class NewArtifact(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register an image or a slug.

    `layers` are ordered from bottom to top. Setting `id` makes the request idempotent.
    """

    id: NameStr = ""
    kind: Literal["image", "slug"]
    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    config: ImageDefaults = ImageDefaults()
    meta: Metadata = {}


class Artifact(NewArtifact, frozen=True, kw_only=True):
    """A registered image or slug."""

    created_at: float = 0


class ProcessType(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of one process type of a release. Most fields mirror `hostd.types.JobSpec`.

    Only system apps may set `grants` and `store_prefixes`. A grant gives access to a host interface: `discovery`,
    `hostd`, or `tls` (the certificate of the service named after the app; see `discovery.wire.tls.services`).

    Jobs run only on nodes that have all of the `tags`. A type with `is_global` that is scaled to 1 runs once on each of
    those nodes, including nodes that join later, and has separate volumes on each.
    """

    args: ArgumentList = ()
    env: Variables = {}
    ports: Annotated[tuple[Port, ...], max_items(JOB_PORTS_MAX)] = ()
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    files: Annotated[tuple[SecretFile, ...], max_items(PROCESS_FILES_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """Read-only files, such as configuration and secrets, each with an absolute path."""
    resources: Resources = Resources()
    has_host_network: bool = False
    user_namespace: Literal["job", "host"] = "job"
    capabilities_add: NameList = ()
    grants: NameList = ()
    store_prefixes: Annotated[tuple[LineStr, ...], max_items(64)] = ()
    restart: Literal["never", "always"] = "never"
    stop_grace_s: float = 30.0
    user: LineStr = "0"
    working_dir: LineStr = ""
    hostname: NameStr | msgspec.UnsetType = msgspec.UNSET
    tags: Metadata = {}
    is_global: bool = False
    is_singleton: bool = False
    command: ArgumentList | msgspec.UnsetType = msgspec.UNSET
    """The operator's replacement for the Procfile's command or the image's CMD. If it is empty, those apply."""
    entrypoint: ArgumentList | msgspec.UnsetType = msgspec.UNSET
    """The operator's replacement for the image's ENTRYPOINT. As in Docker, it also discards the image's CMD."""
    initial_count: int | msgspec.UnsetType = msgspec.UNSET
    """The number of jobs that start when this type is first deployed."""

    @property
    def has_override(self) -> bool:
        """Whether the operator chose what this type runs. Deploys keep it, even if the code does not define it."""
        return self.command is not msgspec.UNSET or self.entrypoint is not msgspec.UNSET


def common_volumes(processes: Iterable[ProcessType]) -> tuple[VolumeMount, ...]:
    """Return the volumes for a new process type: those that all existing non-global types mount."""
    first, *others = [process.volumes for process in processes if not process.is_global] or [()]
    return tuple(volume for volume in first if all(volume in volumes for volumes in others))


class NewRelease(msgspec.Struct, frozen=True, kw_only=True):
    """A request to create a release: an immutable set of artifacts, environment variables and process types.

    `artifact_ids` are ordered from bottom to top. Setting `id` makes the request idempotent.
    """

    id: NameStr = ""
    artifact_ids: Annotated[tuple[NameStr, ...], max_items(ARTIFACTS_MAX)]
    env: Variables = {}
    processes: Annotated[dict[str, ProcessType], max_entries(PROCESS_TYPES_MAX)] = {}
    meta: Metadata = {}


class Release(NewRelease, frozen=True, kw_only=True):
    """A stored release. The releases of an app are numbered from 1.

    `reason` describes why it was created. `rollback_to` is the number of the release that it restores, or 0. `outcome`
    and `error` are set only in lists of releases. `outcome` is empty if the release was never deployed.
    """

    app_id: str
    number: int
    reason: str = ""
    rollback_to: int = 0
    outcome: Literal["", "served", "failed"] = ""
    error: str = ""
    created_at: float = 0


def initial_counts(release: NewRelease, base: NewRelease | None) -> dict[str, int]:
    """Return the processes that a deploy starts: each new type's `initial_count`, which for `web` defaults to 1."""
    deployed_types = base.processes if base and base.artifact_ids else {}
    counts = {
        type: int(type == "web") if process.initial_count is msgspec.UNSET else process.initial_count
        for type, process in release.processes.items()
    }
    return {type: count for type, count in counts.items() if count and type not in deployed_types}


class ReleaseRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to the release that should become current.

    If `base_id` is set, the request succeeds only while that release is current. An empty `base_id` requires that the
    app has no current release.
    """

    release_id: NameStr
    base_id: NameStr | msgspec.UnsetType = msgspec.UNSET


class Formation(msgspec.Struct, frozen=True, kw_only=True):
    """The desired number of jobs for each process type of a release."""

    app_id: str
    release_id: str
    processes: dict[str, int] = {}
    updated_at: float = 0


class Scale(msgspec.Struct, frozen=True, kw_only=True):
    """A request to scale. Omitted process types keep their counts. An empty `release_id` means the current release."""

    processes: Annotated[dict[str, int], max_entries(PROCESS_TYPES_MAX)]
    release_id: NameStr = ""


class NewAutoscaleRule(msgspec.Struct, frozen=True, kw_only=True):
    """A request to autoscale a process type between two counts.

    `target` is the desired load per job. For `cpu`, it is a percentage of one core, or of the job's CPU quota if that
    is lower. For `requests`, it is the number of requests in progress. Jobs are stopped only after the load has been
    low for `down_after_s`.
    """

    min_count: int
    max_count: int
    metric: Literal["cpu", "requests"] = "cpu"
    target: float = 70.0
    down_after_s: float = 300.0


class AutoscaleRule(NewAutoscaleRule, frozen=True, kw_only=True):
    """A stored autoscaling rule. It belongs to the app, and applies to whichever release is current."""

    app_id: str
    type: str

    def format_load(self, load: float) -> str:
        """Return a load with the unit of this rule's metric."""
        return f"{load:.0f}% CPU" if self.metric == "cpu" else f"{round(load, 1):g} concurrent requests"


class AutoscaleChange(msgspec.Struct, frozen=True, kw_only=True):
    """A change that autoscaling made. It is the data of an event of kind `autoscale`."""

    old_count: int
    new_count: int
    reason: str
    changed_at: float


class AutoscaleStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A rule and its effect. `load_per_job` is `None` if it cannot be measured. `changes` are newest first.

    `pause_reason` explains why the rule is not being applied, and `wait_reason` why jobs cannot be placed.
    """

    rule: AutoscaleRule
    count: int
    load_per_job: float | None = None
    pause_reason: str = ""
    wait_reason: str = ""
    changes: tuple[AutoscaleChange, ...] = ()


JobState = Literal["pending", "starting", "up", "stopping", "down", "crashed", "failed", "lost"]


class AppJob(msgspec.Struct, frozen=True, kw_only=True):
    """The last observed state of a job of an app. `type` is empty for a one-off job.

    `up` means that the job is running and passes its health check, if it has one. `down` means that it was stopped on
    request or exited with status 0. `lost` means that it was running when its node went down.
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
    detected_port: int | msgspec.UnsetType = msgspec.UNSET
    """See `hostd.types.Job`."""


class NewJob(msgspec.Struct, frozen=True, kw_only=True):
    """A request to run a one-off job.

    An empty `release_id` means the current release. `artifact_ids`, if set, replace the release's artifacts, and
    `inherits_env=False` omits the release's environment. Unless `is_detached` is set, the job waits for a client to
    attach. `volumes`, `resources`, `inherits_proxy` and `can_bind_mount` mirror `hostd.types.JobSpec`.
    """

    args: ArgumentList
    process_type: NameStr | msgspec.UnsetType = msgspec.UNSET
    """Run this process type once instead of `args`, with all its settings except its ports."""
    release_id: NameStr = ""
    artifact_ids: Annotated[tuple[NameStr, ...], max_items(ARTIFACTS_MAX)] = ()
    env: Variables = {}
    inherits_env: bool = True
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    is_detached: bool = False
    has_log: bool = True
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    resources: Resources = Resources()
    can_bind_mount: bool = False
    inherits_proxy: bool = False
    working_dir: LineStr = ""
    user: LineStr | msgspec.UnsetType = msgspec.UNSET
    """`USER[:GROUP]`, as names or IDs. The default is the image's user."""
    labels: Metadata = {}


SCHEDULE_RUN_TIMEOUT_S = 86400.0


class NewSchedule(msgspec.Struct, frozen=True, kw_only=True):
    """A request to schedule a command. `cron_expression` follows crontab(5). `time_zone` is an IANA name."""

    name: NameStr
    cron_expression: LineStr
    args: ArgumentList
    time_zone: NameStr = "UTC"
    timeout_s: float = SCHEDULE_RUN_TIMEOUT_S


class ScheduleRun(msgspec.Struct, frozen=True, kw_only=True):
    """The outcome of one scheduled run. `reason` explains why it failed or was missed."""

    due_at: float
    state: Literal["running", "done", "failed", "missed"]
    job_id: str = ""
    started_at: float = 0
    ended_at: float = 0
    reason: str = ""


class Schedule(NewSchedule, frozen=True, kw_only=True):
    """A stored schedule.

    `due_at` is the time of the next run, and `wait_reason` explains why that run is delayed. `runs` are the recent
    runs, newest first.
    """

    app_id: str
    due_at: float
    wait_reason: str = ""
    runs: tuple[ScheduleRun, ...] = ()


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
    """A transition from one release to another. If it fails, the old release is restored and `error` has the reason.

    `processes` are the target counts of the new release. `old_processes` are the counts that a rollback restores.
    `timeout_s` applies to each step, not to the whole deployment.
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
    error: str = ""
    created_at: float = 0
    finished_at: float = 0


class NewDeployment(ReleaseRef, frozen=True, kw_only=True):
    """A request to deploy a release. `processes` are the initial counts of types that are not running yet."""

    timeout_s: float = 0
    processes: Annotated[dict[str, int], max_entries(PROCESS_TYPES_MAX)] = {}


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


UPLOAD_MAX_BYTES = 1024**3
COMMIT_PATTERN = r"^([0-9a-f]{7,64})?\Z"
SOURCE_META_KEY, SOURCE_DIGEST_META_KEY = "source", "source.digest"
"""Metadata keys of a release that was not pushed: `upload`, `image` or `git`, and an upload's `UploadInfo.digest`."""


class GitAccess(msgspec.Struct, kw_only=True):
    """git-receive's report for the audit log, which it completes while a command runs. `error` is an error code."""

    fingerprint: NameStr
    address: NameStr
    action: Literal["git_sign_in", "git_command", "git_push", "git_fetch", "git_lfs"] = "git_command"
    outcome: Literal["ok", "started", "refused", "failed", "interrupted"] = "interrupted"
    app: LineStr = ""
    branch: LineStr = ""
    commit: NameStr = ""
    error: NameStr = ""

    def shortened(self) -> GitAccess:
        """Return a copy within the maxima. Otherwise a pusher could have the report refused by using long names."""
        return msgspec.structs.replace(self, app=self.app[:4096], branch=self.branch[:4096])


class UploadInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The client's description of an uploaded archive. `digest` lets the client recognize unchanged files later."""

    commit: Annotated[str, msgspec.Meta(pattern=COMMIT_PATTERN)] = ""
    digest: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,64}\Z")] = ""
    has_dockerfile: bool = True
    staged_release_id: str = ""
    """A release that is not current yet, whose configuration is deployed together with the code."""


class GitBranch(msgspec.Struct, frozen=True, kw_only=True):
    """A branch of a repository with an HTTP or HTTPS URL. A private one needs `token`: `TOKEN` or `USER:TOKEN`."""

    url: LineStr
    branch: LineStr = "main"
    token: LineStr = ""


class NewBuild(msgspec.Struct, frozen=True, kw_only=True):
    """A request to deploy either an image or the latest commit of a branch, unless that commit is `skip_commit`."""

    image_reference: LineStr = ""
    git: GitBranch | None = None
    skip_commit: NameStr = ""
    staged_release_id: NameStr = ""
    """See `UploadInfo`."""


class BuildOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a successful deploy. `release_number` is 0 if the commit was skipped."""

    commit: str = ""
    release_number: int = 0
    is_running: bool = False
    """False for a release that is scaled to zero, which could not be checked."""


class BuildEvent(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Output of a deploy, or a heartbeat. The deploy succeeded only if the last event has an `outcome`."""

    lines: tuple[str, ...] = ()
    outcome: BuildOutcome | None = None


class NewRoute(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to add a route. `router.types.Route` describes the fields.

    For a TCP or UDP route, the `port` 0 selects a free port. An empty `service` means `APP-web`. `basic_auth` maps user
    names to passwords of at least `BASIC_AUTH_PASSWORD_LENGTH_MIN` characters.
    """

    kind: RouteKind = "http"
    domain: NameStr = ""
    path: LineStr = "/"
    port: int = 0
    service: NameStr = ""
    is_sticky: bool = False
    certificate: TextStr = ""
    private_key: TextStr = ""
    balance: Balance = "round_robin"
    backend_protocol: BackendProtocol = "http1"
    https_redirect: HttpsRedirect = "auto"
    hsts_max_age_s: int = 0
    redirect_host: NameStr = ""
    basic_auth: Annotated[dict[str, LineStr], max_entries(256)] = {}
    allowed_networks: NameList = ()
    proxy_protocol: ProxyProtocol = "off"
    tls_mode: TlsMode = "off"


class RouteChange(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """An update to a route. Omitted fields are left unchanged, so a new `certificate` can reuse the existing key.

    `basic_auth` is merged into the route's logins: a password adds or replaces that user, and `None` removes the user.
    Only an empty `basic_auth` can remove the last user. It removes all of them.
    """

    service: NameStr | None = None
    is_sticky: bool | None = None
    certificate: TextStr | None = None
    private_key: TextStr | None = None
    balance: Balance | None = None
    backend_protocol: BackendProtocol | None = None
    https_redirect: HttpsRedirect | None = None
    hsts_max_age_s: int | None = None
    redirect_host: NameStr | None = None
    basic_auth: Annotated[dict[str, LineStr | None], max_entries(256)] | None = None
    allowed_networks: NameList | None = None
    proxy_protocol: ProxyProtocol | None = None
    tls_mode: TlsMode | None = None


class RouteUrl(msgspec.Struct, frozen=True, kw_only=True):
    """The URL of an HTTP route.

    If the cluster's domain is not in DNS, `url` uses an sslip.io name, and `local_url` is the URL for a browser on a
    node. `host_names` are the route's domain and all its aliases.
    """

    route_id: str
    url: str
    local_url: str = ""
    host_names: tuple[str, ...] = ()

    @property
    def is_wildcard(self) -> bool:
        """Whether the URL is a pattern, which a browser cannot open."""
        return "://*." in self.url


class AppProbe(msgspec.Struct, frozen=True, kw_only=True):
    """Whether an app's current release serves.

    `status` is the app's answer to a request for `path` at `url`, or 0 if there is none. `error` is set if a process is
    down or the request failed. If all process types are scaled to zero, `stopped_type` is the one to suggest starting.
    """

    url: RouteUrl | None = None
    path: str = ""
    status: int = 0
    error: str = ""
    stopped_type: str = ""
    is_asleep: bool = False

    @property
    def answer(self) -> str:
        """The request and its status, as a sentence without a period."""
        phrase = next((status.phrase for status in HTTPStatus if status == self.status), "")
        return f"GET {self.path} answered {self.status} {phrase}".rstrip()

    @property
    def problem(self) -> str:
        """The reason why the release does not count as deployed, or an empty string."""
        reason = self.answer if self.status >= 500 else self.error
        return f"{reason} at {self.url.url}" if reason and self.url else reason


class NewCertificate(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request to serve a PEM chain for `names`, or by default for every eligible name that it covers.

    Without a `private_key`, the key must be part of `certificate`, or be that of the certificate being replaced.
    """

    certificate: TextStr
    private_key: TextStr = ""
    names: NameList = ()


class CertificateInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The certificate that is served for a host name. `source` is empty if there is none yet.

    `app` is the name of the app that routes it. `certificate_name` differs from `name` if a wildcard covers it.
    `error` comes from a router or from the last ACME attempt. `next_attempt_at` and `renew_at` are 0 without ACME.
    """

    name: str
    app: str
    certificate_name: str
    source: Literal["", "cluster_ca", "acme", "custom"]
    issuer: str
    expires_at: float
    error: str = ""
    next_attempt_at: float = 0
    renew_at: float = 0


class CaCertificate(msgspec.Struct, frozen=True, kw_only=True):
    """The common name and the PEM certificate of the cluster CA."""

    name: str
    certificate: str


class Maintenance(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the routers answer an app's HTTP requests with a maintenance page instead of forwarding them."""

    is_enabled: bool


DEFAULT_SLEEP_AFTER_S = 900.0
SLEEP_AFTER_MAX_S = 30 * 86400.0


class SleepSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The time without a request after which an app's web processes are stopped. 0 disables sleep."""

    after_s: float


class SleepStatus(SleepSettings, frozen=True, kw_only=True):
    """An app's sleep settings and state. `obstacle` explains why it stays awake although sleep is enabled."""

    is_asleep: bool = False
    obstacle: str = ""


class AccessLogSetting(msgspec.Struct, frozen=True, kw_only=True):
    """Whether the routers log an app's HTTP requests."""

    is_enabled: bool


DEFAULT_REGISTRY = "docker.io"
"""The registry of an image reference that names none."""
REGISTRY_LOGIN_TIMEOUT_S = 120.0


class ImageRegistry(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster's settings for the registry at `host` (`HOST[:PORT]`), without its password.

    `mirror` (`HOST[:PORT][/PREFIX]`) is tried first, with the settings of its own host. `is_insecure` allows plain HTTP
    and any certificate. `ca_pem` is trusted in addition to the public CAs.
    """

    host: str
    username: str = ""
    mirror: str = ""
    is_insecure: bool = False
    ca_pem: str = ""


class RegistryChange(msgspec.Struct, frozen=True, kw_only=True):
    """An update to an `ImageRegistry`. `None` leaves a field unchanged, and an empty string clears it."""

    username: LineStr | None = None
    password: LineStr | None = None
    mirror: LineStr | None = None
    is_insecure: bool | None = None
    ca_pem: TextStr | None = None


class SshKey(msgspec.Struct, frozen=True, kw_only=True):
    """An SSH public key that may push and clone.

    `fingerprint` is the MD5 fingerprint in colon-separated hex, and `sha256` is OpenSSH's SHA256 fingerprint. `apps`
    are the IDs of the apps that the key may access. If it is empty, the key may access all apps.
    """

    fingerprint: str
    sha256: str
    public_key: str
    comment: str = ""
    apps: tuple[str, ...] = ()
    user_id: str | msgspec.UnsetType = msgspec.UNSET
    """The owner, whose roles also limit the key."""
    created_at: float = 0


class GitPermissions(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner of an SSH key may do with an app's git repository."""

    can_fetch: bool
    can_push: bool


class NewSshKey(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register an SSH key. `apps` are app names or IDs. If it is empty, the key may access all apps."""

    public_key: TextStr
    apps: NameList = ()


class ChangeNotice(msgspec.Struct, frozen=True, kw_only=True):
    """A prompt to read again.

    `state` means that records, jobs or nodes changed. `sample` announces each sample of the metrics, and `usage` is
    sent once a minute, for readers that are costly to update.
    """

    topic: str


class Event(msgspec.Struct, frozen=True, kw_only=True):
    """A change to an app, release, deployment, formation, job, schedule, scheduled run, route or SSH key.

    `kind` names the type of object, with the suffix `_deleted` for a deletion. IDs increase but are not consecutive. In
    a stream, an event of kind `current`, without data, separates stored events from new ones.
    """

    id: int
    timestamp: float
    kind: str
    app_id: str = ""
    object_id: str = ""
    data: dict[str, Any] = {}


class ClusterInfo(msgspec.Struct, frozen=True, kw_only=True):
    """General information about a cluster."""

    version: str
    domain: str
    git_address: str
    host_count: int = 0
    member_count: int = 0
    """The number of nodes in the cluster, including those that are down."""
    addresses: tuple[str, ...] = ()
    """The IP address at which clients reach each node."""
    git_host_keys: tuple[str, ...] = ()
    """git-receive's public keys, each as `TYPE BASE64`."""


class DashboardInfo(msgspec.Struct, frozen=True, kw_only=True):
    """Where the dashboard is served. Each origin is `https://HOST`, and the first is the one for links."""

    origins: tuple[str, ...]


class BucketAccess(msgspec.Struct, frozen=True, kw_only=True):
    """The location of an S3-compatible blob bucket, and the credentials for it.

    `url` is `https://HOST/BUCKET` or `https://BUCKET.HOST`. `prefix` is this cluster's key prefix in the bucket.
    `ca_pem` is the CA certificate of the S3 server, if it does not use a public CA. `is_draining` means that the blobs
    are being moved back to the nodes' disks.
    """

    url: LineStr
    prefix: LineStr
    region: NameStr
    access_key_id: LineStr
    secret_access_key: LineStr
    ca_pem: TextStr = ""
    is_draining: bool = False
