"""A stand-in for the programs of database engines, which exist only in the providers' images."""

from __future__ import annotations

import asyncio
import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

REAL_PROGRAMS = ("cat",)
SERVER_PROGRAMS = ("mariadbd", "postgres", "python3", "valkey-server")
"""These run until they get a signal, unless their reply is a failure."""


@dataclass(frozen=True)
class ProgramExit:
    error: str = ""
    status: int = 1
    output: str = ""


class ScriptedProcess:
    """The part of `asyncio.subprocess.Process` that providers use. `text` is the command line, then the input."""

    def __init__(self, programs: ScriptedPrograms, args: tuple[str | Path, ...], options: dict[str, Any]) -> None:
        self.args, self.env, self.cwd = [Path(args[0]).name, *map(str, args[1:])], options["env"], options.get("cwd")
        self.text, self.stdin, self.stderr = " ".join(self.args) + "\n", self, asyncio.StreamReader()
        self.pid = len(programs.processes) + 1
        self.returncode: int | None = None
        self._programs, self._options, self._has_exited = programs, options, asyncio.Event()
        if isinstance(fd := options["stdin"], int) and fd >= 0:
            self.write(os.read(fd, 2**20))
        if fd != asyncio.subprocess.PIPE:
            self.close()

    def write(self, data: bytes) -> None:
        self.text += data.decode()

    async def drain(self) -> None: ...

    def close(self) -> None:
        self._result = self._programs.result_of(self)
        for stream, text in (("stdout", self._result.output), ("stderr", self._result.error)):
            target = self._options.get(stream, -1)
            if text and (fd := target if isinstance(target, int) else target.fileno()) >= 0:
                os.write(fd, text.encode())
        self.stderr.feed_data(self._result.error.encode())
        self.stderr.feed_eof()
        if self._result.status or self.args[0] not in SERVER_PROGRAMS or "--single" in self.args:
            self.send_signal(-self._result.status)

    def send_signal(self, number: int) -> None:
        self.returncode = -number
        self._has_exited.set()

    async def wait(self) -> int | None:
        await self._has_exited.wait()
        return self.returncode

    async def communicate(self, data: bytes | None) -> tuple[bytes, bytes]:
        if data is not None:
            self.write(data)
            self.close()
        return self._result.output.encode(), self._result.error.encode()


ProgramReply = str | ProgramExit | Callable[[ScriptedProcess], str]


class ScriptedPrograms:
    """Record the programs that are started. Each succeeds without output, unless `reply` says otherwise."""

    def __init__(self) -> None:
        self.processes: list[ScriptedProcess] = []
        self._rules: list[tuple[str, list[ProgramReply]]] = []

    def reply(self, pattern: str, *replies: ProgramReply) -> None:
        """Set the replies to the processes whose text matches. The last reply repeats. A later rule has priority."""
        self._rules.insert(0, (pattern, list(replies)))

    def result_of(self, process: ScriptedProcess) -> ProgramExit:
        self.processes.append(process)
        replies = next((items for pattern, items in self._rules if re.search(pattern, process.text)), [""])
        reply = replies.pop(0) if len(replies) > 1 else replies[0]
        reply = reply(process) if callable(reply) else reply
        return ProgramExit(status=0, output=reply) if isinstance(reply, str) else reply

    def find(self, pattern: str) -> list[ScriptedProcess]:
        return [process for process in self.processes if re.search(pattern, process.text)]

    def take(self, pattern: str) -> list[str]:
        """Return all matches in the order in which they ran, and forget the recorded processes."""
        processes, self.processes = self.processes, []
        return [match[0] for process in processes for match in re.finditer(pattern, process.text)]


@pytest.fixture
def programs(monkeypatch: pytest.MonkeyPatch) -> ScriptedPrograms:
    programs, start_real = ScriptedPrograms(), asyncio.create_subprocess_exec

    async def start(*args: str, **options: Any) -> object:
        if args[0] in REAL_PROGRAMS:
            return await start_real(*args, **options)
        return ScriptedProcess(programs, args, options)

    monkeypatch.setattr(asyncio, "create_subprocess_exec", start)
    return programs
