"""Locate the platform versions that are installed on this node, and serve them to other nodes.

A version is one build of the platform. Its ID is a hash of its source, so several versions can share a release
number (`VERSION`). `packaging/provision.sh` installs it:

    INSTALL_PREFIX/programs/ID          a virtual environment with the platform's packages, and `source` for other nodes
    INSTALL_PREFIX/libraries/HASH       the pinned libraries and compiled C programs of all versions with one lock file
    INSTALL_PREFIX/venv                 a symlink to the boot version, which the node starts after a reboot
    INSTALL_PREFIX/release-key.pub      the pinned key, which must have signed a release file

An update never modifies an installed version, so the old one still works while the new one is being checked.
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
from hostd.config import HostdConfig
from hostd.node import tarstream
from rootfs.prebuilt import prebuilt_layers

_VERSION_DIR = Path(sys.prefix).resolve()
INSTALL_PREFIX = _VERSION_DIR.parent.parent
SOURCE_DIR = _VERSION_DIR / "source"
_SPAWNER_MODULES = ("children", "connection", "daemon", "exit_status", "plan", "server", "zygote")
SPAWNER_FILES = (
    *(f"hostd/runtime/spawner/{name}.py" for name in _SPAWNER_MODULES),
    "hostd/runtime/spawner/zygote.c",
    "netns/capabilities.py",
    "netns/errors.py",
    "netns/syscalls.py",
)
"""The source that the spawner runs."""


def current_version() -> str:
    """Return the ID of the running version, or an empty string if hostd runs from a checkout."""
    return _VERSION_DIR.name if (_VERSION_DIR / ".program").exists() else ""


def version_dir(version_id: str) -> Path:
    """Return a version's directory, which need not exist. Raises `Invalid` for a malformed ID."""
    if not re.fullmatch(r"[0-9a-f]{12}", version_id):
        raise Invalid(
            f"{version_id[:40]!r} is not a version ID", hint="`hostd status` shows the ID of the running version"
        )
    return INSTALL_PREFIX / "programs" / version_id


def provision_script(source_dir: Path) -> Path:
    """Return the script that installs a version's source. Release 1.0.0 has it in another directory."""
    return source_dir / ("packaging" if (source_dir / "packaging").is_dir() else "vagrant") / "provision.sh"


def is_installed(version_id: str) -> bool:
    """Return whether a version is completely installed."""
    return (version_dir(version_id) / ".program").exists()


def boot_version() -> str:
    """Return the ID of the version that starts after a reboot, or an empty string if hostd runs from a checkout."""
    return (INSTALL_PREFIX / "venv").readlink().name if current_version() else ""


def prebuilt_digests() -> set[str]:
    """Return the digests of the prebuilt layers of all installed versions. An update or its rollback needs them."""
    markers = INSTALL_PREFIX.glob("programs/*/.program") if current_version() else ()
    return {layer.digest for marker in markers for layer in prebuilt_layers(marker.parent)}


def version_of_process(pid: int) -> str:
    """Return the ID of the version whose interpreter a process runs, or an empty string if there is none."""
    try:
        executable = Path(f"/proc/{pid}/cmdline").read_bytes().partition(b"\0")[0].decode(errors="replace")
    except OSError:
        return ""
    match = re.search(r"/programs/([0-9a-f]{12})/bin/[^/]+$", executable)
    return match[1] if match else ""


def store_candidate_file(config: HostdConfig) -> Path:
    """Return the file that names the candidate version, whose store may run although it is not the boot version."""
    return config.run_dir / "store-trial"


def store_version(config: HostdConfig) -> str:
    """Return the ID of the version that the store must run from.

    That is the boot version until an update is ready to check the new store. An update therefore restarts hostd
    and the store separately, and can postpone the store while the quorum depends on it.
    """
    try:
        is_candidate = store_candidate_file(config).read_text() == current_version()
    except FileNotFoundError:
        is_candidate = False
    return current_version() if is_candidate else boot_version()


def is_spawner_outdated(pid: int) -> bool:
    """Return whether a spawner's code differs from this version's.

    An unchanged spawner is kept, because its successor cannot read the exit status of jobs that it did not start.
    """
    spawner_version = version_of_process(pid)
    if not current_version() or spawner_version in ("", current_version()):
        return False
    spawner_source = version_dir(spawner_version) / "source"
    try:
        return any((spawner_source / name).read_bytes() != (SOURCE_DIR / name).read_bytes() for name in SPAWNER_FILES)
    except FileNotFoundError:
        return True


@functools.cache
def full_version() -> str:
    """Return the release number and the ID of the running version, such as `0.2.0+3f2a9c01b7de`."""
    return "+".join(filter(None, (VERSION, current_version())))


def platform_tag() -> str:
    """Return the Python version, architecture and prefix. Libraries can be copied only if these match."""
    return f"{sys.version_info.major}.{sys.version_info.minor}-{platform.machine()}-{INSTALL_PREFIX}"


def require_installed() -> None:
    """Raise `Unavailable` unless the running version was installed with its source."""
    if not SOURCE_DIR.is_dir():
        raise Unavailable(f"hostd's source is not installed in {SOURCE_DIR}", hint="install it with `make up`")


async def send_source(request: RequestContext) -> Response:
    """Send the source of the version in the path parameter `id` (default: the running one) as a tar.zst.

    Raises `Unavailable` (hostd runs from a checkout), `Invalid` or `NotFound`.
    """
    require_installed()
    version_id = request.path.get("id", current_version())
    if not is_installed(version_id):
        raise NotFound(f"version {version_id} is not installed on this node")
    return await tarstream.send(request, version_dir(version_id), "source", "--exclude=__pycache__", "--zstd")


async def send_libraries(request: RequestContext) -> Response:
    """Send the running version's libraries as a tar.zst. Raises `Unavailable`."""
    require_installed()
    libraries = (_VERSION_DIR / "libraries").resolve()
    return await tarstream.send(request, libraries.parent, libraries.name, "--exclude=__pycache__", "--zstd")
