"""The types of hostd's API. `JobSpec` is the desired state of a job, and `Job` is its observed state.

All types are frozen. Requests are decoded once, at the edge, and unknown fields are rejected. hostd stores `labels`,
filters by them and returns them. The label `app` also selects a job's network policy and log drains.
"""

from __future__ import annotations

import math
import operator
import posixpath
import re
import signal
import sys
from collections import Counter, deque
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv4Address, IPv4Network
from typing import Annotated, ClassVar, Literal, NamedTuple, NewType

import msgspec

from discovery.types import StoreMember
from discovery.wire import histogram
from discovery.wire.errors import ErrorBody, Invalid
from discovery.wire.fields import DECODE_ERRORS, decode_strict
from discovery.wire.histogram import LatencyCounts
from discovery.wire.limits import LineStr, Metadata, NameList, NameStr, TextStr, max_chars, max_entries, max_items

JobId = NewType("JobId", str)

_JOB_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")
API_VERSION = 1
"""Every API path is served both with and without the prefix `/v1`. Changes to `/v1` are backward compatible."""
PLATFORM_SERVICES = {
    "controller": "apps cannot be deployed or scaled",
    "router": "apps are unreachable from outside the cluster",
    "gitreceive": "`git push` does not work",
    "blobstore": "apps cannot be pushed, or started on a node where they have not run before",
}
"""The platform's services, each with the consequence of having no instance."""
INTERNAL_ROUTES_META_KEY = "has_internal_routes"
"""Marks hostd's service instance. Without it, a leader of release 1.0.0 gives the node a router of 0.3.0."""
NODE_HEALTH_PATH = "/.well-known/hostd/health"
"""Every router answers it for any host name: with 200 if its node should get traffic, and otherwise with 503."""
ROUTER_STATS_SOCKET = "/tmp/route-stats.sock"
"""The path, in the router's job, of a Unix socket that sends each client a JSON list of `RouteStats`."""
ROUTER_WITHDRAWAL_SOCKET = "/tmp/withdrawals.sock"
"""Another such socket. It reads a `PortWithdrawal` as a line of JSON, and sends a newline once the ports are unused."""
WITHDRAWAL_TIMEOUT_S = 5.0
DEFAULT_DRAIN_TIMEOUT_S = 10.0
DATABASE_MEMBER_PREFIX = "member-"
"""Prefix, followed by a number, of the process type and the volume of each member of a database service."""
BUILD_CACHE_VOLUME = "build-cache"
"""Name of the volume for an app's builds. Its content can be recreated."""
_VOLUME_WITH_ID = re.compile(r"([a-z0-9-]{1,40})\.([a-z0-9._-]{1,63})\+([0-9a-f]{16})(?:\.([0-9a-f]{16}))?")
APP_PORTS = range(57000, 65536)
"""Host ports that the controller reserves for apps. hostd assigns one only to a `Port` whose `ranges` contain it."""
EXTENSION_PORTS = range(16384, 32768)
"""The bounds of `ExtraPorts`. Only NAT uses these as source ports, so publishing them takes none from the router."""
HOST_SERVICE = "hostd"
"""The service in which each host registers itself, with its host ID as the instance ID."""
HOST_PORT = 1113
"""The default port of hostd's API."""
INTERNAL_ROUTER_HOST = "router.internal"
"""A name in every job's /etc/hosts for its node's gateway address, where NAT rules serve the internal routes."""
INTERNAL_ROUTER_PORTS = range(15700, 19700)
"""The TCP ports of `INTERNAL_ROUTER_HOST` that lead to primaries. They are unrelated to the node's own ports."""
READ_PORT_OFFSET = 4000
"""The distance from a route's port to its read-only port, which leads to a standby."""
ROUTE_PORTS = range(INTERNAL_ROUTER_PORTS.start, INTERNAL_ROUTER_PORTS.stop + READ_PORT_OFFSET)
PROXY_PORTS = range(15700, 15956)
"""The first internal routes, which `NetworkPolicy.open_ports` covers. No job or public route can use these ports."""
MIB = 1024 * 1024
MEMORY_SCALED_APPS = ("controller", "router")
"""The system apps whose memory limit is at least `platform_memory_bytes`, because they grow with the cluster."""
PLATFORM_BASE_MEMORY_BYTES = 256 * MIB
VOLUME_MIN_BYTES, VOLUME_MAX_BYTES = 16 * MIB, 2**24 * MIB
JOB_PORTS_MAX = 64
ROUTED_URLS_MAX = 32
OPEN_FILES_PER_MIB = 64
ArgumentList = Annotated[tuple[TextStr, ...], max_items(4096)]
Variables = Annotated[dict[str, TextStr], max_entries(4096)]
_RESOURCE_RANGES = {
    "memory_bytes": (4 * MIB, 2**50, "4 MiB to 1 PiB"),
    "temp_disk_bytes": (8 * MIB, 2**20 * MIB, "8 MiB to 1 TiB"),
    "shm_bytes": (64 * 1024, 2**40, "64 KiB to 1 TiB"),
    "cpu_weight": (2, 256_000, "2 to 256000 (a relative weight)"),
    "pids_max": (2, 4_000_000, "2 to 4000000 processes and threads"),
    "swap_bytes": (0, 2**50, "0 to 1 PiB"),
    "io_weight": (1, 1000, "1 to 1000 (a relative weight)"),
    "open_files_max": (16, 1_000_000, "16 to 1000000 files"),
}
_OPTIONAL_RESOURCE_RANGES = {
    "cpu_quota_millicores": (10, 1_024_000, "10 to 1024000 thousandths of a CPU"),
    "io_read_bytes_per_s": (2, 2**50, "2 bytes to 1 PiB per second"),
    "io_write_bytes_per_s": (2, 2**50, "2 bytes to 1 PiB per second"),
    "io_read_ops_per_s": (2, 2**32 - 1, "2 to 4294967295 operations per second"),
    "io_write_ops_per_s": (2, 2**32 - 1, "2 to 4294967295 operations per second"),
}


def platform_memory_bytes(host_memory_bytes: int) -> int:
    """Return the memory that each of `MEMORY_SCALED_APPS` may use on a host. It is a limit, not a reservation."""
    return PLATFORM_BASE_MEMORY_BYTES + host_memory_bytes // 4 // MIB * MIB


def memory_reserve_bytes(host_memory_bytes: int) -> int:
    """Return the available memory that a node needs for the pages of running programs, and for short spikes."""
    return min(max(host_memory_bytes // 12, 128 * MIB), 1024 * MIB)


def parse_job_id(text: str) -> JobId:
    """Validate a job ID, which also serves as a hostname.

    Raises:
        Invalid: it is not 1 to 63 characters of `a-z 0-9 -` that start with a letter or digit.
    """
    if not _JOB_ID.fullmatch(text):
        raise Invalid(f"invalid job ID {text[:80]!r}", hint="use 1 to 63 lowercase letters, digits and dashes")
    return JobId(text)


class HealthCheck(msgspec.Struct, frozen=True, kw_only=True):
    """The health check of a port.

    The kinds are:

    - `tcp`: healthy if a connection succeeds. If `requires_connection` is false, it suffices that a socket listens.
    - `udp`: healthy if a UDP socket is bound to the port. No datagram is sent.
    - `http`: healthy if a request for `path` returns a status below 400, or exactly `status` if that is set. `host` is
      the Host header and defaults to the job's address.
    - `https`: like `http`, over TLS. The check sends no secret, so it does not verify the certificate.
    - `http-any`: healthy once a request for `path` gets any HTTP response within `start_timeout_s`. After that, it
      behaves like `tcp`, and also fails if the job hangs. See `hostd.jobs.health`.
    - `command`: runs inside the job as the job's user. Healthy if it exits 0 within `timeout_s`. With
      `requires_connection`, the `tcp` check must pass first, because the command may only test localhost.
    - `none`: always healthy.

    hostd logs a warning for a job that is not healthy `start_timeout_s` after its start. With `kills_on_start_timeout`
    it kills the job, and the restart policy applies. It also kills a job whose port has been down for `down_timeout_s`,
    unless that is 0. Earlier downtime counts too, less the time for which the port has been healthy since.
    """

    kind: Literal["tcp", "udp", "http", "https", "http-any", "command", "none"] = "tcp"
    path: LineStr = "/"
    command: ArgumentList = ()
    interval_s: float = 2.0
    timeout_s: float = 2.0
    start_timeout_s: float | msgspec.UnsetType = msgspec.UNSET
    failures_until_down: int = 3
    kills_on_start_timeout: bool = False
    down_timeout_s: float = 0
    status: int | msgspec.UnsetType = msgspec.UNSET
    host: NameStr | msgspec.UnsetType = msgspec.UNSET
    requires_connection: bool | msgspec.UnsetType = msgspec.UNSET

    @property
    def is_default(self) -> bool:
        """Whether the check has only default settings, ignoring its start and down timeouts."""
        return self == HealthCheck(start_timeout_s=self.start_timeout_s, down_timeout_s=self.down_timeout_s)

    @property
    def is_passive(self) -> bool:
        """Whether the check only looks for the job's socket, and sends nothing to it."""
        return self.kind == "udp" or (self.kind == "tcp" and self.requires_connection is False)

    @property
    def effective_start_timeout_s(self) -> float:
        """`start_timeout_s`, or 30 seconds if it is not set."""
        return 30.0 if self.start_timeout_s is msgspec.UNSET else self.start_timeout_s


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


class Port(msgspec.Struct, frozen=True, kw_only=True):
    """A port that the job listens on, published as `host_ip:number`.

    The program listens on `number`, or on `target` if that is not 0. A `target` slows down the start. The port to
    listen on is in the environment as `PORT_i`, and the first one also as `PORT`, except with `OWN_PORT_LABEL`.

    `number=0` allocates a free port from `ranges` (inclusive pairs of the apps' ports), or else from the host's range,
    which starts at 55000 by default. With `service`, the job is registered under that name once `check` passes.
    `is_public` opens the port to all clients.

    `is_shared` lets a successor bind the same fixed port while this job still has it. It requires the host's network,
    and a program that listens with SO_REUSEPORT and drains its own connections on the stop signal.
    """

    number: int = 0
    protocol: Literal["tcp", "udp"] = "tcp"
    service: NameStr = ""
    check: HealthCheck = HealthCheck()
    is_public: bool = False
    is_shared: bool = False
    ranges: Annotated[tuple[tuple[int, int], ...], max_items(2048)] = ()
    target: int = 0


class RoutedUrl(msgspec.Struct, frozen=True, kw_only=True):
    """A URL at which visitors reach a service. It `is_alias` unless the app's owner has chosen its host name."""

    service: NameStr
    url: LineStr
    is_alias: bool = False


class JobLink(msgspec.Struct, frozen=True, kw_only=True):
    """A host name and TCP port at which a job reaches another service.

    Connections go to a random instance of `service`. Without a service, they go to `internal_port` of
    `INTERNAL_ROUTER_HOST`.
    """

    hostname: NameStr
    port: int
    service: NameStr = ""
    internal_port: int = 0


OWN_PORT_LABEL = "own_port_variable"
"""The label of a job whose own `PORT` variable is not replaced with its first port."""
TASK_TYPE_LABEL = "task_type"
"""The label of a one-off job that runs with the settings of this process type. Its label `type` is empty."""
SHORT_JOB_LABEL = "is_short"
"""The label of a batch job that goes ahead of others while they wait for memory."""
CONFINEMENT_LABEL, CONFINED_JOB, CONFINED_BUILD = "confinement", "job", "build"
"""The label of the jobs of a fork and its servers, and its values. A build reaches the Internet, but no app's port."""


def access_log_prefix(app_id: str) -> str:
    """Return the start of each line of an app's access log, which routers write to their standard output."""
    return f"access {app_id} "


def process_type_of(labels: Mapping[str, str]) -> str:
    """Return the process type whose settings a job has, or an empty string."""
    return labels.get("type") or labels.get(TASK_TYPE_LABEL, "")


OTHER_TYPES = "*"
"""The key in `AppNetwork.processes` for the process types that have no entry."""
PLATFORM_CLIENT = "platform"
"""The client in a `NetworkPolicy` that can reach every port."""
BACKUP_CLIENT = "volume-backups"
"""The client of the jobs that back up and restore volumes. They have the label `volume_backup`, and no app."""


class NetworkRights(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The connections that an app or a process type can open and accept.

    Attributes:
        clients: The clients that its jobs act as.
        ports: Its own ports, which `admitted_clients` can reach.
        fixed_ports: Its private ports outside `APP_PORTS`.
        server_ports: The internal routes that it uses. They are open to the first of `clients`, and to
            `BACKUP_CLIENT` if that is admitted.
        is_internal: Its jobs reach only the ports that are open to `clients`.
        is_outbound_only: They also reach the Internet and DNS, but nothing else in the cluster, not even the router.
    """

    clients: tuple[str, ...] = ()
    admitted_clients: tuple[str, ...] = ()
    ports: tuple[tuple[int, int], ...] = ()
    fixed_ports: tuple[int, ...] = ()
    server_ports: tuple[int, ...] = ()
    is_internal: bool = False
    is_outbound_only: bool = False


class AppNetwork(NetworkRights, frozen=True, kw_only=True):
    """One app's part of the `NetworkPolicy`. The jobs of the types in `processes` have those rights instead."""

    processes: dict[str, NetworkRights] = {}
    skips_drains: bool = False
    """Whether the drains of the whole cluster omit its logs."""


class ExtraPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The ports `first` to `last`, inclusive, which the operator has added to `APP_PORTS`."""

    first: int = EXTENSION_PORTS[0]
    last: int = EXTENSION_PORTS[-1]

    def __post_init__(self) -> None:
        if not EXTENSION_PORTS[0] <= self.first < self.last <= EXTENSION_PORTS[-1]:
            raise ValueError(f"must be a range within {EXTENSION_PORTS[0]} to {EXTENSION_PORTS[-1]}")

    @property
    def numbers(self) -> range:
        return range(self.first, self.last + 1)


class NetworkPolicy(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The ports of the cluster's nodes that each app can connect to. Port ranges are inclusive and do not overlap.

    Attributes:
        is_enabled: Close `APP_PORTS`, `ROUTE_PORTS` and `fixed_ports` to apps, except for their `open_ports`.
        fixed_ports: The private ports of apps outside `APP_PORTS`.
        clients: By app ID or `APPID/TYPE`, the opaque names of the clients that its jobs act as, such as their team.
        internal_keys: The keys of `clients` whose jobs reach nothing but their open ports.
        outbound_keys: Those whose jobs also reach the Internet and DNS.
        open_ports: By client, the ports that it can reach over TCP and UDP.
        open_routes: By client, its internal routes beyond `PROXY_PORTS`, whose numbers may also be ports of apps.
        has_app_records: The rules are in the `AppNetwork` records instead, as they are from cluster version 2 on.
        extra_ports: Closed in the same way as `APP_PORTS`.
    """

    is_enabled: bool = False
    fixed_ports: tuple[tuple[int, int], ...] = ()
    clients: dict[str, tuple[str, ...]] = {}
    open_ports: dict[str, tuple[tuple[int, int], ...]] = {}
    open_routes: dict[str, tuple[tuple[int, int], ...]] | msgspec.UnsetType = msgspec.UNSET
    has_app_records: bool = False
    internal_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    outbound_keys: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    extra_ports: ExtraPorts | msgspec.UnsetType = msgspec.UNSET

    @staticmethod
    def of_apps(apps: dict[str, AppNetwork]) -> NetworkPolicy:
        """Combine the records of all apps, which are keyed by app ID."""
        ports: dict[str, list[tuple[int, int]]] = {BACKUP_CLIENT: []}
        routes: dict[str, list[tuple[int, int]]] = {}
        rights = {f"{id}/{type}": item for id, app in apps.items() for type, item in app.processes.items()}
        rights.update(apps)
        for app in rights.values():
            for client in app.admitted_clients:
                ports.setdefault(client, []).extend(app.ports)
            if app.clients:
                ports.setdefault(app.clients[0], []).extend((n, n) for n in app.server_ports if n in PROXY_PORTS)
            for port in app.server_ports:
                if port in INTERNAL_ROUTER_PORTS and port not in PROXY_PORTS:
                    for client in {*app.clients[:1]} | {BACKUP_CLIENT}.intersection(app.admitted_clients):
                        routes.setdefault(client, []).append((port, port))
        return NetworkPolicy(
            is_enabled=True,
            fixed_ports=_merged_ranges([(port, port) for app in apps.values() for port in app.fixed_ports]),
            clients={id: tuple(name for name in app.clients if name in ports) for id, app in sorted(rights.items())},
            internal_keys=tuple(sorted(key for key, item in rights.items() if item.is_internal)) or msgspec.UNSET,
            outbound_keys=tuple(sorted(key for key, item in rights.items() if item.is_outbound_only)) or msgspec.UNSET,
            open_ports={client: _merged_ranges(ranges) for client, ranges in sorted(ports.items())},
            open_routes={client: _merged_ranges(ranges) for client, ranges in sorted(routes.items())} or msgspec.UNSET,
        )


def _merged_ranges(ranges: list[tuple[int, int]]) -> tuple[tuple[int, int], ...]:
    """Merge port ranges. An invalid one is dropped, because the kernel would refuse the rules of all apps."""
    merged: list[tuple[int, int]] = []
    for first, last in sorted(ranges):
        if not 0 < first <= last <= 65535:
            continue
        if merged and first <= merged[-1][1] + 1:
            merged[-1] = (merged[-1][0], max(last, merged[-1][1]))
        else:
            merged.append((first, last))
    return tuple(merged)


LINKS_MAX = 200
_LINK_NETWORK = IPv4Network("198.19.255.0/24")
"""Virtual addresses that never leave a job's namespace. RFC 2544 reserves the range, so it hides no real server."""
_LINK_HOSTNAME = re.compile(r"(?![0-9.]+$)[a-z0-9][a-z0-9._-]{0,252}")


def check_link_names(names: Sequence[tuple[str, int]]) -> None:
    """Validate the host name and port of each link. Raises `Invalid`."""
    if len(names) > LINKS_MAX:
        raise Invalid(f"{len(names)} links exceed the limit of {LINKS_MAX}", hint="remove unused links", field="links")
    for hostname, port in names:
        if not _LINK_HOSTNAME.fullmatch(hostname) or hostname in ("localhost", INTERNAL_ROUTER_HOST):
            hint = "use a name such as api, with lowercase letters, digits, dots, dashes and underscores"
            raise Invalid(f"{hostname[:80]!r} is not allowed as the host name of a link", hint=hint, field="links")
        if not 1 <= port <= 65535:
            raise Invalid(f"link {hostname} has the invalid port {port}", hint="use 1 to 65535", field="links")
        if names.count((hostname, port)) > 1:
            raise Invalid(f"link {hostname}:{port} is defined twice", hint="remove one definition", field="links")


def link_addresses(links: Sequence[JobLink]) -> dict[str, IPv4Address]:
    """Return the virtual address of each host name. Running jobs rely on this order across updates of hostd."""
    return dict(zip(sorted({link.hostname for link in links}), _LINK_NETWORK.hosts(), strict=False))


def link_hosts(links: Sequence[JobLink], ports: Sequence[Port], ip: str) -> str:
    """Return the hosts(5) lines of a job's links. A server may bind or check its own name before it is registered."""
    own_ports = {(port.service, port.target) for port in ports if port.service}
    remote_names = {link.hostname for link in links if (link.service, link.port) not in own_ports}
    return "".join(
        f"{address if name in remote_names else ip}\t{name}\n" for name, address in link_addresses(links).items()
    )


class LayerRef(msgspec.Struct, frozen=True, kw_only=True):
    """A reference to an image layer.

    `url` is `http://HOST:PORT/PATH` or `http[s]://SERVICE.discoverd/PATH`, and is resolved at download time. It may be
    empty if the layer is in the host's image store. `unpacked_max_bytes` limits the unpacked size, and allows one file
    or directory per 16 KiB of that limit. 0 selects the limit for images that the operator imports.
    """

    digest: NameStr
    size_bytes: int
    media_type: NameStr = "application/vnd.oci.image.layer.v1.tar"
    url: LineStr = ""
    unpacked_max_bytes: int = 0


class ImageDefaults(msgspec.Struct, frozen=True, kw_only=True):
    """The defaults that an image sets for its jobs, from its OCI configuration."""

    entrypoint: ArgumentList = ()
    cmd: ArgumentList = ()
    env: Variables = {}
    working_dir: LineStr = "/"
    user: LineStr = ""
    volumes: Annotated[tuple[LineStr, ...], max_items(2048)] = ()
    exposed_ports: Annotated[tuple[NameStr, ...], max_items(65536)] = ()
    stop_signal: NameStr = ""
    labels: Annotated[dict[str, TextStr], max_entries(1024)] = {}
    health_check: HealthCheck | msgspec.UnsetType = msgspec.UNSET

    def stop_signal_number(self) -> int:
        """Return the number of the stop signal, by default SIGTERM. Raises `Invalid` if it is not a signal."""
        text = self.stop_signal.upper().removeprefix("SIG") or "TERM"
        if match := re.fullmatch(r"RT(MIN|MAX)([+-][0-9]{1,2})?", text):
            number = signal.Signals[f"SIGRT{match[1]}"] + int(match[2] or 0)
        else:
            number = int(text if re.fullmatch("[0-9]{1,3}", text) else signal.Signals.__members__.get(f"SIG{text}", 0))
        if not 1 <= number <= 64:
            raise Invalid(f"invalid stop signal {self.stop_signal[:40]!r}", hint="use a name such as SIGTERM")
        return number

    def check_for(self, port: Port) -> HealthCheck:
        """Return the check of a job's first port: the port's own, unless only the image configures one."""
        if self.health_check is msgspec.UNSET or not port.check.is_default or port.protocol != "tcp":
            return port.check
        start_timeout_s = port.check.start_timeout_s or self.health_check.start_timeout_s
        return msgspec.structs.replace(
            self.health_check, start_timeout_s=start_timeout_s, down_timeout_s=port.check.down_timeout_s
        )

    def unmounted_volumes(self, mount_paths: Sequence[str]) -> tuple[str, ...]:
        """Return the image's volume paths that no mount covers. Data written there is deleted with the job."""
        paths = [posixpath.normpath("/" + path.lstrip("/")) for path in self.volumes]
        mount_prefixes = tuple(mount.rstrip("/") + "/" for mount in (*mount_paths, "/dev", "/proc", "/sys"))
        return tuple(path for path in paths if path != "/" and not f"{path}/".startswith(mount_prefixes))


class HostImage(msgspec.Struct, frozen=True, kw_only=True):
    """An image in the host's store. `layers` start with the lowest. `reference` is empty unless it was pulled."""

    name: str
    digest: str
    layers: tuple[LayerRef, ...]
    config: ImageDefaults = ImageDefaults()
    reference: str = ""


class ImageContent(msgspec.Struct, frozen=True, kw_only=True):
    """An image whose layers some host of the cluster has."""

    layers: Annotated[tuple[LayerRef, ...], max_items(512)]
    config: ImageDefaults = ImageDefaults()


class ImageSet(msgspec.Struct, frozen=True, kw_only=True):
    """Platform and on-demand images, by name."""

    images: Annotated[dict[str, ImageContent], max_entries(64)]


class ImageUser(msgspec.Struct, frozen=True, kw_only=True):
    """A user as resolved from an image's /etc/passwd and /etc/group.

    `groups` are the supplementary groups. `home` may be empty.
    """

    uid: int
    gid: int
    home: str = ""
    groups: tuple[int, ...] = ()

    @property
    def numeric(self) -> str:
        """The user in the format of `JobSpec.user`."""
        return ",".join(map(str, (f"{self.uid}:{self.gid}", *self.groups)))


class PruneResult(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `hostd image prune`: bytes of blobs and partial downloads, and the number of unpacked layers."""

    freed_bytes: int
    layer_count: int


class VolumeMount(msgspec.Struct, frozen=True, kw_only=True):
    """A mount of a named, persistent directory on this host. It is created on first use and outlives the job.

    `size_bytes` limits the volume's size. An existing, smaller volume grows if no job has it mounted. With 0, a new
    volume is limited only by the host's disk. A volume that was created without a limit stays unlimited.

    `is_exclusive` prevents other jobs from mounting it at the same time, as a database requires. Volumes are shared by
    default, so that a successor can start while its predecessor is still running.

    A name that contains an ID (`VolumeName`) is never created on first use: the launch fails with `VolumeMissing`.

    `kept_paths` are files and directories elsewhere in an app's jobs that the controller links into the volume. A
    directory ends with a slash. hostd ignores them.
    """

    name: NameStr
    path: LineStr
    is_read_only: bool = False
    is_exclusive: bool = False
    size_bytes: int = 0
    kept_paths: Annotated[tuple[NameStr, ...], max_items(16)] | msgspec.UnsetType = msgspec.UNSET


SNAPSHOT_OUTCOMES_FILE = "volume-snapshots.json"
SNAPSHOT_OUTCOME_HEADER = "snapshot-outcome"
PAUSE_LIMIT_MAX_S = 600
PauseSeconds = Annotated[float, msgspec.Meta(ge=0, le=PAUSE_LIMIT_MAX_S)]


class SnapshotOutcome(msgspec.Struct, frozen=True, kw_only=True):
    """Whether a backup reads a volume as of one instant. Otherwise it reads the volume in use, and `error` says why.

    The instant has all writes from before `started_at`, which is 0 if hostd is of release 1.0.0.
    """

    is_instant: bool = False
    started_at: float = 0
    pause_s: float = 0
    error: str = ""


class BindMount(msgspec.Struct, frozen=True, kw_only=True):
    """A host path mounted into the job. This is privileged and reserved for the platform's own jobs."""

    source: LineStr
    path: LineStr
    is_read_only: bool = True


def check_mounts(volumes: Sequence[VolumeMount], bind_mounts: Sequence[BindMount] = ()) -> None:
    """Validate a job's mount paths and volume sizes. Raises `Invalid`."""
    from rootfs.errors import NameInvalid  # imported here to keep the startup of the CLIs fast
    from rootfs.mounts import check_target

    paths = [*(volume.path for volume in volumes), *(mount.path for mount in bind_mounts)]
    try:
        targets = Counter(map(check_target, paths))
    except NameInvalid as error:
        raise Invalid(str(error), hint=error.hint) from error
    if duplicates := [path for path, count in targets.items() if count > 1]:
        raise Invalid(f"more than one mount at {min(duplicates)}")
    for volume in volumes:
        if volume.size_bytes and not VOLUME_MIN_BYTES <= volume.size_bytes <= VOLUME_MAX_BYTES:
            raise Invalid(
                f"volumes.size_bytes: invalid value {volume.size_bytes}",
                hint="expected 0 (no limit), or 16 MiB to 16 TiB",
                field="volumes.size_bytes",
            )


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


class Resources(msgspec.Struct, frozen=True, kw_only=True):
    """The resource limits of a job.

    `cpu_weight` is a weight, where 1000 is one full share. `cpu_quota_millicores` is a hard limit, or 0 for none.
    The CPU and I/O weights are scaled by the job's class (`hostd.runtime.cgroup.classes`).

    A job with `is_batch` can be repeated, as a build can. It waits until the node can spare memory, and may get less
    than `memory_bytes`, with swap for the rest. It finds both in `MEMORY_LIMIT_BYTES` and `SWAP_LIMIT_BYTES`.

    `swap_bytes` is allowed in addition to `memory_bytes`. `shm_bytes` is the size of `/dev/shm`, which counts as
    memory.

    `io_weight` (1 to 1000) and the I/O limits (0 for none) apply to the disk that holds the state directory. On cgroup
    v1 they do not cover buffered writes. `temp_disk_bytes` limits everything that the job writes outside its volumes,
    including `/tmp`. That data is deleted when the job ends.
    """

    memory_bytes: int = 1024 * MIB
    swap_bytes: int = 0
    temp_disk_bytes: int = 4096 * MIB
    shm_bytes: int = 64 * MIB
    cpu_weight: int = 1000
    cpu_quota_millicores: int = 0
    is_batch: bool = False
    pids_max: int = 1024
    open_files_max: int = 10000
    io_weight: int = 100
    io_read_bytes_per_s: int = 0
    io_write_bytes_per_s: int = 0
    io_read_ops_per_s: int = 0
    io_write_ops_per_s: int = 0


def open_files_limit(resources: Resources) -> int:
    """Return a job's RLIMIT_NOFILE. The default grows with its memory limit, and any other value is exact."""
    if resources.open_files_max != Resources().open_files_max:
        return resources.open_files_max
    _, highest, _ = _RESOURCE_RANGES["open_files_max"]
    return max(resources.open_files_max, min(highest, resources.memory_bytes // MIB * OPEN_FILES_PER_MIB))


def check_resources(resources: Resources) -> None:
    """Reject limits that are out of range on every host. Raises `Invalid`."""
    for name, (low, high, allowed) in _RESOURCE_RANGES.items():
        if not low <= (value := getattr(resources, name)) <= high:
            raise _out_of_range(name, value, allowed)
    for name, (low, high, allowed) in _OPTIONAL_RESOURCE_RANGES.items():
        if (value := getattr(resources, name)) and not low <= value <= high:
            raise _out_of_range(name, value, f"{allowed}, or 0 for no limit")


def _out_of_range(resource: str, value: int, allowed: str) -> Invalid:
    field = f"resources.{resource}"
    amount = str(value)
    if resource.endswith("_bytes"):
        amount = f"{value} bytes" if value % MIB else f"{value // MIB} MiB"
    return Invalid(f"{field}: {amount} is outside the allowed range of {allowed}", field=field)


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
    """The only reachable TCP port of a job that did not listen on its `PORT`, while it started or was stopped."""
    loopback_ports: tuple[int, ...] | msgspec.UnsetType = msgspec.UNSET
    """The lowest TCP ports of a job that listened only on loopback while it started."""
    health_problem: str | msgspec.UnsetType = msgspec.UNSET
    """Why a job that was up no longer is. With `is_up`, why it fails its visitors, if no other job does better."""
    memory_grant: MemoryGrant | msgspec.UnsetType = msgspec.UNSET


class Pressure(msgspec.Struct, frozen=True, kw_only=True):
    """Total time during which some tasks, or all tasks, were stalled (the kernel's pressure stall information, PSI)."""

    some_s: float
    full_s: float


class Usage(msgspec.Struct, frozen=True, kw_only=True):
    """A job's current and cumulative resource usage. A value is 0 if the kernel does not report it.

    `memory_bytes` excludes page cache that can be reclaimed immediately. `refused_fork_count` counts the processes and
    threads that the PID limit prevented.
    """

    memory_bytes: int = 0
    cpu_s: float = 0.0
    cpu_throttled_s: float = 0.0
    pids: int = 0
    io_read_bytes: int = 0
    io_write_bytes: int = 0
    io_read_ops: int = 0
    io_write_ops: int = 0
    oom_kill_count: int = msgspec.field(default=0, name="oom_kills")
    refused_fork_count: int = msgspec.field(default=0, name="forks_refused")


class JobStats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of one running job. `network_*` are its veth's counters, and `log_bytes` is its total output.

    `anon_memory_bytes` is its memory without any page cache, which a second such job would need too.
    """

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
    anon_memory_bytes: int | msgspec.UnsetType = msgspec.UNSET
    pressure: dict[str, Pressure] = {}


class NodeStats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of the node. `cpu_s` is the busy time of all cores since boot."""

    cpus: int
    cpu_s: float
    memory_bytes: int
    memory_available_bytes: int
    disk_bytes: int
    disk_free_bytes: int
    netns_pool_size: int
    netns_pool_target_size: int
    hostd_memory_bytes: int
    hostd_cpu_s: float
    spawner_memory_bytes: int
    spawner_cpu_s: float
    pressure: dict[str, Pressure] = {}
    swap_bytes: int | msgspec.UnsetType = msgspec.UNSET

    @property
    def memory_spare_bytes(self) -> int:
        """The available memory beyond the node's reserve. It can be negative."""
        return self.memory_available_bytes - memory_reserve_bytes(self.memory_bytes)


class RouteStats(msgspec.Struct, frozen=True, kw_only=True):
    """One route's traffic through a host's router, since that router started. `app` is the app's name.

    A connection on a TCP route counts as a request. `response_counts` are by status class, such as `5xx`.
    `error_counts` are by the stage that failed, `connect` or `response`. `response_time_s` is the moving average of the
    time until the response's headers, over about 1024 requests.
    """

    app: str
    route: str
    request_count: int
    active_count: int
    response_counts: dict[str, int]
    error_counts: dict[str, int]
    received_bytes: int
    sent_bytes: int
    response_time_s: float | None
    app_id: str = ""
    route_id: str = ""
    latency_counts: LatencyCounts = ()


SAMPLE_INTERVAL_S = 10
HISTORY_POINT_COUNTS = {SAMPLE_INTERVAL_S: 366, 300: 289, 3600: 721}
"""The periods that a node keeps, by their length in seconds: a little more than an hour, a day and 30 days."""
HISTORY_DELAY_S = SAMPLE_INTERVAL_S + 2
"""The time until a moment has been sampled and stored."""
NODE_SERIES = ""
"""The series of the node as a whole. Every other series is named by an app's ID."""


class UsageSums(msgspec.Struct, frozen=True, omit_defaults=True):
    """What an app or a node used during `duration_ms`. The sums of consecutive periods can be added.

    `error_count` counts 5xx responses. `latency_ms` is the total of `timed_request_count` requests, estimated from
    `RouteStats.response_time_s`. `memory_byte_s` is memory multiplied by time.
    """

    duration_ms: int = 0
    request_count: int = 0
    error_count: int = 0
    timed_request_count: int = 0
    latency_ms: int = 0
    cpu_us: int = 0
    memory_byte_s: int = 0
    latency_counts: LatencyCounts = ()

    def __add__(self, other: UsageSums) -> UsageSums:
        sums = UsageSums(*map(operator.add, self.scalars(), other.scalars()))
        return msgspec.structs.replace(sums, latency_counts=histogram.add((self.latency_counts, other.latency_counts)))

    def scalars(self) -> tuple[int, ...]:
        """Return all fields but the histogram."""
        return msgspec.structs.astuple(self)[:-1]


class UsageReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's last sample and running totals, by series. A total lasts while hostd runs the app's jobs or routes."""

    node: NodeStats
    latest: dict[str, UsageSums]
    totals: dict[str, UsageSums]


class Stats(msgspec.Struct, frozen=True, kw_only=True):
    """A sample of the node and its jobs, taken at `timestamp` (Unix time). Rates are computed from two samples."""

    timestamp: float
    node: NodeStats
    jobs: tuple[JobStats, ...]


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


LOG_DRAIN_PORTS = {"syslog+tls": 6514, "https": 443, "http": 80}
"""The URL schemes of log drains, with their default ports."""


class LogDrain(msgspec.Struct, frozen=True, kw_only=True):
    """A receiver of an app's logs, or of all apps' logs if `app_id` is empty. `url` and `headers` are secret.

    A drain never changes. `ca_pem` replaces the host's trusted CAs if it is set.
    """

    id: str
    app_id: str
    url: str
    headers: dict[str, str] = {}
    ca_pem: str = ""

    def __repr__(self) -> str:
        return f"LogDrain(id={self.id!r})"


class LogDrainProgress(msgspec.Struct, frozen=True, kw_only=True):
    """The state of a drain on one node. `error` is empty unless the last attempt failed. Sizes are of raw output."""

    has_connected: bool = False
    error: str = ""
    sent_line_count: int = 0
    pending_bytes: int = 0
    dropped_bytes: int = 0


SHORT_LINE_LENGTH_MAX = 4000


class LogKey(NamedTuple):
    """A place in the merged log of several jobs. A timestamp alone sorts before all lines with that timestamp."""

    timestamp: Annotated[float, msgspec.Meta(ge=0, le=1e11)]
    job_id: str = ""
    sequence: int = 0


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    """One line of a job's log.

    `stream` is 1 for stdout, 2 for stderr and 0 for hostd. `sequence` is the log position after the line. `timestamp`
    is in seconds since the epoch.
    """

    job_id: str
    sequence: int
    timestamp: float
    stream: int
    text: str
    labels: dict[str, str] = {}

    @property
    def key(self) -> LogKey:
        return LogKey(self.timestamp, self.job_id, self.sequence)

    def shortened(self) -> LogLine:
        """Replace the text beyond `SHORT_LINE_LENGTH_MAX` characters with a note."""
        if (excess := len(self.text) - SHORT_LINE_LENGTH_MAX) <= 0:
            return self
        return msgspec.structs.replace(self, text=f"{self.text[:-excess]} [{excess} more characters in `flynn log`]")


class LogPeriod(NamedTuple):
    """The log lines written from `since_ms` and before `until_ms`, in milliseconds since the epoch. 0 is no bound."""

    since_ms: int = 0
    until_ms: int = 0

    def query(self) -> dict[str, str]:
        """Return the query parameters that select this period. A server of release 1.0.0 ignores them."""
        return {name: str(time_ms) for name, time_ms in self._asdict().items() if time_ms}

    def includes(self, line: LogLine) -> bool:
        """Return whether a line is in the period. A warning without a job ID always is."""
        return not line.job_id or self.since_ms / 1000 <= line.timestamp < (self.until_ms / 1000 or math.inf)


ALL_TIME = LogPeriod()
LOG_BUFFER_MIN_BYTES = 16 * 1024
"""A line up to this size is never split, however small the buffer of a log stream is."""
LOG_TAIL_MAX_BYTES = 32 * MIB
LOG_TAIL_MIN_BYTES = MIB // 4
ALL_LOG_TAILS_MAX_BYTES = 96 * MIB
_LOG_LINE_OVERHEAD_BYTES = 464


class LogTail:
    """The last `line_count` lines of a log, or as many as fit into about `LOG_TAIL_MAX_BYTES` of memory.

    While the tails of this process exceed `ALL_LOG_TAILS_MAX_BYTES`, a growing one gets only `LOG_TAIL_MIN_BYTES`.
    The caller must close it.
    """

    _total_bytes: ClassVar[int] = 0

    def __init__(self, line_count: int) -> None:
        self._line_count = line_count
        self._lines: deque[LogLine] = deque()
        self._size_bytes = 0
        self._has_dropped = False

    def append(self, line: LogLine) -> None:
        """Add the newest line. A warning of another tail is replaced by this one's."""
        if not line.job_id:
            self._has_dropped = True
            return
        self._lines.append(line)
        self._resize(sys.getsizeof(line.text) + _LOG_LINE_OVERHEAD_BYTES)
        while len(self._lines) > self._line_count or (len(self._lines) > 1 and self._is_too_large()):
            self._resize(-sys.getsizeof(self._lines.popleft().text) - _LOG_LINE_OVERHEAD_BYTES)
            self._has_dropped = True

    def _is_too_large(self) -> bool:
        is_memory_short = LogTail._total_bytes > ALL_LOG_TAILS_MAX_BYTES
        return self._size_bytes > (LOG_TAIL_MIN_BYTES if is_memory_short else LOG_TAIL_MAX_BYTES)

    def _resize(self, change_bytes: int) -> None:
        self._size_bytes += change_bytes
        LogTail._total_bytes += change_bytes

    def close(self) -> None:
        """Drop the lines, and leave their memory to other tails."""
        self._lines.clear()
        self._resize(-self._size_bytes)

    def __iter__(self) -> Iterator[LogLine]:
        """Yield the lines. If some did not fit, a warning without a job ID comes first."""
        if self._has_dropped and 0 < len(self._lines) < self._line_count:
            text = f"Warning: only the last {len(self._lines)} lines fit into memory. Omit the count to get all lines."
            yield LogLine(job_id="", sequence=0, timestamp=self._lines[0].timestamp, stream=0, text=text)
        yield from self._lines


class LogSearch(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A page of the lines that contain `text`, ignoring case. Empty fields match every line.

    With `since` (inclusive), the page has the oldest `limit` matches, and otherwise the newest. `before` is exclusive.
    """

    text: Annotated[str, msgspec.Meta(max_length=200)] = ""
    job_id: Annotated[str, msgspec.Meta(max_length=63)] = ""
    stream: Annotated[int, msgspec.Meta(ge=0, le=2)] | None = None
    since: LogKey | None = None
    before: LogKey | None = None
    limit: Annotated[int, msgspec.Meta(ge=1, le=1000)] = 300

    @classmethod
    def from_json(cls, text: str) -> LogSearch:
        """Decode a search. Raises `Invalid`."""
        try:
            return decode_strict(text, cls)
        except DECODE_ERRORS as error:
            raise Invalid(f"invalid log search: {error}") from None

    def to_json(self) -> str:
        return msgspec.json.encode(self).decode()

    def matches_output(self, stream: int, text: str) -> bool:
        return self.stream in (None, stream) and self.text.casefold() in text.casefold()

    def matches(self, line: LogLine) -> bool:
        return (
            self.job_id in ("", line.job_id)
            and self.matches_output(line.stream, line.text)
            and (self.since is None or line.key >= self.since)
            and (self.before is None or line.key < self.before)
        )

    def page_of(self, matches: Sequence[LogLine]) -> list[LogLine]:
        """Return the matches that belong on the page, oldest first."""
        lines = sorted(matches, key=operator.attrgetter(*LogKey._fields))
        return lines[: self.limit] if self.since else lines[-self.limit :]


class SignalRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A signal to send to a job, 1 to 64."""

    number: int


class Condition(msgspec.Struct, frozen=True):
    """A problem with a node, an app or the cluster.

    `kind` is a stable name for programs, such as `disk` or `clock`. `message` names the object and the reason, and
    `hint` gives the next step. The scheduler avoids a node that has a condition with `blocks_placement`.
    `node` and `app` are names, and are empty if the condition concerns no single node or app.
    `subject` distinguishes conditions with the same kind, node and app, for example by a volume's name.
    `causes` names what could explain it. It gets no alert of its own while one of those is down or has planned work.
    """

    kind: str
    message: str
    hint: str = ""
    blocks_placement: bool = False
    node: str = ""
    app: str = ""
    subject: str = ""
    causes: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    is_outage: bool | msgspec.UnsetType = msgspec.UNSET
    """Whether the app serves nothing, which makes a problem of any kind critical."""


def node_cause(node: str) -> str:
    """Return the cause that stands for the absence of a node."""
    return f"node/{node}"


def server_cause(appliance_id: str) -> str:
    """Return the cause that stands for an outage of a database server."""
    return f"server/{appliance_id}"


def restart_cause(appliance_id: str) -> str:
    """Return the cause that stands for a planned restart of a database server."""
    return f"restart/{appliance_id}"


class Silence(msgspec.Struct, frozen=True, kw_only=True):
    """An order to send no new alerts about some problems until `expires_at`.

    `work` is `drain`, `join`, `restart`, `restore`, `rotate` or `update`, or empty for a user's silence. `app` (a
    name), `kind` and `cause` each narrow it, unless they are empty.
    """

    id: str
    reason: str
    work: str = ""
    app: str = ""
    kind: str = ""
    cause: str = ""
    created_by: str = ""
    expires_at: float = 0

    @property
    def scope(self) -> str:
        """A description of what it covers."""
        if self.work:
            return f"effects of the {self.work}" + (f" of app {self.app}" if self.app else "")
        parts = (self.app and f"app {self.app}", self.cause.replace("/", " "), self.kind and f"kind {self.kind}")
        return ", ".join(filter(None, parts)) or "all problems"


class PatchOptions(msgspec.Struct, frozen=True, kw_only=True):
    """The options of `hostd patch`. `timeout_s` limits each wait for a node."""

    reboot: Literal["if-needed", "always", "never"] = "if-needed"
    has_images: bool = True
    allows_downtime: bool = False
    timeout_s: int = 1200

    def flags(self) -> list[str]:
        """Return the command-line options that differ from the defaults."""
        flags = {
            f"--reboot {self.reboot}": self.reboot != PatchOptions().reboot,
            "--no-images": not self.has_images,
            "--allow-downtime": self.allows_downtime,
            f"--timeout {self.timeout_s}": self.timeout_s != PatchOptions().timeout_s,
        }
        return [flag for flag, is_set in flags.items() if is_set]


class PatchRun(msgspec.Struct, frozen=True, kw_only=True):
    """One pass of `hostd patch` over the cluster. It is complete without `nodes`, and has stopped if it has an `error`.

    Attributes:
        nodes: The remaining nodes. The first has the turn, and the following attributes describe it.
        has_drained: Whether the run, and not the operator, keeps it drained.
        boot_id: Its boot ID before the reboot.
        pinned_apps: By ID, the names of the apps and database servers that were still up on it after the drain.
        known_network_problems: By node, those from before the run's first change. `None` until they are recorded.
        closes_at: The end of the weekly window, or 0 for a run that the operator has started.
    """

    id: str
    options: PatchOptions = PatchOptions()
    nodes: tuple[str, ...] = ()
    step: Literal["prepare", "drain", "upgrade", "reboot", "check", "images"] = "prepare"
    has_drained: bool = False
    boot_id: str = ""
    pinned_apps: dict[str, str] = {}
    known_network_problems: dict[str, tuple[str, ...]] | None = None
    closes_at: float = 0
    log: tuple[str, ...] = ()
    error: str = ""

    @property
    def is_active(self) -> bool:
        """Whether it is neither complete nor stopped."""
        return bool(self.nodes) and not self.error

    @property
    def has_unchecked_node(self) -> bool:
        """Whether work on the first node has begun, and that node has not passed its checks since."""
        has_begun = self.has_drained or bool(self.pinned_apps) or self.step not in ("prepare", "images")
        return bool(self.nodes) and has_begun


class PatchWindow(msgspec.Struct, frozen=True, kw_only=True):
    """A weekly period that opens `offset_s` after Monday, 00:00 UTC. `used_at` is the last opening that had a run."""

    offset_s: Annotated[int, msgspec.Meta(ge=0, lt=7 * 86400)] = 0
    duration_s: int = 0
    options: PatchOptions = PatchOptions()
    used_at: int = 0

    def last_opening_at(self, now_s: float) -> int:
        """Return the latest opening that is not after `now_s`."""
        first_opening_at = 4 * 86400 + self.offset_s  # The epoch began on a Thursday.
        return int(now_s) - (int(now_s) - first_opening_at) % (7 * 86400)


def serious_conditions(meta: dict[str, str]) -> tuple[Condition, ...]:
    """Return the conditions in the metadata of a `hostd` service instance: the blocking ones, and `clock`."""
    try:
        return msgspec.json.decode(meta.get("conditions", "[]"), type=tuple[Condition, ...])
    except msgspec.MsgspecError:
        return ()


class HostStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The status of a host.

    Other nodes reach the host at `host_ip`, and external clients at `external_ip`. The two differ only on a mesh.
    `network_problems` describes host settings that interfere with the jobs' network, each with a remedy.
    `version` is the release number, such as `0.2.0`. `version_id` is a hash of the installed source, and is empty if
    hostd runs from a checkout.

    `uuid` is the node's random ID. `cluster_id` never changes. `generation` is an opaque string that changes when the
    cluster has a forced recovery or a restore. Both are empty until a new cluster's store has started.
    """

    host_id: str
    uuid: str = ""
    cluster_id: str = ""
    generation: str = ""
    version: str
    version_id: str = ""
    host_ip: str
    external_ip: str = ""
    subnet: str
    bridge: str
    nat_backend: str
    cgroup_version: int
    running_job_count: int = msgspec.field(name="jobs_running")
    discovery: str
    gateway: str = ""
    run_dir: str = ""
    features: dict[str, str] = {}
    sysctls: dict[str, str] = {}
    network_problems: tuple[str, ...] = ()
    conditions: tuple[Condition, ...] = ()


class Node(msgspec.Struct, frozen=True, kw_only=True):
    """A host that belongs to the cluster, whether it is up or not. It is stored in the table `NODES`.

    A node that `is_draining` gets no new jobs, and the controller moves its existing jobs. On a mesh, `mesh_key` is its
    WireGuard public key and `endpoint` is its UDP ADDRESS:PORT.

    `id` is the readable name, which a later node may reuse. `uuid` is the random identity, which is never reused.
    `certificate` is the PEM of the node's own key. `address_serial` counts its address changes. A node that
    `is_superseded` belongs to an earlier generation. It is listed until it is removed, but is not a member.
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


class FloatingAddress(msgspec.Struct, frozen=True):
    """The cluster's address for visitors: an IPv4 address, or with a hook also the name of a DNS record."""

    address: str
    has_hook: bool = False


class AddressHolder(msgspec.Struct, frozen=True):
    """The node that holds the floating address. It `has_traffic` once it has announced that, and its hook has run."""

    node: str
    has_traffic: bool = False


class ClusterRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity of the cluster. All fields are empty before the first node has written it.

    `generation` is `NUMBER-RANDOM`. `store_id` is the Raft cluster in which the generation began, empty with an
    external etcd. `removed_nodes` are the most recently removed nodes, oldest first.
    """

    id: str = ""
    generation: str = ""
    store_id: str = ""
    removed_nodes: tuple[Node, ...] = ()


class ClusterVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The level of data that every node can read. See `hostd.cluster_version`."""

    number: int


class NodeVersion(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster version that a node will always be able to read, and why that is not yet a higher one."""

    number: int
    waiting_for: str = ""


class Roster(msgspec.Struct, frozen=True, kw_only=True):
    """The cluster and its nodes by name, as of a revision of the store."""

    cluster: ClusterRecord = ClusterRecord()
    nodes: dict[str, Node] = {}
    revision: int = 0

    @property
    def members(self) -> dict[str, Node]:
        """Return the nodes of the current generation by name."""
        return {name: node for name, node in self.nodes.items() if not node.is_superseded}


MembershipStatus = Literal["member", "removed", "superseded", "replaced", "unknown"]
"""A node's membership status in a cluster. `replaced` means that another node now has its name."""


class Greeting(msgspec.Struct, frozen=True, kw_only=True):
    """A node's current address, as it announces it to a peer."""

    address: NameStr
    address_serial: int

    def __post_init__(self) -> None:
        IPv4Address(self.address)


class GreetingReply(msgspec.Struct, frozen=True, kw_only=True):
    """The caller's membership status and, for a member only, the peer's roster."""

    membership_status: MembershipStatus
    roster: Roster | None = None


class NodeStatus(Node, frozen=True, kw_only=True):
    """A node's status as observed by another node.

    `raft_role` is `leader`, `voter`, `learner` or empty. It is `external` if the cluster uses an external etcd.
    """

    is_up: bool = False
    raft_role: str = ""


DATABASE_RESTART_NOTICE = "Each database that restarts or moves will be unavailable briefly, and closes its sessions."
"""Printed by the commands that interrupt databases."""
DRILL_NOTICE = (
    "This cluster is a drill. It was restored without workers, schedules, alert channels, log drains, webhooks, "
    "ACME and access to a bucket."
)


class StoreView(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the cluster, read from the store by a node that is in contact with a quorum.

    `services` maps `hostd` and each platform service to the nodes where it is up. `controller_leader` is a node name,
    or empty. `problems` are the conditions stored in the table `PROBLEMS`.
    """

    is_external: bool = False
    members: tuple[StoreMember, ...]
    services: dict[str, tuple[str, ...]]
    controller_leader: str
    problems: tuple[Condition, ...] = ()
    is_drill: bool | msgspec.UnsetType = msgspec.UNSET


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report on its own state.

    `clock_offsets_s` is how far the clock of each node that responds to probes is ahead of this node's. `store` is
    `None` if the node runs no discovery or cannot read the store. `store_error` then has the reason.
    """

    host_id: str
    version: str
    running_job_count: int = msgspec.field(default=0, name="jobs_running")
    disk_bytes: int = 0
    disk_free_bytes: int = 0
    memory_bytes: int = 0
    memory_available_bytes: int = 0
    job_memory_bytes: dict[str, int] | msgspec.UnsetType = msgspec.UNSET
    """By job ID, for the jobs that use the most."""
    conditions: tuple[Condition, ...] = ()
    network_problems: tuple[str, ...] = ()
    clock_offsets_s: dict[str, float] = {}
    store: StoreView | None = None
    store_error: str = ""


class ClusterReport(msgspec.Struct, frozen=True, kw_only=True):
    """The nodes known to the node `host_id`, and the reports of those that responded, by name."""

    host_id: str
    nodes: tuple[Node, ...]
    reports: dict[str, NodeReport]

    @property
    def local_report(self) -> NodeReport:
        """The report of the node that collected the others."""
        return self.reports[self.host_id]

    @property
    def store(self) -> StoreView | None:
        """The local node's view of the store, or else that of any other node."""
        return next((report.store for report in (self.local_report, *self.reports.values()) if report.store), None)


class JoinTokenRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for a `JoinToken` that is valid for `ttl_s` seconds."""

    ttl_s: int = msgspec.field(name="valid_s", default=3600)


class JoinToken(msgspec.Struct, frozen=True, kw_only=True):
    """A URL and a secret that let one host join the cluster until `expires_at` (seconds since the epoch)."""

    url: str
    secret: str
    expires_at: float
    command: str = ""
    """The shell command that uses the token. Older daemons omit it."""


class NewCa(msgspec.Struct, frozen=True, kw_only=True):
    """The CA that replaces the cluster's current CA. All fields are PEM.

    `probe_certificate` is a certificate with its key from the CA that is being replaced, to verify that nodes
    refuse it afterwards.
    """

    certificate: TextStr
    key: TextStr = ""
    probe_certificate: TextStr = ""


class JoinRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A host's request to join the cluster, with its preferred name and its mesh parameters.

    `secret` is random and known only to this host. A repeated request must have the same one. `previous_uuid` is the
    host's former ID, if it was a node before.
    """

    host_id: NameStr
    uuid: NameStr
    certificate: TextStr
    secret: NameStr
    address: NameStr
    mesh_key: NameStr
    mesh_port: int
    previous_uuid: NameStr = ""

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
    """The response to a `JoinRequest`: the new node's name, the CA with its key, and the roster.

    `store`, `store_ca` and `store_cert` are empty unless the cluster uses an external etcd. `mesh_subnet` is the
    address range of the mesh, or empty if there is none.
    """

    host_id: str
    ca_pem: str = msgspec.field(name="authority")
    ca_key_pem: str = msgspec.field(name="authority_key")
    roster: Roster
    store: str = ""
    store_ca: str = ""
    store_cert: str = ""
    mesh_subnet: str = ""


def is_volume_smaller(real_bytes: int, wanted_bytes: int) -> bool:
    """Return whether a volume can still grow towards a size. ext4 omits a last block group that is very small."""
    return wanted_bytes - real_bytes >= (MIB if real_bytes % (128 * MIB) else 16 * MIB)


class VolumeUsage(msgspec.Struct, frozen=True, kw_only=True):
    """The usage of a volume, as `df` and `df -i` show it in a job. The file system itself takes some of the size."""

    used_bytes: int
    available_bytes: int
    used_percent: int
    inodes_used_percent: int


class Volume(msgspec.Struct, frozen=True, kw_only=True):
    """A persistent directory on this host.

    `used_by` lists the jobs that have it mounted. `size_bytes` is its capacity, or 0 if only the host's disk limits it.
    `is_placeholder` is set while it is only reserved. Its first mount then sets its size and initial content.
    `usage` is set on request, if the volume has a size and can be measured.
    """

    name: str
    path: str
    used_by: tuple[str, ...] = ()
    size_bytes: int = 0
    app: str = ""
    is_placeholder: bool = False
    usage: VolumeUsage | msgspec.UnsetType = msgspec.UNSET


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
    """Split a volume's name on a host. Return `None` if it contains no ID."""
    match = _VOLUME_WITH_ID.fullmatch(text)
    return VolumeName(*match.groups("")) if match else None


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


class VolumeMove(msgspec.Struct, frozen=True, kw_only=True):
    """A move in progress: the target host, and the ID that the volume will have there."""

    host_id: str
    id: str


class VolumeRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The identity and location of an app's volume. The controller writes it, and `hostd remove` reads it.

    `state` is `new` until a host has durably created the volume, and no job mounts it before that. It is `missing`
    if `host_id` responded and did not have it. `error` is the error of the last move or resize. `obsolete_copies` maps
    the names of replaced copies that are still to be deleted to their hosts.
    """

    app_id: str
    app_name: str
    name: str
    id: str
    host_id: str = ""
    state: Literal["new", "ready", "missing"] = "new"
    move: VolumeMove | None = None
    error: str = ""
    obsolete_copies: dict[str, str] = {}
    first_app_name: str | msgspec.UnsetType = msgspec.UNSET
    """Set once the app is renamed. A mounted volume cannot be renamed, so its name on the host stays the same."""
    growing_to_bytes: int | msgspec.UnsetType = msgspec.UNSET
    """Set while the leader stops the volume's jobs and enlarges it, which its node cannot do while it is in use."""

    @property
    def is_offline(self) -> bool:
        """Whether no job may mount it, because it is being moved or enlarged."""
        return bool(self.move or self.growing_to_bytes)

    @property
    def is_database_member(self) -> bool:
        """Whether it is named like the volume of a database member or a backup store."""
        return re.fullmatch(f"{DATABASE_MEMBER_PREFIX}[0-9]+", self.name) is not None

    @property
    def app_on_host(self) -> str:
        return self.first_app_name or self.app_name

    @property
    def name_on_host(self) -> str:
        return str(VolumeName(self.app_on_host, self.name, self.id))

    @property
    def has_data(self) -> bool:
        """Whether this volume holds data that cannot be recreated."""
        return self.state != "new" and self.name != BUILD_CACHE_VOLUME


class PortWithdrawal(msgspec.Struct, frozen=True, kw_only=True):
    """TCP ports at a node's address, whose instances were deregistered because their jobs are about to stop."""

    host: NameStr
    ports: Annotated[tuple[int, ...], max_items(65535)]


class LayerList(msgspec.Struct, frozen=True, kw_only=True):
    """The layers of a job that is about to start."""

    layers: Annotated[tuple[LayerRef, ...], max_items(512)]


class VolumeSource(msgspec.Struct, frozen=True, kw_only=True):
    """A volume on another node."""

    host_id: NameStr
    name: NameStr


class NewVolumeClone(msgspec.Struct, frozen=True, kw_only=True):
    """A request to copy a volume to the new volume `name` on the same host."""

    name: NameStr
    pause_max_s: PauseSeconds
    requires_reflink: bool = False


def snapshot_reserve_bytes(disk_bytes: int) -> int:
    """Return the space that snapshots and clones must leave free, for the writes of all volumes on a disk."""
    return min(disk_bytes // 10, 4096 * MIB)


class CloneSpace(msgspec.Struct, frozen=True, kw_only=True):
    """The space that a clone needs at first, which is 0 if it shares blocks, and the space that clones may use."""

    needed_bytes: int
    available_bytes: int


class VolumeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """A point-in-time copy of a volume. `frozen_job_ids` lists the jobs that could not write during the copy."""

    volume: str
    name: str
    created_at: float
    frozen_job_ids: tuple[str, ...] = ()


class DiskUsageEntry(msgspec.Struct, frozen=True, kw_only=True):
    """The disk space used by one kind of object, and how much of it garbage collection would free now."""

    kind: str
    count: int
    size_bytes: int
    reclaimable_bytes: int = 0


class RemovedObject(msgspec.Struct, frozen=True, kw_only=True):
    """An object that garbage collection removed, and the disk space that it used."""

    kind: str
    name: str
    size_bytes: int


class JoinTokenRecord(msgspec.Struct, frozen=True):
    """A token in the store: the node that issued it and, once used, the new node and the hash of its secret."""

    issuer_uuid: str
    node: Node | None = None
    secret_hash: str = ""
