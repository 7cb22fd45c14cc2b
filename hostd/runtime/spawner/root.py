"""Compile a mount plan from `rootfs.mounts` into the system calls that build a job's root.

Every target is first opened inside the new root (`open_inside`), so that a symlink in an image cannot redirect a mount
to the host.

The exception is a trusted mount. That is a file system such as proc, sysfs or tmpfs that the plan itself has just
mounted. It must be directly below the root or inside another trusted mount. The image cannot have put anything there,
so the child changes into that directory and uses relative paths.
"""

from __future__ import annotations

import errno
import os
import posixpath
import stat
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

from hostd.runtime.spawner.syscall_program import Label, ProgramFragment, SyscallProgram
from netns import syscalls
from netns.errors import KernelError

AT_FDCWD = -100
_PAGE_BYTES = 4096
_PER_MOUNT_FLAGS = syscalls.MS_RDONLY | syscalls.MS_NOSUID | syscalls.MS_NODEV | syscalls.MS_NOEXEC
_TRUSTED_FS_TYPES = ("proc", "sysfs", "tmpfs", "devpts", "mqueue")
DIRECTORY_FLAGS = os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC
_FRAGMENT_CACHE: dict[Any, tuple[ProgramFragment, dict[str, bool], tuple[str, str | None, bool, bool]]] = {}
_FRAGMENT_CACHE_MAX = 64
_KNOWN_STEPS: set[tuple[Any, ...]] = set()  # Steps of earlier plans. Most are the same for every job.
_KNOWN_STEPS_MAX = 512


def open_inside(
    program: SyscallProgram,
    root: int,
    path: str,
    flags: int,
    *,
    message: str = "",
    error: Label | None = None,
    positive: Label | None = None,
) -> None:
    """Open an untrusted path, resolving all symlinks below the directory fd `root`.

    The new fd becomes the first argument of the next entry, unless `positive` is given. Magic links such as
    /proc/self/fd/7 fail with ELOOP, because they could lead to anything that the child has open.
    """
    retry = Label()
    how = program.intern(program.pack_words(flags, 0, syscalls.RESOLVE_IN_ROOT | syscalls.RESOLVE_NO_MAGICLINKS))
    store = program.next_argument(0) if positive is None else 0
    # EAGAIN means that a concurrent mount kept the kernel from verifying that the lookup stayed below the root.
    program.place(retry)
    program.call(
        "openat2",
        root,
        path,
        how,
        24,
        target=path,
        message=message,
        accept=-errno.EAGAIN,
        store=store,
        zero=retry,
        error=error,
        positive=positive,
    )


class ReservedFds(NamedTuple):
    """Fd numbers reserved in the child, so that paths such as /proc/self/fd/7 are known at compile time."""

    root: int
    target: int
    parent: int
    source: int
    empty: int


class RootBuilder:
    """Emits the calls that build a root directory in the child's mount namespace."""

    def __init__(self, program: SyscallProgram, directory: str, reserved: ReservedFds, userns: int = -1) -> None:
        """Use the empty `directory` as the mount point for the plan's first mount, which is the root itself."""
        self._program = program
        self._directory = directory
        self._reserved = reserved
        self._userns = userns
        self._has_root = False
        self._is_trusted: dict[str, bool] = {}  # Whether each mount point or symlink so far is a trusted mount.
        self._cwd = ""  # The trusted mount that is the child's working directory.
        self._parent_path: str | None = None
        self._has_dev_null_fd = False
        self._has_empty_tmpfs = False
        self._handlers: dict[str, Callable[..., None]] = {
            "idmap": self._idmap,
            "open": self._keep_open,
            "attach": self._attach,
            "mount": self._mount,
            "mask": self._mask,
            "mkdir": self._mkdir,
            "file": self._file,
            "symlink": self._symlink,
            "mknod": self._mknod,
            "umount": self._umount,
            "cover": self._cover,
        }

    def add_steps(self, steps: Iterable[Sequence[Any]]) -> None:
        """Add the steps of a plan. Runs of steps that earlier jobs also had are compiled once and cached.

        Raises `KernelError` for an unknown step, or for mount options that the kernel would truncate.
        """
        known_steps: list[tuple[Any, ...]] = []
        for step in map(tuple, steps):
            if self._has_root and step in _KNOWN_STEPS:
                known_steps.append(step)
                continue
            self._add_cached_steps(known_steps)
            known_steps = []
            self._add_step(step)
            if len(_KNOWN_STEPS) >= _KNOWN_STEPS_MAX:
                _KNOWN_STEPS.clear()
            _KNOWN_STEPS.add(step)
        self._add_cached_steps(known_steps)

    def _add_cached_steps(self, steps: list[tuple[Any, ...]]) -> None:
        """Add steps as a cached fragment, keyed by the steps and all state that they depend on."""
        if not steps:
            return
        state_before = (
            self._cwd,
            self._parent_path,
            self._has_dev_null_fd,
            self._has_empty_tmpfs,
            frozenset(self._is_trusted.items()),
        )
        key = (tuple(steps), state_before, self._reserved, self._userns, self._program.step)
        if key not in _FRAGMENT_CACHE:
            main_program, self._program = self._program, self._program.subprogram()
            try:
                for step in steps:
                    self._add_step(step)
                state_after = (self._cwd, self._parent_path, self._has_dev_null_fd, self._has_empty_tmpfs)
                _FRAGMENT_CACHE[key] = (self._program.to_fragment(), self._is_trusted.copy(), state_after)
            finally:
                self._program = main_program
            if len(_FRAGMENT_CACHE) > _FRAGMENT_CACHE_MAX:
                del _FRAGMENT_CACHE[next(iter(_FRAGMENT_CACHE))]
        fragment, is_trusted, state_after = _FRAGMENT_CACHE[key]
        self._cwd, self._parent_path, self._has_dev_null_fd, self._has_empty_tmpfs = state_after
        self._is_trusted = is_trusted.copy()
        self._program.add_fragment(fragment)

    def _add_step(self, step: Sequence[Any]) -> None:
        handler = self._handlers.get(step[0])
        if handler is None:
            raise KernelError(errno.EINVAL, "mount plan", str(step[0]))
        handler(*step[1:])

    def enter(self) -> None:
        """Switch to the new root and detach the old one, using pivot_root(".", ".") as in pivot_root(2)."""
        call = self._program.call
        call("fchdir", self._reserved.root)
        call("pivot_root", ".", ".")
        call("umount2", ".", syscalls.MNT_DETACH)
        call("chdir", "/")

    # Path resolution inside the root

    def _open(
        self,
        path: str,
        flags: int = os.O_PATH | os.O_CLOEXEC,
        *,
        error: Label | None = None,
        positive: Label | None = None,
    ) -> None:
        open_inside(self._program, self._reserved.root, path, flags, error=error, positive=positive)

    def _enter_trusted_mount(self, target: str) -> str | None:
        """Enter the trusted mount that contains `target` and return its relative path, or None if there is none."""
        if self._is_trusted.get(target) is False:
            return None
        mount_point = target
        while mount_point:
            mount_point = mount_point[: mount_point.rfind("/")]
            if mount_point in self._is_trusted:
                break
        if not self._is_trusted.get(mount_point):
            return None
        if self._cwd != mount_point:
            self._open(mount_point, DIRECTORY_FLAGS)
            self._program.call("fchdir", -1, target=mount_point)
            self._cwd = mount_point
        return target[len(mount_point) + 1 :]

    def _resolve(self, target: str) -> str:
        """Return a path that the next entry can use to reach `target` as resolved inside the root."""
        name = self._enter_trusted_mount(target)
        if name is not None:
            return name
        self._open(target)
        self._program.call("dup3", -1, self._reserved.target, os.O_CLOEXEC)
        return f"/proc/self/fd/{self._reserved.target}"

    def _parent(self, target: str) -> tuple[int, str]:
        """Return the fd of `target`'s parent directory, creating it if necessary, and `target`'s base name.

        The fd is reused by later steps until something is mounted.
        """
        directory, name = posixpath.split(target.rstrip("/"))
        relative_path = self._enter_trusted_mount(target)
        if relative_path == name:
            return AT_FDCWD, name
        if directory != self._parent_path:
            self._open_parent(directory or "/")
            self._parent_path = directory
        return self._reserved.parent, name

    def _open_parent(self, path: str) -> None:
        """Open a directory inside the root as the reserved `parent` fd, creating it and its parents if necessary."""
        program, missing, done = self._program, Label(), Label()
        if path != "/":
            self._open(path, DIRECTORY_FLAGS, error=missing)
            program.call("dup3", -1, self._reserved.parent, os.O_CLOEXEC)
            program.jump(done)
            program.place(missing)
            prefix = "/"
            for name in path.strip("/").split("/"):
                self._open(prefix, DIRECTORY_FLAGS)
                program.call("mkdirat", -1, name, 0o755, target=path, accept=-errno.EEXIST)
                prefix = posixpath.join(prefix, name)
        self._open(path, DIRECTORY_FLAGS)
        program.call("dup3", -1, self._reserved.parent, os.O_CLOEXEC)
        program.place(done)

    def _record_mount(self, target: str, *, is_trusted: bool) -> None:
        """Record a mount on `target`, and invalidate cached state that it may hide."""
        self._is_trusted[target] = is_trusted
        self._parent_path = None
        if self._cwd == target or self._cwd.startswith(target.rstrip("/") + "/"):
            self._cwd = ""
        if target in ("/", "/dev"):
            self._has_dev_null_fd = False

    # Plan steps

    def _idmap(self, path: str) -> None:
        """Mount an idmapped clone of a host mount over the original, so that later steps can use the same path."""
        flags = syscalls.OPEN_TREE_CLONE | syscalls.AT_RECURSIVE | os.O_CLOEXEC
        self._program.call("open_tree", AT_FDCWD, path, flags, target=path, store=self._program.next_argument(0))
        self._program.call("dup3", -1, self._reserved.source, os.O_CLOEXEC)
        self._apply_idmap(path)
        self._move_mount(path)

    def _keep_open(self, path: str, fd: int) -> None:
        self._program.call("openat", AT_FDCWD, path, DIRECTORY_FLAGS, target=path, store=self._program.next_argument(0))
        self._program.call("dup3", -1, fd, os.O_CLOEXEC)

    def _attach(self, source: str, mount_point: str, is_mapped: bool) -> None:
        """Attach another process's detached mount. `source` is its path in /proc. `mount_point` is a host path."""
        self._keep_open(source, self._reserved.source)
        if is_mapped and self._userns >= 0:
            self._apply_idmap(source)
        self._move_mount(mount_point)

    def _apply_idmap(self, path: str) -> None:
        program = self._program
        attributes = program.intern(program.pack_words(syscalls.MOUNT_ATTR_IDMAP, 0, 0, self._userns))
        flags = syscalls.AT_EMPTY_PATH
        program.call("mount_setattr", self._reserved.source, "", flags, attributes, 32, target=path)

    def _move_mount(self, path: str) -> None:
        flags = syscalls.MOVE_MOUNT_F_EMPTY_PATH
        self._program.call("move_mount", self._reserved.source, "", AT_FDCWD, path, flags, target=path)

    def _mount(self, source: str | None, target: str, fstype: str | None, flags: int, data: str | None) -> None:
        program = self._program
        if data is not None and len(data) >= _PAGE_BYTES:  # The kernel would truncate it silently.
            raise KernelError(errno.E2BIG, "mount", f"{target}: options of {len(data)} bytes")
        if not self._has_root:
            program.call("mount", source or 0, self._directory, fstype or 0, flags, data or 0, target=self._directory)
            program.call("openat", AT_FDCWD, self._directory, DIRECTORY_FLAGS, store=program.next_argument(0))
            program.call("dup3", -1, self._reserved.root, os.O_CLOEXEC)
            self._has_root = True
            return
        is_remount = bool(flags & syscalls.MS_REMOUNT)
        is_bind = bool(flags & syscalls.MS_BIND) and not is_remount
        path = self._resolve(target)
        # Without a source, bind the target onto itself so that it can have its own mount flags.
        mount_source = path if is_bind and source is None else source
        program.call("mount", mount_source or 0, path, fstype or 0, flags, data or 0, target=target)
        if is_bind and flags & _PER_MOUNT_FLAGS:  # the kernel ignores these flags on the bind itself
            remount_flags = syscalls.MS_REMOUNT | syscalls.MS_BIND | (flags & _PER_MOUNT_FLAGS)
            program.call("mount", 0, self._resolve(target), 0, remount_flags, 0, target=target)
        if not is_remount and not (is_bind and source is None):
            is_safe_target = posixpath.dirname(target) == "/" or not path.startswith("/")
            self._record_mount(target, is_trusted=not is_bind and fstype in _TRUSTED_FS_TYPES and is_safe_target)

    def _mask(self, target: str) -> None:
        """Hide a file behind the root's own /dev/null."""
        if not self._has_dev_null_fd:
            self._open("/dev/null")
            self._program.call("dup3", -1, self._reserved.source, os.O_CLOEXEC)
            self._has_dev_null_fd = True
        path = self._resolve(target)
        null = f"/proc/self/fd/{self._reserved.source}"
        self._program.call("mount", null, path, 0, syscalls.MS_BIND, 0, target=target)
        self._parent_path = None

    def _cover(self, target: str) -> None:
        """Hide a directory behind an empty tmpfs. The first call mounts the tmpfs and later calls bind it."""
        program, path = self._program, self._resolve(target)
        if self._has_empty_tmpfs:
            program.call("mount", f"/proc/self/fd/{self._reserved.empty}", path, 0, syscalls.MS_BIND, 0, target=target)
        else:
            # The tmpfs and its binds are read-only. The size and inode limits are a second safeguard.
            program.call("mount", "tmpfs", path, "tmpfs", _PER_MOUNT_FLAGS, "size=0,nr_inodes=1", target=target)
            self._open(target, DIRECTORY_FLAGS)
            program.call("dup3", -1, self._reserved.empty, os.O_CLOEXEC)
            self._has_empty_tmpfs = True
        self._record_mount(target, is_trusted=False)

    def _umount(self, target: str) -> None:
        self._program.call("umount2", self._resolve(target), syscalls.MNT_DETACH, target=target)
        self._record_mount(target, is_trusted=False)

    def _mkdir(self, target: str, mode: int) -> None:
        parent, name = self._parent(target)
        self._program.call("mkdirat", parent, name, mode, target=target, accept=-errno.EEXIST)

    def _symlink(self, link_target: str, target: str) -> None:
        parent, name = self._parent(target)
        self._program.call("symlinkat", link_target, parent, name, target=target, accept=-errno.EEXIST)
        self._is_trusted[target] = False

    def _mknod(self, target: str, mode: int, major: int, minor: int) -> None:
        parent, name = self._parent(target)
        kind = 0 if stat.S_IFMT(mode) else stat.S_IFCHR
        self._program.call("mknodat", parent, name, mode | kind, os.makedev(major, minor), target=target)

    def _file(self, target: str, mode: int = 0o644) -> None:
        """Create an empty file unless one exists, replacing a dangling symlink."""
        program, missing, done = self._program, Label(), Label()
        # The fd stays open for a while, and a writable fd would make a read-only remount fail.
        flags = os.O_CREAT | os.O_EXCL | os.O_RDONLY | os.O_CLOEXEC
        relative_path = self._enter_trusted_mount(target)
        if relative_path is not None:
            program.call("openat", AT_FDCWD, relative_path, flags, mode, target=target, accept=-errno.EEXIST)
            return
        self._open(target, error=missing, positive=done)
        program.place(missing)
        parent, name = self._parent(target)
        program.call("unlinkat", parent, name, 0, target=target, accept=-errno.ENOENT)
        program.call("openat", parent, name, flags, mode, target=target)
        program.place(done)
        self._parent_path = None  # The parent fd was opened on only one of the two branches.
