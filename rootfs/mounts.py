"""Plan the mounts of a job's root file system, as plain data.

The spawner's child runs the steps in the job's private mount namespace, before `pivot_root`. Nothing is mounted in
the host's namespace.

A step is a JSON array. Every target is an absolute path in the new root. It must be resolved with
`openat2(RESOLVE_IN_ROOT)`, so that a symlink in an image cannot redirect a mount out of the root.

These steps take host paths, and must come before the first "mount":

    ["idmap", path]
        Mount `path` and its submounts on `path` again. The top mount is ID-mapped to the job's user namespace.
    ["open", path, fd]
        Open a directory as descriptor `fd`, for mount options that would be too long with its path.
    ["attach", source, path, is_mapped]
        Attach a detached mount that hostd holds, such as "/proc/4711/fd/9". ID-map it if `is_mapped`.

These steps build the root:

    ["mount", source, target, fstype, flags, data]
        Call mount(2). `source` is a host path or a name such as "proc". It is null for MS_REMOUNT, and for an
        MS_BIND of the target onto itself.
    ["mkdir", target, mode]
        Create a directory and its parents (0755) if they are missing.
    ["file", target]
        Create an empty file (0644) and its parents if they are missing, as the target of a bind mount.
    ["mask", target]
        Bind the job's own /dev/null over a file. If the host's /dev/null were used, root in the job could change its
        owner and mode.
    ["cover", target]
        Mount an empty read-only directory over a directory. All "cover" steps share one file system, to save time.
    ["symlink", link_target, target]
    ["mknod", target, mode, major, minor]

The first "mount" step mounts the overlay on "/", which is the job's root directory on the host until the pivot. The
child runs with umask 0, so modes apply exactly. The files that it creates belong to the job's root user.

Source: OCI runtime-spec `config-linux.md` (default devices and file systems), containers-common's defaults
for masked and read-only paths, mount(2), Documentation/filesystems/overlayfs.rst.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from rootfs.errors import NameInvalid

PlanStep = tuple[str | int | None, ...]

MS_RDONLY, MS_NOSUID, MS_NODEV, MS_NOEXEC = 1, 2, 4, 8
MS_REMOUNT, MS_BIND, MS_REC, MS_STRICTATIME = 32, 4096, 16384, 1 << 24
_RESTRICTED_FLAGS = MS_NOSUID | MS_NODEV | MS_NOEXEC
_REMOUNT_READ_ONLY = MS_REMOUNT | MS_BIND | MS_RDONLY

INIT_PATH = "/dev/.hostd-init"
_HOST_LAYER_INIT = "/.hostd/init"
_OPTIONS_MAX_BYTES = 4095  # The kernel accepts one page of mount data, including the terminating NUL.
_FIRST_LAYER_FD = 256

_DEVICES = (("null", 1, 3), ("zero", 1, 5), ("full", 1, 7), ("random", 1, 8), ("urandom", 1, 9), ("tty", 5, 0))
_DEV_LINKS = (
    ("/proc/self/fd", "fd"),
    ("/proc/self/fd/0", "stdin"),
    ("/proc/self/fd/1", "stdout"),
    ("/proc/self/fd/2", "stderr"),
    ("pts/ptmx", "ptmx"),
)
MASKED_PATHS = (
    "/proc/acpi",
    "/proc/asound",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/sys/devices/virtual/powercap",
    "/sys/firmware",
    "/sys/fs/selinux",
    "/sys/kernel/debug",
    "/sys/kernel/tracing",
)
READ_ONLY_PATHS = ("/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger")
_RESERVED_PATHS = ("/proc", "/sys", "/dev", "/.hostd")
_CGROUP_MOUNT_POINT = "/sys/fs/cgroup"
_TTY_GID = 5


@dataclass(frozen=True, kw_only=True)
class KernelPaths:
    """The masked and read-only paths that exist on this kernel, and whether it supports `mqueue`."""

    masked_files: tuple[str, ...]
    masked_dirs: tuple[str, ...]
    read_only: tuple[str, ...]
    has_mqueue: bool


@dataclass(frozen=True, kw_only=True)
class Bind:
    """A bind mount of a host directory (or a file, with `is_file`) at `target`. `flags` are extra mount flags."""

    source: str
    target: str
    is_read_only: bool
    is_file: bool = False
    flags: int = 0


def probe_kernel_paths() -> KernelPaths:
    """Detect which paths exist. A job's `/proc` and `/sys` come from the same kernel as the host's."""
    masked_paths = [Path(path) for path in MASKED_PATHS]
    return KernelPaths(
        masked_files=tuple(str(path) for path in masked_paths if path.exists() and not path.is_dir()),
        masked_dirs=tuple(str(path) for path in masked_paths if path.is_dir()),
        read_only=tuple(path for path in READ_ONLY_PATHS if Path(path).exists()),
        has_mqueue="mqueue" in Path("/proc/filesystems").read_text().split(),
    )


def plan(
    *,
    lower: Sequence[Path],
    upper: Path,
    work: Path,
    kernel: KernelPaths,
    binds: Iterable[Bind] = (),
    images: Mapping[str, Sequence[Path]] = {},
    shm_bytes: int = 64 * 1024 * 1024,
    cgroups: Mapping[str, str] | None = None,
    uid_base: int = 0,
    idmaps: Sequence[str] = (),
    attached: Sequence[tuple[str, str, bool]] = (),
) -> list[PlanStep]:
    """Return the mount steps for one job.

    Args:
        lower: The layers, bottom first. The last one is the host layer.
        upper: The overlay's upper directory.
        work: The overlay's work directory.
        kernel: The result of `probe_kernel_paths`.
        binds: Bind mounts, in any order.
        images: The layers of other images, bottom first, by the path at which the job can read their files.
        shm_bytes: The size of /dev/shm.
        cgroups: The job's cgroup directories on the host, by controller ("" for cgroup v2). They are mounted
            read-only under /sys/fs/cgroup.
        uid_base: The host uid of the job's root user, or 0 without a user namespace.
        idmaps: Host paths to ID-map if `uid_base` is set. They should contain the layers, `upper`, `work` and binds.
        attached: Arguments of the "attach" steps. The file system of `upper` and `work` comes first.

    Raises:
        NameInvalid: A bind target is invalid, or the layers do not fit into one mount call.
    """
    steps: list[PlanStep] = [("idmap", path) for path in idmaps] if uid_base else []
    steps.extend(("attach", *arguments) for arguments in attached)
    # volatile: the upper directory is discarded with the job, so fsync and unmount need not wait for the disk.
    root_options = _overlay_options(lower, f",upperdir={_escape(upper)},workdir={_escape(work)},volatile", steps)
    image_steps = [step for path, layers in images.items() for step in _image_steps(path, layers, steps)]
    # nosuid: no_new_privs already disables setuid bits and file capabilities. But without nosuid, a program with a file
    # capability that the job may not have would fail to start.
    steps.append(("mount", "overlay", "/", "overlay", MS_NODEV | MS_NOSUID, root_options))
    steps.extend(image_steps)
    steps.append(("mount", "proc", "/proc", "proc", _RESTRICTED_FLAGS, None))
    steps.extend(_dev_steps(has_mqueue=kernel.has_mqueue, shm_bytes=shm_bytes, uid_base=uid_base))
    steps.append(("mount", "sysfs", "/sys", "sysfs", _RESTRICTED_FLAGS | MS_RDONLY, None))
    steps.extend(_protect_kernel_paths(kernel))
    steps.extend(_cgroup_view(cgroups or {}))
    # Mount parents before children, so that binds can be nested.
    for bind in sorted(binds, key=lambda bind: (bind.target.count("/"), bind.target)):
        steps.extend(_bind_steps(bind))
    return steps


def read_only_steps(paths: Iterable[str]) -> list[PlanStep]:
    """Return steps that make directories of the image read-only. They must come last in a plan.

    If `/` is among them, `/tmp` and the existing mounts stay writable. Raises `NameInvalid`.
    """
    steps: list[PlanStep] = []
    for path in sorted(set(paths), reverse=True):  # children first, while their parents are still writable
        bind_target, mode = ("/tmp", 0o1777) if path == "/" else (check_target(path), 0o755)
        steps.append(("mkdir", bind_target, mode))
        steps.append(("mount", None, bind_target, None, MS_BIND | MS_REC, None))
        steps.append(("mount", None, path, None, _REMOUNT_READ_ONLY | MS_NOSUID | MS_NODEV, None))
    return steps


def check_target(path: str) -> str:
    """Validate a bind or volume target: absolute, normalized and not reserved. Raises `NameInvalid`."""
    is_normalized = path.startswith("/") and not path.startswith("//") and posixpath.normpath(path) == path
    if not is_normalized or path == "/" or "\0" in path or len(path) > 1024:
        hint = "use an absolute path without `..`, such as /data"
        raise NameInvalid(f"invalid mount path {path[:100]!r}", hint=hint)
    if any(path == reserved or path.startswith(reserved + "/") for reserved in _RESERVED_PATHS):
        raise NameInvalid(
            f"mount path {path!r} is inside a system directory", hint="use a path outside /proc, /sys and /dev"
        )
    return path


def _overlay_options(lower: Sequence[Path], other_options: str, early_steps: list[PlanStep]) -> str:
    """Return the options of an overlay. If its paths are too long, add steps that open them to `early_steps`."""
    options = "lowerdir=" + ":".join(_escape(path) for path in reversed(lower)) + other_options
    if len(options.encode()) > _OPTIONS_MAX_BYTES:
        first_fd = _FIRST_LAYER_FD + sum(step[0] == "open" for step in early_steps)
        layer_fds = list(enumerate(reversed(lower), first_fd))
        early_steps += [("open", str(path), fd) for fd, path in layer_fds]
        options = "lowerdir=" + ":".join(f"/proc/self/fd/{fd}" for fd, _ in layer_fds) + other_options
    if len(options.encode()) > _OPTIONS_MAX_BYTES:
        raise NameInvalid(
            f"{len(lower)} layers do not fit into one mount", hint="use fewer layers or a shorter state_dir"
        )
    return options


def _image_steps(target: str, layers: Sequence[Path], early_steps: list[PlanStep]) -> list[PlanStep]:
    """Return the steps that mount an image read-only.

    Other jobs use the same layers. The mount is made before the job enters its user namespace, so the kernel refuses
    to make it writable again, even for a job that may create mounts (mount_namespaces(7), "Restrictions").
    """
    if len(layers) == 1:  # An overlay without an upper directory needs at least two layers.
        return _bind_steps(Bind(source=str(layers[0]), target=target, is_read_only=True))
    options = _overlay_options(layers, "", early_steps)
    return [
        ("mkdir", check_target(target), 0o755),
        ("mount", "overlay", target, "overlay", MS_RDONLY | MS_NODEV | MS_NOSUID, options),
    ]


def _escape(path: Path) -> str:
    return str(path).replace("\\", "\\\\").replace(":", "\\:").replace(",", "\\,")


def _cgroup_view(cgroups: Mapping[str, str]) -> list[PlanStep]:
    """Expose the job's cgroups at the standard path, where programs look up their limits."""
    read_only_flags = MS_BIND | MS_RDONLY | _RESTRICTED_FLAGS
    if not cgroups:
        return []  # The job's sysfs has an empty directory there.
    if "" in cgroups:
        return [("mount", cgroups[""], _CGROUP_MOUNT_POINT, None, read_only_flags, None)]
    steps: list[PlanStep] = [("mount", "tmpfs", _CGROUP_MOUNT_POINT, "tmpfs", _RESTRICTED_FLAGS, "mode=755,size=16k")]
    for name, directory in sorted(cgroups.items()):
        steps.append(("mkdir", f"{_CGROUP_MOUNT_POINT}/{name}", 0o755))
        steps.append(("mount", directory, f"{_CGROUP_MOUNT_POINT}/{name}", None, read_only_flags, None))
    steps.append(("mount", None, _CGROUP_MOUNT_POINT, None, _REMOUNT_READ_ONLY | _RESTRICTED_FLAGS, None))
    return steps


@lru_cache(64)
def _dev_steps(*, has_mqueue: bool, shm_bytes: int, uid_base: int) -> tuple[PlanStep, ...]:
    steps: list[PlanStep] = [
        ("mount", "tmpfs", "/dev", "tmpfs", MS_NOSUID | MS_NOEXEC | MS_STRICTATIME, "mode=755,size=65536k")
    ]
    steps += [("mknod", f"/dev/{name}", 0o666, major, minor) for name, major, minor in _DEVICES]
    steps += [("symlink", link_target, f"/dev/{name}") for link_target, name in _DEV_LINKS]
    steps.append(("symlink", _HOST_LAYER_INIT, INIT_PATH))
    steps.append(("mkdir", "/dev/pts", 0o755))
    pts_options = f"newinstance,ptmxmode=0666,mode=0620,gid={uid_base + _TTY_GID}"
    steps.append(("mount", "devpts", "/dev/pts", "devpts", MS_NOSUID | MS_NOEXEC, pts_options))
    steps.append(("mkdir", "/dev/shm", 0o1777))
    steps.append(("mount", "shm", "/dev/shm", "tmpfs", _RESTRICTED_FLAGS, f"mode=1777,size={shm_bytes}"))
    if has_mqueue:
        steps.append(("mkdir", "/dev/mqueue", 0o755))
        steps.append(("mount", "mqueue", "/dev/mqueue", "mqueue", _RESTRICTED_FLAGS, None))
    return tuple(steps)


@lru_cache(4)
def _protect_kernel_paths(kernel: KernelPaths) -> tuple[PlanStep, ...]:
    steps: list[PlanStep] = []
    for path in kernel.read_only:
        steps.append(("mount", None, path, None, MS_BIND | MS_REC, None))
        steps.append(("mount", None, path, None, _REMOUNT_READ_ONLY | _RESTRICTED_FLAGS, None))
    steps += [("mask", path) for path in kernel.masked_files]
    steps += [("cover", path) for path in kernel.masked_dirs]
    return tuple(steps)


def _bind_steps(bind: Bind) -> list[PlanStep]:
    # Not recursive: the source's submounts must not appear in the job, where they could not be made read-only.
    target = check_target(bind.target)
    flags = MS_REMOUNT | MS_BIND | MS_NOSUID | MS_NODEV | (MS_RDONLY if bind.is_read_only else 0) | bind.flags
    return [
        ("file", target) if bind.is_file else ("mkdir", target, 0o755),
        ("mount", bind.source, target, None, MS_BIND, None),
        ("mount", None, target, None, flags, None),
    ]
