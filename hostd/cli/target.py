"""Select the daemon that a command addresses, local or remote, and connect to it."""

from __future__ import annotations

import re
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, TypeVar
from urllib.parse import quote

from discovery.kit.cli import parse_url, require_socket_access
from discovery.wire.errors import Invalid, Unavailable
from discovery.wire.http.sync_client import SyncHttpClient
from discovery.wire.tls.contexts import client_context
from hostd.config import HostdConfig, load
from hostd.types.platform import API_VERSION

if TYPE_CHECKING:
    from discovery.client import Store

T = TypeVar("T")
DEFAULT_TIMEOUT_S = 30.0
SLOW_TIMEOUT_S = 600.0
"""The timeout for requests that wait for a job to stop or for a subprocess, or that read or delete many files."""


@dataclass(frozen=True, kw_only=True)
class DaemonTarget:
    """The global options of `hostd`, which select a daemon."""

    config_file: Path | None = None
    run_dir: str | None = None
    url: str | None = None
    cert_file: str | None = None
    key_file: str | None = None
    ca_file: str | None = None

    @property
    def is_remote(self) -> bool:
        """Whether `--host` or `HOSTD_HOST` selects another host."""
        return bool(self.url)

    def require_local(self) -> None:
        """Raise `Invalid` if another host is selected."""
        if self.is_remote:
            raise Invalid(
                f"this command works only on the local host, not through {self.url}",
                hint="run it on that host, without --host and HOSTD_HOST",
            )

    def local_config(self, settings: Mapping[str, str | None] | None = None) -> HostdConfig:
        """Load this host's configuration. `settings` are the values of a command's setting options.

        Raises `Invalid` if a setting is invalid or another host is selected.
        """
        self.require_local()
        flags = dict(settings or {})
        flags["run_dir"] = flags.get("run_dir") or self.run_dir
        return load(flags, file=self.config_file)

    def with_store(self, action: Callable[[Store], Awaitable[T]]) -> T:
        """Run `action` with a client for the local node's store, and return its result."""
        import asyncio

        from discovery.client import Store

        socket = self.local_config().discovery_socket
        require_socket_access(socket)

        async def run() -> T:
            async with Store(f"unix://{socket}") as store:
                return await action(store)

        return asyncio.run(run())

    def client(self, timeout_s: float = DEFAULT_TIMEOUT_S) -> SyncHttpClient:
        """Return a client for the selected daemon's API.

        Raises:
            Unavailable: the local daemon is not running.
            Unauthorized: this user cannot access the local daemon's socket.
            Invalid: the URL or the certificate is unusable.
        """
        prefix = f"/v{API_VERSION}"
        if not self.url:
            return local_client("hostd", self.local_config().api_socket, timeout_s, prefix)
        hint = "use https://HOST:PORT"
        if not re.fullmatch(r"https://[^/?#]+/?", self.url):
            raise Invalid(f"invalid host URL {self.url!r}", hint=hint)
        parse_url(self.url, hint=hint)
        return SyncHttpClient(self.url, timeout_s=timeout_s, tls=self._tls_context(), prefix=prefix)

    def _tls_context(self) -> ssl.SSLContext:
        """Load the client certificate. A bundle from `hostd tls client` also contains the key and the CA."""
        if not self.cert_file:
            raise Invalid(
                "--host requires a client certificate",
                hint="create one with `hostd tls client NAME > FILE` on that host, and pass --cert FILE",
            )
        try:
            ca_pem = Path(self.ca_file or self.cert_file).read_text()
            if not self.ca_file:  # the first certificate in a bundle is the client's
                ca_pem = ca_pem.partition("-----END CERTIFICATE-----")[2]
            ca_pem = ca_pem[ca_pem.find("-----BEGIN CERTIFICATE-----") :]
            return client_context(self.cert_file, self.key_file or self.cert_file, ca_pem)
        except (OSError, ValueError) as error:
            raise Invalid(
                f"cannot load the certificate {self.cert_file}: {error}", hint="--cert, --key and --ca take PEM files"
            ) from error


def local_client(daemon: str, socket: Path, timeout_s: float = DEFAULT_TIMEOUT_S, prefix: str = "") -> SyncHttpClient:
    """Return a client for a daemon's Unix socket. Raises `Unavailable` or `Unauthorized`."""
    require_socket_access(socket)
    if not socket.exists():
        raise Unavailable(f"{daemon} is not running: {socket} does not exist", hint="start it with `sudo hostd up`")
    return SyncHttpClient(f"unix://{socket}", timeout_s=timeout_s, prefix=prefix)


def job_path(job_id: str) -> str:
    """Return the API path of a job."""
    return "/jobs/" + quote(job_id, safe="")


def image_path(name: str) -> str:
    """Return the API path of an image."""
    return "/images/" + quote(name, safe="")
