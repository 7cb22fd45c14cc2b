"""The versions that the developers of the compose project make on top of tests/apps/tickets."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from vagrant.lab.sandbox import ROOT, sh


class TicketsCheckout:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._version = 0

    def write_next_version(self, *, is_broken: bool = False) -> int:
        """Return the new version. A broken one drops the column that has the orders, and its web process crashes."""
        self._version += 1
        shutil.copytree(ROOT / "tests/apps/tickets", self.directory, dirs_exist_ok=True)
        (self.directory / "VERSION").write_text(str(self._version))
        if not (self.directory / "base").exists():
            _write_base_image(self.directory / "base")
        if is_broken:
            with (self.directory / "migrate.sql").open("a") as file:
                print("ALTER TABLE tickets DROP COLUMN seat;", file=file)
            (self.directory / "web.sh").write_text("echo The web process crashes; exit 1\n")
        return self._version


def _write_base_image(directory: Path) -> None:
    """Copy this host's BusyBox and psql. The builds then need no registry, and take only seconds."""
    psql = max(Path("/usr/lib/postgresql").glob("*/bin/psql"))
    sources = {"bin/busybox": "/bin/busybox", "bin/psql": str(psql)}
    sources |= {library.removeprefix("/"): library for library in re.findall(r"/\S+", sh("ldd", str(psql)))}
    for name, source in sources.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(source, directory / name)
