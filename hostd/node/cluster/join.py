"""Admit new nodes to the cluster, each with a single-use token.

A token is a key in the store with a lease, so it expires automatically and survives a restart of hostd. The join server
listens only while this node has issued a token that is still valid. It uses HTTPS without client certificates. The new
machine verifies the server's key with the pin that `hostd token` prints, and authenticates with the token. It then
downloads the installer, the platform's source and its libraries. Finally, it receives the cluster's CA and the roster.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import logging
import platform
import secrets
import ssl
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from starlette.requests import HTTPConnection
from starlette.responses import PlainTextResponse, Response

from discovery import clock
from discovery.client import Store
from discovery.errors import TransactionFailed
from discovery.kit.backoff import Backoff
from discovery.kit.informer import Informers
from discovery.kit.notifier import ChangeNotifier
from discovery.kit.supervisor import Supervisor
from discovery.types import KeyValue
from discovery.wire.errors import AlreadyExists, Conflict, Invalid, Unauthorized, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Application, Endpoint, RequestContext, application, listen_tcp, password_of
from discovery.wire.version import VERSION
from hostd.config import ANY_ADDRESS, HostdConfig, stored_mesh_address
from hostd.node import compatibility, self_update
from hostd.node.cluster import mesh
from hostd.node.cluster import roster as rosters
from hostd.node.cluster.nodes import ClusterView
from hostd.node.tls_listener import ensure_certificate, is_rotating, run_ca, server_pem
from hostd.silences import silence_join
from hostd.tables import JOIN_TOKENS
from hostd.types.cluster import JoinRequest, JoinResponse, JoinToken, JoinTokenRecord, Node, Roster

log = logging.getLogger(__name__)

_RETRY_WINDOW_S = 120
"""The period in which an admitted node may retry its request, in case the response was lost."""
_LISTEN_TIMEOUT_S = 10.0
_INSTALLER_SCRIPT = Path(__file__).with_name("join.sh")


def _token_key(token: str) -> str:
    return JOIN_TOKENS.key(_hash_secret(token))


def _hash_secret(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def _token_of(request: HTTPConnection) -> str:
    """Return the token. It is sent as the HTTP Basic password, because URLs appear in logs and messages."""
    return password_of(request.headers.get("authorization", "")) or ""


class JoinServer:
    """Issues join tokens and serves the machines that present them."""

    def __init__(self, config: HostdConfig, cluster: ClusterView) -> None:
        self._config = config
        self._cluster = cluster
        self._is_listening = asyncio.Event()
        self._uuid = cluster.membership.uuid
        self._store = Store(f"unix://{config.discovery_socket}")

    async def close(self) -> None:
        """Close the connections to the store."""
        await self._store.close()

    async def issue(self, ttl_s: int) -> JoinToken:
        """Create a token for one new node.

        Raises:
            Conflict: the CA is being replaced.
            Unavailable: this node is not set up to admit others, or cannot listen on `join_port`.
        """
        if not self._config.member_ports:
            raise Unavailable("other nodes cannot reach this host's API", hint="set api_listen to host:1113")
        if is_rotating(self._config):
            raise Conflict("the cluster's CA is being replaced", hint="let `hostd rotate` finish, or run it again")
        self_update.require_installed()
        await ensure_certificate(self._config)  # the join command pins its key, and the address may have changed
        pin = (await run_ca("pin", str(self._config.tls_dir))).decode()
        token = secrets.token_urlsafe(18)
        lease = await self._store.lease_grant(ttl_s)
        await self._store.create(_token_key(token), JOIN_TOKENS.encode(JoinTokenRecord(self._uuid)), lease=lease)
        try:
            async with asyncio.timeout(_LISTEN_TIMEOUT_S):  # a script uses the token at once
                await self._is_listening.wait()
        except TimeoutError:
            port = self._config.join_port
            raise Unavailable(
                f"hostd cannot listen on join_port {port}", hint="see hostd's log for the reason"
            ) from None
        url = f"https://{self._config.external_ip}:{self._config.join_port}/join"
        # echo is a shell builtin, so the token appears in no process's arguments.
        command = f"(echo user=join:{token} | curl -sSfk -K - --pinnedpubkey '{pin}' {url} || echo exit 1) | sh"
        return JoinToken(command=command, url=url, secret=token, expires_at=clock.now_s() + ttl_s)

    def start(self, supervisor: Supervisor) -> None:
        """Listen on `join_port` whenever this node has a valid token."""
        tokens, changes = Informers(self._store, supervisor).of(JOIN_TOKENS), ChangeNotifier()
        tokens.subscribe(lambda _: changes.notify())

        def has_no_token() -> bool:
            return all(token.issuer_uuid != self._uuid for token in tokens.readable.values())

        async def listen() -> None:
            while await changes.wait_until(lambda: not has_no_token(), None):
                await self._serve(until=partial(changes.wait_until, has_no_token, None))

        supervisor.start("join listener", listen, backoff=Backoff(max_s=2.0))

    async def _serve(self, until: Callable[[], Awaitable[object]]) -> None:
        port = self._config.join_port
        try:
            async with listen_tcp(self._application(), ANY_ADDRESS, port, context=self._tls_context):
                log.info("accepting join requests on port %d", port)
                self._is_listening.set()
                try:
                    await until()
                finally:
                    self._is_listening.clear()
        except OSError as error:
            raise Unavailable(f"cannot listen on join_port {port}: {error.strerror}") from error
        log.info("no valid join token remains; stopped accepting join requests")

    def _tls_context(self) -> ssl.SSLContext:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        context.load_cert_chain(server_pem(self._config))
        return context

    def _application(self) -> Application:
        base_path = "/join"
        endpoints = [
            Endpoint("GET", base_path, self._send_installer, "Get the installer", kind="bytes"),
            Endpoint("GET", base_path + "/source", self_update.send_source, "Get the platform's source", kind="bytes"),
            Endpoint(
                "GET",
                base_path + "/venv",
                self._send_libraries,
                "Get the platform's libraries",
                kind="bytes",
                query={"for": "the Python version, architecture and installation prefix"},
            ),
            Endpoint(
                "POST",
                base_path,
                self._admit,
                "Join the cluster",
                JoinResponse,
                request=JoinRequest,
                query={
                    "cluster_version": "the highest cluster version that the caller supports",
                    "architecture": "the caller's `uname -m`",
                },
            ),
        ]
        return application("hostd join", VERSION, endpoints, self._authorize)

    async def _authorize(self, request: HTTPConnection) -> str:
        """Require a valid token. Raises `Unauthorized`."""
        await self._read_token(request)
        return "joining-node"

    async def _read_token(self, request: HTTPConnection) -> tuple[JoinTokenRecord, KeyValue]:
        """Return a request's token and its key in the store. Raises `Unauthorized`."""
        hint = "run `hostd token` on a node to create a new token"
        item = await self._store.get(_token_key(_token_of(request)))
        record = JOIN_TOKENS.decode(_hash_secret(_token_of(request)), item.value) if item else None
        if item is None or record is None or record.issuer_uuid != self._uuid:
            raise Unauthorized("the token is unknown or has expired", hint=hint)
        if record.node and rosters.membership_status(
            await self._cluster.records.roster(), record.node.id, record.node.uuid
        ) not in (
            "member",
            "unknown",
        ):
            raise Unauthorized(f"the token was used by {record.node.id}, which has been removed", hint=hint)
        return record, item

    async def _send_installer(self, request: RequestContext) -> Response:
        url = f"https://{self._config.external_ip}:{self._config.join_port}/join"
        text = _INSTALLER_SCRIPT.read_text().replace("@URL@", url).replace("@HOST@", self._config.host_id)
        text = text.replace("@TOKEN@", _token_of(request.raw)).replace("@ARCHITECTURE@", platform.machine())
        text = text.replace("@VERSION_ID@", self_update.current_version())
        ca_pem = (self._config.tls_dir / "ca.pem").read_text().strip()
        return PlainTextResponse(text.replace("@CA_PEM@", ca_pem))

    async def _send_libraries(self, request: RequestContext) -> Response:
        """Send the libraries. Raises `Conflict` if the caller has another Python version, architecture or prefix."""
        if request.query.get("for", "") != self_update.platform_tag():
            raise Conflict(
                f"this node's libraries are for {self_update.platform_tag()}",
                hint="install them from the package index",
            )
        return await self_update.send_libraries(request)

    async def _admit(self, request: RequestContext) -> JoinResponse:
        """Add the caller to the cluster. A token admits one machine, which may retry its request.

        Raises:
            Unauthorized: the token has expired.
            Conflict: the caller is too old or of another architecture, or its token or address is already in use.
        """
        compatibility.check_joining_node(request.query.get("cluster_version", ""))
        if request.query.get("architecture", platform.machine()) != platform.machine():
            raise Conflict(
                f"this machine cannot run the cluster's images and apps, which are built for {platform.machine()}",
                hint=f"use the same token on an {platform.machine()} machine",
            )
        node = await self._use_token(request)

        def add_node(roster: Roster) -> Roster:
            membership = rosters.membership_status(roster, node.id, node.uuid)
            if membership not in ("member", "unknown"):
                raise Conflict(f"{node.id} was {membership} while it joined", hint="run `hostd token` for a new token")
            return roster if membership == "member" else rosters.with_node(roster, node)

        await silence_join(self._store, node.id)
        roster = await self._cluster.records.update(add_node)
        log.info("%s at %s is joining the cluster", node.id, node.address)
        if not self._config.store:
            await self._add_member(node)
        tls_dir, store = self._config.tls_dir, self._config.store
        return JoinResponse(
            host_id=node.id,
            ca_pem=(tls_dir / "ca.pem").read_text(),
            ca_key_pem=(tls_dir / "ca.key").read_text(),
            roster=roster,
            store=store,
            store_ca=Path(self._config.store_ca).read_text() if store else "",
            store_cert=Path(self._config.store_cert).read_text() if store else "",
            mesh_subnet=str(interface.network) if (interface := stored_mesh_address(self._config.state_dir)) else "",
        )

    async def _use_token(self, request: RequestContext) -> Node:
        """Bind the token to its first caller, and return that machine's record. Raises `Unauthorized`, `Conflict`."""
        join_request: JoinRequest = request.body
        record, item = await self._read_token(request.raw)
        if record.node is not None:
            if not secrets.compare_digest(record.secret_hash, _hash_secret(join_request.secret)):
                raise Conflict(f"the token was used by {record.node.id}", hint="run `hostd token` for a new token")
            return record.node
        roster = await self._cluster.records.roster()
        node = self._build_node(join_request, request.transport.get_extra_info("peername")[0], roster)
        value = JOIN_TOKENS.encode(
            JoinTokenRecord(self._uuid, node, _hash_secret(join_request.secret)), replacing=item.value
        )
        lease = await self._store.lease_grant(_RETRY_WINDOW_S)
        try:
            await self._store.replace(item.key, value, mod_revision=item.mod_revision, lease=lease)
        except TransactionFailed:
            raise Conflict("another machine is using this token", hint="run `hostd token` for a new one") from None
        return node

    def _build_node(self, join_request: JoinRequest, peer_address: str, roster: Roster) -> Node:
        """Return the record of a new node whose request came from `peer_address`. Raises `Invalid` or `Conflict`."""
        try:
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=join_request.certificate)
        except ssl.SSLError:
            raise Invalid("cannot parse the new node's certificate") from None
        for known_node in (*roster.nodes.values(), *roster.cluster.removed_nodes):
            if known_node.uuid == join_request.uuid or known_node.certificate == join_request.certificate:
                raise Conflict(f"the ID or key of {known_node.id} cannot be used again", hint="join with a new token")
        node = Node(
            id=self._unused_name(join_request, roster),
            uuid=join_request.uuid,
            certificate=join_request.certificate,
            address=join_request.address,
            joined_at=clock.now_s(),
        )
        if not (interface := stored_mesh_address(self._config.state_dir)):
            return node
        return msgspec.structs.replace(
            node,
            address=mesh.free_address(interface.network, roster.nodes),
            mesh_key=join_request.mesh_key,
            endpoint=mesh.endpoint(
                f"{join_request.address}:{join_request.mesh_port}", f"{peer_address}:{join_request.mesh_port}"
            ),
        )

    def _unused_name(self, join_request: JoinRequest, roster: Roster) -> str:
        """Return the new node's host name, with a number appended if it is taken. Raises `Conflict`."""
        for node in roster.nodes.values():
            if node.uuid == join_request.previous_uuid:
                raise Conflict(
                    f"the cluster still lists this machine as {node.id}",
                    hint=f"run `hostd remove {node.id}` on one of its nodes, then run the join command again",
                )
            if node.address == join_request.address:
                raise Conflict(
                    f"{node.id} already has the address {node.address}",
                    hint=f"run `hostd remove {node.id}` if that node is lost, or set host_ip on the new one",
                )
        number, name = 1, join_request.host_id
        while name in roster.nodes:
            number += 1
            name = f"{join_request.host_id[:28]}{number}"
        return name

    async def _add_member(self, node: Node) -> None:
        """Add the node to the store's members. Raises `ServiceError`."""
        port = self._config.raft_address.rpartition(":")[2]
        query = {"address": f"{node.address}:{port}", "uuid": node.uuid}
        async with HttpClient(f"unix://{self._config.discovery_socket}") as client:
            with contextlib.suppress(AlreadyExists):  # a retried request
                await client.request("POST", f"/members/{node.id}/promote", query=query)
