"""The archives of `flynn cp`: hostile downloads and interrupted uploads. tests/e2e copies through a real job."""

from __future__ import annotations

import io
import subprocess
import tarfile
from contextlib import suppress
from pathlib import Path
from tarfile import CHRTYPE, DIRTYPE, FIFOTYPE, LNKTYPE, REGTYPE, SYMTYPE
from types import SimpleNamespace

import pytest

from controller.cli.copy import UNPACK_SCRIPT, pack
from controller.cli.extract import extract, local_path, merge
from discovery.kit.cli import CommandFailed


def archive_of(*entries: tuple[str, bytes, str]) -> io.BytesIO:
    stream = io.BytesIO()
    with tarfile.open(fileobj=stream, mode="w") as archive:
        for name, kind, target in entries:
            member = tarfile.TarInfo(name)
            member.type, member.linkname, member.mode = kind, target, 0o6777
            archive.addfile(member)
    return io.BytesIO(stream.getvalue())


@pytest.mark.parametrize(
    "entries",
    [
        [("../new", REGTYPE, "")],
        [("TMP/new", REGTYPE, "")],
        [("a", SYMTYPE, ".."), ("a/new", REGTYPE, "")],
        [("a", SYMTYPE, "../secret"), ("a", REGTYPE, "")],
        [("a", SYMTYPE, "TMP/secret")],
        [("a", LNKTYPE, "../secret")],
        [("a", LNKTYPE, "TMP/secret")],
        [("a", SYMTYPE, "."), ("b", SYMTYPE, "a/../secret")],
        [("a", SYMTYPE, "."), ("a/b", SYMTYPE, "../secret")],
        [("d", DIRTYPE, ""), ("d/a", SYMTYPE, "../secret"), ("b", LNKTYPE, "d/a")],
        [("device", CHRTYPE, ""), ("fifo", FIFOTYPE, ""), ("setuid", REGTYPE, "")],
    ],
)
def test_hostile_archive_reaches_nothing_outside(tmp_path: Path, entries: list[tuple[str, bytes, str]]) -> None:
    root, secret = tmp_path / "root", tmp_path / "secret"
    secret.write_text("secret")
    entries = [(a.replace("TMP", str(tmp_path)), kind, b.replace("TMP", str(tmp_path))) for a, kind, b in entries]
    with suppress(CommandFailed):
        extract(archive_of((".", DIRTYPE, ""), *entries), root, "name")
    assert set(tmp_path.iterdir()) == {root, secret}
    assert (secret.read_text(), secret.stat().st_nlink) == ("secret", 1)
    for path in root.rglob("*"):
        assert path.resolve().is_relative_to(root)
        assert path.is_symlink() or path.is_dir() or path.is_file()
        assert not path.lstat().st_mode & 0o7000


@pytest.mark.parametrize("names", [[".bashrc"], ["report.csv", ".bashrc"]])
def test_job_cannot_send_another_file_than_the_requested_one(tmp_path: Path, names: list[str]) -> None:
    with pytest.raises(CommandFailed, match="unexpected entry"):
        extract(archive_of(*((name, REGTYPE, "") for name in names)), tmp_path / "root", "report.csv")


def test_merge_does_not_follow_a_local_link(tmp_path: Path) -> None:
    for name in ("new/link/planted", "new/a", "old", "outside"):
        (tmp_path / name).mkdir(parents=True)
    (tmp_path / "old/link").symlink_to("../outside")
    with pytest.raises(CommandFailed, match="another kind of file"):
        merge(tmp_path / "new", tmp_path / "old")
    assert [*(tmp_path / "outside").iterdir(), *(tmp_path / "old").iterdir()] == [tmp_path / "old/link"]


@pytest.mark.parametrize(("size_bytes", "expected"), [(514, "old"), (1024, "old"), (None, "new")])
def test_only_a_complete_upload_replaces_a_file(tmp_path: Path, size_bytes: int | None, expected: str) -> None:
    for name in ("old", "new"):
        (tmp_path / name).write_text(name)
    pack(tmp_path / "new", (tmp_path / "tar").open("wb"))
    command = ["sh", "-c", UNPACK_SCRIPT, "sh", "./old", "new"]
    result = subprocess.run(command, input=(tmp_path / "tar").read_bytes()[:size_bytes], cwd=tmp_path, check=False)
    assert (result.returncode == 0, (tmp_path / "old").read_text()) == (size_bytes is None, expected)
    assert {path.name for path in tmp_path.iterdir()} == {"old", "new", "tar"}


def test_name_that_windows_reserves_is_refused(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("controller.cli.extract.sys", SimpleNamespace(platform="win32"))
    with pytest.raises(CommandFailed, match="Windows does not allow the file name 'NUL'"):
        local_path(tmp_path, "logs", "NUL")
