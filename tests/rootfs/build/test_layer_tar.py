"""Tests for writing layer tars: reproducibility, and conversion of overlayfs upper directories."""

import hashlib
import io
import os
import stat
import subprocess
import tarfile
from pathlib import Path

import pytest

from rootfs.build import layer_tar
from rootfs.layers.stream import decompress
from rootfs.layers.unpack import unpack

LOWER_SCRIPT = """
mkdir etc removed bin
chmod 711 bin
echo old | tee etc/changed etc/mode etc/same removed/a removed/b bin/perl
ln bin/perl bin/perl5
"""


def member_modes(path: Path) -> dict[str, int]:
    """Return the names in a layer, with their modes."""
    with path.open("rb") as file, tarfile.open(fileobj=decompress(file), mode="r|") as tar:
        return {member.name: member.mode for member in tar}


def upper_dir_after(tmp_path: Path, script: str) -> Path:
    """Run a script on an overlay of the files in `LOWER_SCRIPT`, and return the upper directory."""
    for name in ("lower", "upper", "work", "root"):
        (tmp_path / name).mkdir()
    subprocess.run(["sh", "-ec", LOWER_SCRIPT], cwd=tmp_path / "lower", check=True, stdout=subprocess.DEVNULL)
    mount = "mount -t overlay overlay -o lowerdir=lower,upperdir=upper,workdir=work,redirect_dir=off root"
    subprocess.run(["unshare", "-m", "sh", "-ec", f"{mount}; cd root; {script}"], cwd=tmp_path, check=True)
    return tmp_path / "upper"


def test_tree_excludes_devices_logs_documentation_and_host_specific_files(tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    names = ["dev/fd", "etc/hostname", "etc/apt/apt.conf.d/99mmdebstrap", "var/log/dpkg.log", "tmp/x"]
    names += ["usr/share/man/man1/ls.1", "usr/share/doc/ls/README", "usr/share/doc/ls/copyright"]
    for name in names:
        (tree / name).parent.mkdir(parents=True, exist_ok=True)
        (tree / name).touch()
    layer_tar.pack_tree(tree, tmp_path / "out")
    assert [name for name in member_modes(tmp_path / "out") if not (tree / name).is_dir()] == [
        "usr/share/doc/ls/copyright"
    ]
    # Some packages link into this directory and fail if it is missing.
    assert "usr/share/man/man1" in member_modes(tmp_path / "out")


@pytest.mark.needs_root
def test_layer_has_correct_size_and_digest(tmp_path: Path) -> None:
    layer = layer_tar.pack_files([("a/b", b"x", 0o644)], tmp_path / "out")
    assert layer.size_bytes == (tmp_path / "out").stat().st_size
    (tmp_path / "unpacked").mkdir()
    unpack(tmp_path / "out", tmp_path / "unpacked", digest=layer.digest)
    assert (tmp_path / "unpacked/a/b").read_bytes() == b"x"


def test_digest_is_independent_of_file_order(tmp_path: Path) -> None:
    files: list[tuple[str, bytes | str, int]] = [("a", b"1", 0o644), ("b/c", b"2", 0o755), ("b/l", "c", 0o777)]
    first = layer_tar.pack_files(files, tmp_path / "1")
    assert layer_tar.pack_files(reversed(files), tmp_path / "2") == first
    assert layer_tar.pack_files([("a", b"1", 0o755), *files[1:]], tmp_path / "3").digest != first.digest


@pytest.mark.needs_root
def test_layer_from_an_upper_directory_contains_changed_files_and_whiteouts(tmp_path: Path) -> None:
    script = "rm -r removed; echo new >etc/changed; chmod 600 etc/mode; echo n >etc/new; echo n >bin/new; rm bin/perl5"
    layer_tar.pack_tree(upper_dir_after(tmp_path, script), tmp_path / "out")
    modes = member_modes(tmp_path / "out")
    assert modes.pop(".wh.removed") == modes.pop("bin/.wh.perl5") == 0o600
    files = {"etc/changed": 0o644, "etc/mode": 0o600, "etc/new": 0o644, "bin/new": 0o644}
    assert modes == {".": 0o755, "etc": 0o755, "bin": 0o711, **files}


@pytest.mark.needs_root
def test_replaced_directory_is_opaque(tmp_path: Path) -> None:
    script = "rm -r removed etc/same; mkdir removed etc/same; echo c >removed/c; rm -r bin; echo file >bin"
    layer_tar.pack_tree(upper_dir_after(tmp_path, script), tmp_path / "out")
    assert sorted(member_modes(tmp_path / "out")) == [
        ".",
        "bin",
        "etc",
        "etc/same",
        "etc/same/.wh..wh..opq",
        "removed",
        "removed/.wh..wh..opq",
        "removed/c",
    ]
    (tmp_path / "unpacked").mkdir()
    unpack(tmp_path / "out", tmp_path / "unpacked")
    assert os.getxattr(tmp_path / "unpacked/removed", "trusted.overlay.opaque") == b"y"


@pytest.mark.needs_root
def test_hard_links_stay_linked(tmp_path: Path) -> None:
    script = "ln bin/perl bin/perl6; echo x >bin/x; ln bin/x bin/y"
    layer_tar.pack_tree(upper_dir_after(tmp_path, script), tmp_path / "out")
    (tmp_path / "unpacked").mkdir()
    unpack(tmp_path / "out", tmp_path / "unpacked")
    assert (tmp_path / "unpacked/bin/perl6").read_text() == "old\n"
    assert (tmp_path / "unpacked/bin/x").stat().st_ino == (tmp_path / "unpacked/bin/y").stat().st_ino


def test_tree_keeps_symlinks_and_omits_owner_names_and_fractions_of_seconds(tmp_path: Path) -> None:
    (tmp_path / "tree/a/b").mkdir(parents=True)
    (tmp_path / "tree/link").symlink_to("a")
    os.mknod(tmp_path / "tree/socket", stat.S_IFSOCK)
    os.utime(tmp_path / "tree/a", (1, 5.5))
    layer = layer_tar.pack_tree(tmp_path / "tree", tmp_path / "out")
    raw = decompress(io.BytesIO((tmp_path / "out").read_bytes())).read()
    assert layer.diff_id == f"sha256:{hashlib.sha256(raw).hexdigest()}"
    with tarfile.open(fileobj=io.BytesIO(raw)) as tar:
        assert tar.getnames() == [".", "a", "a/b", "link"]
        member = tar.getmember("a")
        assert (member.mtime, member.uname, member.gname) == (5, "", "")


def test_listed_files_get_their_parents_and_link_targets(tmp_path: Path) -> None:
    layer_tar.pack_files([("a/b/link", "target", 0)], tmp_path / "out")
    assert member_modes(tmp_path / "out") == {".": 0o755, "a": 0o755, "a/b": 0o755, "a/b/link": 0o777}
    assert b"target" in decompress(io.BytesIO((tmp_path / "out").read_bytes())).read()
