"""Tests for route validation."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from discovery.client import Store
from router.errors import InvalidCertificate, InvalidRoute, RouteExists, RouteNotFound
from router.names import cluster_suffix, covers_alias_domain, host_names
from router.routes import (
    Routes,
    backend_ports,
    decode_route,
    find_conflict,
    request_backend_ports,
    route_key,
)
from router.settings import read_load, read_problems, update_policy, update_settings
from router.tables import LOAD_REPORTS, POLICIES, PORTS_REPLIES, ROUTE_PROBLEMS, ROUTES
from router.types import AppPolicy, BasicAuthUser, EdgeSettings, LoadReport, Route
from router.validation import HSTS_MAX_AGE_MAX_S, validate_route
from tests.router.helpers import (
    EC_KEY_OPTIONS,
    RSA_KEY_OPTIONS,
    create_certificate_and_key,
    port_route,
    running_discovery,
)
from tests.support.line_count import counting_lines
from tests.support.memory_store import memory_discovery
from tests.support.virtual_time import VirtualTimeLoop


def http_route(domain: str, path: str = "/") -> Route:
    return Route(id="1", kind="http", service="web", domain=domain, path=path)


@pytest.mark.parametrize(
    "domain", ["", "..", "a..b", "-a.test", "a b.test", "a.test\nx", "*.*.test", "a" * 64 + ".test", "*"]
)
def test_invalid_domain_is_rejected(domain: str) -> None:
    with pytest.raises(InvalidRoute):
        validate_route(http_route(domain))


@pytest.mark.parametrize("path", ["/a b/", "/a?x=1", "/a\n/", "/" + "x" * 600])
def test_invalid_path_is_rejected(path: str) -> None:
    with pytest.raises(InvalidRoute):
        validate_route(http_route("a.test", path))


def test_domain_and_path_are_normalized() -> None:
    assert (
        route_key(validate_route(http_route("WWW.Example.Test.", "api"))) == "/router/routes/http/www.example.test/api/"
    )


@pytest.mark.parametrize("port", [80, 443, 0, 70000, 15700, 15955])
def test_reserved_and_invalid_tcp_ports_are_rejected(port: int) -> None:
    with pytest.raises(InvalidRoute):
        validate_route(Route(id="1", kind="tcp", service="web", port=port))


@pytest.mark.parametrize(
    ("route", "reason"),
    [
        (port_route("udp", 53), "DNS"),
        (port_route("udp", 443), "HTTP/3"),
        (port_route("tcp", 3000, proxy_token="ab)"), "not hexadecimal"),
        (port_route("udp", 51820), "WireGuard"),
        (port_route("udp", 3000, domain="a.test"), "cannot have a domain"),
        (port_route("udp", 3000, proxy_protocol="v2"), "cannot have the PROXY protocol"),
        (port_route("tcp", 3000, is_sticky=True), "cannot have sticky sessions"),
        (port_route("tcp", 3000, hsts_max_age_s=1), "cannot have HSTS"),
        (port_route("tcp", 3000, domain="a.test"), "only with TLS"),
        (port_route("tcp", 3000, tls_mode="terminate"), "needs a domain"),
        (port_route("tcp", 3000, tls_mode="passthrough", domain="a.test }"), "invalid domain"),
        (port_route("tcp", 3000, allowed_networks=("192.0.2.1/24",)), "invalid network"),
        (port_route("udp", 3000, allowed_networks=("fe80::1%x; allow all",)), "invalid network"),
        (port_route("http", 0, domain="a.test", tls_mode="terminate"), "cannot have a TLS mode"),
    ],
)
def test_invalid_option_is_rejected_with_a_reason(route: Route, reason: str) -> None:
    with pytest.raises(InvalidRoute, match=reason):
        validate_route(route)


def sni_route(domain: str, port: int, owner: str) -> Route:
    return port_route("tcp", port, domain=domain, tls_mode="terminate", owner=owner)


@pytest.mark.parametrize(
    ("first", "second", "is_conflict"),
    [
        (sni_route("a.test", 5432, "a"), sni_route("b.test", 5432, "b"), False),
        (sni_route("a.test", 5432, "a"), sni_route("a.test", 5433, "a"), False),
        (sni_route("a.test", 5432, "a"), port_route("http", 0, domain="a.test", owner="a"), False),
        (port_route("tcp", 3000, owner="a"), port_route("udp", 3000, owner="b"), False),
        (sni_route("a.test", 5432, "a"), sni_route("a.test", 5432, "a"), True),
        (sni_route("a.test", 5432, "a"), sni_route("a.test", 5433, "b"), True),
        (sni_route("x.a.test", 5432, "a"), sni_route("*.a.test", 5433, "b"), True),
        (sni_route("a.test", 5432, "a"), port_route("http", 0, domain="a.test", owner="b"), True),
        (sni_route("a.test", 5432, "a"), port_route("tcp", 5432, owner="a"), True),
        (port_route("udp", 3000, owner="a"), port_route("udp", 3000, owner="b"), True),
    ],
)
async def test_routes_conflict_in_either_order(first: Route, second: Route, is_conflict: bool) -> None:
    assert (await find_conflict(second, [first], EdgeSettings(), is_default=False) is not None) == is_conflict
    assert (await find_conflict(first, [second], EdgeSettings(), is_default=False) is not None) == is_conflict


async def test_concurrent_routes_get_distinct_free_ports_for_each_protocol(tmp_path: Path) -> None:
    async with running_discovery(tmp_path), Store(f"unix://{tmp_path}/d.sock") as store:
        routes = Routes(store)
        database = await routes.add(sni_route("DB.test.", 0, "a"))
        assert route_key(database) == "/router/routes/tcp/3000/db.test"
        added = await asyncio.gather(*(routes.add(port_route(kind, 0)) for kind in ("tcp", "udp", "udp")))
        assert sorted((route.kind, route.port) for route in added) == [("tcp", 3001), ("udp", 3000), ("udp", 3001)]
        with pytest.raises(RouteExists, match=r"db\.test:3000 is already routed"):
            await routes.add(sni_route("db.test", 0, "b"))
        with pytest.raises(InvalidRoute, match="cannot be changed"):
            await routes.update(database.id, domain="other.test")


@pytest.mark.parametrize(
    ("domain", "expected"),
    [("%41.test", "a.test"), ("*.Faß.test。", "*.xn--fa-hia.test"), ("[2001:DB8:0:0::1]", "[2001:db8::1]")],
)
def test_host_is_normalized_as_in_rfc_3986(domain: str, expected: str) -> None:
    assert validate_route(http_route(domain)).domain == expected


@pytest.mark.parametrize(
    "fields",
    [
        {"domain": "[::1%eth0]"},
        {"domain": "a%0a.test"},
        {"domain": "☃\u200d.test"},
        {"hsts_max_age_s": -1},
        {"hsts_max_age_s": 11 * 366 * 86400},
        {"service": ""},
        {"allowed_networks": ("::1",) * 101},
        {"basic_auth": (BasicAuthUser(username="a", digest="0" * 64),) * 101},
        {"basic_auth": (BasicAuthUser(username="a\n", digest="0" * 64),)},
        {"redirect_host": "A.test."},
        {"redirect_host": "*.b.test"},
        {"redirect_host": "https://b.test/"},
        {"basic_auth": (BasicAuthUser(username="a:b", digest="0" * 64),)},
        {"basic_auth": (BasicAuthUser(username="a", digest="0;x"),)},
        {"basic_auth": (BasicAuthUser(username="a", digest="0" * 64),), "id": "a|b"},
        {"basic_auth": (BasicAuthUser(username="a", digest="0" * 64),), "inherited_salt": "a|b"},
    ],
)
def test_invalid_http_option_is_rejected(fields: dict[str, object]) -> None:
    with pytest.raises(InvalidRoute):
        validate_route(replace(http_route("a.test"), **fields))


def test_certificate_without_key_is_rejected() -> None:
    with pytest.raises(InvalidRoute):
        validate_route(Route(id="1", kind="http", service="web", domain="a.test", certificate="x"))


def test_unusable_certificate_is_rejected_with_a_reason(tmp_path: Path) -> None:
    valid_certificate, key = create_certificate_and_key(tmp_path, *RSA_KEY_OPTIONS, "-nodes")
    other_certificate, other_key = create_certificate_and_key(tmp_path, *RSA_KEY_OPTIONS, "-nodes")
    invalid_pairs = {
        "passphrase": create_certificate_and_key(tmp_path, *RSA_KEY_OPTIONS, "-passout", "pass:secret"),
        "key too small": create_certificate_and_key(tmp_path, "-newkey", "rsa:1024", "-nodes"),
        "key values mismatch": (valid_certificate, other_key),
        "bad base64": (valid_certificate + other_certificate.replace("M", "!", 3), key),
        "bad end line": (valid_certificate, key[:300]),
        "no PEM certificate was found": ("x", "y"),
        "no PEM private key was found": (valid_certificate, "y"),
    }
    for reason, (certificate, private_key) in invalid_pairs.items():
        with pytest.raises(InvalidCertificate, match=f"(?i){reason}"):
            validate_route(
                Route(
                    id="1",
                    kind="http",
                    service="web",
                    domain="a.test",
                    certificate=certificate,
                    private_key=private_key,
                )
            )
    for certificate, private_key in (
        (valid_certificate, key),
        (valid_certificate + other_certificate, key),
        create_certificate_and_key(tmp_path, *EC_KEY_OPTIONS),
    ):
        validate_route(
            Route(id="1", kind="http", service="web", domain="a.test", certificate=certificate, private_key=private_key)
        )


def test_version_0_2_0_reads_a_route_unless_it_has_a_newer_option() -> None:
    """That version refuses unknown fields. It must not serve a protected route without the protection."""
    old_fields = {"id", "kind", "service", "owner", "domain", "path", "port", "is_sticky", "created_at"}
    old_fields |= {"certificate", "private_key", "proxy_token"}
    routes = (
        replace(http_route("a.test", "/x/"), owner="app", is_sticky=True),
        port_route("tcp", 3000, proxy_token="ab"),
    )
    for route in routes:
        assert json.loads(ROUTES.encode(route)).keys() <= old_fields
        assert json.loads(ROUTES.encode(replace(route, allowed_networks=("::1/128",)))).keys() - old_fields
        assert decode_route(json.dumps({name: getattr(route, name) for name in old_fields}).encode()) == route


SETTINGS = EdgeSettings(domain="c.test", alias_domains=("localhost", "a.old.test"), previous_domains=("a.old.test",))


@pytest.mark.parametrize(
    ("existing", "domain", "is_default", "is_conflict"),
    [
        ({"x.c.test": "other"}, "x.localhost", False, True),
        ({"x.a.old.test": "other"}, "x.c.test", True, True),
        ({"x.c.test": "other"}, "x.10-0-0-1.sslip.io", False, True),
        ({"x.c.test": "other"}, "y.localhost", False, False),
        ({"x.localhost": "other"}, "*.c.test", False, True),
        ({"x.a.old.test": "other"}, "*.old.test", False, True),
        ({"xc.test": "other"}, "*.c.test", False, False),
        ({"*.c.test": "other"}, "x.c.test", False, True),
        ({"*.c.test": "other"}, "x.c.test", True, False),
        ({"*.c.test": "other", "x.c.test": "app"}, "x.localhost", False, False),
        ({"*.c.test": "other", "y.c.test": "app"}, "x.localhost", False, True),
        ({"x.localhost": "other", "x.c.test": "app"}, "x.c.test", False, False),
    ],
)
async def test_owner_of_a_name_owns_its_aliases_and_paths(
    existing: dict[str, str], domain: str, is_default: bool, is_conflict: bool
) -> None:
    routes = [replace(http_route(name), owner=owner) for name, owner in existing.items()]
    conflict = await find_conflict(
        replace(http_route(domain, "/new/"), owner="app"), routes, SETTINGS, is_default=is_default
    )
    assert conflict == (routes[0] if is_conflict else None)


@pytest.mark.parametrize(
    ("name", "aliases", "suffix", "covers_aliases"),
    [
        ("x.c.test", ("x.localhost", "x.a.old.test"), "c.test", False),
        ("x.a.old.test", ("x.c.test", "x.localhost"), "a.old.test", False),
        ("y.x.c.test", (), "c.test", False),
        ("*.c.test", (), "c.test", False),
        ("*.old.test", (), "", True),
        ("a.old.test", (), "", False),
        ("*.0.1.sslip.io", (), "", True),
        ("*.10.0.0.1.sslip.io", (), "10.0.0.1.sslip.io", False),
    ],
)
def test_only_names_directly_below_the_cluster_domain_have_aliases(
    name: str, aliases: tuple[str, ...], suffix: str, covers_aliases: bool
) -> None:
    assert host_names(http_route(name), SETTINGS) == (name, *aliases)
    assert (cluster_suffix(name, SETTINGS), covers_alias_domain(name, SETTINGS)) == (suffix, covers_aliases)


async def test_routes_are_limited_per_app_and_kind_and_concurrent_changes_all_apply(tmp_path: Path) -> None:
    async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
        routes = Routes(store)
        for index, (kind, owner) in enumerate((("udp", "a"), ("tcp", "b"), ("tcp", "a"))):
            route = replace(port_route("tcp", 3000 - index), kind=kind, owner=owner, created_at=index)
            await routes.add(route, count_max=1)
        with pytest.raises(InvalidRoute, match="already has 1 TCP routes"):
            await routes.add(port_route("tcp", 0, owner="a"), count_max=1)
        assert [route.port for route in await routes.list("a")] == [3000, 2998]
        assert [route.port for route in await routes.list(kind="tcp")] == [2999, 2998]
        networks = ("::0:1", "::1/128")
        await asyncio.gather(
            routes.update(route.id, allowed_networks=networks), routes.update(route.id, balance="random")
        )
        assert await routes.get(route.id) == replace(route, allowed_networks=("::1/128",), balance="random")


def test_values_at_their_limits_are_accepted_and_longer_ones_are_not() -> None:
    user = BasicAuthUser(username="u" * 100, digest="0" * 64)
    route = replace(
        http_route("a." * 126 + "a", f"/{'x' * 498}/"),
        basic_auth=(user,) * 100,
        inherited_salt="salt",
        hsts_max_age_s=HSTS_MAX_AGE_MAX_S,
        allowed_networks=tuple(f"10.0.0.{number}/32" for number in range(100)),
    )
    for valid in (route, port_route("tcp", 1), port_route("udp", 65535), port_route("udp", 80)):
        assert validate_route(valid) == valid
    for invalid in (
        replace(route, domain=route.domain + "a"),
        replace(route, path="x" * 499),
        replace(route, id="a|b"),
        replace(route, private_key="key"),
        port_route("udp", 65536),
        *(replace(route, basic_auth=(replace(user, username=name),)) for name in ("", "u" * 101)),
    ):
        with pytest.raises(InvalidRoute):
            validate_route(invalid)


def test_unused_fields_are_cleared_and_the_redirect_is_normalized() -> None:
    route = replace(http_route("a.test"), redirect_host="b.test")
    assert validate_route(replace(route, port=8080, inherited_salt="salt", redirect_host="B.test.")) == route


def test_removal_and_status_concern_only_the_owners_routes(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
            routes = Routes(store)
            added = [await routes.add(port_route("tcp", port, owner=owner)) for port, owner in enumerate("aab", 3000)]
            for route in added:
                await store.put(ROUTE_PROBLEMS.key(route.id), json.dumps({route.id: str(route.port)}).encode())
            assert [status.problem for status in await routes.statuses("a")] == ["3000", "3001"]
            assert (await routes.remove_owned("a"), await routes.list()) == (2, added[2:])
            with pytest.raises(RouteNotFound):
                await routes.remove(added[0].id)
            with pytest.raises(InvalidRoute):
                await routes.update(added[2].id, is_sticky=True)

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_concurrent_policy_changes_all_apply_and_the_default_has_no_key(tmp_path: Path) -> None:
    async def scenario() -> None:
        def lengthen(policy: AppPolicy) -> AppPolicy:
            return replace(policy, sleep_after_s=policy.sleep_after_s + 1)

        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
            await asyncio.gather(*(update_policy(store, "app", lengthen) for _ in range(3)))
            stored = await store.range(POLICIES.prefix)
            assert await update_policy(store, "app", lambda policy: policy) == AppPolicy(sleep_after_s=3)
            assert await store.range(POLICIES.prefix) == stored
            await update_policy(store, "app", lambda _: AppPolicy())
            assert (await store.range(POLICIES.prefix)).items == []

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


def test_stale_and_malformed_reports_of_routers_are_omitted(tmp_path: Path) -> None:
    async def scenario() -> None:
        async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
            await store.put(PORTS_REPLIES.key("earlier"), b'["new", [1]]')
            await request_backend_ports(store, "new")
            for host, request_id in (("a", "new"), ("b", "old")):
                await store.put(PORTS_REPLIES.key(host), json.dumps([request_id, [2]]).encode())
                await store.put(LOAD_REPORTS.key(host), msgspec.json.encode(LoadReport(host_ip=host)))
            assert await backend_ports(store, "new") == {"a": frozenset({2})}
            assert len(await read_load(store)) == 2
            for prefix in (LOAD_REPORTS.prefix, PORTS_REPLIES.prefix, ROUTE_PROBLEMS.prefix):
                await store.put(prefix + "a", b"{")
            assert await read_load(store) == [LoadReport(host_ip="b")]
            assert (await backend_ports(store, "new"), await read_problems(store)) == ({}, {})

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(asyncio.wait_for(scenario(), 600))


async def test_default_route_is_compared_only_with_the_routes_that_can_conflict(tmp_path: Path) -> None:
    async with memory_discovery(tmp_path) as discovery, Store(discovery.address) as store:
        await update_settings(store, lambda _: EdgeSettings(domain="a.test", previous_domains=("old.test",)))
        routes = Routes(store)

        async def add_default(name: str) -> int:
            with counting_lines() as lines:
                await routes.add(replace(http_route(f"{name}.a.test"), owner=name), is_default=True)
            return lines.count

        line_counts = [await add_default(f"app-{number}") for number in range(60)]
        assert min(line_counts[-5:]) < 1.1 * min(line_counts[:5])
        await routes.add(http_route("alias.10-0-0-1.sslip.io", "/path"))
        await routes.add(sni_route("tcp.old.test", 0, "other"))
        await store.put(route_key(http_route("unreadable.localhost")), b"{")
        for name in ("ALIAS", "tcp", "unreadable", "app-1"):
            with pytest.raises(RouteExists):
                await add_default(name)
