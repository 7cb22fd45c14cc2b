"""Build a syscall program: a memory image that lists the system calls for a new process to make.

A child of the spawner runs no Python. A small interpreter (see `zygote`) executes the program until execve or until a
call fails. Results are written into the image, a memfd, so the spawner can read which call failed.

An entry is 13 words of 64 bits: the syscall number, six arguments, and these fields:

    result    Receives the return value. It is PENDING until the call has been made.
    store     If not 0, an address that also receives the return value, such as an argument of a later entry.
    accept    A return value that is treated as 0, such as -EEXIST for mkdir.
    error     The address of the next entry after a negative result.
    zero      The offset in bytes to the next entry after a result of 0.
    positive  The offset in bytes to the next entry after a positive result.

A negative syscall number makes no call, and the result is the first argument. Such an entry sets a word or jumps. Entry
0 is the default error target and exits with FAILED_STATUS. All addresses are those in the child, which maps the image
at BASE.
"""

from __future__ import annotations

import errno
import os
import struct
from array import array
from typing import Any, NamedTuple

from netns import syscalls
from netns.errors import KernelError

BASE = 0x10_1000_0000
"""An address below all libraries that is free even with 39 bits of address space, the smallest size in use."""
FAILED_STATUS = 127
WORDS = 13
ENTRY_BYTES = WORDS * 8
RESULT, STORE, ACCEPT, ERROR, ZERO, MORE = range(7, 13)
PENDING = 1 << 62
NO_CALL = -1
DATA_AT = 1 << 20
_LONGEST_ERROR = 4095
_AFTER = tuple((0,) * (6 - count) + (PENDING,) for count in range(7))
"""By argument count: zeros for the unused arguments, followed by the result word."""
_TO_WORDS = tuple(bytes(-length % 8) for length in range(8))

Argument = int | str | bytes


class Note(NamedTuple):
    """The error to report if an entry fails.

    `message` is shown to the user, with `%m` replaced by the errno's text as in syslog(3). If it is empty, the message
    is built from the syscall and the target.
    """

    step: str
    syscall: str
    target: str
    message: str = ""


class Passage(NamedTuple):
    """Relocatable entries. `data_relocations` and `entry_relocations` are the indexes of words that hold addresses."""

    words: list[int]
    notes: list[Note]
    data: bytes
    to_data: list[int]
    to_entries: list[int]


class Label:
    """A jump target that can be referenced before it is placed."""

    __slots__ = ("index", "users")

    def __init__(self) -> None:
        self.index = -1
        self.users: list[tuple[int, int]] = []


class Table:
    """The entries of a program, their data, and the error context of each entry."""

    def __init__(self, base: int = BASE) -> None:
        """Start a program that will be mapped at the address `base`."""
        self.step = "start"
        self._base = base
        self.notes: list[Note] = [Note("exit", "exit_group", "")]
        self._numbers = syscalls.syscall_numbers()
        self._words: list[int] = [self._numbers["exit_group"], FAILED_STATUS, 0, 0, 0, 0, 0, PENDING, 0, 0, base, 0, 0]
        self._data = bytearray(8)  # The data starts with a zero word.
        self._known: dict[str | bytes, int] = {bytes(8): base + DATA_AT}

    def apart(self) -> Table:
        """Return an empty program with the same base and step, for building a fragment."""
        table = Table(self._base)
        table.step = self.step
        return table

    @property
    def length(self) -> int:
        """The number of entries so far, which is the index of the next one."""
        return len(self.notes)

    def call(
        self,
        name: str,
        *arguments: Argument,
        target: str = "",
        message: str = "",
        accept: int = 0,
        store: int = 0,
        error: Label | None = None,
        zero: Label | None = None,
        more: Label | None = None,
    ) -> int:
        """Add a call and return its index. String and bytes arguments are stored as data and passed by address."""
        index = len(self.notes)
        keep = self.keep
        given = [each if isinstance(each, int) else keep(each) for each in arguments]
        after = _AFTER[len(given)]
        self._words += (self._numbers[name], *given, *after, store, accept, self._base, ENTRY_BYTES, ENTRY_BYTES)
        self.notes.append(Note(self.step, name, target, message))
        if error is not None:  # Not a loop, because this is a hot path.
            self._lead(index, ERROR, error)
        if zero is not None:
            self._lead(index, ZERO, zero)
        if more is not None:
            self._lead(index, MORE, more)
        return index

    def set_word(self, value: Argument, address: int) -> None:
        """Add an entry that only writes a word."""
        number = value if isinstance(value, int) else self.keep(value)
        self._words += (NO_CALL, number, 0, 0, 0, 0, 0, PENDING, address, 0, self._base, ENTRY_BYTES, ENTRY_BYTES)
        self.notes.append(Note(self.step, "", ""))

    def fail(self, number: int, *, target: str, message: str) -> None:
        """Add an entry that fails with the errno `number` without making a call."""
        self.set_word(-number, 0)
        self.notes[-1] = Note(self.step, "", target, message)

    def jump(self, label: Label) -> None:
        """Add an unconditional jump."""
        index = len(self.notes)
        self.set_word(0, 0)
        self._lead(index, ZERO, label)

    def place(self, label: Label) -> None:
        """Point a label at the next entry."""
        label.index = len(self.notes)
        for index, word in label.users:
            self._set_index(index, word, label.index)

    def _lead(self, index: int, word: int, label: Label) -> None:
        if label.index >= 0:
            self._set_index(index, word, label.index)
        else:
            label.users.append((index, word))

    def _set_index(self, index: int, word: int, to: int) -> None:
        self.set_jump(index, word, self._base + to * ENTRY_BYTES)

    def set_jump(self, index: int, word: int, address: int) -> None:
        """Set an entry's branch target to an address in any program. `word` is ERROR, ZERO or POSITIVE."""
        here = self._base + index * ENTRY_BYTES
        self._words[index * WORDS + word] = address if word == ERROR else address - here

    def word(self, index: int, number: int) -> int:
        """Return the address of a word of an entry: 1 to 6 for its arguments, or a field such as RESULT."""
        return self._base + index * ENTRY_BYTES + 8 * number

    def change_vector(self, index: int, addresses: list[int]) -> None:
        """Fill the iovec array of a readv or writev entry with one 8-byte buffer at each address."""
        at = self._words[index * WORDS + 2] - self._base - DATA_AT
        for number, address in enumerate(addresses):
            struct.pack_into("=2q", self._data, at + 16 * number, address, 8)

    def next_argument(self, number: int) -> int:
        """Return the address of an argument of the entry after the one that is about to be added."""
        return self._base + (len(self.notes) + 1) * ENTRY_BYTES + 8 + 8 * number

    def keep(self, value: str | bytes) -> int:
        """Store read-only bytes or a NUL-terminated string and return the address. Equal values share storage."""
        address = self._known.get(value)
        if address is None:
            address = self._known[value] = self.own(_text(value) if isinstance(value, str) else value)
        return address

    def own(self, raw: bytes) -> int:
        """Store bytes in a new word-aligned buffer that calls may modify, and return its address."""
        data = self._data
        address = self._base + DATA_AT + len(data)
        data += raw
        data += _TO_WORDS[len(raw) % 8]
        return address

    def words(self, *values: int) -> bytes:
        """Pack 64-bit words, to build a C structure."""
        return struct.pack(f"={len(values)}q", *values)

    def pointers(self, texts: list[str]) -> int:
        """Store a NULL-terminated array of strings, as execve takes it, and return its address."""
        return self.own(self.words(*(self.own(_text(text)) for text in texts), 0))

    def passage(self) -> Passage:
        """Return all entries except entry 0 as a fragment. The data must not contain addresses."""
        words, end = self._words[WORDS:], self._base + DATA_AT + len(self._data)
        at = [index for index, word in enumerate(words) if self._base < word < end]
        to_data = [index for index in at if words[index] >= self._base + DATA_AT]
        to_entries = [index for index in at if words[index] < self._base + DATA_AT]
        return Passage(words, self.notes[1:], bytes(self._data), to_data, to_entries)

    def add(self, passage: Passage) -> None:
        """Append a fragment from a program with the same base. This is much faster than rebuilding its entries."""
        by_data, by_entries = len(self._data), (len(self.notes) - 1) * ENTRY_BYTES
        words = passage.words.copy()
        for index in passage.to_data:
            words[index] += by_data
        for index in passage.to_entries:
            words[index] += by_entries
        self._words += words
        self._data += passage.data
        self.notes += passage.notes

    def write(self) -> int:
        """Return a memfd that contains the image. Raises `KernelError` with E2BIG if there are too many entries."""
        if len(self.notes) * ENTRY_BYTES > DATA_AT:
            raise KernelError(errno.E2BIG, "syscall program", f"{len(self.notes)} calls")
        fd = os.memfd_create("hostd-syscall-program", os.MFD_CLOEXEC)
        try:
            os.pwrite(fd, struct.pack(f"{len(self._words)}q", *self._words), 0)  # Three times as fast as `array`.
            os.pwrite(fd, self._data, DATA_AT)
        except OSError:
            os.close(fd)
            raise
        return fd


def _text(value: str) -> bytes:
    """Encode a path or argument as a NUL-terminated string."""
    return (value.encode() if value.isascii() else os.fsencode(value)) + b"\0"


def failure(fd: int, notes: list[Note]) -> tuple[Note, int] | None:
    """Return the context and errno of the entry that failed in the memfd's program, or None if none failed."""
    words = array("q", os.pread(fd, len(notes) * ENTRY_BYTES, 0))
    for index, result in enumerate(words[RESULT::WORDS]):
        if -_LONGEST_ERROR <= result < 0:
            at = index * WORDS
            if words[at + ERROR] == BASE and result != words[at + ACCEPT]:
                return notes[index], -result
    return None


def told(note: Note, number: int) -> dict[str, Any]:
    """Return a failure as the fields of an error reply."""
    message = note.message.replace("%m", os.strerror(number))
    message = message or KernelError(number, note.syscall, note.target).args[-1]
    return {"step": note.step, "errno": number, "syscall": note.syscall, "target": note.target, "message": message}
