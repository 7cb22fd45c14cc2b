"""Self-verifying test values: a unique name followed by padding derived from it."""

from __future__ import annotations

import hashlib


def encode(name: str, size: int = 0) -> bytes:
    """Return the value for a name, padded to `size` bytes."""
    head = f"{name}:{size}:".encode()
    missing = size - len(head)
    if missing <= 0:
        return head
    block = hashlib.sha256(head).digest() * 8
    return head + (block * (missing // len(block) + 1))[:missing]


def decode(raw: bytes) -> str:
    """Return the name in a value.

    Raises:
        ValueError: The value is corrupt.
    """
    name, size, _ = raw.split(b":", 2)
    if encode(name.decode(), int(size)) != raw:
        raise ValueError(f"corrupt value: {raw[:80]!r}, {len(raw)} bytes")
    return name.decode()
