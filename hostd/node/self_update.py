"""The programs that are installed on this node, and how other nodes download them.

A program is one build of the platform, identified by a hash of its source. `vagrant/provision.sh` installs it:

    PREFIX/programs/ID          a virtual environment with the platform's packages, and `source` for other nodes
    PREFIX/libraries/HASH       the pinned libraries, shared by all programs with the same lock file
    PREFIX/venv                 a symlink to the boot program: the one that the node starts after a reboot

An installed program is never modified, so the old one still works while the new one is being checked.
"""

from __future__ import annotations

import functools
import platform
import re
import sys
from pathlib import Path

from starlette.responses import Response

from discovery.wire.errors import Invalid, NotFound, Unavailable
from discovery.wire.http.server import RequestContext
from discovery.wire.version import VERSION
from hostd.config import Config
from hostd.node import tarstream

_PROGRAM_DIR = Path(sys.prefix).resolve()
PREFIX = _PROGRAM_DIR.parent.parent
SOURCE = _PROGRAM_DIR / "source"
_SPAWNER_MODULES = (
    "child",
    "children",
    "connection",
    "daemon",
    "exit_status",
    "root",
    "server",
    "syscall_program",
    "zygote",
)
SPAWNER_FILES = (
    *(f"hostd/runtime/spawner/{name}.py" for name in _SPAWNER_MODULES),
    "netns/errors.py",
    "netns/syscalls.py",
)
"""The modules that the spawner runs."""


def current_program() -> str:
    """Return the ID of the running program; empty if hostd runs from a checkout."""
    return _PROGRAM_DIR.name if (_PROGRAM_DIR / ".program").exists() else ""


def directory(id: str) -> Path:
    """Return a program's directory, which need not exist. Raises `Invalid` for a malformed ID."""
    if not re.fullmatch(r"[0-9a-f]{12}", id):
        raise Invalid(f"{id[:40]!r} is not a program ID", hint="`hostd status` shows the ID of the running program")
    return PREFIX / "programs" / id


def is_installed(id: str) -> bool:
    """Return whether a program is completely installed."""
    return (directory(id) / ".program").exists()


def boot_program() -> str:
    """Return the ID of the program that starts after a reboot; empty if hostd runs from a checkout."""
    return (PREFIX / "venv").readlink().name if current_program() else ""


def program_of_process(pid: int) -> str:
    """Return the ID of the program whose interpreter a process runs; empty if there is none."""
    try:
        executable = Path(f"/proc/{pid}/cmdline").read_bytes().partition(b"\0")[0].decode(errors="replace")
    except OSError:
        return ""
    match = re.search(r"/programs/([0-9a-f]{12})/bin/[^/]+$", executable)
    return match[1] if match else ""


def store_trial_file(config: Config) -> Path:
    """Return the file that names a program whose store may run although it is not the boot program."""
    return config.run_dir / "store-trial"


def store_program(config: Config) -> str:
    """Return the program that the store must run from.

    That is the boot program until an update is ready to check the new store. An update therefore restarts hostd
    and the store separately, and can postpone the store while the quorum depends on it.
    """
    try:
        is_on_trial = store_trial_file(config).read_text() == current_program()
    except FileNotFoundError:
        is_on_trial = False
    return current_program() if is_on_trial else boot_program()


def is_spawner_outdated(pid: int) -> bool:
    """Return whether a spawner's code differs from this program's.

    An unchanged spawner is kept, because its successor cannot read the exit status of jobs that it did not start.
    """
    spawner_program = program_of_process(pid)
    if not current_program() or spawner_program in ("", current_program()):
        return False
    spawner_source = directory(spawner_program) / "source"
    try:
        return any((spawner_source / name).read_bytes() != (SOURCE / name).read_bytes() for name in SPAWNER_FILES)
    except FileNotFoundError:
        return True


@functools.cache
def version() -> str:
    """Return the version of the running program with its ID, such as `0.2.0+3f2a9c01b7de`."""
    return "+".join(filter(None, (VERSION, current_program())))


def platform_tag() -> str:
    """Return the Python version, architecture and prefix. Libraries can be copied only if these match."""
    return f"{sys.version_info.major}.{sys.version_info.minor}-{platform.machine()}-{PREFIX}"


def require_installed() -> None:
    """Raise `Unavailable` unless the running program was installed with its source."""
    if not SOURCE.is_dir():
        raise Unavailable(f"the program's source is not installed in {SOURCE}", hint="install it with `make up`")


async def send(request: RequestContext) -> Response:
    """Send the source of the program in the path parameter `id` (default: the running one) as a tar.zst.

    Raises `Unavailable` (hostd runs from a checkout), `Invalid` or `NotFound`.
    """
    require_installed()
    id = request.path.get("id", current_program())
    if not is_installed(id):
        raise NotFound(f"program {id} is not installed on this node")
    return await tarstream.send(request, directory(id), "source", "--exclude=__pycache__", "--zstd")


async def send_libraries(request: RequestContext) -> Response:
    """Send the running program's libraries as a tar.zst. Raises `Unavailable`."""
    require_installed()
    libraries = (_PROGRAM_DIR / "libraries").resolve()
    return await tarstream.send(request, libraries.parent, libraries.name, "--exclude=__pycache__", "--zstd")
