"""The files of this checkout."""

from __future__ import annotations

import hashlib

from vagrant.lab.sandbox import ROOT, sh

PACKAGES = ("buildpack", "controller", "discovery", "hostd", "netns", "rootfs", "router")


def content_digest(*pathspecs: str) -> str:
    """Return a short digest of the files that match git pathspecs, including uncommitted changes and new files."""
    listing = sh("git", "-C", str(ROOT), "ls-files", "-z", "--cached", "--others", "--exclude-standard", *pathspecs)
    digest = hashlib.sha256()
    for name in sorted(listing.split("\0")):
        if (ROOT / name).is_file():
            digest.update(f"{name}\0".encode() + hashlib.sha256((ROOT / name).read_bytes()).digest())
    return digest.hexdigest()[:12]
