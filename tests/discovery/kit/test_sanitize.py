"""Job output cannot control the user's terminal."""

from __future__ import annotations

import os
import pty
import subprocess
import sys

import pytest

from discovery.kit.sanitize import escape_controls


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("plain\ttext, ünïcode 🚀\r\n", "plain\ttext, ünïcode 🚀\r\n"),
        ("\x1b[1;31mred\x1b[0m\n", "\x1b[1;31mred\x1b[0m\x1b[0m\n"),
        ("\x1b[8mhidden text\nnext\n", "\x1b[8mhidden text\x1b[0m\nnext\n"),
        ("\x1b]0;title\x07", "^[]0;title^G"),
        ("\x1b]52;c;ZXZpbA==\x1b\\", "^[]52;c;ZXZpbA==^[\\"),
        ("\x1b[2J\x1b[1A", "^[[2J^[[1A"),
        ("\x9b2J\x9d0;x\x9c", "\\x9b2J\\x9d0;x\\x9c"),
        ("over\rwritten \b\x7f", "over^Mwritten ^H^?"),
        ("\x1b[31", "^[[31"),
    ],
)
def test_colours_pass_and_other_controls_are_escaped(text: str, expected: str) -> None:
    assert escape_controls(text) == expected


SCRIPT = """
import sys
from discovery.kit.sanitize import sanitize_stdio
from discovery.kit.sanitize import write_unescaped
sanitize_stdio()
print("a\x1b]0;title\x07b")
print("c\x1b[2Jd", file=sys.stderr)
write_unescaped(sys.stdout, "\x1b[K")
"""


def test_only_terminal_output_is_sanitized() -> None:
    command = [sys.executable, "-c", SCRIPT]
    piped = subprocess.run(command, capture_output=True, check=True)
    assert (piped.stdout, piped.stderr) == (b"a\x1b]0;title\x07b\n\x1b[K", b"c\x1b[2Jd\n")
    master, slave = pty.openpty()
    subprocess.run(command, stdout=slave, stderr=slave, check=True)
    os.close(slave)
    assert os.read(master, 4096) == b"a^[]0;title^Gb\r\nc^[[2Jd\r\n\x1b[K"
    os.close(master)
