"""Another program's loop device, whose storage does not respond, must not affect hostd's volumes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import TIMEOUT_MULTIPLIER

pytestmark = pytest.mark.needs_root

# It runs in its own mount and PID namespaces, so no other program sees the mount, and nothing stays stalled afterwards.
# The device detaches with its mount.
STALL_SCRIPT = """
directory=$1 file_name=$2 signal=$3; shift 3
mkdir "$directory/files" "$directory/fuse" "$directory/mount"
mkfs.ext4 -q "$directory/files/$file_name" 16M
bindfs -f -o attr_timeout=0 "$directory/files" "$directory/fuse" &
until [ -e "$directory/fuse/$file_name" ]; do sleep 0.05; done
mount -o loop,ro "$directory/fuse/$file_name" "$directory/mount"
kill -"$signal" $!
"$@" "$directory"
"""
USE_STORAGE = """
import pathlib, sys
from hostd.runtime.storage import temp_disks, volumes
store = volumes.VolumeStore(pathlib.Path(sys.argv[1]))
store.open()
for size_mib in (32, 64):  # The first mount formats the volume, and the second one checks and enlarges it.
    store.mount("data", size_mib * 2**20).close()
temp_disks._create_template(store.path, 2**26)
"""


@pytest.mark.parametrize(("file_name", "signal"), [("other", "STOP"), ("data", "KILL")], ids=["stalled", "failed"])
def test_foreign_device_neither_blocks_nor_fails_a_launch(tmp_path: Path, file_name: str, signal: str) -> None:
    namespaces = ["setpriv", "--pdeathsig", "KILL", "unshare", "--pid", "--fork", "--kill-child", "--mount-proc"]
    script = ["sh", "-ec", STALL_SCRIPT, "sh", str(tmp_path), file_name, signal]
    command = [*namespaces, *script, sys.executable, "-c", USE_STORAGE]
    subprocess.run(command, check=True, timeout=30 * TIMEOUT_MULTIPLIER)
