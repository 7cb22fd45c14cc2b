"""Register the cluster's ACME account: `python -m router.certs.acme.account`.

The program reads an `AcmeRegistration` from stdin. It prints the completed `AcmeSettings` and exits 0, or prints an
`ErrorBody` and exits 1. Unless the terms are accepted, it only looks up their URLs.
"""

from __future__ import annotations

import sys
from contextlib import closing

import josepy
import msgspec
from msgspec.structs import replace

from discovery.wire.errors import Invalid, ServiceError
from discovery.wire.tls.certificates import create_key_pem
from router.certs.acme.ca import CaSession, load_account_key
from router.types import AcmeCa, AcmeRegistration, AcmeSettings


def register(request: AcmeRegistration) -> AcmeSettings:
    """Return the settings with an account key and each CA's URLs. Raises `Invalid` or `CaUnavailable`."""
    key = request.settings.account_key or create_key_pem()
    thumbprint = josepy.b64encode(load_account_key(key).thumbprint()).decode()
    cas = tuple(_register_at(ca, key, request) for ca in request.settings.cas)
    return replace(request.settings, account_key=key, thumbprint=thumbprint, cas=cas)


def _register_at(ca: AcmeCa, key: str, request: AcmeRegistration) -> AcmeCa:
    with closing(CaSession(ca, key)) as session:
        session.open()
        meta = session.directory.meta
        if ca.profile and ca.profile not in (meta.profiles or {}):
            offered = ", ".join(sorted(meta.profiles or {})) or "none"
            raise Invalid(f"{session.host} has no profile {ca.profile!r}", hint=f"its profiles are: {offered}")
        ca = replace(ca, terms_url=meta.terms_of_service or "")
        if not request.accepts_terms:
            return ca
        return replace(ca, account_url=session.register(request.settings.email, request.bindings.get(ca.directory)))


def main() -> int:
    """Run the request on stdin."""
    try:
        settings = register(msgspec.json.decode(sys.stdin.buffer.read(), type=AcmeRegistration))
    except ServiceError as error:
        sys.stdout.buffer.write(msgspec.json.encode(error.to_body()))
        return 1
    sys.stdout.buffer.write(msgspec.json.encode(settings))
    return 0


if __name__ == "__main__":
    sys.exit(main())
