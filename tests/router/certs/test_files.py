"""The certificate files with which HAProxy starts."""

from __future__ import annotations

from pathlib import Path

from router.certs.files import CrtListEntry, write_certificates


def test_keys_are_private_and_removed_once_unused(tmp_path: Path) -> None:
    directory, crt_list = tmp_path / "certs", tmp_path / "list"
    directory.mkdir()
    (directory / "default.pem").write_text("default")
    for names in ("ab", "bc"):
        write_certificates(directory, crt_list, [CrtListEntry(f"{directory}/{n}", f"{n}.test", n) for n in names])
    assert {path.read_text() for path in directory.iterdir()} == {"default", "b", "c"}
    assert crt_list.read_text().replace(f"{directory}/", "") == "default.pem\nb b.test\nc c.test\n"
    assert (directory / "c").stat().st_mode & 0o077 == 0
