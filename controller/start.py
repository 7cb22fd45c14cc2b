"""The entry point of the platform's jobs: `python3 -m controller.start NAME [ARGUMENT]...`."""

from __future__ import annotations

import runpy
import sys

from controller.model.programs import PROGRAMS


def run_program(name: str, arguments: list[str]) -> None:
    """Run one of `PROGRAMS` in this process, as `python3 -m` would."""
    sys.argv = [*PROGRAMS[name], *arguments]
    runpy.run_module(sys.argv[0], run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    if len(sys.argv) < 2 or sys.argv[1] not in PROGRAMS:
        sys.exit(f"usage: python3 -m controller.start NAME [ARGUMENT]...\nNAME is one of: {', '.join(PROGRAMS)}")
    run_program(sys.argv[1], sys.argv[2:])
