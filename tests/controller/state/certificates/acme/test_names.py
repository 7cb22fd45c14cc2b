"""Which names are ordered, and why the others are skipped."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from controller.state.certificates.acme.names import ineligibility, select_names
from router.types import AcmeCa, AcmeSettings, CertificateRecord
from tests.controller.state.certificates.acme.support import EDGE, PUBLIC, WITH_DNS, record
from tests.router.helpers import route

PRIVATE = replace(PUBLIC, cas=(*PUBLIC.cas, AcmeCa(directory="https://own", ca_pem="PEM")))


@pytest.mark.parametrize(
    ("name", "settings", "reason"),
    [
        ("a.internal", PRIVATE, ""),
        ("10.0.0.1", PRIVATE, "an IP address"),
        ("localhost", PRIVATE, "a local name"),
        ("*.1-1-1-1.nip.io", WITH_DNS, "no wildcard is possible in this domain"),
        ("1-1-1-1.nip.io", PUBLIC, ""),
        ("10-0-0-1.shop.org", PUBLIC, ""),
        ("999-0-0-1.nip.io", PUBLIC, ""),
        ("myexample.com", PUBLIC, ""),
        ("my_app.shop.org", PUBLIC, "public CAs refuse names with an underscore"),
        ("example.com", PUBLIC, "not a public domain"),
        ("*.org", WITH_DNS, "not a public domain"),
    ],
)
def test_eligibility_depends_on_the_cas_and_the_domain(name: str, settings: AcmeSettings, reason: str) -> None:
    assert ineligibility(name, settings) == reason


@pytest.mark.parametrize(
    ("wildcard", "is_routed", "settings", "reason"),
    [
        (record("*.a.org"), True, WITH_DNS, "covered by *.a.org"),
        (record("*.a.org"), False, WITH_DNS, None),
        (record("*.a.org"), True, PUBLIC, None),
        (record("*.a.org", "cluster_ca"), True, WITH_DNS, None),
        (replace(record("*.a.org", "custom"), owner="app"), False, PUBLIC, "has its own certificate"),
        (replace(record("*.a.org", "custom"), owner="other"), False, PUBLIC, None),
    ],
)
def test_wildcard_covers_a_name_only_if_it_is_renewed_or_the_apps_own(
    wildcard: CertificateRecord, is_routed: bool, settings: AcmeSettings, reason: str | None
) -> None:
    routes = [route("web", name, owner="app") for name in ("www.a.org", wildcard.name if is_routed else "b.org")]
    assert select_names(routes, EDGE, settings, {wildcard.name: wildcard}).skipped.get("www.a.org") == reason


def test_inline_certificates_cover_only_the_names_of_their_app() -> None:
    routes = [replace(route("web", name, owner="app"), certificate="PEM") for name in ("*.a.org", "b.org")]
    routes += [route("web", f"{owner}.a.org", owner=owner) for owner in ("app", "other")]
    edge = replace(EDGE, previous_domains=("old.org",))
    settings, records = replace(WITH_DNS, dns_domains=(EDGE.domain,)), {"*.old.org": record("*.old.org", "cluster_ca")}
    assert select_names(routes, edge, settings, records).owners == {"other.a.org": "other", "*.apps.org": ""}


def test_shared_name_is_not_ordered_while_one_of_its_apps_has_added_a_certificate() -> None:
    routes = [route("web", "a.org", owner="front"), route("web", "a.org", "/api/", owner="api", shared_with=("front",))]
    records = {"a.org": replace(record("a.org", "custom"), owner="front")}
    assert select_names(routes, EDGE, PUBLIC, records).skipped == {"a.org": "has its own certificate"}
