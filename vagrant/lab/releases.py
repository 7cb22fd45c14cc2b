"""The source of earlier releases, from this clone's history."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

from vagrant.lab.sandbox import ROOT

RELEASE_COMMITS: dict[str, str] = tomllib.loads((ROOT / "releases.toml").read_text())
_BUILD_TIMEOUT_S = 3600
_BUILD_IMAGES_CODE = """
import pathlib, sys
from rootfs.build.images import build_images
build_images(pathlib.Path(sys.argv[1]))
build_images(pathlib.Path(sys.argv[1]), names=sys.argv[2:])
"""


class ReleaseNotInHistory(Exception):
    """git cannot export a release from this checkout."""


def export_release(release: str, directory: Path, *paths: str) -> Path:
    """Write the files of a release (`0.3.0`) or commit, or only those under `paths`, into `directory` and return it."""
    commit = RELEASE_COMMITS.get(release, release)
    command = ["git", "-C", str(ROOT), "-c", "tar.umask=022", "archive", commit, *paths]
    archive = subprocess.run(command, capture_output=True, check=False)
    if archive.returncode:
        hint = "This needs a clone with its history. In a shallow one, run `git fetch --unshallow`."
        raise ReleaseNotInHistory(f"cannot export release {release}: {archive.stderr.decode()}{hint}")
    directory.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", directory], input=archive.stdout, check=True)
    return directory


def cache_images(source_dir: Path, *names: str) -> None:
    """Build the platform's images and the named on-demand ones into the host's cache, with the code in `source_dir`.

    A lab machine reads that cache. It cannot build a Debian layer on another one, because its root is an overlay.
    """
    with tempfile.TemporaryDirectory(prefix="hostd-images-", dir="/var/tmp") as store_dir:
        command = (sys.executable, "-B", "-c", _BUILD_IMAGES_CODE, store_dir, *names)
        subprocess.run(command, cwd=source_dir, stdout=sys.stderr, check=True, timeout=_BUILD_TIMEOUT_S)
