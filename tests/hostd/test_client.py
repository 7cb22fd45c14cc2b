"""The requests of `HostClient`, and the node records in the store."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import msgspec
import pytest
from msgspec.structs import replace

from discovery.wire.errors import Conflict
from hostd.client import HostClient
from hostd.errors import NodeHasVolumes
from hostd.tables import VOLUMES
from hostd.types.cluster import Node
from hostd.types.volumes import VolumeRecord, VolumeSource
from tests.hostd.stand_in import StandInNode, make_job


async def test_commands_carry_the_fencing_token_and_queries_their_options(stand_in: StandInNode) -> None:
    job, api = make_job("web"), stand_in.api
    client = await stand_in.enter(HostClient(f"unix://{stand_in.config.api_socket}", fencing_token=lambda: 7))
    api.responses = {
        "POST /fence": [],
        "PUT /jobs/web": job,
        "POST /jobs/web/stop": job,
        "GET /jobs/web": job,
        "GET /jobs": [],
        "GET /usage/history": [],
    }

    async def content() -> AsyncIterator[bytes]:
        yield b"tar"

    await client.fence(timeout_s=5)
    await client.start(job.spec)
    await client.stop("web", wait=True)
    await client.reserve_volume("a")
    await client.rename_volume("a", "b")
    await client.pull_volume("a", VolumeSource(host_id="b", name="a"))
    await client.import_volume("a", content())
    await client.remove_volume("a")
    assert ["fencing_token=7" in request for request in api.requests] == [True] * 8
    assert "wait" in api.requests[2]
    await client.wait("web")
    await client.jobs({"app": "a&b"}, active_only=True)
    await client.usage_history("shop", step_s=10, count=3, now_s=1.5)
    await client.remove_job("web")
    await client.configure_cli()
    assert api.requests[8:] == [
        "GET /jobs/web?wait",
        "GET /jobs?label=app%3Da%26b&active",
        "GET /usage/history?app=shop&step_s=10&count=3&now_ms=1500",
        "DELETE /jobs/web",
        "POST /cli-config",
    ]


async def test_concurrent_changes_of_a_node_are_all_kept(stand_in: StandInNode) -> None:
    records, node = stand_in.records, Node(id="a", address="192.0.2.1")
    await records.add(node)
    with pytest.raises(Conflict, match="already has a node"):
        await records.add(node)

    def increment(node: Node) -> Node:
        return replace(node, address_serial=node.address_serial + 1)

    await asyncio.gather(*(records.change("a", increment) for _ in range(3)))
    await asyncio.gather(
        *(records.update(lambda old: replace(old, nodes={"a": increment(old.nodes["a"])})) for _ in range(3))
    )
    await asyncio.gather(records.new_generation(), records.new_generation())
    roster = await records.roster()
    assert (roster.nodes["a"].address_serial, roster.cluster.generation[:2]) == (6, "2-")


async def test_only_irreplaceable_volumes_prevent_the_removal_of_a_node(stand_in: StandInNode) -> None:
    volume = VolumeRecord(app_id="id", app_name="shop", name="data", id="1", host_id="a", state="ready")
    for number, record in enumerate(
        (volume, replace(volume, state="new"), replace(volume, state="missing"), replace(volume, name="build-cache"))
    ):
        await stand_in.store.put(f"{VOLUMES.prefix}{number}", msgspec.json.encode(record))
    await stand_in.add_database("b", "a")
    for node_id, names, is_database in (("a", "data of app shop", False), ("b", "member-0 of app pg", True)):
        with pytest.raises(NodeHasVolumes, match=f"lost: {names}$") as refusal:
            await stand_in.records.check_no_volumes(node_id)
        assert ("pg promote" in refusal.value.hint, "volume reset" in refusal.value.hint) == (
            is_database,
            not is_database,
        )
