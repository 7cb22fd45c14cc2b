from __future__ import annotations

import hashlib
import io
import os
import socket
import tarfile
from pathlib import Path

import pytest
import zstandard

from buildpack.builder import slug
from buildpack.builder.errors import BuildError
from hostd.types.limits import MIB
from rootfs.layers.stream import UnpackLimits

UNPACKED_MAX_BYTES = 64 * MIB


def _members(path: Path) -> dict[str, tarfile.TarInfo]:
    raw = zstandard.ZstdDecompressor().decompressobj().decompress(path.read_bytes())
    with tarfile.open(fileobj=io.BytesIO(raw)) as tar:
        return {member.name: member for member in tar.getmembers()}


def test_slug_contains_app_owned_by_root(tmp_path: Path) -> None:
    app = tmp_path / "x"
    (app / "bin").mkdir(parents=True)
    (app / "bin" / "run").write_text("#!/bin/sh")
    (app / "bin" / "run").chmod(0o4711)
    (app / "data").write_text("x")
    (app / "data").chmod(0o600)
    os.utime(app / "data", (1000, 1000))
    (app / "link").symlink_to("/etc/passwd")
    (app / "Ünïcode").mkdir(mode=0o700)
    packed_slug = slug.pack(app, tmp_path / "slug", UNPACKED_MAX_BYTES)
    members = _members(tmp_path / "slug")
    assert list(members) == ["app", "app/bin", "app/bin/run", "app/data", "app/link", "app/Ünïcode"]
    assert {(member.uid, member.gid, member.uname) for member in members.values()} == {(0, 0, "")}
    modes = {name: oct(member.mode) for name, member in members.items() if not member.issym()}
    assert modes["app"] == modes["app/bin"] == modes["app/bin/run"] == modes["app/Ünïcode"] == "0o755"
    assert modes["app/data"] == "0o644"
    assert members["app/link"].linkname == "/etc/passwd"
    assert members["app/data"].mtime == 1000
    assert packed_slug.digest == "sha256:" + hashlib.sha256((tmp_path / "slug").read_bytes()).hexdigest()
    assert packed_slug.size_bytes == (tmp_path / "slug").stat().st_size


def test_debian_packages_are_at_root_and_hard_links_are_preserved(tmp_path: Path) -> None:
    app = tmp_path / "x"
    (app / ".hostd" / "system" / "usr").mkdir(parents=True)
    (app / ".hostd" / "system" / "usr" / "tool").write_text("x" * 200)
    (app / ("long" * 50)).symlink_to("./app")
    (app / "tool").hardlink_to(app / ".hostd" / "system" / "usr" / "tool")
    slug.pack(app, tmp_path / "slug", UNPACKED_MAX_BYTES)
    members = _members(tmp_path / "slug")
    assert list(members) == ["app", "app/.hostd", "usr", "usr/tool", f"app/{'long' * 50}", "app/tool"]
    assert members["app/tool"].islnk()
    assert members["app/tool"].linkname == "usr/tool"
    assert members[f"app/{'long' * 50}"].linkname == "./app"


def test_pipes_and_sockets_are_omitted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    app = tmp_path / "x"
    app.mkdir()
    os.mkfifo(app / "pipe")
    monkeypatch.chdir(app)
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind("socket")
        slug.pack(app, tmp_path / "slug", UNPACKED_MAX_BYTES)
    assert list(_members(tmp_path / "slug")) == ["app"]


def test_packing_is_reproducible(tmp_path: Path) -> None:
    app = tmp_path / "x"
    app.mkdir()
    for name in ("b", "a", "c"):
        (app / name).write_text(name)
    assert (
        slug.pack(app, tmp_path / "1", UNPACKED_MAX_BYTES).digest
        == slug.pack(app, tmp_path / "2", UNPACKED_MAX_BYTES).digest
    )


def test_slug_above_host_limits_is_refused_before_upload(tmp_path: Path) -> None:
    app = tmp_path / "x"
    app.mkdir()
    (app / "zeros").write_bytes(b"")
    os.truncate(app / "zeros", 2 * MIB)
    assert slug.pack(app, tmp_path / "slug", 4 * MIB).size_bytes < 10_000
    with pytest.raises(BuildError, match=r"more than 1\.0M unpacked") as caught:
        slug.pack(app, tmp_path / "slug", MIB)
    assert ".slugignore" in caught.value.hint
    (app / "zeros").unlink()
    entries_max = UnpackLimits.from_disk_space(MIB).entries_max
    for number in range(entries_max - 1):
        (app / f"{number}").touch()
    slug.pack(app, tmp_path / "slug", MIB)
    (app / "one-more").touch()
    with pytest.raises(BuildError, match=f"more than {entries_max} files and directories"):
        slug.pack(app, tmp_path / "slug", MIB)
