"""Write certificates for HAProxy: one PEM file each in a 0700 directory, and a crt-list that names them.

The first entry is served to clients with a missing or unknown SNI. It is a self-signed certificate, created once per
router start. Private keys are written with mode 0600 and are never logged.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from discovery.wire.files import write_private
from router.table import Certificate


def write_certificates(directory: Path, crt_list: Path, certificates: Iterable[Certificate]) -> None:
    """Write missing certificate files and the crt-list, and remove files that are no longer used."""
    certs_dir = directory / "certs"
    certs_dir.mkdir(mode=0o700, exist_ok=True)
    default_file = certs_dir / "default.pem"
    if not default_file.exists():
        write_self_signed(default_file)
    lines = [str(default_file)]
    used_files = {default_file}
    for certificate in certificates:
        fingerprint = hashlib.sha256((certificate.domain + certificate.pem).encode()).hexdigest()[:24]
        path = certs_dir / f"{fingerprint}.pem"
        if not path.exists():
            write_private(path, certificate.pem)
        used_files.add(path)
        lines.append(f"{path} {certificate.domain}")
    write_private(crt_list, "\n".join(lines) + "\n")
    for stale_file in set(certs_dir.glob("*.pem")) - used_files:
        stale_file.unlink()


def write_self_signed(path: Path) -> None:
    """Create the default certificate in a subprocess, which keeps `cryptography` out of the router's memory."""
    command = [sys.executable, "-P", "-m", "discovery.wire.tls.certificates", "no-such-app.invalid"]
    write_private(path, subprocess.run(command, check=True, capture_output=True, text=True, timeout=30).stdout)
