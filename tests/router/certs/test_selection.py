"""The certificates that are served follow the routes, for a route's own domain and for its aliases."""

from __future__ import annotations

from msgspec.structs import replace

from router.certs.selection import CertificateSelection
from router.types import CertificateRecord, EdgeSettings
from tests.router.helpers import route


def pem(body: str) -> str:
    return f"-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n"


def tracked_selection() -> tuple[CertificateSelection, dict[str, str]]:
    """Return a selection, and the best certificate by name. Like the loader, it rereads only the reported names."""
    served: dict[str, str] = {}

    def reload(name: str) -> None:
        served.pop(name, None)
        if candidates := selection.candidates(name):
            served[name] = candidates[0]

    selection = CertificateSelection(reload)
    return selection, served


def test_certificate_of_a_route_is_added_renewed_and_removed_with_it() -> None:
    selection, served = tracked_selection()
    first = route("web", "a.test", certificate=pem("first"))
    renewed = replace(first, certificate=pem("renewed"))
    selection.replace_route(None, first)
    assert served == {"a.test": pem("first")}
    selection.replace_route(first, renewed)
    assert served == {"a.test": pem("renewed")}
    selection.replace_route(renewed, None)
    assert served == {}


def test_record_for_an_alias_is_served_only_while_its_owner_has_the_route() -> None:
    selection, served = tracked_selection()
    selection.set_settings(EdgeSettings(domain="new.test", alias_domains=("old.test",)))
    record = CertificateRecord(
        name="shop.old.test",
        source="custom",
        certificate=pem("custom"),
        private_key="",
        issuer="",
        issued_at=0,
        expires_at=0,
        owner="shop",
    )
    selection.set_record(record.name, record)
    assert served == {}
    own_route = route("web", "shop.new.test", owner="shop")
    selection.replace_route(None, own_route)
    assert served == {"shop.old.test": pem("custom")}
    selection.replace_route(own_route, replace(own_route, owner="other"))
    assert served == {}


def test_alias_belongs_to_its_own_route_or_else_to_the_oldest_route_that_has_it() -> None:
    selection, served = tracked_selection()
    for name in ("x.localhost", "x.unrelated.test"):
        record = CertificateRecord(
            name=name,
            source="custom",
            certificate=pem("a"),
            private_key="",
            issuer="",
            issued_at=0,
            expires_at=0,
            owner="a",
        )
        selection.set_record(name, record)
    selection.replace_route(None, route("web", "x.old.test", owner="a", created_at=1))
    selection.replace_route(None, route("web", "x.new.test", owner="b", created_at=2))
    selection.set_settings(
        EdgeSettings(domain="new.test", alias_domains=("localhost",), previous_domains=("old.test",))
    )
    assert served == {"x.localhost": pem("a")}
    for path, created_at in (("a", 4), ("b", 3)):
        selection.replace_route(
            None, route("web", "x.localhost", f"/{path}/", owner="b", created_at=created_at, certificate=pem(path * 2))
        )
    assert selection.candidates("x.localhost") == [pem("bb"), pem("aa")]


def test_record_of_any_app_that_shares_a_name_is_served() -> None:
    selection, served = tracked_selection()
    record = CertificateRecord(
        name="a.test",
        source="custom",
        certificate=pem("b"),
        private_key="",
        issuer="",
        issued_at=0,
        expires_at=0,
        owner="b",
    )
    selection.set_record(record.name, record)
    selection.replace_route(None, route("web", "a.test", owner="a", created_at=1))
    selection.replace_route(None, route("web", "a.test", "/api/", owner="b", created_at=2))
    assert served == {"a.test": pem("b")}
