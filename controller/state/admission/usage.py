"""Compute what an app uses, and compare it with budgets, quotas and the maximum per job. All functions are pure.

Usage is the sum of the limits that an app may use without a further request. A sleeping app therefore counts, and an
autoscaled process type counts with its maximum. No loop has to ask for permission later.

Every check refuses only an amount that both grows and exceeds its limit. An app above a limit can thus keep running,
deploy at the same size, and shrink.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, replace

import msgspec

from controller.model.apps import App
from controller.model.deployments import Deployment
from controller.model.errors import BudgetExceeded, DeploymentInProgress, LimitExceeded
from controller.model.jobs import ROOT_TRANSFER_PURPOSE
from controller.model.quotas import AMOUNT_LABELS, JobMaximum, Quota, format_amount
from controller.model.releases import Release, measure_references
from controller.model.resources import Inventory
from controller.model.routes import NewRoute
from controller.state.fleet.ports import check_team_share, port_count
from controller.state.fleet.translate import ports_of
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB, Resources
from hostd.types.network import INTERNAL_ROUTER_PORTS
from hostd.types.volumes import BUILD_CACHE_VOLUME, VolumeMount, parse_volume_name
from router.routes import AUTOMATIC_PORTS
from router.types import Route

Amounts = Counter[str]
"""Amounts by the field names of `Quota` and the keys of `APP_BUDGETS`."""

APP_STORE_MAX_BYTES = 16 * MIB
APP_STORE_RESERVE_BYTES = 2 * MIB
TEAM_STORE_MAX_BYTES = 256 * MIB
TEAM_LISTED_MAX_BYTES = 16 * MIB
"""The budget for the records that other teams' requests read too."""
TEAM_STORE_RESERVE_BYTES = 8 * MIB
JOB_CPU_WEIGHT_MAX = 4096
"""Below the router's, which equals 5000. The controller and databases have 1000."""
APP_DATABASES_MAX = 20
"""Each dedicated server takes one of the cluster's internal ports."""
APP_BUDGETS = {
    "job_count": (1000, "jobs", "scale it down"),
    "one_off_count": (100, "one-off jobs", "stop some that `flynn ps` lists"),
    "release_count": (4, "running releases", "scale an older release to 0"),
    "port_count": (768, "ports", "use fewer ports, process types or jobs"),
    "volume_count": (100, "volumes", "use one that `flynn volume` lists"),
    "spec_bytes": (32 * MIB, "of settings in its jobs", "use fewer jobs, or smaller variables and files"),
}
"""The limit of each amount, its description, and the next step for an app that has reached it."""
FORK_BUDGETS = {"job_count": 64, "one_off_count": 16, "port_count": 256}
"""The lower limits for an app of a fork. They also apply without a quota."""


@dataclass(frozen=True, kw_only=True)
class AppFootprint:
    """The state that determines an app's usage.

    Attributes:
        counts: The formations, by release ID and process type.
        releases: By ID, the releases that `counts` and `deployment` refer to.
        artifact_bytes: By ID, the encoded size of their artifacts.
        autoscale_counts: The maximum count of each autoscaled process type.
        slow_stops: The limits of the jobs that have left their formation, but may still run for a long time.
        volume_bytes: The size of each existing volume, by its name without the app's ID.
    """

    app: App
    counts: Mapping[str, Mapping[str, int]] = field(default_factory=dict)
    releases: Mapping[str, Release] = field(default_factory=dict)
    artifact_bytes: Mapping[str, int] = field(default_factory=dict)
    resource_env: Mapping[str, str] = field(default_factory=dict)
    deployment: Deployment | None = None
    autoscale_counts: Mapping[str, int] = field(default_factory=dict)
    one_offs: tuple[JobSpec, ...] = ()
    slow_stops: tuple[Resources, ...] = ()
    volume_bytes: Mapping[str, int] = field(default_factory=dict)
    node_count: int = 1
    is_deleted: bool = False

    def settled(self) -> AppFootprint:
        """Return the footprint. Raises `DeploymentInProgress`, as a change must not be judged by passing counts."""
        if self.deployment:
            raise DeploymentInProgress.running(self.deployment.id)
        return self

    def scaled(self, release_id: str, counts: Mapping[str, int]) -> AppFootprint:
        """Return the footprint with some counts of one release changed."""
        return replace(self, counts={**self.counts, release_id: {**self.counts.get(release_id, {}), **counts}})

    def usage(self) -> Amounts:
        """Return the usage. A deployment counts as the larger of its two releases, and a deleted app as its volumes."""
        volume_bytes, usage = Counter(self.volume_bytes), Amounts()
        other_counts = {} if self.is_deleted else dict(self.counts)
        outcomes = [(self.app.release_id, other_counts.get(self.app.release_id, {}))]
        if deployment := self.deployment:
            outcomes += [
                (deployment.old_release_id, deployment.old_processes),
                (deployment.new_release_id, deployment.processes),
            ]
        for release_id, counts in outcomes:
            other_counts.pop(release_id, None)
            highest_counts = {type: max(n, self.autoscale_counts.get(type, 0)) for type, n in counts.items() if n}
            usage |= self._formation_usage(release_id, highest_counts, volume_bytes)
        for release_id, counts in other_counts.items():
            usage += self._formation_usage(release_id, counts, volume_bytes)
        for spec in self.one_offs:
            if not is_platform_work(spec):
                usage += job_usage(spec.resources) + Amounts(one_off_count=1, spec_bytes=_encoded_bytes(spec))
                volume_bytes |= mount_sizes(self.app, spec.volumes)
        usage = sum(map(job_usage, self.slow_stops), usage)
        del volume_bytes[BUILD_CACHE_VOLUME]
        return usage + Amounts(disk_bytes=volume_bytes.total(), volume_count=len(volume_bytes))

    def _formation_usage(self, release_id: str, counts: Mapping[str, int], volume_bytes: Counter[str]) -> Amounts:
        """Return the usage of one release's jobs, and raise `volume_bytes` to the sizes that they mount."""
        release = self.releases.get(release_id)
        if release is None or not any(counts.values()):
            return Amounts()
        usage = Amounts(release_count=1)
        values = {**self.resource_env, **(release.referenced_values or {})}
        _, inserted_bytes = measure_references([release.env], values)
        env_bytes = _encoded_bytes([release.env, self.resource_env, self.app.links or ()]) + inserted_bytes
        for type, process in release.processes.items():
            if count := counts.get(type):
                copy_count = self.node_count if process.is_global else 1
                shared_bytes = env_bytes + sum(self.artifact_bytes.get(id, 0) for id in release.artifact_ids_of(type))
                _, inserted_bytes = measure_references([process.env], values)
                spec_bytes = shared_bytes + _encoded_bytes(process) + inserted_bytes
                per_job = job_usage(process.resources) + Amounts(spec_bytes=spec_bytes)
                usage += _times(per_job, count * copy_count)
                usage["port_count"] += port_count(ports_of(self.app.name, type, process), count)
                volume_bytes |= _times(mount_sizes(self.app, process.volumes), copy_count)
        return usage


def is_platform_work(spec: JobSpec) -> bool:
    """Return whether a job is a build or part of a backup. They have their own limits, and must work at the quota."""
    return spec.labels.get("purpose") in ("build", ROOT_TRANSFER_PURPOSE) or "volume_backup" in spec.labels


def _times(amounts: Amounts, factor: int) -> Amounts:
    return Amounts({name: amount * factor for name, amount in amounts.items()})


def _encoded_bytes(value: object) -> int:
    return len(msgspec.json.encode(value))


def mount_sizes(app: App, mounts: Iterable[VolumeMount]) -> Counter[str]:
    """Return the size of each mounted volume, by its name without the app's ID."""
    sizes: Counter[str] = Counter()
    for mount in mounts:
        name_on_host = parse_volume_name(mount.name)
        name = name_on_host.name if name_on_host else mount.name.removeprefix(f"{app.id}.")
        sizes[name] = max(sizes[name], mount.size_bytes)
    return sizes


def job_usage(resources: Resources) -> Amounts:
    """Return the usage of one job. Without a CPU limit it counts its weight, which is one CPU by default."""
    return Amounts(
        memory_bytes=resources.memory_bytes + resources.swap_bytes,
        cpu_millicores=resources.cpu_quota_millicores or resources.cpu_weight,
        disk_bytes=resources.temp_disk_bytes,
        process_count=resources.pids_max,
        job_count=1,
    )


def database_usage(inventory: Inventory, app_ids: Collection[str]) -> Amounts:
    """Return the usage of the apps' dedicated servers, including removed ones. Standbys are not counted."""
    names = {
        resource.appliance
        for resource in inventory.resources.values()
        if resource.database.state != "deleted"
        if any(app_id in app_ids for app_id in resource.attachments or [resource.last_app_id])
    }
    usage = Amounts()
    for name, server in inventory.appliances.items():
        if name in names and not server.is_shared:
            usage += job_usage(Resources(memory_bytes=server.memory_bytes, temp_disk_bytes=server.volume_bytes))
    return usage


def check_database_ports(before: Inventory, after: Inventory, team_app_ids: Collection[str]) -> None:
    """Raise `BudgetExceeded` if a new dedicated server exceeds its team's share of the ports."""
    held_count = database_usage(before, team_app_ids)["job_count"]
    if database_usage(after, team_app_ids)["job_count"] > held_count:
        check_team_share(
            "database ports",
            held_count=held_count,
            free_count=len(INTERNAL_ROUTER_PORTS) - len(before.appliances),
            total_count=len(INTERNAL_ROUTER_PORTS),
            hint="delete unused resources with `flynn resource remove --purge`",
        )


def check_route_ports(new: NewRoute, routes: Iterable[Route], team_app_ids: Collection[str]) -> None:
    """Raise `BudgetExceeded` if a TCP or UDP route exceeds its team's share of the automatic ports."""
    if not new.port or new.port in AUTOMATIC_PORTS:
        owners = [route.owner for route in routes if route.kind == new.kind and route.port in AUTOMATIC_PORTS]
        check_team_share(
            f"automatic {new.kind.upper()} ports",
            held_count=sum(owner in team_app_ids for owner in owners),
            free_count=len(AUTOMATIC_PORTS) - len(owners),
            total_count=len(AUTOMATIC_PORTS),
            hint=f"remove unused routes, or specify a port above {AUTOMATIC_PORTS[-1]}",
        )


def check_budgets(app: App, before: Amounts, after: Amounts) -> None:
    """Raise `BudgetExceeded`."""
    for name, (app_limit, description, hint) in APP_BUDGETS.items():
        limit = FORK_BUDGETS.get(name, app_limit) if app.fork else app_limit
        if after[name] > max(limit, before[name]):
            amount, budget = format_amount(name, after[name]), format_amount(name, limit)
            raise BudgetExceeded(f"{app.name} would have {amount} {description}, and its budget is {budget}", hint=hint)


def check_team_bytes(stored_bytes: int, listed_bytes: int) -> None:
    """Raise `BudgetExceeded`."""
    for subject, size_bytes, limit_bytes in (
        ("records", stored_bytes, TEAM_STORE_MAX_BYTES),
        ("apps, routes and schedules", listed_bytes, TEAM_LISTED_MAX_BYTES),
    ):
        if size_bytes >= limit_bytes:
            hint = "delete and purge unused apps, or move some to another team"
            raise BudgetExceeded(f"the team's {subject} have reached its budget of {limit_bytes // MIB} MiB", hint=hint)


def _excess(limits: JobMaximum, before: Amounts, after: Amounts) -> tuple[str, str] | None:
    for name, limit in msgspec.structs.asdict(limits).items():
        if limit is not None and after[name] > max(limit, before[name]):
            return f"{AMOUNT_LABELS[name]}={format_amount(name, after[name])}", format_amount(name, limit)
    return None


def check_quota(team_name: str, quota: Quota, before: Amounts, after: Amounts) -> None:
    """Raise `LimitExceeded`."""
    if excess := _excess(quota, before, after):
        amount, limit = excess
        hint = f"see `flynn team quota {team_name}`; scale down, lower limits, or ask a cluster admin for more"
        raise LimitExceeded(f"team {team_name} would use {amount}, and its quota is {limit}", hint=hint)


def check_fork_share(team_name: str, quota: Quota, before: Amounts, after: Amounts) -> None:
    """Raise `LimitExceeded` if a team's forks and review apps would use more than half of its quota."""
    halves = {name: limit // 2 for name, limit in msgspec.structs.asdict(quota).items() if limit is not None}
    if excess := _excess(msgspec.structs.replace(quota, **halves), before, after):
        amount, limit = excess
        message = f"the forks and review apps of team {team_name} would use {amount}, and their share is {limit}"
        raise LimitExceeded(message, hint="they share half of the team's quota; scale down or delete some")


def check_job_maximum(subject: str, maximum: JobMaximum, new: Resources, existing: Collection[Resources] = ()) -> None:
    """Raise `LimitExceeded` for a limit above both the maximum and the `existing` ones."""
    if new.cpu_weight > max([JOB_CPU_WEIGHT_MAX, *(resources.cpu_weight for resources in existing)]):
        message = f"{subject} would have the CPU weight {new.cpu_weight}, and the maximum is {JOB_CPU_WEIGHT_MAX}"
        raise LimitExceeded(message, hint="lower the weights of less important processes instead; the default is 1000")
    highest = Amounts()
    for resources in existing:
        highest |= job_usage(resources)
    if excess := _excess(maximum, highest, job_usage(new)):
        amount, limit = excess
        hint = "use a lower limit, or ask a cluster admin to raise it with `flynn limit max`"
        raise LimitExceeded(f"{subject} would have {amount}, and the maximum per job is {limit}", hint=hint)
