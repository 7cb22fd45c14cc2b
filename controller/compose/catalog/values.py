"""Generate a template's random values, once for each project."""

from __future__ import annotations

import base64
import secrets
import string
from collections.abc import Callable, Mapping
from typing import Any

from discovery import clock

MISSING_VALUE = "missing"
"""Stands for a required value, so that the plan can be shown. Such a plan is never applied."""
_TOKEN_LIFETIME_S = 50 * 365 * 86400


class TemplateValues:
    """The user's values (`given`) and the `generated` ones. `used` has those that the template has asked for."""

    def __init__(self, given: Mapping[str, str], generated: Mapping[str, str]) -> None:
        self.given = given
        self.generated = dict(generated)
        self.used: dict[str, str] = {}

    def get(self, name: str, generate: Callable[[], str]) -> str:
        """Return the user's value, or else the one from an earlier deploy, or else a new one."""
        if name not in self.given and name not in self.generated:
            self.generated[name] = generate()
        self.used[name] = self.given[name] if name in self.given else self.generated[name]
        return self.used[name]


def random_name(length: int) -> str:
    """Return lowercase letters, which are valid as the name of a user, a database or a bucket."""
    return _random_text(string.ascii_lowercase, length)


def random_password(length: int) -> str:
    """Return letters and digits. The first three satisfy the usual rules for passwords."""
    classes = (string.ascii_lowercase, string.ascii_uppercase, string.digits)
    return ("".join(map(secrets.choice, classes)) + _random_text("".join(classes), length))[:length]


def random_password_with_symbol(length: int) -> str:
    """Return a password whose symbols need no quoting in a URL or a shell."""
    return f"{random_password(length - 3)}-_{random_name(1)}"


def random_lowercase_password(length: int) -> str:
    """Return lowercase letters and digits, starting with a letter."""
    return random_name(1) + _random_text(string.ascii_lowercase + string.digits, length - 1)


def random_hex(length: int) -> str:
    """Return `length` hexadecimal digits."""
    return secrets.token_hex(length)[:length]


def random_base64(size_bytes: int) -> str:
    """Return random bytes in base64, without `+` and `/`. The text is valid in both alphabets, and in a URL's path."""
    return base64.b64encode(secrets.token_bytes(size_bytes), altchars=b"Aa").decode()


def signed_token(secret: str, claims: Mapping[str, Any]) -> str:
    """Return a JSON Web Token (RFC 7519). Nothing renews it, so by default it outlasts the project."""
    from joserfc import jwk, jwt  # Few templates need it, and it is slow to import.

    now_s = int(clock.now_s())
    lifetime = {"iat": now_s, "exp": now_s + _TOKEN_LIFETIME_S}
    return jwt.encode({"alg": "HS256"}, {**lifetime, **claims}, jwk.OctKey.import_key(secret))


def _random_text(alphabet: str, length: int) -> str:
    return "".join(secrets.choice(alphabet) for _ in range(length))
