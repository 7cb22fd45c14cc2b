"""Shared helpers for the tests in tests/hostd/runtime/storage."""

from __future__ import annotations

from pathlib import Path

from hostd.runtime.storage.volume_disks import DATA_DIR, VolumeDisk
from hostd.runtime.storage.volumes import VolumeStore
from hostd.types.limits import MIB

SIZE_BYTES = 64 * MIB


def loop_devices_in(directory: Path) -> list[str]:
    """Return the loop devices whose backing file is in `directory`."""
    devices = []
    for path in Path("/sys/block").glob("loop*/loop/backing_file"):
        try:
            if path.read_text().startswith(f"{directory}/"):
                devices.append(path.parts[3])
        except OSError:  # The device has just been detached.
            continue
    return devices


def mount_volume(volumes: VolumeStore, name: str = "data", size_bytes: int = SIZE_BYTES) -> VolumeDisk:
    disk = volumes.mount(name, size_bytes)
    assert disk is not None
    return disk


def data_dir(disk: VolumeDisk) -> Path:
    return Path(disk.source, DATA_DIR)
