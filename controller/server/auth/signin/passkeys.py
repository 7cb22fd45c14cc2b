"""Verify WebAuthn responses. Only a worker process imports this module.

The relying party is the dashboard's exact host name, never the cluster's domain, which apps share. User verification
(a PIN or biometrics) is required, so a passkey is two factors by itself.
"""

from __future__ import annotations

from urllib.parse import urlsplit

from webauthn import verify_authentication_response, verify_registration_response
from webauthn.helpers import bytes_to_base64url, parse_client_data_json, parse_registration_credential_json
from webauthn.helpers.exceptions import WebAuthnException

from controller.model.errors import SigninFailed
from controller.model.signin import Passkey
from discovery import clock

_RESPONSE_ERRORS = (WebAuthnException, ValueError, LookupError, TypeError)
_HINT = "use a passkey that is protected by a PIN or biometrics, at the dashboard's own address"


def register(response: str, challenge: bytes, origins: list[str], name: str) -> Passkey:
    """Return the passkey that a browser has created at one of `origins`. Raises `SigninFailed`."""
    try:
        credential = parse_registration_credential_json(response)
        origin = parse_client_data_json(credential.response.client_data_json).origin
        verified = verify_registration_response(
            credential=credential,
            expected_challenge=challenge,
            expected_origin=origins,
            expected_rp_id=urlsplit(origin).hostname or "",
            require_user_verification=True,
        )
    except _RESPONSE_ERRORS:
        raise SigninFailed("the new passkey could not be verified", hint=_HINT) from None
    return Passkey(
        id=bytes_to_base64url(verified.credential_id),
        name=name,
        origin=origin,
        public_key=verified.credential_public_key,
        sign_count=verified.sign_count,
        created_at=clock.now_s(),
    )


def authenticate(response: str, challenge: bytes, passkey: Passkey) -> int:
    """Return the passkey's new signature count. Raises `SigninFailed`."""
    try:
        return verify_authentication_response(
            credential=response,
            expected_challenge=challenge,
            expected_origin=passkey.origin,
            expected_rp_id=urlsplit(passkey.origin).hostname or "",
            credential_public_key=passkey.public_key,
            credential_current_sign_count=passkey.sign_count,
            require_user_verification=True,
        ).new_sign_count
    except _RESPONSE_ERRORS:
        raise SigninFailed("the passkey could not be verified", hint=_HINT) from None
