"""Authenticate callers of the controller's API with HTTP Basic authentication. The password is the key.

Several keys can be valid at once, so that a key can be rotated without downtime. A key that reached the router over
plain HTTP is rejected. System jobs bypass the router and connect over TLS (`discovery.wire.tls.services`).
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Mapping, Sequence

from controller.auth.permissions import Principal, PrincipalKind
from controller.errors import TlsRequired
from discovery.wire.errors import Invalid, Unauthorized
from discovery.wire.http.server import password_of

KEY_LENGTH_MIN = 16


def parse_keys(text: str, variable: str = "CONTROLLER_KEY") -> tuple[str, ...]:
    """Parse a comma-separated list of keys. Raises `Invalid` if the list is empty or a key is too short."""
    keys = tuple(key for key in (part.strip() for part in text.split(",")) if key)
    if not keys or any(len(key) < KEY_LENGTH_MIN for key in keys):
        raise Invalid(
            f"{variable} is missing or too short",
            hint=f"set it to one or more comma-separated keys of at least {KEY_LENGTH_MIN} characters",
        )
    return keys


def _key_principal(kind: PrincipalKind, key: str) -> Principal:
    """Return a principal that is named after a hash of the key, so that the name does not reveal the key."""
    return Principal(kind, f"{kind}:{hashlib.sha256(key.encode()).hexdigest()[:8]}")


class Authenticator:
    """Map the credentials of a request to a principal."""

    def __init__(self, cluster_keys: Sequence[str], push_keys: Sequence[str] = ()) -> None:
        # A key that is in both lists gets the lesser privilege.
        kinds = dict.fromkeys(cluster_keys, PrincipalKind.CLUSTER_KEY)
        kinds |= dict.fromkeys(push_keys, PrincipalKind.PUSH_KEY)
        self._principals = {key.encode(): _key_principal(kind, key) for key, kind in kinds.items()}

    def authenticate(self, headers: Mapping[str, str]) -> Principal:
        """Return the principal that sent these request headers.

        Raises:
            TlsRequired: The request reached the router over plain HTTP.
            Unauthorized: The key is missing or unknown.
        """
        if headers.get("X-Forwarded-Proto") == "http":  # The router sets this header and discards the client's.
            raise TlsRequired(
                "the controller does not accept keys over plain HTTP",
                hint="use https://, and rotate any key that was sent unencrypted",
            )
        password = (password_of(headers.get("Authorization", "")) or "").encode()
        # Compare with every key, so that the response time does not reveal which one matched.
        matches = [principal for key, principal in self._principals.items() if hmac.compare_digest(password, key)]
        if not password or not matches:
            raise Unauthorized(
                "the controller key is missing or invalid",
                hint="send the key as the HTTP Basic password; `hostd bootstrap` prints a `flynn cluster add` command",
            )
        return matches[0]
