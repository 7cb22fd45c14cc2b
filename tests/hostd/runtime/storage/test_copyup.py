"""The mount point and the owner of a new volume."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hostd.runtime.storage.copyup import check_mount_points, volume_initializer
from rootfs.errors import NameInvalid


@pytest.mark.needs_root
@pytest.mark.parametrize(("user", "owner"), [("7", (7, 7)), ("7:8,9", (7, 8))])
def test_image_cannot_choose_the_group_of_a_volume(tmp_path: Path, user: str, owner: tuple[int, int]) -> None:
    (tmp_path / "etc").mkdir()
    (tmp_path / "etc/passwd").write_text("app:x:7:9999999999::/:/bin/sh\n")
    (volume := tmp_path / "volume").mkdir()
    fill = volume_initializer([tmp_path], "/data", user)
    assert fill is not None
    fill(volume)
    assert (volume.stat().st_uid, volume.stat().st_gid) == owner


@pytest.mark.needs_root
@pytest.mark.parametrize(("uid", "has_content"), [(0, True), (5, False)])
def test_volume_with_content_or_another_owner_keeps_its_owner(tmp_path: Path, uid: int, has_content: bool) -> None:
    os.chown(tmp_path, uid, uid)
    if has_content:
        (tmp_path / "data").touch()
    assert volume_initializer([tmp_path], "/data", "0:7") is None
    fill = volume_initializer([tmp_path], "/data", "7")
    assert fill is not None
    fill(tmp_path)
    assert tmp_path.stat().st_uid == uid


def test_volume_cannot_be_mounted_on_a_file_of_the_image(tmp_path: Path) -> None:
    (tmp_path / "www").mkdir()
    (tmp_path / "www/index.html").write_bytes(bytes(2**21))
    check_mount_points([tmp_path], ["/www", "/www/index.html", "/missing"])
    with pytest.raises(NameInvalid, match="the image has a file there"):
        check_mount_points([tmp_path], ["/www/index.html"])
