"""How a noun's file declares its commands: each with a sentence, one real example and the exit codes."""

from __future__ import annotations

import argparse
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from discovery.wire.errors import Invalid, NotFound

Command = Callable[[argparse.Namespace], int | None]
"""Returns an exit status of its own, or nothing for 0."""
EXIT_CODES = (
    "exit codes: 0 done, 64 bad input, 66 not found, 69 not reachable, 70 internal error, 73 exists, 75 conflict,"
    " 77 not allowed; `run` exits with the job's own"
)


class Parser(argparse.ArgumentParser):
    """An `ArgumentParser` that raises instead of exiting with 2."""

    def error(self, message: str) -> NoReturn:
        """Refuse the arguments. Raises `Invalid`."""
        raise Invalid(message, hint=self.format_usage().strip())


def add(
    commands: Any, name: str, act: Command, summary: str, example: str, *, has_json: bool = False, details: str = ""
) -> argparse.ArgumentParser:
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        help=summary,
        description=summary[0].upper() + summary[1:] + "." + (f"\n\n{details}" if details else ""),
        epilog=f"example:\n  {example}\n\n{EXIT_CODES}",
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.set_defaults(act=act)
    if has_json:
        parser.add_argument("--json", action="store_true", help="print JSON")
    return parser


def add_group(commands: Any, name: str, summary: str, description: str) -> Any:
    """Add a word that has commands of its own, and return what these are added to."""
    parser = commands.add_parser(name, help=summary, description=description)
    return parser.add_subparsers(metavar="COMMAND", required=True)


def add_repeated(parser: argparse.ArgumentParser, *flags: str, metavar: str | None = None, help: str) -> None:
    """Add a flag that may be given any number of times; its values are a list."""
    parser.add_argument(*flags, action="append", default=[], metavar=metavar, help=help)


def find_program(word: str) -> str:
    """Return the path of `hostd-WORD`, preferring the one next to this program. Raises `NotFound`."""
    name = f"hostd-{word}"
    beside = Path(sys.argv[0]).resolve().parent / name
    program = str(beside) if os.access(beside, os.X_OK) else shutil.which(name)
    if program is None:
        raise NotFound(f"`hostd {word}` is no command", hint="hostd --help lists them")
    return program
