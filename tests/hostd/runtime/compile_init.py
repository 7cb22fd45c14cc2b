"""Compile `init.c`. Run as a module, this prints the base64 text for `hostd/runtime/spawner/init.py`."""

from __future__ import annotations

import base64
import struct
import subprocess
import tempfile
import textwrap
from pathlib import Path

from hostd.runtime.spawner import init

SOURCE = Path(init.__file__).with_suffix(".c")
COMPILE_COMMAND = (
    "gcc", "-Os", "-static", "-nostdlib", "-ffreestanding", "-fno-stack-protector", "-fno-pic", "-no-pie",
    "-fno-asynchronous-unwind-tables", "-fcf-protection=none", "-fno-ident",
    "-Wl,--build-id=none,-z,noseparate-code,-z,noexecstack,-s", "-x", "c", "-",
)  # fmt: skip
_E_SHOFF_OFFSET, _E_PHOFF_OFFSET = 0x28, 0x20


def compile_init() -> bytes:
    """Compile `SOURCE` and return the ELF file, stripped of everything that the kernel does not read.

    Raises `FileNotFoundError` if gcc is missing and `CalledProcessError` if it fails.
    """
    with tempfile.TemporaryDirectory(prefix="hostd-init-") as directory:
        path = Path(directory) / "init"
        subprocess.run([*COMPILE_COMMAND, "-o", str(path)], input=SOURCE.read_bytes(), check=True)
        elf = bytearray(path.read_bytes())
    (headers_offset,) = struct.unpack_from("=Q", elf, _E_PHOFF_OFFSET)
    size, count = struct.unpack_from("=HH", elf, 0x36)
    segments = [struct.unpack_from("=IIQQQQQQ", elf, headers_offset + size * index) for index in range(count)]
    del elf[max(offset + length for _, _, offset, _, _, length, _, _ in segments) :]
    struct.pack_into("=Q", elf, _E_SHOFF_OFFSET, 0)
    struct.pack_into("=HHH", elf, 0x3A, 0, 0, 0)
    return bytes(elf)


if __name__ == "__main__":
    print(textwrap.fill(base64.b64encode(compile_init()).decode(), 110))
