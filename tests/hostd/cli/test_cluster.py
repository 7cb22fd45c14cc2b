"""`hostd drain`, `hostd tag` and `hostd remove`, and the data that they protect."""

from __future__ import annotations

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import cast

import msgspec
import pytest

from discovery.client import Store
from discovery.wire.errors import Unavailable
from hostd.cli import cluster
from hostd.client import NodeRecords
from hostd.config import HostdConfig
from hostd.errors import NodeHasVolumes
from hostd.tables import REDUNDANT_VOLUMES, VOLUMES
from hostd.types.cluster import DATABASE_RESTART_NOTICE, Node, NodeStatus
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount, VolumeRecord
from tests.discovery.conftest import DaemonProcess
from tests.hostd.stand_in import StandInNode, make_job


async def test_drain_waits_until_the_member_on_the_node_is_a_standby(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    process = DaemonProcess(tmp_path)
    process.start()
    config = cast(HostdConfig, SimpleNamespace(discovery_socket=process.address.removeprefix("unix://")))
    try:
        async with Store(process.address) as store:
            await NodeRecords(store).add(Node(id="b", address="192.0.2.2"))
            for number, (app, host_id) in enumerate([("postgres", "a"), ("postgres", "b"), ("redis", "a")]):
                name, id = f"member-{number}", str(number) * 16
                volume = VolumeRecord(app_id=app, app_name=app, name=name, id=id, host_id=host_id, state="ready")
                await store.put(f"{VOLUMES.prefix}{app}.{name}", msgspec.json.encode(volume))
            await store.put(REDUNDANT_VOLUMES.key("postgres"), msgspec.json.encode(["1" * 16]))
            await NodeRecords(store).check_no_volumes("b")
            with monkeypatch.context() as patch:
                patch.setattr(cluster, "HANDOVER_TIMEOUT_S", 0.0)
                with pytest.raises(Unavailable, match=r"primary of postgres$"):
                    await cluster.wait_for_handover(config, "a", {"postgres", "redis"})
            await store.put(REDUNDANT_VOLUMES.key("postgres"), msgspec.json.encode(["0" * 16]))
            await asyncio.wait_for(cluster.wait_for_handover(config, "a", {"postgres", "redis"}), 30)
            assert capsys.readouterr().out.startswith("redis has no other member. It stays on a")
            with pytest.raises(NodeHasVolumes, match=r"lost: member-2 of app redis$") as refusal:
                await NodeRecords(store).check_no_volumes("a")
            assert "volume reset" not in refusal.value.hint
            assert "flynn fork delete" in refusal.value.hint
            assert all(text in refusal.value.hint for text in ("backup store", "pg promote", "restore --at latest"))
            volume = msgspec.structs.replace(volume, name="member-photos", host_id="c")
            await store.put(f"{VOLUMES.prefix}shop.member-photos", msgspec.json.encode(volume))
            with pytest.raises(NodeHasVolumes) as refusal:
                await NodeRecords(store).check_no_volumes("c")
            assert ("volume reset" in refusal.value.hint, "pg promote" in refusal.value.hint) == (True, False)
    finally:
        process.kill()


async def test_drain_does_not_wait_for_a_member_on_a_removed_node(
    stand_in: StandInNode, capsys: pytest.CaptureFixture[str]
) -> None:
    await stand_in.records.add(Node(id="b", address="192.0.2.2"))
    await stand_in.add_database("b", "removed")
    await cluster.wait_for_handover(stand_in.config, "b", {"pg"})
    assert capsys.readouterr().out.startswith("pg has no other member")


async def test_drain_lists_the_jobs_that_stay_and_undrain_and_tag_change_only_their_field(
    stand_in: StandInNode,
) -> None:
    node, web = Node(id="b", address="192.0.2.2", tags={"rack": "1", "ssd": "true"}), {"type": "web"}
    await stand_in.records.add(node)
    await stand_in.add_database("b")
    jobs = [
        make_job("moves", labels=web, ports=(Port(), Port(number=80, is_shared=True))),
        make_job("impostor", labels={"type": "member-0"}),
        make_job("global", labels=web | {"scope": "global"}),
        make_job("once"),
        make_job("member", labels={"type": "member-0", "app": "pg"}, store_prefixes=("/pg/",)),
        make_job("files", labels=web, volumes=(VolumeMount(name="data", path="/data"),)),
        make_job("mail", labels=web, ports=(Port(number=25),)),
    ]
    await stand_in.add_peer("b", {"GET /jobs": jobs})
    lines = (await stand_in.hostd("drain b")).stdout.splitlines()
    assert lines[1] == DATABASE_RESTART_NOTICE
    assert lines[2].startswith("pg has no other member. It stays on b")
    assert dict(line.split(maxsplit=1) for line in lines[4:]) == {
        "global": "runs on every node",
        "once": "one-off job, runs to completion",
        "member": "database member; a standby is replaced if there is a spare node",
        "files": "its volume at /data is on this node",
        "mail": "has the fixed port 25",
    }
    assert (await stand_in.hostd("tag b rack= gpu=1")).stdout == "gpu=1 ssd=true\n"
    node = msgspec.structs.replace(node, tags={"gpu": "1", "ssd": "true"})
    assert await stand_in.records.list() == [msgspec.structs.replace(node, is_draining=True)]
    await stand_in.hostd("undrain b")
    assert await stand_in.records.list() == [node]


@pytest.mark.parametrize(
    ("arguments", "evacuation_status", "status", "requests"),
    [("b", 0, 0, ["DELETE /nodes/b"]), ("b", 1, 75, []), ("b --force", 1, 0, ["DELETE /nodes/b?force=1"])],
)
async def test_node_is_removed_only_after_its_blobs_are_copied_or_by_force(
    stand_in: StandInNode,
    monkeypatch: pytest.MonkeyPatch,
    arguments: str,
    evacuation_status: int,
    status: int,
    requests: list[str],
) -> None:
    directory = stand_in.directory
    stand_in.api.responses["GET /nodes"] = [NodeStatus(id=id, address="192.0.2.1") for id in "ab"]
    stand_in.add_program("hostd-blobstore", f'echo "$*" >{directory}/arguments; exit {evacuation_status}')
    monkeypatch.setattr("sys.argv", [f"{directory}/bin/hostd"])
    assert ((await stand_in.hostd(f"remove {arguments}")).status, stand_in.api.changes()) == (status, requests)
    assert (directory / "arguments").read_text() == f"--run-dir {directory} evacuate -- b\n"


async def test_unreachable_node_can_be_drained(stand_in: StandInNode) -> None:
    await stand_in.records.add(Node(id="b", address="192.0.2.2"))
    result = await stand_in.hostd("drain b")
    assert (result.status, result.stderr) == (0, "cannot list the remaining jobs: b is unreachable\n")
    assert [node.is_draining for node in await stand_in.records.list()] == [True]
    assert (await stand_in.hostd("tag b")).stdout == "b has no tags\n"


async def test_blobs_are_evacuated_only_locally_and_from_another_member(
    stand_in: StandInNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    stand_in.api.responses["GET /nodes"] = [NodeStatus(id=id, address="192.0.2.1") for id in "ab"]
    stand_in.add_program("hostd-blobstore", "exit 1")
    monkeypatch.setattr("sys.argv", [f"{stand_in.directory}/bin/hostd"])
    for node_id in ("a", "unknown"):
        stand_in.api.responses[f"DELETE /nodes/{node_id}"] = Unavailable("the daemon's reason")
        assert "the daemon's reason" in (await stand_in.hostd(f"remove {node_id}")).stderr
    assert "cannot be copied through --host" in (await stand_in.hostd("--host https://127.0.0.1:1 remove b")).stderr


def test_only_the_named_databases_need_a_handover() -> None:
    needed = [
        VolumeRecord(app_id=id, app_name=id.upper(), name="member-0", id=id, host_id="a", state="ready") for id in "xyz"
    ]
    standbys = [msgspec.structs.replace(volume, host_id="b") for volume in needed[1:]]
    assert cluster.databases_without_handover("a", {"x", "y"}, needed, needed + standbys) == (["Y"], ["X"])
