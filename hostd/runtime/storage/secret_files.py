"""Provide a job's secret files in a small tmpfs that hostd writes.

The content is never written to a disk, and never passes through the mount plan, the spawner, an argument or the
environment. The tmpfs is not attached on the host. The kernel frees it once the job's last process has exited and
hostd's fd is closed, even after a crash. The files must already have been validated by `hostd.admission`.

Each writable file has its own bind mount, so the job cannot create files here. The tmpfs's size limits their growth,
and the pages that the job adds count as its memory.

Source: tmpfs(5); `noswap` in Documentation/filesystems/tmpfs.rst (Linux 6.4; older kernels may swap the files out).
"""

from __future__ import annotations

import contextlib
import os
import posixpath
from collections.abc import Sequence

from msgspec.structs import replace

from hostd.admission import SECRETS_DIR, secret_content, secret_path
from hostd.types.jobs import SecretFile
from netns import syscalls
from netns.errors import KernelError
from rootfs import mounts
from rootfs.mounts import Bind

_DIRECTORY_MODE = 0o755  # Set explicitly, regardless of the daemon's umask.
_MOUNT_OPTIONS = (("size", "4m"), ("mode", "0755"))  # Allows for rounding to whole pages, and for directories.
_SECRETS_SUBDIR, _STANDALONE_FILE = "directory", "file-{}"
_MOUNT_ATTRIBUTES = syscalls.MOUNT_ATTR_NOSUID | syscalls.MOUNT_ATTR_NODEV


def create_tmpfs(secrets: Sequence[SecretFile], uid_base: int, user: tuple[int, int] = (0, 0)) -> int:
    """Return the fd of a detached tmpfs that contains the secrets, with owners shifted by `uid_base`.

    `user` is the job's UID and GID, which own the writable files.
    """
    mount_fd = _mount_tmpfs(_MOUNT_ATTRIBUTES | (0 if _has_executable(secrets) else syscalls.MOUNT_ATTR_NOEXEC))
    try:
        os.chown(".", uid_base, uid_base, dir_fd=mount_fd)
        for index, secret in enumerate(secrets):
            owned = replace(secret, uid=user[0], gid=user[1]) if secret.is_writable else secret
            _write_secret(mount_fd, _inner_path(index, secret), owned, uid_base)
    except BaseException:
        os.close(mount_fd)
        raise
    return mount_fd


def binds(secrets: Sequence[SecretFile], mount_point: str) -> list[Bind]:
    """Return the bind mounts that expose the secrets once the tmpfs is attached at `mount_point`."""
    files = {_inner_path(index, secret): secret for index, secret in enumerate(secrets)}
    in_directory = {inner_path for inner_path in files if inner_path.startswith(_SECRETS_SUBDIR + "/")}
    targets = [
        (inner_path, secret_path(secret), True, not secret.is_writable)
        for inner_path, secret in files.items()
        if secret.is_writable or inner_path not in in_directory
    ]
    if in_directory:
        targets.append((_SECRETS_SUBDIR, SECRETS_DIR, False, True))
    return [
        Bind(
            source=f"{mount_point}/{inner_path}",
            target=path,
            is_read_only=is_read_only,
            is_file=is_file,
            flags=0 if _has_executable(secrets) else mounts.MS_NOEXEC,
        )
        for inner_path, path, is_file, is_read_only in targets
    ]


def _inner_path(index: int, secret: SecretFile) -> str:
    path = secret_path(secret)
    if path.startswith(SECRETS_DIR + "/"):
        return _SECRETS_SUBDIR + path.removeprefix(SECRETS_DIR)
    return _STANDALONE_FILE.format(index)


def _has_executable(secrets: Sequence[SecretFile]) -> bool:
    return any(secret.mode & 0o111 for secret in secrets)


def _mount_tmpfs(attributes: int) -> int:
    try:
        return syscalls.fsmount("tmpfs", (*_MOUNT_OPTIONS, ("noswap", None)), attributes)
    except KernelError:
        return syscalls.fsmount("tmpfs", _MOUNT_OPTIONS, attributes)


def _write_secret(mount_fd: int, path: str, secret: SecretFile, uid_base: int) -> None:
    directory = ""
    for part in filter(None, posixpath.dirname(path).split("/")):
        directory = posixpath.join(directory, part)
        with contextlib.suppress(FileExistsError):
            os.mkdir(directory, dir_fd=mount_fd)
        os.chmod(directory, _DIRECTORY_MODE, dir_fd=mount_fd)
        os.chown(directory, uid_base, uid_base, dir_fd=mount_fd)
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600, dir_fd=mount_fd)
    with os.fdopen(fd, "wb") as file:
        file.write(secret_content(secret))
        os.fchown(fd, uid_base + secret.uid, uid_base + secret.gid)
        os.fchmod(fd, secret.mode)
