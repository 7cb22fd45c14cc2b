"""Choose the host for a job, or explain why no host is eligible. All functions are pure.

`rejection_reason` checks the hard constraints. Eligible hosts are ranked by health, then by recent failures of the
workload, then by their number of jobs of the workload, then by load, and finally by ID. Health is only a preference, so
a job still starts if every node is unhealthy or if its volume is on an unhealthy node.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from controller.scheduler.diff import Claim, SeenJob
from controller.scheduler.observed import Host, Kind, kind_of
from hostd.types import MIB

NAMED_MAX = 3
"""The maximum number of hosts listed for each rejection reason."""


@dataclass(frozen=True)
class Need:
    """A job's requirements on its host. `volume_hosts` maps volume names to host IDs."""

    kind: Kind
    claim: Claim = field(default_factory=Claim)
    tags: Mapping[str, str] = field(default_factory=dict)
    homes: Mapping[str, str] = field(default_factory=dict)
    is_global: bool = False
    failures: Mapping[str, int] = field(default_factory=dict)
    """The number of recent failures of this workload, by host ID."""


def refusal(need: Need, host: Host) -> str:
    """Return why a host cannot run the job, or an empty string if it can."""
    facts, claim = host.facts, need.claim
    for volume, home in need.homes.items():
        if home != host.id:
            return f"volume {volume.removeprefix(need.kind[0] + '.')} is on {home}"
    if not facts.is_reachable:
        return "is unreachable"
    if facts.is_draining and not need.is_global and not need.homes:  # neither kind can run elsewhere
        return "is being drained"
    for name, value in need.tags.items():
        if facts.tags.get(name) != value:
            return f"has no tag {name}={value}"
    if claim.numbers and (taken := claim.numbers & host.numbers.keys()):
        return f"port {min(taken)} is in use"
    if claim.memory_bytes and 0 < facts.memory_bytes < host.memory_bytes + claim.memory_bytes:
        return f"has less than {claim.memory_bytes // MIB} MiB of memory available"
    return ""


def place(need: Need, hosts: Iterable[Host]) -> str | None:
    """Return the ID of the best eligible host, or `None`. `hosts` must be sorted by ascending load."""
    best: Host | None = None
    lowest = (False, 0, 0)
    for host in hosts:
        cost = (host.facts.is_sick, need.failures.get(host.id, 0), host.by_kind.get(need.kind, 0))
        if (best is None or cost < lowest) and not refusal(need, host):
            best, lowest = host, cost
            if not any(cost):
                break
    return best.id if best is not None else None


def is_suspect(need: Need, host: Host) -> bool:
    """Return whether a host is only a last resort for this job."""
    return host.facts.is_sick or bool(need.failures.get(host.id))


def evens_load(job: SeenJob, source: Host, target: Host, cpu_millis: Mapping[str, int]) -> bool:
    """Return whether moving a job improves the balance of two hosts. `cpu_millis` is the steady load by host ID.

    After the move, the source must still be ahead by one such job, because a deployment alone can leave a gap of two. A
    move never worsens the spread of the job's own workload. Each move lowers the sum of squared load per CPU, so moves
    cannot cycle.
    """
    kind, weight = kind_of(job.group), job.claim.cpu_millis
    if target.by_kind.get(kind, 0) >= source.by_kind.get(kind, 0):
        return False
    after = (cpu_millis.get(target.id, 0) + weight) / target.facts.cpus
    return weight > 0 and after <= (cpu_millis[source.id] - 2 * weight) / source.facts.cpus


def crowded(jobs: Sequence[SeenJob], need: Need, hosts: Iterable[Host]) -> SeenJob | None:
    """Return the job of a group to move, if an eligible host runs at least two fewer of the group's jobs."""
    counts = Counter(job.host_id for job in jobs)
    if max(counts.values(), default=0) < 2:
        return None
    most, host_id = max((count, host_id) for host_id, count in counts.items())
    better = place(need, (host for host in hosts if not is_suspect(need, host)))
    if better is None or counts[better] > most - 2:
        return None
    return max((job for job in jobs if job.host_id == host_id), key=lambda job: (job.created_at, job.id))


def why_none(need: Need, hosts: Iterable[Host]) -> str:
    """Explain why no host is eligible, for example `no eligible node: port 80 is in use (one, two)`."""
    refused: defaultdict[str, list[str]] = defaultdict(list)
    hosts = list(hosts)
    homes = [host for host in hosts if host.id in need.homes.values()]
    if len(set(need.homes.values())) == len(homes) == 1:  # no other node is a candidate
        names = ", ".join(sorted(name.removeprefix(need.kind[0] + ".") for name in need.homes))
        return f"it needs volume {names} on node {homes[0].id}: {refusal(need, homes[0])}"
    for host in hosts:
        refused[refusal(need, host)].append(host.id)
    parts = []
    for why, ids in sorted(refused.items()):
        more = f" and {len(ids) - NAMED_MAX} more" if len(ids) > NAMED_MAX else ""
        parts.append(f"{why} ({', '.join(sorted(ids)[:NAMED_MAX])}{more})")
    return f"no eligible node: {'; '.join(parts)}" if parts else "no nodes are available"
