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
    """Compile `SOURCE` and return the ELF file, without its section headers and trailing data.

    Raises `FileNotFoundError` if gcc is missing and `CalledProcessError` if it fails.
    """
    with tempfile.TemporaryDirectory(prefix="hostd-init-") as directory:
        path = Path(directory) / "init"
        subprocess.run([*COMPILE_COMMAND, "-o", str(path)], input=SOURCE.read_bytes(), check=True)
        elf = bytearray(path.read_bytes())
    (headers_offset_bytes,) = struct.unpack_from("=Q", elf, _E_PHOFF_OFFSET)
    header_size_bytes, header_count = struct.unpack_from("=HH", elf, 0x36)
    segments = [
        struct.unpack_from("=IIQQQQQQ", elf, headers_offset_bytes + header_size_bytes * index)
        for index in range(header_count)
    ]
    del elf[max(offset_bytes + size_bytes for _, _, offset_bytes, _, _, size_bytes, _, _ in segments) :]
    struct.pack_into("=Q", elf, _E_SHOFF_OFFSET, 0)
    struct.pack_into("=HHH", elf, 0x3A, 0, 0, 0)
    return bytes(elf)


if __name__ == "__main__":
    print(textwrap.fill(base64.b64encode(compile_init()).decode(), 110))
