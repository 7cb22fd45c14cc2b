"""Shared helpers for the tests in tests/controller/loops/certificates."""

from __future__ import annotations

from datetime import UTC, datetime

from cryptography import x509

from controller.model.routes import NewCertificate
from controller.state.certificates.plan import DAY_S
from discovery import clock
from discovery.wire.tls import certificates

PUBLIC_CA = certificates.create_ca("Public CA")


def new_certificate(*names: str, days: int = 90) -> NewCertificate:
    not_after = datetime.fromtimestamp(clock.now_s() + days * DAY_S, UTC)
    subject, alt_names = certificates.subject_name("site"), [x509.DNSName(name) for name in names]
    pair = certificates.issue(PUBLIC_CA, subject, [certificates.SERVER_AUTH], alt_names, not_after=not_after)
    return NewCertificate(certificate=pair.certificate_pem.decode(), private_key=pair.key_pem.decode())
