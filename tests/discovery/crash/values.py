"""Self-verifying test values: a unique name followed by padding derived from it."""

from __future__ import annotations

import hashlib


def encode(name: str, size_bytes: int = 0) -> bytes:
    """Return the value for a name, padded to `size_bytes`."""
    head = f"{name}:{size_bytes}:".encode()
    padding_bytes = size_bytes - len(head)
    if padding_bytes <= 0:
        return head
    block = hashlib.sha256(head).digest() * 8
    return head + (block * (padding_bytes // len(block) + 1))[:padding_bytes]


def decode(raw: bytes) -> str:
    """Return the name in a value.

    Raises:
        ValueError: The value is corrupt.
    """
    name, size, _ = raw.split(b":", 2)
    if encode(name.decode(), int(size)) != raw:
        raise ValueError(f"corrupt value: {raw[:80]!r}, {len(raw)} bytes")
    return name.decode()
