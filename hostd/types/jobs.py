"""Jobs in hostd's API. `JobSpec` is the desired state of a job, and `Job` is its observed state.

All types of this package are frozen. Requests are decoded once, at the edge, and unknown fields are rejected. hostd
stores `labels`, filters by them and returns them. The label `app` also selects a job's network policy and log drains.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Annotated, Literal, NewType

import msgspec

from discovery.wire.errors import ErrorBody, Invalid
from discovery.wire.limits import LineStr, Metadata, NameList, NameStr, max_chars, max_items
from hostd.types.conditions import Condition
from hostd.types.images import ImageMounts, LayerRef
from hostd.types.limits import MIB, ArgumentList, Resources, Variables
from hostd.types.network import LINKS_MAX, JobLink, Port, RoutedUrl
from hostd.types.platform import DEFAULT_DRAIN_TIMEOUT_S
from hostd.types.volumes import BindMount, PauseSeconds, VolumeMount

JobId = NewType("JobId", str)
_JOB_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
JOB_PORTS_MAX = 64
ROUTED_URLS_MAX = 32


def parse_job_id(text: str) -> JobId:
    """Validate a job ID, which also serves as a hostname.

    Raises:
        Invalid: it is not 1 to 63 characters of `a-z 0-9 -` that start with a letter or digit.
    """
    if not _JOB_ID.fullmatch(text):
        raise Invalid(f"invalid job ID {text[:80]!r}", hint="use 1 to 63 lowercase letters, digits and dashes")
    return JobId(text)


class ExecSpec(msgspec.Struct, frozen=True, kw_only=True):
    """An additional command to run inside a running job. Empty fields default to the job's spec.

    `env` is merged over the job's environment. `user` may be a name from the job's image. `has_tty` allocates a
    terminal of `rows` x `columns`. `has_stdin` keeps stdin open.
    """

    args: ArgumentList
    env: Variables = {}
    working_dir: LineStr = ""
    user: LineStr = ""
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False


class ExecStarted(msgspec.Struct, frozen=True, kw_only=True):
    """A detached command inside a job. `pid` is its PID in the host's namespace."""

    id: str
    job_id: str
    pid: int


OWN_PORT_LABEL = "own_port_variable"
"""The label of a job whose own `PORT` variable is not replaced with its first port."""
GUESSED_PORT_LABEL = "is_port_guessed"
"""The label of a job whose port has a `target` that nobody has declared. See `Job.detected_port`."""
TASK_TYPE_LABEL = "task_type"
"""The label of a one-off job that runs with the settings of this process type. Its label `type` is empty."""
TEAM_LABEL = "team"
"""The label with the ID of the app's team, if it has one. The files of a team's ended jobs share a budget."""
SHORT_JOB_LABEL = "is_short"
"""The label of a batch job that goes ahead of others while they wait for memory."""
CONFINEMENT_LABEL, CONFINED_JOB, CONFINED_BUILD = "confinement", "job", "build"
"""The label of the jobs of a fork and its servers, and its values. A build reaches the Internet, but no app's port."""


def process_type_of(labels: Mapping[str, str]) -> str:
    """Return the process type whose settings a job has, or an empty string."""
    return labels.get("type") or labels.get(TASK_TYPE_LABEL, "")


class SecretFile(msgspec.Struct, frozen=True, kw_only=True):
    """A file in the job. Its content is never written to disk, except in hostd's own database.

    `path` is absolute, or relative to `/run/secrets`. Set either `content` (text) or `content_base64`. The API never
    returns the content. `uid` and `gid` are IDs inside the job.

    The file is read-only unless `is_writable`. Then it belongs to the job's user, and changes end with the job.
    """

    path: LineStr
    content: Annotated[str, max_chars(2 * MIB)] = ""
    content_base64: Annotated[str, max_chars(2 * MIB)] = ""
    mode: int = 0o400
    uid: int = 0
    gid: int = 0
    is_writable: bool | msgspec.UnsetType = msgspec.UNSET

    def __repr__(self) -> str:
        return f"SecretFile(path={self.path!r})"  # keep the content out of logs and tracebacks


def redact_secrets(secrets: tuple[SecretFile, ...]) -> tuple[SecretFile, ...]:
    """Return copies of `secrets` with the content removed."""
    return tuple(msgspec.structs.replace(secret, content="", content_base64="") for secret in secrets)


class JobSpec(msgspec.Struct, frozen=True, kw_only=True):
    """The desired state of one job.

    Attributes:
        args: The full command.
        user: Numeric `uid[:gid[,gid…]]`. 0 is root inside the job. Groups after the first are supplementary.
            Names in `user[:group]` are resolved in the job's image at each launch.
        has_tty: Allocate a pseudo-terminal of `rows` x `columns`.
        has_stdin: Keep stdin open until an attached client closes it.
        attach_timeout_s: The time that a job with `has_tty` or `has_stdin` waits for its first client before it starts.
        has_log: If false, output goes only to attached clients.
        links: Names for other services. A name whose links all lead to the job's own ports is the job's own address.
        image_mounts: Other images that the job can read, such as the base images of a build.
        directories: Directories to create, owned by root, if the image lacks them.
        read_only_paths: Image directories that the job cannot change. `/` leaves `/tmp` and mounts writable.
        can_bind_mount: Allow mount namespaces and bind mounts of the job's own files, which image builders need.
        can_mount_overlay: With `can_bind_mount`, also allow overlay mounts. seccomp cannot read the type of a file
            system, so this allows the few others that the kernel offers to user namespaces too, such as tmpfs.
        allow_metadata_access: Allow connections to cloud metadata addresses. The host's network always allows them.
        store_prefixes: Key prefixes in the cluster store that the job may read and write. `/app` also matches `/apple`.
            The job connects to `STORE_URL` with the files named by `STORE_CERT`, `STORE_KEY` and `STORE_CA`.
        user_namespace: `host` is privileged. Root in the job is then the host's root, confined only by capabilities
            and seccomp.
        snapshot_pause_max_s: Mount a snapshot of each volume instead of the volume, if that pauses its writers for at
            most this long. 0 takes no snapshot. `/etc/SNAPSHOT_OUTCOMES_FILE` has a `SnapshotOutcome` for each mount
            path. The mounts must be read-only, and do not conflict with exclusive ones.
        inherits_proxy: Add the host's proxy variables to the environment.
        restart: With `always`, hostd starts a successor (new ID, same spec) whenever the job ends without a stop
            request, including after a power failure. `on-failure` does the same unless the job exited 0. Any other
            policy must be implemented by a scheduler.
        is_singleton: The job must never run twice in the cluster. It is killed when this host loses its lease, before
            another host may start it. hostd never restarts it.
    """

    id: NameStr
    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    args: ArgumentList
    env: Variables = {}
    working_dir: LineStr = "/"
    user: LineStr = "0"
    hostname: NameStr = ""
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False
    has_log: bool = True
    attach_timeout_s: float = 30.0
    ports: Annotated[tuple[Port, ...], max_items(JOB_PORTS_MAX)] = ()
    routed_urls: Annotated[tuple[RoutedUrl, ...], max_items(ROUTED_URLS_MAX)] | msgspec.UnsetType = msgspec.UNSET
    """The URLs that the health checks request from the job, the most important first."""
    links: Annotated[tuple[JobLink, ...], max_items(LINKS_MAX)] | msgspec.UnsetType = msgspec.UNSET
    volumes: Annotated[tuple[VolumeMount, ...], max_items(64)] = ()
    mounts: Annotated[tuple[BindMount, ...], max_items(64)] = ()
    image_mounts: ImageMounts | msgspec.UnsetType = msgspec.UNSET
    secrets: Annotated[tuple[SecretFile, ...], max_items(64)] = ()
    directories: Annotated[tuple[LineStr, ...], max_items(2048)] = ()
    read_only_paths: Annotated[tuple[LineStr, ...], max_items(2048)] = ()
    resources: Resources = Resources()
    capabilities_add: NameList = ()
    snapshot_pause_max_s: PauseSeconds | msgspec.UnsetType = msgspec.UNSET
    can_bind_mount: bool = False
    can_mount_overlay: bool | msgspec.UnsetType = msgspec.UNSET
    has_host_network: bool = False
    allow_metadata_access: bool = False
    store_prefixes: Annotated[tuple[LineStr, ...], max_items(64)] = ()
    user_namespace: Literal["job", "host"] = "job"
    inherits_proxy: bool = False
    restart: Literal["never", "on-failure", "always"] = "never"
    is_singleton: bool = False
    stop_signal: int = 15
    stop_grace_s: float = 10.0
    drain_timeout_s: float = DEFAULT_DRAIN_TIMEOUT_S
    labels: Metadata = {}

    @property
    def all_layers(self) -> tuple[LayerRef, ...]:
        """The layers of the job's root and of its image mounts."""
        return (*self.layers, *(layer for mount in self.image_mounts or () for layer in mount.layers))

    @property
    def stop_duration_max_s(self) -> float:
        """The longest time from a stop request until the job is killed."""
        return self.drain_timeout_s + self.stop_grace_s


JobStatus = Literal["pending", "starting", "running", "stopping", "done", "crashed", "failed"]
TERMINAL_JOB_STATUSES: frozenset[str] = frozenset({"done", "crashed", "failed"})


class MemoryGrant(msgspec.Struct, frozen=True, kw_only=True):
    """The limits that a node could spare for a batch job."""

    memory_bytes: int
    swap_bytes: int = 0


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """The observed state of a job. Times are seconds since the epoch, or 0 if the event has not happened.

    A job is `done` if it exited 0 or was stopped on request, and `crashed` if it ended in any other way. It is
    `failed` if it never ran, and `error` then has the reason. `exit_status` is the exit code, 128+N for signal N, or
    `None` if the job is running or the status is unknown. `is_up` means that the job is running and all its service
    ports are registered. `ports` are the published ports, in the order of the spec.

    `end_reason` is empty until the job ends, and then one of:

    - `exited`, `signaled`
    - `oom`: killed because it exceeded its memory limit
    - `evicted`: killed because the node ran short of memory or disk space. `error` has the cause.
    - `disk-full`: failed while its temp disk was full
    - `stopped`: stopped on request
    - `start-failed`
    - `start-timeout`: killed because it did not become healthy in time
    - `down-timeout`: killed because it was unhealthy for too long
    - `lost`: the host went down
    - `unknown`: its exit was not observed
    """

    spec: JobSpec
    host_id: str
    status: JobStatus
    host_ip: str = ""
    ip: str = ""
    ports: tuple[int, ...] = ()
    pid: int = 0
    is_up: bool = False
    created_at: float = 0
    started_at: float = 0
    ended_at: float = 0
    exit_status: int | None = None
    is_stop_requested: bool = False
    end_reason: str = ""
    error: ErrorBody | None = None
    detected_port: int = 0
    """Where a job listened instead of its `PORT`, while it started or was stopped. Loopback addresses do not count.

    This is its only TCP port, or else the only one that answered HTTP. It is 0 if the spec declares the port.
    """
    extra_ports: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The lowest reachable TCP ports that a `web` job had besides its own, shortly after it came up."""
    loopback_ports: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The lowest TCP ports of a job that listened only on loopback while it started."""
    health_problem: str | msgspec.UnsetType = msgspec.UNSET
    """Why a job that was up no longer is. With `is_up`, why it fails its visitors, if no other job does better."""
    memory_grant: MemoryGrant | msgspec.UnsetType = msgspec.UNSET


EventKind = Literal["snapshot", "current", "created", "started", "up", "down", "stopping", "ended", "removed"]


class JobEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A change to a job, with the job's new state.

    A stream begins with one `snapshot` event per job, followed by `current`. `sequence` increases by one for each
    event on this host. `timestamp` is in seconds since the epoch.
    """

    sequence: int
    kind: EventKind
    timestamp: float
    job: Job | None = None


class SignalRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A signal to send to a job, 1 to 64."""

    number: int


class Suspension(msgspec.Struct, frozen=True, kw_only=True):
    """Root's order that the controller does no work for an app. With `stops_jobs`, none of its jobs may run."""

    app_name: str
    stops_jobs: bool = False

    def condition(self) -> Condition:
        """Return the condition that reports this suspension."""
        name = self.app_name
        effect = "None of its jobs may run" if self.stops_jobs else "A job that ends is not replaced"
        hint = f"Repair or delete it as a cluster admin. `hostd resume {name}` ends the suspension."
        return Condition("app-suspended", f"App {name} is suspended. {effect}.", hint, app=name)
