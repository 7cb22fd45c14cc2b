"""Syscall programs behave the same in the machine code interpreter and in the Python reference interpreter."""

from __future__ import annotations

import errno
import mmap
import os
import struct
from collections.abc import Callable
from pathlib import Path

import pytest

from hostd.runtime.spawner import root, zygote
from hostd.runtime.spawner.root import ReservedFds, RootBuilder
from hostd.runtime.spawner.syscall_program import (
    DATA_OFFSET_BYTES,
    ENTRY_BYTES,
    ENTRY_WORDS,
    PROGRAM_ADDRESS,
    RESULT_WORD,
    Label,
    SyscallProgram,
    describe_failure,
    find_failure,
)
from netns import syscalls
from netns.errors import KernelError
from rootfs.mounts import Bind, KernelPaths, plan
from tests.hostd.runtime.interpreter import interpret

READ_EXECUTE = mmap.PROT_READ | mmap.PROT_EXEC
READ_WRITE = mmap.PROT_READ | mmap.PROT_WRITE


def run_machine_code(fd: int) -> None:
    code_fd = os.memfd_create("code")
    os.write(code_fd, zygote.INTERPRETER_CODE[os.uname().machine])
    syscalls.map_at(zygote.CODE_ADDRESS, 4096, READ_EXECUTE, mmap.MAP_SHARED, code_fd)
    syscalls.map_at(PROGRAM_ADDRESS, os.fstat(fd).st_size, READ_WRITE, mmap.MAP_SHARED, fd)
    syscalls.run_at(zygote.CODE_ADDRESS, PROGRAM_ADDRESS + ENTRY_BYTES)


ProgramRunner = Callable[[SyscallProgram], tuple[int, int]]


@pytest.fixture(params=[run_machine_code, interpret], ids=["code", "python"])
def run_program(request: pytest.FixtureRequest) -> ProgramRunner:
    """Run a program in a new process and return its exit status and memfd."""

    def run(program: SyscallProgram) -> tuple[int, int]:
        fd = program.write()
        pid = os.fork()
        if pid == 0:
            try:
                request.param(fd)
            finally:
                os._exit(99)
        return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), fd

    return run


def syscall_result(fd: int, index: int) -> int:
    return int(struct.unpack("q", os.pread(fd, 8, index * ENTRY_BYTES + RESULT_WORD * 8))[0])


def test_calls_run_in_order_and_store_results(run_program: ProgramRunner, tmp_path: Path) -> None:
    program = SyscallProgram()
    path = str(tmp_path / "created")
    open_index = program.call("openat", -100, path, os.O_CREAT | os.O_WRONLY, 0o600, store=program.next_argument(0))
    write_index = program.call("write", -1, b"hello", 5)
    program.call("exit_group", 5)
    status, fd = run_program(program)
    assert status == 5
    assert (tmp_path / "created").read_text() == "hello"
    assert syscall_result(fd, open_index) >= 3
    assert syscall_result(fd, write_index) == 5
    assert find_failure(fd, program.contexts) is None
    os.close(fd)


def test_failing_call_exits_and_is_reported(run_program: ProgramRunner, tmp_path: Path) -> None:
    program = SyscallProgram()
    program.step = "mount"
    program.call("mkdirat", -100, str(tmp_path), 0o755, target="/existing", accept=-errno.EEXIST)
    program.call("mkdirat", -100, str(tmp_path / "no" / "no"), 0o755, target="/missing")
    program.call("mkdirat", -100, str(tmp_path / "never"), 0o755)
    status, fd = run_program(program)
    assert status == 127
    failure = find_failure(fd, program.contexts)
    assert failure is not None
    assert describe_failure(*failure) == {
        "step": "mount",
        "errno": errno.ENOENT,
        "syscall": "mkdirat",
        "target": "/missing",
        "message": "mkdirat(/missing): No such file or directory",
    }
    assert list(tmp_path.iterdir()) == []
    os.close(fd)


def test_branches_depend_on_result(run_program: ProgramRunner, tmp_path: Path) -> None:
    program = SyscallProgram()
    calls: list[tuple[str, str | None, int]] = [("chdir", "/", 0), ("chdir", "/no", 0), ("chdir", "/no", -errno.ENOENT)]
    for index, (name, argument, accept) in enumerate([*calls, ("setsid", None, 0)]):
        branches, end = (Label(), Label(), Label()), Label()
        arguments = () if argument is None else (argument,)
        program.call(name, *arguments, accept=accept, error=branches[0], zero=branches[1], positive=branches[2])
        for digit, label in enumerate(branches, 1):
            program.place(label)
            program.call("mkdirat", -100, str(tmp_path / f"{index}-{digit}"), 0o755)
            program.jump(end)
        program.place(end)
    program.call("exit_group", 0)
    status, fd = run_program(program)
    assert status == 0
    assert sorted(path.name for path in tmp_path.iterdir()) == ["0-2", "1-1", "2-2", "3-3"]
    os.close(fd)


def test_backward_jump_runs_a_call_with_its_updated_argument(run_program: ProgramRunner, tmp_path: Path) -> None:
    program = SyscallProgram()
    loop_start, after = Label(), Label()
    program.jump(after)
    program.place(loop_start)
    end = program.call("exit_group", 1)
    program.call("mkdirat", -100, str(tmp_path / "never"), 0o755)
    program.place(after)
    program.set_word(42, program.word_address(end, 1))
    program.jump(loop_start)
    status, fd = run_program(program)
    assert status == 42
    assert list(tmp_path.iterdir()) == []
    os.close(fd)


def test_explicit_failure_is_reported_without_a_syscall(run_program: ProgramRunner) -> None:
    program = SyscallProgram()
    program.fail(errno.EACCES, target="x", message="denied")
    status, fd = run_program(program)
    failure = find_failure(fd, program.contexts)
    assert (status, failure and describe_failure(*failure)["message"], failure and failure[1]) == (
        127,
        "denied",
        errno.EACCES,
    )
    os.close(fd)


def test_large_results_are_not_errors(run_program: ProgramRunner) -> None:
    program = SyscallProgram()
    address = 0x10_8000_0000
    mmap_index = program.call(
        "mmap", address, 4096, mmap.PROT_READ, mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | 0x100000, -1, 0
    )
    program.call("exit_group", 0)
    status, fd = run_program(program)
    assert (status, syscall_result(fd, mmap_index)) == (0, address)
    os.close(fd)


def test_equal_data_is_shared_unless_mutable() -> None:
    program = SyscallProgram()
    assert program.intern("/dev/null") == program.intern("/dev/null")
    assert program.allocate(b"x") != program.allocate(b"x")
    assert program.intern(b"") % 8 == 0


def describe_entries(program: SyscallProgram) -> list[list[int | bytes]]:
    """Describe each entry independently of the data layout."""

    def describe_word(value: int) -> int | bytes:
        offset_bytes = value - PROGRAM_ADDRESS - DATA_OFFSET_BYTES
        if not 0 <= offset_bytes < len(program._data):
            return value
        end = program._data.find(b"\0", offset_bytes)
        # A string, or a structure that starts with a zero.
        return bytes(program._data[offset_bytes : end if end > offset_bytes else offset_bytes + 24])

    words = [describe_word(value) for value in program._words]
    return [words[start : start + ENTRY_WORDS] for start in range(0, len(words), ENTRY_WORDS)]


def test_cached_fragments_match_fresh_compilation(monkeypatch: pytest.MonkeyPatch) -> None:
    def compile_job(job: str) -> SyscallProgram:
        job_dir, binds = Path("/jobs", job), [Bind(source=f"/vol/{job}", target="/data/x", is_read_only=True)]
        masked, read_only = ("/proc/keys", "/proc/kcore"), ("/proc/bus", "/proc/sys")
        kernel_paths = KernelPaths(
            masked_files=masked, masked_dirs=("/proc/acpi",), read_only=read_only, has_mqueue=True
        )
        cgroups = {name: f"/sys/fs/cgroup/{name}/{job}" for name in ("cpu", "memory")}
        upper, work = job_dir / "upper", job_dir / "work"
        steps = plan(lower=[Path("/l")], upper=upper, work=work, kernel=kernel_paths, binds=binds, cgroups=cgroups)
        program = SyscallProgram()
        program.call("setsid")
        RootBuilder(program, f"/jobs/{job}/root", ReservedFds(20, 21, 22, 23, 24)).add_steps(
            [*steps, ("file", "/etc/motd")]
        )
        return program

    monkeypatch.setattr(root, "_KNOWN_STEPS_MAX", 0)
    uncached_programs = [compile_job(job) for job in ("a", "bb")]
    monkeypatch.undo()
    monkeypatch.setattr(root, "_KNOWN_STEPS", set())
    monkeypatch.setattr(root, "_FRAGMENT_CACHE", {})
    cached_programs = [compile_job(job) for job in ("other", "a", "bb", "a")][1:]
    assert root._FRAGMENT_CACHE
    for expected, actual in zip([*uncached_programs, uncached_programs[0]], cached_programs, strict=True):
        assert describe_entries(expected) == describe_entries(actual)
        assert expected.contexts == actual.contexts


def test_oversized_program_is_rejected() -> None:
    program = SyscallProgram()
    for _ in range(DATA_OFFSET_BYTES // ENTRY_BYTES):
        program.call("setsid")
    with pytest.raises(KernelError) as caught:
        program.write()
    assert caught.value.errno == errno.E2BIG


def test_machine_code_matches_entry_layout() -> None:
    assert (len(zygote.INTERPRETER_CODE["x86_64"]), len(zygote.INTERPRETER_CODE["aarch64"])) == (89, 100)
    assert ENTRY_BYTES == ENTRY_WORDS * 8 == 104
