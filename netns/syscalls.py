"""Wrappers for system calls that Python's standard library lacks. On Linux, no other module uses ctypes.

The wrappers take their names and arguments from section 2 of the manual, and raise `KernelError` on failure. x86_64 and
aarch64 are supported. Syscall numbers above 423 are the same on both.

Import only the standard library here, because the spawner runs without site-packages.
"""

from __future__ import annotations

import contextlib
import ctypes
import errno
import fcntl
import os
import struct
from collections.abc import Iterable, Iterator

from netns.capabilities import CAPABILITIES
from netns.errors import KernelError

CLONE_PIDFD = 0x00001000
CLONE_NEWNS = 0x00020000
CLONE_NEWCGROUP = 0x02000000
CLONE_NEWUTS = 0x04000000
CLONE_NEWIPC = 0x08000000
CLONE_NEWUSER = 0x10000000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000

MS_RDONLY = 1 << 0
MS_NOSUID = 1 << 1
MS_NODEV = 1 << 2
MS_NOEXEC = 1 << 3
MS_REMOUNT = 1 << 5
MS_BIND = 1 << 12
MS_REC = 1 << 14
MS_PRIVATE = 1 << 18
MNT_DETACH = 2

MOUNT_ATTR_NOSUID, MOUNT_ATTR_NODEV, MOUNT_ATTR_NOEXEC = 1 << 1, 1 << 2, 1 << 3
FSMOUNT_CLOEXEC = FSOPEN_CLOEXEC = 1
LO_FLAGS_AUTOCLEAR = 4

RESOLVE_NO_MAGICLINKS = 0x02
RESOLVE_BENEATH = 0x08
RESOLVE_IN_ROOT = 0x10

PR_SET_DUMPABLE = 4
PR_SET_SECCOMP = 22
PR_CAPBSET_READ = 23
PR_SET_SECUREBITS = 28
PR_SET_NO_NEW_PRIVS = 38
SECBIT_NO_SETUID_FIXUP = 1 << 2


_SYS_CLONE3, _SYS_OPENAT2 = 435, 437
_SYS_FSOPEN, _SYS_FSCONFIG, _SYS_FSMOUNT = 430, 431, 432
_FSCONFIG_SET_FLAG, _FSCONFIG_SET_STRING, _FSCONFIG_CMD_CREATE = 0, 1, 6
_LOOP_CTL_GET_FREE, _LOOP_CONFIGURE, _LOOP_SET_DIRECT_IO, _LOOP_GET_STATUS64 = 0x4C82, 0x4C0A, 0x4C08, 0x4C05
_LOOP_INFO64_BYTES = 232
_LOOP_CONFIG = struct.Struct("=II52xI240x")  # struct loop_config: only fd, block_size and lo_flags are set
_LOOP_SET_CAPACITY = 0x4C07
_FIFREEZE, _FITHAW = 0xC0045877, 0xC0045878
_EXT4_IOC_RESIZE_FS = 0x40086610
_PIDFD_GET_INFO, _PIDFD_INFO_EXIT = 0xC040FF0B, 1 << 3  # _IOWR(0xFF, 11, 64 bytes)
_FALLOC_FL_KEEP_SIZE, _FALLOC_FL_PUNCH_HOLE = 0x1, 0x2

# PyDLL holds the GIL during a call. These calls are short, and a child of clone3 must not inherit the GIL in a state
# that another thread could have changed.
_libc = ctypes.PyDLL(None, use_errno=True)
# CDLL releases the GIL, for calls that may wait for a disk. Never use it in a child of the spawner.
_libc_nogil = ctypes.CDLL(None, use_errno=True)
_long, _int, _ulong, _text = ctypes.c_long, ctypes.c_int, ctypes.c_ulong, ctypes.c_char_p
_libc.syscall.restype = _libc_nogil.syscall.restype = _long
_libc.mount.argtypes = (_text, _text, _text, _ulong, ctypes.c_char_p)
_libc.umount2.argtypes = (_text, _int)
_libc.prctl.argtypes = (_int, _ulong, _ulong, _ulong, _ulong)


def _check(result: int, name: str, target: str | int = "") -> int:
    if result < 0:
        raise KernelError(ctypes.get_errno(), name, target if isinstance(target, str) else hex(target))
    return result


def _encode(path: str | None) -> bytes | None:
    return None if path is None else os.fsencode(path)


def _ioctl(fd: int, request: int, argument: int | bytes | bytearray, name: str) -> None:
    try:
        fcntl.ioctl(fd, request, argument)
    except OSError as error:
        raise KernelError(error.errno or 0, "ioctl", name) from error


@contextlib.contextmanager
def closing(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of the block, like `contextlib.closing`."""
    try:
        yield fd
    finally:
        os.close(fd)


def kernel_version() -> tuple[int, ...]:
    """Return the major and minor version of the running kernel."""
    return tuple(int(part) for part in os.uname().release.split("-")[0].split(".")[:2])


def clone3(flags: int, exit_signal: int) -> tuple[int, int]:
    """Fork a child in the namespaces that `flags` requests.

    Returns (pid, pidfd) in the parent and (0, -1) in the child. The pidfd is close-on-exec. The caller must be
    single-threaded, because no fork handlers run.
    """
    pidfd = ctypes.c_int(-1)
    arguments = (ctypes.c_uint64 * 11)(flags | CLONE_PIDFD, ctypes.addressof(pidfd), 0, 0, exit_signal)
    pid = _libc.syscall(_long(_SYS_CLONE3), ctypes.byref(arguments), _long(ctypes.sizeof(arguments)))
    return _check(pid, "clone3", flags), pidfd.value if pid else -1


def pidfd_exit_status(pidfd: int) -> int | None:
    """Return the wait status of a reaped process, or None if the kernel does not provide it.

    The process need not be a child of the caller. The kernel retains the status while a pidfd for the process is open.
    Older kernels either reject the ioctl or leave the exit bit unset.

    Source: PIDFD_GET_INFO in include/uapi/linux/pidfd.h, Linux 6.15.
    """
    info = bytearray(struct.pack("Q56x", _PIDFD_INFO_EXIT))
    try:
        fcntl.ioctl(pidfd, _PIDFD_GET_INFO, info)
    except OSError:
        return None
    (mask,) = struct.unpack_from("Q", info)
    return int(struct.unpack_from("i", info, 60)[0]) if mask & _PIDFD_INFO_EXIT else None


def unshare(flags: int) -> None:
    """Move the caller into new namespaces."""
    _check(_libc.unshare(flags), "unshare", flags)


def setns(fd: int, kind: int) -> None:
    """Move the caller into the namespaces that `fd` refers to. `kind` is a CLONE_NEW* flag, or 0 for any kind."""
    _check(_libc.setns(fd, kind), "setns", kind)


def mount(source: str | None, target: str, fstype: str | None, flags: int, data: str | None = None) -> None:
    """Mount, bind, move, remount or change propagation."""
    result = _libc.mount(_encode(source), _encode(target), _encode(fstype), flags, _encode(data))
    _check(result, "mount", target)


def umount2(target: str, flags: int) -> None:
    """Unmount the topmost mount at `target`."""
    _check(_libc.umount2(_encode(target), flags), "umount2", target)


def fsmount(fstype: str, options: Iterable[tuple[str, str | None]], attributes: int) -> int:
    """Create a detached mount and return its file descriptor. Closing the last one unmounts it, unless it is attached.

    `options` are (key, value) pairs, with a value of None for a flag. Source: fsopen(2), fsconfig(2), fsmount(2).
    """
    context_fd = _libc.syscall(_long(_SYS_FSOPEN), _encode(fstype), _long(FSOPEN_CLOEXEC))
    with closing(_check(context_fd, "fsopen", fstype)) as fd:
        for key, value in options:
            command = _FSCONFIG_SET_FLAG if value is None else _FSCONFIG_SET_STRING
            result = _libc.syscall(
                _long(_SYS_FSCONFIG), _int(fd), _long(command), _encode(key), _encode(value), _long(0)
            )
            _check(result, "fsconfig", key)
        result = _libc_nogil.syscall(_long(_SYS_FSCONFIG), _int(fd), _long(_FSCONFIG_CMD_CREATE), None, None, _long(0))
        _check(result, "fsconfig", "CMD_CREATE")
        result = _libc_nogil.syscall(_long(_SYS_FSMOUNT), _int(fd), _long(FSMOUNT_CLOEXEC), _long(attributes))
        return _check(result, "fsmount")


def loop_get_free(control_fd: int) -> int:
    """Return the number of a free loop device. Another process may claim it before the caller does."""
    return fcntl.ioctl(control_fd, _LOOP_CTL_GET_FREE)


def loop_configure(loop_fd: int, file_fd: int, flags: int, block_bytes: int = 0) -> None:
    """Attach a file to a loop device. A `block_bytes` of 0 means 512. Fails with EBUSY if the device is in use."""
    _ioctl(loop_fd, _LOOP_CONFIGURE, _LOOP_CONFIG.pack(file_fd, block_bytes, flags), "LOOP_CONFIGURE")


def loop_file(loop_fd: int) -> tuple[int, int]:
    """Return the device and inode numbers of a loop device's backing file. Fails with ENXIO if there is none."""
    info = bytearray(_LOOP_INFO64_BYTES)
    _ioctl(loop_fd, _LOOP_GET_STATUS64, info, "LOOP_GET_STATUS64")
    device, inode = struct.unpack_from("QQ", info)
    return device, inode


def loop_set_direct_io(loop_fd: int) -> None:
    """Flush a loop device, and make it bypass the page cache for its backing file.

    Fails with EINVAL if the backing file system does not support direct I/O at the device's block size.
    """
    _ioctl(loop_fd, _LOOP_SET_DIRECT_IO, 1, "LOOP_SET_DIRECT_IO")


def loop_set_capacity(loop_fd: int) -> None:
    """Give a loop device the current size of its backing file."""
    _ioctl(loop_fd, _LOOP_SET_CAPACITY, 0, "LOOP_SET_CAPACITY")


def ext4_resize(fd: int, block_count: int) -> None:
    """Grow a mounted ext4. Fails with EPERM without CAP_SYS_RESOURCE, even if the size is unchanged."""
    _ioctl(fd, _EXT4_IOC_RESIZE_FS, bytearray(struct.pack("=Q", block_count)), "EXT4_IOC_RESIZE_FS")


def punch_hole(fd: int, offset_bytes: int, length_bytes: int) -> None:
    """Deallocate a range of a file, which then reads as zeros. Source: fallocate(2)."""
    mode = _FALLOC_FL_KEEP_SIZE | _FALLOC_FL_PUNCH_HOLE
    _check(_libc_nogil.fallocate(fd, mode, _long(offset_bytes), _long(length_bytes)), "fallocate")


def syncfs(path: str) -> None:
    """Write the cached data of the file system that holds `path`. Fails after an unreported write error."""
    with closing(os.open(path, os.O_RDONLY | os.O_CLOEXEC)) as fd:
        _check(_libc_nogil.syncfs(fd), "syncfs", path)


def freeze(fd: int) -> None:
    """Flush a file system to a consistent state, and block all writes to it until `thaw`."""
    _ioctl(fd, _FIFREEZE, 0, "FIFREEZE")


def thaw(fd: int) -> None:
    """Resume writes to a frozen file system. Fails with EINVAL if it is not frozen."""
    _ioctl(fd, _FITHAW, 0, "FITHAW")


def openat2(directory_fd: int, path: str, flags: int, mode: int = 0, resolve: int = 0) -> int:
    """Open `path`, restricting path resolution by the RESOLVE_* flags in `resolve`. The result is close-on-exec.

    Retries on EAGAIN, which the kernel returns if a concurrent rename prevents it from checking the restriction.
    """
    how = struct.pack("=3Q", flags | os.O_CLOEXEC, mode, resolve)  # struct open_how
    for _ in range(100):
        fd = _libc.syscall(_long(_SYS_OPENAT2), _int(directory_fd), _encode(path), how, _long(len(how)))
        if fd >= 0 or ctypes.get_errno() not in (errno.EAGAIN, errno.EINTR):
            break
    return _check(fd, "openat2", path)


def prctl(option: int, argument: int = 0) -> int:
    """Run a process control operation that takes a single integer argument."""
    return _check(_libc.prctl(option, argument, 0, 0, 0), "prctl", option)


def capability_mask(names: Iterable[str]) -> int:
    """Return the bit mask of these capabilities. Raises `KernelError` (EINVAL) for an unknown name."""
    mask = 0
    for name in names:
        if name not in CAPABILITIES:
            raise KernelError(errno.EINVAL, "capset", name)
        mask |= 1 << CAPABILITIES.index(name)
    return mask


def capability_bounding_set() -> int:
    """Return the caller's capability bounding set as a bit mask."""
    mask = 0
    with contextlib.suppress(KernelError):  # fails after the last capability
        for number in range(64):
            mask |= prctl(PR_CAPBSET_READ, number) << number
    return mask


class Nftables:
    """A libnftables context, bound to the network namespace of the thread that creates it.

    Each `run` is one kernel transaction. Not thread-safe.
    """

    _STATELESS, _JSON, _TERSE = 1 << 2, 1 << 4, 1 << 11

    def __init__(self, *, text_output: bool = False) -> None:
        """Open a context. Listings are JSON, or nft syntax without counters and set elements if `text_output`."""
        try:
            library = ctypes.CDLL("libnftables.so.1")
        except OSError as error:
            raise KernelError(errno.ENOENT, "dlopen", "libnftables.so.1") from error
        context = ctypes.c_void_p
        library.nft_ctx_new.restype = context
        for name in ("nft_ctx_free", "nft_ctx_buffer_output", "nft_ctx_buffer_error"):
            getattr(library, name).argtypes = (context,)
        for name in ("nft_ctx_get_output_buffer", "nft_ctx_get_error_buffer"):
            getattr(library, name).argtypes = (context,)
            getattr(library, name).restype = _text
        library.nft_run_cmd_from_buffer.argtypes = (context, _text)
        library.nft_ctx_output_set_flags.argtypes = (context, ctypes.c_uint)
        self._library = library
        self._context = library.nft_ctx_new(0)
        if not self._context:
            raise KernelError(errno.ENOMEM, "nft_ctx_new")
        library.nft_ctx_buffer_output(self._context)
        library.nft_ctx_buffer_error(self._context)
        library.nft_ctx_output_set_flags(self._context, self._STATELESS | self._TERSE if text_output else self._JSON)

    def run(self, commands: str) -> str:
        """Run nft commands atomically and return their output. Raises `KernelError` on failure."""
        status = self._library.nft_run_cmd_from_buffer(self._context, commands.encode())
        output: bytes = self._library.nft_ctx_get_output_buffer(self._context)
        error_text: bytes = self._library.nft_ctx_get_error_buffer(self._context)
        if status:
            message = error_text.decode("utf-8", "replace").strip()
            raise KernelError(_errno_of(message), "nft", message or commands[:200])
        return output.decode()

    def close(self) -> None:
        """Free the context and its netlink socket. Safe to call twice."""
        if self._context:
            self._library.nft_ctx_free(self._context)
            self._context = None


def _errno_of(error_text: str) -> int:
    """Recover the errno from a libnftables error message, whose first line ends with the strerror text."""
    first_line = error_text.partition("\n")[0]
    for number in (errno.EEXIST, errno.ENOENT, errno.EBUSY, errno.EPERM, errno.EOPNOTSUPP, errno.ENOMEM, errno.EINVAL):
        if first_line.endswith(os.strerror(number)):
            return number
    return errno.EINVAL
