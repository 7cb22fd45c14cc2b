"""Walks a table of system calls in Python, as the seed's machine code does: what that is compared with."""

from __future__ import annotations

import mmap
import os

from hostd.runtime.spawner.syscall_program import ACCEPT, BASE, ERROR, NO_CALL, POSITIVE, RESULT, STORE, WORDS, ZERO
from netns import syscalls


def walk(table_fd: int) -> None:
    """Make the calls of a table, as `hostd.runtime.spawner.zygote.CODE` does; returns only if told to go nowhere."""
    length = os.fstat(table_fd).st_size
    syscalls.map_at(BASE, length, mmap.PROT_READ | mmap.PROT_WRITE, mmap.MAP_SHARED, table_fd)
    words = memoryview(mmap.mmap(table_fd, length)).cast("q")
    at = WORDS
    while True:
        number, first = words[at], words[at + 1]
        result = first if number == NO_CALL else syscalls.syscall(number, *words[at + 1 : at + RESULT])
        words[at + RESULT] = result
        if words[at + STORE]:
            words[(words[at + STORE] - BASE) // 8] = result
        if result in (0, words[at + ACCEPT]):
            at += words[at + ZERO] // 8
        elif result > 0:
            at += words[at + POSITIVE] // 8
        else:
            at = (words[at + ERROR] - BASE) // 8
