"""Authenticates callers of the controller's API: HTTP Basic, with one of the cluster's keys as password.

Several keys may be valid, so that one can be replaced without a gap. A key that reached the router without TLS is
refused. Jobs of the platform reach the controller without the router, over TLS (`discovery.wire.tls.services`).
"""

from __future__ import annotations

import hashlib
import hmac
from collections.abc import Sequence

from starlette.requests import HTTPConnection

from controller.errors import NeedsTls
from discovery.wire.errors import Invalid, Unauthorized
from discovery.wire.http.server import password_of

KEY_LENGTH_MIN = 16
_PUSH_PREFIX = "push-"


def parse_keys(text: str, name: str = "CONTROLLER_KEY") -> tuple[str, ...]:
    """Read the keys, separated by commas. Raises `Invalid` if there is none, or one is too short."""
    found = tuple(key for key in (part.strip() for part in text.split(",")) if key)
    if not found or any(len(key) < KEY_LENGTH_MIN for key in found):
        raise Invalid(f"{name} is missing or too short", hint=f"one or more keys of {KEY_LENGTH_MIN}+ letters")
    return found


def identity(key: str) -> str:
    """Name a key for the log without telling it."""
    return "key-" + hashlib.sha256(key.encode()).hexdigest()[:8]


def is_push_identity(identity: str) -> bool:
    """Return whether the caller used git-receive's key, which `controller.api.push_access` restricts."""
    return identity.startswith(_PUSH_PREFIX)


class Doorkeeper:
    """Lets holders of a key in; given to `wire.serve.application`."""

    def __init__(self, keys: Sequence[str], push_keys: Sequence[str] = ()) -> None:
        self._keys = tuple(key.encode() for key in (*keys, *push_keys))
        self._push_identities = frozenset(identity(key) for key in push_keys)

    def identify(self, header: str) -> str:
        """Return who sends this `Authorization` header. Raises `Unauthorized`."""
        given = (password_of(header) or "").encode()
        # every key is compared, so that timing does not tell which one came close
        matches = [hmac.compare_digest(given, key) for key in self._keys]
        if not given or not any(matches):
            raise Unauthorized(
                "the controller does not know this key",
                hint="send the key as the password of HTTP Basic auth; flynn cluster add … takes it from bootstrap",
            )
        name = identity(given.decode())
        return _PUSH_PREFIX + name if name in self._push_identities else name

    async def __call__(self, request: HTTPConnection) -> str:
        if request.headers.get("X-Forwarded-Proto") == "http":  # from the router, which removes the client's
            raise NeedsTls(
                "the controller takes no key over plain HTTP",
                hint="use https://, and replace a key that was sent in clear",
            )
        return self.identify(request.headers.get("Authorization", ""))
