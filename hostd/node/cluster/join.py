"""Lets new nodes into the cluster: a token for one node, and a door that is open while there is one.

A token is a key in the store under a lease, so it ends by itself, and a restart of hostd does not lose it. The door is
HTTPS without client certificates; whoever comes checks its key by the pin in the line that `hostd token` prints, and
has to know the token. It gives the installer, the program and its libraries, and at last what makes a node of the
machine: the cluster's authority and the other nodes' addresses. Run by `hostd.daemon`, called by `join.sh` and
`vagrant/provision.sh join`.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import secrets
import ssl
from pathlib import Path

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse, Response

from discovery.client import Store
from discovery.errors import TransactionFailed
from discovery.types import KeyValue
from discovery.wire import clock
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Application, Endpoint, RequestContext, application, listen_tcp, password_of
from discovery.wire.version import VERSION
from hostd.config import Config, kept_mesh
from hostd.node import self_update
from hostd.node.cluster import mesh
from hostd.node.cluster import roster as rosters
from hostd.node.cluster.nodes import Cluster
from hostd.node.tls_listener import ensure_certificate, is_rotating, server_pem
from hostd.types import Admitted, Newcomer, Node, Roster, Token

log = logging.getLogger(__name__)

TOKENS = "/discoverd/tokens/"
"""Below it the store has a `_Kept` for each token, under the token's hash, bound to a lease."""
_AGAIN_S = 120
"""For so long a machine that was let in may ask again, in case that the answer got lost."""
_RETRY_S = 1.0
_LISTEN_S = 10.0
_INSTALLER = Path(__file__).with_name("join.sh")


class _Kept(msgspec.Struct, frozen=True):
    """A token in the store: the node that issued it and, once used, the new node and the hash of its secret."""

    issuer_uuid: str
    node: Node | None = None
    secret_hash: str = ""


def _key(token: str) -> str:
    return TOKENS + _hash(token)


def _hash(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _token_of(request: HTTPConnection) -> str:
    """Return the token, which is the password of HTTP Basic authentication: URLs end up in logs and messages."""
    return password_of(request.headers.get("authorization", "")) or ""


class Joining:
    """The door of one host."""

    def __init__(self, config: Config, cluster: Cluster) -> None:
        self._config = config
        self._cluster = cluster
        self._is_listening = asyncio.Event()
        self._uuid = cluster.membership.uuid
        self._store = Store(f"unix://{config.discovery_socket}")

    async def close(self) -> None:
        """Close the connections to the store."""
        await self._store.close()

    async def issue(self, valid_s: int) -> Token:
        """Return a token for one new node. Raises `Unavailable`: this host cannot let anybody in."""
        if not self._config.member_ports:
            raise Unavailable("this host's API is not for other nodes", hint="set api_listen to host:1113")
        if is_rotating(self._config):
            raise Conflict("the cluster's CA is being replaced", hint="let `hostd rotate` finish, or run it again")
        self_update.check()
        await ensure_certificate(self._config)  # the line says its key, and this host may have a new address
        token = secrets.token_urlsafe(18)
        lease = await self._store.lease_grant(valid_s)
        await self._store.create(_key(token), msgspec.json.encode(_Kept(self._uuid)), lease=lease)
        try:
            async with asyncio.timeout(_LISTEN_S):  # a script uses the token at once
                await self._is_listening.wait()
        except TimeoutError:
            port = self._config.join_port
            raise Unavailable(f"hostd cannot listen on join_port {port}", hint="its log has the reason") from None
        url = f"https://{self._config.outside_ip}:{self._config.join_port}/join"
        return Token(url=url, secret=token, ends_at=clock.now_s() + valid_s)

    async def run(self) -> None:
        """Open the door whenever there is a token for it, for ever."""
        ours: set[str] = set()
        is_open = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_door(is_open))
            async for event in self._store.watch(TOKENS):
                if event.value is None:
                    ours.discard(event.key)
                elif msgspec.json.decode(event.value, type=_Kept).issuer_uuid == self._uuid:
                    ours.add(event.key)
                (is_open.set if ours else is_open.clear)()

    async def _keep_door(self, is_open: asyncio.Event) -> None:
        while True:
            await is_open.wait()
            try:
                async with listen_tcp(self._application(), "0.0.0.0", self._config.join_port, context=self._context):  # noqa: S104
                    log.info("new nodes are let in on port %d", self._config.join_port)
                    self._is_listening.set()
                    while is_open.is_set():
                        await asyncio.sleep(_RETRY_S)
                    self._is_listening.clear()
                log.info("no token is valid any more: nobody is let in")
            except OSError as error:
                log.error("new nodes cannot be let in: join_port %d: %s", self._config.join_port, error.strerror)
                await asyncio.sleep(_RETRY_S)

    def _context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.load_cert_chain(server_pem(self._config))
        return context

    def _application(self) -> Application:
        base = "/join"
        endpoints = [
            Endpoint("GET", base, self._installer, "Get the installer", kind="bytes"),
            Endpoint("GET", base + "/source", self_update.send, "Get the program", kind="bytes"),
            Endpoint(
                "GET",
                base + "/venv",
                self._installed,
                "Get it installed, with its libraries",
                kind="bytes",
                query={"for": "Python, machine and place"},
            ),
            Endpoint("POST", base, self._admit, "Become a node", Admitted, request=Newcomer),
        ]
        return application("hostd join", VERSION, endpoints, self._authorize)

    async def _authorize(self, request: HTTPConnection) -> str:
        """Let in who knows a token. Raises `Unauthorized`."""
        await self._read_token(request)
        return "newcomer"

    async def _read_token(self, request: HTTPConnection) -> tuple[_Kept, KeyValue]:
        """Return a request's token and its key in the store. Raises `Unauthorized`."""
        hint = "`hostd token` on a node creates another"
        item = await self._store.get(_key(_token_of(request)))
        kept = msgspec.json.decode(item.value, type=_Kept) if item else None
        if item is None or kept is None or kept.issuer_uuid != self._uuid:
            raise Unauthorized("the token is unknown or has expired", hint=hint)
        if kept.node and rosters.standing(await self._cluster.records.roster(), kept.node.id, kept.node.uuid) not in (
            "member",
            "unknown",
        ):
            raise Unauthorized(f"the token was used by {kept.node.id}, which has been removed", hint=hint)
        return kept, item

    async def _installer(self, call: RequestContext) -> Response:
        url = f"https://{self._config.outside_ip}:{self._config.join_port}/join"
        text = _INSTALLER.read_text().replace("@URL@", url).replace("@HOST@", self._config.host_id)
        text = text.replace("@TOKEN@", _token_of(call.raw))
        authority = (self._config.tls_dir / "ca.pem").read_text().strip()
        return PlainTextResponse(text.replace("@AUTHORITY@", authority))

    async def _installed(self, call: RequestContext) -> Response:
        """Send the virtual environment. Raises `Conflict`: it is for another Python, machine or place."""
        if call.query.get("for", "") != self_update.fitting():
            raise Conflict(
                f"the libraries here are for {self_update.fitting()}", hint="take them from the package index"
            )
        return await self_update.send_libraries(call)

    async def _admit(self, call: RequestContext) -> Admitted:
        """Make a node of a machine: one for a token, but that one may ask again.

        Raises:
            Unauthorized: the time of the token is over.
            Conflict: another machine has used the token, or has the address.
        """
        node = await self._use_token(call)

        def added(roster: Roster) -> Roster:
            standing = rosters.standing(roster, node.id, node.uuid)
            if standing not in ("member", "unknown"):
                raise Conflict(f"{node.id} was {standing} while it joined", hint="`hostd token` creates another token")
            return roster if standing == "member" else rosters.with_node(roster, node)

        roster = await self._cluster.records.update(added)
        log.info("%s at %s joins the cluster", node.id, node.address)
        if not self._config.store:
            await self._add_member(node)
        tls, store = self._config.tls_dir, self._config.store
        return Admitted(
            host_id=node.id,
            authority=(tls / "ca.pem").read_text(),
            authority_key=(tls / "ca.key").read_text(),
            roster=roster,
            store=store,
            store_ca=Path(self._config.store_ca).read_text() if store else "",
            store_cert=Path(self._config.store_cert).read_text() if store else "",
            mesh=str(own.network) if (own := kept_mesh(self._config.state_dir)) else "",
        )

    async def _use_token(self, call: RequestContext) -> Node:
        """Bind the token to its first caller, and return that machine's record. Raises `Unauthorized`, `Conflict`."""
        newcomer: Newcomer = call.body
        kept, item = await self._read_token(call.raw)
        if kept.node is not None:
            if not secrets.compare_digest(kept.secret_hash, _hash(newcomer.secret)):
                raise Conflict(f"the token was used by {kept.node.id}", hint="`hostd token` creates another")
            return kept.node
        roster = await self._cluster.records.roster()
        node = self._make_node(newcomer, call.transport.get_extra_info("peername")[0], roster)
        value = msgspec.json.encode(_Kept(self._uuid, node, _hash(newcomer.secret)))
        lease = await self._store.lease_grant(_AGAIN_S)
        try:
            await self._store.replace(item.key, value, mod_revision=item.mod_revision, lease=lease)
        except TransactionFailed:
            raise Conflict("another machine uses this token just now", hint="hostd token") from None
        return node

    def _make_node(self, newcomer: Newcomer, seen: str, roster: Roster) -> Node:
        """Return the record of a machine that others see at this address. Raises `Invalid`, `Conflict`."""
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=newcomer.certificate)
        except ssl.SSLError:
            raise Invalid("the new node's certificate does not parse") from None
        for known in (*roster.nodes.values(), *roster.cluster.removed):
            if known.uuid == newcomer.uuid or known.certificate == newcomer.certificate:
                raise Conflict(f"the ID or key of {known.id} cannot be used again", hint="join with a new token")
        node = Node(
            id=self._free_name(newcomer, roster),
            uuid=newcomer.uuid,
            certificate=newcomer.certificate,
            address=newcomer.address,
            joined_at=clock.now_s(),
        )
        if not (own := kept_mesh(self._config.state_dir)):
            return node
        return msgspec.structs.replace(
            node,
            address=mesh.free_address(own.network, roster.nodes),
            mesh_key=newcomer.mesh_key,
            endpoint=mesh.endpoint(f"{newcomer.address}:{newcomer.mesh_port}", f"{seen}:{newcomer.mesh_port}"),
        )

    def _free_name(self, newcomer: Newcomer, roster: Roster) -> str:
        """Return its host name, with a number if another node has that."""
        for node in roster.nodes.values():
            if node.uuid == newcomer.previous_uuid:
                raise Conflict(
                    f"the cluster still lists this machine as {node.id}",
                    hint=f"run `hostd remove {node.id}` on one of its nodes, then this line again",
                )
            if node.address == newcomer.address:
                raise Conflict(
                    f"{node.id} has the address {node.address} already",
                    hint=f"`hostd remove {node.id}` if that machine is gone; else set host_ip on the new one",
                )
        number, name = 1, newcomer.host_id
        while name in roster.nodes:
            number += 1
            name = f"{newcomer.host_id[:28]}{number}"
        return name

    async def _add_member(self, node: Node) -> None:
        """Have the store expect it. Raises `ServiceError`."""
        port = self._config.raft_address.rpartition(":")[2]
        query = {"address": f"{node.address}:{port}", "uuid": node.uuid}
        async with HttpClient(f"unix://{self._config.discovery_socket}") as caller:
            with contextlib.suppress(AlreadyExists):  # it asks again
                await caller.request("POST", f"/members/{node.id}/promote", query=query)
