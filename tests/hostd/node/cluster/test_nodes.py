"""A running cluster view follows the store and the peers, and admits only members."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace

from discovery.wire.errors import Forbidden, NotFound, Unavailable
from discovery.wire.http.client import HttpClient
from discovery.wire.http.server import Endpoint, application, listen_tcp
from discovery.wire.tls.contexts import client_context, server_context
from discovery.wire.tls.identity import NODE_DOMAIN
from hostd.api import HostApi
from hostd.errors import NodeHasVolumes
from hostd.node import ca
from hostd.node.cluster import roster as rosters
from hostd.node.cluster import roster_exchange
from hostd.node.cluster.nodes import ClusterView
from hostd.node.tls_listener import authorize_with
from hostd.tables import NODES, ROSTER, ROUTED_TCP_PORTS, ROUTED_UDP_PORTS
from hostd.types.cluster import ClusterRecord, GreetingReply, Node, Roster
from tests.hostd.stand_in import StandInNode, create_identity
from tests.support.waiting import async_wait_until

CLUSTER = ClusterRecord(id="cluster", generation="1-x", store_id="first")
NODE_B, NODE_C = Node(id="b", uuid="uuid-b", address="192.0.2.2"), Node(id="c", uuid="uuid-c", address="192.0.2.3")


def roster_of(*nodes: Node) -> Roster:
    return Roster(cluster=CLUSTER, nodes={node.id: node for node in nodes}, revision=1)


class ViewRig:
    """The cluster view of node `a`. `firewall` has the addresses that it admits."""

    def __init__(self, node: StandInNode, local_node: Node) -> None:
        self.node, self.local_node = node, local_node
        self.firewall: set[str] = set()

    async def start(self, saved_roster: Roster, stored_roster: Roster | None = None) -> ClusterView:
        """Start with a roster on disk, and by default the same one in the store. Return once the view is current."""

        async def set_members(addresses: set[IPv4Address]) -> None:
            self.firewall = set(map(str, addresses))

        config = self.node.config
        ca.ensure_node_certificates(config.tls_dir, "a", [config.host_ip])
        rosters.write(config, saved_roster)
        if self.node.has_quorum:
            await self.node.records.update(lambda _: stored_roster or saved_roster)
        view = await self.node.enter_closing(ClusterView(config, set_members))
        await view.open()
        self.node.supervise(view.start)
        await asyncio.sleep(1)
        return view

    def proxy_names(self) -> set[str]:
        return {path.stem for path in (self.node.config.api_socket.parent / "nodes").iterdir()}

    def retirement_reason(self) -> str:
        file = self.node.config.retired_file
        return str(file.readlink()) if file.is_symlink() else ""


@pytest.fixture
async def rig(stand_in: StandInNode) -> ViewRig:
    return ViewRig(stand_in, await create_identity(stand_in.config))


async def test_empty_store_gets_the_saved_cluster_in_a_new_generation(rig: ViewRig) -> None:
    local_node = replace(rig.local_node, tags={"ssd": "true"}, is_draining=True)
    view = await rig.start(roster_of(local_node, NODE_B), Roster())
    roster = await rig.node.records.roster()
    assert (roster.cluster.id, roster.cluster.generation[:2], roster.cluster.store_id) == ("cluster", "2-", "first")
    assert roster.nodes == view.nodes == {"a": local_node, "b": NODE_B}


async def test_node_publishes_its_new_address_and_keeps_its_tags(rig: ViewRig) -> None:
    local_node = replace(rig.local_node, tags={"ssd": "true"})
    await rig.start(roster_of(replace(local_node, address="192.0.2.1")))
    assert await rig.node.records.list() == [replace(local_node, address_serial=1)]


async def test_forced_recovery_supersedes_the_nodes_outside_the_new_store(rig: ViewRig) -> None:
    view = await rig.start(roster_of(rig.local_node, NODE_B, NODE_C))
    assert (view.generation, rig.firewall) == ("1-x", {"127.0.0.1", "192.0.2.2", "192.0.2.3"})
    rig.node.set_store_status("ab", store_id="second")
    view.membership.resync()  # A forced recovery restarts the store.
    await asyncio.sleep(7)
    assert (view.cluster_id, view.generation[:2], rig.firewall) == ("cluster", "2-", {"127.0.0.1", "192.0.2.2"})
    assert rosters.read(rig.node.config).nodes["c"] == replace(NODE_C, is_superseded=True)
    assert (rig.proxy_names(), len(view.peer_addresses()), rig.retirement_reason()) == ({"a", "b"}, 1, "")


@pytest.mark.parametrize("store_id", ["first", "restored"])
async def test_reinstalled_only_node_replaces_its_predecessor(rig: ViewRig, store_id: str) -> None:
    predecessor = replace(NODE_B, id="a")
    rig.node.set_store_status("a", store_id=store_id)
    view = await rig.start(Roster(), roster_of(predecessor))
    roster = await rig.node.records.roster()
    assert (roster.nodes["a"].uuid, roster.cluster.removed_nodes) == (rig.local_node.uuid, (predecessor,))
    assert (view.generation[:2], rig.retirement_reason()) == ("2-", "")


EXCLUSIONS: dict[str, Callable[[Roster, Node], Roster]] = {
    "removed": rosters.without_node,
    "superseded": lambda roster, node: rosters.with_node(roster, replace(node, is_superseded=True)),
    "replaced": lambda roster, node: rosters.with_node(roster, replace(node, uuid="successor")),
}


@pytest.mark.parametrize("reason", EXCLUSIONS)
async def test_node_retires_when_the_store_excludes_it(rig: ViewRig, reason: str) -> None:
    await rig.start(roster_of(rig.local_node, NODE_B))
    roster = await rig.node.records.update(lambda roster: EXCLUSIONS[reason](roster, rig.local_node))
    await asyncio.sleep(1)
    assert (rig.retirement_reason(), await rig.node.records.roster()) == (reason, roster)


@pytest.mark.parametrize(
    ("has_quorum", "changes", "node_ids"),
    [
        pytest.param(False, {"revision": 99}, "abc", id="newer"),
        pytest.param(False, {"revision": 1}, "ab", id="not newer"),
        pytest.param(False, {"revision": 99, "cluster": replace(CLUSTER, store_id="second")}, "ab", id="other store"),
        pytest.param(True, {"revision": 99}, "ab", id="the store is authoritative"),
    ],
)
async def test_peer_can_correct_the_roster_and_report_a_removal(
    rig: ViewRig, tmp_path: Path, has_quorum: bool, changes: dict[str, Any], node_ids: str
) -> None:
    peer_config = replace(rig.node.config, host_id="b", state_dir=tmp_path)
    peer = await create_identity(peer_config)
    peer_roster = replace(roster_of(rig.local_node, replace(peer, address_serial=5), NODE_C), **changes)
    # Both nodes use the same port, so the peer must take it first.
    rig.node.start(roster_exchange.serve(peer_config, lambda: peer_roster, lambda _: asyncio.sleep(0)))
    rig.node.set_quorum(has_quorum)
    view = await rig.start(roster_of(rig.local_node, peer))
    await asyncio.sleep(2)
    assert ("".join(sorted(view.nodes)), view.nodes["b"].address_serial, rig.retirement_reason()) == (node_ids, 5, "")
    peer_roster = rosters.without_node(peer_roster, rig.local_node)
    assert await async_wait_until("the node retires", rig.retirement_reason) == "removed"


async def test_peer_announces_its_new_address_without_the_store(rig: ViewRig, tmp_path: Path) -> None:
    peer_config = replace(rig.node.config, host_id="b", state_dir=tmp_path)
    peer = replace(await create_identity(peer_config), address="127.0.0.2")
    rig.node.set_quorum(False)
    await rig.start(roster_of(rig.local_node, peer))
    assert await roster_exchange.greet(peer_config, rosters.with_new_address(peer, "127.0.0.3"), rig.local_node)
    assert rig.firewall == {"127.0.0.1", "127.0.0.3"}


async def test_statuses_combine_the_registry_and_the_raft_roles(rig: ViewRig) -> None:
    view = await rig.start(roster_of(NODE_C, NODE_B, rig.local_node))
    rig.node.set_store_status("ba", learners="c")
    await rig.node.register("b")
    statuses = [(node.id, node.is_up, node.raft_role) for node in await view.statuses()]
    assert statuses == [("a", False, "voter"), ("b", True, "leader"), ("c", False, "learner")]


async def test_node_with_data_is_removed_only_by_force(rig: ViewRig) -> None:
    view = await rig.start(roster_of(rig.local_node, NODE_B, NODE_C))
    host, unused = cast(Any, SimpleNamespace(cluster=view, config=rig.node.config)), cast(Any, None)
    app = application("t", "0", [Endpoint("DELETE", "/{id}", HostApi(unused, unused, host, unused).remove_node, "")])
    client = await rig.node.enter(
        HttpClient(f"http://127.0.0.1:{await rig.node.enter(listen_tcp(app, '127.0.0.1', 0))}")
    )
    await rig.node.add_database("b", "c")
    rig.node.raft.responses["POST /members/c/remove"] = NotFound("c has already left the store")
    for path, error in (("/b", NodeHasVolumes), ("/d", NotFound)):
        with pytest.raises(error):
            await client.request("DELETE", path)
    for path in ("/c", "/b?force"):
        await client.request("DELETE", path)
    assert rig.node.raft.changes() == ["POST /members/c/remove", "POST /members/b/remove"]
    assert (await rig.node.records.list(), rig.firewall, rig.proxy_names()) == ([rig.local_node], {"127.0.0.1"}, {"a"})


async def test_api_admits_members_and_operators_only(rig: ViewRig, tmp_path: Path) -> None:
    view, tls_dir = await rig.start(roster_of(rig.local_node, NODE_B)), rig.node.config.tls_dir
    authority, tls = ca.CertificateAuthority.open(tls_dir), server_context(tls_dir / "ca.pem", ca.server_file(tls_dir))
    app = application("t", "0", rig.node.api.endpoints(), authorize_with(view.is_node))
    port, pem_file = await rig.node.enter(listen_tcp(app, "127.0.0.1", 0, lambda: tls)), tmp_path / "client.pem"

    async def is_admitted(pem: bytes) -> bool:
        pem_file.write_bytes(pem)
        context = client_context(str(pem_file), str(pem_file), authority.trusted_pem.decode())
        async with HttpClient(f"https://127.0.0.1:{port}", tls=context) as client:
            try:
                await client.request("POST", "/jobs")
            except Forbidden:
                return False
        return True

    bundles = {
        "member": authority.issue_member("b", names=[NODE_B.uuid + NODE_DOMAIN]),
        "earlier node of that name": authority.issue_member("b", names=["earlier" + NODE_DOMAIN]),
        "unknown node": authority.issue_member("c", names=[NODE_C.uuid + NODE_DOMAIN]),
        "job": authority.issue_job("a", "web", 1, ["/web/"]),
        **{role: authority.issue_client("alice", role=role) for role in ("", "controller", "host", "read-only")},
    }
    assert [name for name, pem in bundles.items() if await is_admitted(pem)] == ["member", "", "controller"]
    await view.remove("b")
    assert not await is_admitted(bundles["member"])


async def test_route_ports_of_this_node_are_followed(rig: ViewRig) -> None:
    view, store = await rig.start(roster_of(rig.local_node)), rig.node.store
    changes: asyncio.Queue[tuple[list[int], str]] = asyncio.Queue()
    await store.put(ROUTED_TCP_PORTS.key("127.0.0.1"), b"[80]")
    rig.node.supervise(
        lambda supervisor: view.follow_route_ports(supervisor, lambda ports, protocol: changes.put((ports, protocol)))
    )
    assert await changes.get() == ([80], "tcp")
    await store.put(ROUTED_TCP_PORTS.key("192.0.2.2"), b"[81]")
    await store.put(ROUTED_UDP_PORTS.key("127.0.0.1"), b"[53]")
    await store.delete(ROUTED_TCP_PORTS.key("127.0.0.1"))
    assert [await changes.get(), await changes.get()] == [([53], "udp"), ([], "tcp")]


async def test_proxy_follows_the_address_and_verifies_the_identity_of_its_node(rig: ViewRig, tmp_path: Path) -> None:
    node, tls_dir, pem = rig.node, rig.node.config.tls_dir, tmp_path / "b.pem"
    pem.write_bytes(ca.CertificateAuthority.ensure(tls_dir).issue_server([NODE_B.uuid + NODE_DOMAIN]))
    tls = server_context(tls_dir / "ca.pem", pem)
    port = await node.enter(listen_tcp(application("t", "0", node.api.endpoints()), "127.0.0.3", 0, lambda: tls))
    node.configure(api_listen=f"host:{port}")
    view = await rig.start(roster_of(rig.local_node, replace(NODE_B, address="127.0.0.2")))
    client = await node.enter(HttpClient(view.peer_addresses()[0]))
    await node.records.change("b", lambda peer: rosters.with_new_address(peer, "127.0.0.3"))
    await asyncio.sleep(1)
    await client.request("POST", "/first")
    assert (node.config.api_socket.parent / "nodes/b.sock").stat().st_mode & 0o777 == 0o600
    await node.records.change("b", lambda peer: replace(peer, uuid="successor"))
    await asyncio.sleep(1)
    with pytest.raises(Unavailable):
        await client.request("POST", "/second")
    assert node.api.requests == ["POST /first"]


async def test_external_store_has_no_raft_members_to_list_or_remove(rig: ViewRig) -> None:
    rig.node.configure(store="https://192.0.2.9:2379", store_ca="ca.pem", store_cert="client.pem")
    rig.node.set_store_status("x", role="agent", store_id="")
    view = await rig.start(roster_of(rig.local_node, NODE_B))
    await view.remove("b")
    assert [(node.id, node.raft_role) for node in await view.statuses()] == [("a", "external")]
    assert (view.generation, rig.node.raft.changes()) == ("1-x", [])


async def test_last_node_still_tells_a_removed_peer_about_its_removal(rig: ViewRig, tmp_path: Path) -> None:
    peer_config = replace(rig.node.config, host_id="b", state_dir=tmp_path)
    peer = await create_identity(peer_config)
    await rig.start(rosters.without_node(roster_of(rig.local_node, peer), peer))
    outside_the_mesh = replace(rig.local_node, address="224.0.0.1", endpoint="127.0.0.1:51820")
    assert await roster_exchange.greet(peer_config, peer, outside_the_mesh) == GreetingReply(
        membership_status="removed"
    )


async def test_mesh_follows_the_members_and_is_repaired(rig: ViewRig) -> None:
    node, peers_file = rig.node, rig.node.directory / "peers"
    node.config.mesh_file.write_text("127.0.0.1/24")
    node.configure(bridge="absent", mesh_mtu_bytes=1300, host_ip="192.0.2.9")
    node.add_program("wg", f"case $1 in pubkey) cat; echo A;; syncconf) grep PublicKey >{peers_file};; esac")
    node.add_program("ip", "exit 1")
    node.add_program("wireguard-go", "exit 1")
    view = await rig.start(roster_of(rig.local_node, replace(NODE_B, mesh_key="B")))
    assert (view.nodes["a"].mesh_key, view.nodes["a"].endpoint) == ("A", "192.0.2.9:51820")
    node.add_program("ip", "")
    await asyncio.sleep(1)
    assert peers_file.read_text() == "PublicKey = B\n"
    await node.records.add(replace(NODE_C, mesh_key="C"))
    await asyncio.sleep(1)
    assert peers_file.read_text() == "PublicKey = B\nPublicKey = C\n"
    peers_file.unlink()
    await asyncio.sleep(11)  # The device is still missing at the next check.
    assert peers_file.exists()


async def test_stale_sockets_are_replaced_by_private_ones(rig: ViewRig) -> None:
    directory = rig.node.config.api_socket.parent / "nodes"
    for name in "abz":
        (directory / f"{name}.sock").touch()
    await rig.start(roster_of(rig.local_node, NODE_B))
    assert (rig.proxy_names(), (directory / "b.sock").stat().st_mode & 0o777) == ({"a", "b"}, 0o600)
    assert (directory / "a.sock").samefile(rig.node.config.api_socket)


async def test_roster_that_cannot_be_saved_is_still_applied(rig: ViewRig) -> None:
    view = await rig.start(roster_of(rig.local_node, NODE_B))
    rig.node.config.nodes_file.unlink()
    rig.node.config.nodes_file.mkdir()
    await view.remove("b")
    assert rig.firewall == {"127.0.0.1"}


@pytest.mark.parametrize("key", [ROSTER.key(), NODES.key("a"), NODES.key("b")])
async def test_unreadable_roster_record_freezes_the_members_until_it_is_repaired(rig: ViewRig, key: str) -> None:
    view, store = await rig.start(roster_of(rig.local_node, NODE_B)), rig.node.store
    original, saved_roster = await store.get(key), rosters.read(rig.node.config)
    assert original
    revision = await store.put(key, original.value[:-3])
    await asyncio.sleep(70)
    assert (rig.firewall, rig.proxy_names(), rig.retirement_reason()) == ({"127.0.0.1", NODE_B.address}, {"a", "b"}, "")
    assert (rosters.read(rig.node.config), (await store.range(key)).revision) == (saved_roster, revision)
    await store.put(key, b'{"newer":1,' + original.value[1:])
    await rig.node.records.add(NODE_C)
    await async_wait_until("changes apply again", lambda: "c" in view.nodes)
    await rig.node.records.new_generation()
    await rig.node.records.update(
        lambda roster: replace(roster, nodes={id: replace(node, is_draining=True) for id, node in roster.nodes.items()})
    )
    updated = await store.get(key)
    assert updated
    assert b'"newer":1' in updated.value
