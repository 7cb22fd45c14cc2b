"""The prediction of what losing a node costs. tests/production compares it with real failures."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from controller.model.resources import BackupReport, MemberInfo, ResourceInfo, StoredBackup
from controller.model.survival import NodeLoss
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from controller.state.fleet.diff import JobGroup, ObservedJob
from controller.state.fleet.observed import HostLoad
from controller.state.survival import FAILOVER_S, RESTART_S, AppPlacement, predict

BACKUPS = (StoredBackup(id="1", kind="full", finished_at=60),)


def losses(nodes: str = "abc", **parts: Any) -> dict[str, NodeLoss]:
    defaults: dict[str, Any] = {"app": "shop", "hosts": [HostLoad(id) for id in nodes], "tags": {}}
    placement = AppPlacement(**defaults | parts)
    return {loss.node: loss for loss in predict(placement).nodes}


def database(provider: str, *roles: str, **fields: Any) -> list[tuple[ResourceInfo, BackupReport]]:
    members = tuple(MemberInfo(number=n, host_id="abc"[n], role=role) for n, role in enumerate(roles))
    sizes: dict[str, Any] = {"memory_bytes": 0, "volume_bytes": 0, "is_dedicated": True}
    info = ResourceInfo(name="db", provider=provider, state="ready", appliance="", members=members, **sizes, **fields)
    return [(info, BackupReport(destination="", backups=BACKUPS))]


def jobs(type: str, nodes: str) -> list[ObservedJob]:
    return [ObservedJob(id=node, group=JobGroup("id", "release", type), host_id=node, state="up") for node in nodes]


def test_process_depends_on_a_second_job_and_on_a_node_that_can_run_it() -> None:
    assert {loss.downtime_s for loss in losses(jobs=jobs("web", "ab")).values()} == {FAILOVER_S}
    assert not losses(jobs=jobs("worker", "ab"))
    (effect,) = losses(jobs=jobs("web", "a"))["a"].effects
    assert (effect.downtime_s, effect.advice) == (RESTART_S, "For a second job, run `flynn -a shop scale web=2`.")
    assert losses(jobs=jobs("web", "a"), tags={"web": {"gpu": "yes"}})["a"].downtime_s is None


def test_database_fails_over_only_with_a_healthy_standby_and_a_quorum() -> None:
    replicated = losses(databases=database("redis", "primary", "standby"))
    assert [loss.effects[0].data_loss for loss in replicated.values()] == ["at most 4 s of writes", ""]
    assert (replicated["a"].downtime_s, replicated["a"].manual_step) == (FAILOVER_S, "")
    assert losses(databases=database("postgres", "primary", "standby", "standby"))["a"].downtime_s == FAILOVER_S
    for loss in (
        losses(databases=database("redis", "primary", "lagging"))["a"],
        losses(databases=database("postgres", "primary", "standby", "lagging"))["b"],
        losses("ab", databases=database("postgres", "primary", "standby"))["a"],
        losses("ab", down_nodes=["c"], databases=database("redis", "primary", "standby"))["a"],
    ):
        assert loss.downtime_s is None
    assert losses(databases=database("redis", "primary", is_cache=True))["a"].downtime_s == RESTART_S


def test_single_copy_names_its_last_backup_and_the_recovery_also_once_its_node_is_gone() -> None:
    for nodes in ("abc", "bc"):
        loss = losses(nodes, databases=database("redis", "primary"))["a"]
        assert loss.effects[0].data_loss == "the changes since 1970-01-01T00:01:00Z"
        assert "`hostd recover a`" in loss.manual_step


def test_volume_fails_over_only_from_backups_on_another_disk() -> None:
    def loss(**fields: Any) -> NodeLoss:
        report = VolumeBackupReport(name="data", backups=BACKUPS, failover_grace_s=300, **fields)
        return losses(volumes=[(AppVolume(name="data", host_id="a"), report)])["a"]

    assert (loss().downtime_s, "enable data --failover" in loss().effects[0].advice) == (None, True)
    assert loss(has_failover=True).downtime_s == 300 + RESTART_S
    assert str(loss(has_failover=True, shares_disk=True).effects[0]).endswith("it loses all its data.")


def test_archive_bounds_the_loss_only_while_it_works_on_another_disk() -> None:
    def data_loss(**fields: Any) -> str:
        ((resource, report),) = database("mysql", "primary")
        report = replace(report, restorable_until_at=120, **fields)
        return losses(databases=[(resource, report)])["a"].effects[0].data_loss

    assert data_loss() == "up to 60 s of commits"
    assert data_loss(error="the bucket is unreachable") == "the changes since 1970-01-01T00:02:00Z"
    assert data_loss(shares_disk=True) == "all its data"


def test_outdated_replica_is_promoted_only_if_it_is_newer_than_the_backup() -> None:
    ((resource, report),) = database("redis", "down", "starting")
    for outdated_at, expected in ((124, (True, "00:02:00Z")), (30, (False, "00:01:00Z")), (0, (False, "00:01:00Z"))):
        members = (resource.members[0], replace(resource.members[1], outdated_at=outdated_at))
        (effect,) = losses("bc", databases=[(replace(resource, members=members), report)])["a"].effects
        assert (effect.needs_promotion, effect.data_loss.partition("T")[2]) == expected


def test_fork_gets_no_command_that_would_refuse_it() -> None:
    volumes = [(AppVolume(name="data", host_id="a"), VolumeBackupReport(name="data"))]
    loss = losses(volumes=volumes, is_fork=True)["a"]
    assert (loss.manual_step, loss.effects[0].advice) == ("", "")
