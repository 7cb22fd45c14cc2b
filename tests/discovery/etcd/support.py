"""Shared helpers for the tests in tests/discovery/etcd."""

from __future__ import annotations

import os
import pwd
import subprocess
from pathlib import Path
from typing import Any

UNPRIVILEGED_USER = "nobody"
POSTGRES_BIN_DIRS = sorted(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))


def start_unprivileged(command: list[str], **options: Any) -> subprocess.Popen[bytes]:
    """Start a command as an unprivileged user, which PostgreSQL requires."""
    account = pwd.getpwnam(UNPRIVILEGED_USER)
    if os.geteuid() == 0:
        options |= {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
    return subprocess.Popen(command, **options)
