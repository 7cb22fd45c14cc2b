"""The flags and aliases of HTTP rules."""

from __future__ import annotations

import pytest

from router.rules import canonical_path, http_rules, with_auto_redirects
from router.types import AppPolicy, BasicAuthUser, EdgeSettings, Route
from tests.router.helpers import route


@pytest.mark.parametrize(
    ("routed", "flags"),
    [
        (route("web", "x.a.test"), "https"),
        (route("web", "x.y.a.test"), ""),
        (route("web", "*.a.test"), "auto"),
        (route("web", "x.a.test", certificate="own"), ""),
        (route("web", "*.a.test", https_redirect="off"), ""),
        (route("web", "b.test", "/x/", is_sticky=True), "path"),
        (route("web", "b.test", "/x;y/", is_sticky=True), ""),
        (route("web", "b.test", is_sticky=True), ""),
        (route("web", "b.test", "/x/"), ""),
        (route("web", "10.0.0.1"), "address"),
        (route("web", "b.test", owner="app"), "log"),
        (route("web", "b.test", owner="a|b"), ""),
        (route("web", "b.test", owner="idle"), "sleep"),
    ],
)
def test_flags_follow_the_route_its_policy_and_its_certificate(routed: Route, flags: str) -> None:
    policies = dict.fromkeys(("app", "a|b"), AppPolicy(has_access_log=True)) | {"idle": AppPolicy(sleep_after_s=1)}
    (rule,) = with_auto_redirects(http_rules([(routed, "b")], EdgeSettings(), policies), frozenset({"*.a.test"}))
    assert " ".join(rule.flags) == flags


def test_alias_never_takes_a_path_of_another_domain() -> None:
    settings = EdgeSettings(domain="c.test", alias_domains=("taken.test", "free.test", "not valid"))
    rules = http_rules([(route("a", "x.c.test", "/api/"), "a"), (route("b", "x.taken.test"), "b")], settings, {})
    assert {r.key: r.backend for r in rules} == {"x.c.test/api/": "a", "x.free.test/api/": "a", "x.taken.test/": "b"}


def test_login_guards_only_the_routes_of_its_own_app() -> None:
    protected = route("a", "x.a.test", "/admin/", basic_auth=(BasicAuthUser(username="u", digest="0"),))
    routes = [protected, route("a", "x.a.test"), route("b", "*.a.test", owner="other")]
    rules = http_rules([(routed, "b") for routed in routes], EdgeSettings(), {})
    assert ["guarded" in rule.flags for rule in rules] == [True, True, False]


def test_canonical_path_is_the_most_lenient_reading() -> None:
    assert canonical_path("//%41dmin;x=1\\;y/Users") == b"/admin/users"


def test_login_guards_the_routes_of_an_app_that_shares_its_name() -> None:
    protected = route("a", "a.test", "/admin/", owner="a", basic_auth=(BasicAuthUser(username="u", digest="0"),))
    routes = [protected, route("b", "a.test", owner="b", shared_with=("a",))]
    rules = http_rules([(routed, "b") for routed in routes], EdgeSettings(), {})
    assert ["guarded" in rule.flags for rule in rules] == [True, True]
