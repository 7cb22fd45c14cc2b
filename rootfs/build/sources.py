"""Choose the Debian archive that images are built from: a configured mirror, this host's, or mmdebstrap's default.

Only `main` of Debian's own suites is used: the release, its updates and its security updates. An image may use a
different release than the host, from the same archives. Third-party sources are recognized by their suite, their
signing key and, if apt has downloaded it, the archive's origin. apt's proxy and CA settings are passed on.

Source: sources.list(5), apt.conf(5), os-release(5), apt-transport-mirror(1), mmdebstrap(1).
"""

from __future__ import annotations

import re
import subprocess
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from rootfs.errors import ImageBuildFailed

KEYRING_DIR = Path(__file__).resolve().parents[1] / "keyring"
"""The archive's keys for Debian 12 and 13, copied unchanged from the package debian-archive-keyring 2025.1."""
DEFAULT_MIRROR = "default"
"""Selects Debian's own archive, even if the host uses a mirror."""
_URL_PATTERN = re.compile(r"^https?://\S+", re.MULTILINE)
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
    """Return a system's Debian release, such as `bookworm`. Raises `ImageBuildFailed`."""
    fields = dict(line.split("=", 1) for line in os_release.read_text().splitlines() if "=" in line)
    if fields.get("ID", "").strip('"') != "debian" or "VERSION_CODENAME" not in fields:
        raise ImageBuildFailed(f"{os_release} names no Debian release", hint="use a released version of Debian")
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


def suite_sources(suite: str, mirror: str = "") -> list[AptSource]:
    """Return the sources of the release `suite`, always with its security updates. Raises `ImageBuildFailed`.

    `mirror` is the setting `image_mirror`. The sources also work inside an image, so they name no file of the host.
    """
    security_suite = f"{suite}-security"
    if mirror == DEFAULT_MIRROR:
        return _default_sources(suite)
    if mirror:
        url, _, security_url = mirror.partition(",")
        urls = {suite: url, f"{suite}-updates": url, security_suite: security_url or f"{url.rstrip('/')}-security"}
        return [AptSource(uri, name, ("main",)) for name, uri in urls.items()]
    sources = list(_host_sources(suite))
    if missing_suites := {suite, security_suite} - {source.suite for source in sources}:
        defaults = _default_sources(suite)
        if suite in missing_suites:
            return defaults
        sources += [source for source in defaults if source.suite == security_suite]
    return sources


def _host_sources(suite: str) -> Iterator[AptSource]:
    """Yield this host's Debian mirrors, if it has any, rewritten for the release `suite`."""
    try:
        host_suite = codename()
        sources = debian_sources(host_suite)
    except (ImageBuildFailed, FileNotFoundError):
        return
    for source in sources:
        scheme, _, path = source.uri.partition(":")
        is_mirror_list = scheme == "mirror+file" and Path(path).is_file()  # as in Debian's cloud images
        if url := _URL_PATTERN.search(Path(path).read_text() if is_mirror_list else source.uri):
            yield AptSource(url[0], source.suite.replace(host_suite, suite), source.components)


def _default_sources(suite: str) -> list[AptSource]:
    """Return the sources that mmdebstrap writes into a tree without packages. This needs no network."""
    skipped_steps = ("--skip=update", "--skip=check/signed-by", "--skip=check/chrootless")
    with tempfile.TemporaryDirectory() as tree:
        command = ["mmdebstrap", "--variant=extract", "--mode=chrootless", *skipped_steps, suite, tree]
        try:
            subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=300, check=True)
        except (OSError, subprocess.SubprocessError) as error:
            raise ImageBuildFailed(
                f"cannot get the address of Debian's archive from mmdebstrap: {error}",
                hint="run `apt-get install mmdebstrap`, or set image_mirror",
            ) from error
        sources = list(_read_all_sources(Path(tree, "etc/apt")))
    if not any(source.suite == f"{suite}-security" for source in sources):
        raise ImageBuildFailed(f"mmdebstrap knows no security updates for Debian {suite}", hint="set image_mirror")
    return sources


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
