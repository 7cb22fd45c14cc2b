"""A node's keys for encryption at rest, which hostd and the store share.

The key file has one 256-bit key per line, in hex. The last one encrypts. Keys are only ever added, and a key is durable
before its first use, so no crash can leave data without its key. Without the file, data is written as plaintext.

An encrypted value is:

    0xC1 | key ID, 8 bytes | random nonce, 12 bytes | AES-256-GCM-SIV ciphertext and tag (RFC 8452)

No MessagePack document and no WAL record starts with 0xC1, so plaintext from before the first key stays readable. The
key ID is a hash of the key, which distinguishes a wrong key from damaged data. Unlike GCM, GCM-SIV permits far more
than 2**32 random nonces for one key.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
from pathlib import Path

from discovery.errors import DecryptionFailed, KeyUnavailable
from discovery.fsync import sync_path
from discovery.text import guide_reference

KEY_FILE = "encryption/keys"
"""Relative to the node's state directory. It has its own directory, so that it can be on another file system."""
_MARKER = b"\xc1"
_KEY_BYTES, _ID_BYTES, _NONCE_BYTES, _TAG_BYTES = 32, 8, 12, 16
_ID_END = len(_MARKER) + _ID_BYTES
_NONCE_END = _ID_END + _NONCE_BYTES
OVERHEAD_BYTES = _NONCE_END + _TAG_BYTES
_FILE_MAX_BYTES = 1024 * 1024
_HINT = f"put this node's key file back; if it is lost, see {guide_reference('troubleshooting', 'Lost encryption key')}"


def key_id_of(value: bytes) -> str:
    """Return the ID of the key that encrypted a value, or an empty string if it is plaintext."""
    return value[len(_MARKER) : _ID_END].hex() if value.startswith(_MARKER) else ""


class DataKey:
    """One key. `context` names the place of a value, and must be the same for decryption."""

    def __init__(self, secret: bytes) -> None:
        from cryptography.exceptions import InvalidTag
        from cryptography.hazmat.primitives.ciphers.aead import AESGCMSIV  # Commands without a key do not load it.

        self.secret = secret
        self._cipher = AESGCMSIV(secret)
        self._decryption_errors = (InvalidTag, ValueError)
        self._prefix = _MARKER + hashlib.sha256(b"hostd key ID" + secret).digest()[:_ID_BYTES]
        self.id = key_id_of(self._prefix)

    def encrypt(self, plaintext: bytes, context: bytes) -> bytes:
        nonce = os.urandom(_NONCE_BYTES)
        return self._prefix + nonce + self._cipher.encrypt(nonce, plaintext, context)

    def decrypt(self, value: bytes, context: bytes) -> bytes | None:
        """Return the plaintext, or `None` if the value was altered."""
        try:
            return self._cipher.decrypt(value[_ID_END:_NONCE_END], value[_NONCE_END:], context)
        except self._decryption_errors:
            return None


class Keyring:
    """The keys in a file, which need not exist. Raises `KeyUnavailable` if it cannot be read."""

    def __init__(self, path: Path | None = None) -> None:
        self.path = path
        self.current: DataKey | None = None
        self._keys: dict[str, DataKey] = {}
        self.reload()

    @classmethod
    def beside(cls, path: Path) -> Keyring:
        """Load the keys for a file or directory in a node's state directory."""
        return cls(path.absolute().parent / KEY_FILE)

    @property
    def current_id(self) -> str:
        """The ID of the key that encrypts, or an empty string if there is none."""
        return self.current.id if self.current else ""

    def reload(self) -> None:
        """Add the file's keys to those in memory. Raises `KeyUnavailable`."""
        if self.path is not None and (keys := _read_keys(self.path)):
            self._keys |= {key.id: key for key in keys}
            self.current = keys[-1]

    def with_new_key(self) -> bytes:
        """Return the content of a key file that has all known keys and a new one."""
        secrets = [*(key.secret for key in self._keys.values()), os.urandom(_KEY_BYTES)]
        return "".join(f"{secret.hex()}\n" for secret in secrets).encode()

    def require(self, key_id: str, source: Path) -> DataKey:
        """Return the key that the file `source` needs. Raises `KeyUnavailable`."""
        if key_id not in self._keys:
            reason = "does not have it" if self._keys else "is missing"
            raise KeyUnavailable(
                f"{source} is encrypted with key {key_id}, but {self.path or 'the key file'} {reason}", hint=_HINT
            )
        return self._keys[key_id]

    def encrypt(self, plaintext: bytes, context: bytes) -> bytes:
        """Encrypt with the current key. Without one, return the plaintext."""
        return self.current.encrypt(plaintext, context) if self.current else plaintext

    def decrypt(self, value: bytes, context: bytes, source: Path) -> bytes:
        """Reverse `encrypt` for a value in the file `source`. Raises `KeyUnavailable` or `DecryptionFailed`."""
        key_id = key_id_of(value)
        plaintext = self.require(key_id, source).decrypt(value, context) if key_id else value
        if plaintext is None:
            raise DecryptionFailed(f"{source} was altered after it was encrypted", hint="use an intact copy")
        return plaintext


def _read_keys(path: Path) -> list[DataKey]:
    try:
        with path.open("rb") as file:
            lines = file.read(_FILE_MAX_BYTES).split()
        _sync_directory(path.resolve().parent)
    except FileNotFoundError:
        return []
    except OSError as error:
        raise KeyUnavailable(f"cannot read the key file {path}: {error.strerror}", hint=_HINT) from error
    if not lines or not all(re.fullmatch(rb"[0-9a-f]{64}", line) for line in lines):
        raise KeyUnavailable(f"{path} is not a key file: each line must have 64 hexadecimal digits", hint=_HINT)
    return [DataKey(bytes.fromhex(line.decode())) for line in lines]


def _sync_directory(directory: Path) -> None:
    """Make a new key durable before its use, even if its writer was killed just after it renamed the file."""
    with contextlib.suppress(OSError):  # A copy of the file may be a pipe, or on a read-only file system.
        sync_path(directory)


NO_KEYS = Keyring()
