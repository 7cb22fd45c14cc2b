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
_ID_PATTERN = re.compile(r"\d{1,10}")
_NAME_PATTERN = re.compile(r"[^\s:/\x00]{1,256}")


@dataclass(frozen=True, kw_only=True)
class PasswdUser:
    """The identity of a process. `home` is empty if unknown. `groups` are the supplementary groups."""

    uid: int
    gid: int
    home: str = ""
    groups: tuple[int, ...] = ()


def find_user(layers: Sequence[Path], text: str) -> PasswdUser:
    """Resolve `USER[:GROUP]` in the image that consists of `layers`, bottom first. Blocks.

    Names and numeric IDs may be mixed. An unknown numeric user is used as is, with group 0 by default. Without
    `GROUP`, the user gets the supplementary groups from /etc/group.

    Raises:
        NameInvalid: The text is malformed, or names a user or group that the image does not have.
    """
    user, _, group = text.partition(":")
    user = user or "0"
    if not _NAME_PATTERN.fullmatch(user) or (group and not _NAME_PATTERN.fullmatch(group)):
        raise NameInvalid(f"invalid user {text[:80]!r}", hint="use USER or USER:GROUP, as names or numeric IDs")
    name, account = _lookup_user(read(layers, "etc/passwd"), user)
    if account is None and not _ID_PATTERN.fullmatch(user):
        raise NameInvalid(f"the image has no user {user[:80]!r}", hint="use a numeric user ID instead")
    account = account or PasswdUser(uid=int(user), gid=0)
    if _ID_PATTERN.fullmatch(group):
        return replace(account, gid=int(group))
    groups = _parse_groups(read(layers, "etc/group"))
    if group:
        if group not in groups:
            raise NameInvalid(f"the image has no group {group[:80]!r}", hint="use a numeric group ID instead")
        return replace(account, gid=groups[group][0])
    supplementary_gids = {gid for gid, members in groups.values() if name in members}
    return replace(account, groups=tuple(sorted(supplementary_gids - {account.gid}))[:_GROUPS_MAX])


def _lookup_user(content: bytes, name_or_uid: str) -> tuple[str, PasswdUser | None]:
    for line in content.decode("utf-8", "replace").split("\n"):
        fields = line.split(":")
        if len(fields) < 6 or not (_ID_PATTERN.fullmatch(fields[2]) and _ID_PATTERN.fullmatch(fields[3])):
            continue
        if name_or_uid in (fields[0], str(int(fields[2]))):
            home = fields[5] if fields[5].startswith("/") and "\0" not in fields[5] and len(fields[5]) < 4096 else ""
            return fields[0], PasswdUser(uid=int(fields[2]), gid=int(fields[3]), home=home)
    return "", None


def _parse_groups(content: bytes) -> dict[str, tuple[int, list[str]]]:
    """Return each group's gid and members. If a name appears twice, the first entry wins."""
    groups: dict[str, tuple[int, list[str]]] = {}
    for line in content.decode("utf-8", "replace").split("\n"):
        fields = line.strip().split(":")
        if len(fields) >= 3 and _ID_PATTERN.fullmatch(fields[2]):
            groups.setdefault(
                fields[0], (int(fields[2]), fields[3].split(",") if len(fields) > 3 and fields[3] else [])
            )
    return groups
