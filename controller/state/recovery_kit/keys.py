"""The recovery key, which is an X25519 identity of age (https://age-encryption.org/v1)."""

from __future__ import annotations

import pyrage
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from controller.model.recovery_kit import KitSettings
from discovery.wire.errors import Invalid


class RecoveryKey:
    """The secret that opens a kit. Raises `Invalid` if `text` is malformed. Its checksum detects typing errors."""

    def __init__(self, text: str) -> None:
        try:
            self._identity = pyrage.x25519.Identity.from_str(text.strip().upper())
        except (pyrage.IdentityError, UnicodeError):
            raise Invalid(
                "the recovery key is incomplete or mistyped",
                hint="it has 74 characters and starts with AGE-SECRET-KEY-1",
            ) from None
        self.text = str(self._identity)

    @classmethod
    def generate(cls) -> RecoveryKey:
        """Return a new random key."""
        return cls(str(pyrage.x25519.Identity.generate()))

    def settings(self) -> KitSettings:
        """Derive the keys that the cluster stores. Both derivations are one-way."""
        mac_key = HKDF(SHA256(), length=32, salt=None, info=b"hostd recovery kit v1 mac").derive(self.text.encode())
        return KitSettings(recipient=str(self._identity.to_public()), mac_key=mac_key)

    def decrypt(self, ciphertext: bytes) -> bytes:
        """Decrypt an age file that the caller has authenticated."""
        return bytes(pyrage.decrypt(ciphertext, [self._identity]))


def encrypt(plaintext: bytes, settings: KitSettings) -> bytes:
    """Return an age file that only the recovery key decrypts."""
    return bytes(pyrage.encrypt(plaintext, [pyrage.x25519.Recipient.from_str(settings.recipient)]))
