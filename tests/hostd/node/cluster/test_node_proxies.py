"""The local proxies to the APIs of other nodes."""

from __future__ import annotations

import asyncio
import socket
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from hostd.node.cluster import nodes
from tests.support.leaks import find_leaks, run_iterations


def test_client_that_connects_as_a_node_is_removed_leaks_no_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(nodes, "read_nodes", Mock())
    monkeypatch.setattr(nodes, "NodeMembership", Mock())
    monkeypatch.setattr(nodes.ClusterView, "_connect", lambda *_: asyncio.Event().wait())
    (tmp_path / "nodes").mkdir()

    async def scenario(iterations: int) -> None:
        view = nodes.ClusterView(Mock(host_id="a", api_socket=tmp_path / "api", discovery_socket="/none"), AsyncMock())
        await view._apply_members({"b": Mock(address="192.0.2.2")})
        clients.enter_context(socket.socket(socket.AF_UNIX)).connect(str(tmp_path / "nodes" / "b.sock"))
        await run_iterations(iterations)
        await view._apply_members({})

    with ExitStack() as clients:
        assert find_leaks(scenario, 6) == []
