"""The owner of a new volume."""

from __future__ import annotations

from pathlib import Path

import pytest

from hostd.runtime.storage.copyup import volume_initializer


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
