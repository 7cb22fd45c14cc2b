"""Tests for the entries of HAProxy's maps, and for the order in which they change."""

from __future__ import annotations

from dataclasses import replace
from ipaddress import IPv4Address, IPv4Network

import pytest
from hypothesis import given
from hypothesis import strategies as st

from router.haproxy.maps import MapChange, hex_prefixes, map_changes, render_maps
from router.table import RoutingTable, build_table
from router.types import EdgeSettings
from tests.router.helpers import route

HOSTS, PATHS = ("a.b.test", "*.b.test", "*.test"), ("/", "/x/", "/x/y/")
tables = st.dictionaries(
    st.tuples(st.sampled_from(HOSTS), st.sampled_from(PATHS)), st.sampled_from([(), ("10.0.0.0/8",), ("::1/128",)])
).map(lambda routes: build_table([route("web", *key, allowed_networks=routes[key]) for key in routes], {}))


def entries(table: RoutingTable) -> dict[str, dict[str, str]]:
    return {name: dict(line.split() for line in text.splitlines()) for name, text in render_maps(table).items()}


def matches(routes: dict[str, str]) -> list[str | None]:
    """Return the value that each possible request finds."""
    return [
        next((routes[h + p] for h in HOSTS[start:] for p in PATHS[depth::-1] if h + p in routes), None)
        for start in range(len(HOSTS))
        for depth in range(len(PATHS))
    ]


@given(tables, tables)
def test_every_request_matches_its_old_or_new_route_after_each_change(old: RoutingTable, new: RoutingTable) -> None:
    maps = entries(old)
    allowed_values = list(zip(matches(maps["routes"]), matches(entries(new)["routes"]), strict=True))
    for change in map_changes(old, new, {}):
        assert (change.key in maps[change.map_name]) == (change.verb != "add")
        maps[change.map_name][change.key] = change.value
        if change.verb == "del":
            del maps[change.map_name][change.key]
        assert all(value in pair for value, pair in zip(matches(maps["routes"]), allowed_values, strict=True))
    assert maps == entries(new)


@given(st.ip_addresses(v=4), st.integers(0, 32), st.integers(0, 31))
def test_hex_prefixes_cover_exactly_their_network(address: IPv4Address, prefix_length: int, flipped_bit: int) -> None:
    network, client = IPv4Network((address, prefix_length), strict=False), IPv4Address(int(address) ^ 1 << flipped_bit)
    assert f"8:{client.packed.hex().upper()}".startswith(tuple(hex_prefixes(str(network)))) == (client in network)


def test_allow_list_exists_for_as_long_as_the_route_refers_to_it() -> None:
    old, new = (build_table([route("web", "a.test", allowed_networks=(f"{n}.0.0.0/8",))], {}) for n in (10, 11))
    steps = [(change.verb, change.map_name) for change in map_changes(old, new, {})]
    assert steps == [("add", "networks"), ("set", "routes"), ("del", "networks")]


@pytest.mark.parametrize(("protected", "public"), [("/A/", "/a/"), ("/a/", "/A/")])
def test_protected_path_wins_among_equivalent_spellings(protected: str, public: str) -> None:
    routes = [route("web", "a.test", protected, allowed_networks=("::1/128",)), route("web", "a.test", public)]
    assert entries(build_table(routes, {}))["canonical"] == {"a.test/2F612F": "a.test" + protected}


def test_certificates_and_a_safe_thumbprint_are_applied_without_a_change_of_routes() -> None:
    table = build_table([route("web", "*.a.test")], {})
    certified = replace(table, certified_names=frozenset({"x.a.test"}))
    assert map_changes(table, certified, {}) == [MapChange("add", "certified", "x.a.test", "1")]
    safe, unsafe = (replace(table, settings=EdgeSettings(acme_thumbprint=text)) for text in ("a-b", "a\nb"))
    assert map_changes(unsafe, safe, {}) == [MapChange("add", "settings", "thumbprint", "a-b")]
