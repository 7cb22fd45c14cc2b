"""The key operations of the cluster CA. They run in a subprocess, which keeps `cryptography` out of the controller.

`python -m controller.state.certificates.signer` reads one JSON object from stdin:

- `{"name": NAME}` creates a CA with that common name, and prints `[CERTIFICATE, KEY]` in PEM.
- `{"certificate", "private_key", "names", "not_before", "not_after"}` prints a list of such pairs, one for each name.
"""

from __future__ import annotations

import json
import sys
from datetime import UTC, datetime
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from discovery.wire.tls import certificates


def _pair(certified_key: certificates.CertifiedKey) -> tuple[str, str]:
    return certified_key.certificate_pem.decode(), certified_key.key_pem.decode()


def _issue(request: dict[str, Any]) -> list[tuple[str, str]]:
    key = load_pem_private_key(request["private_key"].encode(), password=None)
    assert isinstance(key, ec.EllipticCurvePrivateKey)
    ca = certificates.CertifiedKey(x509.load_pem_x509_certificate(request["certificate"].encode()), key)
    not_before, not_after = (datetime.fromtimestamp(request[field], UTC) for field in ("not_before", "not_after"))
    pairs = []
    for name in request["names"]:
        subject = certificates.subject_name(name[: certificates.COMMON_NAME_LENGTH_MAX])
        purposes, alt_names = [certificates.SERVER_AUTH], [x509.DNSName(name)]
        issued = certificates.issue(ca, subject, purposes, alt_names, not_before=not_before, not_after=not_after)
        pairs.append(_pair(issued))
    return pairs


def answer(request: dict[str, Any]) -> tuple[str, str] | list[tuple[str, str]]:
    """Return the reply to a request."""
    return _issue(request) if "names" in request else _pair(certificates.create_ca(request["name"]))


def main() -> None:
    """Answer one request."""
    json.dump(answer(json.load(sys.stdin)), sys.stdout)


if __name__ == "__main__":
    main()
