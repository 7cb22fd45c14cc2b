"""The sysctl helpers that need no privileges."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

from netns import sysctls
from netns.errors import KernelError


@pytest.mark.parametrize(
    ("current", "expected"),
    [("", "10-19"), ("10-19", "10-19"), ("1,5-30", "1,5-30"), ("11-19", "11-19,10-19"), ("10-18", "10-18,10-19")],
)
def test_port_range_is_added_unless_it_is_covered(current: str, expected: str) -> None:
    assert sysctls.with_port_ranges(range(10, 20))(current) == expected


@pytest.mark.parametrize("backup", ["{", '{"ipv4/no_such_sysctl": "1"}'])
def test_restore_ignores_a_torn_backup_and_a_vanished_sysctl(tmp_path: Path, backup: str) -> None:
    (tmp_path / "backup").write_text(backup)
    sysctls.restore(tmp_path / "backup")
    assert not (tmp_path / "backup").exists()


def test_failed_write_names_the_sysctl() -> None:
    with pytest.raises(KernelError, match="missing/sysctl") as caught:
        sysctls.write("missing/sysctl", "1")
    assert caught.value.errno == errno.ENOENT
