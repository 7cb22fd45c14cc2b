"""Release files of this checkout, built once for each version of the code and signed with a key for tests."""

from __future__ import annotations

import fcntl
import functools
import os
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import msgspec

from discovery.wire.version import VERSION
from hostd.node.compatibility import VERSION_FILE
from release_builder import archive
from rootfs.build.images import CACHE_DIR
from rootfs.prebuilt import MANIFEST_PATH, PrebuiltManifest
from tests.support.checkout import PACKAGES, checkout_files, content_digest
from vagrant.lab.sandbox import ROOT, sh

RELEASES_DIR = CACHE_DIR.parent / "test-releases"
KEY_FILE = RELEASES_DIR / "key"
KEPT_RELEASE_COUNT = 4
INPUT_PATHS = (
    *PACKAGES,
    "packaging",
    "examples",
    "requirements.lock",
    "pyproject.toml",
    "README.md",
    "docs",
    "LICENSE",
)


@contextmanager
def checkout_copy(version: str = VERSION) -> Iterator[Path]:
    """Yield a new git repository with this checkout's product, under the given release number."""
    with tempfile.TemporaryDirectory(prefix="hostd-checkout-") as directory:
        script = 'cp -P --parents -t "$0" "$@" && cd "$0" && git init -q && git add -f .'
        subprocess.run(["sh", "-c", script, directory, *checkout_files(*INPUT_PATHS, "Makefile")], cwd=ROOT, check=True)
        Path(directory, "CHANGELOG.md").write_text(f"# Changelog\n## {version} - 2030-01-01\n### Security\n")
        version_file = Path(directory, VERSION_FILE)
        version_file.write_text(version_file.read_text().replace(f'"{VERSION}"', f'"{version}"'))
        yield Path(directory)


def release_file(version: str = VERSION) -> Path:
    """Return a release of this checkout. Its directory also has the installer and the public key."""
    RELEASES_DIR.mkdir(mode=0o700, parents=True, exist_ok=True)
    output_dir = RELEASES_DIR / f"{version}-{content_digest(*INPUT_PATHS)}"
    with (RELEASES_DIR / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not KEY_FILE.exists():
            archive.create_key(KEY_FILE)
        if not (output_dir / "SHA256SUMS").exists():
            options = [f"--key={KEY_FILE}", f"--output={output_dir}", f"--image-cache={CACHE_DIR}", "--audit=skip"]
            with checkout_copy(version) as checkout:
                builder = ("PYTHONPATH=packaging", sys.executable, "-m", "release_builder", "--for-test")
                sh("env", "-C", str(checkout), *builder, *options, timeout_s=1800)
        output_dir.touch()
        for old_dir in sorted(RELEASES_DIR.glob("*-*"), key=os.path.getmtime)[:-KEPT_RELEASE_COUNT]:
            shutil.rmtree(old_dir)
    (path,) = output_dir.glob("*.run")
    return path


def sign_tree(tree: Path, key_file: Path, version: str, architecture: str = os.uname().machine) -> Path:
    """Write `tree/source` as a release file without libraries or layers, next to `tree`."""
    (tree / "source/prebuilt").mkdir(parents=True, exist_ok=True)
    (tree / "source/prebuilt/architecture").write_text(architecture)
    (tree / MANIFEST_PATH).write_bytes(msgspec.json.encode(PrebuiltManifest(version=version, suite="", layers={})))
    archive.write_release(tree, key_file, tree.with_suffix(".run"))
    return tree.with_suffix(".run")


def flip_bit(path: Path, offset_bytes: int) -> None:
    with path.open("r+b") as file:
        (byte,) = os.pread(file.fileno(), 1, offset_bytes)
        os.pwrite(file.fileno(), bytes([byte ^ 1]), offset_bytes)


@contextmanager
def download_site(directory: Path, address: str = "127.0.0.1") -> Iterator[str]:
    """Serve a directory over HTTP, and yield its URL."""
    with ThreadingHTTPServer((address, 0), functools.partial(SimpleHTTPRequestHandler, directory=directory)) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield f"http://{address}:{server.server_port}"
        finally:
            server.shutdown()
