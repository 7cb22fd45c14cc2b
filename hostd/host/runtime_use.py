"""Find out which copy of Node.js or Python the processes of a job really run.

An app can keep an old runtime in ways that no health check notices. For example, `npm start` may run on the shared
layer while its child runs a binary from `node_modules`. Names prove nothing, because a process can choose its own.
Files are therefore compared by device and inode, and a foreign runtime is recognized by a symbol that it exports.

The job controls all that is read here. The reads are bounded, and a job that deceives them affects only its own report.
Source: proc(5).
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from hostd.types.images import RuntimeLocation, RuntimeUse

_PROGRAMS = {"node": "bin/node", "python": "bin/python3"}
_LIBRARY_PREFIXES = {"node": "libnode.so", "python": "libpython"}
_SYMBOLS = {"node": b"napi_create_object\0", "python": b"Py_Initialize\0"}
_SYMBOLS_SEARCH_BYTES = 128 * 1024**2
"""The names of an ELF file's dynamic symbols come before its code. In Node.js 24.11 they end after 11 MiB."""
_CHUNK_BYTES = 1024**2
_PROGRAMS_MAX = 64
_MAPS_MAX_BYTES = 1024**2
_OTHER_PATHS_MAX = 3
_PATH_CHARS_MAX = 200


def find_runtime_use(pids: Iterable[int], location: RuntimeLocation) -> RuntimeUse:
    """Look at each of these processes. This blocks. Raises `OSError` if one that still exists cannot be read."""
    uses_layer = False
    other_paths: set[str] = set()
    is_runtime_by_file: dict[tuple[int, int], bool] = {}
    for pid in pids:
        process_dir = Path(f"/proc/{pid}")
        layer_dir = process_dir / "root" / location.prefix.lstrip("/")
        with suppress(FileNotFoundError, ProcessLookupError):  # The process has exited.
            program = process_dir / "exe"
            if _is_same_file(program, layer_dir / _PROGRAMS[location.name]):
                uses_layer = True
            elif library := _mapped_library(process_dir, _LIBRARY_PREFIXES[location.name]):
                if _is_same_file(library, layer_dir / "lib" / library.readlink().name):
                    uses_layer = True
                else:
                    other_paths.add(_printable_target(library))
            else:
                status = program.stat()
                file_id = (status.st_dev, status.st_ino)
                if file_id not in is_runtime_by_file:
                    if len(is_runtime_by_file) == _PROGRAMS_MAX:
                        raise OSError(errno.E2BIG, f"the job runs more than {_PROGRAMS_MAX} different programs")
                    is_runtime_by_file[file_id] = _has_symbol(program, _SYMBOLS[location.name])
                if is_runtime_by_file[file_id]:
                    other_paths.add(_printable_target(program))
    return RuntimeUse(uses_layer=uses_layer, other_paths=tuple(sorted(other_paths)[:_OTHER_PATHS_MAX]))


def _is_same_file(used: Path, layer_file: Path) -> bool:
    try:
        return used.samefile(layer_file)
    except OSError:  # A process that lacks the layer's file does not use it.
        return False


def _mapped_library(process_dir: Path, name_prefix: str) -> Path | None:
    """Return the link to the library of a program that embeds the runtime, as uWSGI does."""
    with (process_dir / "maps").open("rb") as file:
        lines = file.read(_MAPS_MAX_BYTES).splitlines()
    for line in lines:
        if os.fsdecode(line).rpartition("/")[2].startswith(name_prefix):
            start, end = line.split()[0].split(b"-")
            return process_dir / "map_files" / f"{int(start, 16):x}-{int(end, 16):x}"  # These have no leading zeros.
    return None


def _has_symbol(program: Path, symbol: bytes) -> bool:
    """Search the start of a program for a name. The chunks overlap, because the name may span two of them."""
    with program.open("rb") as file:
        for offset in range(0, _SYMBOLS_SEARCH_BYTES, _CHUNK_BYTES):
            if symbol in os.pread(file.fileno(), _CHUNK_BYTES + len(symbol), offset):
                return True
    return False


def _printable_target(link: Path) -> str:
    return "".join(char if char.isprintable() else "?" for char in str(link.readlink())[:_PATH_CHARS_MAX])
