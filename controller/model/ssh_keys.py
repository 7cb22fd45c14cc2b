"""SSH keys, and what they permit in git."""

from __future__ import annotations

import msgspec

from discovery.wire.limits import NameList, TextStr


class SshKey(msgspec.Struct, frozen=True, kw_only=True):
    """An SSH public key that may push and clone.

    `fingerprint` is the MD5 fingerprint in colon-separated hex, and `sha256` is OpenSSH's SHA256 fingerprint. `apps`
    are the IDs of the apps that the key may access. If it is empty, the key may access all apps.
    """

    fingerprint: str
    sha256: str
    public_key: str
    comment: str = ""
    apps: tuple[str, ...] = ()
    user_id: str | msgspec.UnsetType = msgspec.UNSET
    """The owner, whose roles also limit the key."""
    created_at: float = 0


class GitPermissions(msgspec.Struct, frozen=True, kw_only=True):
    """What the owner of an SSH key may do with an app's git repository."""

    can_fetch: bool
    can_push: bool


class NewSshKey(msgspec.Struct, frozen=True, kw_only=True):
    """A request to register an SSH key. `apps` are app names or IDs. If it is empty, the key may access all apps."""

    public_key: TextStr
    apps: NameList = ()
