"""Download single packages from the npm registry, with little memory.

`npm pack` holds a package in memory, and needs 350 MiB for Node.js. A small server often cannot spare that. So we
ask npm only where its registry is, and stream the downloads to disk with curl.

Source: the npm registry's "Package Metadata" (abbreviated format); W3C Subresource Integrity.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from buildpack.builder import context
from buildpack.builder.errors import BuildError
from buildpack.builder.packs.node import runtime as node

_RELEASE = re.compile(r"[0-9]+\.[0-9]+\.[0-9]+")
_CURL_COMMAND = (
    *("curl", "--fail", "--silent", "--show-error", "--location", "--proto", "=https,http", "--retry", "2"),
    *("--connect-timeout", "30", "--speed-limit", "1", "--speed-time", "120"),  # Give up on a stalled download.
)
_METADATA_OPTIONS = ("--compressed", "--header", "Accept: application/vnd.npm.install-v1+json")


@dataclass(frozen=True)
class NpmArchive:
    """One release of a package. `integrity` lists its checksums, each in the form `sha512-BASE64`."""

    label: str
    url: str
    integrity: str


class NpmRegistry:
    """The registry that the stack's npm uses. Downloads go to `ctx.cache`."""

    def __init__(self, ctx: context.BuildContext) -> None:
        self._ctx = ctx
        self._url = ctx.capture(*node.stack_npm(ctx), "config", "get", "registry").stdout.strip().rstrip("/")

    def releases(self, package: str) -> dict[str, NpmArchive]:
        """Return a package's archives by version, in ascending order and without prereleases. Raises `BuildError`."""
        file = self._fetch(f"{self._url}/{package}", package, _METADATA_OPTIONS)
        archives = {}
        try:
            descriptions = json.loads(file.read_bytes())["versions"]
            for version in sorted(filter(_RELEASE.fullmatch, descriptions), key=node.version_numbers):
                distribution = descriptions[version]["dist"]
                integrity = distribution.get("integrity", "")
                archives[version] = NpmArchive(f"{package} {version}", distribution["tarball"], integrity)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise BuildError(_failure(package), "Its list of versions is malformed. Deploy again.") from error
        return archives

    def download(self, archive: NpmArchive) -> Path:
        """Return the verified file, which the next request replaces. Raises `BuildError`."""
        file = self._fetch(archive.url, archive.label)
        with file.open("rb") as content:
            checksum = base64.b64encode(hashlib.file_digest(content, "sha512").digest()).decode()
        if f"sha512-{checksum}" not in archive.integrity.split():
            raise BuildError(_failure(archive.label), "The file does not have the checksum that the registry lists.")
        return file

    def _fetch(self, url: str, label: str, options: Sequence[str] = ()) -> Path:
        file = self._ctx.cache / "npm-download"
        command = [*_CURL_COMMAND, *options, "--output", str(file), "--url", url]
        self._ctx.run(command, _failure(label), "Check that the nodes can reach that registry.", silent=True)
        return file


def newest_release(releases: Mapping[str, NpmArchive], prefixes: Sequence[str], package: str) -> str:
    """Return the newest version for the first of `prefixes` (such as `24`) that has one. Raises `BuildError`."""
    for prefix in prefixes:
        if matches := [version for version in releases if f"{version}.".startswith(f"{prefix}.")]:
            return matches[-1]
    raise BuildError(_failure(f"{package} {prefixes[0]}"), "It has no such version.")


def _failure(label: str) -> str:
    return f"Failed to download {label} from the npm registry"
