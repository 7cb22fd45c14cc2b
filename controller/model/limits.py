"""Parse and format sizes and limits as users type them, in a command or in a form."""

from __future__ import annotations

import re

from discovery.wire.errors import Invalid

_SIZE_PATTERN = re.compile(r"([1-9][0-9]{0,8})([KMGT]?)(?:i?B)?", re.IGNORECASE)
SIZE_FIELDS = {"memory": "memory_bytes", "disk": "temp_disk_bytes", "shm": "shm_bytes"}
_COUNT_FIELDS = {"processes": "pids_max", "files": "open_files_max"}
LIMIT_NAMES = (*SIZE_FIELDS, "cpu", *_COUNT_FIELDS, "stop-timeout")


def parse_size_bytes(text: str) -> int:
    """Convert a size such as `512M` or `10G` to bytes. Units are powers of 1024. Raises `Invalid`."""
    match = _SIZE_PATTERN.fullmatch(text)
    if match is None:
        raise Invalid(f"invalid size {text!r}", hint="use a whole number and a unit, such as 512M or 10G")
    return int(match[1]) << 10 * " KMGT".index(match[2].upper() or " ")


def format_size(size_bytes: int) -> str:
    """Format a size in the largest unit that divides it, as `parse_size_bytes` accepts it."""
    power = next((power for power in (4, 3, 2, 1) if size_bytes and size_bytes % 1024**power == 0), 0)
    return f"{size_bytes // 1024**power}{' KMGT'[power].strip()}"


def parse_limit(text: str) -> dict[str, int]:
    """Convert `LIMIT=VALUE` to a field of `LimitsEdit` and its value. Raises `Invalid`."""
    name, _, value = text.partition("=")
    if name not in LIMIT_NAMES:
        raise Invalid(f"unknown limit {name!r}", hint=f"available limits: {', '.join(LIMIT_NAMES)}")
    if name in SIZE_FIELDS and re.fullmatch(r"[1-9][0-9]{0,3}", value):
        raise Invalid(f"{name}={value} is too small, because it is in bytes", hint=f"did you mean {name}={value}M?")
    if name in SIZE_FIELDS:
        return {SIZE_FIELDS[name]: parse_size_bytes(value)}
    if name in _COUNT_FIELDS and re.fullmatch(r"[0-9]{1,18}", value):
        return {_COUNT_FIELDS[name]: int(value)}
    if name == "cpu" and re.fullmatch(r"[0-9]{1,3}(\.[0-9]{1,3})?", value):
        return {"cpu_quota_millicores": round(float(value) * 1000)}
    if name == "stop-timeout" and re.fullmatch(r"[0-9]{1,4}", value):
        return {"stop_grace_s": int(value)}
    raise Invalid(f"invalid value {value!r} for limit {name}", hint="use a number that is not negative, as in cpu=0.5")
