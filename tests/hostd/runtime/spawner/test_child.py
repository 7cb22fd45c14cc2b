"""The check that a child's working directory is inside the job's root."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from hostd.runtime.spawner import child
from hostd.runtime.spawner.syscall_program import SyscallProgram, describe_failure, find_failure
from tests.hostd.runtime.interpreter import interpret

pytestmark = pytest.mark.needs_root


@pytest.mark.parametrize(("cwd", "is_inside"), [("root", True), ("root/app", True), ("", False), ("other", False)])
def test_working_directory_outside_root_is_rejected(tmp_path: Path, cwd: str, *, is_inside: bool) -> None:
    for name in ("root/app", "other"):
        (tmp_path / name).mkdir(parents=True)
    program = SyscallProgram()
    child._check_cwd_inside_root(program, "/proc/self/fd/7")
    program.call("exit_group", 0)
    fd = program.write()
    if (pid := os.fork()) == 0:
        try:
            os.chdir(tmp_path / cwd)
            os.chroot(tmp_path / "root")
            interpret(fd)
        finally:
            os._exit(99)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == (0 if is_inside else 127)
    failure = find_failure(fd, program.contexts)
    os.close(fd)
    assert (failure is None) == is_inside
    if failure is not None:
        assert (
            describe_failure(*failure)["message"]
            == 'working directory "/proc/self/fd/7" is outside the root of the job'
        )
