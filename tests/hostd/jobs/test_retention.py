"""Which ended jobs a node keeps."""

from __future__ import annotations

from typing import Any

from hostd.jobs.retention import NODE_FACTOR, RetentionPolicy, expired_job_ids
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import MIB

NOW_S, HOUR_S, DAY_S = 1e9, 3600, 86400
POLICY = RetentionPolicy(min_age_s=HOUR_S, max_age_s=14 * DAY_S, job_count=10, log_bytes=100 * MIB)


def ended(job_id: str, age_s: float, *, status: Any = "done", env_bytes: int = 0, **labels: str) -> Job:
    """Return a job of the app that its ID starts with."""
    labels["app"] = job_id.partition("-")[0]
    spec = JobSpec(id=job_id, layers=(), args=("x",), env={"A": "a" * env_bytes}, labels=labels)
    return Job(spec=spec, host_id="a", status=status, end_reason="exited", ended_at=NOW_S - age_s)


def series(prefix: str, count: int, age_s: float = 2 * HOUR_S, **fields: Any) -> list[Job]:
    return [ended(f"{prefix}-{number}", age_s + number, **fields) for number in range(count)]


def kept(jobs: list[Job], log_mib: dict[str, int] | None = None) -> set[str]:
    log_bytes = {job.spec.id: (log_mib or {}).get(job.spec.id, 0) * MIB for job in jobs}
    return log_bytes.keys() - expired_job_ids(jobs, log_bytes, POLICY, now_s=NOW_S)


def ids(jobs: list[Job]) -> set[str]:
    return {job.spec.id for job in jobs}


def test_jobs_of_one_app_do_not_displace_those_of_another() -> None:
    quiet, recent, older = series("quiet", 3, DAY_S), series("busy-recent", 500, 0), series("busy", 500)
    assert kept([*quiet, *recent, *older]) == ids([*quiet, *recent, *older[:10]])


def test_frequent_schedule_displaces_neither_its_last_failure_nor_a_web_job() -> None:
    failures = series("a-failed", 2, DAY_S, status="crashed", schedule="often")
    web, runs = ended("a-web", 2 * DAY_S, type="web"), series("a-run", 50, schedule="often")
    assert kept([*failures, web, *runs]) == ids([failures[0], web, *runs[:8]])


def test_only_the_last_failure_of_a_schedule_outlives_the_maximum_age() -> None:
    monthly = series("a-monthly", 2, 30 * DAY_S, status="crashed", schedule="monthly")
    fixed = ended("a-fixed", 20 * DAY_S, schedule="monthly")
    assert kept([*monthly, fixed, ended("a-web", 15 * DAY_S, status="crashed", type="web")]) == {"a-monthly-0"}


def test_logs_of_an_app_are_limited_by_size() -> None:
    log_mib = {f"a-{number}": 30 for number in range(4)} | {"a-4": 1}
    assert kept(series("a", 5), log_mib) == {"a-0", "a-1", "a-2", "a-4"}


def test_full_node_takes_space_from_the_apps_that_use_the_most() -> None:
    large = [job for number in range(5) for job in series(f"large{number}", 3)]
    small = series("small", 2, DAY_S)
    remaining = kept([*large, *small], dict.fromkeys(ids(large), 30) | dict.fromkeys(ids(small), 5))
    assert ids(small) <= remaining
    assert {job_id[-2:] for job_id in ids(large) - remaining} == {"-2"}
    assert len(remaining) == 2 + (NODE_FACTOR * 100 - 10) // 30


def test_number_of_older_jobs_on_a_node_is_bounded() -> None:
    failure = ended("app0-failed", DAY_S, status="crashed", schedule="nightly")
    remaining = kept([failure, *(job for number in range(20) for job in series(f"app{number}", 10))])
    assert len(remaining) == NODE_FACTOR * POLICY.job_count
    assert {"app0-failed", *(f"app{number}-0" for number in range(20))} <= remaining


def test_specs_are_limited_for_recent_and_older_jobs() -> None:
    recent, older = series("red", 33, 0, env_bytes=MIB), series("green", 5, env_bytes=MIB // 2)
    blue = ended("blue", 50, env_bytes=MIB)
    assert kept([*recent, *older, blue]) == ids([*recent[:31], *older[:3], blue])
