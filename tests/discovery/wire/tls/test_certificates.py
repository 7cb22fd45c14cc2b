"""All certificates follow one policy."""

from __future__ import annotations

import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest
from cryptography import x509

from discovery.wire.tls import certificates
from discovery.wire.tls.certificates import SERVER_AUTH, host_alt_name, subject_name


@pytest.mark.parametrize("is_self_signed", [False, True])
@pytest.mark.parametrize("year", [1971, 2200])
def test_certificate_passes_strict_verification_at_any_date(tmp_path: Path, is_self_signed: bool, year: int) -> None:
    if is_self_signed:
        ca = leaf = certificates.create_self_signed("x" * 100, ["192.0.2.1"])
    else:
        ca = certificates.create_ca("ca")
        leaf = certificates.issue(ca, subject_name("leaf"), [SERVER_AUTH], [host_alt_name("192.0.2.1")])
    (tmp_path / "ca.pem").write_bytes(ca.certificate_pem)
    (tmp_path / "leaf.pem").write_bytes(leaf.pem)
    time_s = int(datetime(year, 1, 1, tzinfo=UTC).timestamp())
    command = (
        f"openssl verify -x509_strict -attime {time_s} -purpose sslserver -verify_ip 192.0.2.1 -CAfile ca.pem leaf.pem"
    )
    subprocess.run(command.split(), cwd=tmp_path, check=True)


def test_caller_can_set_the_serial_and_the_expiry() -> None:
    ca, not_after = certificates.create_ca("ca"), datetime(2030, 1, 1, tzinfo=UTC)
    leaf = certificates.issue(ca, subject_name("leaf"), [SERVER_AUTH], not_after=not_after, serial=7).certificate
    assert (leaf.serial_number, leaf.not_valid_after_utc) == (7, not_after)


def test_only_the_root_may_sign_certificates() -> None:
    ca = certificates.create_ca("ca")
    leaf = certificates.issue(ca, subject_name("leaf"), [SERVER_AUTH], not_before=datetime(1960, 1, 1, tzinfo=UTC))
    assert leaf.certificate.not_valid_before_utc == ca.certificate.not_valid_before_utc
    for pair, is_ca in ((ca, True), (leaf, False)):
        constraints = pair.certificate.extensions.get_extension_for_class(x509.BasicConstraints)
        usage = pair.certificate.extensions.get_extension_for_class(x509.KeyUsage)
        assert constraints.value == x509.BasicConstraints(is_ca, 0 if is_ca else None)
        assert (usage.value.key_cert_sign, usage.value.digital_signature) == (is_ca, not is_ca)
        assert (constraints.critical, usage.critical) == (True, True)
