"""Only a node's own key can announce its address, and a removed node learns only that it was removed."""

from __future__ import annotations

import asyncio
from pathlib import Path

from msgspec.structs import replace

from hostd.config import HostdConfig, load
from hostd.node import identity
from hostd.node.cluster import roster, roster_exchange
from hostd.types.cluster import GreetingReply, Node, Roster
from tests.discovery.members import TIMEOUT_S
from tests.support.ports import free_ports
from tests.support.waiting import async_wait_until


async def make_node(directory: Path, name: str, port: int, uuid: str = "") -> tuple[HostdConfig, Node]:
    config = load({"state_dir": str(directory), "run_dir": "/run/x", "peer_port": str(port)}, file=directory / "none")
    uuid = uuid or identity.new_id()
    directory.mkdir()
    config.uuid_file.write_text(uuid)
    return config, Node(id=name, uuid=uuid, address="127.0.0.1", certificate=await identity.ensure_key(config))


async def test_greetings_are_authenticated_by_the_nodes_own_keys(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    (a_config, node_a), (b_config, node_b), (c_config, node_c) = [
        await make_node(tmp_path / name, name, port) for name in "abc"
    ]
    forger_config, _ = await make_node(tmp_path / "forger", "b", port, node_b.uuid)
    known_roster = roster.without_node(Roster(nodes={"a": node_a, "b": node_b, "c": node_c}), node_c)
    announced_nodes: list[Node] = []

    async def on_greeting(node: Node) -> None:
        announced_nodes.append(node)

    async with asyncio.timeout(TIMEOUT_S), asyncio.TaskGroup() as group:
        server_task = group.create_task(roster_exchange.serve(a_config, lambda: known_roster, on_greeting))
        moved_node = roster.with_new_address(node_b, "192.0.2.7")
        reply = await async_wait_until("node a responds", lambda: roster_exchange.greet(b_config, moved_node, node_a))
        assert reply == GreetingReply(membership_status="member", roster=known_roster)
        assert await roster_exchange.greet(
            c_config, roster.with_new_address(node_c, "192.0.2.8"), node_a
        ) == GreetingReply(membership_status="removed")
        assert await roster_exchange.greet(forger_config, roster.with_new_address(node_b, "192.0.2.9"), node_a) is None
        assert await roster_exchange.greet(b_config, moved_node, node_c) is None, (
            "node a responded at c's address and must be rejected"
        )
        assert announced_nodes == [moved_node]
        server_task.cancel()


def test_older_address_or_another_nodes_address_is_ignored() -> None:
    old_node = Node(id="a", uuid="1", address="192.0.2.1")
    current_roster = Roster(nodes={"a": roster.with_new_address(old_node, "192.0.2.2")})
    assert (
        roster.with_addresses(current_roster, [old_node, replace(old_node, uuid="2", address_serial=9)])
        == current_roster
    )
    assert roster.with_addresses(Roster(nodes={"a": old_node}), current_roster.nodes.values()) == current_roster
