"""Choose the ended jobs whose records and logs a node removes. This module does no I/O.

A job is *recent* until the minimum age, because the controller may not have seen its outcome yet. Recent jobs are kept.
They count towards no other job's limit, so an app that ends many jobs displaces nothing while they are protected.

Each app keeps its older jobs within its own limits. If all apps together exceed `NODE_FACTOR` times a limit, the app
that uses the most of it loses first. Jobs that were started without an app count as one app.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from hostd.types.jobs import Job
from hostd.types.limits import MIB

NODE_FACTOR = 4
RECENT_SPECS_MAX_BYTES, OLDER_SPECS_MAX_BYTES = 32 * MIB, 2 * MIB
"""The limits on the specs of one app's ended jobs. hostd and every controller hold them in memory."""


class RetentionPolicy(NamedTuple):
    """How long ended jobs are kept, and how many of them for one app."""

    min_age_s: float
    max_age_s: float
    job_count: int
    log_bytes: int


def expired_job_ids(
    ended_jobs: Iterable[Job], log_bytes: Mapping[str, int], policy: RetentionPolicy, *, now_s: float
) -> set[str]:
    """Return the IDs of the jobs to remove. `log_bytes` has the size of each job's log, by its ID."""
    jobs = sorted(ended_jobs, key=lambda job: job.ended_at, reverse=True)
    spec_bytes = {job.spec.id: len(msgspec.json.encode(job.spec)) for job in jobs}
    jobs_by_app: defaultdict[str, list[Job]] = defaultdict(list)
    for job in jobs:
        jobs_by_app[job.spec.labels.get("app", "")].append(job)
    recent_ids, older_ids = [], []
    for app_id, app_jobs in jobs_by_app.items():
        ids = [job.spec.id for job in app_jobs if now_s - job.ended_at <= policy.min_age_s]
        recent_ids += _fitting(ids, spec_bytes, RECENT_SPECS_MAX_BYTES) if app_id else ids
        older_ids.append(_older_ids_by_value(app_jobs, policy, now_s))
    limits = [
        (log_bytes, policy.log_bytes),
        (spec_bytes, OLDER_SPECS_MAX_BYTES),
        (dict.fromkeys(spec_bytes, 1), policy.job_count),
    ]
    for costs, maximum in limits:
        older_ids = [_fitting(ids, costs, maximum) for ids in older_ids]
    for costs, maximum in limits:
        _shorten_largest(older_ids, costs, NODE_FACTOR * maximum)
    return spec_bytes.keys() - set(recent_ids).union(*older_ids)


def _older_ids_by_value(newest_first: list[Job], policy: RetentionPolicy, now_s: float) -> list[str]:
    """Return the jobs of one app that are neither recent nor too old, the most valuable first.

    The last failure of each schedule comes first, at any age. Process types and schedules then take turns, newest
    first, so that a frequent schedule does not displace the log of a web job.
    """
    ranks: dict[str, int] = {}
    counts: Counter[tuple[str, str]] = Counter()
    failed_schedules = set()
    for job in newest_first:
        schedule, age_s = job.spec.labels.get("schedule", ""), now_s - job.ended_at
        source = job.spec.labels.get("type", ""), schedule
        is_last_failure = schedule and schedule not in failed_schedules and _has_failed(job)
        if is_last_failure:
            failed_schedules.add(schedule)
        if age_s > policy.min_age_s and (is_last_failure or age_s <= policy.max_age_s):
            counts[source] += 1
            ranks[job.spec.id] = 0 if is_last_failure else counts[source]
    return sorted(ranks, key=ranks.__getitem__)


def _has_failed(job: Job) -> bool:
    """A run that was stopped after its timeout has failed, even if it then exited with 0."""
    return job.status != "done" or job.end_reason == "stopped"


def _fitting(ids: list[str], costs: Mapping[str, int], maximum: int) -> list[str]:
    """Return the IDs in their order, without each one that would take the total cost above `maximum`."""
    kept_ids, total = [], 0
    for job_id in ids:
        if total + costs[job_id] <= maximum:
            kept_ids.append(job_id)
            total += costs[job_id]
    return kept_ids


def _shorten_largest(id_lists: list[list[str]], costs: Mapping[str, int], maximum: int) -> None:
    """Remove the last ID of the most costly list, until all lists together cost at most `maximum`."""
    totals = [sum(costs[job_id] for job_id in ids) for ids in id_lists]
    while sum(totals) > maximum:
        index = totals.index(max(totals))
        totals[index] -= costs[id_lists[index].pop()]
