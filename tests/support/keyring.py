"""Create key files for encryption at rest without hostd."""

from __future__ import annotations

from discovery.keyring import Keyring


def add_key(keyring: Keyring) -> Keyring:
    """Make a new key the current one, in the file and in memory."""
    assert keyring.path is not None
    keyring.path.parent.mkdir(parents=True, exist_ok=True)
    keyring.path.write_bytes(keyring.with_new_key())
    keyring.reload()
    return keyring


def uses_key(contents: dict[str, bytes], key_id: str) -> bool:
    """Return whether any bytes of the files, used or not, hold a value that this key encrypted."""
    return any(bytes.fromhex(key_id) in content for content in contents.values())
