"""Use the volumes of an app in a lab."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from vagrant.lab.machine import Machine

FLYNN_COMMAND = ("flynn", "-a", "hello")


def backup_report(node: Machine) -> Any:
    return json.loads(node.run(*FLYNN_COMMAND, "volume", "backups", "data", "--json"))[0]


def volume_copies(machine: Machine) -> list[Path]:
    return list(Path(f"/proc/{machine.pid}/root/var/lib/hostd/volumes").glob("hello.data+*"))


def run_in_app(node: Machine, script: str) -> str:
    return node.run(*FLYNN_COMMAND, "run", "--", "sh", "-c", script)
