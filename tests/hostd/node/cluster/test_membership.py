"""A node that leaves the cluster loses its service registrations and its jobs' access to the store."""

from __future__ import annotations

import tempfile
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.tls.identity import GRANTS_PREFIX
from hostd.client import NodeRecords
from hostd.config import HostdConfig, load
from hostd.node.cluster import roster as rosters
from hostd.node.cluster.membership import NodeMembership
from hostd.types.cluster import Node
from hostd.types.platform import HOST_SERVICE
from tests.discovery.conftest import running_daemon

PEERS = {id: Node(id=id, uuid=f"uuid-{id}", address="192.0.2.2") for id in ("b", "b2")}
"""One name is a prefix of the other."""


@dataclass
class MembershipRig:
    """The membership of node `a`. Each of its peers runs a web job that has a store grant."""

    config: HostdConfig
    membership: NodeMembership
    store: Store
    services: Services
    leases: dict[str, int]

    async def registered_ids(self, service: str) -> set[str]:
        return {instance.id for instance in await self.services.instances(service)}

    async def grants(self) -> set[str]:
        return {item.key.removeprefix(GRANTS_PREFIX) for item in (await self.store.range(GRANTS_PREFIX)).items}


@pytest.fixture
async def rig() -> AsyncIterator[MembershipRig]:
    async def ignore_members(members: dict[str, Node]) -> None:
        pass

    with tempfile.TemporaryDirectory(prefix="mb-", dir="/tmp") as name:  # a socket's path is limited to 107 bytes
        settings = {"host_id": "a", "host_ip": "192.0.2.1", "state_dir": f"{name}/state", "run_dir": name}
        config = load(settings, file=Path(name, "none"))
        config.discovery_socket.parent.mkdir()
        address = f"unix://{config.discovery_socket}"
        async with (
            running_daemon(Path(name, "store"), config.discovery_socket),
            Store(address) as store,
            Services(address) as services,
        ):
            leases = {id: await store.lease_grant(3600) for id in PEERS}
            for id, node in PEERS.items():
                await NodeRecords(store).add(node)
                await store.put(f"{GRANTS_PREFIX}{id}/job", b"serial")
                for service in (HOST_SERVICE, "web"):
                    instance = Instance(service=service, id=id, host=node.address, port=80)
                    await services.register(instance, lease=leases[id])
            membership = NodeMembership(config, ignore_members)
            await membership.open()
            await membership._sync("certificate", "")
            yield MembershipRig(config, membership, store, services, leases)
            await membership.close()


async def test_removed_node_loses_its_instances_and_store_grants(rig: MembershipRig) -> None:
    await rig.membership.remove(PEERS["b"])
    assert await rig.registered_ids(HOST_SERVICE) == await rig.registered_ids("web") == {"b2"}
    assert await rig.grants() == {"b2/job"}
    for roster in (await NodeRecords(rig.store).roster(), rig.membership.roster, rosters.read(rig.config)):
        assert (set(roster.nodes), roster.cluster.removed_nodes) == ({"a", "b2"}, (PEERS["b"],))


async def test_node_that_is_removed_while_down_loses_its_store_grants(rig: MembershipRig) -> None:
    await rig.store.lease_revoke(rig.leases["b"])
    await rig.membership.remove(PEERS["b"])
    assert await rig.grants() == {"b2/job"}


async def test_superseded_node_loses_its_instances_and_store_grants(rig: MembershipRig) -> None:
    await NodeRecords(rig.store).change("b", lambda node: replace(node, is_superseded=True))
    await rig.membership._sync("certificate", "")
    assert (await rig.registered_ids("web"), await rig.grants()) == ({"b2"}, {"b2/job"})
    assert rig.membership.roster.members.keys() == {"a", "b2"}
