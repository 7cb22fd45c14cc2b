"""Shared helpers for the tests in tests/controller/state/certificates/acme."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from router.types import AcmeCa, AcmeResult, AcmeSettings, CertificateRecord, CertificateSource, DnsHook, EdgeSettings

NOW_S, DAY_S = 1_800_000_000.0, 86400.0
PUBLIC = AcmeSettings(cas=(AcmeCa(directory="https://ca"),))
WITH_DNS = replace(PUBLIC, dns_provider=DnsHook(script=""))
EDGE = EdgeSettings(domain="apps.org", alias_domains=("alias.org",))


def record(name: str, source: CertificateSource = "acme", lifetime_s: float = 90 * DAY_S) -> CertificateRecord:
    return CertificateRecord(
        name=name,
        source=source,
        certificate="",
        private_key="",
        issuer="",
        issued_at=NOW_S,
        expires_at=NOW_S + lifetime_s,
    )


def failed(kind: Any, **fields: Any) -> AcmeResult:
    return AcmeResult(settings_serial=0, error="broken", error_kind=kind, **fields)
