"""The API over TCP, for holders of a certificate: listens if the settings say where, takes up a renewed certificate.

The same endpoints as on the unix socket, less what the role in the caller's certificate does not allow (`access`). The
address is also written into the store, so that `/v3/cluster/member/list` tells clients where else to ask: etcd's
clients find the members that way. Called by `daemon`.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from discovery.raft.replica import Replica
from discovery.store.operations import PutRequest, RequestRefused
from discovery.wire.errors import ServiceError, Unavailable
from discovery.wire.http.server import Application, listen_tcp
from discovery.wire.tls.contexts import reloading_server_context

log = logging.getLogger(__name__)

CLIENT_URLS_PREFIX = b"/discoverd/members/"
"""Below it each member's client addresses, separated by commas, under its name."""
_RETRY_S = 0.5


@dataclass(frozen=True)
class TlsListenerConfig:
    """Where to listen, what to show, whom to trust; `url` is what other members tell clients (empty: from `host`)."""

    host: str
    port: int
    ca: Path
    certificate: Path
    url: str = ""


@asynccontextmanager
async def listen(where: TlsListenerConfig, make_app: Callable[[], Application]) -> AsyncIterator[int]:
    """Serve and yield the port.

    Raises:
        Unavailable: the certificates cannot be read, or the address is taken.
    """
    try:
        context = reloading_server_context(where.ca, where.certificate)
        async with listen_tcp(make_app(), where.host, where.port, context) as port:
            log.info("ready on %s:%d for holders of a certificate", where.host, port)
            yield port
    except OSError as error:
        raise Unavailable(f"the API cannot listen on {where.host}:{where.port}: {error}") from error


async def serve_forever(where: TlsListenerConfig, make_app: Callable[[], Application], member: Replica) -> None:
    """Serve, and say in the store where, for ever; try again as long as something is in the way.

    Who makes the certificates may come later than we, and a taken address is no reason for the store to be away.
    """
    has_complained = False
    while True:
        try:
            async with listen(where, make_app):
                await publish_client_url(member, where.url)
                await asyncio.Event().wait()
        except Unavailable as error:
            if not has_complained:
                log.warning("%s; trying on", error.message)
            has_complained = True
        await asyncio.sleep(_RETRY_S)


async def publish_client_url(member: Replica, url: str) -> None:
    """Write where this member answers, unless it says so already."""
    key = CLIENT_URLS_PREFIX + member.member_id.encode()
    await member.wait_ready()
    while client_urls(member, member.member_id) != [url]:
        try:
            await member.propose(PutRequest(key=key, value=url.encode()))
        except (RequestRefused, ServiceError) as error:
            log.debug("this member's address is not written yet: %s", error)
            await asyncio.sleep(_RETRY_S)


def client_urls(member: Replica, name: str) -> list[str]:
    """Return where clients find a member, as far as it has said so."""
    value = member.state.value(CLIENT_URLS_PREFIX + name.encode())
    return [] if value is None else value.decode("utf-8", "replace").split(",")
