"""The API over TCP, for holders of a certificate: listens if the settings say where, renews its own certificate.

The same endpoints as on the unix socket. A certificate of the cluster's authority is as good as root, and so is that of
a node as long as the cluster has it; a `read-only` one may look, but neither change, attach nor run anything. Called by
`daemon`; `hostd.node.ca` makes the certificates.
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

from discovery.wire.errors import Conflict, Forbidden, ServiceError, Unavailable
from discovery.wire.http.server import Application, Authorize, listen_tcp, transport_of
from discovery.wire.tls import identity as roles
from discovery.wire.tls.contexts import ReloadingContext, reloading_server_context
from discovery.wire.tls.services import CERTIFICATE_FILE, PLATFORM_SERVICES, SERVICES_DIR
from hostd.config import ANY_ADDRESS, Config
from hostd.node import identity

log = logging.getLogger(__name__)

RENEWAL_CHECK_S = 6 * 3600.0
_AUTHORITY_S = 60.0


def address_of(listen: str) -> tuple[str, int]:
    """Return host and port of ADDRESS:PORT; of nothing port 0."""
    host, _, port = listen.rpartition(":")
    return host.strip("[]"), int(port or 0)


def names_of(config: Config) -> list[str]:
    """Return what the host's certificate has to say: its addresses, its name and its ID."""
    listens = (config.at_host(config.api_listen), config.discovery_api)
    hosts = [address_of(listen)[0] for listen in listens if listen]
    own = [host for host in hosts if host not in (ANY_ADDRESS, "::")]
    jobs = [config.gateway] if config.discovery_api else []
    names = [socket.gethostname(), identity.node_uuid(config) + roles.NODE_DOMAIN]
    return list(dict.fromkeys([config.host_ip, config.outside_ip or config.host_ip, *own, *jobs, *names]))


def authorize_with(is_node: Callable[[asyncio.Transport], bool]) -> Authorize:
    """Return what looks at a caller's certificate; `is_node` tells whether a connection is from a current node."""

    async def authorize(request: HTTPConnection) -> str:
        """Return the name in the caller's certificate.

        Raises:
            Forbidden: it is a read-only one, and this is more than looking; one for discovery only; or that of a
                node that was removed.
        """
        certificate = roles.peer_certificate(transport_of(request)) or {}
        name, units = roles.common_name(certificate), roles.units_of(certificate)
        is_looking = request.scope.get("method") in ("GET", "HEAD")  # a WebSocket has none
        if units == (roles.MEMBER,) and not is_node(transport_of(request)):
            raise Forbidden(f"{name or '?'} is no node of this cluster", hint="hostd nodes lists them")
        if units not in ((), (roles.CONTROLLER,), (roles.READ_ONLY,), (roles.MEMBER,)):
            raise Forbidden(
                f"the certificate of {name or '?'} is for discovery only (role {', '.join(units)[:40]!r})",
                hint="`hostd tls client NAME` on the host makes one for hostd",
            )
        if units == (roles.READ_ONLY,) and not is_looking:
            raise Forbidden(
                f"the certificate of {name or '?'} is read-only",
                hint="`hostd tls client NAME` on the host makes one that may do everything",
            )
        return name

    return authorize


async def ask_authority(*words: str, stdin: bytes = b"") -> bytes:
    """Run `hostd.node.ca` and return what it prints.

    Raises:
        Conflict: the CA files are not in the state that a rotation step requires.
        Unavailable: it failed; the message says why.
    """
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", "hostd.node.ca", *words),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        async with asyncio.timeout(_AUTHORITY_S):
            said, complaint = await process.communicate(stdin)
    except TimeoutError:
        raise Unavailable(f"the certificate was not made within {_AUTHORITY_S:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode == Conflict.exit_code:
        raise Conflict(complaint.decode(errors="replace").strip())
    if process.returncode != 0:
        raise Unavailable(f"the certificate: {complaint.decode(errors='replace').strip()[-500:]}")
    return said


async def ensure_certificate(config: Config) -> bool:
    """Make sure that the host has an authority and its certificates; return whether any was made.

    Raises:
        Unavailable: it could not be made; the message says why.
    """
    said = await ask_authority("node", str(config.tls_dir), config.host_id, *names_of(config))
    if said:
        log.info("made %s", said.decode().strip())
    return bool(said)


async def keep_certificate(config: Config) -> None:
    """Reissue certificates that are missing or have the wrong names, at once and then periodically."""
    while True:
        try:
            await ensure_certificate(config)
            pause_s = RENEWAL_CHECK_S
        except (ServiceError, OSError) as error:
            log.error("%s; trying again in a minute", error)
            pause_s = 60.0
        await asyncio.sleep(pause_s)


def server_pem(config: Config) -> Path:
    """Return where the host's certificate and key are; `hostd.node.ca` puts them there."""
    return config.tls_dir / "server.pem"


def is_rotating(config: Config) -> bool:
    """Return whether this node trusts several CAs, as it does while `hostd rotate` replaces the CA."""
    return (config.tls_dir / "ca.pem").read_text().count("BEGIN CERTIFICATE") > 1


async def open_certificates(config: Config) -> ReloadingContext:
    """Return the context of the API, with the host's certificate; only the first time does that take long.

    Raises:
        Unavailable: the certificates cannot be made.
    """
    authority = config.tls_dir / "ca.pem"
    services = (config.tls_dir / SERVICES_DIR / name / CERTIFICATE_FILE for name in PLATFORM_SERVICES)
    if all(path.exists() for path in (config.member_pem, *services)):
        with contextlib.suppress(OSError):  # torn by a power cut
            return reloading_server_context(authority, server_pem(config))
    await ensure_certificate(config)
    return reloading_server_context(authority, server_pem(config))


@contextlib.asynccontextmanager
async def listen(
    config: Config, make_app: Callable[[Authorize], Application], is_node: Callable[[asyncio.Transport], bool]
) -> AsyncIterator[int]:
    """Serve if the settings say where, and yield the port (0: nowhere).

    Raises:
        Unavailable: the certificate cannot be made, or the address is taken.
    """
    if not config.api_listen and not config.has_discovery:
        yield 0
        return
    context = await open_certificates(config)
    async with contextlib.AsyncExitStack() as stack:
        chosen = 0
        if config.api_listen:
            host, port = address_of(config.at_host(config.api_listen))
            app = make_app(authorize_with(is_node))
            try:
                chosen = await stack.enter_async_context(listen_tcp(app, host, port, context=context))
            except OSError as error:
                raise Unavailable(f"api_listen {config.api_listen}: {error.strerror or error}") from error
            log.info("API for holders of a certificate on %s port %d", host, chosen)
        async with asyncio.TaskGroup() as group:
            keeping = group.create_task(keep_certificate(config))
            try:
                yield chosen
            finally:
                keeping.cancel()
