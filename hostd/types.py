"""The nouns of hostd: what a job is told to be (`JobSpec`) and what it is (`Job`).

Frozen, decoded once at the edge with unknown fields refused. `labels` are for the caller: hostd
stores, filters and returns them, and never reads meaning into them.
"""

from __future__ import annotations

import re
from ipaddress import IPv4Address
from typing import Literal, NamedTuple, NewType

import msgspec

from discovery.types import StoreMember
from discovery.wire.errors import ErrorBody, Invalid

JobId = NewType("JobId", str)

_JOB_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
API_VERSION = 1
"""Every path of the API is there as it is and under `/v1`; what a client of `/v1` relies on never changes."""
NODES = "/discoverd/nodes/"
"""Below it the store has each `Node` under its id."""
ROSTER = "/discoverd/nodes"
"""The key of the `ClusterRecord`. It is a prefix of `NODES`, so that one read returns a consistent `Roster`."""
ROUTED_PORTS = "/discoverd/routed_ports/"
"""Below it, by a host's address: the TCP ports of routes that the router there listens on, as a JSON list."""
UPDATES = "/update/"
"""The store prefix of the state of `hostd update`."""
PROBLEMS = "/problems/"
"""Key prefix under which each platform component publishes its problems, as a JSON list of `Condition`."""
CONTROLLER_LEADER = "/controller/leader"
"""Key that holds the job ID of the leading controller."""
PLATFORM_SERVICES = {
    "controller": "nothing can be deployed or scaled",
    "router": "no app can be reached from outside",
    "gitreceive": "`git push` does not work",
    "blobstore": "apps cannot be pushed, nor started where they never ran",
}
"""The platform's services, each with the consequence of having no instance."""
APP_VOLUMES = "/controller/desired/volumes/"
"""Key prefix of each `VolumeRecord`, followed by `APP_ID.NAME`."""
BUILD_CACHE = "build-cache"
"""Name of the volume that an app's builds use. Its content can be recreated."""
_VOLUME_WITH_ID = re.compile(r"([a-z0-9-]{1,40})\.([a-z0-9._-]{1,63})\+([0-9a-f]{16})(?:\.([0-9a-f]{16}))?")
APP_PORTS = range(57000, 65536)
"""Host ports that the controller reserves for apps. hostd assigns one only to a `Port` whose `ranges` contain it."""
MIB = 1024 * 1024
TEMP_DISK_BYTES_MIN, TEMP_DISK_BYTES_MAX = 8 * MIB, 2**20 * MIB
VOLUME_BYTES_MIN, VOLUME_BYTES_MAX = 16 * MIB, 2**24 * MIB


def parse_job_id(text: str) -> JobId:
    """Accept a job id: 1 to 63 of `a-z 0-9 -`, starting with a letter or digit (it is a hostname, too).

    Raises `Invalid`.
    """
    if not _JOB_ID.fullmatch(text):
        raise Invalid(f"job id {text[:80]!r}", hint="1 to 63 lowercase letters, digits and dashes")
    return JobId(text)


class Strict(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of what arrives from outside."""


class HealthCheck(Strict, frozen=True, kw_only=True):
    """How to see that a port serves: `tcp` connects, `http` wants a status below 400 from `path`, `none` trusts.

    With `status`, `http` wants exactly that one; `host` is the name that it asks for, else the job's address.
    `https` is `http` over TLS; it sends no secret, so it does not verify the certificate.
    `answer` wants any answer to an HTTP request for `path` within `start_timeout_s` to come up; then it connects.
    `command` runs inside the job, as the job's user, and has to end with 0 within `timeout_s`.
    A job whose port does not serve `start_timeout_s` after its start is complained about; with `has_to_start_in_time`
    it is killed, and its restart policy decides. So is one whose port was down for `down_timeout_s`; 0: never.
    """

    kind: Literal["tcp", "http", "https", "answer", "command", "none"] = "tcp"
    path: str = "/"
    command: tuple[str, ...] = ()
    interval_s: float = 2.0
    timeout_s: float = 2.0
    start_timeout_s: float = 30.0
    failures_until_down: int = 3
    has_to_start_in_time: bool = False
    down_timeout_s: float = 0
    status: int | msgspec.UnsetType = msgspec.UNSET
    host: str | msgspec.UnsetType = msgspec.UNSET


class ExecSpec(Strict, frozen=True, kw_only=True):
    """A program to run inside a living job, beside its own; what is empty is as in the job's spec.

    `env` comes on top of the job's. `user` may be a name that the job's image knows. `has_tty` gives a terminal of
    `rows` x `columns`; `has_stdin` keeps stdin open.
    """

    args: tuple[str, ...]
    env: dict[str, str] = {}
    working_dir: str = ""
    user: str = ""
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False


class ExecStarted(msgspec.Struct, frozen=True, kw_only=True):
    """A program that was started inside a job and left alone. `pid` is the host's number of it."""

    id: str
    job_id: str
    pid: int


class Port(Strict, frozen=True, kw_only=True):
    """A port that the job listens on, published as `host_ip:number`.

    The program listens on the same number, or on `target`: then that is in its environment, and the start takes longer.
    `number=0` takes a free port from `ranges` (inclusive pairs within `APP_PORTS`), or without them the next free one
    from 55000 on. The first port is `PORT` in the environment, each is `PORT_i`.
    `service` registers the instance under that name once `check` passes. `is_public` opens it to everyone.
    `is_shared`: the program listens with SO_REUSEPORT and drains by itself when told to stop, so that a successor may
    take over the same fixed number while this job still has it; only on the host's network.
    """

    number: int = 0
    protocol: Literal["tcp", "udp"] = "tcp"
    service: str = ""
    check: HealthCheck = HealthCheck()
    is_public: bool = False
    is_shared: bool = False
    ranges: tuple[tuple[int, int], ...] = ()
    target: int = 0


class Layer(Strict, frozen=True, kw_only=True):
    """One image layer. `url` may be empty when the layer lies in the host's own image store.

    `url` is `http://HOST:PORT/PATH` or `http[s]://SERVICE.discoverd/PATH`, resolved when fetched. `unpacked_bytes_max`
    is how much it may unpack to, with a file or folder for each 16 KiB of that; 0: what an image of the operator's may.
    """

    digest: str
    size_bytes: int
    media_type: str = "application/vnd.oci.image.layer.v1.tar"
    url: str = ""
    unpacked_bytes_max: int = 0


class ImageConfig(Strict, frozen=True, kw_only=True):
    """What an image asks of its jobs, from the OCI config."""

    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    env: dict[str, str] = {}
    working_dir: str = "/"
    user: str = ""
    volumes: tuple[str, ...] = ()
    exposed_ports: tuple[str, ...] = ()
    stop_signal: str = ""
    labels: dict[str, str] = {}


class Image(Strict, frozen=True, kw_only=True):
    """An image of the host's store: bottom layer first. `reference` is what it was pulled by, if it was."""

    name: str
    digest: str
    layers: tuple[Layer, ...]
    config: ImageConfig = ImageConfig()
    reference: str = ""


class ImageUser(Strict, frozen=True, kw_only=True):
    """Whom a name means in an image, by its own /etc/passwd and /etc/group; `home` may be empty.

    `groups` are those that the user is in beside the first.
    """

    uid: int
    gid: int
    home: str = ""
    groups: tuple[int, ...] = ()

    @property
    def numbers(self) -> str:
        """The user as `JobSpec` has it."""
        return ",".join(map(str, (f"{self.uid}:{self.gid}", *self.groups)))


class Pruned(Strict, frozen=True, kw_only=True):
    """What `hostd image prune` removed: bytes of blobs and of broken-off pulls, and unpacked layers."""

    freed_bytes: int
    layers: int


class VolumeMount(Strict, frozen=True, kw_only=True):
    """A persistent directory of this host by name, made on first use, kept when the job ends.

    `size_bytes` bounds what it holds; one that exists and is smaller grows when no job has it mounted. 0: a new one is
    bounded by nothing but the host's disk. One that was made without a bound stays so.
    `is_exclusive`: no other job may have it at the same time, as a database needs it. Shared is the default, so that
    a successor can start while its predecessor still runs.
    A name that contains an ID (`VolumeName`) is never created on first use: the launch fails with `VolumeMissing`.
    """

    name: str
    path: str
    is_read_only: bool = False
    is_exclusive: bool = False
    size_bytes: int = 0


class BindMount(Strict, frozen=True, kw_only=True):
    """A path of the host inside the job. Privileged: only the platform's own jobs get one."""

    source: str
    path: str
    is_read_only: bool = True


class SecretFile(Strict, frozen=True, kw_only=True):
    """A file that the job finds read-only and that never lies on a disk outside hostd's own records.

    `path` is absolute, or a name below `/run/secrets`. The content is a text, or bytes as base64; hostd takes it and
    never shows it again. `uid` and `gid` are the job's.
    """

    path: str
    content: str = ""
    content_base64: str = ""
    mode: int = 0o400
    uid: int = 0
    gid: int = 0

    def __repr__(self) -> str:
        return f"SecretFile(path={self.path!r})"  # wherever a spec may be printed


def without_content(secrets: tuple[SecretFile, ...]) -> tuple[SecretFile, ...]:
    """Return what may be shown of secrets."""
    return tuple(msgspec.structs.replace(secret, content="", content_base64="") for secret in secrets)


class Resources(Strict, frozen=True, kw_only=True):
    """Limits of one job. `cpu_millis` is a weight (1000 = one full share); `cpu_quota_millis` 0 = no hard cap.

    `is_batch`: a build or other batch work. It only gets the CPU time that nobody else wants, whatever its weight.
    `swap_bytes` may be swapped out beyond `memory_bytes`. `io_weight` (1 to 1000) and the io limits (0 = none) are for
    the disk under the state directory; on cgroup v1 they do not hold for buffered writes.
    `temp_disk_bytes` bounds all that the job writes outside its volumes, `/tmp` included; it goes with the job.
    `shm_bytes` is the size of `/dev/shm`, which is memory.
    """

    memory_bytes: int = 1024 * MIB
    swap_bytes: int = 0
    temp_disk_bytes: int = 4096 * MIB
    shm_bytes: int = 64 * MIB
    cpu_millis: int = 1000
    cpu_quota_millis: int = 0
    is_batch: bool = False
    pids_max: int = 1024
    open_files_max: int = 10000
    io_weight: int = 100
    io_read_bytes_per_s: int = 0
    io_write_bytes_per_s: int = 0
    io_read_ops_per_s: int = 0
    io_write_ops_per_s: int = 0


class JobSpec(Strict, frozen=True, kw_only=True):
    """Everything that hostd needs to run one job.

    `args` is the full command. `user` is `uid[:gid[,gid…]]` numeric (0 = root of the job), further groups after the
    first. `restart="always"` makes hostd start a successor (fresh id, same spec) whenever the job ends unasked, also
    after a power cut, `"on-failure"` unless it ended by itself with 0; everything else is for a scheduler to decide.
    `has_tty` gives a pseudo-terminal of `rows` x `columns`; `has_stdin` keeps stdin open until an attached client
    ends it (a job with either waits, before exec, until the first client is attached or `attach_timeout_s` has
    passed). `has_log=False`
    keeps output out of the log (it goes only to attached clients). `inherits_proxy` adds the host's proxy variables.
    `store_prefixes`: it may read and write the keys of discovery's store that begin with one of these (`/app` is how
    `/apple` begins, too), at `STORE_URL`, with the certificate that `STORE_CERT`, `STORE_KEY` and `STORE_CA` name.
    `reaches_metadata`: it may ask the cloud's metadata addresses (with the host's network it can anyway).
    `user_namespace="host"` is privileged: root of the job is the host's, held only by its capabilities and seccomp.
    `folders` are made, as root's, where the image has none.
    `read_only_paths` are directories of the image that the job cannot change; `/` leaves `/tmp` and mounts writable.
    `has_own_mounts`: it may make mount namespaces, and bind mounts of its own files in them, as builders of images do.
    `is_singleton`: it must never run twice in the cluster. It is killed when this host loses its place there, before
    another host may start it, and never started again by hostd.
    """

    id: str
    layers: tuple[Layer, ...]
    args: tuple[str, ...]
    env: dict[str, str] = {}
    working_dir: str = "/"
    user: str = "0"
    hostname: str = ""
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False
    has_log: bool = True
    attach_timeout_s: float = 30.0
    ports: tuple[Port, ...] = ()
    volumes: tuple[VolumeMount, ...] = ()
    mounts: tuple[BindMount, ...] = ()
    secrets: tuple[SecretFile, ...] = ()
    folders: tuple[str, ...] = ()
    read_only_paths: tuple[str, ...] = ()
    resources: Resources = Resources()
    capabilities_add: tuple[str, ...] = ()
    has_own_mounts: bool = False
    has_host_network: bool = False
    reaches_metadata: bool = False
    store_prefixes: tuple[str, ...] = ()
    user_namespace: Literal["job", "host"] = "job"
    inherits_proxy: bool = False
    restart: Literal["never", "on-failure", "always"] = "never"
    is_singleton: bool = False
    stop_signal: int = 15
    stop_grace_s: float = 10.0
    drain_timeout_s: float = 10.0
    labels: dict[str, str] = {}


JobStatus = Literal["pending", "starting", "running", "stopping", "done", "crashed", "failed"]
ENDED: frozenset[str] = frozenset({"done", "crashed", "failed"})


class Job(msgspec.Struct, frozen=True, kw_only=True):
    """A job as hostd knows it. Times are seconds since the epoch, 0 = not yet.

    `done` ended with 0 or was told to stop; `crashed` ended otherwise unasked; `failed` never ran (`error` says why).
    `exit_status` is the exit code, 128+N for signal N, `None` while running or unknown.
    `is_stop_asked`: somebody told it to end.
    `end_reason` is `exited`, `signaled`, `oom` (killed because memory ran out), `disk-full` (it failed with its temp
    disk full), `stopped` (told to end), `start-failed`, `start-timeout` (killed because it did not serve in time),
    `down-timeout` (because it was down for too long), `lost` (it went down with the machine) or `unknown` (nobody could
    see how it ended); empty while it lives.
    `is_up`: running and every service port registered. `ports` are the published numbers, in the spec's order.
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
    is_stop_asked: bool = False
    end_reason: str = ""
    error: ErrorBody | None = None


class Pressure(msgspec.Struct, frozen=True, kw_only=True):
    """For how long, since the beginning, `some` tasks waited, and all of them did (PSI)."""

    some_s: float
    full_s: float


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """What a job uses now, and what it has used since it began; 0 where the machine cannot say.

    `memory_bytes` is without the page cache that can be dropped at once. `forks_refused` counts new processes and
    threads that the limit forbade.
    """

    memory_bytes: int = 0
    cpu_s: float = 0.0
    cpu_throttled_s: float = 0.0
    pids: int = 0
    io_read_bytes: int = 0
    io_write_bytes: int = 0
    io_read_ops: int = 0
    io_write_ops: int = 0
    oom_kills: int = 0
    forks_refused: int = 0


class JobStats(msgspec.Struct, frozen=True, kw_only=True):
    """One living job at one moment. `network_*` are what its veth carried, `log_bytes` all that it has ever printed."""

    id: str
    usage: Usage
    memory_limit_bytes: int
    pids_limit: int
    started_at: float = 0.0
    restarts: int = 0
    network_received_bytes: int = 0
    network_sent_bytes: int = 0
    log_bytes: int = 0
    log_dropped_bytes: int = 0
    temp_disk_bytes: int = 0
    temp_disk_limit_bytes: int = 0
    pressure: dict[str, Pressure] = {}


class NodeStats(msgspec.Struct, frozen=True, kw_only=True):
    """The machine at one moment; `cpu_s` is what all its cores were busy since it booted."""

    cpus: int
    cpu_s: float
    memory_bytes: int
    memory_available_bytes: int
    disk_bytes: int
    disk_free_bytes: int
    networks_ready: int
    networks_wanted: int
    hostd_memory_bytes: int
    hostd_cpu_s: float
    spawner_memory_bytes: int
    spawner_cpu_s: float
    pressure: dict[str, Pressure] = {}


class Stats(msgspec.Struct, frozen=True, kw_only=True):
    """What `hostd stats` shows. Rates come from two of these."""

    at: float
    node: NodeStats
    jobs: tuple[JobStats, ...]


EventKind = Literal["snapshot", "current", "created", "started", "up", "down", "stopping", "ended", "removed"]


class JobEvent(msgspec.Struct, frozen=True, kw_only=True):
    """A change of one job, with the job after it. The stream begins with a `snapshot` of each job, then `current`.

    `sequence` grows by one per event of this host.
    """

    sequence: int
    kind: EventKind
    at: float
    job: Job | None = None


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a job's output. `stream` is 1 stdout, 2 stderr, 0 hostd's own word. `sequence` is per job."""

    job_id: str
    sequence: int
    at: float
    stream: int
    text: str
    labels: dict[str, str] = {}


class SignalRequest(Strict, frozen=True, kw_only=True):
    number: int


class Condition(msgspec.Struct, frozen=True):
    """Something that is wrong with a node, an app or the cluster.

    `kind` is a stable name for programs, such as `disk` or `clock`. `message` names the object and the reason, and
    `hint` gives the next step. The scheduler avoids a node that has a condition with `blocks_placement`.
    `node` and `app` are names, and are empty if the condition concerns no single node or app.
    """

    kind: str
    message: str
    hint: str = ""
    blocks_placement: bool = False
    node: str = ""
    app: str = ""


def serious_conditions(meta: dict[str, str]) -> tuple[Condition, ...]:
    """Return the conditions in the metadata of a `hostd` service instance: the blocking ones, and `clock`."""
    try:
        return msgspec.json.decode(meta.get("conditions", "[]"), type=tuple[Condition, ...])
    except msgspec.MsgspecError:
        return ()


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """What `hostd status` shows. `obstacles` are what on the machine is in the jobs' way, each with what helps.

    Nodes reach the host at `host_ip`, others at `outside_ip`; the two differ on a mesh.

    `program` tells builds of one version apart; empty where hostd runs from a checkout.

    `uuid` is the node's random ID. `cluster_id` never changes. `generation` is an opaque string that changes when the
    cluster is forced or restored. Both are empty until a new cluster's store has started.
    """

    host_id: str
    uuid: str = ""
    cluster_id: str = ""
    generation: str = ""
    version: str
    program: str = ""
    host_ip: str
    outside_ip: str = ""
    subnet: str
    bridge: str
    nat_backend: str
    cgroup_version: int
    jobs_running: int
    discovery: str
    gateway: str = ""
    run_dir: str = ""
    features: dict[str, str] = {}
    sysctls: dict[str, str] = {}
    obstacles: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A host that belongs to the cluster, whether it is up or not; the store has it below `NODES`.

    A node that is `is_draining` gets no new jobs, and the controller moves those that it has. On a mesh, `mesh_key` is
    its public key, and `endpoint` the ADDRESS:PORT where others reach it by UDP.

    `id` is the readable name, which a later machine may reuse. `uuid` is the random identity, which is never reused.
    `certificate` is the PEM of the node's own key. `address_serial` counts its address changes. A node that
    `is_superseded` was left behind by a new generation: it is listed until it is removed, but is not a member.
    """

    id: str
    uuid: str = ""
    address: str
    joined_at: float = 0.0
    is_draining: bool = False
    tags: dict[str, str] = {}
    mesh_key: str = ""
    endpoint: str = ""
    certificate: str = ""
    address_serial: int = 0
    is_superseded: bool = False


class ClusterRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of the cluster; all fields are empty before the first node has written it.

    `generation` is `NUMBER-RANDOM`. `store_id` is the Raft cluster in which the generation began, empty with an
    external etcd. `removed` are the most recently removed nodes, oldest first.
    """

    id: str = ""
    generation: str = ""
    store_id: str = ""
    removed: tuple[Node, ...] = ()


class Roster(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster and its nodes by name, as of a revision of the store."""

    cluster: ClusterRecord = ClusterRecord()
    nodes: dict[str, Node] = {}
    revision: int = 0

    @property
    def members(self) -> dict[str, Node]:
        """Return the nodes of the current generation by name."""
        return {name: node for name, node in self.nodes.items() if not node.is_superseded}


Standing = Literal["member", "removed", "superseded", "replaced", "unknown"]
"""What a node is to a cluster. `replaced`: another node has its name."""


class Greeting(msgspec.Struct, frozen=True, kw_only=True):
    """A node's current address, as it announces it to a peer."""

    address: str
    address_serial: int

    def __post_init__(self) -> None:
        IPv4Address(self.address)


class GreetingReply(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's standing and, for a member only, the peer's roster."""

    standing: Standing
    roster: Roster | None = None


class NodeStatus(Node, frozen=True, kw_only=True):
    """A node as another sees it. `vote` is what it is in the store: leader, voter, learner, or nothing.

    It is `elsewhere` where the nodes follow a store that is not theirs.
    """

    is_up: bool = False
    vote: str = ""


class StoreView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster, read from the store by a node that is in contact with a quorum.

    `services` maps `hostd` and each platform service to the nodes where it is up. `controller_leader` is a node name,
    or empty. `problems` is everything below `PROBLEMS`.
    """

    is_external: bool = False
    members: tuple[StoreMember, ...]
    services: dict[str, tuple[str, ...]]
    controller_leader: str
    problems: tuple[Condition, ...] = ()


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's description of itself.

    `clock_offsets_s` says how far the clock of each node that answers probes is ahead of this node's.
    `store` is `None` if the node has no discovery, or if it cannot read the store; then `store_error` says why.
    """

    host_id: str
    version: str
    jobs_running: int = 0
    disk_bytes: int = 0
    disk_free_bytes: int = 0
    memory_bytes: int = 0
    memory_available_bytes: int = 0
    conditions: tuple[Condition, ...] = ()
    obstacles: tuple[str, ...] = ()
    clock_offsets_s: dict[str, float] = {}
    store: StoreView | None = None
    store_error: str = ""


class ClusterReport(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes that the node `host_id` knows, and the reports of those that answered it, by name."""

    host_id: str
    nodes: tuple[Node, ...]
    reports: dict[str, NodeReport]

    @property
    def own(self) -> NodeReport:
        """The report of the node that asked."""
        return self.reports[self.host_id]

    @property
    def store(self) -> StoreView | None:
        """The store as this node sees it, or else as any other node does."""
        return next((each.store for each in (self.own, *self.reports.values()) if each.store), None)


class NewToken(Strict, frozen=True, kw_only=True):
    valid_s: int = 3600


class Token(msgspec.Struct, frozen=True, kw_only=True):
    """What lets one new machine into the cluster until `ends_at`: a URL and the password for it."""

    url: str
    secret: str
    ends_at: float


class NewAuthority(Strict, frozen=True, kw_only=True):
    """A CA that is to replace the cluster's. All fields are PEM.

    `probe` is a certificate with its key from the CA that is being replaced, to verify that nodes refuse it afterwards.
    """

    certificate: str
    key: str = ""
    probe: str = ""


class JoinRequest(Strict, frozen=True, kw_only=True):
    """A machine that wants to join, with the name that it would like, and what a mesh has to know of it.

    `secret` is random and known only to this machine; a repeated request must have the same one. `previous_uuid` is the
    ID that the machine had if it was a node before.
    """

    host_id: str
    uuid: str
    certificate: str
    secret: str
    address: str
    mesh_key: str
    mesh_port: int
    previous_uuid: str = ""

    def __post_init__(self) -> None:
        IPv4Address(self.address)
        for name, pattern in (
            ("host_id", r"[a-z0-9]{1,32}"),
            ("uuid", r"[0-9a-f]{32}"),
            ("secret", r"[0-9a-f]{32}"),
            ("mesh_key", r"[A-Za-z0-9+/]{43}="),
            ("certificate", r"-----BEGIN CERTIFICATE-----\n[A-Za-z0-9+/=\n]{1,2000}-----END CERTIFICATE-----\n"),
        ):
            if not re.fullmatch(pattern, getattr(self, name)):
                raise ValueError(f"{name} is malformed")
        if not 0 < self.mesh_port < 65536:
            raise ValueError("mesh_port is out of range")


class JoinResponse(msgspec.Struct, frozen=True, kw_only=True):
    """What makes a node of it: the name that it has now, the authority with its key, and all nodes.

    `store`, its authority and our certificate for it are empty where the nodes have a store of their own.
    `mesh` is the range of the nodes' addresses, if they are on a mesh.
    """

    host_id: str
    authority: str
    authority_key: str
    roster: Roster
    store: str = ""
    store_ca: str = ""
    store_cert: str = ""
    mesh: str = ""


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """A persistent directory of this host; `used_by` are the jobs that have it mounted now.

    `size_bytes` is how much it can hold; 0: as much as the host's disk.
    """

    name: str
    path: str
    used_by: tuple[str, ...] = ()
    size_bytes: int = 0
    app: str = ""


class VolumeName(NamedTuple):
    """The name of an app's volume on a host: `APP.NAME+ID`, or `APP.NAME+ID.MOVE_ID` while it is being moved away.

    The ID is part of the file name, so the data and its identity are created, renamed and lost in one atomic step.
    """

    app: str
    name: str
    id: str
    move_id: str = ""

    def __str__(self) -> str:
        return f"{self.app}.{self.name}+{self.id}" + (f".{self.move_id}" if self.move_id else "")


def parse_volume_name(text: str) -> VolumeName | None:
    """Split a volume's name on a host; return `None` if it contains no ID."""
    match = _VOLUME_WITH_ID.fullmatch(text)
    return VolumeName(*match.groups("")) if match else None


class VolumeMove(Strict, frozen=True, kw_only=True):
    """A move in progress: the target host, and the ID that the volume will have there."""

    host_id: str
    id: str


class VolumeRecord(Strict, frozen=True, kw_only=True):
    """The identity and location of an app's volume. The controller writes it; `hostd remove` reads it.

    `state` is `new` until a host has durably created the volume, and no job mounts it before that. It is `missing`
    if `host_id` answered and did not have it. `error` is why the last move failed. `obsolete` maps the names of
    replaced copies that are still to be deleted to their hosts.
    """

    app_id: str
    app_name: str
    name: str
    id: str
    host_id: str = ""
    state: Literal["new", "ready", "missing"] = "new"
    move: VolumeMove | None = None
    error: str = ""
    obsolete: dict[str, str] = {}

    @property
    def name_on_host(self) -> str:
        return str(VolumeName(self.app_name, self.name, self.id))

    @property
    def has_data(self) -> bool:
        """Whether losing this volume loses something that cannot be recreated."""
        return self.state != "new" and self.name != BUILD_CACHE


class VolumeSource(Strict, frozen=True, kw_only=True):
    """A volume on another node."""

    host_id: str
    name: str


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A volume as it was; `frozen` are the jobs that were held still while it was copied."""

    volume: str
    name: str
    created_at: float
    frozen: tuple[str, ...] = ()


class DiskUse(msgspec.Struct, frozen=True, kw_only=True):
    """What one kind of thing takes on the host's disk, and how much of it a `gc` would free now."""

    kind: str
    count: int
    size_bytes: int
    reclaimable_bytes: int = 0


class Removed(msgspec.Struct, frozen=True, kw_only=True):
    """Something that nobody needed, and what it took on the disk."""

    kind: str
    name: str
    size_bytes: int
