"""Write the release feed for a directory of release files.

The versions come from the changelog. A version fixes a vulnerability if its entry has a section "Security".
"""

from __future__ import annotations

import re
from pathlib import Path

import msgspec

from controller.model.release_feed import FEED_RELEASES_MAX, FeedEntry, ReleaseFeed

_CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"


def write_feed(directory: Path, changelog: Path = _CHANGELOG) -> Path:
    """Write `releases.json` into `directory`, and return its path."""
    entries = []
    for section in changelog.read_text().split("\n## "):
        if heading := re.match(r"(\d+\.\d+\.\d+) - ", section):
            files = sorted(directory.glob(f"hostd-{heading[1]}-*.run"))
            architectures = tuple(file.stem.rpartition("-")[2] for file in files)
            is_fix = "### Security" in section.splitlines()
            entries.append(FeedEntry(version=heading[1], fixes_vulnerability=is_fix, architectures=architectures))
    feed = ReleaseFeed(releases=tuple(entries[:FEED_RELEASES_MAX]))
    path = directory / "releases.json"
    path.write_bytes(msgspec.json.format(msgspec.json.encode(feed), indent=1) + b"\n")
    return path
