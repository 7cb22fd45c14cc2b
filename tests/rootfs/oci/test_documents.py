"""Tests for decoding image documents concurrently, as hostd does right after it starts."""

from __future__ import annotations

import subprocess
import sys

CONCURRENT_DECODE_SCRIPT = """
import sys, threading
from rootfs.oci import documents

def read():
    barrier.wait()
    for kind in (documents.ConfigDocument, documents.ImageManifest, documents.ImageIndex):
        try:
            documents.decode(b'{"config": {}, "rootfs": {}}', kind, "document")
        except documents.ImageInvalid:
            pass

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)
for thread in [threading.Thread(target=read) for _ in range(8)]:
    thread.start()
"""


def test_first_decode_is_safe_in_several_threads() -> None:
    """Without the decoders that are built at import, one in three of these processes crashed with SIGSEGV."""
    for _ in range(20):
        result = subprocess.run(
            [sys.executable, "-c", CONCURRENT_DECODE_SCRIPT], capture_output=True, text=True, check=False
        )
        assert (result.returncode, result.stderr) == (0, "")
