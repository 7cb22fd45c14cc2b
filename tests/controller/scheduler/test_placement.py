"""Placement: even, bound by what a job needs, the same every time, and with a reason where there is no place."""

from __future__ import annotations

from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from controller.scheduler.diff import Claim, Group, SeenJob
from controller.scheduler.observed import Facts, Fleet, Host, claim_of, kind_of
from controller.scheduler.placement import Need, crowded, place, refusal, why_none
from hostd.types import MIB, Port, Resources

GROUP = Group("app", "v1", "web")
KIND = kind_of(GROUP)
hosts_of = st.lists(
    st.builds(
        Host,
        id=st.text("abcdef", min_size=1, max_size=3),
        by_kind=st.dictionaries(st.just(KIND), st.integers(0, 5)),
        cpu_millis=st.integers(5, 20),
        numbers=st.dictionaries(st.integers(80, 83), st.just(1)),
    ),
    unique_by=lambda host: host.id,
    max_size=5,
)


def placed(need: Need, hosts: list[Host]) -> str | None:
    return place(need, Fleet(hosts).by_load())


@given(hosts_of)
def test_the_host_with_the_fewest_of_the_kind_is_taken(hosts: list[Host]) -> None:
    chosen = placed(Need(KIND), hosts)
    if not hosts:
        assert chosen is None
        return
    fewest = min(host.by_kind.get(KIND, 0) for host in hosts)
    assert next(h for h in hosts if h.id == chosen).by_kind.get(KIND, 0) == fewest


@given(hosts_of, st.frozensets(st.integers(80, 83)))
def test_a_fixed_port_goes_where_it_is_free(hosts: list[Host], numbers: frozenset[int]) -> None:
    chosen = placed(Need(KIND, Claim(numbers)), hosts)
    free = {host.id for host in hosts if not host.numbers.keys() & numbers}
    assert chosen in free if free else chosen is None


@given(hosts_of, st.text("abcdef", min_size=1, max_size=3))
def test_a_volume_binds_to_its_host_even_if_that_one_is_away(hosts: list[Host], home: str) -> None:
    chosen = placed(Need(KIND, homes={"data": home}), hosts)
    assert chosen == (home if home in {host.id for host in hosts} else None)


@given(hosts_of)
def test_the_order_of_hosts_does_not_matter(hosts: list[Host]) -> None:
    assert placed(Need(KIND), hosts) == placed(Need(KIND), hosts[::-1])


@given(st.integers(1, 5), st.integers(0, 40))
def test_a_batch_spreads_evenly(host_count: int, jobs: int) -> None:
    fleet = Fleet(Host(str(number)) for number in range(host_count))
    for number in range(jobs):
        chosen = place(Need(KIND), fleet.by_load())
        assert chosen is not None
        fleet.put(SeenJob(str(number), GROUP, chosen, "pending"))
    counts = Counter({host.id: len(host.job_ids) for host in fleet.hosts.values()}).values()
    assert max(counts) - min(counts) <= 1


def test_a_host_with_more_cpus_gets_more_jobs() -> None:
    fleet = Fleet([Host("large", Facts(cpus=6)), Host("small", Facts(cpus=2))])
    for number in range(8):
        chosen = place(Need((str(number), "web")), fleet.by_load())
        assert chosen is not None
        fleet.put(SeenJob(str(number), Group(str(number), "v1", "web"), chosen, "up"))
    assert {host.id: len(host.job_ids) for host in fleet.hosts.values()} == {"large": 6, "small": 2}


@given(st.lists(st.integers(0, 6), min_size=1, max_size=5))
def test_jobs_move_one_by_one_until_they_are_spread(counts: list[int]) -> None:
    fleet = Fleet(Host(str(number)) for number in range(len(counts)))
    for host, count in enumerate(counts):
        for number in range(count):
            fleet.put(SeenJob(f"{host}-{number}", GROUP, str(host), "up"))
    moves = 0
    while job := crowded(list(fleet.jobs.values()), Need(KIND), fleet.by_load()):
        fleet.remove(job.id)
        chosen = place(Need(KIND), fleet.by_load())
        assert chosen is not None
        fleet.put(job._replace(host_id=chosen))
        moves += 1
        assert moves <= sum(counts)
    found = [len(host.job_ids) for host in fleet.hosts.values()]
    assert sum(found) == sum(counts)
    assert max(found) - min(found) <= 1


@pytest.mark.parametrize(
    ("need", "facts", "why"),
    [
        (Need(KIND), Facts(is_reachable=False), "does not answer"),
        (Need(KIND), Facts(is_draining=True), "is being drained"),
        (Need(KIND, is_global=True), Facts(is_draining=True), ""),
        (Need(KIND, homes={"app.data": "two"}), Facts(), "volume data is on two"),
        (Need(KIND, tags={"ssd": "true"}), Facts(tags={"ssd": "false"}), "has no tag ssd=true"),
        (Need(KIND, tags={"ssd": "true"}), Facts(tags={"ssd": "true", "zone": "a"}), ""),
        (Need(KIND, Claim(memory_bytes=513 * MIB)), Facts(memory_bytes=1024 * MIB), "has no 513 MiB of memory left"),
        (Need(KIND, Claim(memory_bytes=512 * MIB)), Facts(memory_bytes=1024 * MIB), ""),
        (Need(KIND, Claim(memory_bytes=513 * MIB)), Facts(), ""),
        (Need(KIND, Claim(frozenset({80, 81}))), Facts(), "port 80 is taken"),
    ],
)
def test_a_host_says_why_it_refuses(need: Need, facts: Facts, why: str) -> None:
    host = Host("one", facts)
    host.count(SeenJob("there", GROUP, "one", "up", claim=Claim(frozenset({80}), memory_bytes=512 * MIB)), 1)
    assert refusal(need, host) == why


def test_reasons_are_told_together() -> None:
    draining = [Host(f"n{number}", Facts(is_draining=True)) for number in range(5)]
    hosts = [*draining, Host("far", Facts(is_reachable=False))]
    said = "no node can take it: does not answer (far); is being drained (n0, n1, n2 and 2 more)"
    assert why_none(Need(KIND), hosts) == said
    assert why_none(Need(KIND), []) == "there is no node"


def test_only_memory_that_somebody_asked_for_counts() -> None:
    asked = Resources(memory_bytes=512 * MIB)
    assert claim_of((), (), asked).memory_bytes == 512 * MIB
    assert claim_of((), (), Resources()).memory_bytes == 0
    assert claim_of((), (), asked, is_platform=True).memory_bytes == 0
    assert claim_of((), (), Resources(memory_bytes=2048 * MIB, is_batch=True)).memory_bytes == 0
    ports = (Port(number=80), Port(number=81, is_shared=True), Port())
    assert claim_of(ports, (), asked).numbers == {80}


claims = st.builds(Claim, st.frozensets(st.integers(80, 82)), memory_bytes=st.integers(0, 9))
changes = st.lists(
    st.tuples(st.sampled_from("abcdefgh"), st.sampled_from(["one", "two", "three"]), claims, st.booleans()), max_size=40
)


@given(changes)
def test_what_is_counted_job_by_job_is_what_a_fresh_count_gives(changes: list[tuple[str, str, Claim, bool]]) -> None:
    fleet = Fleet(Host(id) for id in ("one", "two", "three"))
    for job_id, host_id, claim, is_up in changes:
        if is_up and job_id not in fleet.jobs:
            fleet.put(SeenJob(job_id, GROUP, host_id, "up", claim=claim))
        else:
            fleet.remove(job_id)
    fresh = Fleet(Host(id) for id in ("one", "two", "three"))
    for job in fleet.jobs.values():
        fresh.put(job)
    assert fleet.hosts == fresh.hosts
    assert list(fleet.by_load()) == list(fresh.by_load())
    fleet.remove_host("two")
    assert {job.host_id for job in fleet.jobs_of("app")} <= {"one", "three"}
    assert [host.id for host in fleet.by_load()] == [host.id for host in fresh.by_load() if host.id != "two"]
