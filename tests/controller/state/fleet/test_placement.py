"""Tests for placement: spreading, constraints, determinism and rejection reasons."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.state.fleet.diff import JobGroup, ObservedJob, ResourceClaim
from controller.state.fleet.observed import Fleet, HostInfo, HostLoad, claim_of, workload_of
from controller.state.fleet.placement import (
    PlacementConstraints,
    explain_unplaceable,
    improves_balance,
    job_to_spread,
    place,
    rejection_reason,
)
from discovery.kit.supervisor import supervise
from hostd.types.limits import MIB, Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount

GROUP = JobGroup("app", "v1", "web")
WORKLOAD = workload_of(GROUP)
host_lists = st.lists(
    st.builds(
        HostLoad,
        id=st.text("abcdef", min_size=1, max_size=3),
        jobs_by_workload=st.dictionaries(st.just(WORKLOAD), st.integers(0, 5)),
        cpu_weight=st.integers(5, 20),
        ports=st.dictionaries(st.integers(80, 83), st.just(1)),
    ),
    unique_by=lambda host: host.id,
    max_size=5,
)


def choose_host(constraints: PlacementConstraints, hosts: list[HostLoad]) -> str | None:
    return place(constraints, Fleet(hosts).hosts_by_load())


@given(host_lists)
def test_host_with_the_fewest_jobs_of_the_workload_is_chosen(hosts: list[HostLoad]) -> None:
    chosen_host = choose_host(PlacementConstraints(WORKLOAD), hosts)
    if not hosts:
        assert chosen_host is None
        return
    min_job_count = min(host.jobs_by_workload.get(WORKLOAD, 0) for host in hosts)
    assert next(host for host in hosts if host.id == chosen_host).jobs_by_workload.get(WORKLOAD, 0) == min_job_count


@given(host_lists, st.frozensets(st.integers(80, 83)))
def test_job_with_a_fixed_port_is_placed_where_the_port_is_free(hosts: list[HostLoad], ports: frozenset[int]) -> None:
    chosen_host = choose_host(PlacementConstraints(WORKLOAD, ResourceClaim(ports)), hosts)
    free_hosts = {host.id for host in hosts if not host.ports.keys() & ports}
    assert chosen_host in free_hosts if free_hosts else chosen_host is None


@given(host_lists, st.text("abcdef", min_size=1, max_size=3))
def test_volume_pins_a_job_to_its_host_even_if_the_host_is_absent(hosts: list[HostLoad], volume_host: str) -> None:
    chosen_host = choose_host(PlacementConstraints(WORKLOAD, volume_hosts={"data": volume_host}), hosts)
    assert chosen_host == (volume_host if volume_host in {host.id for host in hosts} else None)


@given(host_lists)
def test_the_order_of_hosts_does_not_matter(hosts: list[HostLoad]) -> None:
    assert choose_host(PlacementConstraints(WORKLOAD), hosts) == choose_host(
        PlacementConstraints(WORKLOAD), hosts[::-1]
    )


@given(st.integers(1, 5), st.integers(0, 40))
def test_a_batch_spreads_evenly(host_count: int, job_count: int) -> None:
    fleet = Fleet(HostLoad(str(number)) for number in range(host_count))
    for number in range(job_count):
        chosen_host = place(PlacementConstraints(WORKLOAD), fleet.hosts_by_load())
        assert chosen_host is not None
        fleet.put(ObservedJob(str(number), GROUP, chosen_host, "pending"))
    counts = Counter({host.id: len(host.job_ids) for host in fleet.hosts.values()}).values()
    assert max(counts) - min(counts) <= 1


def test_a_host_with_more_cpus_gets_more_jobs() -> None:
    fleet = Fleet([HostLoad("large", HostInfo(cpus=6)), HostLoad("small", HostInfo(cpus=2))])
    for number in range(8):
        chosen_host = place(PlacementConstraints((str(number), "web")), fleet.hosts_by_load())
        assert chosen_host is not None
        fleet.put(ObservedJob(str(number), JobGroup(str(number), "v1", "web"), chosen_host, "up"))
    assert {host.id: len(host.job_ids) for host in fleet.hosts.values()} == {"large": 6, "small": 2}


@given(st.lists(st.integers(0, 6), min_size=1, max_size=5))
def test_jobs_move_one_by_one_until_they_are_spread(counts: list[int]) -> None:
    fleet = Fleet(HostLoad(str(number)) for number in range(len(counts)))
    for host, count in enumerate(counts):
        for number in range(count):
            fleet.put(ObservedJob(f"{host}-{number}", GROUP, str(host), "up"))
    move_count = 0
    while job := job_to_spread(list(fleet.jobs.values()), PlacementConstraints(WORKLOAD), fleet.hosts_by_load()):
        fleet.remove(job.id)
        chosen_host = place(PlacementConstraints(WORKLOAD), fleet.hosts_by_load())
        assert chosen_host is not None
        fleet.put(job._replace(host_id=chosen_host))
        move_count += 1
        assert move_count <= sum(counts)
    final_counts = [len(host.job_ids) for host in fleet.hosts.values()]
    assert sum(final_counts) == sum(counts)
    assert max(final_counts) - min(final_counts) <= 1


@pytest.mark.parametrize(
    ("constraints", "info", "reason"),
    [
        (PlacementConstraints(WORKLOAD), HostInfo(is_reachable=False), "is unreachable"),
        (PlacementConstraints(WORKLOAD), HostInfo(is_draining=True), "is being drained"),
        (PlacementConstraints(WORKLOAD, is_global=True), HostInfo(is_draining=True), ""),
        (PlacementConstraints(WORKLOAD, volume_hosts={"app.data": "two"}), HostInfo(), "volume data is on two"),
        (PlacementConstraints(WORKLOAD, tags={"ssd": "true"}), HostInfo(tags={"ssd": "false"}), "has no tag ssd=true"),
        (PlacementConstraints(WORKLOAD, tags={"ssd": "true"}), HostInfo(tags={"ssd": "true", "zone": "a"}), ""),
        (
            PlacementConstraints(WORKLOAD, ResourceClaim(memory_bytes=513 * MIB)),
            HostInfo(memory_bytes=1024 * MIB),
            "has less than 513 MiB of memory available",
        ),
        (PlacementConstraints(WORKLOAD, ResourceClaim(memory_bytes=512 * MIB)), HostInfo(memory_bytes=1024 * MIB), ""),
        (PlacementConstraints(WORKLOAD, ResourceClaim(memory_bytes=513 * MIB)), HostInfo(), ""),
        (PlacementConstraints(WORKLOAD, ResourceClaim(frozenset({80, 81}))), HostInfo(), "already uses port 80"),
    ],
)
def test_rejection_reason_names_the_failed_constraint(
    constraints: PlacementConstraints, info: HostInfo, reason: str
) -> None:
    host = HostLoad("one", info)
    host.account(
        ObservedJob("existing", GROUP, "one", "up", claim=ResourceClaim(frozenset({80}), memory_bytes=512 * MIB)), 1
    )
    assert rejection_reason(constraints, host) == reason


def test_rejection_reasons_are_grouped() -> None:
    draining_hosts = [HostLoad(f"n{number}", HostInfo(is_draining=True)) for number in range(5)]
    hosts = [*draining_hosts, HostLoad("far", HostInfo(is_reachable=False))]
    expected = "no eligible node: is being drained (n0, n1, n2 and 2 more); is unreachable (far)"
    assert explain_unplaceable(PlacementConstraints(WORKLOAD), hosts) == expected
    assert explain_unplaceable(PlacementConstraints(WORKLOAD), []) == "no nodes are available"


def test_only_explicit_memory_limits_count() -> None:
    explicit_limit = Resources(memory_bytes=512 * MIB)
    assert claim_of((), (), explicit_limit).memory_bytes == 512 * MIB
    assert claim_of((), (), Resources()).memory_bytes == 0
    member_volume = VolumeMount(name="server.member-1", path="/data")
    assert claim_of((), [member_volume], explicit_limit).memory_bytes == 0
    assert claim_of((), [member_volume], Resources(memory_bytes=2048 * MIB)).memory_bytes == 2048 * MIB
    assert claim_of((), (), explicit_limit, is_platform=True).memory_bytes == 0
    assert claim_of((), (), Resources(memory_bytes=2048 * MIB, is_batch=True)).memory_bytes == 0
    ports = (Port(number=80), Port(number=81, is_shared=True), Port())
    assert claim_of(ports, (), explicit_limit).ports == {80}


claims = st.builds(ResourceClaim, st.frozensets(st.integers(80, 82)), memory_bytes=st.integers(0, 9))
changes = st.lists(
    st.tuples(st.sampled_from("abcdefgh"), st.sampled_from(["one", "two", "three"]), claims, st.booleans()), max_size=40
)


@given(changes)
def test_incremental_totals_match_a_full_recount(changes: list[tuple[str, str, ResourceClaim, bool]]) -> None:
    fleet = Fleet(HostLoad(id) for id in ("one", "two", "three"))
    for job_id, host_id, claim, is_up in changes:
        if is_up and job_id not in fleet.jobs:
            fleet.put(ObservedJob(job_id, GROUP, host_id, "up", claim=claim))
        else:
            fleet.remove(job_id)
    recounted_fleet = Fleet(HostLoad(id) for id in ("one", "two", "three"))
    for job in fleet.jobs.values():
        recounted_fleet.put(job)
    assert fleet.hosts == recounted_fleet.hosts
    assert list(fleet.hosts_by_load()) == list(recounted_fleet.hosts_by_load())
    fleet.remove_host("two")
    assert {job.host_id for job in fleet.jobs_of("app")} <= {"one", "three"}
    assert [host.id for host in fleet.hosts_by_load()] == [
        host.id for host in recounted_fleet.hosts_by_load() if host.id != "two"
    ]


def test_reason_of_the_volume_node_is_a_relative_clause() -> None:
    constraints = PlacementConstraints(WORKLOAD, ResourceClaim(memory_bytes=2 * MIB), volume_hosts={"app.data": "a"})
    explanation = explain_unplaceable(constraints, [HostLoad("a", HostInfo(memory_bytes=MIB))])
    assert explanation == "it needs volume data on node a, which has less than 2 MiB of memory available"


def test_health_outranks_failures_which_outrank_spreading() -> None:
    hosts = [
        HostLoad("unhealthy", HostInfo(is_unhealthy=True)),
        HostLoad("failed"),
        *(HostLoad(id, jobs_by_workload={WORKLOAD: 2}) for id in ("busy", "busier")),
    ]
    constraints = PlacementConstraints(WORKLOAD, failures={"failed": 1})
    assert [place(constraints, hosts[:count]) for count in (1, 2, 4)] == ["unhealthy", "failed", "busy"]
    jobs = [ObservedJob(id, GROUP, "busy", "up", created_at) for id, created_at in (("new", 2), ("old", 1))]
    assert job_to_spread(jobs, constraints, hosts[:2]) is None
    assert job_to_spread(jobs, constraints, [HostLoad("idle")]) == jobs[0]


@pytest.mark.parametrize(
    ("weight", "loads", "cpus", "target_job_count", "is_moved"),
    [
        (1, (3, 0), (1, 1), 0, True),
        (1, (3, 1), (1, 1), 0, False),
        (1, (3, 1), (1, 2), 0, True),
        (1, (3, 0), (2, 1), 0, False),
        (1, (9, 0), (1, 1), 1, False),
        (0, (9, 0), (1, 1), 0, False),
    ],
)
def test_move_must_improve_the_load_and_keep_the_spread(
    weight: int, loads: tuple[int, int], cpus: tuple[int, int], target_job_count: int, is_moved: bool
) -> None:
    job = ObservedJob("job", GROUP, "a", "up", claim=ResourceClaim(cpu_weight=weight))
    source = HostLoad("a", HostInfo(cpus=cpus[0]), {WORKLOAD: 1})
    target = HostLoad("b", HostInfo(cpus=cpus[1]), {WORKLOAD: target_job_count})
    assert improves_balance(job, source, target, dict(zip("ab", loads, strict=True))) == is_moved


async def test_fleet_reports_changed_apps_and_new_capacity() -> None:
    fleet = Fleet([HostLoad("a"), HostLoad("b")])
    app_ids: set[str] = set()
    capacity_changes: list[None] = []
    async with supervise() as supervisor:
        fleet.app_changes.add(supervisor, app_ids.add)
        fleet.capacity_changes.add(supervisor, lambda: capacity_changes.append(None))

        def take_changes() -> tuple[set[str], bool]:
            result = set(app_ids), bool(capacity_changes)
            app_ids.clear()
            capacity_changes.clear()
            return result

        take_changes()
        fleet.put(ObservedJob("1", GROUP, "a", "up"))
        for id, claim in (
            ("2", ResourceClaim()),
            ("3", ResourceClaim(frozenset({80}))),
            ("4", ResourceClaim(has_volumes=True)),
        ):
            fleet.put(ObservedJob(id, GROUP, "b", "up", claim=claim))
        assert take_changes() == ({"app"}, False)
        for expected in (({"app"}, True), (set(), False)):
            fleet.set_host("b", HostInfo(cpus=8, is_draining=True, tags={"ssd": "1"}))
            assert take_changes() == expected
        assert [host.id for host in fleet.hosts_by_load()] == ["b", "a"]
        assert [host.id for host in fleet.hosts_by_load("a")] == ["a"]
        assert (fleet.evicted_job_ids(fleet.jobs_of("app")), fleet.with_tags({"ssd": "1"})) == ({"2"}, ["b"])
        fleet.remove("1")
        assert take_changes() == ({"app"}, True)
        fleet.remove_host("b")
        assert not fleet.app_ids()
