"""The real spawner, with an option to leak a host descriptor to its children. Used only by `weak_daemon`.

If `WEAKEN` contains `descriptors`, a child has the host's root open as `HOST_ROOT_FD`, keeps its fds open, and enters
the working directory with a plain chdir that follows any link.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.append(str(Path(__file__).parents[4]))  # This script runs without site-packages.

from hostd.runtime.spawner import child
from hostd.runtime.spawner import daemon as spawner
from hostd.runtime.spawner.root import AT_FDCWD, DIRECTORY_FLAGS
from hostd.runtime.spawner.syscall_program import SyscallProgram

HOST_ROOT_FD = 200  # Above the spawner's own fds, some of which the child needs.
_close_all_but, _emit_all = child._close_all_but, child._emit_all


def leak_host_root_fd(program: SyscallProgram, keep_fds: set[int]) -> None:
    if program.step == "start":  # Still close the fds of other jobs.
        _close_all_but(program, keep_fds)
        program.call("openat", AT_FDCWD, "/", DIRECTORY_FLAGS, store=program.next_argument(0))
        program.call("dup3", -1, HOST_ROOT_FD, os.O_CLOEXEC)


def enter_working_dir(program: SyscallProgram, path: str) -> None:
    program.call("chdir", path, target=path)


def emit_all(program: SyscallProgram, request: Mapping[str, Any], *rest: Any) -> None:
    if "descriptors" not in request["env"].get("WEAKEN", "").split(","):
        return _emit_all(program, request, *rest)
    with mock.patch.multiple(child, _close_all_but=leak_host_root_fd, _enter_working_dir=enter_working_dir):
        _emit_all(program, request, *rest)


if __name__ == "__main__":
    child._emit_all = emit_all  # type: ignore[assignment]
    sys.exit(spawner.main())
