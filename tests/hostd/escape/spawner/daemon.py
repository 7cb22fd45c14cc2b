"""The real spawner, whose children may be asked to keep the host's descriptors open: only for `weak_daemon`.

With `descriptors` in `WEAKEN` a child has the host's root open as `HOST_ROOT_FD`, closes nothing before it enters the
working directory, and enters it as hostd once did: by its path, whatever that leads through.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any
from unittest import mock

sys.path.append(str(Path(__file__).parents[4]))  # started by path, without site-packages

from hostd.runtime.spawner import child
from hostd.runtime.spawner import daemon as spawner
from hostd.runtime.spawner.root import AT_FDCWD, DIRECTORY
from hostd.runtime.spawner.syscall_program import SyscallProgram

HOST_ROOT_FD = 200  # above what the spawner itself has open, some of which the child needs
_close_all_but, _fill = child._close_all_but, child._emit_all


def keep_all(table: SyscallProgram, kept: set[int]) -> None:
    if table.step == "start":  # what other jobs have is closed all the same
        _close_all_but(table, kept)
        table.call("openat", AT_FDCWD, "/", DIRECTORY, store=table.next_argument(0))
        table.call("dup3", -1, HOST_ROOT_FD, os.O_CLOEXEC)


def enter(table: SyscallProgram, path: str) -> None:
    table.call("chdir", path, target=path)


def fill(table: SyscallProgram, request: Mapping[str, Any], *rest: Any) -> None:
    if "descriptors" not in request["env"].get("WEAKEN", "").split(","):
        return _fill(table, request, *rest)
    with mock.patch.multiple(child, _close_all_but=keep_all, _enter_working_dir=enter):
        _fill(table, request, *rest)


if __name__ == "__main__":
    child._emit_all = fill  # type: ignore[assignment]
    sys.exit(spawner.main())
