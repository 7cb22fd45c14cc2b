"""Set and restore the sysctls under /proc/sys/net, in the network namespace of the calling thread.

The original values are saved to a backup file before the first change, so that they can be restored even after a crash.
Like the sysctls themselves, that file must not survive a reboot.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from pathlib import Path

from netns.errors import KernelError

_SYSCTL_DIR = Path("/proc/sys/net")

Transform = Callable[[str], str]
"""Computes a sysctl's desired value from its current value."""


def set_to(value: str) -> Transform:
    """Return a transform that sets a fixed value."""
    return lambda _current: value


def at_least(minimum: int) -> Transform:
    """Return a transform that raises a limit. It keeps a higher value, and 0, which can mean unlimited."""
    return lambda current: str(minimum) if 0 < int(current) < minimum else current


def is_writable(name: str) -> bool:
    """Return whether a sysctl can be set. A machine-wide one is missing or read-only in other network namespaces."""
    return os.access(_SYSCTL_DIR / name, os.W_OK)


def with_port_ranges(*ranges: range) -> Transform:
    """Return a transform that adds `ranges` to a list of port ranges, unless the list already covers them.

    The kernel merges adjacent ranges when it prints the list, so comparing strings would not work.
    """

    def extend(current: str) -> str:
        existing_ranges = [(int(part.split("-")[0]), int(part.split("-")[-1])) for part in current.split(",") if part]
        missing_ranges = [
            r for r in ranges if not any(first <= r[0] and r[-1] <= last for first, last in existing_ranges)
        ]
        return ",".join(filter(None, (current, *(f"{r[0]}-{r[-1]}" for r in missing_ranges))))

    return extend


def read(name: str) -> str | None:
    """Return the value of a sysctl such as `ipv4/ip_forward`, or None if it does not exist."""
    try:
        return (_SYSCTL_DIR / name).read_text().strip()
    except OSError:
        return None


def write(name: str, value: str) -> None:
    """Set a sysctl. Raises `KernelError` on failure."""
    try:
        (_SYSCTL_DIR / name).write_text(value + "\n")
    except OSError as error:
        raise KernelError(error.errno or 0, "write", f"/proc/sys/net/{name}") from error


def ensure(transforms: Mapping[str, Transform], backup_file: Path) -> dict[str, str]:
    """Apply each transform to its sysctl and return the resulting values. Sysctls that do not exist are skipped.

    The original value of each changed sysctl is saved in `backup_file`.
    """
    current_values = {name: value for name in transforms if (value := read(name)) is not None}
    changes = {name: desired for name, value in current_values.items() if (desired := transforms[name](value)) != value}
    if changes:
        original_values = _load_backup(backup_file)
        _save_backup(backup_file, {name: current_values[name] for name in changes} | original_values)
    for name, value in changes.items():
        write(name, value)
    return current_values | {name: read(name) or value for name, value in changes.items()}


def ensure_once(transforms: Mapping[str, Transform], backup_file: Path) -> None:
    """Like `ensure`, but skip the sysctls that were changed before, so that a later value of the operator stays."""
    changed_names = _load_backup(backup_file)
    ensure({name: transform for name, transform in transforms.items() if name not in changed_names}, backup_file)


def deviations(transforms: Mapping[str, Transform]) -> dict[str, str]:
    """Return the current values of the sysctls that `ensure` would change."""
    values = {name: read(name) for name in transforms}
    return {name: value for name, value in values.items() if value is not None and transforms[name](value) != value}


def original_value(name: str, backup_file: Path) -> str | None:
    """Return a sysctl's value before `ensure` first changed it, or its current value if `ensure` never did."""
    return _load_backup(backup_file).get(name, read(name))


def restore(backup_file: Path) -> None:
    """Restore the values that `ensure` saved, if any, and delete the backup file."""
    for name, value in _load_backup(backup_file).items():
        if read(name) is not None:
            write(name, value)
    backup_file.unlink(missing_ok=True)


def _load_backup(backup_file: Path) -> dict[str, str]:
    try:
        values = json.loads(backup_file.read_text())
    except (FileNotFoundError, ValueError):
        return {}
    return {str(name): str(value) for name, value in values.items()}


def _save_backup(backup_file: Path, values: Mapping[str, str]) -> None:
    backup_file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    temporary_file = backup_file.with_name(backup_file.name + ".new")
    temporary_file.write_text(json.dumps(values))
    temporary_file.replace(backup_file)
