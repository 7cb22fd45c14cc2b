"""Predict what the loss of each node would cost an app. All functions are pure.

The times are upper estimates for a cluster that is not overloaded. The production test compares them with what its
visitor sees.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass

from msgspec.structs import replace

from controller.model.names import is_web
from controller.model.resources import VALKEY_LOSS_MAX_S, BackupReport, ResourceInfo, format_time
from controller.model.survival import LossEffect, NodeLoss, SurvivalReport
from controller.model.volume_backups import VolumeBackupReport
from controller.model.volumes import AppVolume
from controller.state.fleet.diff import ObservedJob
from controller.state.fleet.observed import HostLoad, workload_of
from controller.state.fleet.placement import PlacementConstraints, rejection_reason
from discovery.text import guide_reference

FAILOVER_S = 30.0
"""An election in the store, the expiry of a heartbeat and a promotion, or a request that waits for a dead node."""
RESTART_S = 90.0
"""The expiry of the node's lease, and the start of an ordinary app on another one."""
_LOG_LOSS = "up to 60 s of commits"


@dataclass(frozen=True, kw_only=True)
class AppPlacement:
    """Where the parts of an app are.

    Attributes:
        hosts: The nodes that are up.
        jobs: The jobs of its process types that are up.
        tags: By process type, the tags that its nodes must have.
        address: The floating address, or an empty string. `address_holder` is its node.
    """

    app: str
    is_fork: bool = False
    hosts: Sequence[HostLoad]
    down_nodes: Sequence[str] = ()
    jobs: Sequence[ObservedJob] = ()
    tags: Mapping[str, Mapping[str, str]]
    databases: Sequence[tuple[ResourceInfo, BackupReport]] = ()
    volumes: Sequence[tuple[AppVolume, VolumeBackupReport]] = ()
    address: str = ""
    address_holder: str = ""


def predict(placement: AppPlacement) -> SurvivalReport:
    """Return the cost of losing each node that has a part of the app, including nodes that are already gone."""
    nodes = {job.host_id for job in placement.jobs} | {volume.host_id for volume, _ in placement.volumes}
    nodes |= {member.host_id for resource, _ in placement.databases for member in resource.members}
    nodes |= {placement.address_holder}
    losses = [loss for node in sorted(nodes - {""}) if (loss := _node_loss(placement, node)).effects]
    advice = []
    if losses and len(placement.hosts) + len(placement.down_nodes) < 3:
        advice.append("Automatic failover needs three nodes. To add one, run `hostd token` on a node.")
    elif losses and not placement.address:
        advice.append(
            "Visitors who have a lost node's address cannot connect. Use a load balancer, or `hostd address set`."
        )
    return SurvivalReport(nodes=tuple(losses), advice=tuple(advice))


def _node_loss(placement: AppPlacement, node: str) -> NodeLoss:
    others = [host for host in placement.hosts if host.id != node]
    is_up = len(others) < len(placement.hosts)
    # Of two nodes, only one votes. The controller does not know which.
    has_quorum = not is_up or 2 * len(others) > len(placement.hosts) + len(placement.down_nodes)
    effects = [
        *_process_effects(placement, node, others),
        *filter(None, (_database_effect(resource, report, node) for resource, report in placement.databases)),
        *(_volume_effect(placement.app, *pair) for pair in placement.volumes if pair[0].host_id == node),
    ]
    if placement.address_holder == node:
        effects.append(LossEffect(kind="address", name=placement.address, downtime_s=FAILOVER_S))
    step = ""
    if not has_quorum:
        effects = [replace(effect, downtime_s=None, advice="") for effect in effects]
        quorum_guide = guide_reference("backup-and-recovery", "Recover from quorum loss")
        step = f"If it is lost for good, see {quorum_guide if others else guide_reference('recovery-kit')}."
    elif placement.is_fork:  # It has no backups, and `hostd recover` skips it.
        effects = [replace(effect, advice="") if effect.kind == "volume" else effect for effect in effects]
    elif any(effect.needs_recovery for effect in effects):
        step = f"If it is lost for good, run `hostd recover {node}` on another node."
    return NodeLoss(node=node, effects=tuple(effects), manual_step=step)


def _process_effects(placement: AppPlacement, node: str, others: Sequence[HostLoad]) -> Iterator[LossEffect]:
    for type, job in sorted({job.group.type: job for job in placement.jobs if job.host_id == node}.items()):
        jobs = [other for other in placement.jobs if other.group.type == type]
        effect = LossEffect(kind="process", name=type, downtime_s=RESTART_S)
        constraints = PlacementConstraints(workload_of(job.group), job.claim, placement.tags.get(type, {}))
        if any(other.host_id != node for other in jobs):
            yield from [replace(effect, downtime_s=FAILOVER_S)] if is_web(type) else []
        elif job.claim.has_volumes:
            continue  # It returns with its volume.
        elif all(reasons := [rejection_reason(constraints, host) for host in others]):
            advice = f"No other node can run it: {others[0].id} {reasons[0]}." if others else ""
            yield replace(effect, downtime_s=None, advice=advice)
        elif len(jobs) == 1 and not job.is_singleton:
            condition = "For a second job" if is_web(type) else "If two of its jobs can run at once"
            yield replace(effect, advice=f"{condition}, run `flynn -a {placement.app} scale {type}=2`.")
        else:
            yield effect


def _database_effect(resource: ResourceInfo, report: BackupReport, node: str) -> LossEffect | None:
    others = [member for member in resource.members if member.host_id != node]
    if len(others) == len(resource.members):
        return None
    roles = [member.role for member in others if member.role in ("primary", "standby")]
    effect = LossEffect(kind="database", name=resource.name, downtime_s=FAILOVER_S)
    if resource.is_cache:
        return replace(effect, downtime_s=RESTART_S, data_loss="its keys")
    if resource.provider == "postgres" and len(resource.members) >= 3 and len(roles) == 1:
        advice = "Another of its members is not healthy. See `hostd doctor`."
        is_last = "primary" not in roles
        return replace(effect, downtime_s=None, needs_recovery=is_last, needs_promotion=is_last, advice=advice)
    if roles:
        may_lose = resource.provider == "redis" and "primary" not in roles
        return replace(effect, data_loss=f"at most {VALKEY_LOSS_MAX_S} s of writes" if may_lose else "")
    effect = replace(effect, downtime_s=None, needs_recovery=True)
    if resource.provider == "postgres" and any(member.role != "down" for member in others):
        return replace(effect, data_loss="the commits that its standby lacks", needs_promotion=True)
    replica_at = max((member.outdated_at or 0 for member in others), default=0)
    if replica_at > (report.backups[-1].data_at if report.backups else 0):
        return replace(effect, data_loss=_changes_since(replica_at - VALKEY_LOSS_MAX_S), needs_promotion=True)
    if report.shares_disk or not report.restorable_until_at:
        return replace(effect, data_loss=_loss_since_backup(report))
    return replace(effect, data_loss=_changes_since(report.restorable_until_at) if report.error else _LOG_LOSS)


def _volume_effect(app: str, volume: AppVolume, report: VolumeBackupReport) -> LossEffect:
    effect = LossEffect(kind="volume", name=volume.name, downtime_s=None, data_loss=_loss_since_backup(report))
    if report.has_failover and report.backups and not report.shares_disk:
        return replace(effect, downtime_s=report.failover_grace_s + RESTART_S)
    command = f"flynn -a {app} volume backups enable {volume.name} --failover"
    advice = "" if report.has_failover else f"To fail over from its backups, run `{command}`."
    return replace(effect, needs_recovery=True, advice=advice)


def _loss_since_backup(report: BackupReport | VolumeBackupReport) -> str:
    if report.shares_disk or not report.backups:
        return "all its data"
    return _changes_since(report.backups[-1].data_at)


def _changes_since(at: float) -> str:
    return f"the changes since {format_time(at)}"
