"""hostd reads images in several threads, right after its start."""

from __future__ import annotations

import subprocess
import sys

FIRST_AT_ONCE = """
import sys, threading
from rootfs.oci import documents as documents

def read():
    barrier.wait()
    for kind in (documents.Config, documents.Manifest, documents.Index):
        try:
            documents.decode(b'{"config": {}, "rootfs": {}}', kind, "it")
        except documents.ImageInvalid:
            pass

sys.setswitchinterval(1e-6)
barrier = threading.Barrier(8)
for thread in [threading.Thread(target=read) for _ in range(8)]:
    thread.start()
"""


def test_several_threads_may_be_the_first_to_read_a_document() -> None:
    """Without decoders made at import every third of these processes died of a segmentation fault."""
    ended = [subprocess.run([sys.executable, "-c", FIRST_AT_ONCE], check=False).returncode for _ in range(20)]
    assert set(ended) == {0}
