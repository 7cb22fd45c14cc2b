"""Internal routes, with real packets and both NAT backends."""

from __future__ import annotations

import asyncio
import errno
import itertools
import select
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, ExitStack, nullcontext
from ipaddress import IPv4Address
from typing import Any

import pytest

from discovery.client import Services, Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.types import Instance
from hostd.config import HostdConfig
from hostd.runtime.network import internal_routes
from hostd.runtime.network.manager import NetworkState, NetworkStep
from hostd.tables import APP_NETWORKS, FORWARDED_PORTS, INTERNAL_ROUTES, NETWORK_POLICY, PRIMARIES, STANDBYS
from hostd.types.network import (
    APP_PORTS,
    INTERNAL_ROUTER_PORTS,
    READ_PORT_OFFSET,
    AppNetwork,
    JobLink,
    NetworkPolicy,
    Port,
)
from netns.sockets import abort_connections, socket_in
from netns.syscalls import closing
from tests.hostd.runtime.network.support import config as config
from tests.hostd.runtime.network.support import external_network as external_network
from tests.hostd.runtime.network.support import spawner as spawner
from tests.hostd.stand_in import StandInNode
from tests.netns import namespaces, topology
from tests.netns.support import run_command
from tests.netns.topology import MEMBER_IP, NODE_IP
from tests.support.waiting import async_wait_until

pytestmark = pytest.mark.needs_root


GATEWAY, LINK_ADDRESS = "100.100.0.1", "198.19.255.1"
PORT, OTHER_PORT = INTERNAL_ROUTER_PORTS[0], INTERNAL_ROUTER_PORTS[-1]
READ_PORT = PORT + READ_PORT_OFFSET
TCP_REPAIR, TCP_REPAIR_QUEUE, TCP_QUEUE_SEQ, TCP_RECV_QUEUE, TCP_SEND_QUEUE = 19, 20, 21, 1, 2  # linux/tcp.h
ACK_FLAG = 0x10


class InternalRouteRig:
    """A node's network with the job `app`, and database members on this node and on another one."""

    def __init__(self, config: HostdConfig, spawner: Any, remote_fd: int, store: Store, services: Services) -> None:
        self.config, self.spawner, self.remote_fd = config, spawner, remote_fd
        self.store, self.services = store, services
        self.sockets, self.daemon = ExitStack(), AsyncExitStack()
        self.jobs: dict[str, NetworkState] = {}
        self.listeners: dict[str, socket.socket] = {}
        self.server_ends: dict[socket.socket, socket.socket] = {}
        self._ports = itertools.count(APP_PORTS[0])

    async def start(self, *, has_store: bool = True) -> None:
        self.step = NetworkStep(self.config, self.spawner, [IPv4Address(MEMBER_IP)])
        self.daemon.push_async_callback(self.step.close)
        await self.step.prepare()
        await self.step.reconcile(self.jobs)
        if has_store:
            task = asyncio.ensure_future(self._follow_store())
            self.daemon.push_async_callback(asyncio.wait, [task])
            self.daemon.callback(task.cancel)

    async def _follow_store(self) -> None:
        async with supervise() as tasks:
            self.step.internal_routes.start(tasks, self.store, self.services, lambda id: nullcontext(self.netns(id)))
            self.step.isolation.start(tasks, Informers(self.store, tasks), self.step.begin_epoch)
            await asyncio.Future()

    def netns(self, job_id: str) -> int:
        return int(self.spawner.netns_of(self.jobs[job_id].netns_name))

    async def add_job(self, job_id: str, *ports: Port, links: tuple[JobLink, ...] = ()) -> None:
        self.jobs[job_id] = await self.step.apply(job_id, ports, False, app_id=job_id, job_links=links)
        for number in self.jobs[job_id].host_ports:
            self.listeners[job_id] = self.sockets.enter_context(topology.serve(number, self.netns(job_id)))

    async def add_member(self, job_id: str, host: str = MEMBER_IP, service: str = "db") -> None:
        number = next(self._ports)
        if host == NODE_IP:
            await self.add_job(job_id, Port(ranges=((number, number),)))
        else:
            self.listeners[job_id] = self.sockets.enter_context(topology.serve(number, self.remote_fd))
        await self.services.register(
            Instance(id=job_id, service=service, host=host, port=number, meta={"job_id": job_id})
        )

    async def add_primary(self, job_id: str, host: str = MEMBER_IP, service: str = "db", port: int = PORT) -> None:
        await self.add_member(job_id, host, service)
        await PRIMARIES.put(self.store, f"{service}/job", job_id)
        await INTERNAL_ROUTES.put(self.store, str(port), service)

    def dial(self, port: int = PORT, client: str = "app", address: str = GATEWAY) -> socket.socket:
        """Start to connect from a job, or without `client` from the host."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = self.sockets.enter_context(socket_in(self.netns(client), family) if client else socket.socket(family))
        sock.setblocking(False)
        sock.connect_ex((address, port))
        return sock

    def server_of(self, sock: socket.socket) -> str:
        """Return the job that accepts a new connection, or "refused"."""
        ready = select.select([sock, *self.listeners.values()], [], [], 1)[0]
        for job_id, listener in self.listeners.items():
            if listener in ready:
                self.server_ends[sock] = self.sockets.enter_context(listener.accept()[0])
                return job_id
        with sock:
            return "refused" if socket_error(sock) == errno.ECONNREFUSED else "no answer"

    async def session(
        self, server: str, port: int = PORT, client: str = "app", address: str = GATEWAY
    ) -> socket.socket:
        """Wait until a new connection reaches the server, and return it."""

        def attempt() -> socket.socket:
            sock = self.dial(port, client, address)
            assert self.server_of(sock) == server
            return sock

        sock: socket.socket = await async_wait_until(f"port {port} leads to {server}", attempt)
        return sock

    def assert_open(self, *sessions: socket.socket) -> None:
        for sock in sessions:
            for sender, receiver in itertools.permutations((sock, self.server_ends[sock])):
                sender.send(b"x")
                receiver.settimeout(3)
                assert receiver.recv(1) == b"x"

    def silence_remote_node(self) -> None:
        with namespaces.enter(self.remote_fd):
            topology.ip("addr", "flush", "dev", "out0")


def socket_error(sock: socket.socket) -> int:
    return sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)


async def wait_aborted(sock: socket.socket) -> None:
    assert await async_wait_until("the session has ended", lambda: socket_error(sock)) == errno.ECONNABORTED


@pytest.fixture
async def rig(
    stand_in: StandInNode, config: HostdConfig, spawner: Any, external_network: topology.ExternalNetwork
) -> AsyncIterator[InternalRouteRig]:
    async with Services(f"unix://{stand_in.config.discovery_socket}") as services:
        rig = InternalRouteRig(config, spawner, external_network.netns_fd, stand_in.store, services)
        with rig.sockets:
            async with rig.daemon:
                await rig.start()
                await rig.add_job("app", links=(JobLink(hostname="db", port=5432, internal_port=PORT),))
                await rig.add_primary("a")
                yield rig


async def test_failover_ends_every_kind_of_session_to_a_silent_primary_and_no_other(rig: InternalRouteRig) -> None:
    await rig.add_primary("other", NODE_IP, "other-db", OTHER_PORT)
    unrelated = [await rig.session("other", OTHER_PORT, client) for client in ("app", "other", "")]
    idle, waiting, from_host = await rig.session("a"), await rig.session("a"), await rig.session("a", client="")
    linked = await rig.session("a", 5432, address=LINK_ADDRESS)
    dual_stack = await rig.session("a", address=f"::ffff:{GATEWAY}")
    rig.assert_open(idle, waiting, from_host, linked, dual_stack)
    rig.silence_remote_node()
    waiting.send(b"COMMIT")
    connecting = rig.dial()
    await rig.add_primary("b", NODE_IP)
    for sock in (idle, waiting, from_host, linked, dual_stack, connecting):
        await wait_aborted(sock)
    session = await rig.session("b")
    rig.assert_open(session, *unrelated)

    await PRIMARIES.put(rig.store, "db/job", "other")  # a job of another service
    await wait_aborted(session)
    assert socket_error(rig.server_ends[session]) == errno.ECONNRESET
    await rig.session("refused")
    await rig.step.undo("other")
    assert rig.server_of(rig.dial(OTHER_PORT)) == "refused", "the next job may get that address"


async def test_sessions_survive_a_restart_unless_the_primary_changed_meanwhile(rig: InternalRouteRig) -> None:
    session = await rig.session("a")
    await rig.services.deregister("db", "a")
    for key in (PRIMARIES.key("db/job"), INTERNAL_ROUTES.key(str(PORT))):
        await rig.store.put(key, b"\xff")
    for has_store in (False, True):
        await rig.daemon.aclose()
        await rig.start(has_store=has_store)
        assert rig.server_of(rig.dial()) == "a"
    await rig.add_primary("other", MEMBER_IP, "other-db", OTHER_PORT)
    unrelated = await rig.session("other", OTHER_PORT)
    rig.assert_open(session, await rig.session("a"))
    assert APP_PORTS[0] in await async_wait_until("ports are reported", lambda: FORWARDED_PORTS.get(rig.store, NODE_IP))

    await rig.daemon.aclose()
    (rig.config.run_dir / "internal-routes.json").unlink()
    await rig.add_primary("b")
    await rig.start()
    await wait_aborted(session)
    rig.assert_open(unrelated)
    await INTERNAL_ROUTES.put(rig.store, str(OTHER_PORT), "new-db")
    await wait_aborted(unrelated)
    await rig.session("refused", OTHER_PORT)


async def test_read_port_leads_to_a_standby_and_otherwise_to_the_primary(rig: InternalRouteRig) -> None:
    on_primary = await rig.session("a", READ_PORT)
    await rig.add_member("b")
    await STANDBYS.put(rig.store, "db/standbys/2", "b")
    on_standby = await rig.session("b", READ_PORT)
    await STANDBYS.delete(rig.store, "db/standbys/2")
    await wait_aborted(on_standby)
    rig.assert_open(on_primary, await rig.session("a", READ_PORT))
    await INTERNAL_ROUTES.delete(rig.store, str(PORT))
    await wait_aborted(on_primary)
    await rig.session("refused", READ_PORT)


async def test_team_reaches_only_its_routes_and_not_the_ports_with_their_numbers(rig: InternalRouteRig) -> None:
    await rig.add_job("rival", Port(number=OTHER_PORT))
    assert rig.server_of(rig.dial(OTHER_PORT)) == "refused", "the rival would receive the database's password"
    await rig.add_primary("other", NODE_IP, "other-db", OTHER_PORT)
    revoked = await rig.session("other", OTHER_PORT, "rival")
    own_ports = ((OTHER_PORT, OTHER_PORT),)
    rival = AppNetwork(clients=("blue",), admitted_clients=("blue",), ports=own_ports, fixed_ports=(OTHER_PORT,))
    await APP_NETWORKS.put(rig.store, "rival", rival)
    await APP_NETWORKS.put(rig.store, "app", AppNetwork(clients=("red",), server_ports=(PORT, OTHER_PORT)))
    await NETWORK_POLICY.put(rig.store, "", NetworkPolicy(is_enabled=True, has_app_records=True))
    for (server, port), offset in itertools.product((("a", PORT), ("other", OTHER_PORT)), (0, READ_PORT_OFFSET)):
        await rig.session("refused", port + offset, "rival")
        rig.assert_open(await rig.session(server, port + offset))
    for address, port in ((NODE_IP, OTHER_PORT), (MEMBER_IP, APP_PORTS[0]), (GATEWAY, APP_PORTS[1])):
        assert rig.server_of(rig.dial(port, address=address)) == "refused"
    revoked.send(b"x")
    assert await async_wait_until("the rival's session is reset", lambda: socket_error(revoked)) == errno.ECONNRESET
    with namespaces.enter(rig.remote_fd):
        topology.ip("route", "add", GATEWAY, "via", NODE_IP)
        assert rig.server_of(rig.dial(OTHER_PORT, client="")) != "other"


async def test_clients_stop_waiting_for_an_unreachable_server_without_a_successor(rig: InternalRouteRig) -> None:
    session = await rig.session("a")
    rig.silence_remote_node()
    await wait_aborted(rig.dial())
    assert not socket_error(session)
    await asyncio.sleep(internal_routes.UNREACHABLE_SESSION_TIMEOUT_S)
    await wait_aborted(session)


async def test_proxy_of_release_0_3_0_gets_the_connections_after_a_rollback(rig: InternalRouteRig) -> None:
    await rig.session("a")
    await rig.daemon.aclose()
    if rig.config.nat_backend == "nft":  # That release flushes the table, but no legacy chain that it does not know.
        run_command(f"nft flush table ip {rig.config.nat_name}")
    rig.listeners["proxy"] = rig.sockets.enter_context(topology.serve(PORT, address=GATEWAY))
    assert rig.server_of(rig.dial()) == "proxy"


def test_abort_of_a_closed_connection_spares_a_listener_on_its_port(external_network: topology.ExternalNetwork) -> None:
    with topology.serve(PORT), closing(namespaces.open_current()) as netns_fd:
        abort_connections(netns_fd, [((IPv4Address(NODE_IP), PORT), (IPv4Address(MEMBER_IP), 1))])
        topology.connect(NODE_IP, PORT).close()


def send_segment_beyond_window(sock: socket.socket, netns_fd: int) -> None:
    """Send a segment of this connection that the peer would ignore."""
    (source, source_port), (destination, port) = sock.getsockname(), sock.getpeername()
    numbers = []
    sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, 1)
    for queue in (TCP_SEND_QUEUE, TCP_RECV_QUEUE):
        sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR_QUEUE, queue)
        numbers.append(sock.getsockopt(socket.IPPROTO_TCP, TCP_QUEUE_SEQ) % 2**32)
    sock.setsockopt(socket.IPPROTO_TCP, TCP_REPAIR, -1)
    sent, received = numbers
    header = struct.pack("!HHIIBBH", source_port, port, (sent + 2**30) % 2**32, received, 5 << 4, ACK_FLAG, 500)
    pseudo_header = socket.inet_aton(source) + socket.inet_aton(destination) + struct.pack("!HH", 6, 20)
    checksum = -int.from_bytes(pseudo_header + header) % 0xFFFF
    with socket_in(netns_fd, socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_TCP) as raw:
        raw.sendto(header + struct.pack("!HH", checksum, 0), (destination, 0))


async def test_segment_outside_the_window_does_not_reset_a_session(rig: InternalRouteRig) -> None:
    """Kubernetes issues 74839 and 117924: an untranslated segment reaches the node, which answers with a reset."""
    session = await rig.session("a")
    rig.assert_open(session)
    for sock, netns_fd in ((rig.server_ends[session], rig.remote_fd), (session, rig.netns("app"))):
        send_segment_beyond_window(sock, netns_fd)
        rig.assert_open(session)
