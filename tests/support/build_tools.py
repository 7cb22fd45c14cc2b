"""Shell scripts that stand in for package managers and compilers, and record how they were run."""

from __future__ import annotations

import shlex
from pathlib import Path


class FakeBuildTools:
    """Programs in `root/tools/bin`. Recorded paths omit `root`, so `root/app` is reported as `/app`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.directory = root / "tools"
        self.path = f"{self.directory}/bin:/usr/bin:/bin:/usr/sbin"
        self._log = self.directory / "log"
        (self.directory / "bin").mkdir(parents=True)
        self._log.touch()

    def add(self, name: str, script: str = "", *, is_recorded: bool = True) -> Path:
        """Create or replace a program that runs a shell script."""
        recorder = f"printf '%s\\0' \"{name} $*\" >>'{self._log}'; export -p >'{self.directory}/{name}.env'"
        program = self.directory / "bin" / name
        program.write_text(f"#!/bin/sh\n{recorder if is_recorded else ''}\n{script}\n")
        program.chmod(0o755)
        return program

    def take_commands(self) -> list[str]:
        """Return the command lines that have run since the previous call."""
        text = self._log.read_text().replace(str(self.root), "")
        self._log.write_text("")
        return [command.strip() for command in text.split("\0")[:-1]]

    def environment(self, name: str) -> dict[str, str]:
        """Return the environment of a program's latest run."""
        words = shlex.split((self.directory / f"{name}.env").read_text().replace(str(self.root), ""))
        return dict(word.split("=", 1) for word in words if "=" in word)
