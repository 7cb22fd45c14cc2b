"""Tests for unpacking layers: valid layers are reproduced exactly, and malicious ones are rejected."""

import hashlib
import os
import stat
import tarfile
from pathlib import Path

import pytest

from rootfs.errors import BlobMismatch, LayerInvalid
from rootfs.layers.stream import UnpackLimits
from rootfs.layers.unpack import unpack, validate_layer
from tests.rootfs.tars import compress, device, directory, file, link, save_blob, tar_of

pytestmark = pytest.mark.needs_root  # owners and whiteouts


@pytest.fixture
def target_dir(tmp_path: Path) -> Path:
    path = tmp_path / "target_dir"
    path.mkdir()
    return path


def write_layer_blob(tmp_path: Path, *members: tuple[tarfile.TarInfo, bytes], compression: str = "plain") -> Path:
    return save_blob(tmp_path, compress(tar_of(*members), compression))[0]


@pytest.mark.parametrize("compression", ["plain", "gzip", "zstd"])
def test_files_keep_owner_mode_and_mtime(tmp_path: Path, target_dir: Path, compression: str) -> None:
    large_content = os.urandom(3_000_000)
    members = [
        directory("./"),
        directory("a", mode=0o1777, uid=7),
        file("a/x", large_content, mode=0o4750, uid=1234),
        link("l", "a/x"),
    ]
    members.append(link("a/h", "a/x", is_hard=True))
    assert unpack(write_layer_blob(tmp_path, *members, compression=compression), target_dir) == len(large_content)
    status = (target_dir / "a/x").stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (1234, 1234, 0o4750)
    assert status.st_mtime == (target_dir / "a").stat().st_mtime == 1_600_000_000
    assert stat.S_IMODE((target_dir / "a").stat().st_mode) == 0o1777
    assert (target_dir / "l").readlink() == Path("a/x")
    assert (target_dir / "a/h").stat().st_ino == status.st_ino
    assert (target_dir / "a/x").read_bytes() == large_content


def test_missing_parents_are_created_readable_regardless_of_umask(tmp_path: Path, target_dir: Path) -> None:
    original_umask = os.umask(0o077)
    try:
        unpack(write_layer_blob(tmp_path, file("deep/er/x")), target_dir)
    finally:
        os.umask(original_umask)
    assert stat.S_IMODE((target_dir / "deep").stat().st_mode) == 0o755


def test_whiteouts_are_converted_for_overlayfs(tmp_path: Path, target_dir: Path) -> None:
    members = [file("etc/.wh.deleted"), directory("opaque"), file("opaque/.wh..wh..opq"), file("opaque/new", b"x")]
    members += [file(".wh.both"), directory("both"), file("x/.wh..wh.plnk")]
    unpack(write_layer_blob(tmp_path, *members), target_dir)
    whiteout_status = (target_dir / "etc/deleted").stat()
    assert stat.S_ISCHR(whiteout_status.st_mode)
    assert whiteout_status.st_rdev == 0
    assert os.getxattr(target_dir / "opaque", "trusted.overlay.opaque") == b"y"
    assert os.getxattr(target_dir / "both", "trusted.overlay.opaque") == b"y"
    assert [path.name for path in (target_dir / "x").iterdir()] == []


def test_later_member_of_the_same_name_wins(tmp_path: Path, target_dir: Path) -> None:
    unpack(
        write_layer_blob(tmp_path, file("x", b"1"), file("x", b"2"), directory("d"), directory("d", mode=0o700)),
        target_dir,
    )
    assert (target_dir / "x").read_bytes() == b"2"
    assert stat.S_IMODE((target_dir / "d").stat().st_mode) == 0o700


@pytest.mark.parametrize(
    "members",
    [
        [file("../x")],
        [file("a/../../x")],
        [file("a/.."), file("..")],
        [link("a", "a"), file("a/x")],
        [link("a", "b/../a"), file("a/x")],
        [file("a"), file("a/x")],
        [file("a"), link("b", "a"), file("b/x")],
        [link("h", "/etc/passwd", is_hard=True)],
        [link("h", "../x", is_hard=True)],
        [link("h", "nosuch", is_hard=True)],
        [link("h", "new/x", is_hard=True)],
        [directory("d"), file("d/f"), link("d", "d/f", is_hard=True)],
        [link("s", "h/.."), file("f"), link("h", "s/f", is_hard=True)],
        [file(".wh.deleted"), link("h", "deleted", is_hard=True)],
        [file(".wh..")],
        [file("a/.wh...")],
        [file("a/.wh.")],
        [file("x" * 300)],
    ],
)
def test_malicious_members_are_rejected(
    tmp_path: Path, target_dir: Path, members: list[tuple[tarfile.TarInfo, bytes]]
) -> None:
    with pytest.raises(LayerInvalid):
        unpack(write_layer_blob(tmp_path, *members), target_dir)
    assert not (tmp_path / "x").exists()
    assert all(path.lstat().st_rdev == 0 for path in target_dir.rglob("*"))


def describe_tree(root: Path) -> dict[str, str]:
    """Map each path to its content, its symlink target or its type."""
    kinds = {stat.S_IFDIR: "dir", stat.S_IFCHR: "whiteout"}
    entries = {}
    for path in sorted(root.rglob("*")):
        kind = stat.S_IFMT(path.lstat().st_mode)
        text = f"-> {path.readlink()}" if path.is_symlink() else path.read_text() if path.is_file() else kinds[kind]
        is_opaque = kind == stat.S_IFDIR and "trusted.overlay.opaque" in os.listxattr(path)
        entries[str(path.relative_to(root))] = "opaque" if is_opaque else text
    return entries


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        # Absolute names, as ko and buildpacks write them, and hard links to those names.
        ([file("/app/x", b"x"), link("/h", "/app/x", is_hard=True)], {"app": "dir", "app/x": "x", "h": "x"}),
        ([file("//a/./b/../x", b"x"), file("/../y", b"y")], {"a": "dir", "a/x": "x", "y": "y"}),
        # Device nodes and their hard links are skipped.
        ([device("dev/null"), device("sda", tarfile.BLKTYPE), link("d", "sda", is_hard=True)], {"dev": "dir"}),
        ([file("x", b"x"), device("x"), file("x", b"y")], {"x": "y"}),
        # umoci writes whiteouts for a removed directory and also for its entries.
        ([file("w/.wh.a"), file("w/a/.wh.old"), file("w/a/b/.wh.c")], {"w": "dir", "w/a": "whiteout"}),
        ([file("w/a/b/.wh.c"), file("w/a/.wh.old"), file("w/.wh.a")], {"w": "dir", "w/a": "whiteout"}),
        ([file("w/a/.wh.old"), link("w/a", "b")], {"w": "dir", "w/a": "-> b"}),
        ([link("w/a", "b"), directory("w/b"), file("w/a/.wh.old")], {"w": "dir", "w/a": "-> b", "w/b": "dir"}),
        # A whiteout never hides entries of its own layer, in either order.
        ([file(".wh.a"), file("a/x", b"x")], {"a": "opaque", "a/x": "x"}),
        ([file("a/x", b"x"), file(".wh.a")], {"a": "opaque", "a/x": "x"}),
        ([file("x", b"x"), file(".wh.x")], {"x": "x"}),
        # The later member wins.
        ([directory("d"), file("d/e/f"), file("d", b"x")], {"d": "x"}),
        ([file("d", b"x"), directory("d")], {"d": "dir"}),
        ([link("d", "/etc"), directory("d"), file("d/x", b"x")], {"d": "dir", "d/x": "x"}),
        # Symlinks resolve relative to the image's root.
        ([link("a", "/etc"), file("a/x", b"x")], {"a": "-> /etc", "etc": "dir", "etc/x": "x"}),
        ([link("a", "../.."), file("a/x", b"x")], {"a": "-> ../..", "x": "x"}),
        (
            [directory("u/l"), link("l", "u/l"), file("l/f", b"f"), link("h", "l/f", is_hard=True)],
            {"u": "dir", "u/l": "dir", "l": "-> u/l", "u/l/f": "f", "h": "f"},
        ),
    ],
)
def test_unusual_layers_from_other_tools_are_accepted(
    tmp_path: Path, target_dir: Path, members: list[tuple[tarfile.TarInfo, bytes]], expected: dict[str, str]
) -> None:
    path = write_layer_blob(tmp_path, *members)
    validate_layer(path)
    unpack(path, target_dir)
    assert describe_tree(target_dir) == expected
    assert sorted(path.name for path in tmp_path.iterdir()) == sorted([target_dir.name, path.name])


def test_hard_link_to_a_symlink_does_not_follow_it(tmp_path: Path, target_dir: Path) -> None:
    unpack(write_layer_blob(tmp_path, link("s", "/etc/passwd"), link("h", "s", is_hard=True)), target_dir)
    assert (target_dir / "h").is_symlink()


def test_decompression_bomb_stops_at_the_limit(tmp_path: Path, target_dir: Path) -> None:
    path = write_layer_blob(tmp_path, file("zero", bytes(5_000_000)), compression="zstd")
    assert path.stat().st_size < 10_000
    with pytest.raises(LayerInvalid, match="more than 1000000 bytes"):
        unpack(path, target_dir, limits=UnpackLimits(max_bytes=1_000_000))
    with pytest.raises(LayerInvalid, match="entries"):
        unpack(
            write_layer_blob(tmp_path, *(file(f"f{i}") for i in range(9))),
            target_dir,
            limits=UnpackLimits(entries_max=8),
        )


def test_huge_extended_header_is_rejected_before_it_is_read(tmp_path: Path, target_dir: Path) -> None:
    member = tarfile.TarInfo("pax")
    member.type, member.size = tarfile.XHDTYPE, 2**40
    header = member.tobuf(tarfile.GNU_FORMAT)
    with pytest.raises(LayerInvalid, match="header is too large"):
        unpack(save_blob(tmp_path, header + bytes(1024))[0], target_dir)


def with_headers(name: str, **headers: str) -> tuple[tarfile.TarInfo, bytes]:
    member, content = file(name, b"x")
    member.pax_headers = {key.replace("__", "."): value for key, value in headers.items()}
    return member, content


def test_overlayfs_xattrs_are_dropped(tmp_path: Path, target_dir: Path) -> None:
    member, content = file("d/x", b"x")
    keys = ("trusted.overlay.redirect", "trusted.x", "user.overlay.opaque", "user.overlay.impure")
    member.pax_headers = {f"{kind}.xattr.{key}": "/etc" for key in keys for kind in ("SCHILY", "LIBARCHIVE")}
    unpack(write_layer_blob(tmp_path, (member, content)), target_dir)
    assert os.listxattr(target_dir / "d/x") == []


def test_user_xattrs_and_file_capabilities_are_kept(tmp_path: Path, target_dir: Path) -> None:
    capability = bytes.fromhex("0100000200040000000000000000000000000000")  # cap_net_bind_service+ep
    member, content = file("d/x", b"x", uid=7)
    member.pax_headers = {
        "SCHILY.xattr.user.note": "hi",
        "SCHILY.xattr.security.capability": capability.decode("utf-8", "surrogateescape"),
        "SCHILY.xattr.security.selinux": "any",
    }
    unpack(write_layer_blob(tmp_path, (member, content)), target_dir)
    assert sorted(os.listxattr(target_dir / "d/x")) == ["security.capability", "user.note"]
    assert os.getxattr(target_dir / "d/x", "security.capability") == capability


@pytest.mark.parametrize("value", ["x", "x" * 4000])
def test_invalid_xattr_is_rejected(tmp_path: Path, target_dir: Path, value: str) -> None:
    member, content = file("x", b"x")
    member.pax_headers = {"SCHILY.xattr.security.capability": value}
    with pytest.raises(LayerInvalid, match="attribute"):
        unpack(write_layer_blob(tmp_path, (member, content)), target_dir)


def test_non_utf8_name_is_preserved(tmp_path: Path, target_dir: Path) -> None:
    raw = bytearray(tar_of(file("name-?", b"x")))
    raw[raw.index(b"?")] = 0xFF
    raw[148:156] = b"%06o\0 " % (sum(raw[:148]) + sum(raw[156:512]) + 8 * 32)
    unpack(save_blob(tmp_path, bytes(raw))[0], target_dir)
    assert os.listdir(os.fsencode(target_dir)) == [b"name-\xff"]


def test_sparse_files_are_rejected(tmp_path: Path, target_dir: Path) -> None:
    for headers in (
        {"GNU.sparse.major": "1", "GNU.sparse.minor": "0", "GNU.sparse.realsize": "9" * 18},
        {"GNU.sparse.map": "0,1", "GNU.sparse.size": "5"},
    ):
        member, content = file("x", b"99999999\n")
        member.pax_headers = headers
        with pytest.raises(LayerInvalid, match="sparse"):
            unpack(write_layer_blob(tmp_path, (member, content)), target_dir)
    gnu_member = tarfile.TarInfo("x")
    gnu_member.type = tarfile.GNUTYPE_SPARSE
    with pytest.raises(LayerInvalid, match="sparse"):
        unpack(save_blob(tmp_path, gnu_member.tobuf(tarfile.GNU_FORMAT) + bytes(1024))[0], target_dir)


def test_member_with_negative_size_is_rejected(tmp_path: Path, target_dir: Path) -> None:
    raw = bytearray(tar_of(file("a", b"x"), file("b", b"x")))
    raw[1024 + 124 : 1024 + 136] = b"\xff" * 11 + b"\x00"  # base 256: -256
    raw[1024 + 148 : 1024 + 156] = b"%06o\0 " % (sum(raw[1024:1172]) + sum(raw[1180:1536]) + 8 * 32)
    with pytest.raises(LayerInvalid):
        unpack(save_blob(tmp_path, bytes(raw))[0], target_dir)
    with pytest.raises(LayerInvalid):
        unpack(write_layer_blob(tmp_path, with_headers("x", size="-512")), target_dir)


def test_total_size_of_global_headers_is_limited(tmp_path: Path, target_dir: Path) -> None:
    def header(index: int) -> bytes:
        record = f"{index}=".encode() + b"x" * 60_000 + b"\n"
        record = f"{len(record) + 6} ".encode() + record
        member = tarfile.TarInfo("g")
        member.type, member.size = tarfile.XGLTYPE, len(record)
        return member.tobuf(tarfile.USTAR_FORMAT) + record + bytes(-len(record) % 512)

    with pytest.raises(LayerInvalid, match="names and attributes are too large"):
        unpack(save_blob(tmp_path, b"".join(header(i) for i in range(100, 140)) + bytes(1024))[0], target_dir)


def test_data_after_the_end_of_the_tar_counts_towards_the_limit(tmp_path: Path, target_dir: Path) -> None:
    path, _ = save_blob(tmp_path, compress(tar_of(file("x")) + bytes(5_000_000), "zstd"))
    limits = UnpackLimits(ratio_exempt_bytes=1_000_000, ratio_max=10)
    with pytest.raises(LayerInvalid, match="more than 1000000 bytes"):
        unpack(path, target_dir, diff_id="sha256:" + "0" * 64, limits=limits)


def test_compression_ratio_is_limited_only_above_the_exempt_size(tmp_path: Path, target_dir: Path) -> None:
    path = write_layer_blob(tmp_path, file("zero", bytes(5_000_000)), compression="gzip")
    unpack(path, target_dir, limits=UnpackLimits(ratio_max=1))
    (tmp_path / "other").mkdir()
    with pytest.raises(LayerInvalid, match="more than"):
        unpack(path, tmp_path / "other", limits=UnpackLimits(ratio_max=10, ratio_exempt_bytes=1_000_000))


def test_uncompressed_content_must_match_the_diff_id(tmp_path: Path, target_dir: Path) -> None:
    raw = tar_of(file("x", b"good"))
    path, _ = save_blob(tmp_path, compress(raw, "gzip"))
    unpack(path, target_dir, diff_id="sha256:" + hashlib.sha256(raw).hexdigest())
    with pytest.raises(BlobMismatch, match="the image config lists"):
        validate_layer(path, diff_id="sha256:" + "0" * 64)


def test_hard_link_keeps_its_content_when_its_target_is_replaced(tmp_path: Path, target_dir: Path) -> None:
    members = [file("a", b"old"), link("h", "a", is_hard=True), link("a", "/etc/passwd"), file("b", b"b")]
    unpack(write_layer_blob(tmp_path, *members), target_dir)
    assert (target_dir / "h").read_bytes() == b"old"
    assert (target_dir / "a").is_symlink()


@pytest.mark.parametrize(
    "members",
    [
        [directory("d"), file("d/f"), link("d", "/etc"), link("h", "d/f", is_hard=True)],
        [link("h", "h", is_hard=True)],
        [file("a"), link("a", "a", is_hard=True)],
        [link("s", "x" * 300), file("s/x")],
        [link("s", "")],
        [link("s", "x" * 5000)],
        [file("x/" * 1900 + "y")],
        [(tarfile.TarInfo("."), b"")],
    ],
)
def test_validation_and_unpacking_reject_the_same_layers(
    tmp_path: Path, target_dir: Path, members: list[tuple[tarfile.TarInfo, bytes]]
) -> None:
    path = write_layer_blob(tmp_path, *members)
    with pytest.raises(LayerInvalid):
        validate_layer(path)
    with pytest.raises(LayerInvalid):
        unpack(path, target_dir)


def test_validation_writes_nothing(tmp_path: Path) -> None:
    path = write_layer_blob(tmp_path, directory("d"), file("d/x", b"12345"), link("l", "d/x"), file(".wh.y"))
    before = sorted(tmp_path.rglob("*"))
    assert validate_layer(path) == (5, 4)
    assert sorted(tmp_path.rglob("*")) == before


@pytest.mark.parametrize("length_bytes", [10, 600, 1500])
@pytest.mark.parametrize("compression", ["plain", "gzip", "zstd"])
def test_truncated_layer_is_rejected(tmp_path: Path, target_dir: Path, compression: str, length_bytes: int) -> None:
    content = compress(tar_of(file("x", os.urandom(4000))), compression)[:length_bytes]
    with pytest.raises(LayerInvalid):
        unpack(save_blob(tmp_path, content)[0], target_dir)


def test_content_must_match_the_digest(tmp_path: Path, target_dir: Path) -> None:
    path, digest = save_blob(tmp_path, tar_of(file("x", b"good")))
    unpack(path, target_dir, digest=digest)
    (tmp_path / "other").mkdir()
    path.write_bytes(tar_of(file("x", b"evil")))
    with pytest.raises(BlobMismatch):
        unpack(path, tmp_path / "other", digest=digest)


@pytest.mark.parametrize("header", [{"uid": "99999999999"}, {"mtime": "1e400"}, {"mtime": "nan"}, {"gid": "-7"}])
def test_out_of_range_owner_or_mtime_is_rejected(tmp_path: Path, target_dir: Path, header: dict[str, str]) -> None:
    member, content = file("x", b"x")
    member.pax_headers = header
    with pytest.raises(LayerInvalid):
        unpack(write_layer_blob(tmp_path, (member, content)), target_dir)


def test_extremely_long_path_is_rejected(tmp_path: Path, target_dir: Path) -> None:
    with pytest.raises(LayerInvalid):
        unpack(write_layer_blob(tmp_path, file("d/" * 20_000 + "x")), target_dir)


def test_final_padding_may_be_missing_but_content_may_not(tmp_path: Path) -> None:
    content = tar_of(file("last", b"content"))
    blob, end_offset_bytes = tmp_path / "layer", content.index(b"content") + len(b"content")
    for name in ("complete", "truncated"):
        (tmp_path / name).mkdir()
    blob.write_bytes(content[:end_offset_bytes])
    unpack(blob, tmp_path / "complete")
    assert (tmp_path / "complete/last").read_bytes() == b"content"
    blob.write_bytes(content[: end_offset_bytes - 1])
    with pytest.raises(LayerInvalid):
        unpack(blob, tmp_path / "truncated")


@pytest.mark.parametrize(
    ("allowed", "refused"),
    [
        *(({id: str(2**32 - 2)}, {id: str(2**32 - 1)}) for id in ("uid", "gid")),
        *(({id: "0"}, {id: "-1"}) for id in ("uid", "gid")),
        ({"mtime": str(-(2**34))}, {"mtime": str(-(2**34) - 1)}),
        ({"path": "x" * 255}, {"path": "é" * 128}),
        ({"path": "x/" * 1791 + "xx"}, {"path": "x/" * 1791 + "xé"}),
        ({"path": "..x"}, {"path": "x\0y"}),
        ({"linkpath": "x" * 4095}, {"linkpath": "x" * 4096}),
        ({"linkpath": "x"}, {"linkpath": "x\0y"}),
        ({"SCHILY.xattr.user.a": "x" * 3072}, {"SCHILY.xattr.user.a": "x" * 3073}),
        ({"SCHILY.xattr.user." + "a" * 250: "x"}, {"SCHILY.xattr.user." + "a" * 251: "x"}),
    ],
)
def test_validation_enforces_the_kernels_limits_exactly(
    tmp_path: Path, allowed: dict[str, str], refused: dict[str, str]
) -> None:
    member, content = link("name", "target")
    member.pax_headers = allowed
    assert validate_layer(write_layer_blob(tmp_path, (member, content)), limits=UnpackLimits(entries_max=1)) == (0, 1)
    member.pax_headers = refused
    with pytest.raises(LayerInvalid):
        validate_layer(write_layer_blob(tmp_path, (member, content)))


@pytest.mark.parametrize(
    ("members", "expected"),
    [
        ([file("a/.wh..wh.plnk/1")], {}),
        ([directory("a"), file(".wh.a")], {"a": "opaque"}),
        ([file("a/.wh.x"), file("a/x", b"x"), file(".wh.a")], {"a": "opaque", "a/x": "x"}),
        ([link("a/l", "/"), file("a/l/x", b"x")], {"a": "dir", "a/l": "-> /", "x": "x"}),
        ([link("a/b/l", "./.."), file("a/b/l/x", b"x")], {"a": "dir", "a/b": "dir", "a/b/l": "-> ..", "a/x": "x"}),
    ],
)
def test_whiteouts_and_nested_symlinks_follow_overlayfs(
    tmp_path: Path, target_dir: Path, members: list[tuple[tarfile.TarInfo, bytes]], expected: dict[str, str]
) -> None:
    unpack(write_layer_blob(tmp_path, *members), target_dir)
    assert describe_tree(target_dir) == expected


def test_fifo_keeps_its_attributes_despite_a_symlink_to_it(tmp_path: Path, target_dir: Path) -> None:
    fifo, _ = file("pipe", mode=0o640, uid=7)
    fifo.type, fifo.gid = tarfile.FIFOTYPE, 8
    unpack(write_layer_blob(tmp_path, (fifo, b""), (fifo, b""), link("link", "pipe")), target_dir)
    status = (target_dir / "pipe").stat()
    assert (status.st_mode, status.st_uid, status.st_gid, status.st_mtime) == (stat.S_IFIFO | 0o640, 7, 8, fifo.mtime)
    with pytest.raises(LayerInvalid, match="unknown type"):
        validate_layer(write_layer_blob(tmp_path, device("x", b"Z")))


def test_digests_cover_all_frames_and_trailing_data_up_to_the_exact_limit(tmp_path: Path) -> None:
    raw = tar_of(file("x", b"x")) + bytes(2**21)
    plain, diff_id = save_blob(tmp_path, raw)
    assert validate_layer(plain, digest=diff_id) == (1, 1)
    frames, digest = save_blob(tmp_path, compress(raw[:100], "zstd") + compress(raw[100:], "zstd"))
    assert validate_layer(frames, digest=digest, diff_id=diff_id, limits=UnpackLimits.from_disk_space(len(raw))) == (
        1,
        1,
    )
    limits = UnpackLimits(max_bytes=100, ratio_max=10, ratio_exempt_bytes=20)
    assert [limits.unpacked_max_bytes(size_bytes) for size_bytes in (1, 5, 11)] == [20, 50, 100]
