"""Tests for selecting Debian's official sources from apt's configuration."""

from functools import partial
from pathlib import Path

import pytest

from rootfs.build import sources
from rootfs.errors import ImageBuildFailed

DEB822_SOURCES = """Types: deb
# a comment
URIs: http://archive.invalid/debian
Suites: bookworm bookworm-updates
Components: main contrib
Signed-By: /usr/share/keyrings/debian-archive-keyring.gpg

Types: deb deb-src
URIs: http://archive.invalid/security
Suites: bookworm-security
Components: main

Types: deb
URIs: http://vendor.invalid/apt
Suites: bookworm
Components: main
Signed-By:
 -----BEGIN PGP PUBLIC KEY BLOCK-----
 .
 abc
 -----END PGP PUBLIC KEY BLOCK-----

Enabled: no
Types: deb
URIs: http://off.invalid/debian
Suites: bookworm
Components: main
"""
ONE_LINE_SOURCES = """# deb http://comment.invalid bookworm main
deb [arch=amd64 signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://archive.invalid/one bookworm main
deb [signed-by=/etc/apt/keyrings/vendor.gpg] http://vendor.invalid/two bookworm main
deb http://vendor.invalid/three bookworm stable
deb http://vendor.invalid/four cloud-bookworm main
deb http://unkeyed.invalid/five bookworm main
deb-src http://archive.invalid/one bookworm main
"""


@pytest.fixture
def apt_dir(tmp_path: Path) -> Path:
    (tmp_path / "sources.list.d").mkdir()
    return tmp_path


def selected_sources(apt_dir: Path, lists_dir: Path | None = None) -> list[tuple[str, str]]:
    return [
        (source.uri, source.suite)
        for source in sources.debian_sources("bookworm", apt_dir, lists_dir or apt_dir / "lists")
    ]


def test_release_updates_and_security_suites_are_read_from_deb822_sources(apt_dir: Path) -> None:
    (apt_dir / "sources.list.d/debian.sources").write_text(DEB822_SOURCES)
    assert selected_sources(apt_dir) == [
        ("http://archive.invalid/debian", "bookworm"),
        ("http://archive.invalid/debian", "bookworm-updates"),
        ("http://archive.invalid/security", "bookworm-security"),
    ]
    lines = [source.line() for source in sources.debian_sources("bookworm", apt_dir, apt_dir / "lists")]
    key = "/usr/share/keyrings/debian-archive-keyring.gpg"
    assert lines[0] == f"deb [signed-by={key}] http://archive.invalid/debian bookworm main"
    assert lines[2] == "deb http://archive.invalid/security bookworm-security main"


def test_one_line_sources_of_vendors_are_skipped(apt_dir: Path) -> None:
    (apt_dir / "sources.list").write_text(ONE_LINE_SOURCES)
    assert selected_sources(apt_dir) == [
        ("http://archive.invalid/one", "bookworm"),
        ("http://unkeyed.invalid/five", "bookworm"),
    ]


def test_archive_with_another_origin_is_skipped(apt_dir: Path) -> None:
    (apt_dir / "sources.list").write_text(ONE_LINE_SOURCES)
    lists_dir = apt_dir / "lists"
    lists_dir.mkdir()
    (lists_dir / "unkeyed.invalid_five_dists_bookworm_InRelease").write_text("Origin: vendor\nSuite: bookworm\n")
    (lists_dir / "archive.invalid_one_dists_bookworm_InRelease").write_text("Origin: Debian\nSuite: stable\n")
    assert selected_sources(apt_dir, lists_dir) == [("http://archive.invalid/one", "bookworm")]


def test_missing_source_for_the_release_is_reported(apt_dir: Path) -> None:
    (apt_dir / "sources.list").write_text("deb http://vendor.invalid bookworm-updates main\n")
    with pytest.raises(ImageBuildFailed, match="bookworm"):
        selected_sources(apt_dir)


def test_codename_is_read_from_os_release_and_other_distributions_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / "os-release"
    path.write_text('ID=debian\nVERSION_CODENAME=bookworm\nNAME="Debian GNU/Linux"\n')
    assert sources.codename(path) == "bookworm"
    path.write_text("ID=fedora\n")
    with pytest.raises(ImageBuildFailed):
        sources.codename(path)


@pytest.fixture
def host(apt_dir: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory that holds the host's `os-release` and its apt configuration."""
    (apt_dir / "os-release").write_text("ID=debian\nVERSION_CODENAME=bookworm\n")
    monkeypatch.setattr(sources, "codename", partial(sources.codename, apt_dir / "os-release"))
    monkeypatch.setattr(sources, "debian_sources", partial(sources.debian_sources, apt=apt_dir))
    return apt_dir


def test_hosts_mirror_is_used_without_its_files_and_gains_security_updates(host: Path) -> None:
    (host / "mirrors").write_text("# comment\nhttps://a.invalid/debian\tpriority:1\nhttps://b.invalid\n")
    (host / "sources.list").write_text(
        f"deb [signed-by=/debian-archive-keyring.gpg] mirror+file://{host}/mirrors bookworm main\n"
        "deb file:/media/dvd bookworm main\n"
    )
    release, security = sources.suite_sources("trixie")
    assert (release.line(), security.suite) == ("deb https://a.invalid/debian trixie main", "trixie-security")


@pytest.mark.parametrize(
    ("system", "suite", "mirror"), [("ubuntu", "noble", ""), ("debian", "bookworm", sources.DEFAULT_MIRROR)]
)
def test_default_archive_replaces_the_hosts(host: Path, system: str, suite: str, mirror: str) -> None:
    (host / "os-release").write_text(f"ID={system}\nVERSION_CODENAME={suite}\n")
    (host / "sources.list").write_text(f"deb http://a.invalid {suite} main\n")
    selected = sources.suite_sources("trixie", mirror)
    assert [source.suite for source in selected] == ["trixie", "trixie-updates", "trixie-security"]
    assert not any(source.signed_by or "invalid" in source.uri for source in selected)


def test_configured_mirror_has_a_security_archive() -> None:
    url = "http://a.invalid/debian"
    assert [source.uri for source in sources.suite_sources("trixie", url)] == [url, url, f"{url}-security"]
    assert sources.suite_sources("trixie", f"{url},http://b.invalid")[-1].uri == "http://b.invalid"


def test_duplicate_and_source_only_entries_are_skipped(apt_dir: Path) -> None:
    (apt_dir / "sources.list.d/a.list").write_text(
        "deb http://a.invalid bookworm main\n" * 2 + "deb http://b.invalid bookworm contrib # main"
    )
    (apt_dir / "sources.list.d/c.sources").write_text(
        "Types: deb-src\nURIs: http://c.invalid\nSuites: bookworm\nComponents: main"
    )
    assert selected_sources(apt_dir) == [("http://a.invalid", "bookworm")]


@pytest.mark.parametrize("text", ["ID=ubuntu\nVERSION_CODENAME=noble", "ID=debian\n\n"])
def test_codename_needs_a_named_debian_release(tmp_path: Path, text: str) -> None:
    (tmp_path / "os-release").write_text(text)
    with pytest.raises(ImageBuildFailed, match="names no Debian release"):
        sources.codename(tmp_path / "os-release")
