"""Choose the host for a job, or explain why no host is eligible. All functions are pure.

`rejection_reason` checks the hard constraints. Eligible hosts are ranked by health, then by recent failures of the
workload, then by their number of jobs of the workload, then by load, and finally by ID. Health is only a preference, so
a job still starts if every node is unhealthy or if its volume is on an unhealthy node.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from controller.state.fleet.diff import ObservedJob, ResourceClaim
from controller.state.fleet.observed import HostLoad, Workload, workload_of
from discovery.text import join_first
from hostd.types.limits import MIB

LISTED_HOSTS_MAX = 3
"""The maximum number of hosts listed for each rejection reason."""


@dataclass(frozen=True)
class PlacementConstraints:
    """A job's requirements on its host. `volume_hosts` maps volume names to host IDs."""

    workload: Workload
    claim: ResourceClaim = field(default_factory=ResourceClaim)
    tags: Mapping[str, str] = field(default_factory=dict)
    volume_hosts: Mapping[str, str] = field(default_factory=dict)
    is_global: bool = False
    failures: Mapping[str, int] = field(default_factory=dict)
    """The number of recent failures of this workload, by host ID."""


def rejection_reason(constraints: PlacementConstraints, host: HostLoad) -> str:
    """Return why a host cannot run the job, or an empty string if it can."""
    info, claim = host.info, constraints.claim
    for volume, host_id in constraints.volume_hosts.items():
        if host_id != host.id:
            return f"volume {volume.removeprefix(constraints.workload[0] + '.')} is on {host_id}"
    if not info.is_reachable:
        return "is unreachable"
    # Global jobs and jobs with volumes cannot run elsewhere, so draining does not exclude them.
    if info.is_draining and not constraints.is_global and not constraints.volume_hosts:
        return "is being drained"
    for name, value in constraints.tags.items():
        if info.tags.get(name) != value:
            return f"has no tag {name}={value}"
    if claim.ports and (busy_ports := claim.ports & host.ports.keys()):
        return f"already uses port {min(busy_ports)}"
    if claim.memory_bytes and 0 < info.memory_bytes < host.memory_bytes + claim.memory_bytes:
        return f"has less than {claim.memory_bytes // MIB} MiB of memory available"
    return ""


def place(constraints: PlacementConstraints, hosts: Iterable[HostLoad]) -> str | None:
    """Return the ID of the best eligible host, or `None`. `hosts` must be sorted by ascending load."""
    best: HostLoad | None = None
    lowest_cost = (False, 0, 0)
    for host in hosts:
        cost = (
            host.info.is_unhealthy or host.info.has_unknown_tags,  # It may be draining.
            constraints.failures.get(host.id, 0),
            host.jobs_by_workload.get(constraints.workload, 0),
        )
        if (best is None or cost < lowest_cost) and not rejection_reason(constraints, host):
            best, lowest_cost = host, cost
            if not any(cost):
                break
    return best.id if best is not None else None


def is_last_resort(constraints: PlacementConstraints, host: HostLoad) -> bool:
    """Return whether a host is only a last resort for this job."""
    return host.info.is_unhealthy or host.info.has_unknown_tags or bool(constraints.failures.get(host.id))


def improves_balance(job: ObservedJob, source: HostLoad, target: HostLoad, cpu_weight: Mapping[str, int]) -> bool:
    """Return whether moving a job improves the balance of two hosts. `cpu_weight` is the steady load by host ID.

    After the move, the source's load must still exceed the target's by one such job, because a deployment alone can
    cause a difference of two. A move never worsens the spread of the job's own workload. Each move lowers the sum of
    squared load per CPU, so moves cannot cycle.
    """
    workload, weight = workload_of(job.group), job.claim.cpu_weight
    if target.jobs_by_workload.get(workload, 0) >= source.jobs_by_workload.get(workload, 0):
        return False
    new_target_load = (cpu_weight.get(target.id, 0) + weight) / target.info.cpus
    return weight > 0 and new_target_load <= (cpu_weight[source.id] - 2 * weight) / source.info.cpus


def job_to_spread(
    jobs: Sequence[ObservedJob], constraints: PlacementConstraints, hosts: Iterable[HostLoad]
) -> ObservedJob | None:
    """Return the job of a group to move, if an eligible host runs at least two fewer of the group's jobs."""
    counts = Counter(job.host_id for job in jobs)
    if max(counts.values(), default=0) < 2:
        return None
    highest_count, host_id = max((count, host_id) for host_id, count in counts.items())
    target_id = place(constraints, (host for host in hosts if not is_last_resort(constraints, host)))
    if target_id is None or counts[target_id] > highest_count - 2:
        return None
    return max((job for job in jobs if job.host_id == host_id), key=lambda job: (job.created_at, job.id))


def explain_unplaceable(constraints: PlacementConstraints, hosts: Iterable[HostLoad]) -> str:
    """Explain why no host is eligible, for example `no eligible node: already uses port 80 (one, two)`."""
    rejected: defaultdict[str, list[str]] = defaultdict(list)
    hosts = list(hosts)
    volume_hosts = [host for host in hosts if host.id in constraints.volume_hosts.values()]
    if len(set(constraints.volume_hosts.values())) == len(volume_hosts) == 1:  # no other node is a candidate
        names = ", ".join(sorted(name.removeprefix(constraints.workload[0] + ".") for name in constraints.volume_hosts))
        reason = rejection_reason(constraints, volume_hosts[0])
        return f"it needs volume {names} on node {volume_hosts[0].id}, which {reason}"
    for host in hosts:
        rejected[rejection_reason(constraints, host)].append(host.id)
    parts = [f"{reason} ({join_first(sorted(ids), LISTED_HOSTS_MAX)})" for reason, ids in sorted(rejected.items())]
    return f"no eligible node: {'; '.join(parts)}" if parts else "no nodes are available"
