"""Exchange addresses and rosters directly between nodes that cannot use the store.

The firewall admits only recorded addresses to the store and the API. A node with a new address, a node that missed
changes while it was off, and a removed node therefore cannot reach the store. They greet their peers on `peer_port`
instead, which is open to every address.

Both ends authenticate with their own keys (`hostd.node.identity`), pinned in the roster. Any other client fails in the
TLS handshake. The only request is `POST /greet`, which can change the caller's own address and nothing else.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import ssl
from collections.abc import Awaitable, Callable
from functools import lru_cache
from pathlib import Path

from msgspec.structs import replace

from discovery.wire.errors import ServiceError, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, RequestContext, application, listen_tcp
from discovery.wire.version import VERSION
from hostd.config import ANY_ADDRESS, HostdConfig
from hostd.node.cluster import roster as rosters
from hostd.types.cluster import Greeting, GreetingReply, Node, Roster

log = logging.getLogger(__name__)

_TIMEOUT_S = 5.0


@lru_cache(maxsize=16)
def _tls_context(node_pem: Path, trusted_certificates: tuple[str, ...], *, is_server: bool) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if is_server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False  # the pinned certificate identifies the peer at any address
    context.verify_mode = ssl.CERT_REQUIRED
    if is_server:
        context.num_tickets = 0
    context.load_cert_chain(node_pem)
    for certificate in trusted_certificates:
        with contextlib.suppress(ssl.SSLError):  # one invalid record must not lock out the others
            context.load_verify_locations(cadata=certificate)
    return context


async def greet(config: HostdConfig, local_node: Node, peer: Node) -> GreetingReply | None:
    """Send this node's address to a peer and return its reply, or `None` if that node does not respond."""
    tls = _tls_context(config.node_pem, (peer.certificate,), is_server=False)
    greeting = Greeting(address=local_node.address, address_serial=local_node.address_serial)
    # A mesh drops a removed node, which then reaches its peers only at their external addresses.
    for address in filter(None, (peer.address, peer.endpoint.partition(":")[0])):
        try:
            async with HttpClient(f"https://{address}:{config.peer_port}", tls=tls, timeout_s=_TIMEOUT_S) as client:
                return await client.request("POST", "/greet", into=GreetingReply, body=greeting)
        except ServiceError as error:
            log.debug("node %s at %s: %s", peer.id, address, error.message)
    return None


def _known_nodes(roster: Roster) -> list[Node]:
    return [node for node in (*roster.nodes.values(), *roster.cluster.removed_nodes) if node.certificate]


async def serve(
    config: HostdConfig, get_roster: Callable[[], Roster], on_greeting: Callable[[Node], Awaitable[None]]
) -> None:
    """Serve greetings until cancelled. `on_greeting` gets a member's record with the address that it announced."""

    def context() -> ssl.SSLContext:
        return _tls_context(
            config.node_pem, tuple(node.certificate for node in _known_nodes(get_roster())), is_server=True
        )

    async def handle_greeting(request: RequestContext) -> GreetingReply:
        peer_certificate = request.transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
        node = next(
            (
                node
                for node in _known_nodes(get_roster())
                if ssl.PEM_cert_to_DER_cert(node.certificate) == peer_certificate
            ),
            None,
        )
        if node is None:
            raise Unauthorized("this certificate does not belong to a node of this cluster")
        membership = rosters.membership_status(get_roster(), node.id, node.uuid)
        if membership != "member":
            return GreetingReply(membership_status=membership)
        await on_greeting(replace(node, address=request.body.address, address_serial=request.body.address_serial))
        return GreetingReply(membership_status=membership, roster=get_roster())

    endpoints = [
        Endpoint("POST", "/greet", handle_greeting, "Announce the caller's address", GreetingReply, request=Greeting)
    ]
    app = application("hostd peers", VERSION, endpoints)
    try:
        async with listen_tcp(app, ANY_ADDRESS, config.peer_port, context=context):
            await asyncio.Event().wait()
    except OSError as error:
        raise Unavailable(f"cannot listen on peer_port {config.peer_port}: {error.strerror}") from error
