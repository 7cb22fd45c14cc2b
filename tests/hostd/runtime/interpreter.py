"""A Python reference interpreter for syscall programs, to compare with the zygote's machine code."""

from __future__ import annotations

import mmap
import os

from hostd.runtime.spawner.syscall_program import (
    ACCEPT_WORD,
    ENTRY_WORDS,
    ERROR_WORD,
    NO_CALL,
    POSITIVE_WORD,
    PROGRAM_ADDRESS,
    RESULT_WORD,
    STORE_WORD,
    ZERO_WORD,
)
from netns import syscalls


def interpret(program_fd: int) -> None:
    """Run a program as the zygote's `INTERPRETER_CODE` does. A jump out of the image raises `IndexError`."""
    size_bytes = os.fstat(program_fd).st_size
    syscalls.map_at(PROGRAM_ADDRESS, size_bytes, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, program_fd)
    words = memoryview(mmap.mmap(program_fd, size_bytes)).cast("q")
    entry = ENTRY_WORDS
    while True:
        number, first_argument = words[entry], words[entry + 1]
        result = (
            first_argument if number == NO_CALL else syscalls.syscall(number, *words[entry + 1 : entry + RESULT_WORD])
        )
        words[entry + RESULT_WORD] = result
        if words[entry + STORE_WORD]:
            words[(words[entry + STORE_WORD] - PROGRAM_ADDRESS) // 8] = result
        if result in (0, words[entry + ACCEPT_WORD]):
            entry += words[entry + ZERO_WORD] // 8
        elif result > 0:
            entry += words[entry + POSITIVE_WORD] // 8
        else:
            entry = (words[entry + ERROR_WORD] - PROGRAM_ADDRESS) // 8
