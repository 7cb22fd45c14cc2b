"""Passwords (Argon2id, RFC 9106), one-time codes (TOTP, RFC 6238) and recovery codes.

cryptography is imported on first use, because an idle controller does not otherwise load it.
"""

from __future__ import annotations

import base64
import hmac
import re
import secrets
from urllib.parse import quote

from msgspec.structs import replace

from controller.model.errors import SigninFailed
from controller.model.signin import UserCredentials
from controller.server.auth.signin.tickets import digest

TOTP_STEP_S = 30
RECOVERY_CODE_COUNT = 8
_CODE_ALPHABET = "ABCDEFGHJKLMNPQRSTUVWXYZ23456789"


def hash_password(password: str) -> str:
    """Return a salted hash in PHC format, with the parameters of OWASP's Password Storage Cheat Sheet. This blocks."""
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    argon2 = Argon2id(salt=secrets.token_bytes(16), length=32, iterations=2, lanes=1, memory_cost=19 * 1024)
    return argon2.derive_phc_encoded(password.encode())


def is_password_correct(password: str, password_hash: str) -> bool:
    """Check a password. This blocks, and takes as long with an empty hash, so that it does not reveal who has one."""
    from cryptography.exceptions import InvalidKey
    from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

    if not password_hash:
        hash_password(password)
        return False
    try:
        Argon2id.verify_phc_encoded(password.encode(), password_hash)
    except InvalidKey:
        return False
    return True


def random_code(group_count: int) -> str:
    """Return a code such as `K7QM-2XPD`, with 20 random bits in each group."""
    return "-".join("".join(secrets.choice(_CODE_ALPHABET) for _ in range(4)) for _ in range(group_count))


def normalize_code(text: str) -> str:
    """Return a typed code in uppercase, without spaces and dashes."""
    return re.sub(r"[\s-]", "", text).upper()


def with_new_recovery_codes(credentials: UserCredentials) -> tuple[UserCredentials, tuple[str, ...]]:
    """Return the changed credentials and the codes. With 120 bits, a code needs no slow hash."""
    codes = tuple(random_code(6) for _ in range(RECOVERY_CODE_COUNT))
    return replace(credentials, recovery_digests=tuple(digest(normalize_code(code)) for code in codes)), codes


def totp_uri(secret: bytes, issuer: str, account: str) -> str:
    """Return the URI that authenticator apps read from a QR code."""
    encoded_secret = base64.b32encode(secret).decode()
    return f"otpauth://totp/{quote(issuer)}:{quote(account)}?secret={encoded_secret}&issuer={quote(issuer)}"


def with_totp_used(credentials: UserCredentials, code: str, now_s: float) -> UserCredentials:
    """Accept an unused code of the current or an adjacent time step. Raises `SigninFailed`."""
    from cryptography.hazmat.primitives.hashes import SHA1
    from cryptography.hazmat.primitives.twofactor.totp import TOTP

    if credentials.totp_secret:
        totp = TOTP(credentials.totp_secret, 6, SHA1(), TOTP_STEP_S)  # noqa: S303 — the only hash that all apps support
        current_step = int(now_s // TOTP_STEP_S)
        for step in range(max(current_step - 1, credentials.totp_step + 1), current_step + 2):
            if hmac.compare_digest(totp.generate(step * TOTP_STEP_S), normalize_code(code).encode()):
                return replace(credentials, totp_step=step)
    raise SigninFailed("the code is wrong or was already used", hint="use the next code, and check your device's clock")


def with_code_used(credentials: UserCredentials, code: str, now_s: float) -> UserCredentials:
    """Accept an unused recovery code or TOTP code. Raises `SigninFailed`."""
    remaining = tuple(stored for stored in credentials.recovery_digests if stored != digest(normalize_code(code)))
    if remaining != credentials.recovery_digests:
        return replace(credentials, recovery_digests=remaining)
    return with_totp_used(credentials, code, now_s)
