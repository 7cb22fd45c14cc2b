"""Tests for resolving users and paths in an image's layers, as overlayfs would and without reading the host."""

import os
import resource
import stat
import tarfile
from pathlib import Path

import pytest

from rootfs.errors import NameInvalid
from rootfs.layers.lookup import ResolvedPath, find, read
from rootfs.layers.unpack import unpack
from rootfs.passwd import PasswdUser, find_user
from tests.rootfs.tars import directory, file, link, save_blob, tar_of

pytestmark = pytest.mark.needs_root

PASSWD = b"root:x:0:0::/root:/bin/sh\nbroken\napp:x:1001:1002::/srv:/bin/sh\n-:x:x:1::/:/\nrel:x:7:7::home:/\n"
GROUP = b"staff:x:50:app\nbroken\nown:x:1002:app\ncert:x:101:root,app\nempty:x:9:\nstaff:x:51:\n"


def unpack_layers(tmp_path: Path, *contents: bytes) -> list[Path]:
    paths = []
    for index, content in enumerate(contents):
        path = tmp_path / f"layer{index}"
        path.mkdir()
        unpack(save_blob(tmp_path, content)[0], path)
        paths.append(path)
    return paths


@pytest.mark.parametrize(
    ("text", "user"),
    [
        ("app", PasswdUser(uid=1001, gid=1002, home="/srv", groups=(50, 101))),
        ("1001", PasswdUser(uid=1001, gid=1002, home="/srv", groups=(50, 101))),
        ("app:", PasswdUser(uid=1001, gid=1002, home="/srv", groups=(50, 101))),
        ("app:staff", PasswdUser(uid=1001, gid=50, home="/srv")),
        ("app:7", PasswdUser(uid=1001, gid=7, home="/srv")),
        ("2000", PasswdUser(uid=2000, gid=0)),
        ("2000:staff", PasswdUser(uid=2000, gid=50)),
        ("rel", PasswdUser(uid=7, gid=7)),
        ("root", PasswdUser(uid=0, gid=0, home="/root", groups=(101,))),
        ("", PasswdUser(uid=0, gid=0, home="/root", groups=(101,))),
        ("1000620000", PasswdUser(uid=1000620000, gid=0)),
    ],
)
def test_user_is_resolved_by_name_or_number(tmp_path: Path, text: str, user: PasswdUser) -> None:
    paths = unpack_layers(tmp_path, tar_of(file("etc/passwd", PASSWD), file("etc/group", GROUP)))
    assert find_user(paths, text) == user


@pytest.mark.parametrize("text", ["nobody", "app:nogroup", "a/b", "a b", "app:staff:x", "x" * 300, "-"])
def test_unknown_or_malformed_user_is_rejected(tmp_path: Path, text: str) -> None:
    with pytest.raises(NameInvalid):
        find_user(unpack_layers(tmp_path, tar_of(file("etc/passwd", PASSWD), file("etc/group", GROUP))), text)


def test_upper_layers_and_whiteouts_hide_lower_files(tmp_path: Path) -> None:
    lower_layer = tar_of(
        file("etc/passwd", PASSWD), file("etc/group", GROUP), file("opt/x", b"low"), file("d/f", b"low")
    )
    changed_layer = tar_of(file("etc/passwd", b"app:x:5:6::/:\n"))
    whiteout_layer = tar_of(file("etc/.wh.group"), file("opt/.wh..wh..opq"), file("d", b"now a file"))
    assert find_user(unpack_layers(tmp_path, lower_layer, changed_layer), "app:6") == PasswdUser(uid=5, gid=6, home="/")
    (tmp_path / "again").mkdir()
    paths = unpack_layers(tmp_path / "again", lower_layer, whiteout_layer)
    assert read(paths, "etc/passwd") == PASSWD
    assert (read(paths, "etc/group"), read(paths, "opt/x"), read(paths, "d/f")) == (b"", b"", b"")
    assert read(paths, "d") == b"now a file"


@pytest.mark.parametrize(
    ("members", "content"),
    [
        ([link("etc/passwd", "/usr/lib/passwd"), file("usr/lib/passwd", PASSWD)], PASSWD),
        ([link("etc", "usr/etc"), file("usr/etc/passwd", PASSWD)], PASSWD),
        ([link("etc/passwd", "../../../../usr/passwd"), file("usr/passwd", PASSWD)], PASSWD),
        ([link("etc/passwd", "/etc/shadow")], b""),
        ([link("etc/passwd", "../../../../../../../../etc/passwd"), directory("x")], None),
        ([link("etc/passwd", "passwd")], None),
        ([link("etc", "/proc/self/root/etc")], b""),
        ([directory("etc/passwd")], b""),
        ([file("etc", b"x")], b""),
        ([file("etc/passwd", b"x" * 2_000_000)], None),
    ],
)
def test_symlinks_cannot_escape_the_image(
    tmp_path: Path, members: list[tuple[tarfile.TarInfo, bytes]], content: bytes | None
) -> None:
    paths = unpack_layers(tmp_path, tar_of(*members))
    if content is None:
        with pytest.raises(NameInvalid):
            read(paths, "etc/passwd")
    else:
        assert read(paths, "etc/passwd") == content


def test_fifo_does_not_block_a_read(tmp_path: Path) -> None:
    (layer_dir,) = unpack_layers(tmp_path, tar_of(directory("etc")))
    os.mkfifo(layer_dir / "etc/passwd")
    assert read([layer_dir], "etc/passwd") == b""


def test_find_resolves_symlinks(tmp_path: Path) -> None:
    lower_layer = tar_of(
        directory("usr/lib"), link("lib", "usr/lib"), file("usr/lib/f", b"f"), link("dangling", "/usr/no/../such")
    )
    paths = unpack_layers(tmp_path, lower_layer, tar_of(file("usr/lib/g", b"g")))
    assert find(paths, "/lib/f") == ResolvedPath("usr/lib/f", stat.S_IFREG, b"f", paths[0])
    assert find(paths, "lib/g") == ResolvedPath("usr/lib/g", stat.S_IFREG, b"g", paths[1])
    assert find(paths, "lib/") == ResolvedPath("usr/lib", stat.S_IFDIR)
    assert (find(paths, "lib/x/y"), find(paths, "dangling")) == (ResolvedPath("usr/lib/x/y"), ResolvedPath("usr/such"))
    assert (find(paths, "lib/f/x"), find(paths, "/..")) == (ResolvedPath("usr/lib/f/x"), ResolvedPath("", stat.S_IFDIR))


def test_lookup_in_many_layers_cannot_exhaust_descriptors(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "etc").symlink_to("a/../" * 100)
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, limits[1]))
    try:
        with pytest.raises(NameInvalid, match="too many directories"):
            read([tmp_path] * 127, "etc/passwd")
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.parametrize(
    ("passwd", "group", "expected"),
    [
        (b"a:x:7:8:", b"", PasswdUser(uid=7, gid=0)),
        (b"a:x:7:x::/a\nb:x:007:8::/b", b"g:x:x:b\nh:x:5\ni:x:6:b\r", PasswdUser(uid=7, gid=8, home="/b", groups=(6,))),
        (b"a:x:7:8::/\0", b"", PasswdUser(uid=7, gid=8)),
        (b"a:x:7:8::" + b"/" * 4096, b"", PasswdUser(uid=7, gid=8)),
        (
            b"a:x:7:99::",
            b"".join(b"%d:x:%d:a\n" % (n, n) for n in range(70)),
            PasswdUser(uid=7, gid=99, groups=tuple(range(64))),
        ),
    ],
    ids=["short", "malformed", "NUL", "long home", "many groups"],
)
def test_unusable_account_data_is_ignored(tmp_path: Path, passwd: bytes, group: bytes, expected: PasswdUser) -> None:
    paths = unpack_layers(tmp_path, tar_of(file("etc/passwd", passwd), file("etc/group", b"bare:x:99\n" + group)))
    assert (find_user(paths, "7"), find_user(paths, "7:bare").gid) == (expected, 99)
    for text in ("a b", "7:a b"):
        with pytest.raises(NameInvalid, match="invalid user"):
            find_user(paths, text)


def test_lookup_limits_are_inclusive_and_a_directory_hides_a_lower_file(tmp_path: Path) -> None:
    links = [link(str(number + 1), str(number)) for number in range(41)]
    upper = tar_of(file("d/f"), link("d/up", "../d/f"), file(".wh.gone"))
    paths = unpack_layers(tmp_path, tar_of(file("0", bytes(2**20)), file("d"), file("gone"), *links), upper)
    assert (len(read(paths, "40")), read(paths, "a/" * 256)) == (2**20, b"")
    assert find(paths, "d/up") == ResolvedPath("d/f", stat.S_IFREG, b"", paths[1])
    assert find(paths, "gone") == ResolvedPath("gone")
    for path in ("41", "a/" * 257):
        with pytest.raises(NameInvalid, match="too many"):
            find(paths, path)
