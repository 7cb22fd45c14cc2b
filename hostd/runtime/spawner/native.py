"""Compile the platform's two C programs, `zygote.c` and `init.c`.

`make up` runs this module. An executable is stored in the virtual environment's `libexec`, and is named after a hash of
its source, compiler flags and architecture. A checkout therefore recompiles after an edit, and a node that has received
the executables from another node needs no compiler.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

from discovery.wire.errors import Unavailable

SOURCE_DIR = Path(__file__).parent
LIBEXEC_DIR = Path(sys.prefix).resolve() / "libexec"
_FLAGS = ("-std=gnu11", "-O2", "-Wall", "-Wextra", "-fstack-protector-strong", "-s")
COMPILE_COMMANDS = {
    "zygote": ("gcc", *_FLAGS, "-D_FORTIFY_SOURCE=2", "-static-pie"),  # Static, so that a child maps no host file.
    "init": ("musl-gcc", *_FLAGS, "-static"),
}
_COMPILE_TIMEOUT_S = 300
_HINT = "run `make up` again, or: apt-get install gcc libc6-dev musl-tools"


def executable(name: str) -> Path:
    """Return the path of the program "zygote" or "init", compiling it if it is missing. Raises `Unavailable`."""
    return compile_source(name, (SOURCE_DIR / f"{name}.c").read_text(), COMPILE_COMMANDS[name])


def compile_source(name: str, source: str, command: Sequence[str]) -> Path:
    """Compile C source text unless the result is cached, and return the result's path. Raises `Unavailable`."""
    digest = hashlib.sha256("\0".join((os.uname().machine, *command, source)).encode()).hexdigest()
    path = LIBEXEC_DIR / f"{name}-{digest[:12]}"
    if path.exists():
        return path
    try:
        LIBEXEC_DIR.mkdir(exist_ok=True)
        with tempfile.TemporaryDirectory(dir=LIBEXEC_DIR) as directory:
            Path(directory, f"{name}.c").write_text(source)
            args = [*command, f"{name}.c", "-o", name]
            subprocess.run(args, cwd=directory, check=True, capture_output=True, text=True, timeout=_COMPILE_TIMEOUT_S)
            with Path(directory, name).open("rb") as output:
                os.fsync(output.fileno())  # After a power failure, the file must be complete or missing.
            Path(directory, name).replace(path)
    except subprocess.CalledProcessError as error:
        raise Unavailable(f"cannot compile {name}.c: {error.stderr[-2000:]}", hint=_HINT, retry=False) from error
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Unavailable(f"cannot compile {name}.c: {error}", hint=_HINT, retry=False) from error
    return path


if __name__ == "__main__":
    try:
        for program in COMPILE_COMMANDS:
            executable(program)
    except Unavailable as failure:
        sys.exit(failure.message)
