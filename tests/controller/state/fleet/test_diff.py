"""Property-based tests for the comparison of desired and observed jobs."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from controller.state.fleet.diff import (
    ACTIVE_STATES,
    JobGroup,
    ObservedJob,
    ReconcilePlan,
    ResourceClaim,
    StartAction,
    StopAction,
    diff,
)

GROUPS = [JobGroup(app, release, type) for app in "ab" for release in "12" for type in ("web", "clock")]
groups = st.sampled_from(GROUPS)
desired_counts = st.dictionaries(groups, st.integers(0, 5))
jobs = st.lists(
    st.builds(
        ObservedJob,
        id=st.uuids().map(str),
        group=st.one_of(groups, st.just(JobGroup("a", "1", "")), st.just(JobGroup("gone", "1", "web"))),
        host_id=st.sampled_from(["one", "two"]),
        state=st.sampled_from(["pending", "starting", "up", "stopping", "down", "crashed", "failed"]),
        created_at=st.integers(0, 100).map(float),
        is_adoptable=st.booleans(),
        is_singleton=st.just(False),
        claim=st.just(ResourceClaim()),
    ),
    max_size=25,
)


def apply_plan(plan: ReconcilePlan, observed: list[ObservedJob]) -> list[ObservedJob]:
    stopped_ids = {stop.job_id for stop in plan.stops}
    remaining_jobs = [job for job in observed if job.id not in stopped_ids]
    for start in plan.starts:
        for number in range(start.count):
            remaining_jobs.append(ObservedJob(f"new-{start.group}-{number}", start.group, "one", "pending", 1000))
    return remaining_jobs


def active_counts(observed: list[ObservedJob]) -> Counter[JobGroup]:
    return Counter(job.group for job in observed if job.state in ACTIVE_STATES)


@given(desired_counts, jobs)
def test_applying_the_plan_reaches_the_desired_state(desired: dict[JobGroup, int], observed: list[ObservedJob]) -> None:
    after = apply_plan(diff(desired, observed), observed)
    counts = active_counts(after)
    for group in desired:
        assert counts[group] == desired[group]
    second_plan = diff(desired, after)
    assert (second_plan.starts, second_plan.stops) == ((), ())


@given(desired_counts, jobs)
def test_a_group_never_has_both_starts_and_stops(desired: dict[JobGroup, int], observed: list[ObservedJob]) -> None:
    plan = diff(desired, observed)
    group_of = {job.id: job.group for job in observed}
    assert not {start.group for start in plan.starts} & {group_of[stop.job_id] for stop in plan.stops}
    assert len({stop.job_id for stop in plan.stops}) == len(plan.stops)


@given(desired_counts, jobs)
def test_one_off_and_ended_jobs_are_not_stopped(desired: dict[JobGroup, int], observed: list[ObservedJob]) -> None:
    exempt_ids = {job.id for job in observed if not job.group.type or job.state not in ACTIVE_STATES}
    assert not exempt_ids & {stop.job_id for stop in diff(desired, observed).stops}


@given(desired_counts, jobs, st.sampled_from("ab"))
def test_deleted_app_stops_all_jobs_and_starts_none(
    desired: dict[JobGroup, int], observed: list[ObservedJob], app: str
) -> None:
    plan = diff(desired, observed, deleted_apps={app})
    assert all(start.group.app_id != app for start in plan.starts)
    stopped_ids = {stop.job_id for stop in plan.stops}
    assert all(job.id in stopped_ids for job in observed if job.group.app_id == app and job.state in ACTIVE_STATES)


@given(desired_counts, jobs, st.sets(groups))
def test_group_in_backoff_starts_nothing_but_reports_missing_jobs(
    desired: dict[JobGroup, int], observed: list[ObservedJob], backing_off: set[JobGroup]
) -> None:
    unrestricted_plan, plan = diff(desired, observed), diff(desired, observed, backing_off=backing_off)
    assert not backing_off & {start.group for start in plan.starts}
    assert plan.missing == unrestricted_plan.missing
    assert plan.stops == unrestricted_plan.stops


@given(jobs)
def test_plan_is_independent_of_job_order(observed: list[ObservedJob]) -> None:
    desired = {GROUPS[0]: 1}
    assert diff(desired, observed) == diff(desired, observed[::-1])


def test_surplus_jobs_stop_unready_first_then_newest() -> None:
    web = GROUPS[0]
    observed = [
        ObservedJob("old", web, "one", "up", 1),
        ObservedJob("new", web, "one", "up", 9),
        ObservedJob("starting", web, "one", "starting", 5),
        ObservedJob("waiting", web, "one", "pending", 2),
    ]
    stops = [stop.job_id for stop in diff({web: 1}, observed).stops]
    assert stops == ["waiting", "starting", "new"]


def test_bootstrap_job_is_kept_until_its_app_has_a_formation() -> None:
    web = GROUPS[0]
    observed = [ObservedJob("first", web, "one", "up", 1, is_adoptable=True)]
    assert diff({}, observed) == ReconcilePlan((), (), {})
    assert diff({web: 1}, observed) == ReconcilePlan((), (), {})
    assert diff({web: 2}, observed).starts == (StartAction(web, 1),)
    newer_group = web._replace(release_id="2")
    assert diff({newer_group: 1}, observed).stops == (StopAction("first", "one", "unwanted"),)


@given(desired_counts, jobs)
def test_evicted_jobs_stop_only_as_replacements_come_up(
    desired: dict[JobGroup, int], observed: list[ObservedJob]
) -> None:
    evicted = {job.id for job in observed if job.host_id == "two"}
    plan = diff(desired, observed, evicted=evicted)
    stopped_ids = {stop.job_id for stop in plan.stops}
    for group, count in desired.items():
        active_jobs = [job for job in observed if job.group == group and job.state in ACTIVE_STATES]
        remaining_jobs = [job for job in active_jobs if job.id not in evicted]
        start_count = sum(start.count for start in plan.starts if start.group == group)
        assert start_count == max(0, count - len(remaining_jobs))
        serving_before = sum(job.state == "up" for job in active_jobs)
        serving_after = sum(job.state == "up" and job.id not in stopped_ids for job in active_jobs)
        assert serving_after >= min(count, serving_before)


@given(desired_counts, jobs)
def test_singleton_does_not_start_until_its_predecessor_has_ended(
    desired: dict[JobGroup, int], observed: list[ObservedJob]
) -> None:
    observed = [job._replace(is_singleton=True) for job in observed if job.state in (*ACTIVE_STATES, "stopping")]
    desired = {group: min(1, count) for group, count in desired.items()}
    for start in diff(desired, observed, evicted={job.id for job in observed if job.host_id == "two"}).starts:
        assert not [job for job in observed if job.group == start.group]


@given(jobs, st.sets(st.sampled_from(["one", "two", "three"])))
def test_global_group_runs_once_on_each_listed_host_only(observed: list[ObservedJob], hosts: set[str]) -> None:
    group = GROUPS[0]
    plan = diff({group: 1}, observed, global_hosts={group: hosts})
    stopped_ids = {stop.job_id for stop in plan.stops}
    after = [
        job.host_id
        for job in observed
        if job.group == group and job.state in ACTIVE_STATES and job.id not in stopped_ids
    ]
    after += [start.host_id for start in plan.starts if start.group == group]
    assert sorted(after) == sorted(hosts)


def test_evicted_singleton_stops_first_and_global_type_keeps_its_oldest_job() -> None:
    web = GROUPS[0]
    old, new = ObservedJob("old", web, "one", "up", 1), ObservedJob("new", web, "one", "up", 2)
    assert diff({web: 1}, [old._replace(is_singleton=True)], evicted={"old"}).stops == (
        StopAction("old", "one", "moved"),
    )
    assert not diff({web: 1}, [old._replace(is_singleton=True, state="stopping"), new]).stops
    plan = diff({web: 1}, [old, new], global_hosts={web: ["one", "two", "three"]})
    assert (plan.stops, plan.missing) == ((StopAction("new", "one", "surplus"),), {web: 2})
