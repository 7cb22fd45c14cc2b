"""Tests for validating certificates, and for the records that hold them."""

from __future__ import annotations

import ssl
import subprocess
import tempfile
from datetime import UTC, datetime
from pathlib import Path

import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPrivateKey
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.tls import certificates as x509
from router.certificates import Certificates, certificate_names, certificate_record, covering_record, inline_record
from router.errors import InvalidCertificate
from router.tables import CERTIFICATES
from router.types import CertificateRecord
from tests.router.helpers import RSA_KEY_OPTIONS, create_certificate_and_key, route, running_discovery

NOW = datetime(2030, 1, 1, tzinfo=UTC)
CA = x509.create_ca("Test CA")
CA_PEM = CA.certificate_pem.decode()


def pair(
    *names: str, not_before: datetime = x509.EARLIEST_VALID_TIME, not_after: datetime = x509.NO_EXPIRY
) -> tuple[str, str]:
    alt_names = [x509.host_alt_name(name) for name in names]
    subject = x509.subject_name("a.test")
    issued = x509.issue(CA, subject, [x509.SERVER_AUTH], alt_names, not_before=not_before, not_after=not_after)
    return issued.certificate_pem.decode(), issued.key_pem.decode()


def custom_record(name: str, certificate: str, key: str) -> CertificateRecord:
    return certificate_record(name, "custom", certificate, key, now_s=NOW.timestamp())


def test_invalid_certificates_are_refused_with_a_reason(tmp_path: Path) -> None:
    certificate, key = pair("a.test")
    client_only = x509.create_self_signed("a.test", ["a.test"], [x509.CLIENT_AUTH])
    cases = [
        ("does not belong", (certificate, pair("a.test")[1])),
        ("passphrase", create_certificate_and_key(tmp_path, *RSA_KEY_OPTIONS, "-passout", "pass:secret")),
        ("expired on 2029-01-01", pair("a.test", not_after=NOW.replace(year=2029))),
        ("not valid before 2031-01-01", pair("a.test", not_before=NOW.replace(year=2031))),
        (r"does not cover a.test: it has b.test, \*.a.test", pair("b.test", "*.a.test")),
        ("it has no DNS names", pair()),
        ("1024 bits is too weak", create_certificate_and_key(tmp_path, "-newkey", "rsa:1024", "-nodes")),
        ("do not support", create_certificate_and_key(tmp_path, "-newkey", "ed25519", "-nodes")),
        ("out of order", (CA_PEM + certificate, key)),
        ("was not issued by Other", (certificate + x509.create_ca("Other").certificate_pem.decode(), key)),
        ("was not issued by Test CA", (certificate + x509.create_ca("Test CA").certificate_pem.decode(), key)),
        ("more than the limit", pair("a.test", *(f"{'x' * 50}{number}.test" for number in range(200)))),
        ("not for TLS servers", (client_only.certificate_pem.decode(), client_only.key_pem.decode())),
        ("certificate is malformed", (certificate.replace("M", "!", 3), key)),
        ("key is malformed", (certificate, key[:100])),
        ("no PEM certificate", (key, certificate)),
        ("no PEM private key", (certificate, certificate)),
    ]
    for reason, (bad_certificate, bad_key) in cases:
        with pytest.raises(InvalidCertificate, match=reason):
            custom_record("a.test", bad_certificate, bad_key)


@pytest.mark.parametrize("field", ["d", "p", "q", "dmp1", "dmq1", "iqmp"])
def test_rsa_key_with_an_oversized_parameter_is_refused(tmp_path: Path, field: str) -> None:
    """With such a key, each handshake would occupy one of HAProxy's threads for seconds."""
    options = (*RSA_KEY_OPTIONS, "-nodes", "-addext", "subjectAltName=DNS:a.test")
    certificate, key_pem = create_certificate_and_key(tmp_path, *options)
    certificate_record("a.test", "custom", certificate, key_pem, now_s=None)
    key = load_pem_private_key(key_pem.encode(), None)
    assert isinstance(key, RSAPrivateKey)
    numbers = key.private_numbers()
    values = {"version": 0, "n": numbers.public_numbers.n, "e": numbers.public_numbers.e}  # RFC 8017, appendix A.1.2
    values |= {name: getattr(numbers, name) for name in ("d", "p", "q", "dmp1", "dmq1", "iqmp")} | {field: 2**24000 + 1}
    lines = ["asn1=SEQUENCE:key", "[key]", *(f"{name}=INTEGER:{value:#x}" for name, value in values.items())]
    (tmp_path / "conf").write_text("\n".join(lines))
    subprocess.run(["openssl", "asn1parse", "-genconf", "conf", "-noout", "-out", "der"], cwd=tmp_path, check=True)
    key_pem = ssl.DER_cert_to_PEM_cert((tmp_path / "der").read_bytes()).replace("CERTIFICATE", "RSA PRIVATE KEY")
    with pytest.raises(InvalidCertificate, match="malformed"):
        certificate_record("a.test", "custom", certificate, key_pem, now_s=None)


def test_line_endings_and_surrounding_text_are_removed() -> None:
    certificate, key = pair("*.A.test")
    bundle = f"\ufeffBag Attributes\n\n{key}\nsubject=é\n{certificate}\n\n{CA_PEM}end".replace("\n", "\r\n")
    record = custom_record("www.a.test", bundle, bundle)
    assert (record.certificate, record.private_key, record.issuer) == (certificate + CA_PEM, key, "Test CA")


def test_exact_record_takes_precedence_and_a_wildcard_covers_one_label() -> None:
    records = {name: custom_record(name, *pair(name)) for name in ("*.a.test", "www.a.test")}
    expected = {"www.a.test": "www.a.test", "x.a.test": "*.a.test", "*.a.test": "*.a.test"}
    for name in (*expected, "a.test", "x.y.a.test", "*.y.a.test"):
        assert covering_record(name, records) == records.get(expected.get(name, ""))


async def test_records_are_replaced_by_precedence_and_only_if_unchanged() -> None:
    custom = custom_record("a.test", *pair("a.test"))
    acme, cluster_ca = (msgspec.structs.replace(custom, source=source) for source in ("acme", "cluster_ca"))
    with tempfile.TemporaryDirectory(prefix="router-") as directory:
        async with running_discovery(Path(directory)), Store(f"unix://{directory}/d.sock") as store:
            certificates = Certificates(store)
            await store.put(CERTIFICATES.key("a.test"), b"{")
            await store.put(CERTIFICATES.key("b.test"), msgspec.json.encode(custom))
            assert await certificates.list() == {}
            with pytest.raises(RecordUnreadable):  # It may be a custom certificate.
                await certificates.put(acme)
            assert await certificates.put(custom)
            assert await certificates.remove(custom)
            results = [await certificates.put(record) for record in (cluster_ca, acme, cluster_ca, acme, custom, acme)]
            assert results == [True, True, False, True, True, False]
            assert not await certificates.remove(acme)
            assert not await certificates.replace(acme, cluster_ca)
            assert await certificates.replace(custom, cluster_ca)
            assert await certificates.list() == {"a.test": cluster_ca}
            assert await certificates.remove(cluster_ca)
            assert await certificates.get("a.test") is None


def test_record_states_its_owner_and_an_inclusive_validity_period() -> None:
    end = NOW.replace(year=2031)
    certificate, key = pair("A.test", "a!b.test", not_before=NOW, not_after=end)
    for now in (NOW, end):
        record = certificate_record("a.test", "custom", certificate, key, now_s=now.timestamp(), owner="app")
        assert (record.owner, record.issued_at, record.expires_at) == ("app", NOW.timestamp(), end.timestamp())
    routed = route("web", "a.test", certificate=certificate, private_key=key, owner="app")
    assert inline_record(routed) == msgspec.structs.replace(record, private_key="")
    assert inline_record(route("web", "a.test", certificate="garbage")) is None
    assert certificate_names(certificate + CA_PEM) == ["a.test"]
    with pytest.raises(InvalidCertificate, match="invalid host name"):
        custom_record("a!b.test", certificate, key)


def test_curve_that_browsers_lack_is_refused(tmp_path: Path) -> None:
    options = ("-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:secp521r1", "-nodes")
    with pytest.raises(InvalidCertificate, match="do not support"):
        custom_record("a.test", *create_certificate_and_key(tmp_path, *options))
