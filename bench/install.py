"""Measure the installation from a release file, beside `make up` of the last release, each on a fresh Debian 12."""

from __future__ import annotations

import sys
import tempfile
import time
from pathlib import Path

from bench.measure import BASELINE_RELEASE, Row, row
from bench.support.interrupts import forward_interrupts, raise_if_interrupted
from release_builder.archive import create_key
from rootfs.build.images import CACHE_DIR
from vagrant.lab.fresh_debian import debian_command, fresh_debian
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import sh

TIMEOUT_S = 1800


def install_s(directory: Path, command: str, check_script: str = "flynn apps >/dev/null") -> float:
    """Copy a directory to a fresh system, and return the time that `command` and then `check_script` take there."""
    raise_if_interrupted()
    with fresh_debian("bookworm") as sandbox, forward_interrupts():
        sh("cp", "-a", str(directory), str(sandbox.directory / "files/root/hostd"), timeout_s=TIMEOUT_S)
        sh("sync", timeout_s=TIMEOUT_S)
        script = f"cd ~/hostd; {command} | sed -n '/ s  /p'; {check_script}"
        started_s = time.monotonic()
        result = sandbox.run(
            *debian_command(sandbox, "bash", "-eo", "pipefail", "-c", script, has_cache=False), timeout_s=TIMEOUT_S
        )
        duration_s = time.monotonic() - started_s
        print(f"`{command}` took {duration_s:.0f} s:\n{result.out}", flush=True)
        return duration_s


def measure(rounds: int) -> list[Row]:
    """Return the row `install`."""
    with tempfile.TemporaryDirectory(prefix="hostd-release-", dir="/var/tmp") as directory:
        key_file, dist_dir = Path(directory, "key"), Path(directory, "dist")
        create_key(key_file)
        options = [f"--key={key_file}", f"--output={dist_dir}", f"--image-cache={CACHE_DIR}", "--audit=skip"]
        sh(sys.executable, "-m", "release_builder", "--for-test", *options, timeout_s=TIMEOUT_S)
        checkout = export_release(BASELINE_RELEASE, Path(directory, "baseline"))
        times_s, baseline_times_s = [], []
        for _ in range(rounds):
            times_s.append(install_s(dist_dir, "sh hostd-*.run"))
            baseline_times_s.append(install_s(checkout, "make up"))
    return [row("install", times_s, baseline_times_s, f"`make up` of release {BASELINE_RELEASE}", "s")]
