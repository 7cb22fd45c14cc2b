"""What a job writes does not steer the terminal of whoever reads it."""

from __future__ import annotations

import os
import pty
import subprocess
import sys

import pytest

from discovery.wire.sanitize import escape_controls


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("plain\ttext, ünïcode 🚀\r\n", "plain\ttext, ünïcode 🚀\r\n"),
        ("\x1b[1;31mred\x1b[0m\n", "\x1b[1;31mred\x1b[0m\x1b[0m\n"),
        ("\x1b[8mhides what follows\nnext\n", "\x1b[8mhides what follows\x1b[0m\nnext\n"),
        ("\x1b]0;title\x07", "^[]0;title^G"),
        ("\x1b]52;c;ZXZpbA==\x1b\\", "^[]52;c;ZXZpbA==^[\\"),
        ("\x1b[2J\x1b[1A", "^[[2J^[[1A"),
        ("\x9b2J\x9d0;x\x9c", "\\x9b2J\\x9d0;x\\x9c"),
        ("over\rwritten \b\x7f", "over^Mwritten ^H^?"),
        ("\x1b[31", "^[[31"),
    ],
)
def test_colours_pass_and_nothing_else_does(text: str, shown: str) -> None:
    assert escape_controls(text) == shown


PRINTS = """
import sys
from discovery.wire.sanitize import sanitize_stdio, write_unescaped
sanitize_stdio()
print("a\x1b]0;title\x07b")
print("c\x1b[2Jd", file=sys.stderr)
write_unescaped(sys.stdout, "\x1b[K")
"""


def test_only_a_terminal_is_guarded() -> None:
    command = [sys.executable, "-c", PRINTS]
    piped = subprocess.run(command, capture_output=True, check=True)
    assert (piped.stdout, piped.stderr) == (b"a\x1b]0;title\x07b\n\x1b[K", b"c\x1b[2Jd\n")
    ours, theirs = pty.openpty()
    subprocess.run(command, stdout=theirs, stderr=theirs, check=True)
    os.close(theirs)
    assert os.read(ours, 4096) == b"a^[]0;title^Gb\r\nc^[[2Jd\r\n\x1b[K"
    os.close(ours)
