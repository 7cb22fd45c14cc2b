"""TLS contexts for both ends of a mutually authenticated connection, with TLS 1.2 or later."""

from __future__ import annotations

import contextlib
import logging
import socket
import ssl
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from discovery import clock
from discovery.wire.errors import Invalid

log = logging.getLogger(__name__)

TRUST_CHECK_INTERVAL_S = 1.0
"""The interval at which a listener checks for connections whose CA is no longer trusted."""
_CERT_NOT_YET_VALID, _CERT_HAS_EXPIRED = 9, 10  # X509_V_ERR_CERT_*, see X509_STORE_CTX_get_error(3)


def server_context(ca_file: Path, certificate_file: Path) -> ssl.SSLContext:
    """Return a server context that requires a client certificate issued by the CA bundle `ca_file`.

    `certificate_file` holds the server's certificate and key.

    Raises:
        OSError: A file is missing or malformed. `ssl.SSLError` is a subclass.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.verify_mode = ssl.CERT_REQUIRED
    context.verify_flags |= ssl.VERIFY_X509_STRICT
    context.options |= ssl.OP_NO_RENEGOTIATION
    context.num_tickets = 0  # A resumed session would skip certificate verification.
    context.load_verify_locations(ca_file)
    context.load_cert_chain(certificate_file)
    return context


def client_context(certificate_file: str, key_file: str, ca_pem: str) -> ssl.SSLContext:
    """Return a client context. `certificate_file` and `key_file` may be the same file.

    Raises:
        OSError: A file is missing or malformed.
    """
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_verify_locations(cadata=ca_pem)
    context.load_cert_chain(certificate_file, key_file)
    return context


class ReloadingContext:
    """A TLS context that is rebuilt when one of its files changes. Call it once for each handshake.

    TLS checks a certificate only during the handshake, so a connection would outlive the removal of its CA from the
    trust file. `track` and `close_distrusted` end such connections.
    """

    def __init__(self, build: Callable[[], ssl.SSLContext], files: Sequence[Path]) -> None:
        """Build the first context. Raises `OSError` if a file is missing or malformed."""
        self._build = build
        self._files = files
        self._version = self._read_version()
        self._context = build()
        self._distrusted_subjects: set[object] = set()
        """The subjects of the CAs that are no longer trusted."""
        self._connections: WeakKeyDictionary[Any, tuple[object, socket.socket]] = WeakKeyDictionary()
        self.track_listeners: list[Callable[[], None]] = []
        """Called after a connection is tracked."""

    def __call__(self) -> ssl.SSLContext:
        """Return the context of the current files, or the previous one while they are unusable."""
        if (version := self._read_version()) != self._version:
            try:
                context = self._build()
                removed_subjects = (self._distrusted_subjects | _subjects(self._context)) - _subjects(context)
            except Exception as error:  # noqa: BLE001 - no content of a file may end the listener
                log.warning("failed to reload %s: %s", ", ".join(map(str, self._files)), error)
                if not isinstance(error, ssl.SSLError | FileNotFoundError | ValueError):
                    return self._context  # Possibly transient, such as EMFILE. Retry on the next call.
            else:
                self._context, self._distrusted_subjects = context, removed_subjects
            self._version = version
        return self._context

    def track(self, transport: Any) -> None:
        """Record an asyncio transport whose handshake used this context."""
        if certificate := transport.get_extra_info("peercert"):
            self._connections[transport] = certificate["issuer"], transport.get_extra_info("socket")
            for listener in self.track_listeners:
                listener()

    def has_connections(self) -> bool:
        """Return whether a tracked connection is still open."""
        return any(sock is not None and sock.fileno() >= 0 for _, sock in self._connections.values())

    def close_distrusted(self) -> None:
        """Close the tracked connections whose peer's CA was removed from the trust file."""
        self()
        for transport, (issuer, sock) in list(self._connections.items()):
            if issuer in self._distrusted_subjects and sock is not None:
                del self._connections[transport]
                with contextlib.suppress(OSError):  # Already closed.
                    sock.shutdown(socket.SHUT_RDWR)  # `abort` would leave a running `sendfile` blocked.

    def _read_version(self) -> list[tuple[int, int, int]]:
        version = []
        for path in self._files:
            with contextlib.suppress(OSError):
                status = path.stat()
                version.append((status.st_ino, status.st_mtime_ns, status.st_size))
        return version


def _subjects(context: ssl.SSLContext) -> set[object]:
    return {certificate["subject"] for certificate in context.get_ca_certs()}


def reloading_server_context(ca_file: Path, certificate_file: Path) -> ReloadingContext:
    """Return a `server_context` that is reloaded when its files change. Raises `OSError`."""
    return ReloadingContext(lambda: server_context(ca_file, certificate_file), (ca_file, certificate_file))


def explain_verify_error(error: ssl.SSLCertVerificationError) -> str:
    """Describe a failed verification of a peer's certificate, with the likely cause."""
    if error.verify_code in (_CERT_NOT_YET_VALID, _CERT_HAS_EXPIRED):
        return f"{error.verify_message}; check this node's clock, which reads {time.ctime(clock.now_s())}"
    return f"{error.verify_message}; the peer may belong to another cluster, or one side missed `hostd rotate`"


def read_ca_file(path: Path) -> str:
    """Return the contents of a CA file that the user specified. Raises `Invalid` unless it holds PEM certificates."""
    hint = "pass the path of a CA certificate in PEM format"
    try:
        pem = path.read_text(encoding="ascii")
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=pem)
    except (ssl.SSLError, ValueError) as error:
        raise Invalid(f"{path} is not a PEM certificate", hint=hint) from error
    except OSError as error:
        raise Invalid(f"cannot read {path}: {error.strerror}", hint=hint) from error
    return pem


def store_context(environment: Mapping[str, str]) -> ssl.SSLContext | None:
    """Return the context with which a job reaches `STORE_URL`, or `None` if it has no store certificate."""
    if "STORE_CERT" not in environment:
        return None
    ca_pem = Path(environment["STORE_CA"]).read_text(encoding="ascii")
    return client_context(environment["STORE_CERT"], environment["STORE_KEY"], ca_pem)
