"""The swap file, in the real kernel."""

from __future__ import annotations

import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from discovery.wire.errors import Conflict
from hostd.node import swap
from hostd.types.limits import MIB
from rootfs import commands
from tests.support import machine

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.VAR_TMP_ON_DISK)]


@pytest.fixture
def file() -> Iterator[Path]:
    with tempfile.TemporaryDirectory(dir="/var/tmp", prefix="hostd swap ") as directory:
        yield Path(directory, "swap")
        commands.run("swapoff", Path(directory, "swap"))


def test_swap_file_is_private_returns_after_a_boot_and_is_removed(file: Path) -> None:
    swap.enable(file, 16 * MIB)
    assert swap.is_active(file)
    assert file.stat().st_mode & 0o777 == 0o600
    with pytest.raises(Conflict, match="already exists"):
        swap.enable(file, 16 * MIB)
    commands.run("swapoff", file)
    assert not swap.is_active(file)
    for _ in range(2):
        swap.resume(file)
    assert swap.is_active(file)
    for _ in range(2):
        swap.disable(file)
    assert list(file.parent.iterdir()) == []


@pytest.mark.parametrize(("size_bytes", "message"), [(2**50, "MiB free"), (1, "mkswap failed")])
def test_failure_leaves_no_file(file: Path, size_bytes: int, message: str) -> None:
    with pytest.raises(Conflict, match=message):
        swap.enable(file, size_bytes)
    assert list(file.parent.iterdir()) == []
