"""Connections between members: authentication, connection limits and invalid input."""

from __future__ import annotations

import asyncio
import contextlib
import random
import re
import socket
import ssl
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from discovery.raft.transport import connections, messages
from discovery.raft.transport.connections import MemberCredentials, PeerTransport
from discovery.raft.transport.messages import (
    PROTOCOL_VERSION,
    AppendEntries,
    InvalidPeerMessage,
    Message,
    PeerHello,
    Propose,
    RpcRequest,
)
from discovery.wire import acceptor
from hostd.node.ca import CertificateAuthority
from tests.discovery.members import write_member_certificate
from tests.support.leaks import cancel_after, find_leaks
from tests.support.ports import free_ports
from tests.support.waiting import async_wait_until

TIMEOUT_S = 10.0


class RecordingHandler:
    """Records the transport's callbacks."""

    def __init__(self, cluster_id: int = 7) -> None:
        self.hello = PeerHello(PROTOCOL_VERSION, cluster_id, 1)
        self.connected: list[str] = []
        self.disconnected: list[str] = []
        self.received: list[tuple[str, Message]] = []

    def local_hello(self) -> PeerHello:
        return self.hello

    def peer_connected(self, id: str, hello: PeerHello) -> None:
        self.connected.append(id)

    def peer_disconnected(self, id: str) -> None:
        self.disconnected.append(id)

    def message_received(self, id: str, hello: PeerHello, message: Message) -> None:
        self.received.append((id, message))


@asynccontextmanager
async def running_transport(
    directory: Path, ca: CertificateAuthority, id: str, addresses: dict[str, str]
) -> AsyncIterator[tuple[PeerTransport, RecordingHandler]]:
    ca_file, bundle = write_member_certificate(ca, directory, id)
    handler = RecordingHandler()
    peers = PeerTransport(addresses[id], MemberCredentials(ca_file, bundle, bundle), handler)
    peers.set_peers({other: address for other, address in addresses.items() if other != id})
    async with asyncio.TaskGroup() as tasks:
        transport_task = tasks.create_task(peers.run())
        try:
            yield peers, handler
        finally:
            transport_task.cancel()


def two_addresses() -> dict[str, str]:
    return {id: f"127.0.0.1:{port}" for id, port in zip("ab", free_ports(2), strict=True)}


async def dial(address: str, context: ssl.SSLContext) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    host, port = connections.split_address(address)
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                return await asyncio.open_connection(host, port, ssl=context)
            except ConnectionRefusedError:
                await asyncio.sleep(0.01)  # The listener has not started yet.


async def is_disconnected(reader: asyncio.StreamReader) -> bool:
    """Return whether the peer closes the connection within `TIMEOUT_S`."""
    try:
        async with asyncio.timeout(TIMEOUT_S):
            while await reader.read(65536):
                pass
    except OSError as error:  # A reset counts as a disconnection, but `TimeoutError` is also an `OSError`.
        return not isinstance(error, TimeoutError)
    return True


async def test_messages_arrive_in_order_from_the_member_in_the_certificate(tmp_path: Path) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with (
        running_transport(tmp_path, ca, "a", addresses) as (a, handler_a),
        running_transport(tmp_path, ca, "b", addresses) as (_, handler_b),
    ):
        await async_wait_until("a is connected to b", lambda: handler_a.connected == ["b"])
        for number in range(2000):
            assert a.send("b", AppendEntries(1, number, 1, 1, [(1, b"x" * 500)]))
        await async_wait_until("b has received all messages", lambda: len(handler_b.received) == 2000)
        assert [message.prev_index for _, message in handler_b.received if isinstance(message, AppendEntries)] == list(
            range(2000)
        )
        assert {id for id, _ in handler_b.received} == {"a"}


async def test_disconnected_member_is_reported_and_redialled(tmp_path: Path) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with running_transport(tmp_path, ca, "a", addresses) as (a, handler):
        for attempt in (1, 2):
            async with running_transport(tmp_path, ca, "b", addresses):
                await async_wait_until("b connects", lambda count=attempt: len(handler.connected) == count)  # type: ignore[misc]
            await async_wait_until("b disconnects", lambda count=attempt: len(handler.disconnected) == count)  # type: ignore[misc]
            assert not a.send("b", RpcRequest(1, Propose(b"x")))


@pytest.mark.parametrize("old_membership", [{"a": "127.0.0.1:1"}, {}], ids=["former address", "not a member yet"])
async def test_old_membership_does_not_disconnect_the_leader(tmp_path: Path, old_membership: dict[str, str]) -> None:
    """A member that replays the log adopts each old membership, and must still be able to acknowledge entries."""
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with (
        running_transport(tmp_path, ca, "a", addresses) as (leader, leader_handler),
        running_transport(tmp_path, ca, "b", addresses) as (follower, follower_handler),
    ):
        leader_handler.hello = PeerHello(PROTOCOL_VERSION, 7, 1, addresses["a"])
        await async_wait_until("a and b are connected", lambda: leader_handler.connected and follower_handler.connected)
        leader.resend_hello()
        assert leader.send("b", AppendEntries(1, 0, 1, 1, []))
        await async_wait_until("b has the leader's address", lambda: follower_handler.received)

        follower.set_peers(old_membership)
        await asyncio.sleep(0)  # A cancelled connection closes in the next iteration of the event loop.
        assert follower.send("a", RpcRequest(1, Propose(b"x")))
        await async_wait_until("a has received the message", lambda: leader_handler.received)


async def test_transport_listens_only_on_the_configured_address(tmp_path: Path) -> None:
    addresses = {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    async with running_transport(tmp_path, CertificateAuthority.create(), "a", addresses):
        await asyncio.sleep(0)
        port = int(addresses["a"].rpartition(":")[2])
        with pytest.raises(ConnectionRefusedError):
            await asyncio.open_connection("127.0.0.2", port)


def client_context(bundle: Path | None, ca_file: Path) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.load_verify_locations(ca_file)
    if bundle is not None:
        context.load_cert_chain(bundle)
    return context


@pytest.mark.parametrize("certificate", ["none", "other CA", "expired", "client", "server"])
async def test_client_without_a_member_certificate_is_rejected(tmp_path: Path, certificate: str) -> None:
    ca, addresses = CertificateAuthority.create(), {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    bundle = tmp_path / "client.pem"
    match certificate:
        case "other CA":
            bundle.write_bytes(CertificateAuthority.create().issue_member("b"))
        case "expired":
            bundle.write_bytes(ca.issue_member("b", days=1, not_before=datetime.now(UTC) - timedelta(days=2)))
        case "client":
            bundle.write_bytes(ca.issue_client("b"))
        case "server":
            bundle.write_bytes(ca.issue_server(["127.0.0.1"]))
    async with running_transport(tmp_path, ca, "a", addresses) as (_, handler):
        context = client_context(None if certificate == "none" else bundle, tmp_path / "ca.pem")
        with contextlib.suppress(OSError):
            reader, writer = await dial(addresses["a"], context)
            writer.write(messages.encode(handler.hello) + messages.encode(AppendEntries(9, 1, 1, 1, [])))
            assert await is_disconnected(reader)
            writer.close()
        assert handler.received == []


INVALID_STREAMS = {
    "length": b"\xff\xff\xff\xff" + b"x" * 100,
    "no hello": messages.encode(AppendEntries(9, 1, 1, 1, [])),
    "version": messages.encode(PeerHello(PROTOCOL_VERSION + 1, 7, 1)),
    "garbage": messages.encode(PeerHello(PROTOCOL_VERSION, 7, 1)) + b"\0\0\0\x05hello",
    "deep": messages.encode(PeerHello(PROTOCOL_VERSION, 7, 1)) + b"\0\x01\0\0" + b"\x91" * 65536,
}


@pytest.mark.parametrize("case", INVALID_STREAMS)
async def test_member_that_sends_invalid_data_is_disconnected(tmp_path: Path, case: str) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    ca_file, bundle = write_member_certificate(ca, tmp_path, "b")
    async with running_transport(tmp_path, ca, "a", {"a": addresses["a"]}) as (_, handler):
        reader, writer = await dial(addresses["a"], client_context(bundle, ca_file))
        writer.write(INVALID_STREAMS[case])
        assert await is_disconnected(reader)
        writer.close()
        assert handler.received == []


async def test_idle_unauthenticated_clients_do_not_block_members(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(acceptor, "HANDSHAKE_TIMEOUT_S", 2.0)
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with running_transport(tmp_path, ca, "b", addresses):
        clients = []
        async with running_transport(tmp_path, ca, "a", addresses) as (_, handler):
            await asyncio.sleep(0)
            host, port = connections.split_address(addresses["a"])
            for _ in range(300):
                with contextlib.suppress(OSError):
                    clients.append(await asyncio.to_thread(socket.create_connection, (host, port), 5))
            await async_wait_until("a is connected to b", lambda: handler.connected == ["b"])
            for client in clients:
                client.settimeout(TIMEOUT_S)
                with contextlib.suppress(ConnectionResetError):
                    assert await asyncio.to_thread(client.recv, 1) == b""
        for client in clients:
            client.close()


async def test_idle_member_is_disconnected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "IDLE_TIMEOUT_S", 0.5)
    ca, addresses = CertificateAuthority.create(), two_addresses()
    ca_file, bundle = write_member_certificate(ca, tmp_path, "b")
    async with running_transport(tmp_path, ca, "a", {"a": addresses["a"]}):
        reader, writer = await dial(addresses["a"], client_context(bundle, ca_file))
        writer.write(messages.encode(PeerHello(PROTOCOL_VERSION, 7, 1)))
        assert await is_disconnected(reader)
        writer.close()


def test_random_bytes_decode_or_raise_invalid_peer_message() -> None:
    rng = random.Random(5)
    valid_messages = [
        messages.encode(message)[4:]
        for message in (AppendEntries(1, 2, 3, 4, [(1, b"x")]), RpcRequest(1, Propose(b"y")))
    ]
    for _ in range(20_000):
        raw = (
            bytearray(rng.choice(valid_messages)) if rng.random() < 0.5 else bytearray(rng.randbytes(rng.randrange(60)))
        )
        for _ in range(rng.randrange(3)):
            if raw:
                raw[rng.randrange(len(raw))] = rng.randrange(256)
        with contextlib.suppress(InvalidPeerMessage):
            assert isinstance(messages.decode(bytes(raw)), msgspec.Struct)


async def test_dropping_a_ca_closes_its_connections(tmp_path: Path) -> None:
    old_ca, new_ca, addresses = CertificateAuthority.create(), CertificateAuthority.create(), two_addresses()
    for id in "ab":
        (tmp_path / id).mkdir()
    async with (
        running_transport(tmp_path / "a", old_ca, "a", addresses) as (_, handler_a),
        running_transport(tmp_path / "b", old_ca, "b", addresses) as (_, handler_b),
    ):
        await async_wait_until("a is connected to b", lambda: handler_a.connected == ["b"])
        await async_wait_until("b is connected to a", lambda: handler_b.connected == ["a"])
        write_member_certificate(new_ca, tmp_path / "a", "a")
        await async_wait_until("a is disconnected", lambda: handler_a.disconnected == ["b"])
        await async_wait_until("b is disconnected", lambda: handler_b.disconnected == ["a"])
        write_member_certificate(new_ca, tmp_path / "b", "b")
        await async_wait_until("a reconnects to b", lambda: handler_a.connected == ["b", "b"])


async def test_log_suggests_checking_the_clock_when_a_certificate_is_not_yet_valid(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with running_transport(tmp_path, ca, "b", addresses):
        _, bundle = write_member_certificate(ca, tmp_path, "b")
        bundle.write_bytes(ca.issue_member("b", not_before=datetime.now(UTC) + timedelta(days=2)))
        async with running_transport(tmp_path, ca, "a", addresses):
            # OpenSSL words the reason, and newer versions continue it after "not yet valid".
            await async_wait_until(
                "the clock hint is logged", lambda: re.search("not yet valid.*; check this node's clock", caplog.text)
            )


@pytest.mark.parametrize("stopped_side", ["dialled member", "refusing dialler"])
def test_transport_cancelled_while_connecting_stops_cleanly(tmp_path: Path, stopped_side: str) -> None:
    ca = CertificateAuthority.create()
    files = {id: write_member_certificate(ca, tmp_path, id) for id in "ab"}

    async def scenario(iterations: int) -> None:
        addresses, peers = two_addresses(), {}
        for id, (ca_file, bundle) in files.items():
            handler = RecordingHandler()
            handler.hello = PeerHello(PROTOCOL_VERSION, 7, 1, address=addresses[id])  # The dialled member dials back.
            peers[id] = PeerTransport(addresses[id], MemberCredentials(ca_file, bundle, bundle), handler)
        peers["b"].set_peers({"a": addresses["a"]})
        if stopped_side == "refusing dialler":
            peers["b"].refuse({""})  # These certificates name no node.
        tasks = {id: asyncio.ensure_future(peer.run()) for id, peer in peers.items()}
        await cancel_after(tasks.pop("a" if stopped_side == "dialled member" else "b"), iterations)
        await cancel_after(tasks.popitem()[1], 0)

    assert find_leaks(scenario, 14) == []


@pytest.mark.parametrize("address", [":1", "a:x", "a:0", "a:65536"])
def test_address_needs_a_host_and_a_valid_port(address: str) -> None:
    assert connections.split_address("[::1]:65535") == ("::1", 65535)
    with pytest.raises(ValueError, match="expected HOST:PORT"):
        connections.split_address(address)


async def test_newer_connection_replaces_the_older_and_is_closed_when_its_node_is_removed(tmp_path: Path) -> None:
    ca, addresses = CertificateAuthority.create(), {"a": f"127.0.0.1:{free_ports(1)[0]}"}
    ca_file, bundle = write_member_certificate(ca, tmp_path, "b")
    entries = AppendEntries(9, 1, 1, 1, [])
    async with running_transport(tmp_path, ca, "a", addresses) as (peers, handler):
        with contextlib.ExitStack() as stack:
            readers: list[asyncio.StreamReader] = []
            for _ in range(2):
                reader, writer = await dial(addresses["a"], client_context(bundle, ca_file))
                stack.callback(writer.close)
                readers.append(reader)
                writer.write(
                    messages.encode(handler.hello) + messages.encode(messages.PeerPing()) + messages.encode(entries)
                )
                await async_wait_until("the message arrives", lambda: len(handler.received) >= len(readers))
            assert await is_disconnected(readers[0])
            peers.refuse({""})  # This certificate names no node.
            assert await is_disconnected(readers[1])
        assert (handler.received, handler.connected, handler.disconnected) == ([("b", entries)] * 2, [], [])


async def test_other_member_at_the_dialled_address_is_refused(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with (
        running_transport(tmp_path, ca, "c", {"c": addresses["b"]}),
        running_transport(tmp_path, ca, "a", addresses) as (peers, handler),
    ):
        await async_wait_until("the refusal is logged", lambda: "its certificate is for c" in caplog.text)
        assert (handler.connected, peers.send("b", messages.PeerPing())) == ([], False)


@pytest.mark.parametrize(("cluster_id", "listed"), [(7, {}), (7, {"a": "127.0.0.1:1"}), (0, {"a": "127.0.0.1:1"})])
async def test_member_is_dialled_back_at_the_address_that_it_announces(
    tmp_path: Path, cluster_id: int, listed: dict[str, str]
) -> None:
    ca, addresses = CertificateAuthority.create(), two_addresses()
    async with (
        running_transport(tmp_path, ca, "b", {"b": addresses["b"]} | listed) as (_, handler_b),
        running_transport(tmp_path, ca, "a", addresses) as (_, handler_a),
    ):
        handler_a.hello = PeerHello(PROTOCOL_VERSION, cluster_id, 1, addresses["a"])
        await async_wait_until("b is connected to a", lambda: "a" in handler_b.connected)
