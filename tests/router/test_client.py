"""Tests for route validation."""

from __future__ import annotations

from pathlib import Path

import pytest

from router.client import route_key, validate_route
from router.errors import InvalidCertificate, InvalidRoute
from router.types import Route
from tests.router.helpers import EC_KEY_OPTIONS, RSA_KEY_OPTIONS, create_certificate_and_key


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
