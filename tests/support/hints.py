"""Run the command that a problem's hint names."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable
from typing import TypeVar

T = TypeVar("T")


def ends_problem(*kinds: str) -> Callable[[T], T]:
    """Declare that a test causes problems of these kinds, follows their hints, and sees them end.

    `tests/test_problem_kinds.py` reads the declarations from the source, so the kinds must be literals.
    """
    return lambda test: test


def hint_command(hint: str, word: str, **placeholders: str) -> list[str]:
    """Return the arguments, including the program, of the first command in `hint` that contains `word`.

    `placeholders` has a value for each uppercase word that the operator must choose, such as `SIZE`.
    """
    commands = [command for command in re.findall(r"`([^`]+)`", hint) if word in command]
    assert commands, f"no command with {word!r} in the hint: {hint}"
    args = shlex.split(commands[0])
    assert {arg for arg in args if re.fullmatch(r"[A-Z]+", arg)} == placeholders.keys(), commands[0]
    return [placeholders.get(arg, arg) for arg in args]
