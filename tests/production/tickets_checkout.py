"""The commits that the developers of the compose project make on top of tests/apps/tickets."""

from __future__ import annotations

import re
import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

from tests.production.shop_repository import commit_all
from vagrant.lab.sandbox import ROOT, sh


@dataclass(frozen=True)
class TicketsCommit:
    id: str
    version: int


class TicketsCheckout:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._version = 0
        self._lock = threading.Lock()

    def commit(self, *, is_broken: bool = False) -> TicketsCommit:
        """Write the next version, and commit it. Several threads may call this."""
        with self._lock:
            self.write_next_version(is_broken=is_broken)
            return TicketsCommit(commit_all(self.directory), self._version)

    def write_next_version(self, *, is_broken: bool = False) -> None:
        """A broken version drops the column that has the orders, and its web process crashes."""
        self._version += 1
        shutil.copytree(ROOT / "tests/apps/tickets", self.directory, dirs_exist_ok=True)
        (self.directory / "VERSION").write_text(str(self._version))
        if not (self.directory / "base").exists():
            _write_base_image(self.directory / "base")
        if is_broken:
            with (self.directory / "migrate.sql").open("a") as file:
                print("ALTER TABLE tickets DROP COLUMN seat;", file=file)
            (self.directory / "web.sh").write_text("echo The web process crashes; exit 1\n")


def _write_base_image(directory: Path) -> None:
    """Copy this host's BusyBox and psql. The builds then need no registry, and take only seconds."""
    psql = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
    sources = {"bin/busybox": "/bin/busybox", "bin/psql": str(psql)}
    sources |= {library.removeprefix("/"): library for library in re.findall(r"/\S+", sh("ldd", str(psql)))}
    for name, source in sources.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, directory / name)
