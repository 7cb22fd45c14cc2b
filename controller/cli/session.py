"""Select the cluster and the app for a command, and send requests to the controller.

The app comes from `--app`, then `FLYNN_APP`, then a git remote that points to a configured cluster (`flynn` is
preferred). The cluster comes from `--cluster`, then `FLYNN_CLUSTER`, then that remote, then the configured default.
Unless a cluster is named, `FLYNN_DOMAIN` and `FLYNN_KEY` replace the configuration file.
The app and the cluster are resolved on first use. An empty option or variable is an error.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import time
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, TypeVar

import click
import msgspec

from controller.cli import ssh
from controller.cli.config import ClientConfig, ClusterProfile, from_environment, load, save
from controller.cli.output import Spinner, print_notice
from controller.client.blocking import SyncControllerClient
from discovery import clock
from discovery.kit.cli import WriteFailed, parse_url
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.services import CA_FILE, TlsFiles, server_name
from discovery.wire.version import VERSION

if TYPE_CHECKING:
    from controller.model.apps import App, NewApp
    from controller.model.endpoints.base import JsonCall

T = TypeVar("T")
IPv4 = Annotated[str, msgspec.Meta(pattern=r"^\d{1,3}(\.\d{1,3}){3}\Z")]
DEFAULT_REMOTE = "flynn"
LOCAL_TIMEOUT_S = 2.0
"""Timeout for hostd and for a controller on this node."""
FAST_CONNECT_TIMEOUT_S, SLOW_CONNECT_TIMEOUT_S = 2.0, 6.0
"""Connect timeouts per node, for the first and the second pass over the nodes."""
RETRY_TIMEOUT_S = 5.0
"""How long to retry an idempotent request while the controller is unavailable."""
RECONNECT_TIMEOUT_S = 30.0
"""How long a command that follows progress tolerates an unavailable controller."""
WITHOUT_SECRETS = {"redact": ""}
"""The query for releases whose values are not needed. The audit log then records no read of secrets."""
APP_OPTION, CLUSTER_OPTION = "flynn.app", "flynn.cluster"
"""The keys of `click.Context.meta` that hold the values of `--app` and `--cluster`."""
DISCARD_OPTION = "flynn.discards_files"
"""The key of `click.Context.meta` that is true with `--discard-files`."""
_LOOPBACK_PATTERN = re.compile(r"127(\.\d{1,3}){3}|::1|localhost")
_APP_NAME_OR_ID = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


def _name_from_env(variable: str) -> str:
    """Return the variable's value, or an empty string if it is unset. Raises `Invalid` if it is set but empty."""
    if os.environ.get(variable) == "":
        raise Invalid(f"{variable} is empty", hint="set it to a name, or unset it")
    return os.environ.get(variable, "")


class Session:
    """The configuration, selected app and controller client of one command."""

    def __init__(self, app: str = "", cluster: str = "", *, discards_files: bool = False) -> None:
        self.discards_files = discards_files
        self._app = app or _name_from_env("FLYNN_APP")
        self._cluster = cluster or _name_from_env("FLYNN_CLUSTER")

    @classmethod
    def from_context(cls, ctx: click.Context) -> Session:
        """Create a session for the app and the cluster that the command line selects."""
        return cls(
            ctx.meta.get(APP_OPTION, ""),
            ctx.meta.get(CLUSTER_OPTION, ""),
            discards_files=ctx.meta.get(DISCARD_OPTION, False),
        )

    @cached_property
    def config(self) -> ClientConfig:
        """The client configuration. Raises `Invalid`."""
        return ClientConfig(clusters=(self._environment_cluster,)) if self._environment_cluster else load()

    @cached_property
    def _environment_cluster(self) -> ClusterProfile | None:
        return None if self._cluster else from_environment()

    @cached_property
    def cluster(self) -> ClusterProfile:
        """The selected cluster. Raises `NotFound`."""
        if not self._cluster and not self._app and self._remote:
            return self._remote[0]
        return self.config.find(self._cluster)

    @cached_property
    def app(self) -> str:
        """The name or ID of the selected app. Raises `Invalid` if no app is selected."""
        if not self._app and self._remote:
            return self._remote[1]
        if not self._app:
            raise Invalid("no app is selected", hint="use `flynn -a APP`, or run this in the app's git repository")
        if not _APP_NAME_OR_ID.fullmatch(self._app):
            from controller.model.names import parse_app_name

            parse_app_name(self._app)
        return self._app

    @property
    def has_explicit_app(self) -> bool:
        """Whether `--app` or `FLYNN_APP` selects the app."""
        return bool(self._app)

    @cached_property
    def _remote(self) -> tuple[ClusterProfile, str] | None:
        from controller.cli import git

        selected_cluster = self.config.find(self._cluster) if self._cluster else None
        by_address = {cluster.git_address: cluster for cluster in reversed(self.config.clusters)}
        if default := next((cluster for cluster in self.config.clusters if cluster.name == self.config.default), None):
            by_address[default.git_address] = default
        for _, url in sorted(git.remotes().items(), key=lambda item: (item[0] != DEFAULT_REMOTE, item[0])):
            parsed_url = git.parse_url(url)
            cluster = by_address.get(parsed_url[0]) if parsed_url else None
            if parsed_url and selected_cluster and selected_cluster.git_address == parsed_url[0]:
                cluster = selected_cluster
            if (
                parsed_url
                and cluster
                and selected_cluster in (None, cluster)
                and _APP_NAME_OR_ID.fullmatch(parsed_url[1])
            ):
                return cluster, parsed_url[1]
        return None

    @cached_property
    def client(self) -> ClusterClient:
        """The client for the selected cluster's controller."""
        return ClusterClient(self.cluster)

    def for_app(self, app: str) -> Session:
        """Return a session for another app of the same cluster."""
        session = Session(app, discards_files=self.discards_files)
        session.cluster, session.client = self.cluster, self.client
        return session

    def refresh_profile(self) -> None:
        """Store the cluster's current node addresses and host keys, if this command has reached it."""
        if "client" in vars(self) and self.client.http.has_connected and self.cluster.url.startswith("https:"):
            if not self._environment_cluster:
                refresh_cluster_profile(self.cluster, self.client)

    def report_newer_cluster(self) -> None:
        """Say how to update if the last response came from a newer release. On a node, `hostd update` does that."""
        if "client" not in vars(self) or self.cluster.host_socket:
            return
        if _release_number(self.client.server_version) > _release_number(VERSION):
            selection = "" if self._environment_cluster else f" --cluster {self.cluster.name}"
            print_notice(
                f"flynn: the cluster runs {self.client.server_version}, and this client is {VERSION}; "
                f"to update, run the line that `flynn cluster installer --update{selection}` prints"
            )

    def create_app(self, new: NewApp) -> App:
        """Create an app. `FLYNN_TEAM` is the default of its team."""
        from controller.model.endpoints.apps import CREATE_APP  # Shell completion starts faster without this module.

        team = new.team or os.environ.get("FLYNN_TEAM") or msgspec.UNSET
        return self.send(CREATE_APP(body=msgspec.structs.replace(new, team=team)))

    def send(self, call: JsonCall[T], *, timeout_s: float | None = None) -> T:
        """Send a request, with a spinner if it is slow, and wait while another operation holds the app's lock.

        GET and PUT are retried for up to `RETRY_TIMEOUT_S` while the controller is unavailable.
        """
        client = self.client
        deadline_s = clock.monotonic_s() + RETRY_TIMEOUT_S
        spinner = Spinner("the controller")

        def report_wait(line: str) -> None:
            spinner.stop()
            print_notice(line)

        with spinner:
            while True:
                try:
                    return client.send(call, timeout_s=timeout_s, report_wait=report_wait)
                except DeadlineExceeded:
                    raise
                except Unavailable:
                    if call.method not in ("GET", "PUT") or clock.monotonic_s() > deadline_s:
                        raise
                    time.sleep(0.25)


def _release_number(version: str) -> tuple[int, ...]:
    """Parse `1.2.3`. Anything else sorts before every release."""
    return tuple(map(int, version.split("."))) if re.fullmatch(r"[0-9]{1,9}(\.[0-9]{1,9})*", version) else ()


def refresh_cluster_profile(cluster: ClusterProfile, client: ClusterClient) -> None:
    """Fetch and store the node addresses and host keys, and configure ssh. On failure, keep the stored values."""
    from controller.model.endpoints.cluster import GET_CLUSTER

    with contextlib.suppress(ServiceError, WriteFailed, msgspec.MsgspecError):
        info = client.send(GET_CLUSTER(), timeout_s=SLOW_CONNECT_TIMEOUT_S)
        # The address that the user gave may be the only one that is reachable from here, behind NAT for example.
        addresses = msgspec.convert(info.addresses, tuple[IPv4, ...])
        if client.http.connect_to in (*addresses, cluster.address):
            addresses = tuple(dict.fromkeys((client.http.connect_to, *addresses)))
        keys = tuple(key for key in info.git_host_keys if ssh.HOST_KEY_PATTERN.fullmatch(key))
        updated_profile = msgspec.structs.replace(cluster, addresses=addresses, git_host_keys=keys)
        settings = load()
        if updated_profile != cluster:
            settings = msgspec.structs.replace(
                settings,
                clusters=tuple(updated_profile if stored == cluster else stored for stored in settings.clusters),
            )
            save(settings)
        ssh.install(settings)


def is_plaintext(cluster: ClusterProfile) -> bool:
    """Return whether the cluster uses plain HTTP. Raises `Invalid` if it does and is not on localhost."""
    parts = parse_url(cluster.url, hint="run `flynn cluster add` again")
    if parts.scheme == "http" and not _LOOPBACK_PATTERN.fullmatch(cluster.address or parts.hostname or ""):
        raise Invalid(
            f"refusing to send the controller key unencrypted to {cluster.url}",
            hint="run `flynn cluster add` with an https:// URL and -p PIN; http:// is allowed only for localhost",
        )
    return parts.scheme == "http"


class ClusterTransport(SyncHttpClient):
    """A connection to the controller that fails over between nodes.

    On a node that runs a controller, it connects directly, so that `flynn` works while the router is down. It then
    verifies the controller with the node's CA bundle. This needs access to hostd's socket (root). All other users
    connect through the router.
    """

    def __init__(self, cluster: ClusterProfile, timeout_s: float = 30.0) -> None:
        is_plaintext(cluster)
        super().__init__(cluster.url, key=cluster.key, pin=cluster.pin, connect_to=cluster.address, timeout_s=timeout_s)
        self._host_socket = cluster.host_socket
        self._addresses = cluster.addresses
        self._configured_address = cluster.address
        self.has_connected = False

    def connect(self, *, limits_retransmission: bool = True) -> socket.socket:
        """Connect to a controller on this node if possible, and otherwise to a router."""
        for address in self._local_addresses() if self._host_socket else []:
            with contextlib.suppress(OSError):
                context = TlsFiles(Path(self._host_socket).parent.parent / "tls" / CA_FILE).client_context()
                tcp_socket = socket.create_connection(address, LOCAL_TIMEOUT_S)
                tcp_socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                connection = context.wrap_socket(tcp_socket, server_hostname=server_name("controller"))
                connection.settimeout(self.timeout_s)
                self.has_connected = True
                return connection
        return self.connect_to_router(limits_retransmission=limits_retransmission)

    def connect_to_router(self, *, limits_retransmission: bool = True) -> socket.socket:
        """Connect to the first node that completes the TLS handshake, and store its address in `connect_to`.

        Nothing has been sent at this point, so trying another node never repeats a request.
        Raises `Unauthorized` or `Unavailable` if every node fails.
        """
        last_used_addresses = (self.connect_to,) if self.has_connected else ()
        addresses = list(dict.fromkeys((*last_used_addresses, *self._addresses, self._configured_address)))
        errors: list[ServiceError] = []
        for timeout_s in (FAST_CONNECT_TIMEOUT_S, SLOW_CONNECT_TIMEOUT_S) if len(addresses) > 1 else (self.timeout_s,):
            self.connect_timeout_s = timeout_s
            for self.connect_to in addresses:
                try:
                    connection = super().connect(limits_retransmission=limits_retransmission)
                except (Unavailable, Unauthorized) as error:  # A removed node's address may have been reassigned.
                    errors.append(error)
                    continue
                connection.settimeout(self.timeout_s)
                self.has_connected = True
                return connection
        raise next((error for error in errors if isinstance(error, Unauthorized)), errors[0])

    def _local_addresses(self) -> list[tuple[str, int]]:
        from hostd.types.jobs import Job
        from hostd.types.platform import API_VERSION

        hostd = SyncHttpClient(f"unix://{self._host_socket}", timeout_s=LOCAL_TIMEOUT_S, prefix=f"/v{API_VERSION}")
        query = {"label": "app_name=controller", "active": "1"}
        with contextlib.suppress(ServiceError):
            jobs = hostd.request("GET", "/jobs", into=list[Job], query=query)
            return [(job.ip, job.ports[0]) for job in jobs if job.is_up and job.ports]
        return []


class ClusterClient(SyncControllerClient[ClusterTransport]):
    """The client for a configured cluster."""

    def __init__(self, cluster: ClusterProfile, timeout_s: float = 30.0) -> None:
        super().__init__(ClusterTransport(cluster, timeout_s))
