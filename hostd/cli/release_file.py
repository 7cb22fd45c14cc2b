"""Verify a release file and install its version next to the running one, for `hostd update --to`.

The installer of the running version checks the signature. Nothing from the file runs before every check has passed.
"""

from __future__ import annotations

import fcntl
import os
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from packaging.version import Version

from discovery.wire.errors import Conflict, Internal, Invalid
from discovery.wire.version import VERSION
from hostd.node import compatibility, self_update
from rootfs.prebuilt import read_manifest


def install(location: str, state_dir: Path, *, allows_downgrade: bool) -> str:
    """Install the release at a path or URL without starting it, and return its version ID.

    Raises:
        Invalid: The file is unavailable, damaged, signed by another key, or for another architecture.
        Conflict: See `check_downgrade`.
        Internal: The release's own installer failed.
    """
    environment = os.environ | {"HOSTD_PREFIX": str(self_update.INSTALL_PREFIX)}
    if location.startswith("-") or not location:
        location = f"./{location}"
    with _work_directory() as directory:
        unpack_command = [
            "sh",
            str(self_update.SOURCE_DIR / "packaging/install.sh"),
            "--unpack-to",
            directory,
            location,
        ]
        result = subprocess.run(unpack_command, env=environment, stderr=subprocess.PIPE, errors="replace", check=False)
        if result.returncode != 0:
            raise Invalid(result.stderr.strip(), hint="nothing was changed")
        check_downgrade(Path(directory), state_dir, allows_downgrade=allows_downgrade)
        provision = ["bash", str(self_update.provision_script(Path(directory, "source")))]
        if subprocess.run([*provision, "install"], env=environment, check=False).returncode != 0:
            raise Internal("cannot install the release", hint="fix the cause that is printed above, and try again")
        return subprocess.check_output([*provision, "version-id"], env=environment, text=True).strip()


@contextmanager
def _work_directory() -> Iterator[str]:
    """Yield a locked temporary directory. If this process is killed, the next run of the installer removes it."""
    with tempfile.TemporaryDirectory(prefix="hostd-unpack-", dir=os.environ.get("TMPDIR", "/var/tmp")) as directory:
        lock_fd = os.open(directory, os.O_RDONLY)
        try:
            fcntl.flock(lock_fd, fcntl.LOCK_EX)
            yield directory
        finally:
            os.close(lock_fd)


def check_downgrade(release_dir: Path, state_dir: Path, *, allows_downgrade: bool) -> None:
    """Raise `Conflict` if an unpacked release cannot read this node's data, or is older without permission.

    An old release has a valid signature too, so a download server could otherwise bring back a vulnerability.
    """
    manifest = read_manifest(release_dir)
    assert manifest is not None
    compatibility.check_source(release_dir / "source", manifest.version, state_dir)
    if Version(manifest.version) < Version(VERSION) and not allows_downgrade:
        raise Conflict(
            f"release {manifest.version} is older than the installed release {VERSION}, and may lack security fixes",
            hint="add --allow-downgrade if you intend this",
        )
