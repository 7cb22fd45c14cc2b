from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from netns.addresses import AddressPool, PortPool, free_subnet
from netns.errors import Exhausted, Taken

SMALL = IPv4Network("10.1.0.0/29")  # .1 is the gateway, and .2 to .6 are for jobs


def test_gateway_network_and_broadcast_addresses_are_never_allocated() -> None:
    pool = AddressPool(SMALL)
    given_out = {pool.take_next() for _ in range(5)}
    assert given_out == {IPv4Address(f"10.1.0.{n}") for n in range(2, 7)}
    with pytest.raises(Exhausted):
        pool.take_next()
    for address in ("10.1.0.0", "10.1.0.1", "10.1.0.7", "10.2.0.2"):
        with pytest.raises(ValueError):
            pool.take(IPv4Address(address))


def test_released_address_is_reused_last() -> None:
    pool = AddressPool(SMALL)
    first = pool.take_next()
    pool.give_back(first)
    pool.give_back(first)
    assert [pool.take_next() for _ in range(5)][-1] == first


def test_address_cannot_be_reserved_twice() -> None:
    pool = AddressPool(SMALL)
    pool.take(IPv4Address("10.1.0.3"))
    with pytest.raises(Taken):
        pool.take(IPv4Address("10.1.0.3"))


@given(st.lists(st.one_of(st.none(), st.integers(2, 6)), max_size=60))
def test_address_is_never_allocated_twice(moves: list[int | None]) -> None:
    pool = AddressPool(SMALL)
    held: set[IPv4Address] = set()
    for move in moves:
        if move is not None:
            pool.give_back(IPv4Address(f"10.1.0.{move}"))
            held.discard(IPv4Address(f"10.1.0.{move}"))
        elif len(held) < 5:
            address = pool.take_next()
            assert address not in held
            held.add(address)
    assert pool._taken == held


def networks(*texts: str) -> list[IPv4Network]:
    return [IPv4Network(text) for text in texts]


@pytest.mark.parametrize(
    ("taken", "chosen"),
    [
        ((), "172.16.4.0/22"),
        (("172.17.0.0/16",), "10.0.4.0/22"),  # Docker's default network
        (("172.17.0.0/16", "10.1.2.0/24"), "192.168.4.0/22"),
        (("172.17.0.0/16", "10.1.2.0/24", "192.168.1.0/24"), "198.18.4.0/22"),
        (("172.17.0.0/16", "10.1.2.0/24", "192.168.1.0/24", "198.18.1.0/30"), "172.16.4.0/22"),
        (("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.5.0/30"), "198.18.8.0/22"),
    ],
)
def test_free_subnet_prefers_unused_ranges(taken: tuple[str, ...], chosen: str) -> None:
    assert free_subnet(networks(*taken), start=1) == IPv4Network(chosen)


def test_free_subnet_finds_the_last_free_subnet_and_then_fails() -> None:
    but_one = [*IPv4Network("198.18.0.0/15").address_exclude(IPv4Network("198.18.0.0/22"))]
    everything = networks("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16")
    assert free_subnet([*everything, *but_one], start=9999) == IPv4Network("198.18.0.0/22")
    with pytest.raises(Exhausted):
        free_subnet([*everything, IPv4Network("198.18.0.0/15")], start=0)


def test_too_small_subnet_is_rejected() -> None:
    with pytest.raises(ValueError):
        AddressPool(IPv4Network("10.1.0.0/31"))


def test_released_port_is_reused_last() -> None:
    pool = PortPool(55000, 55004)
    assert [pool.take_next("a"), pool.take_next("b"), pool.take_next("a")] == [55000, 55001, 55002]
    pool.give_back("a")
    pool.give_back("a")
    assert pool.take_next("c") == 55003
    assert pool.take_next("d", is_free=lambda number: number != 55004) == 55000
    pool.give_back("d")
    assert pool._owners == {55001: "b", 55003: "c"}
    assert [pool.take_next("e") for _ in range(3)] == [55002, 55004, 55000]


def test_allocation_continues_after_reserved_ports() -> None:
    pool = PortPool(55000, 55004)
    pool.take(55001, "a")
    pool.take(55002, "b")
    assert pool.take_next("c") == 55003


def test_reserved_port_has_one_owner() -> None:
    pool = PortPool(55000, 55000)
    pool.take(80, "router")
    pool.take(80, "router")
    with pytest.raises(Taken, match="router"):
        pool.take(80, "other")
    pool.take(55000, "other")
    with pytest.raises(Exhausted):
        pool.take_next("third")
    with pytest.raises(ValueError):
        pool.take(0, "x")


def test_port_is_shared_only_if_all_owners_request_it() -> None:
    pool = PortPool(80, 90)
    assert pool.take(80, "old", is_shared=True)
    assert not pool.take(80, "new", is_shared=True)
    with pytest.raises(Taken):
        pool.take(80, "other")
    assert pool.take_next("auto") == 81
    with pytest.raises(Taken):
        pool.take(81, "new", is_shared=True)
    pool.give_back("old")
    with pytest.raises(Taken):
        pool.take(80, "other")
    pool.give_back("new")
    pool.take(80, "other")
