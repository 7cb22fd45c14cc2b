"""Puts certificates where HAProxy reads them: one PEM file a certificate in a 0700 directory, and the crt-list.

The first line of the list is what a client without (or with an unknown) SNI gets: a self-signed
certificate of our own, made once a start. `client.check` refuses what no TLS server could use, before it gets here.
Private keys are written 0600 and never logged.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from router.table import Certificate


def write_all(directory: Path, crt_list: Path, certificates: Iterable[Certificate]) -> None:
    """Write what is missing, remove what is no longer used, and write the crt-list."""
    folder = directory / "certs"
    folder.mkdir(mode=0o700, exist_ok=True)
    default = folder / "default.pem"
    if not default.exists():
        make_self_signed(default)
    lines = [str(default)]
    used = {default}
    for certificate in certificates:
        mark = hashlib.sha256((certificate.domain + certificate.pem).encode()).hexdigest()[:24]
        path = folder / f"{mark}.pem"
        if not path.exists():
            write_private(path, certificate.pem)
        used.add(path)
        lines.append(f"{path} {certificate.domain}")
    write_private(crt_list, "\n".join(lines) + "\n")
    for stale in set(folder.glob("*.pem")) - used:
        stale.unlink()


def make_self_signed(path: Path) -> None:
    """Create the default certificate in a subprocess, which keeps `cryptography` out of the router's memory."""
    command = [sys.executable, "-P", "-m", "discovery.wire.tls.certificates", "no-such-app.invalid"]
    write_private(path, subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout)


def write_private(path: Path, text: str) -> None:
    """Replace a file that only its owner may read, whole or not at all."""
    beside = path.with_name(path.name + ".new")
    with os.fdopen(os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600), "w") as file:
        file.write(text)
    beside.replace(path)
