"""TLS between the platform's services, with certificates that name the service.

Every port is `HOST_IP:PORT`, and ports are reused, so an address does not identify the listener. A client therefore
connects to an address and verifies the name `SERVICE.discoverd` against the cluster's CA before it sends a key.

hostd keeps one directory per service on each node. Only that service's jobs mount it, through the `tls` grant, and
`TLS_DIR` holds its path. hostd replaces the files when the CA changes. They are reloaded for the next connection.
"""

from __future__ import annotations

import ssl
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

CA_FILE, CERTIFICATE_FILE = "ca.pem", "cert.pem"
SERVICES_DIR = "services"
PLATFORM_SERVICES = ("blobstore", "controller", "dashboard", "gitreceive", "router")
"""The services for which every node keeps a directory. No app can register these names."""
HTTPS_SERVICES = frozenset({"blobstore", "controller", "dashboard"})
"""The services that serve HTTP over TLS only."""


def server_name(service: str) -> str:
    """Return the DNS name in a service's certificate."""
    return f"{service}.discoverd"


class TlsFiles:
    """Builds TLS contexts from a CA bundle and an optional certificate file, and rebuilds them when a file changes."""

    def __init__(self, ca_file: Path, certificate_file: Path | None = None) -> None:
        self.ca_file = ca_file
        self._certificate_file = certificate_file
        self._contexts: dict[bool, tuple[object, ssl.SSLContext]] = {}

    @classmethod
    def from_environment(cls, environment: Mapping[str, str], *, is_server: bool = False) -> TlsFiles | None:
        """Return the files in `TLS_DIR`, or `None` if it is not set. Only a server gets the certificate."""
        if not (directory := environment.get("TLS_DIR")):
            return None
        return cls(Path(directory, CA_FILE), Path(directory, CERTIFICATE_FILE) if is_server else None)

    def server_context(self) -> ssl.SSLContext:
        """Return a server's context. A client certificate is optional, and verified if present. Raises `OSError`."""
        return self._context(is_server=True)

    def client_context(self) -> ssl.SSLContext:
        """Return a client's context, which trusts only the CA bundle. Raises `OSError`."""
        return self._context(is_server=False)

    def _context(self, *, is_server: bool) -> ssl.SSLContext:
        files = [path.stat() for path in (self.ca_file, self._certificate_file) if path]
        version = [(file.st_ino, file.st_mtime_ns, file.st_size) for file in files]
        cached = self._contexts.get(is_server)
        if cached is None or cached[0] != version:
            cached = self._contexts[is_server] = (version, self._load(is_server=is_server))
        return cached[1]

    def _load(self, *, is_server: bool) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        context.hostname_checks_common_name = False
        if is_server:
            context.verify_mode = ssl.CERT_OPTIONAL
            context.num_tickets = 0  # A resumed session would skip the check against a replaced CA.
        context.load_verify_locations(self.ca_file)
        if self._certificate_file:
            context.load_cert_chain(self._certificate_file)
        return context


@dataclass(frozen=True)
class ServicePeer:
    """The service that a client expects at the other end, and the files used to verify its certificate."""

    service: str
    files: TlsFiles

    @classmethod
    def from_environment(cls, service: str, environment: Mapping[str, str]) -> ServicePeer | None:
        """Return the peer as verified with the CA bundle in `TLS_DIR`, or `None` if that is not set."""
        files = TlsFiles.from_environment(environment)
        return cls(service, files) if files else None

    @property
    def name(self) -> str:
        """The name that the peer's certificate must have."""
        return server_name(self.service)
