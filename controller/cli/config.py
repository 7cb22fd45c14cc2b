"""The client's configuration file, `~/.flynnrc` or `FLYNNRC`. It is TOML, and only its owner may read it."""

from __future__ import annotations

import json
import os
import re
import sys
from pathlib import Path
from urllib.parse import urlsplit

import msgspec

from controller.cli.output import print_notice
from discovery.kit.cli import WriteFailed
from discovery.kit.files import write_private
from discovery.wire.errors import AlreadyExists, Invalid, NotFound

GIT_PORT = 2222
_CLUSTER_NAME_PATTERN = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")
_GIT_ADDRESS_PATTERN = re.compile(r"\[?[A-Za-z0-9.:_-]+?\]?:\d{1,5}")
_DOMAIN_PATTERN = re.compile(r"(?=.{1,253}$)[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?(?::\d{1,5})?")


class ClusterProfile(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The address and credentials of a cluster: one `[[cluster]]` table."""

    name: str
    url: str
    key: str = ""
    """The cluster key or a token. It is empty after `flynn logout`."""
    pin: str = ""
    """The base64 SHA-256 digest of the controller's certificate."""
    git_address: str = ""
    """`HOST:PORT` of git-receive."""
    address: str = ""
    """The IP address to connect to if the domain is not in DNS."""
    host_socket: str = ""
    """On a node: hostd's socket, used to reach a local controller without the router."""
    addresses: tuple[str, ...] = ()
    """The IP address of each node, as the cluster reported them. The last one that responded is first."""
    git_host_keys: tuple[str, ...] = ()
    """git-receive's public keys, as the cluster reported them."""


class ClientConfig(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, rename={"clusters": "cluster"}
):
    """The configured clusters. `default` names the one to use if none is selected."""

    default: str = ""
    clusters: tuple[ClusterProfile, ...] = ()

    def find(self, name: str) -> ClusterProfile:
        """Return a cluster by name. An empty name selects the default or only cluster. Raises `NotFound`."""
        selected_name = name or self.default or (self.clusters[0].name if len(self.clusters) == 1 else "")
        for cluster in self.clusters:
            if cluster.name == selected_name:
                return cluster
        if not self.clusters:
            raise NotFound(
                "no cluster is configured",
                hint="run `flynn login DOMAIN`, or the `flynn cluster add` command that `hostd bootstrap` printed",
            )
        names = ", ".join(cluster.name for cluster in self.clusters)
        if not selected_name:
            raise NotFound("no default cluster is set", hint=f"run `flynn cluster default NAME` with one of: {names}")
        raise NotFound(f"no cluster named {selected_name!r}", hint=f"configured clusters: {names}")

    def with_cluster(self, cluster: ClusterProfile, *, is_default: bool, is_forced: bool) -> ClientConfig:
        """Return a copy with `cluster` added. The first cluster becomes the default. Raises `AlreadyExists`."""
        other_clusters = tuple(existing for existing in self.clusters if existing.name != cluster.name)
        if len(other_clusters) < len(self.clusters) and not is_forced:
            raise AlreadyExists(f"a cluster named {cluster.name!r} already exists", hint="pass -f to replace it")
        default = cluster.name if is_default or not other_clusters else self.default
        return ClientConfig(default=default, clusters=(*other_clusters, cluster))

    def without_cluster(self, name: str) -> ClientConfig:
        """Return a copy without the named cluster. Raises `NotFound`."""
        self.find(name)
        return ClientConfig(
            default="" if self.default == name else self.default,
            clusters=tuple(cluster for cluster in self.clusters if cluster.name != name),
        )


def parse_cluster(name: str, domain: str, key: str, git: str, pin: str, address: str) -> ClusterProfile:
    """Validate the arguments of `cluster add` and fill in the defaults. Raises `Invalid`."""
    is_url = "://" in domain
    try:
        parts = urlsplit(domain if is_url else f"https://{domain}")
        _ = parts.port  # Raises `ValueError` if the port is out of range.
    except ValueError as error:
        raise Invalid(f"{domain!r} is not a domain or URL: {error}", hint="for example: example.test") from error
    if not _CLUSTER_NAME_PATTERN.fullmatch(name):
        raise Invalid(f"invalid cluster name {name!r}", hint="use letters, digits, dots, dashes and underscores")
    if parts.scheme != "unix" and not (parts.scheme in ("https", "http") and _DOMAIN_PATTERN.fullmatch(parts.netloc)):
        raise Invalid(f"{domain!r} is not a domain or URL", hint="for example: https://controller.example.test")
    if git and not _GIT_ADDRESS_PATTERN.fullmatch(git):
        raise Invalid(f"git address {git!r} is not HOST:PORT", hint=f"for example: example.test:{GIT_PORT}")
    if pin and not re.fullmatch(r"[A-Za-z0-9+/]{43}=", pin):
        raise Invalid(f"invalid pin {pin!r}", hint="use the 44 base64 characters that `hostd bootstrap` printed")
    host = parts.hostname or "localhost"
    return ClusterProfile(
        name=name,
        url=domain.rstrip("/") if is_url else f"https://controller.{domain}",
        key=key,
        pin=pin,
        git_address=git or f"{address or host.removeprefix('controller.')}:{GIT_PORT}",
        address=address,
    )


def from_environment() -> ClusterProfile | None:
    """Return the cluster that FLYNN_DOMAIN, FLYNN_KEY, FLYNN_PIN and FLYNN_ADDRESS describe. Raises `Invalid`."""
    if "FLYNN_DOMAIN" not in os.environ and "FLYNN_KEY" not in os.environ:
        return None
    values = {name: os.environ.get(f"FLYNN_{name.upper()}", "").strip() for name in ("domain", "key", "pin", "address")}
    for name in ("domain", "key"):
        if not values[name]:
            raise Invalid(
                f"FLYNN_{name.upper()} is empty or not set",
                hint="set FLYNN_DOMAIN, FLYNN_KEY and FLYNN_PIN to the values in the `flynn cluster add` command",
            )
    return parse_cluster("environment", git="", **values)


def path() -> Path:
    """Return the path of the configuration file."""
    return Path(os.environ.get("FLYNNRC") or Path.home() / ".flynnrc")


def load() -> ClientConfig:
    """Read the configuration. A missing file counts as empty. Raises `Invalid`."""
    import tomllib

    file = path()
    try:
        config = msgspec.convert(tomllib.loads(file.read_text("utf-8-sig")), ClientConfig)
    except FileNotFoundError:
        return ClientConfig()
    except (tomllib.TOMLDecodeError, UnicodeDecodeError, msgspec.ValidationError) as error:
        raise Invalid(f"{file}: {error}", hint="fix the file, or remove it and run `flynn cluster add`") from error
    except OSError as error:
        raise Invalid(f"cannot read {file}: {error.strerror}") from error
    # Windows has no modes. There, the access rules of the user's profile directory protect the file.
    if sys.platform != "win32" and config.clusters and file.stat().st_mode & 0o077:
        print_notice(f"flynn: warning: {file} contains keys and is accessible to other users; run: chmod 600 {file}")
    return config


def save(config: ClientConfig) -> None:
    """Write the configuration atomically, with mode 0600. Raises `WriteFailed`."""
    file = path().resolve()
    try:
        write_private(file, _toml(config), sync=True)
    except OSError as error:
        raise WriteFailed(file, error) from error


def _toml(config: ClientConfig) -> str:
    # A JSON string is a valid TOML basic string unless it contains DEL, which no name, key or address does.
    lines = [f"default = {json.dumps(config.default)}"]
    for cluster in config.clusters:
        lines += ["", "[[cluster]]"]
        lines += [f"{name} = {json.dumps(value)}" for name, value in msgspec.structs.asdict(cluster).items() if value]
    return "\n".join(lines) + "\n"
