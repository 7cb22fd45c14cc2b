"""The cluster version rises only when no older code can run, and a cluster from before 1.0.0 is not updated."""

from __future__ import annotations

import asyncio
import os
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from discovery.kit.informer import Informers
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Conflict
from discovery.wire.version import MAX_CLUSTER_VERSION
from hostd import cluster_version
from hostd.cli.update import ClusterUpdate
from hostd.node import compatibility, self_update, state_format, updates
from hostd.node.identity import node_uuid
from hostd.tables import NODE_VERSIONS, NODES, PROBLEMS, UPDATE_VERSION
from hostd.types.cluster import Node, NodeVersion
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from rootfs.layers.cache import LayerCache
from tests.hostd.stand_in import NEW, OLD, StandInNode, write_script
from vagrant.lab.sandbox import ROOT

UNCHANGED, RAISED = (1, 1), (MAX_CLUSTER_VERSION, MAX_CLUSTER_VERSION)
OLD_VERSION_SOURCE = 'VERSION = "0.3.0"'


class ReporterRig:
    """The only node of a cluster, whose update to `NEW` has just completed."""

    def __init__(self, node: StandInNode) -> None:
        self.node, self.store = node, node.store
        self.specs: list[JobSpec] = []
        self.layers = LayerCache(node.directory / "layers")
        self.reporter = compatibility.VersionReporter(node.config, node.store, self.layers, lambda: self.specs)

    async def settle(self) -> tuple[int | None, int]:
        """Run the reporter for a while, and return the node's state format and the cluster version."""
        async with supervise() as supervisor:
            self.reporter.start(supervisor, Informers(self.store, supervisor))
            await asyncio.sleep(5)
        assert not supervisor.health.failure_counts
        return state_format.check(self.node.config.state_dir), await cluster_version.current(self.store)


@pytest.fixture
async def rig(stand_in: StandInNode) -> ReporterRig:
    stand_in.install(running=NEW, boot=NEW)
    await stand_in.records.add(Node(id="a", uuid=node_uuid(stand_in.config), address="192.0.2.1"))
    await UPDATE_VERSION.put(stand_in.store, "", NEW)
    return ReporterRig(stand_in)


async def test_new_data_is_refused_while_the_update_can_roll_back(rig: ReporterRig) -> None:
    await UPDATE_VERSION.put(rig.store, "", OLD)
    assert await rig.settle() == UNCHANGED
    with pytest.raises(Conflict, match="cannot use quotas until every node is updated"):
        await cluster_version.require(rig.store, MAX_CLUSTER_VERSION, "quotas")
    await UPDATE_VERSION.put(rig.store, "", NEW)
    assert await rig.settle() == RAISED
    await cluster_version.require(rig.store, MAX_CLUSTER_VERSION, "quotas")
    assert await rig.reporter.reconcile() is None


async def test_node_that_would_boot_the_old_version_promises_nothing(rig: ReporterRig) -> None:
    rig.node.install(running=NEW, boot=OLD)
    assert await rig.settle() == UNCHANGED


@pytest.mark.parametrize("is_removed", [False, True])
async def test_version_waits_for_a_node_until_it_reports_or_is_removed(
    rig: ReporterRig, capsys: pytest.CaptureFixture[str], is_removed: bool
) -> None:
    await rig.node.records.add(Node(id="b", uuid="uuid-b", address="192.0.2.2"))
    assert await rig.settle() == (MAX_CLUSTER_VERSION, 1)
    await ClusterUpdate(rig.node.config, rig.store).print_cluster_version()
    assert capsys.readouterr().out.endswith("these nodes:\n  b: it is down or has not been updated\n")
    if is_removed:
        await NODES.delete(rig.store, "b")
    else:
        await NODE_VERSIONS.put(rig.store, "uuid-b", NodeVersion(number=MAX_CLUSTER_VERSION + 1))
    assert await rig.settle() == RAISED


async def test_version_that_is_held_back_for_long_is_a_problem_until_it_rises(
    rig: ReporterRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def problems_after(delay_s: float) -> list[str]:
        await asyncio.sleep(delay_s)
        return [item.message for items in (await PROBLEMS.list(rig.store)).complete().values() for item in items]

    monkeypatch.setattr(compatibility, "HELD_BACK_GRACE_S", 20)
    await rig.node.records.add(Node(id="b", uuid="uuid-b", address="192.0.2.2"))
    async with supervise() as supervisor:
        rig.reporter.start(supervisor, Informers(rig.store, supervisor))
        assert not await problems_after(15)
        assert await problems_after(10) == [
            "The cluster version is still 1, so new features are refused. Node b: it is down or has not been updated."
        ]
        await NODES.delete(rig.store, "b")
        assert not await problems_after(5)


async def test_version_waits_for_old_system_jobs_but_not_for_a_tenants_copy_of_their_image(rig: ReporterRig) -> None:
    old_layer, new_layer = (LayerRef(digest=f"sha256:{digit * 64}", size_bytes=1) for digit in "01")
    agent = JobSpec(id="agent", layers=(old_layer,), args=("agent",), store_prefixes=("/appliances/",))
    rig.specs = [agent]
    assert await rig.settle() == UNCHANGED
    old_file = rig.layers.path_of(old_layer.digest) / "opt/hostd/code" / compatibility.VERSION_FILE
    write_script(old_file, f"MAX_CLUSTER_VERSION = {MAX_CLUSTER_VERSION - 1}")
    assert await rig.settle() == UNCHANGED
    assert "job agent" in (await compatibility.member_versions(rig.store))["a"].waiting_for
    new_file = rig.layers.path_of(new_layer.digest) / "opt/hostd/code" / compatibility.VERSION_FILE
    new_file.parent.mkdir(parents=True)
    new_file.write_bytes((ROOT / compatibility.VERSION_FILE).read_bytes())
    rig.specs = [replace(agent, layers=(new_layer,)), replace(agent, id="tenant", store_prefixes=())]
    assert await rig.settle() == RAISED


async def test_new_node_adopts_the_cluster_version_which_never_falls(rig: ReporterRig) -> None:
    await UPDATE_VERSION.put(rig.store, "", OLD)
    for number in (MAX_CLUSTER_VERSION, 1):
        await cluster_version.advance(rig.store, number)
    assert await rig.settle() == RAISED
    await cluster_version.advance(rig.store, MAX_CLUSTER_VERSION + 1)
    with pytest.raises(Conflict, match="cannot read cluster version"):
        await rig.reporter.reconcile()


@pytest.mark.needs_root
def test_installer_refuses_a_node_with_a_release_before_1_0_0(tmp_path: Path) -> None:
    """The `hostd update` of every release runs this step of the new version, and `make up` begins with it."""
    prefix = tmp_path / "opt"
    write_script(prefix / "venv/source" / compatibility.VERSION_FILE, OLD_VERSION_SOURCE)
    env = os.environ | {f"HOSTD_{name}_DIR": str(tmp_path / name) for name in ("RUN", "STATE", "CACHE")}
    command = ["env", f"HOSTD_PREFIX={prefix}", "bash", f"{ROOT}/packaging/provision.sh", "install"]
    result = subprocess.run(command, env=env, capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert "Update to 1.0.0 first" in result.stderr
    assert list(prefix.iterdir()) == [prefix / "venv"]


async def test_node_is_not_updated_while_it_can_return_to_a_release_before_1_0_0(rig: ReporterRig) -> None:
    await compatibility.check_node_can_update(rig.node.config)  # A new node is at version 1 too.
    write_script(self_update.version_dir(OLD) / "source" / compatibility.VERSION_FILE, OLD_VERSION_SOURCE)
    with pytest.raises(Conflict, match="this node may still run") as refusal:
        await compatibility.check_node_can_update(rig.node.config)
    assert "update to 1.0.0 first" in refusal.value.hint
    assert await rig.settle() == RAISED
    await compatibility.check_node_can_update(rig.node.config)
    rig.node.set_quorum(False)
    await compatibility.check_node_can_update(rig.node.config)


async def test_cluster_is_not_updated_until_every_node_has_finished_the_update_to_1_0_0(rig: ReporterRig) -> None:
    config = rig.node.config
    await rig.node.records.add(Node(id="b", uuid="uuid-b", address="192.0.2.2"))
    await rig.settle()
    with pytest.raises(Conflict, match="the cluster may still run"):
        await compatibility.check_node_can_update(config)
    rig.node.api.responses["GET /update"] = await updates.status(config)
    with pytest.raises(Conflict, match="the cluster may still run"):
        await ClusterUpdate(config, rig.store).update_cluster((), "c" * 12)
    assert rig.node.api.changes() == []
    await NODE_VERSIONS.put(rig.store, "uuid-b", NodeVersion(number=MAX_CLUSTER_VERSION))
    assert await rig.settle() == RAISED
    await compatibility.check_node_can_update(config)
