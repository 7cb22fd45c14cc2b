"""Tests for building the routing table and for computing the changes between two tables."""

from __future__ import annotations

import dataclasses

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from discovery.types import Instance
from router.rules import RouteFlag
from router.table import (
    UNAVAILABLE_BACKEND,
    BackendServer,
    RoutingTable,
    UdpRule,
    backend_name,
    build_table,
    server_changes,
    without_reload,
)
from router.types import AppPolicy, EdgeSettings, Route
from tests.router.helpers import port_route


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


def test_table_without_a_reload_keeps_every_rule_and_reuses_only_compatible_backends() -> None:
    unchanged, rebalanced, moved, removed = (route(id, f"{id}.test") for id in "abcd")
    running = build_table([unchanged, rebalanced, moved, removed], {"web": [instance(1)]})
    routes = [unchanged, replace(rebalanced, balance="random"), replace(moved, service="other")]
    desired = build_table(routes, {"web": [instance(2)]}, settings=EdgeSettings(trusted_proxies=("::1", "bad")))
    table = without_reload(running, desired, {backend.name for backend in running.backends})
    assert [rule.backend for rule in table.http] == [
        backend_name(unchanged),
        backend_name(rebalanced),
        UNAVAILABLE_BACKEND,
    ]
    server_ports = {backend.route_id: [server.port for server in backend.servers] for backend in table.backends}
    assert server_ports == {"a": [2], "b": [2], "c": [], "d": []}
    assert (table.settings, table.trusted_proxies, desired.trusted_proxies) == (desired.settings, (), ("::1/128",))


@pytest.mark.parametrize(
    ("protected", "others", "guarded_keys"),
    [
        ("a.test/admin/", ["a.test/", "b.test/x/"], {"a.test/admin/", "a.test/"}),
        ("a.test/", ["a.test/public/"], {"a.test/", "a.test/public/"}),
        ("x.y.a.test/admin/", ["*.a.test/"], {"x.y.a.test/admin/", "*.a.test/"}),
        ("x.a.test/", ["*.a.test/"], set()),
    ],
)
def test_routes_that_share_a_host_with_a_protected_path_are_guarded(
    protected: str, others: list[str], guarded_keys: set[str]
) -> None:
    routes = [route(key, key[: key.index("/")], key[key.index("/") :]) for key in (protected, *others)]
    routes[0] = replace(routes[0], allowed_networks=("::1/128",))
    assert {rule.key for rule in build_table(routes, {}).http if RouteFlag.GUARDED in rule.flags} == guarded_keys


def test_platform_service_gets_no_requests_without_a_ca_and_udp_instances_get_none_over_tcp() -> None:
    routes, instances = (
        [route("1", service="controller")],
        {"controller": [instance(1), replace(instance(2), protocol="udp")]},
    )
    assert build_table(routes, instances).backends[0].servers == ()
    (server,) = build_table(routes, instances, ca_pem="ca").backends[0].servers
    assert (server.port, bool(server.tls_name)) == (1, True)


def test_options_that_a_running_haproxy_cannot_change_are_detected() -> None:
    options = {
        "is_sticky": True,
        "balance": "random",
        "backend_protocol": "h2c",
        "proxy_protocol": "v1",
        "proxy_token": "ab",
    }
    for name, value in options.items():
        assert backend_name(replace(route("1"), **{name: value})) != backend_name(route("1")), name
    for table in (RoutingTable(ca_pem="ca"), RoutingTable(trusted_proxies=("::1",)), RoutingTable(http3_hosts=("::",))):
        assert table.static_config != RoutingTable().static_config


@pytest.mark.parametrize(("domains", "served"), [(("", "a.test"), [0]), (("a.test", "", "b.test", "a.test"), [0, 2])])
def test_only_routes_with_distinct_domains_share_a_tcp_port(domains: tuple[str, ...], served: list[int]) -> None:
    routes = [port_route("tcp", 3000, f"s{age}", domain=domain, created_at=age) for age, domain in enumerate(domains)]
    assert [rule.backend for rule in build_table(routes, {}).tcp] == [backend_name(routes[index]) for index in served]


def test_tcp_route_gets_only_valid_aliases_that_no_route_has() -> None:
    settings = EdgeSettings(domain="c.test", alias_domains=("taken.test", "free.test", "not valid"))
    routes = [port_route("tcp", 3000, domain="x.c.test"), route("1", "x.taken.test")]
    table = build_table(routes, {}, settings=settings)
    assert (table.tcp[0].aliases, table.http_route_ids) == (("x.free.test",), frozenset({"1"}))


def test_udp_route_gets_only_reachable_udp_instances_with_an_ip_address() -> None:
    instances = [replace(instance(1), protocol="udp", host=host) for host in ("::1", "10.0.0.2", "a; evil")]
    routed = port_route("udp", 3000, balance="random", allowed_networks=("::/0",))
    table = build_table([routed], {"web": [*instances, instance(2)]}, {"10.0.0.2"})
    assert table == RoutingTable(udp=(UdpRule(routed.id, 3000, (("::1", 1),), "random", ("::/0",)),))


def test_policies_and_certificates_apply_before_a_reload_but_a_new_protocol_does_not() -> None:
    desired = build_table([route("1", backend_protocol="h2c")], {}, policies={"app": AppPolicy(reports_load=True)})
    desired = dataclasses.replace(desired, certified_names=frozenset({"a.test"}))
    table = without_reload(build_table([route("1")], {}), desired, ())
    assert (table.policies, table.certified_names) == (desired.policies, desired.certified_names)
    assert table.http[0].backend == UNAVAILABLE_BACKEND
