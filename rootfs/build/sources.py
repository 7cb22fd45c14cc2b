"""Read this host's apt configuration, so that images are built from the same Debian archive.

Only `main` of Debian's own suites is used: the release, its updates and its security updates. An image may use a
different release than the host, from the same archives. Third-party sources are recognized by their suite, their
signing key and, if apt has downloaded it, the archive's origin. apt's proxy and CA settings are passed on.

Source: sources.list(5), apt.conf(5), os-release(5).
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

from rootfs.errors import ImageBuildFailed

_ONE_LINE_PATTERN = re.compile(
    r"deb\s+(?:\[(?P<options>[^\]]*)\]\s+)?(?P<uri>\S+)\s+(?P<suite>\S+)\s+(?P<components>.+)"
)
_NETWORK_OPTION_PATTERN = re.compile(r"Acquire::(https?::.*|Retries|ForceIPv[46]) ", re.IGNORECASE)


@dataclass(frozen=True)
class AptSource:
    """One suite of one archive."""

    uri: str
    suite: str
    components: tuple[str, ...]
    signed_by: str = ""

    def line(self) -> str:
        """Return the line for sources.list, with `main` only."""
        options = f"[signed-by={self.signed_by}] " if self.signed_by else ""
        return f"deb {options}{self.uri} {self.suite} main"


def codename(os_release: Path = Path("/etc/os-release")) -> str:
    """Return the host's Debian release, such as `bookworm`. Raises `ImageBuildFailed`."""
    fields = dict(line.split("=", 1) for line in os_release.read_text().splitlines() if "=" in line)
    if fields.get("ID", "").strip('"') != "debian" or "VERSION_CODENAME" not in fields:
        raise ImageBuildFailed("building images requires Debian", hint="run this on Debian 12 or newer")
    return fields["VERSION_CODENAME"].strip('"')


def debian_sources(
    suite: str, apt: Path = Path("/etc/apt"), lists: Path = Path("/var/lib/apt/lists")
) -> list[AptSource]:
    """Return this host's official Debian sources, in configuration order. Raises `ImageBuildFailed`."""
    suites = (suite, f"{suite}-updates", f"{suite}-security", f"{suite}/updates")
    official_sources: list[AptSource] = []
    for source in _read_all_sources(apt):
        is_official = source.suite in suites and "main" in source.components and _is_from_debian(source, lists)
        if is_official and source not in official_sources:
            official_sources.append(source)
    if not any(source.suite == suite for source in official_sources):
        raise ImageBuildFailed(
            f"apt has no source for Debian {suite} main",
            hint=f"add Debian {suite} to /etc/apt/sources.list, then run `apt-get update`",
        )
    return official_sources


def suite_sources(suite: str) -> list[AptSource]:
    """Return this host's Debian sources, rewritten for the release `suite`.

    Raises:
        ImageBuildFailed: The host does not run Debian, or apt has no source for the host's release.
    """
    host_suite = codename()
    return [replace(source, suite=source.suite.replace(host_suite, suite)) for source in debian_sources(host_suite)]


def _is_from_debian(source: AptSource, lists: Path) -> bool:
    if source.signed_by and not Path(source.signed_by).name.startswith("debian-archive-"):
        return False
    stem = re.sub(r"^[a-z+]+://", "", source.uri).strip("/").replace("/", "_")
    for name in ("InRelease", "Release"):
        path = lists / f"{stem}_dists_{source.suite.replace('/', '_')}_{name}"
        if path.is_file():
            return re.search(r"^Origin: Debian$", path.read_text(errors="replace"), re.MULTILINE) is not None
    return True


def _read_all_sources(apt: Path) -> Iterator[AptSource]:
    list_files = [apt / "sources.list", *sorted((apt / "sources.list.d").glob("*.list"))]
    for path in list_files:
        if path.is_file():
            yield from _read_one_line(path.read_text())
    for path in sorted((apt / "sources.list.d").glob("*.sources")):
        yield from _read_deb822(path.read_text())


def _read_one_line(text: str) -> Iterator[AptSource]:
    for line in text.splitlines():
        match = _ONE_LINE_PATTERN.fullmatch(line.split("#")[0].strip())
        if match:
            options = dict(part.split("=", 1) for part in (match["options"] or "").split() if "=" in part)
            yield AptSource(
                match["uri"], match["suite"], tuple(match["components"].split()), options.get("signed-by", "")
            )


def _read_deb822(text: str) -> Iterator[AptSource]:
    for stanza in re.split(r"\n\s*\n", text):
        fields: dict[str, str] = {}
        name = ""
        for line in stanza.splitlines():
            if line.startswith("#"):
                continue
            if line[:1].isspace():
                fields[name] = fields.get(name, "") + "\n" + line.strip()
            elif ":" in line:
                name, value = line.split(":", 1)
                name = name.lower()
                fields[name] = value.strip()
        if "deb" not in fields.get("types", "").split() or fields.get("enabled", "yes").lower() == "no":
            continue
        signed_by = fields.get("signed-by", "")
        for uri in fields.get("uris", "").split():
            for suite in fields.get("suites", "").split():
                components = tuple(fields.get("components", "").split())
                yield AptSource(uri, suite, components, signed_by)


def apt_options() -> list[str]:
    """Return apt's network settings (proxy, CA, retries) as lines of apt.conf."""
    result = subprocess.run(
        ["apt-config", "dump", "--no-empty", "--format", '%F "%v";%n', "Acquire"],
        capture_output=True,
        text=True,
        check=True,
    )
    return [line.rstrip(";") for line in result.stdout.splitlines() if _NETWORK_OPTION_PATTERN.match(line)]
