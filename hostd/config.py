"""The settings of one hostd, and the paths that follow from them.

Read once, by `daemon` and `cli`; everything below receives values. Several nodes on one machine
differ in `state_dir`, `run_dir`, `bridge`, `subnet`, `nat_name`, `cgroup_parent` and `host_id`.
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

from discovery.wire import config
from discovery.wire.config import Setting
from discovery.wire.errors import Invalid, Unavailable
from hostd.types import APP_PORTS
from rootfs.types import DEBIAN_SUITE

DEFAULT_FILE = Path("/etc/hostd/hostd.toml")
DEFAULT_RUN_DIR = Path("/run/hostd")
ANY_ADDRESS = "0.0.0.0"  # noqa: S104 — compared, not bound
_HOST = "host"
"""In the place of an address: `host_ip`, and for the cluster's nodes only."""
_UNIX_PATH_MAX = 107
_MESH = "mesh"
LEAN_MALLOC = {
    "MALLOC_ARENA_MAX": "1",
    "MALLOC_TRIM_THRESHOLD_": "131072",
    "MALLOC_MMAP_THRESHOLD_": "65536",
}
"""How our daemons give memory back: without it hostd keeps 16 MiB more after unpacking an image (measured)."""


def _matching(pattern: str, hint: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if not re.fullmatch(pattern, text):
            raise ValueError(hint)
        return text

    return parse


_NAME = _matching(r"[a-z0-9][a-z0-9_-]{0,31}", "1 to 32 of a-z 0-9 - _")
_NAT_NAME = _matching(r"[a-z][a-z0-9_]{0,14}", "1 to 15 of a-z 0-9 _, a letter first")
_HOST_ID = _matching(r"[a-z0-9]{0,32}", "1 to 32 of a-z 0-9, no dashes")
_SUITE = _matching("[a-z]{1,32}", "the code name of a Debian release, such as trixie")
_BACKEND = _matching("auto|nft|legacy", "auto, nft or legacy")
_BRIDGE = _matching(r"[a-z][a-z0-9]{0,9}", "1 to 10 of a-z 0-9, a letter first (our links' names are longer by 5)")


def _subnet(text: str) -> str:
    if not text:
        return ""
    network = ipaddress.IPv4Network(text)
    if not 16 <= network.prefixlen <= 28:
        raise ValueError("a network of /16 to /28")
    return str(network)


def _networks(text: str) -> str:
    return ",".join(str(ipaddress.IPv4Network(part.strip())) for part in text.split(",")) if text else ""


def _address(text: str) -> str:
    return str(ipaddress.IPv4Address(text)) if text else ""


def _listen(text: str) -> str:
    host, colon, port = text.rpartition(":")
    if text:
        if host != _HOST:
            ipaddress.ip_address(host.strip("[]"))
        if not colon or not 0 <= int(port) <= 65535:
            raise ValueError("ADDRESS:PORT, or host:PORT")
    return text


def _store_listen(text: str) -> str:
    host, _, port = text.rpartition(":")
    if text and not 0 < int(port) <= 65535:
        raise ValueError("gateway:PORT or IPv4:PORT")
    if text and host != "gateway":
        ipaddress.IPv4Address(host)
    return text


def _urls(text: str) -> str:
    if text and not all(re.fullmatch(r"https://[^/\s,]+:\d+/?", url.strip()) for url in text.split(",")):
        raise ValueError("https://HOST:PORT,…")
    return text


def _mtu(text: str) -> int:
    if (mtu := int(text)) and not 576 <= mtu <= 9000:
        raise ValueError("0, or 576 to 9000")
    return mtu


def _between(low: int, high: int, kind: type[int] | type[float] = int) -> Callable[[str], int | float]:
    def parse(text: str) -> int | float:
        number = kind(text)
        if not low <= number <= high:
            raise ValueError(f"{low} to {high}")
        return number

    return parse


_PORT, _COUNT, _PERCENT = _between(1, 65535), _between(0, 1_000_000), _between(1, 100)
_BYTES, _SECONDS = _between(4096, 2**40), _between(0, 366 * 86400, float)

SETTINGS: tuple[Setting, ...] = (
    Setting("state_dir", "/var/lib/hostd", str, "what survives a reboot: records, images, layers, volumes, logs"),
    Setting("run_dir", str(DEFAULT_RUN_DIR), str, "sockets and pid files of the running daemon"),
    Setting("cache_dir", "/var/cache/hostd/images", str, "what image builds keep between runs"),
    Setting("image_suite", DEBIAN_SUITE, _SUITE, "the Debian release that images stand on"),
    Setting(
        "host_id", "", _HOST_ID, "this host's name in the cluster; empty: the machine's hostname when it first started"
    ),
    Setting("host_ip", "", _address, "the address that others reach this host at; empty asks the default route"),
    Setting("bridge", "hostd0", _BRIDGE, "the bridge that jobs hang on"),
    Setting("subnet", "", _subnet, "the addresses of jobs; empty: hostd looks for a free range and keeps it"),
    Setting(
        "blocked_networks",
        "",
        _networks,
        "comma-separated IPv4 networks that jobs cannot connect to; nodes' published ports stay reachable",
    ),
    Setting("nat_backend", "auto", _BACKEND, "nft, legacy (python-iptables), or auto"),
    Setting("nat_name", "hostd", _NAT_NAME, "name of our nftables table, or prefix of our iptables chains"),
    Setting("cgroup_parent", "hostd", _NAME, "our directory under each cgroup controller"),
    Setting(
        "api_listen",
        "host:1113",
        _listen,
        "where the API is for other nodes; with ADDRESS:PORT in place of host:PORT, for every holder of a certificate; "
        "empty: not over TCP, and no other node can join",
    ),
    Setting("join_port", 1114, _PORT, "where new nodes are let in, while a token of `hostd token` is valid"),
    Setting("peer_port", 1115, _PORT, "where nodes announce a new address to each other; the same on all nodes"),
    Setting("mesh_port", 51820, _PORT, "where nodes on a mesh (`hostd token --mesh`) reach this one, by UDP"),
    Setting("mesh_mtu", 0, _mtu, "the largest packet on the mesh, in bytes; 0: the default route's MTU minus 80"),
    Setting("port_low", 55000, _PORT, "lowest port given to a job that asks for any"),
    Setting("port_high", APP_PORTS.start - 1, _PORT, "highest such port; the ports above 56999 are reserved for apps"),
    Setting("default_registry", "", str, "the registry of images whose name does not say one; empty: none"),
    Setting("raft_address", "host:4001", _listen, "where the store's members speak to each other"),
    Setting("store", "", _urls, "https://HOST:PORT,… of an etcd (3.4 or later) in place of the nodes' own store"),
    Setting("store_ca", "", str, "the authority that its certificates are from"),
    Setting("store_cert", "", str, "the certificate that it lets the nodes in with, and its key, in one file"),
    Setting(
        "discovery_listen",
        "gateway:1111",
        _store_listen,
        "ADDRESS:PORT of the store for holders of a certificate; gateway: the bridge's, for jobs with a grant only; "
        "0.0.0.0: for other hosts, too; empty: nowhere",
    ),
    Setting("has_discovery", True, config.parse_bool, "start discovery on this host (tests without it turn it off)"),
    Setting("is_kept", True, config.parse_bool, "a daemon that `hostd up` started is started again when it is killed"),
    Setting(
        "shares_proxy_credentials",
        False,
        config.parse_bool,
        "builds and `hostd run` get the user and password in the host's proxy variables; every pusher can read them",
    ),
    Setting("netns_pool", 4, _COUNT, "network namespaces kept ready for the next jobs"),
    Setting("temp_disk_pool", 4, _COUNT, "temp disks kept ready for the next jobs; 0: no disks, jobs write unbounded"),
    Setting("starts_max", 4, _COUNT, "jobs that may be starting at the same time"),
    Setting("log_segment_bytes", 16 * 1024 * 1024, _BYTES, "a job's log keeps its newest two segments of this size"),
    Setting("ended_keep_count", 100, _COUNT, "ended jobs that stay listed, newest first"),
    Setting("gc_layer_keep_s", 86400.0, _SECONDS, "seconds for which an unpacked layer stays that nobody needs"),
    Setting("gc_disk_high_percent", 85, _PERCENT, "above this use of the disk, unused layers, logs and images go"),
    Setting("gc_disk_low_percent", 75, _PERCENT, "and they go until its use is below this"),
    Setting("ended_keep_s", 3600.0, _SECONDS, "seconds for which every ended job stays listed"),
)


class _Below:
    """A path of `Config` that follows from another one, which `folder` names."""

    def __init__(self, folder: str, name: str) -> None:
        self._folder, self._name = folder, name

    def __get__(self, settings: Config, _: type) -> Path:
        return Path(getattr(settings, self._folder), self._name)


class Config(msgspec.Struct, frozen=True, kw_only=True):
    """The settings' values, checked; see `SETTINGS` for what each means."""

    state_dir: Path
    run_dir: Path
    cache_dir: Path
    image_suite: str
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
    mesh_mtu: int
    port_low: int
    port_high: int
    default_registry: str
    raft_address: str
    store: str
    store_ca: str
    store_cert: str
    discovery_listen: str
    has_discovery: bool
    is_kept: bool
    shares_proxy_credentials: bool
    netns_pool: int
    temp_disk_pool: int
    starts_max: int
    log_segment_bytes: int
    ended_keep_count: int
    ended_keep_s: float
    gc_layer_keep_s: float
    gc_disk_high_percent: int
    gc_disk_low_percent: int
    outside_ip: str = ""
    """Where machines that are no nodes reach this host. It is `host_ip`, unless nodes are on a mesh."""

    api_socket = _Below("run_dir", "api/hostd.sock")
    discovery_socket = _Below("run_dir", "discovery/discovery.sock")
    pid_file = _Below("run_dir", "hostd.pid")
    subnet_file = _Below("state_dir", "subnet")
    """The range of jobs' addresses that hostd has chosen."""
    keeper_file = _Below("state_dir", "keeper.pid")
    """The pid of the daemon's keeper, if `hostd up` started one."""
    daemon_log = _Below("state_dir", "hostd.log")
    """The daemon's own log, when no supervisor collects it."""
    database = _Below("state_dir", "hostd.db")
    logs_dir = _Below("state_dir", "logs")
    images_dir = _Below("state_dir", "images")
    discovery_state_dir = _Below("state_dir", "discovery")
    tls_dir = _Below("state_dir", "tls")
    member_pem = _Below("tls_dir", "member.pem")
    """This node's certificate and key towards the others."""
    mesh_key = _Below("tls_dir", "mesh.key")
    """This node's private key for the mesh."""
    mesh_file = _Below("state_dir", _MESH)
    """This node's address on the mesh; without a mesh there is no such file."""
    uuid_file = _Below("state_dir", "uuid")
    """This node's random ID."""
    node_pem = _Below("tls_dir", "node.pem")
    """This node's own key and self-signed certificate (`hostd.node.identity`)."""
    retired_file = _Below("state_dir", "retired")
    """A symlink that exists once this node must no longer serve; its target is the reason."""
    nodes_file = _Below("state_dir", "nodes.json")
    """The cluster's nodes as they were last seen: a cold start needs them."""
    nodes_backup_file = _Below("state_dir", "nodes.json.backup")
    """A second copy of `nodes_file`, used when that file is missing or damaged."""
    registry_credentials = _Below("state_dir", "registries.json")
    """The names and passwords of `hostd image login`."""

    @property
    def gateway(self) -> str:
        """Return the bridge's own address: the first of the subnet, which is known once the daemon has started."""
        return str(ipaddress.IPv4Network(self.subnet)[1])

    def at_host(self, listen: str) -> str:
        """Return an ADDRESS:PORT with this host's address in the place of `host`."""
        host, _, port = listen.rpartition(":")
        return f"{self.host_ip}:{port}" if host == _HOST else listen

    @property
    def member_ports(self) -> tuple[int, ...]:
        """Return the ports of this host that only the cluster's nodes may reach."""
        listens = (self.api_listen, self.raft_address)
        return tuple(int(port) for host, _, port in (each.rpartition(":") for each in listens) if host == _HOST)

    @property
    def discovery_api(self) -> str:
        """Return the ADDRESS:PORT where discovery listens for holders of a certificate; empty: nowhere."""
        if not self.has_discovery or not self.discovery_listen:
            return ""
        host, _, port = self.discovery_listen.rpartition(":")
        return f"{self.gateway}:{port}" if host == "gateway" else self.discovery_listen

    @property
    def store_url(self) -> str:
        """Return where jobs of this host find the store, if their spec grants any of it; empty: nowhere."""
        return f"https://{self.store_address}" if self.store_address else ""

    @property
    def store_address(self) -> str:
        """Return the ADDRESS:PORT of `store_url`; empty: nowhere."""
        host, _, port = self.discovery_api.rpartition(":")
        return f"{self.gateway if host == ANY_ADDRESS else host}:{port}" if port else ""

    @property
    def guarded_ports(self) -> tuple[int, ...]:
        """Return the ports of hosts that no job may reach: ours (taken to be the others' too), the members'."""
        addresses = (self.discovery_listen, self.api_listen, self.raft_address, *self.store.split(","))
        ports = (address.strip().rstrip("/").rpartition(":")[2] for address in addresses)
        return tuple(sorted({int(port) for port in ports if port.isdigit() and port != "0"}))

    @property
    def mesh_device(self) -> str:
        """Return the name of the WireGuard device, if the nodes are on a mesh."""
        return f"{self.bridge}wg"

    def flags(self) -> list[str]:
        """Return the flags that give another process exactly these settings."""
        found = []
        for setting in SETTINGS:
            value = getattr(self, setting.name)
            found += [setting.flag, str(value).lower() if isinstance(value, bool) else str(value)]
        return found


def settings_file() -> Path:
    """Return where the settings are, if there are any."""
    return Path(os.environ.get("HOSTD_CONFIG", DEFAULT_FILE))


def load(flags: Mapping[str, Any] | None = None, *, file: Path | None = None) -> Config:
    """Read the settings from file, environment (`HOSTD_…`) and flags.

    `host_ip` may still be empty; `with_host_ip` fills it when the daemon starts.

    Raises:
        Invalid: a value is nonsense, an unknown key is in the file, or paths are too long for a socket.
    """
    values = config.load(SETTINGS, prefix="HOSTD", file=file or settings_file(), flags=flags)
    for name in ("state_dir", "run_dir", "cache_dir"):
        values[name] = Path(values[name]).absolute()
    values["host_id"] = values["host_id"] or kept_host_id(values["state_dir"]) or machine_host_id()
    try:
        read = msgspec.convert(values, Config, strict=False)
    except msgspec.ValidationError as error:
        raise Invalid(f"settings: {error}") from error
    if read.store and not (read.store_ca and read.store_cert):
        raise Invalid("store needs store_ca and store_cert", hint="who reaches it without a certificate is root here")
    if read.port_low > read.port_high:
        raise Invalid(f"port_low {read.port_low} is above port_high {read.port_high}")
    if read.port_high in APP_PORTS:
        raise Invalid(f"port_high {read.port_high} is in the range for apps", hint=f"set it below {APP_PORTS.start}")
    if len(str(read.discovery_socket)) > _UNIX_PATH_MAX:
        raise Invalid(f"run_dir {read.run_dir} is too long", hint="socket paths have at most 107 bytes")
    return read


def kept_host_id(state_dir: Path) -> str:
    """Return the name that this host has in its cluster, whatever the machine is called by now; empty: none yet."""
    try:
        return (state_dir / "host_id").read_text().strip()
    except OSError:  # only root may read it
        return ""


def kept_mesh(state_dir: Path) -> ipaddress.IPv4Interface | None:
    """Return this node's address on the mesh, with the mesh's range; `None`: nodes speak to each other without one."""
    try:
        return ipaddress.IPv4Interface((state_dir / _MESH).read_text().strip())
    except FileNotFoundError:
        return None


def machine_host_id() -> str:
    """Return the machine's hostname without what a host id may not have."""
    return re.sub(r"[^a-z0-9]", "", socket.gethostname().split(".")[0].lower())[:32] or "host"


def with_host_ip(settings: Config) -> Config:
    """Return the settings with `host_ip` and `outside_ip` filled: the source address of the default route.

    On a mesh `host_ip` is the address there; what the setting says is then the one outside.

    Raises:
        Unavailable: no default route says which address others would use.
    """
    outside_ip = settings.host_ip or _source_address()
    on_mesh = kept_mesh(settings.state_dir)
    return msgspec.structs.replace(settings, host_ip=str(on_mesh.ip) if on_mesh else outside_ip, outside_ip=outside_ip)


def _source_address() -> str:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect(("192.0.2.1", 9))  # TEST-NET: nothing is sent, the kernel only picks a route
        except OSError as error:
            raise Unavailable(
                "no default route tells this host's address", hint="set host_ip in /etc/hostd/hostd.toml or --host-ip"
            ) from error
        return str(probe.getsockname()[0])
