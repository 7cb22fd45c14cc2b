"""Serve hostd's API over TCP with mutual TLS, and keep the node's certificates current.

The endpoints are the same as on the unix socket. A client certificate from the cluster's CA is equivalent to root.
The same applies to a node's certificate while that node is a member. A `read-only` certificate permits only GET and
HEAD requests.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import socket
import sys
from collections.abc import AsyncIterator, Callable
from pathlib import Path

from starlette.requests import HTTPConnection

from discovery.kit.backoff import Backoff
from discovery.kit.process import run_process
from discovery.kit.supervisor import Supervisor
from discovery.wire.errors import Conflict, Forbidden, Unavailable
from discovery.wire.http.server import Application, Authorize, listen_tcp, transport_of
from discovery.wire.tls import identity as tls_identity
from discovery.wire.tls.contexts import ReloadingContext, reloading_server_context
from discovery.wire.tls.services import CERTIFICATE_FILE, PLATFORM_SERVICES, SERVICES_DIR
from hostd.config import ANY_ADDRESS, HostdConfig
from hostd.node import identity

log = logging.getLogger(__name__)

RENEWAL_INTERVAL_S = 6 * 3600.0
_CA_TIMEOUT_S = 300.0
"""The subprocess needs only CPU time. On an overloaded node, killing it early would add its retry to the load."""


def split_address(listen_address: str) -> tuple[str, int]:
    """Split ADDRESS:PORT into host and port. An empty string gives port 0."""
    host, _, port = listen_address.rpartition(":")
    return host.strip("[]"), int(port or 0)


def certificate_names(config: HostdConfig) -> list[str]:
    """Return the alternative names for the node's certificate: its addresses, its host name and its ID."""
    listen_addresses = (config.resolve_listen_address(config.api_listen), config.discovery_api)
    hosts = [split_address(listen_address)[0] for listen_address in listen_addresses if listen_address]
    listen_hosts = [host for host in hosts if host not in (ANY_ADDRESS, "::")]
    gateways = [config.gateway] if config.discovery_api else []
    names = [socket.gethostname(), identity.node_uuid(config) + tls_identity.NODE_DOMAIN]
    return list(dict.fromkeys([config.host_ip, config.external_ip or config.host_ip, *listen_hosts, *gateways, *names]))


def authorize_with(is_node: Callable[[asyncio.Transport], bool]) -> Authorize:
    """Return the API's authorization hook. `is_node` returns whether a connection is from a current member."""

    async def authorize(request: HTTPConnection) -> str:
        """Return the name in the caller's certificate.

        Raises:
            Forbidden: the certificate is read-only and the request is not a read, or it is valid for the store only,
                or it belongs to a removed node.
        """
        certificate = tls_identity.peer_certificate(transport_of(request)) or {}
        name, organizational_units = (
            tls_identity.common_name(certificate),
            tls_identity.organizational_units_of(certificate),
        )
        is_read = request.scope.get("method") in ("GET", "HEAD")  # a WebSocket has no method
        if organizational_units == (tls_identity.OU_RAFT_MEMBER,) and not is_node(transport_of(request)):
            raise Forbidden(f"{name or '?'} is not a node of this cluster", hint="`hostd nodes` lists the nodes")
        if organizational_units not in (
            (),
            (tls_identity.ROLE_CONTROLLER,),
            (tls_identity.ROLE_READ_ONLY,),
            (tls_identity.OU_RAFT_MEMBER,),
        ):
            raise Forbidden(
                f"the certificate of {name or '?'} is for discovery only "
                f"(role {', '.join(organizational_units)[:40]!r})",
                hint="run `hostd tls client NAME` on the host to create one for hostd",
            )
        if organizational_units == (tls_identity.ROLE_READ_ONLY,) and not is_read:
            raise Forbidden(
                f"the certificate of {name or '?'} is read-only",
                hint="run `hostd tls client NAME` on the host to create one with full access",
            )
        return name

    return authorize


async def run_ca(*args: str, stdin: bytes = b"") -> bytes:
    """Run `hostd.node.ca` in a subprocess and return its output.

    Raises:
        Conflict: the CA files are not in the state that a rotation step requires.
        Unavailable: the subprocess failed or timed out.
    """
    command = (sys.executable, "-P", "-m", "hostd.node.ca", *args)
    try:
        process = await run_process(*command, timeout_s=_CA_TIMEOUT_S, stdin=stdin, stderr=asyncio.subprocess.PIPE)
    except TimeoutError:
        raise Unavailable(f"cannot issue a certificate: timed out after {_CA_TIMEOUT_S:g} s") from None
    reason = process.stderr.decode(errors="replace").strip()
    if process.returncode == Conflict.exit_code:
        raise Conflict(reason)
    if process.returncode != 0:
        raise Unavailable(f"cannot issue a certificate: {reason[-500:]}")
    return process.stdout


async def ensure_certificate(config: HostdConfig) -> bool:
    """Ensure that the node has a CA and its certificates, and return whether any was issued. Raises `Unavailable`."""
    stdout = await run_ca("node", str(config.tls_dir), config.host_id, *certificate_names(config))
    if stdout:
        log.info("issued %s", stdout.decode().strip())
    return bool(stdout)


def maintain_certificates(config: HostdConfig, supervisor: Supervisor) -> None:
    """Reissue certificates that are missing or have the wrong names, immediately and then periodically."""

    async def renew() -> float:
        await ensure_certificate(config)
        return RENEWAL_INTERVAL_S

    supervisor.loop("certificate renewal", renew, backoff=Backoff(min_s=15.0, max_s=60.0))


def server_pem(config: HostdConfig) -> Path:
    """Return the path of the certificate and key that the node presents to clients."""
    return config.tls_dir / "server.pem"


def is_rotating(config: HostdConfig) -> bool:
    """Return whether this node trusts several CAs, as it does while `hostd rotate` replaces the CA."""
    return (config.tls_dir / "ca.pem").read_text().count("BEGIN CERTIFICATE") > 1


async def load_server_context(config: HostdConfig) -> ReloadingContext:
    """Return the API's TLS context, issuing the certificates first if necessary. Raises `Unavailable`."""
    ca_file = config.tls_dir / "ca.pem"
    service_files = (config.tls_dir / SERVICES_DIR / name / CERTIFICATE_FILE for name in PLATFORM_SERVICES)
    if all(path.exists() for path in (config.member_pem, *service_files)):
        with contextlib.suppress(OSError):  # a file may have been truncated by a power failure
            return reloading_server_context(ca_file, server_pem(config))
    await ensure_certificate(config)
    return reloading_server_context(ca_file, server_pem(config))


@contextlib.asynccontextmanager
async def listen(
    config: HostdConfig,
    supervisor: Supervisor,
    create_app: Callable[[Authorize], Application],
    is_node: Callable[[asyncio.Transport], bool],
) -> AsyncIterator[int]:
    """Serve the API on `api_listen` and yield the port, or yield 0 if that setting is empty.

    Raises:
        Unavailable: the certificate cannot be issued, or the address is in use.
    """
    if not config.api_listen and not config.has_discovery:
        yield 0
        return
    context = await load_server_context(config)
    async with contextlib.AsyncExitStack() as stack:
        bound_port = 0
        if config.api_listen:
            host, port = split_address(config.resolve_listen_address(config.api_listen))
            app = create_app(authorize_with(is_node))
            try:
                bound_port = await stack.enter_async_context(listen_tcp(app, host, port, context=context))
            except OSError as error:
                raise Unavailable(
                    f"cannot listen on api_listen {config.api_listen}: {error.strerror or error}"
                ) from error
            log.info("serving the API with mutual TLS on %s port %d", host, bound_port)
        maintain_certificates(config, supervisor)
        yield bound_port
