"""Resolve an image's `User` with the image's own /etc/passwd and /etc/group.

Source: passwd(5), group(5); OCI image-spec `config.md`, `User`.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rootfs.errors import NameInvalid
from rootfs.layers.lookup import read

_GROUPS_MAX = 64
_NUMBER = re.compile(r"\d{1,10}")
_NAME = re.compile(r"[^\s:/\x00]{1,256}")


@dataclass(frozen=True, kw_only=True)
class User:
    """The identity of a process. `home` is empty if unknown. `groups` are the supplementary groups."""

    uid: int
    gid: int
    home: str = ""
    groups: tuple[int, ...] = ()


def find_user(layers: Sequence[Path], text: str) -> User:
    """Resolve `USER[:GROUP]` in the image that consists of `layers`, bottom first. Blocks.

    Names and numeric IDs may be mixed. An unknown numeric user is used as is, with group 0 by default. Without
    `GROUP`, the user gets the supplementary groups from /etc/group.

    Raises:
        NameInvalid: The text is malformed, or names a user or group that the image does not have.
    """
    user, _, group = text.partition(":")
    user = user or "0"
    if not _NAME.fullmatch(user) or (group and not _NAME.fullmatch(group)):
        raise NameInvalid(f"invalid user {text[:80]!r}", hint="use USER or USER:GROUP, as names or numeric IDs")
    name, found = _user(read(layers, "etc/passwd"), user)
    if found is None and not _NUMBER.fullmatch(user):
        raise NameInvalid(f"the image has no user {user[:80]!r}", hint="use a numeric user ID instead")
    found = found or User(uid=int(user), gid=0)
    if _NUMBER.fullmatch(group):
        return replace(found, gid=int(group))
    groups = _groups(read(layers, "etc/group"))
    if group:
        if group not in groups:
            raise NameInvalid(f"the image has no group {group[:80]!r}", hint="use a numeric group ID instead")
        return replace(found, gid=groups[group][0])
    own = {gid for gid, members in groups.values() if name in members}
    return replace(found, groups=tuple(sorted(own - {found.gid}))[:_GROUPS_MAX])


def _user(content: bytes, wanted: str) -> tuple[str, User | None]:
    for line in content.decode("utf-8", "replace").split("\n"):
        parts = line.split(":")
        if len(parts) < 6 or not (_NUMBER.fullmatch(parts[2]) and _NUMBER.fullmatch(parts[3])):
            continue
        if wanted in (parts[0], str(int(parts[2]))):
            home = parts[5] if parts[5].startswith("/") and "\0" not in parts[5] and len(parts[5]) < 4096 else ""
            return parts[0], User(uid=int(parts[2]), gid=int(parts[3]), home=home)
    return "", None


def _groups(content: bytes) -> dict[str, tuple[int, list[str]]]:
    """Return each group's gid and members. If a name appears twice, the first entry wins."""
    found: dict[str, tuple[int, list[str]]] = {}
    for line in content.decode("utf-8", "replace").split("\n"):
        parts = line.strip().split(":")
        if len(parts) >= 3 and _NUMBER.fullmatch(parts[2]):
            found.setdefault(parts[0], (int(parts[2]), parts[3].split(",") if len(parts) > 3 and parts[3] else []))
    return found
