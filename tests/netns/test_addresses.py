"""Tests for subnet selection and the address and port pools."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from netns.addresses import AddressPool, PortPool, free_subnet
from netns.errors import AlreadyAllocated, PoolExhausted

SMALL_SUBNET = IPv4Network("10.1.0.0/29")  # .1 is the gateway, and .2 to .6 are for jobs


def test_gateway_network_and_broadcast_addresses_are_never_allocated() -> None:
    pool = AddressPool(SMALL_SUBNET)
    allocated_addresses = {pool.allocate() for _ in range(5)}
    assert allocated_addresses == {IPv4Address(f"10.1.0.{n}") for n in range(2, 7)}
    with pytest.raises(PoolExhausted):
        pool.allocate()
    for address in ("10.1.0.0", "10.1.0.1", "10.1.0.7", "10.2.0.2"):
        with pytest.raises(ValueError):
            pool.reserve(IPv4Address(address))


def test_released_address_is_reused_last() -> None:
    pool = AddressPool(SMALL_SUBNET)
    first_address = pool.allocate()
    pool.release(first_address)
    pool.release(first_address)
    assert [pool.allocate() for _ in range(5)][-1] == first_address


def test_address_cannot_be_reserved_twice() -> None:
    pool = AddressPool(SMALL_SUBNET)
    pool.reserve(IPv4Address("10.1.0.3"))
    with pytest.raises(AlreadyAllocated):
        pool.reserve(IPv4Address("10.1.0.3"))


@given(st.lists(st.one_of(st.none(), st.integers(2, 6)), max_size=60))
def test_address_is_never_allocated_twice(operations: list[int | None]) -> None:
    pool = AddressPool(SMALL_SUBNET)
    allocated_addresses: set[IPv4Address] = set()
    for operation in operations:
        if operation is not None:
            pool.release(IPv4Address(f"10.1.0.{operation}"))
            allocated_addresses.discard(IPv4Address(f"10.1.0.{operation}"))
        elif len(allocated_addresses) < 5:
            address = pool.allocate()
            assert address not in allocated_addresses
            allocated_addresses.add(address)
    assert pool._allocated == allocated_addresses


def networks(*texts: str) -> list[IPv4Network]:
    return [IPv4Network(text) for text in texts]


@pytest.mark.parametrize(
    ("in_use", "expected"),
    [
        ((), "172.16.4.0/22"),
        (("172.17.0.0/16",), "10.0.4.0/22"),  # Docker's default network
        (("172.17.0.0/16", "10.1.2.0/24"), "192.168.4.0/22"),
        (("172.17.0.0/16", "10.1.2.0/24", "192.168.1.0/24"), "198.18.4.0/22"),
        (("172.17.0.0/16", "10.1.2.0/24", "192.168.1.0/24", "198.18.1.0/30"), "172.16.4.0/22"),
        (("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16", "198.18.5.0/30"), "198.18.8.0/22"),
    ],
)
def test_free_subnet_prefers_unused_ranges(in_use: tuple[str, ...], expected: str) -> None:
    assert free_subnet(networks(*in_use), start=1) == IPv4Network(expected)


def test_free_subnet_finds_the_last_free_subnet_and_then_fails() -> None:
    all_but_one = [*IPv4Network("198.18.0.0/15").address_exclude(IPv4Network("198.18.0.0/22"))]
    other_ranges = networks("172.16.0.0/12", "10.0.0.0/8", "192.168.0.0/16")
    assert free_subnet([*other_ranges, *all_but_one], start=9999) == IPv4Network("198.18.0.0/22")
    with pytest.raises(PoolExhausted):
        free_subnet([*other_ranges, IPv4Network("198.18.0.0/15")], start=0)


def test_too_small_subnet_is_rejected() -> None:
    with pytest.raises(ValueError):
        AddressPool(IPv4Network("10.1.0.0/31"))


def test_released_port_is_reused_last() -> None:
    pool = PortPool(55000, 55004)
    assert [pool.allocate("a"), pool.allocate("b"), pool.allocate("a")] == [55000, 55001, 55002]
    pool.release("a")
    pool.release("a")
    assert pool.allocate("c") == 55003
    assert pool.allocate("d", is_free=lambda number: number != 55004) == 55000
    pool.release("d")
    assert pool._owners == {55001: "b", 55003: "c"}
    assert [pool.allocate("e") for _ in range(3)] == [55002, 55004, 55000]


def test_allocation_continues_after_reserved_ports() -> None:
    pool = PortPool(55000, 55004)
    pool.reserve(55001, "a")
    pool.reserve(55002, "b")
    assert pool.allocate("c") == 55003


def test_reserved_port_has_one_owner() -> None:
    pool = PortPool(55000, 55000)
    pool.reserve(80, "router")
    pool.reserve(80, "router")
    with pytest.raises(AlreadyAllocated, match="router"):
        pool.reserve(80, "other")
    pool.reserve(55000, "other")
    with pytest.raises(PoolExhausted):
        pool.allocate("third")
    with pytest.raises(ValueError):
        pool.reserve(0, "x")


def test_port_is_shared_only_if_all_owners_request_it() -> None:
    pool = PortPool(80, 90)
    assert pool.reserve(80, "old", is_shared=True)
    assert not pool.reserve(80, "new", is_shared=True)
    with pytest.raises(AlreadyAllocated):
        pool.reserve(80, "other")
    assert pool.allocate("auto") == 81
    with pytest.raises(AlreadyAllocated):
        pool.reserve(81, "new", is_shared=True)
    pool.release("old")
    with pytest.raises(AlreadyAllocated):
        pool.reserve(80, "other")
    pool.release("new")
    pool.reserve(80, "other")


def test_address_allocation_starts_at_the_offset_and_skips_reservations() -> None:
    pool = AddressPool(SMALL_SUBNET, start=3)
    pool.reserve(SMALL_SUBNET[6])
    assert [pool.allocate() for _ in range(2)] == [SMALL_SUBNET[5], SMALL_SUBNET[2]]
    assert AddressPool(IPv4Network("10.1.0.0/30")).allocate() == IPv4Address("10.1.0.2")


def test_port_pool_accepts_exactly_the_valid_ports() -> None:
    pool = PortPool(1, 65535)
    assert pool.reserve(1, "a")
    assert pool.reserve(65535, "a")
    for low, high in ((0, 1), (2, 1), (1, 65536)):
        with pytest.raises(ValueError):
            PortPool(low, high)
    with pytest.raises(ValueError):
        pool.reserve(65536, "a")


@pytest.mark.parametrize(("reserved", "expected"), [(5, 12), (10, 11), (14, 10), (20, 12)])
def test_only_a_reservation_in_the_range_moves_the_next_port(reserved: int, expected: int) -> None:
    pool = PortPool(10, 14)
    pool.reserve(11, "a")
    pool.reserve(reserved, "a")
    pool.release("a")
    assert pool.allocate("b") == expected


def test_allocation_skips_owned_shared_and_busy_ports_and_prefers_the_oldest() -> None:
    pool = PortPool(1, 2)
    pool.reserve(1, "shared", is_shared=True)
    pool.reserve(2, "owned")
    for expected in (4, 5, 4, 5):
        assert pool.allocate_from(range(1, 6), "a", is_free=lambda number: number != 3) == expected
        with pytest.raises(PoolExhausted):
            pool.allocate_from([expected], "b")
        pool.release("a")
    with pytest.raises(PoolExhausted):
        pool.allocate("a")
    pool.release("shared")
    assert pool.allocate("a") == 1
