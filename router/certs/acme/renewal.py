"""Decide when to renew a certificate. All functions are pure, and all times are Unix times."""

from __future__ import annotations

import base64

from cryptography import x509

SHORT_LIFETIME_S = 10 * 86400
ARI_INTERVAL_DEFAULT_S, ARI_INTERVAL_MIN_S, ARI_INTERVAL_MAX_S = 6 * 3600.0, 60.0, 86400.0


def certificate_id(certificate: x509.Certificate) -> str:
    """Return the identifier for ARI and `replaces` (RFC 9773, section 4.1), or "" if the certificate has none."""
    try:
        key_id = certificate.extensions.get_extension_for_class(x509.AuthorityKeyIdentifier).value.key_identifier
    except x509.ExtensionNotFound:
        return ""
    serial = certificate.serial_number.to_bytes(certificate.serial_number.bit_length() // 8 + 1, signed=True)
    return ".".join(base64.urlsafe_b64encode(part).decode().rstrip("=") for part in (key_id, serial)) if key_id else ""


def time_by_lifetime(certificate: x509.Certificate) -> float:
    """Return the renewal time without ARI: after two thirds of the lifetime, or half of a short one."""
    start, end = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return start + (end - start) * (1 / 2 if end - start < SHORT_LIFETIME_S else 2 / 3)


def time_in_window(certificate: x509.Certificate, start: float, end: float) -> float:
    """Return the renewal time within an ARI window, but no later than after nine tenths of the lifetime.

    RFC 9773 asks for a random time. The serial number is random, and gives the same time at every poll.
    """
    issued_at, expires_at = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    chosen = start + (end - start) * (certificate.serial_number % 1000) / 1000
    return min(chosen, expires_at - (expires_at - issued_at) / 10)


def poll_interval_s(retry_after_s: float) -> float:
    """Return the time until the next ARI request, given the last `Retry-After` or 0 (RFC 9773, section 4.3.2)."""
    return min(max(retry_after_s or ARI_INTERVAL_DEFAULT_S, ARI_INTERVAL_MIN_S), ARI_INTERVAL_MAX_S)
