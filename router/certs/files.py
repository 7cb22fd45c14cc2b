"""Write certificates for HAProxy's start: one PEM file each in a 0700 directory, and a crt-list that names them.

The first entry is served to clients with a missing or unknown SNI. It is a self-signed certificate, created once per
router start. Private keys are written with mode 0600 and are never logged.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from pathlib import Path

from discovery.kit.files import write_private

DEFAULT_FILE_NAME = "default.pem"


@dataclass(frozen=True)
class CrtListEntry:
    """One line of a crt-list. The file at `path` never changes. `filters` are the SNI filters, separated by spaces."""

    path: str
    filters: str
    pem: str = field(repr=False)


def write_certificates(directory: Path, crt_list: Path, entries: Collection[CrtListEntry]) -> None:
    """Write the crt-list and any missing files, and remove the files in `directory` that are no longer used."""
    directory.mkdir(mode=0o700, exist_ok=True)
    default_file = directory / DEFAULT_FILE_NAME
    if not default_file.exists():
        write_self_signed(default_file)
    unused_paths = {str(path) for path in directory.iterdir() if path != default_file}
    for entry in entries:
        if entry.path not in unused_paths:
            write_private(Path(entry.path), entry.pem)
        unused_paths.discard(entry.path)
    write_crt_list(directory, crt_list, entries)
    for path in unused_paths:
        Path(path).unlink()


def write_crt_list(directory: Path, crt_list: Path, entries: Iterable[CrtListEntry]) -> None:
    """Write a crt-list with the default certificate in `directory`, and with `entries`."""
    lines = [str(directory / DEFAULT_FILE_NAME), *(f"{entry.path} {entry.filters}" for entry in entries)]
    write_private(crt_list, "\n".join(lines) + "\n")


def write_self_signed(path: Path) -> None:
    """Create the default certificate in a subprocess, which keeps `cryptography` out of the router's memory."""
    command = [sys.executable, "-P", "-m", "discovery.wire.tls.certificates", "no-such-app.invalid"]
    write_private(path, subprocess.check_output(command, text=True, timeout=30, start_new_session=True))
