"""The root file system that hostd and podman both run."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from tests.rootfs.tars import directory, file, tar_of
from vagrant.lab.node import sh

IMAGE_PROGRAMS = ("cat", "env", "id", "ls", "sort", "stat")
INSPECT_SCRIPT = b"""
id; pwd; env | sort
cd / && stat -c '%n %F %a %u:%g' app data data/* srv opt opt/* new w w/* 2>/dev/null
cat /data/file /newest 2>/dev/null
exit 7
"""


def base_rootfs() -> bytes:
    """Return a minimal root file system as a tar, with this host's programs, a user, and the files to inspect."""
    members = [directory(name) for name in ("bin", "data", "opt", "opt/old", "srv")]
    programs = {"/bin/sh": "bin/sh"} | {str(shutil.which(program)): f"bin/{program}" for program in IMAGE_PROGRAMS}
    for program in list(programs):
        for path in re.findall(r"(/\S+) \(0x", sh("ldd", program)):
            programs[path] = path
    members += [file(name, Path(path).read_bytes(), mode=0o755) for path, name in programs.items()]
    passwd = b"root:x:0:0::/root:/bin/sh\napp:x:1001:1002::/srv:/bin/sh\n"
    members += [file("etc/passwd", passwd), file("etc/group", b"root:x:0:\nown:x:1002:\nkeys:x:60:app,root\n")]
    members += [
        file("inspect", INSPECT_SCRIPT),
        file("data/file", b"file\n", uid=1001, mode=0o640),
        file("opt/old/file"),
    ]
    return tar_of(*members)
