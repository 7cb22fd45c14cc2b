"""Variants of the platform's C programs for tests."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from hostd.runtime.spawner import native

SANITIZED_COMMAND = ("gcc", "-g", "-O1", "-fsanitize=address,undefined", "-fno-sanitize-recover=all")
"""Build with ASan and UBSan. A finding ends the process."""
ZYGOTE_SOURCE = (native.SOURCE_DIR / "zygote.c").read_text()


def compile_with_zygote(source: str, command: Sequence[str] = SANITIZED_COMMAND) -> Path:
    """Compile C code that calls the static functions of `zygote.c`."""
    text = f"#define main zygote_main\n#line 1\n{ZYGOTE_SOURCE}\n#undef main\n{source}"
    return native.compile_source("zygote-test", text, command)
