"""The release feed, which lists the published versions of the platform.

A feed is untrusted, and root pastes the resulting hint into a shell. The only text that a feed contributes is therefore
a version number. A release's file is always next to the configured URL.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

FEED_RELEASES_MAX = 1000
FEED_URL_PATTERN = r"\Ahttps?://[A-Za-z0-9.-]{1,253}(:[0-9]{1,5})?/[A-Za-z0-9._~%+/-]{1,400}\Z"
"""Excludes credentials, a query, and every character that a shell or a terminal interprets."""

_VersionNumber = Annotated[str, msgspec.Meta(pattern=r"\A[0-9]{1,6}\.[0-9]{1,6}\.[0-9]{1,6}\Z")]
_MachineName = Annotated[str, msgspec.Meta(max_length=32)]


class FeedEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A published version. `architectures` has the `uname -m` of each of its files."""

    version: _VersionNumber
    fixes_vulnerability: bool = False
    architectures: Annotated[tuple[_MachineName, ...], msgspec.Meta(max_length=16)] = ()


class ReleaseFeed(msgspec.Struct, frozen=True, kw_only=True):
    """The document at a feed's URL."""

    releases: Annotated[tuple[FeedEntry, ...], msgspec.Meta(min_length=1, max_length=FEED_RELEASES_MAX)]


class FeedSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The operator's choice of feed. A new `check_id` makes the leader read it at once."""

    url: Annotated[str, msgspec.Meta(pattern=FEED_URL_PATTERN)]
    check_id: str = ""


class FeedStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The result of the last check. After a failure, the entries are still those of the last success."""

    url: str
    check_id: str = ""
    checked_at: float = 0
    latest: FeedEntry | None = None
    latest_security_fix: FeedEntry | None = None
    error: str = ""
    failure_count: int = 0


def version_key(version: str) -> tuple[int, ...]:
    """Return the sort key of a version such as `1.10.0`."""
    return tuple(int(part) for part in version.split("."))
