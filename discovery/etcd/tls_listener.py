"""Serve discovery's API over TCP with mutual TLS.

The endpoints are those of the Unix socket, restricted by the client's role (see `access`). Renewed certificates are
reloaded. Each member publishes its URL in the store, because etcd clients discover members through
`/v3/cluster/member/list`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from discovery.raft.replica import Replica
from discovery.store.operations import PutRequest
from discovery.wire.errors import Unavailable
from discovery.wire.http.server import Application, listen_tcp
from discovery.wire.tls.contexts import reloading_server_context

log = logging.getLogger(__name__)

CLIENT_URLS_PREFIX = b"/discoverd/members/"
"""The key PREFIX/MEMBER holds the member's client URLs, separated by commas."""


@dataclass(frozen=True)
class TlsListenerConfig:
    """The listener's address and TLS files. `url` is the URL to advertise to clients."""

    host: str
    port: int
    ca: Path
    certificate: Path
    url: str = ""


@asynccontextmanager
async def listen(config: TlsListenerConfig, make_app: Callable[[], Application]) -> AsyncIterator[int]:
    """Serve and yield the port.

    Raises:
        Unavailable: The certificates cannot be read, or the address is in use.
    """
    try:
        context = reloading_server_context(config.ca, config.certificate)
        async with listen_tcp(make_app(), config.host, config.port, context) as port:
            log.info("listening on %s:%d with mutual TLS", config.host, port)
            yield port
    except OSError as error:
        raise Unavailable(f"the API cannot listen on {config.host}:{config.port}: {error}") from error


async def serve_forever(config: TlsListenerConfig, make_app: Callable[[], Application]) -> None:
    """Serve until cancelled. Raises `Unavailable` if the listener cannot start."""
    async with listen(config, make_app):
        await asyncio.Event().wait()


async def publish_client_url(member: Replica, url: str) -> None:
    """Write this member's client URL to the store, unless it is already stored."""
    key = CLIENT_URLS_PREFIX + member.member_id.encode()
    await member.wait_ready()
    if client_urls(member, member.member_id) != [url]:
        await member.propose(PutRequest(key=key, value=url.encode()))


def client_urls(member: Replica, name: str) -> list[str]:
    """Return the client URLs that a member has published."""
    value = member.state.value(CLIENT_URLS_PREFIX + name.encode())
    return [] if value is None else value.decode("utf-8", "replace").split(",")
