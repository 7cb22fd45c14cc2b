"""Renewal times and the identifiers of RFC 9773."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from router.certs.acme import renewal

DAY_S = 86400


def certificate(lifetime_days: int, serial: int = 7250, key_id: bytes = b"") -> x509.Certificate:
    """Return a certificate that was issued on day 100 of the epoch."""
    key, name = Ed25519PrivateKey.generate(), x509.Name.from_rfc4514_string("CN=a.test")
    start, end = (datetime.fromtimestamp(day * DAY_S, UTC) for day in (100, 100 + lifetime_days))
    builder = x509.CertificateBuilder(name, name, key.public_key(), serial).not_valid_before(start).not_valid_after(end)
    if key_id:
        builder = builder.add_extension(x509.AuthorityKeyIdentifier(key_id, None, None), critical=False)
    return builder.sign(key, None)


def test_identifier_matches_the_example_in_the_rfc() -> None:
    example = certificate(90, 0x87654321, bytes.fromhex("69885B6B87464041E1B37B847BA0AE2CDE01C8D4"))
    assert renewal.certificate_id(example) == "aYhba4dGQEHhs3uEe6CuLN4ByNQ.AIdlQyE"
    assert renewal.certificate_id(certificate(90)) == ""


def test_renewal_is_due_within_the_window_and_well_before_expiry() -> None:
    assert [round(renewal.time_by_lifetime(certificate(days)) / DAY_S) for days in (6, 10, 90)] == [103, 107, 160]
    assert renewal.time_in_window(certificate(90), 150 * DAY_S, 154 * DAY_S) == 151 * DAY_S
    assert renewal.time_in_window(certificate(90), 185 * DAY_S, 189 * DAY_S) == 181 * DAY_S


def test_poll_interval_has_a_default_and_bounds() -> None:
    assert [renewal.poll_interval_s(wait_s) for wait_s in (0, 1, 600, 9 * DAY_S)] == [6 * 3600, 60, 600, DAY_S]
