"""Create the spawner's children cheaply, by cloning a process that has almost no memory.

Forking the spawner would copy and tear down Python's page tables for every job. Instead, the spawner creates one zygote
process, which unmaps everything except an interpreter for syscall programs (89 bytes of machine code) and its own
control program. For each command, the zygote calls clone3 with CLONE_PARENT, so the child's parent is the spawner. The
child maps its own syscall program and continues there.

The zygote shares the spawner's fd table, which is how a child inherits its fds. It shares no memory. If a job runs out
of memory after the child has joined its cgroup, only that child can be killed. A child's memory also contains no other
job's request.

In both the zygote and its children, /proc/self/exe is an empty sealed memfd. Otherwise an image with `#!/proc/self/exe`
could execute and overwrite the host's Python, as in CVE-2019-5736.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import mmap
import os
import select
import signal
import struct
from typing import NamedTuple

from hostd.runtime.spawner.syscall_program import (
    DATA_OFFSET_BYTES,
    ENTRY_BYTES,
    POSITIVE_WORD,
    PROGRAM_ADDRESS,
    RESULT_WORD,
    Label,
    SyscallProgram,
)
from netns import syscalls
from netns.errors import KernelError

CODE_ADDRESS = 0x10_0000_0000
CONTROL_ADDRESS = 0x10_0100_0000
_CONTROL_BYTES = DATA_OFFSET_BYTES + 0x10000
_CODE_BYTES = 0x10000  # The largest page size.

# rdi or x0 holds the address of the first entry. Offsets are the word indexes of `syscall_program` times 8.
INTERPRETER_CODE = {
    "x86_64": bytes.fromhex(
        "4889fb"  # .         mov  %rdi, %rbx
        "488b03"  # next:     mov  (%rbx), %rax          the call's number
        "488b7b08"  # .       mov  8(%rbx), %rdi
        "4885c0"  # .         test %rax, %rax
        "7818"  # .           js   no_call
        "488b7310"  # .       mov  16(%rbx), %rsi
        "488b5318"  # .       mov  24(%rbx), %rdx
        "4c8b5320"  # .       mov  32(%rbx), %r10
        "4c8b4328"  # .       mov  40(%rbx), %r8
        "4c8b4b30"  # .       mov  48(%rbx), %r9
        "0f05"  # .           syscall
        "eb03"  # .           jmp  done
        "4889f8"  # no_call:  mov  %rdi, %rax
        "48894338"  # done:   mov  %rax, 56(%rbx)        RESULT_WORD
        "488b4b40"  # .       mov  64(%rbx), %rcx        STORE_WORD
        "4885c9"  # .         test %rcx, %rcx
        "7403"  # .           jz   check
        "488901"  # .         mov  %rax, (%rcx)
        "483b4348"  # check:  cmp  72(%rbx), %rax        ACCEPT_WORD
        "740d"  # .           je   zero
        "4885c0"  # .         test %rax, %rax
        "7408"  # .           jz   zero
        "780c"  # .           js   error
        "48035b60"  # .       add  96(%rbx), %rbx        POSITIVE_WORD
        "ebb6"  # .           jmp  next
        "48035b58"  # zero:   add  88(%rbx), %rbx        ZERO_WORD
        "ebb0"  # .           jmp  next
        "488b5b50"  # error:  mov  80(%rbx), %rbx        ERROR_WORD
        "ebaa"  # .           jmp  next
    ),
    "aarch64": bytes.fromhex(
        "f30300aa"  # .       mov  x19, x0
        "680240f9"  # next:   ldr  x8, [x19]             the call's number
        "608640a9"  # .       ldp  x0, x1, [x19, #8]
        "8800f8b7"  # .       tbnz x8, #63, done
        "628e41a9"  # .       ldp  x2, x3, [x19, #24]
        "649642a9"  # .       ldp  x4, x5, [x19, #40]
        "010000d4"  # .       svc  #0
        "692240f9"  # done:   ldr  x9, [x19, #64]        STORE_WORD
        "601e00f9"  # .       str  x0, [x19, #56]        RESULT_WORD
        "490000b4"  # .       cbz  x9, check
        "200100f9"  # .       str  x0, [x9]
        "692640f9"  # check:  ldr  x9, [x19, #72]        ACCEPT_WORD
        "1f0009eb"  # .       cmp  x0, x9
        "c0000054"  # .       b.eq zero
        "1f0000f1"  # .       cmp  x0, #0
        "80000054"  # .       b.eq zero
        "ab000054"  # .       b.lt error
        "693240f9"  # .       ldr  x9, [x19, #96]        POSITIVE_WORD
        "05000014"  # .       b    go
        "692e40f9"  # zero:   ldr  x9, [x19, #88]        ZERO_WORD
        "03000014"  # .       b    go
        "732a40f9"  # error:  ldr  x19, [x19, #80]       ERROR_WORD
        "ebffff17"  # .       b    next
        "7302098b"  # go:     add  x19, x19, x9
        "e9ffff17"  # .       b    next
    ),
}
_RESET_SIGNALS = (signal.SIGPIPE, signal.SIGXFSZ, signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
_SIG_SETMASK = 2
_NO_RSEQ = "glibc.pthread.rseq=0"
_MAP_FIXED_NOREPLACE = 0x100000


class _SpawnReport(NamedTuple):
    """The results of the zygote's calls. A negative value is an errno."""

    set_mm: int
    setns: int
    pid: int
    pidfd: int


class Zygote:
    """The zygote process. If it is killed, it is restarted for the next child."""

    def __init__(self) -> None:
        """Start the zygote. Raises `KernelError`, for example if `INTERPRETER_CODE` lacks this architecture."""
        machine = os.uname().machine
        if machine not in INTERPRETER_CODE:
            raise KernelError(errno.EOPNOTSUPP, "zygote", machine)
        if _NO_RSEQ not in os.environ.get("GLIBC_TUNABLES", ""):
            raise KernelError(errno.EOPNOTSUPP, "zygote", "started without GLIBC_TUNABLES=" + _NO_RSEQ)
        self._code_fd = _sealed_memfd("hostd-interpreter", INTERPRETER_CODE[machine])
        self._executable_fd = _sealed_memfd(f"hostd-child:{_run_dir()[:200]}", b"")
        self._pidns_fd = os.open("/proc/self/ns/pid", os.O_RDONLY | os.O_CLOEXEC)
        self._start()

    def _start(self) -> None:
        """Start the process and wait for its first report."""
        control_fd = self._write_control_program()
        pid, self._pidfd = syscalls.clone3(syscalls.CLONE_FILES, signal.SIGCHLD)
        if pid == 0:
            try:
                read, read_write = mmap.PROT_READ, mmap.PROT_READ | mmap.PROT_WRITE
                syscalls.map_at(CODE_ADDRESS, _CODE_BYTES, read | mmap.PROT_EXEC, mmap.MAP_SHARED, self._code_fd)
                syscalls.map_at(CONTROL_ADDRESS, _CONTROL_BYTES, read_write, mmap.MAP_PRIVATE, control_fd)
                syscalls.run_at(CODE_ADDRESS, CONTROL_ADDRESS + ENTRY_BYTES)
            finally:
                os._exit(127)
        self._poll = select.poll()
        self._poll.register(self._report_fd, select.POLLIN)
        self._poll.register(self._pidfd, select.POLLIN)
        report = self._wait_for_report()
        os.close(control_fd)  # The fd table is shared, so close this only after the report.
        if report is None or report.set_mm < 0:
            self._stop()
            raise KernelError(-report.set_mm if report else errno.ESRCH, "prctl", "PR_SET_MM_MAP")

    def _write_control_program(self) -> int:
        """Create the command and report pipes, and return a memfd with the zygote's control program.

        A command is read directly into the words of the program that differ per child, and a report is written directly
        from the result words. This memory is private to the zygote, and each child gets a copy of it.
        """
        command_fd, self._command_fd = os.pipe()
        self._report_fd, report_fd = os.pipe()
        self._zygote_fds = (command_fd, report_fd)
        program = SyscallProgram(CONTROL_ADDRESS)
        call, loop, child, report = program.call, Label(), Label(), Label()
        end = CONTROL_ADDRESS + _CONTROL_BYTES
        call("munmap", 0, CODE_ADDRESS)
        call("munmap", end, syscalls.highest_address() - end)
        call("prctl", syscalls.PR_SET_PDEATHSIG, signal.SIGKILL)
        for number in _RESET_SIGNALS:
            call("rt_sigaction", number, bytes(32), 0, 8)
        call("rt_sigprocmask", _SIG_SETMASK, b"\xff" * 8, 0, 8)  # Only children unblock signals again.
        call("prctl", syscalls.PR_SET_NAME, b"hostd-zygote\0")
        command = b"hostd-zygote\0"  # Never visible: /proc does not show arguments in file-backed pages.
        args = program.allocate(command)
        args_end = args + len(command)
        addresses = (
            CODE_ADDRESS,
            CODE_ADDRESS + 1,
            CONTROL_ADDRESS,
            CONTROL_ADDRESS + 1,
            end,
            end,
            CONTROL_ADDRESS,
            args,
            args_end,
        )
        memory_map = struct.pack("=12QII", *addresses, args_end, args_end, 0, 0, self._executable_fd)
        set_mm = call("prctl", syscalls.PR_SET_MM, syscalls.PR_SET_MM_MAP, memory_map, len(memory_map), error=report)
        program.jump(report)
        program.place(loop)
        read = call("readv", command_fd, program.allocate(bytes(6 * 16)), 6)
        enter = call("setns", -1, syscalls.CLONE_NEWPID, error=report)
        pidfd = program.allocate(bytes(8))
        clone_args = program.allocate(struct.pack("11Q", 0, pidfd, *[0] * 9))
        clone = call("clone3", clone_args, 88, zero=child, error=report)
        call("setns", self._pidns_fd, syscalls.CLONE_NEWPID)
        program.place(report)
        write = call("writev", report_fd, program.allocate(bytes(4 * 16)), 4)
        program.jump(loop)
        program.place(child)
        flags = mmap.MAP_SHARED | _MAP_FIXED_NOREPLACE
        map_program = call("mmap", PROGRAM_ADDRESS, 0, mmap.PROT_READ | mmap.PROT_WRITE, flags, -1, 0)
        program.set_jump(map_program, POSITIVE_WORD, PROGRAM_ADDRESS + ENTRY_BYTES)
        self._jumps = ((clone - read) * ENTRY_BYTES, (write - clone) * ENTRY_BYTES)
        self._jumps_with_setns = ((enter - read) * ENTRY_BYTES, ENTRY_BYTES)
        word = program.word_address
        command_words = [
            word(read, POSITIVE_WORD),
            word(clone, POSITIVE_WORD),
            word(enter, 1),
            clone_args,
            word(map_program, 2),
            word(map_program, 5),
        ]
        program.set_iovec(read, command_words)
        program.set_iovec(write, [word(set_mm, RESULT_WORD), word(enter, RESULT_WORD), word(clone, RESULT_WORD), pidfd])
        fd = program.write()
        os.ftruncate(fd, _CONTROL_BYTES)
        return fd

    def spawn(self, program_fd: int, flags: int, job_pidfd: int = -1) -> tuple[int, int]:
        """Create a child of the caller that runs the syscall program in `program_fd`, and return its PID and pidfd.

        `flags` are CLONE_* flags. With `job_pidfd`, the child is created in that process's PID namespace. The child
        inherits the caller's current fds. Raises `KernelError`.
        """
        jumps = self._jumps_with_setns if job_pidfd >= 0 else self._jumps
        all_flags = flags | syscalls.CLONE_PIDFD | syscalls.CLONE_PARENT
        command = struct.pack("6q", *jumps, job_pidfd, all_flags, os.fstat(program_fd).st_size, program_fd)
        for _ in range(2):
            os.write(self._command_fd, command)
            report = self._wait_for_report()
            if report is not None:
                break
            self._stop()  # The zygote was killed. Retry with a new one.
            self._start()
        else:
            raise KernelError(errno.ESRCH, "clone3", "the zygote died twice")
        if job_pidfd >= 0 and report.setns < 0:
            raise KernelError(-report.setns, "setns", hex(syscalls.CLONE_NEWPID))
        if report.pid < 0:
            raise KernelError(-report.pid, "clone3", hex(flags))
        return report.pid, report.pidfd & 0x7FFFFFFF

    def _wait_for_report(self) -> _SpawnReport | None:
        """Wait for a report. Return None if the zygote has died."""
        if any(fd == self._report_fd for fd, _ in self._poll.poll()):
            return _SpawnReport(*struct.unpack("4q", os.read(self._report_fd, 32)))
        return None

    def _stop(self) -> None:
        with contextlib.suppress(OSError):
            signal.pidfd_send_signal(self._pidfd, signal.SIGKILL)
        with contextlib.suppress(OSError):
            os.waitid(os.P_PIDFD, self._pidfd, os.WEXITED)
        for fd in (self._pidfd, self._command_fd, self._report_fd, *self._zygote_fds):
            os.close(fd)

    def close(self) -> None:
        """Stop the zygote. The children that it created keep running."""
        self._stop()
        for fd in (self._code_fd, self._executable_fd, self._pidns_fd):
            os.close(fd)


def _run_dir() -> str:
    """Return the run directory, which is the spawner's last argument.

    It becomes part of the placeholder executable's name, by which `adoption` recognizes this node's pre-exec
    children.
    """
    with syscalls.closing(os.open("/proc/self/cmdline", os.O_RDONLY | os.O_CLOEXEC)) as fd:
        return os.fsdecode(os.read(fd, 1 << 16).split(b"\0")[-2])


def _sealed_memfd(name: str, content: bytes) -> int:
    """Return a memfd with this content, sealed against all changes."""
    fd = os.memfd_create(name, os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
    os.write(fd, content)
    os.ftruncate(fd, len(content))
    fcntl.fcntl(fd, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SEAL | fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | fcntl.F_SEAL_WRITE)
    return fd
