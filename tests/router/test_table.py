"""Tests for building the routing table and for computing the changes between two tables."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.types import Instance
from router.table import BackendServer, RoutingTable, backend_name, build_table, server_changes
from router.types import Route


def route(
    id: str, domain: str = "a.test", path: str = "/", service: str = "web", created_at: float = 0, **fields: object
) -> Route:
    return Route(id=id, kind="http", service=service, domain=domain, path=path, created_at=created_at, **fields)  # type: ignore[arg-type]


def instance(port: int, service: str = "web") -> Instance:
    return Instance(id=f"h-{port}", service=service, host="10.0.0.1", port=port)


def test_route_gets_a_backend_with_every_instance() -> None:
    table = build_table([route("1")], {"web": [instance(55001), instance(55000)]})
    assert [rule.key for rule in table.http] == ["a.test/"]
    assert [s.port for s in table.backends[0].servers] == [55000, 55001]


def test_unreachable_hosts_get_requests_only_as_a_last_resort() -> None:
    instances = {"web": [instance(55000), replace(instance(55001), host="10.0.0.2")]}
    for unreachable, ports in (({"10.0.0.1"}, [55001]), ({"10.0.0.1", "10.0.0.2"}, [55000, 55001])):
        assert [
            server.port for server in build_table([route("1")], instances, unreachable).backends[0].servers
        ] == ports


def test_older_of_two_conflicting_routes_wins() -> None:
    table = build_table([route("2", service="new", created_at=2), route("1", service="old", created_at=1)], {})
    assert table.http[0].backend == backend_name(route("1", service="old"))


def test_domains_are_case_insensitive() -> None:
    assert build_table([route("1", domain="WWW.Example.TEST")], {}).http[0].key == "www.example.test/"


def test_instance_change_keeps_the_static_config() -> None:
    before, after = build_table([route("1")], {}), build_table([route("1")], {"web": [instance(55000)]})
    assert before.static_config == after.static_config
    assert before != after


def test_new_service_and_wildcard_keep_the_static_config() -> None:
    before = build_table([route("1")], {})
    assert (
        before.static_config
        == build_table([route("1"), route("2", domain="b.test", service="other")], {}).static_config
    )
    assert before.static_config == build_table([route("1"), route("2", domain="*.b.test")], {}).static_config


def test_additions_come_before_removals() -> None:
    before = build_table([route("1")], {"web": [instance(55000)]})
    after = build_table([route("1")], {"web": [instance(55001)]})
    assert [change.verb for change in server_changes(before, after)] == ["add", "remove"]


def test_service_without_routes_loses_its_servers() -> None:
    before = build_table([route("1")], {"web": [instance(55000)]})
    assert [change.verb for change in server_changes(before, build_table([], {}))] == ["remove"]


def test_routes_to_one_service_get_different_backends() -> None:
    assert backend_name(route("1")) != backend_name(route("2"))


ports = st.sets(st.integers(55000, 55020))


@given(ports, ports)
def test_server_changes_transform_any_servers_into_any_others(old: set[int], new: set[int]) -> None:
    current = build_table([route("1")], {"web": map(instance, old)})
    desired = build_table([route("1")], {"web": map(instance, new)})
    servers: set[BackendServer] = set(current.backends[0].servers)
    for change in server_changes(current, desired):
        assert (change.server in servers) == (change.verb == "remove")
        servers ^= {change.server}
    assert servers == set(desired.backends[0].servers)


def test_table_is_empty_without_routes() -> None:
    assert build_table([], {"web": [instance(1)]}) == RoutingTable()
