"""Redirects that would never end."""

from __future__ import annotations

import pytest

from router.errors import InvalidRoute
from router.redirects import check_no_loop
from router.types import EdgeSettings, Route
from tests.router.helpers import route

SETTINGS = EdgeSettings(domain="cluster.test")


def parse_routes(text: str) -> list[Route]:
    """Parse words of the form `DOMAIN/PATH>TARGET`. Without a target, the route serves the app."""
    routes = []
    for word in text.split():
        address, _, target = word.partition(">")
        domain, _, path = address.partition("/")
        routes.append(route("web", domain, f"/{path}", redirect_host=target))
    return routes


@pytest.mark.parametrize(
    "text",
    [
        "a>b b>a",
        "a>b b>c c>a",
        "a>b b b/x/>a",
        "a/x/>b a b>a",
        "*.a>www.a",
        "a>www.b *.b>a",
        "shop.cluster.test>shop.localhost",
    ],
)
def test_loop_through_the_first_route_is_refused(text: str) -> None:
    new, *others = parse_routes(text)
    with pytest.raises(InvalidRoute, match="would never end"):
        check_no_loop(new, others, SETTINGS)


@pytest.mark.parametrize(
    "text",
    ["a>b", "a>b b>c c", "a/x/>b a b b/y/>a", "a>b a/x/ b b/x/>a", "*.a>www.a www.a", "a>b b>c c>b"],
)
def test_redirect_that_does_not_return_to_the_first_route_is_accepted(text: str) -> None:
    new, *others = parse_routes(text)
    check_no_loop(new, others, SETTINGS)
