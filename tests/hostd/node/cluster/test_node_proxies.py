"""The local proxies to the APIs of other nodes."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from discovery.wire import keepalive
from discovery.wire.tls import certificates
from discovery.wire.tls.contexts import server_context
from discovery.wire.tls.identity import NODE_DOMAIN
from hostd.node.cluster import nodes
from hostd.types.cluster import Node
from tests.support.leaks import find_leaks, run_iterations
from tests.support.sockets import drop_incoming_packets
from tests.support.waiting import TIMEOUT_MULTIPLIER

DEAD_PEER_TIMEOUT_S = 1
UPLOAD_BYTES = 32 * 2**20
StreamPair = tuple[asyncio.StreamReader, asyncio.StreamWriter]


def test_client_that_connects_as_a_node_is_removed_leaks_no_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "read_nodes", Mock())
    monkeypatch.setattr(nodes, "NodeMembership", Mock())
    monkeypatch.setattr(nodes.ClusterView, "_connect", lambda *_: asyncio.Event().wait())
    (tmp_path / "nodes").mkdir()

    async def scenario(iteration_count: int) -> None:
        view = nodes.ClusterView(Mock(host_id="a", api_socket=tmp_path / "api", discovery_socket="/none"), AsyncMock())
        await view._apply_members({"b": Mock(address="192.0.2.2")})
        clients.enter_context(socket.socket(socket.AF_UNIX)).connect(str(tmp_path / "nodes" / "b.sock"))
        await run_iterations(iteration_count)
        await view._apply_members({})

    with ExitStack() as clients:
        assert find_leaks(scenario, 6) == []


@pytest.fixture
async def proxied_streams(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[tuple[StreamPair, StreamPair]]:
    """Yield the local and the remote end of a connection through a proxy with mutual TLS."""
    for module in (nodes, keepalive):
        monkeypatch.setattr(module, "DEAD_PEER_TIMEOUT_S", DEAD_PEER_TIMEOUT_S)
    monkeypatch.setattr(nodes, "read_nodes", Mock())
    monkeypatch.setattr(nodes, "NodeMembership", Mock())
    ca, pem = certificates.create_ca("test"), tmp_path / "member.pem"
    purposes, names = (
        (certificates.SERVER_AUTH, certificates.CLIENT_AUTH),
        [certificates.host_alt_name("b" + NODE_DOMAIN)],
    )
    pem.write_bytes(certificates.issue(ca, certificates.subject_name("b"), purposes, names).pem)
    (tmp_path / "ca.pem").write_bytes(ca.certificate_pem)
    (tmp_path / "nodes").mkdir()
    accepted: asyncio.Queue[StreamPair] = asyncio.Queue()
    context = server_context(tmp_path / "ca.pem", pem)
    with closing(await asyncio.start_server(lambda *pair: accepted.put_nowait(pair), "127.0.0.1", ssl=context)) as api:
        config = Mock(host_id="a", api_socket=tmp_path / "api", tls_dir=tmp_path, member_pem=pem)
        config.api_listen = f":{api.sockets[0].getsockname()[1]}"
        view = nodes.ClusterView(config, AsyncMock())
        await view._apply_members({"b": Node(id="b", uuid="b", address="127.0.0.1")})
        local = await asyncio.open_unix_connection(tmp_path / "nodes" / "b.sock")
        remote = await asyncio.wait_for(accepted.get(), 10)
        yield local, remote
        for _, writer in (local, remote):
            if not writer.is_closing():
                writer.transport.abort()
        await view._apply_members({})
        await run_iterations(10)


async def test_node_that_does_not_read_is_not_considered_dead(proxied_streams: tuple[StreamPair, StreamPair]) -> None:
    (_, writer), (remote_reader, _) = proxied_streams
    writer.write(bytes(UPLOAD_BYTES))
    await asyncio.sleep(4 * DEAD_PEER_TIMEOUT_S)
    assert writer.transport.get_write_buffer_size(), "the upload must be blocked and still connected"
    await asyncio.wait_for(remote_reader.readexactly(UPLOAD_BYTES), 30 * TIMEOUT_MULTIPLIER)


@pytest.mark.parametrize("unread_bytes", [0, UPLOAD_BYTES], ids=["open window", "closed window"])
@pytest.mark.needs_root
async def test_dead_node_is_detected_while_data_is_pending(
    proxied_streams: tuple[StreamPair, StreamPair], unread_bytes: int
) -> None:
    (reader, writer), (_, remote_writer) = proxied_streams
    writer.write(bytes(unread_bytes))
    await asyncio.sleep(0.5)
    drop_incoming_packets(remote_writer.get_extra_info("socket"))
    writer.write(b"request")
    with suppress(ConnectionError):
        assert await asyncio.wait_for(reader.read(), 30 * TIMEOUT_MULTIPLIER) == b""
