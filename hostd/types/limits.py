"""The limits on the resources and arguments of a job, and the memory that a node keeps for itself."""

from __future__ import annotations

from typing import Annotated

import msgspec

from discovery.wire.errors import Invalid
from discovery.wire.limits import TextStr, max_entries, max_items

MIB = 1024 * 1024
MEMORY_SCALED_APPS = ("controller", "router")
"""The system apps whose memory limit is at least `platform_memory_bytes`, because they grow with the cluster."""
PLATFORM_BASE_MEMORY_BYTES = 256 * MIB
GRANT_MIN_BYTES = 128 * MIB
"""The least memory that a node grants to a batch job without swap."""
OPEN_FILES_PER_MIB = 64
ArgumentList = Annotated[tuple[TextStr, ...], max_items(4096)]
Variables = Annotated[dict[str, TextStr], max_entries(4096)]
_RESOURCE_RANGES = {
    "memory_bytes": (4 * MIB, 2**50, "4 MiB to 1 PiB"),
    "temp_disk_bytes": (8 * MIB, 2**20 * MIB, "8 MiB to 1 TiB"),
    "shm_bytes": (64 * 1024, 2**40, "64 KiB to 1 TiB"),
    "cpu_weight": (2, 256_000, "2 to 256000 (a relative weight)"),
    "pids_max": (2, 4_000_000, "2 to 4000000 processes and threads"),
    "swap_bytes": (0, 2**50, "0 to 1 PiB"),
    "io_weight": (1, 1000, "1 to 1000 (a relative weight)"),
    "open_files_max": (16, 1_000_000, "16 to 1000000 files"),
}
_OPTIONAL_RESOURCE_RANGES = {
    "cpu_quota_millicores": (10, 1_024_000, "10 to 1024000 thousandths of a CPU"),
    "io_read_bytes_per_s": (2, 2**50, "2 bytes to 1 PiB per second"),
    "io_write_bytes_per_s": (2, 2**50, "2 bytes to 1 PiB per second"),
    "io_read_ops_per_s": (2, 2**32 - 1, "2 to 4294967295 operations per second"),
    "io_write_ops_per_s": (2, 2**32 - 1, "2 to 4294967295 operations per second"),
}


def platform_memory_bytes(host_memory_bytes: int) -> int:
    """Return the memory that each of `MEMORY_SCALED_APPS` may use on a host. It is a limit, not a reservation."""
    return PLATFORM_BASE_MEMORY_BYTES + host_memory_bytes // 4 // MIB * MIB


def memory_reserve_bytes(host_memory_bytes: int) -> int:
    """Return the available memory that a node needs for the pages of running programs, and for short spikes."""
    return min(max(host_memory_bytes // 12, 128 * MIB), 1024 * MIB)


class Resources(msgspec.Struct, frozen=True, kw_only=True):
    """The resource limits of a job.

    `cpu_weight` is a weight, where 1000 is one full share. `cpu_quota_millicores` is a hard limit, or 0 for none.
    The CPU and I/O weights are scaled by the job's class (`hostd.runtime.cgroup.classes`).

    A job with `is_batch` can be repeated, as a build can. It waits until the node can spare memory, and may get less
    than `memory_bytes`, with swap for the rest. It finds both in `MEMORY_LIMIT_BYTES` and `SWAP_LIMIT_BYTES`.

    `swap_bytes` is allowed in addition to `memory_bytes`. `shm_bytes` is the size of `/dev/shm`, which counts as
    memory.

    `io_weight` (1 to 1000) and the I/O limits (0 for none) apply to the disk that holds the state directory. On cgroup
    v1 they do not cover buffered writes. `temp_disk_bytes` limits everything that the job writes outside its volumes,
    including `/tmp`. That data is deleted when the job ends.
    """

    memory_bytes: int = 1024 * MIB
    swap_bytes: int = 0
    temp_disk_bytes: int = 4096 * MIB
    shm_bytes: int = 64 * MIB
    cpu_weight: int = 1000
    cpu_quota_millicores: int = 0
    is_batch: bool = False
    pids_max: int = 1024
    open_files_max: int = 10000
    io_weight: int = 100
    io_read_bytes_per_s: int = 0
    io_write_bytes_per_s: int = 0
    io_read_ops_per_s: int = 0
    io_write_ops_per_s: int = 0


def open_files_limit(resources: Resources) -> int:
    """Return a job's RLIMIT_NOFILE. The default grows with its memory limit, and any other value is exact."""
    if resources.open_files_max != Resources().open_files_max:
        return resources.open_files_max
    _, highest, _ = _RESOURCE_RANGES["open_files_max"]
    return max(resources.open_files_max, min(highest, resources.memory_bytes // MIB * OPEN_FILES_PER_MIB))


def check_resources(resources: Resources) -> None:
    """Reject limits that are out of range on every host. Raises `Invalid`."""
    for name, (low, high, allowed) in _RESOURCE_RANGES.items():
        if not low <= (value := getattr(resources, name)) <= high:
            raise _out_of_range(name, value, allowed)
    for name, (low, high, allowed) in _OPTIONAL_RESOURCE_RANGES.items():
        if (value := getattr(resources, name)) and not low <= value <= high:
            raise _out_of_range(name, value, f"{allowed}, or 0 for no limit")


def _out_of_range(resource: str, value: int, allowed: str) -> Invalid:
    field = f"resources.{resource}"
    amount = str(value)
    if resource.endswith("_bytes"):
        amount = f"{value} bytes" if value % MIB else f"{value // MIB} MiB"
    return Invalid(f"{field}: {amount} is outside the allowed range of {allowed}", field=field)
