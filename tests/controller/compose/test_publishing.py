"""The URLs that `--publish` and a proxy's labels ask for, and the one that a plan proposes."""

from __future__ import annotations

from typing import Any

import pytest

from controller.compose.types import DeployedApp, ProjectState
from tests.controller.compose.support import addresses, ports, translated
from tests.support.compose import format_remarks

CLUSTER = ProjectState(domain="c.test")
EXPOSED = {"expose": ["3000"]}
PASSWORD = {"routers.r.middlewares": "auth", "middlewares.auth.basicauth.users": "a:hash"}


def traefik(rule: str = "Host(`a.test`)", settings: dict[str, str] | None = None) -> dict[str, Any]:
    labels = {"routers.r.rule": rule, "services.s.loadbalancer.server.port": "8000"} | (settings or {})
    return {"labels": {"traefik.enable": "true"} | {f"traefik.http.{key}": value for key, value in labels.items()}}


def caddy(directives: dict[str, str]) -> dict[str, Any]:
    return {"labels": {"caddy_0": "https://a.test"} | {f"caddy_0.{key}": value for key, value in directives.items()}}


def deployed(**services: Any) -> ProjectState:
    return ProjectState({name: DeployedApp(app) for name, app in translated(**services).apps.items()}, domain="c.test")


@pytest.mark.parametrize(
    ("service", "expected"),
    [
        (traefik("Host(`A.test`) || Host(`b.test`)"), ["a.test/", "b.test/"]),
        (traefik("Host(`a.test`) && (PathPrefix(`/x`) || PathPrefix(`/y/`))"), ["a.test/x/", "a.test/y/"]),
        (
            traefik(settings={"routers.r.middlewares": "redirect-to-https@file, z", "middlewares.z.compress": "true"}),
            ["a.test/"],
        ),
        (traefik(settings={"routers.r.entryPoints": "web,websecure", "routers.r.tls.certResolver": "x"}), ["a.test/"]),
        (traefik(settings={"routers.r.service": "s", "services.t.loadbalancer.server.port": "1"}), ["a.test/"]),
        (traefik() | ports((81, 8000)), ["a.test/", "p-a.c.test/"]),
        ({"deploy": traefik()}, ["a.test/"]),
        (caddy({"reverse_proxy": "{{upstreams 8000}}", "encode": "gzip"}), ["a.test/"]),
        (caddy({"handle_path": "/x/*", "handle_path.0_reverse_proxy": "{{upstreams 8000}}"}), ["a.test/x/"]),
        (traefik("Host(``) || Host(`a.localhost`) || PathPrefix(`/x`) || Host(`a.test,1=b.test`)"), []),
        ({"labels": traefik()["labels"] | {"traefik.enable": "false"}}, []),
        ({"labels": traefik()["labels"] | {"flynn.routes": "8000"}}, ["p-a.c.test/"]),
    ],
)
def test_labels_of_a_proxy_become_routes(service: Any, expected: list[str]) -> None:
    assert addresses(translated(CLUSTER, a=service)) == dict.fromkeys(expected, 8000)


@pytest.mark.parametrize(
    "service",
    [
        traefik(settings=PASSWORD),
        traefik(settings={"routers.r.middlewares": "sso@file"}),
        traefik(settings={"routers.r.middlewares": "gzip", "middlewares.gzip.forwardauth.address": "http://sso"}),
        traefik(settings={"routers.r.middlewares": "h", "middlewares.h.headers.customRequestHeaders.X-User": ""}),
        traefik(settings={"routers.r.entrypoints": "vpn"}),
        traefik(settings={"routers.r.tls.options": "client-certificates@file"}),
        traefik(settings={"services.t.loadbalancer.server.port": "1"}),
        traefik(settings=PASSWORD | {"routers.r.rule": "PathPrefix(`/admin`)", "routers.open.rule": "Host(`a.test`)"}),
        traefik("Host(`a.test`) && ClientIP(`10.0.0.0/8`)"),
        traefik("Host(`a.test`) && !PathPrefix(`/admin`)"),
        traefik("Host(`a.test`) &&"),
        {"labels": {"traefik.http.middlewares.office.ipallowlist.sourcerange": "10.0.0.0/8"}},
        {"labels": {"coolify.traefik.middlewares": "sso@file"}},
        caddy({"reverse_proxy": "{{upstreams 8000}}", "basic_auth.a": "hash"}),
        caddy({"reverse_proxy": "@office {{upstreams 8000}}"}),
        caddy({"handle": "@office", "handle.reverse_proxy": "{{upstreams 8000}}"}),
    ],
)
def test_restricted_service_is_neither_published_nor_proposed(service: Any) -> None:
    result = translated(CLUSTER, a=service | ports((81, 8000)), backend=EXPOSED)
    assert (addresses(result), result.proposal) == ({}, ())
    assert "may restrict" in format_remarks(result.remarks.notes)
    assert result.apps["a"].processes["web"].ports[0].service == "p-a-web", "a route added by hand has no target"


def test_restriction_blocks_its_host_for_all_services() -> None:
    admin = traefik("Host(`a.test`) && PathPrefix(`/admin`)", PASSWORD)
    result = translated(CLUSTER, admin=admin, front=traefik("Host(`a.test`) || Host(`b.test`)"))
    assert addresses(result) == {"b.test/": 8000}


def test_restricted_service_is_public_with_a_warning_if_the_user_decides() -> None:
    service = traefik(settings=PASSWORD) | ports((81, 8000))
    requested = translated(CLUSTER, ["a"], a=service)
    kept = translated(deployed(a=ports((81, 8000))), a=service)
    for result in (requested, kept):
        assert addresses(result) == {"p-a.c.test/": 8000}
        assert "WARNING" in format_remarks(result.remarks.notes)


def test_option_replaces_the_labels_and_a_shared_domain_joins_no_apps() -> None:
    result = translated(CLUSTER, ["front=b.test", "api:81=b.test/api", "api:82"], front=traefik() | EXPOSED, api={})
    assert addresses(result) == {"b.test/": 3000, "b.test/api/": 81, "p-api.c.test/": 82}
    assert result.apps.keys() == {"front", "api"}


def test_option_without_a_host_keeps_the_labels() -> None:
    """An accepted proposal is stored as such an option, and a later commit may add labels."""
    assert addresses(translated(CLUSTER, ["a:8000"], a=traefik())).keys() == {"a.test/", "p-a.c.test/"}


@pytest.mark.parametrize("entry", ["other", "a:0", "a:x", "a=a.test,1=b.test", "a=https://a.test"])
def test_invalid_option_is_refused(entry: str) -> None:
    assert translated(CLUSTER, [entry], a=EXPOSED).remarks.refusals


@pytest.mark.parametrize(
    ("services", "expected"),
    [
        ({"api": EXPOSED, "shop": EXPOSED | {"depends_on": {"api": {}}}}, ("shop:3000",)),
        ({"web": EXPOSED, "edge": {"image": "nginx"}}, ("edge:80",)),
        ({"a": {"healthcheck": {"test": ["CMD", "curl", "http://localhost:81/up"]}}}, ("a:81",)),
        ({"a": ports((81, 82), host_ip="127.0.0.1")}, ("a:82",)),
        ({"web": EXPOSED, "other": ports((81, 82))}, ()),
        ({"search": {"image": "elasticsearch", "expose": ["9200"]}, "db": {"expose": ["27017"]}}, ()),
        ({"worker": EXPOSED, "web": EXPOSED | {"labels": {"traefik.enable": "false"}}}, ()),
    ],
)
def test_entry_service_is_proposed_but_not_published(services: Any, expected: tuple[str, ...]) -> None:
    result = translated(CLUSTER, **services)
    assert result.proposal == expected
    assert not expected or not addresses(result)


def test_deployed_project_gets_no_proposal() -> None:
    assert not translated(deployed(web=EXPOSED), web=EXPOSED).proposal
