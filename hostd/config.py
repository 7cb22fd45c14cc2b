"""hostd's settings, and the paths derived from them.

The settings are read once at startup and passed down as a `HostdConfig`. Several nodes on one machine must differ in
`state_dir`, `run_dir`, `bridge`, `subnet`, `nat_name`, `cgroup_parent` and `host_id`.
"""

from __future__ import annotations

import ipaddress
import os
import re
import socket
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from discovery.kit import config
from discovery.kit.config import Setting
from discovery.wire.errors import Invalid, Unavailable
from hostd.types.network import APP_PORTS, PROXY_PORTS
from rootfs.types import DEBIAN_SUITE

DEFAULT_FILE = Path("/etc/hostd/hostd.toml")
DEFAULT_RUN_DIR = Path("/run/hostd")
ANY_ADDRESS = "0.0.0.0"  # noqa: S104 — compared, not bound
_HOST_PLACEHOLDER = "host"
"""In a listen address, stands for `host_ip` and restricts the port to the cluster's nodes."""
DEFAULT_ELECTION_TIMEOUT_S = 0.5
_ELECTION_TIMEOUT_MAX_S = 2.5
"""Above this, the loss of the store's leader would usually fence all singletons (`hostd.node.registry`)."""
_UNIX_PATH_MAX_BYTES = 107
_MESH_FILE_NAME = "mesh"
MALLOC_ENV = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": "1048576",
    "MALLOC_MMAP_THRESHOLD_": "327680",
}
"""glibc settings that release freed memory to the kernel. By default, hostd retains 16 MiB after it unpacks an image.

Both thresholds exceed the 256 KiB that asyncio allocates for each read from a socket, and for each TLS connection.
Otherwise every read would map and unmap memory.
"""


def _pattern_parser(pattern: str, hint: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(hint)
        return text

    return parse


_parse_name = _pattern_parser(r"[a-z0-9][a-z0-9_-]{0,31}", "must be 1 to 32 characters of a-z 0-9 - _")
_parse_nat_name = _pattern_parser(
    r"[a-z][a-z0-9_]{0,14}", "must be 1 to 15 characters of a-z 0-9 _, starting with a letter"
)
_parse_host_id = _pattern_parser(r"[a-z0-9]{0,32}", "must be 1 to 32 characters of a-z 0-9, without dashes")
_parse_suite = _pattern_parser("[a-z]{1,32}", "must be the code name of a Debian release, such as trixie")
_MIRROR_URL = r"https?://[A-Za-z0-9.:/_~-]{1,200}"
_parse_mirror = _pattern_parser(
    f"(default|{_MIRROR_URL}(,{_MIRROR_URL})?)?", "must be default, URL or URL,SECURITY_URL, without a password"
)
_parse_backend = _pattern_parser("auto|nft|legacy", "must be auto, nft or legacy")
# Interface names have at most 15 characters, and those derived from the bridge's name are up to 5 longer.
_parse_bridge = _pattern_parser(r"[a-z][a-z0-9]{0,9}", "must be 1 to 10 characters of a-z 0-9, starting with a letter")


def _parse_subnet(text: str) -> str:
    if not text:
        return ""
    network = ipaddress.IPv4Network(text)
    if not 16 <= network.prefixlen <= 28:
        raise ValueError("must have a prefix length of /16 to /28")
    return str(network)


def _parse_networks(text: str) -> str:
    return ",".join(str(ipaddress.IPv4Network(part.strip())) for part in text.split(",")) if text else ""


def _parse_address(text: str) -> str:
    return str(ipaddress.IPv4Address(text)) if text else ""


def _parse_listen_address(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if text:
        if host != _HOST_PLACEHOLDER:
            ipaddress.ip_address(host.strip("[]"))
        if not colon or not 0 <= int(port) <= 65535:
            raise ValueError("must be ADDRESS:PORT or host:PORT")
    return text


def _parse_store_listen_address(text: str) -> str:
    host, _, port = text.rpartition(":")
    if text and not 0 < int(port) <= 65535:
        raise ValueError("must be gateway:PORT or IPv4:PORT")
    if text and host != "gateway":
        ipaddress.IPv4Address(host)
    return text


def _parse_urls(text: str) -> str:
    if text and not all(re.fullmatch(r"https://[^/\s,]+:\d+/?", url.strip()) for url in text.split(",")):
        raise ValueError("must be a comma-separated list of https://HOST:PORT")
    return text


def _parse_mtu(text: str) -> int:
    if (mtu := int(text)) and not 576 <= mtu <= 9000:
        raise ValueError("must be 0, or 576 to 9000")
    return mtu


def _range_parser(low: float, high: float, kind: type[int] | type[float] = int) -> Callable[[str], int | float]:
    def parse(text: str) -> int | float:
        number = kind(text)
        if not low <= number <= high:
            raise ValueError(f"must be {low} to {high}")
        return number

    return parse


_parse_port, _parse_count, _parse_percent = _range_parser(1, 65535), _range_parser(0, 1_000_000), _range_parser(1, 100)
_parse_bytes, _parse_seconds = _range_parser(4096, 2**40), _range_parser(0, 366 * 86400, float)

SETTINGS: tuple[Setting, ...] = (
    Setting("state_dir", "/var/lib/hostd", str, "directory for persistent state: job records, images, volumes, logs"),
    Setting("run_dir", str(DEFAULT_RUN_DIR), str, "directory for sockets and PID files"),
    Setting("cache_dir", "/var/cache/hostd/images", str, "cache directory for image builds"),
    Setting("image_suite", DEBIAN_SUITE, _parse_suite, "Debian release that the platform's images are based on"),
    Setting(
        "image_mirror",
        "",
        _parse_mirror,
        "Debian mirror for building images: URL, URL,SECURITY_URL or default; if empty, the host's mirror is preferred",
    ),
    Setting(
        "host_id", "", _parse_host_id, "name of this node in the cluster; defaults to the hostname at the first start"
    ),
    Setting("host_ip", "", _parse_address, "address of this node; defaults to the source address of the default route"),
    Setting("bridge", "hostd0", _parse_bridge, "name of the bridge that jobs are attached to"),
    Setting("subnet", "", _parse_subnet, "address range for jobs; by default hostd selects a free range and saves it"),
    Setting(
        "blocked_networks",
        "",
        _parse_networks,
        "comma-separated IPv4 networks that jobs cannot connect to; nodes' published ports stay reachable",
    ),
    Setting("nat_backend", "auto", _parse_backend, "firewall backend: nft, legacy (iptables) or auto"),
    Setting("nat_name", "hostd", _parse_nat_name, "name of hostd's nftables table, or prefix of its iptables chains"),
    Setting("cgroup_parent", "hostd", _parse_name, "name of the cgroup that contains all jobs"),
    Setting(
        "api_listen",
        "host:1113",
        _parse_listen_address,
        "TLS listen address of the API. host:PORT accepts only cluster nodes. ADDRESS:PORT accepts any client with a "
        "certificate. An empty value disables TCP, so no other node can join",
    ),
    Setting(
        "join_port", 1114, _parse_port, "TCP port for joining nodes, open while a token from `hostd token` is valid"
    ),
    Setting(
        "peer_port", 1115, _parse_port, "port on which nodes announce address changes; must be the same on all nodes"
    ),
    Setting("mesh_port", 51820, _parse_port, "UDP port of the WireGuard mesh (`hostd token --mesh`)"),
    Setting(
        "mesh_mtu_bytes",
        0,
        _parse_mtu,
        "MTU of the mesh in bytes; 0 uses the default route's MTU minus 80",
        former_name="mesh_mtu",
    ),
    Setting("port_low", 55000, _parse_port, "lowest port that is allocated automatically to a job"),
    Setting(
        "port_high",
        APP_PORTS.start - 1,
        _parse_port,
        "highest automatically allocated port; ports above 56999 are reserved for apps",
    ),
    Setting("default_registry", "", str, "registry for image references that do not name one"),
    Setting(
        "raft_address",
        "host:4001",
        _parse_listen_address,
        "listen address for Raft traffic between the store's members",
    ),
    Setting(
        "election_timeout_s",
        DEFAULT_ELECTION_TIMEOUT_S,
        _range_parser(DEFAULT_ELECTION_TIMEOUT_S, _ELECTION_TIMEOUT_MAX_S, float),
        "how long the store waits for its leader, up to 2.5; must be the same on all nodes. Raise it for slow machines "
        "or networks. The store and the databases then take longer to fail over",
    ),
    Setting(
        "store", "", _parse_urls, "comma-separated https URLs of an etcd (3.4 or later) to replace the built-in store"
    ),
    Setting("store_ca", "", str, "file with the CA certificate of the external etcd"),
    Setting("store_cert", "", str, "file with the client certificate and key for the external etcd"),
    Setting(
        "discovery_listen",
        "gateway:1111",
        _parse_store_listen_address,
        "TLS listen address of the store. gateway:PORT serves only local jobs with a grant. 0.0.0.0:PORT also serves "
        "other hosts with a certificate. An empty value disables TCP",
    ),
    Setting("has_discovery", True, config.parse_bool, "run the discovery daemon on this host; only tests disable it"),
    Setting("is_supervised", True, config.parse_bool, "restart the daemon if it is killed (with `hostd up` only)"),
    Setting(
        "shares_proxy_credentials",
        False,
        config.parse_bool,
        "pass the credentials in the host's proxy variables to builds and `hostd run`; any user who can push can "
        "read them",
    ),
    Setting(
        "netns_pool_count",
        4,
        _parse_count,
        "number of network namespaces to create in advance",
        former_name="netns_pool",
    ),
    Setting(
        "temp_disk_pool_count",
        4,
        _parse_count,
        "number of temp disks to create in advance; 0 disables the temp disk limit",
        former_name="temp_disk_pool",
    ),
    Setting(
        "concurrent_job_starts_max",
        4,
        _parse_count,
        "maximum number of jobs that start concurrently",
        former_name="starts_max",
    ),
    Setting(
        "log_segment_bytes", 16 * 1024 * 1024, _parse_bytes, "size of a log segment; each job retains its newest two"
    ),
    Setting(
        "ended_job_retention_count",
        100,
        _parse_count,
        "number of older ended jobs to retain for each app; all apps together get four times as many",
        former_name="ended_keep_count",
    ),
    Setting(
        "ended_job_retention_s",
        3600.0,
        _parse_seconds,
        "minimum time in seconds to retain an ended job",
        former_name="ended_keep_s",
    ),
    Setting(
        "ended_job_max_age_s",
        14 * 86400.0,
        _parse_seconds,
        "time in seconds after which an ended job is removed, unless it is a schedule's last failure",
    ),
    Setting(
        "ended_job_log_bytes",
        128 * 1024 * 1024,
        _parse_bytes,
        "size of the logs of older ended jobs for each app; all apps together get four times as much",
    ),
    Setting(
        "retained_files_bytes",
        2 * 1024 * 1024 * 1024,
        _parse_bytes,
        "size of the retained data files of ended jobs for each team",
    ),
    Setting(
        "retained_files_max_age_s", 604800.0, _parse_seconds, "time in seconds to retain an ended job's data files"
    ),
    Setting("gc_layer_keep_s", 86400.0, _parse_seconds, "time in seconds to retain an unused, unpacked layer"),
    Setting(
        "gc_build_cache_percent", 20, _parse_percent, "share of the disk for the build caches of all apps together"
    ),
    Setting(
        "gc_disk_high_percent",
        85,
        _parse_percent,
        "disk usage above which unused caches, layers, logs and images are deleted",
    ),
    Setting("gc_disk_low_percent", 75, _parse_percent, "disk usage below which that deletion stops"),
)


class _Subpath:
    """A descriptor for a path relative to the `HostdConfig` attribute that `parent` names."""

    def __init__(self, parent: str, name: str) -> None:
        self._parent, self._name = parent, name

    def __get__(self, settings: HostdConfig, _: type) -> Path:
        return Path(getattr(settings, self._parent), self._name)


class HostdConfig(msgspec.Struct, frozen=True, kw_only=True):
    """The validated settings. `SETTINGS` describes each of them."""

    state_dir: Path
    run_dir: Path
    cache_dir: Path
    image_suite: str
    image_mirror: str
    host_id: str
    host_ip: str
    bridge: str
    subnet: str
    blocked_networks: str
    nat_backend: str
    nat_name: str
    cgroup_parent: str
    api_listen: str
    join_port: int
    peer_port: int
    mesh_port: int
    mesh_mtu_bytes: int
    port_low: int
    port_high: int
    default_registry: str
    raft_address: str
    election_timeout_s: float
    store: str
    store_ca: str
    store_cert: str
    discovery_listen: str
    has_discovery: bool
    is_supervised: bool
    shares_proxy_credentials: bool
    netns_pool_count: int
    temp_disk_pool_count: int
    concurrent_job_starts_max: int
    log_segment_bytes: int
    ended_job_retention_count: int
    ended_job_retention_s: float
    ended_job_max_age_s: float
    ended_job_log_bytes: int
    retained_files_bytes: int
    retained_files_max_age_s: float
    gc_layer_keep_s: float
    gc_build_cache_percent: int
    gc_disk_high_percent: int
    gc_disk_low_percent: int
    external_ip: str = ""
    """The address at which external clients reach this host. It equals `host_ip`, except on a mesh."""

    api_socket = _Subpath("run_dir", "api/hostd.sock")
    discovery_socket = _Subpath("run_dir", "discovery/discovery.sock")
    pid_file = _Subpath("run_dir", "hostd.pid")
    subnet_file = _Subpath("state_dir", "subnet")
    """The jobs' address range, as selected by hostd."""
    supervisor_pid_file = _Subpath("state_dir", "supervisor.pid")
    """The PID of the daemon's supervisor, if `hostd up` started one."""
    daemon_log = _Subpath("state_dir", "hostd.log")
    """The daemon's own log, unless systemd collects it."""
    database = _Subpath("state_dir", "hostd.db")
    logs_dir = _Subpath("state_dir", "logs")
    swap_file = _Subpath("state_dir", "swap")
    images_dir = _Subpath("state_dir", "images")
    discovery_state_dir = _Subpath("state_dir", "discovery")
    tls_dir = _Subpath("state_dir", "tls")
    member_pem = _Subpath("tls_dir", "member.pem")
    """The certificate and key that this node presents to other nodes."""
    mesh_key = _Subpath("tls_dir", "mesh.key")
    """This node's private key for the mesh."""
    mesh_file = _Subpath("state_dir", _MESH_FILE_NAME)
    """This node's address on the mesh. The file exists only if there is a mesh."""
    uuid_file = _Subpath("state_dir", "uuid")
    """This node's random ID."""
    node_pem = _Subpath("tls_dir", "node.pem")
    """This node's own key and self-signed certificate (`hostd.node.identity`)."""
    retired_file = _Subpath("state_dir", "retired")
    """A symlink that exists once this node must no longer serve. Its target is the reason."""
    nodes_file = _Subpath("state_dir", "nodes.json")
    """The last known nodes of the cluster, which a cold start needs."""
    nodes_backup_file = _Subpath("state_dir", "nodes.json.backup")
    """A second copy of `nodes_file`, used when that file is missing or corrupt."""
    registry_credentials = _Subpath("state_dir", "registries.json")
    """The credentials saved by `hostd image login`."""

    @property
    def gateway(self) -> str:
        """The bridge's address, which is the first in the subnet. It is known only once the daemon has started."""
        return str(ipaddress.IPv4Network(self.subnet)[1])

    def resolve_listen_address(self, listen: str) -> str:
        """Return the listen address with the placeholder `host` replaced by `host_ip`."""
        host, _, port = listen.rpartition(":")
        return f"{self.host_ip}:{port}" if host == _HOST_PLACEHOLDER else listen

    @property
    def member_ports(self) -> tuple[int, ...]:
        """The ports of this host that only the cluster's nodes may reach."""
        listen_addresses = (self.api_listen, self.raft_address)
        return tuple(
            int(port)
            for host, _, port in (listen.rpartition(":") for listen in listen_addresses)
            if host == _HOST_PLACEHOLDER
        )

    @property
    def discovery_api(self) -> str:
        """The ADDRESS:PORT of discovery's TLS listener, or empty if it has none."""
        if not self.has_discovery or not self.discovery_listen:
            return ""
        host, _, port = self.discovery_listen.rpartition(":")
        return f"{self.gateway}:{port}" if host == "gateway" else self.discovery_listen

    @property
    def store_url(self) -> str:
        """The URL at which local jobs with a grant reach the store, or empty if they cannot."""
        return f"https://{self.store_address}" if self.store_address else ""

    @property
    def store_address(self) -> str:
        """The ADDRESS:PORT of `store_url`, or empty."""
        host, _, port = self.discovery_api.rpartition(":")
        return f"{self.gateway if host == ANY_ADDRESS else host}:{port}" if port else ""

    @property
    def ports_closed_to_jobs(self) -> tuple[int, ...]:
        """The API, store and Raft ports, which jobs must not reach. Other nodes are assumed to use the same ones."""
        addresses = (self.discovery_listen, self.api_listen, self.raft_address, *self.store.split(","))
        ports = (address.strip().rstrip("/").rpartition(":")[2] for address in addresses)
        return tuple(sorted({int(port) for port in ports if port.isdigit() and port != "0"}))

    @property
    def mesh_device(self) -> str:
        """The name of the mesh's WireGuard device."""
        return f"{self.bridge}wg"

    def flags(self) -> list[str]:
        """Return command-line flags that reproduce these settings in another process."""
        flags = []
        for setting in SETTINGS:
            value = getattr(self, setting.name)
            flags += [setting.flag, str(value).lower() if isinstance(value, bool) else str(value)]
        return flags


def settings_file() -> Path:
    """Return the path of the settings file, which need not exist."""
    return Path(os.environ.get("HOSTD_CONFIG", DEFAULT_FILE))


def load(flags: Mapping[str, Any] | None = None, *, file: Path | None = None) -> HostdConfig:
    """Read the settings from the file, the environment (`HOSTD_…`) and flags. Later sources take precedence.

    `host_ip` may be empty until the daemon calls `with_host_ip`.

    Raises:
        Invalid: a value is invalid, the file has an unknown key, or `run_dir` is too long for a socket path.
    """
    values = config.load(SETTINGS, prefix="HOSTD", file=file or settings_file(), flags=flags)
    for name in ("state_dir", "run_dir", "cache_dir"):
        values[name] = Path(values[name]).absolute()
    values["host_id"] = values["host_id"] or stored_host_id(values["state_dir"]) or host_id_from_hostname()
    try:
        settings = msgspec.convert(values, HostdConfig, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"invalid settings: {error}") from error
    if settings.store and not (settings.store_ca and settings.store_cert):
        raise Invalid(
            "the setting store requires store_ca and store_cert",
            hint="without client certificates, anyone who can reach etcd has root on this node",
        )
    if settings.port_low > settings.port_high:
        raise Invalid(f"port_low {settings.port_low} is greater than port_high {settings.port_high}")
    if settings.port_low <= PROXY_PORTS[-1] and settings.port_high >= PROXY_PORTS[0]:
        raise Invalid(
            f"port_low {settings.port_low} to port_high {settings.port_high} includes ports reserved for databases",
            hint=f"choose a range without {PROXY_PORTS[0]} to {PROXY_PORTS[-1]}",
        )
    if settings.port_high in APP_PORTS:
        raise Invalid(
            f"port_high {settings.port_high} is in the range for apps", hint=f"set it below {APP_PORTS.start}"
        )
    if len(str(settings.discovery_socket)) > _UNIX_PATH_MAX_BYTES:
        raise Invalid(f"run_dir {settings.run_dir} is too long", hint="socket paths are limited to 107 bytes")
    return settings


def stored_host_id(state_dir: Path) -> str:
    """Return the name stored at this node's first start, or empty. It does not follow changes of the hostname."""
    try:
        return (state_dir / "host_id").read_text().strip()
    except OSError:  # only root may read it
        return ""


def stored_mesh_address(state_dir: Path) -> ipaddress.IPv4Interface | None:
    """Return this node's mesh address with its prefix length, or `None` if there is no mesh."""
    try:
        return ipaddress.IPv4Interface((state_dir / _MESH_FILE_NAME).read_text().strip())
    except FileNotFoundError:
        return None


def host_id_from_hostname() -> str:
    """Derive a valid host ID from the system's hostname."""
    return re.sub(r"[^a-z0-9]", "", socket.gethostname().split(".")[0].lower())[:32] or "host"


def with_host_ip(settings: HostdConfig) -> HostdConfig:
    """Return the settings with `host_ip` and `external_ip` filled in.

    `external_ip` is the configured `host_ip`, or else the source address of the default route. `host_ip` is the same,
    except on a mesh, where it is the mesh address.

    Raises:
        Unavailable: `host_ip` is not configured and there is no default route.
    """
    external_ip = settings.host_ip or _source_address()
    mesh_address = stored_mesh_address(settings.state_dir)
    return msgspec.structs.replace(
        settings, host_ip=str(mesh_address.ip) if mesh_address else external_ip, external_ip=external_ip
    )


def _source_address() -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # TEST-NET. The kernel selects a route, but sends nothing.
        except OSError as error:
            raise Unavailable(
                "cannot determine this host's address because there is no default route",
                hint="set host_ip in /etc/hostd/hostd.toml, or pass --host-ip",
            ) from error
        return str(probe.getsockname()[0])
