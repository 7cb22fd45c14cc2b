"""All certificates follow one policy."""

from __future__ import annotations

import subprocess
from datetime import UTC, datetime
from pathlib import Path

import pytest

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
