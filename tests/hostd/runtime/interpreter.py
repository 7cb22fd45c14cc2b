"""A Python reference interpreter for syscall programs, to compare with the zygote's machine code."""

from __future__ import annotations

import mmap
import os

from hostd.runtime.spawner.syscall_program import (
    ACCEPT,
    BASE,
    ENTRY_WORDS,
    ERROR,
    NO_CALL,
    POSITIVE,
    RESULT,
    STORE,
    ZERO,
)
from netns import syscalls


def interpret(program_fd: int) -> None:
    """Run a program as `hostd.runtime.spawner.zygote.CODE` does. A jump out of the image raises `IndexError`."""
    length = os.fstat(program_fd).st_size
    syscalls.map_at(BASE, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, program_fd)
    words = memoryview(mmap.mmap(program_fd, length)).cast("q")
    entry = ENTRY_WORDS
    while True:
        number, first_argument = words[entry], words[entry + 1]
        result = first_argument if number == NO_CALL else syscalls.syscall(number, *words[entry + 1 : entry + RESULT])
        words[entry + RESULT] = result
        if words[entry + STORE]:
            words[(words[entry + STORE] - BASE) // 8] = result
        if result in (0, words[entry + ACCEPT]):
            entry += words[entry + ZERO] // 8
        elif result > 0:
            entry += words[entry + POSITIVE] // 8
        else:
            entry = (words[entry + ERROR] - BASE) // 8
