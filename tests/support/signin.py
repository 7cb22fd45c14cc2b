"""An authenticator app, written from RFC 6238 and independent of the library that the controller uses."""

from __future__ import annotations

import base64
import hmac

from discovery import clock

PASSWORD = "tangerine walrus 9 orbits"


def totp_code(secret: str, steps_ahead: int = 0) -> str:
    """Return the code for a base32 key. A code works once, so a sign-in right after setup needs `steps_ahead=1`."""
    mac = hmac.digest(base64.b32decode(secret.strip()), (int(clock.now_s() // 30) + steps_ahead).to_bytes(8), "sha1")
    return f"{(int.from_bytes(mac[mac[-1] & 15 :][:4]) & 0x7FFFFFFF) % 10**6:06}"
