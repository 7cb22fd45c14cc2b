"""The records of the recovery kit."""

from __future__ import annotations

import hashlib

import msgspec


class KitSettings(msgspec.Struct, frozen=True, kw_only=True):
    """What a cluster needs to write its kit. It is not enough to read the kit.

    Attributes:
        recipient: The public half of the recovery key.
        mac_key: The key that authenticates each version.
        generation: A number that is higher than that of the kit from which this cluster was restored.
        is_verified: Whether the operator's copy of the key has opened the kit.
    """

    recipient: str
    mac_key: bytes
    generation: int = 1
    is_verified: bool = False

    @property
    def key_id(self) -> str:
        """A public name for the recovery key."""
        return hashlib.sha256(self.recipient.encode()).hexdigest()[:16]

    def __repr__(self) -> str:
        return f"KitSettings({self.key_id})"


class KitStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The last version that the leader wrote and read back, and the error of a later attempt."""

    sequence: int = 0
    revision: int = 0
    written_at: float = 0
    error: str = ""
