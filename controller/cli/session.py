"""What every command needs: the cluster and app that are meant, and questions to the controller.

Everything is found when first needed, so that `flynn version` reads no file and runs no git.
The app is the flag's, else `FLYNN_APP`, else that of the git remote (`flynn` before others) that
leads to a configured cluster; the cluster is the flag's, else `FLYNN_CLUSTER`, else the remote's, else the default.
"""

from __future__ import annotations

import contextlib
import os
import re
import socket
import time
from functools import cached_property
from pathlib import Path
from typing import Annotated, Any, TypeVar, overload
from urllib.parse import quote, urlsplit

import msgspec

from controller.cli import ssh
from controller.cli.config import ClientConfig, ClusterProfile, load, save
from controller.cli.output import Waiting
from discovery.wire import clock
from discovery.wire.errors import DeadlineExceeded, Invalid, ServiceError, Unauthorized, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.services import CA_FILE, TlsFiles, server_name

T = TypeVar("T")
IPv4 = Annotated[str, msgspec.Meta(pattern=r"^\d{1,3}(\.\d{1,3}){3}\Z")]
REMOTE = "flynn"
HERE_TIMEOUT_S = 2.0
"""How long hostd and a controller on this machine may take to answer."""
FAILOVER_S, SLOW_LINK_S = 2.0, 6.0
"""How long each node may take to connect, in the first and in the second round."""
RETRY_TIMEOUT_S = 5.0
"""How long a controller that restarts is waited for."""
_LOOPBACK = re.compile(r"127(\.\d{1,3}){3}|::1|localhost")
_APP = re.compile(r"[a-z0-9][a-z0-9-]{0,62}")


class Session:
    """One invocation of the command."""

    def __init__(self, app: str = "", cluster: str = "") -> None:
        self._app = app or os.environ.get("FLYNN_APP", "")
        self._cluster = cluster or os.environ.get("FLYNN_CLUSTER", "")

    @cached_property
    def config(self) -> ClientConfig:
        return load()

    @cached_property
    def cluster(self) -> ClusterProfile:
        """The cluster that is meant. Raises `NotFound`."""
        if not self._cluster and not self._app and self._remote:
            return self._remote[0]
        return self.config.find(self._cluster)

    @cached_property
    def app(self) -> str:
        """The app that is meant, as it was named. Raises `Invalid` when nothing says which."""
        if not self._app and self._remote:
            return self._remote[1]
        if not self._app:
            raise Invalid("no app is given", hint="give -a APP, or work in the git repository of an app")
        if not _APP.fullmatch(self._app):
            from controller.types import parse_app_name

            parse_app_name(self._app)
        return self._app

    @cached_property
    def _remote(self) -> tuple[ClusterProfile, str] | None:
        from controller.cli import git

        wanted = self.config.find(self._cluster) if self._cluster else None
        known = {cluster.git_address: cluster for cluster in reversed(self.config.clusters)}
        if default := next((c for c in self.config.clusters if c.name == self.config.default), None):
            known[default.git_address] = default
        for _, url in sorted(git.remotes().items(), key=lambda item: (item[0] != REMOTE, item[0])):
            parsed = git.parse_url(url)
            cluster = known.get(parsed[0]) if parsed else None
            if parsed and wanted and wanted.git_address == parsed[0]:
                cluster = wanted
            if parsed and cluster and (wanted is None or cluster.name == wanted.name) and _APP.fullmatch(parsed[1]):
                return cluster, parsed[1]
        return None

    @cached_property
    def client(self) -> SyncControllerClient:
        return SyncControllerClient(self.cluster)

    def refresh(self) -> None:
        """Store the cluster's current node addresses and host keys, if this command has reached it."""
        if "client" in vars(self) and self.client.has_connected and self.cluster.url.startswith("https:"):
            refresh(self.cluster, self.client)

    def app_path(self, *parts: str) -> str:
        """Return the path of something of the app: `path("jobs", id)` is `/apps/APP/jobs/ID`."""
        return "".join("/" + quote(part, safe="") for part in ("apps", self.app, *parts))

    @overload
    def request(
        self, method: str, path: str, into: type[T], body: Any = ..., query: dict[str, str] | None = ...
    ) -> T: ...

    @overload
    def request(self, method: str, path: str, into: None = ..., body: Any = ..., query: dict[str, str] | None = ...) -> bytes: ...  # fmt: skip  # noqa: E501

    def request(
        self, method: str, path: str, into: Any = None, body: Any = None, query: dict[str, str] | None = None
    ) -> Any:
        """Ask the controller, and show that we wait. GET and PUT are repeated while it is away."""
        caller = self.client
        deadline = clock.monotonic_s() + RETRY_TIMEOUT_S
        with Waiting("the controller"):
            while True:
                try:
                    return caller.request(method, path, into=into, body=body, query=query)
                except DeadlineExceeded:
                    raise
                except Unavailable:
                    if method not in ("GET", "PUT") or clock.monotonic_s() > deadline:
                        raise
                    time.sleep(0.25)


class _Endpoints(msgspec.Struct, frozen=True):
    """The part of `controller.types.ClusterInfo` that clients store. That module takes too long to import."""

    addresses: tuple[IPv4, ...] = ()
    git_host_keys: tuple[str, ...] = ()


def refresh(cluster: ClusterProfile, caller: SyncControllerClient) -> None:
    """Learn the node addresses and host keys, store them, and configure ssh. On failure the old ones stay."""
    with contextlib.suppress(ServiceError, msgspec.MsgspecError):
        told = caller.request("GET", "/cluster", into=_Endpoints, timeout_s=SLOW_LINK_S)
        # The address that the user gave may be the only one that is reachable from here, behind NAT for example.
        addresses = told.addresses
        if caller.connect_to in (*addresses, cluster.address):
            addresses = tuple(dict.fromkeys((caller.connect_to, *addresses)))
        keys = tuple(key for key in told.git_host_keys if ssh.HOST_KEY.fullmatch(key))
        learned = msgspec.structs.replace(cluster, addresses=addresses, git_host_keys=keys)
        known = load()
        if learned != cluster:
            known = msgspec.structs.replace(
                known, clusters=tuple(learned if c == cluster else c for c in known.clusters)
            )
            save(known)
        ssh.install(known)


def is_clear(cluster: ClusterProfile) -> bool:
    """Tell whether the key goes to the cluster in clear. Raises `Invalid` if it would leave this machine."""
    parts = urlsplit(cluster.url)
    if parts.scheme == "http" and not _LOOPBACK.fullmatch(cluster.address or parts.hostname or ""):
        raise Invalid(
            f"{cluster.url} would get the cluster's key in clear, for everybody on the way to read",
            hint="flynn cluster add with https:// (and -p PIN); http:// is for 127.0.0.1 and localhost",
        )
    return parts.scheme == "http"


class SyncControllerClient(SyncHttpClient):
    """Speaks to a cluster's controller; on the node where it runs directly, so that `flynn` needs no router there.

    On the direct way the controller is verified with the node's CA bundle, which is beside hostd's socket. That way is
    open to those who may ask hostd (root); everybody else goes through the router.
    """

    def __init__(self, cluster: ClusterProfile, timeout_s: float = 30.0) -> None:
        is_clear(cluster)
        super().__init__(cluster.url, key=cluster.key, pin=cluster.pin, connect_to=cluster.address, timeout_s=timeout_s)
        self._host_socket = cluster.host_socket
        self._addresses = cluster.addresses
        self._configured = cluster.address
        self.has_connected = False

    def connect(self) -> socket.socket:
        for address in self._addresses_here() if self._host_socket else []:
            with contextlib.suppress(OSError):
                context = TlsFiles(Path(self._host_socket).parent.parent / "tls" / CA_FILE).client_context()
                plain = socket.create_connection(address, HERE_TIMEOUT_S)
                connection = context.wrap_socket(plain, server_hostname=server_name("controller"))
                connection.settimeout(self.timeout_s)
                self.has_connected = True
                return connection
        return self.connect_to_router()

    def connect_to_router(self) -> socket.socket:
        """Connect to the first node that completes the TLS handshake, and leave its address in `connect_to`.

        Nothing has been sent at this point, so trying another node never repeats a request.
        Raises `Unauthorized` or `Unavailable` if no node does.
        """
        last_used = (self.connect_to,) if self.has_connected else ()
        addresses = list(dict.fromkeys((*last_used, *self._addresses, self._configured)))
        errors: list[ServiceError] = []
        for timeout_s in (FAILOVER_S, SLOW_LINK_S) if len(addresses) > 1 else (self.timeout_s,):
            self.connect_timeout_s = timeout_s
            for self.connect_to in addresses:
                try:
                    connection = super().connect()
                except (Unavailable, Unauthorized) as error:  # a former node's address may have a new owner
                    errors.append(error)
                    continue
                connection.settimeout(self.timeout_s)
                self.has_connected = True
                return connection
        raise next((error for error in errors if isinstance(error, Unauthorized)), errors[0])

    def _addresses_here(self) -> list[tuple[str, int]]:
        from hostd.types import API_VERSION, Job

        hostd = SyncHttpClient(f"unix://{self._host_socket}", timeout_s=HERE_TIMEOUT_S, prefix=f"/v{API_VERSION}")
        query = {"label": "app_name=controller", "active": "1"}
        with contextlib.suppress(ServiceError):
            jobs = hostd.request("GET", "/jobs", into=list[Job], query=query)
            return [(job.ip, job.ports[0]) for job in jobs if job.is_up and job.ports]
        return []
