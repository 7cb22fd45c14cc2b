"""Create, enter and identify network namespaces by file descriptor."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

from netns import syscalls

_CURRENT_NETNS = "/proc/thread-self/ns/net"


class NamespaceFds(NamedTuple):
    """A network namespace and a NETLINK_ROUTE socket opened inside it. The caller must close both."""

    netns_fd: int
    netlink_fd: int


def open_current() -> int:
    """Return an fd of the calling thread's network namespace."""
    return os.open(_CURRENT_NETNS, os.O_RDONLY | os.O_CLOEXEC)


def inode(netns_fd: int) -> int:
    """Return the namespace's inode number."""
    return os.fstat(netns_fd).st_ino


def close(fd: int) -> None:
    """Close a namespace or socket file descriptor."""
    os.close(fd)


@contextmanager
def enter(netns_fd: int) -> Iterator[None]:
    """Move the calling thread into a namespace for the duration of the block."""
    original_fd = open_current()
    try:
        syscalls.setns(netns_fd, syscalls.CLONE_NEWNET)
        yield
    finally:
        syscalls.setns(original_fd, syscalls.CLONE_NEWNET)
        os.close(original_fd)


def create() -> NamespaceFds:
    """Create a namespace without moving the calling thread into it."""
    original_fd = open_current()
    try:
        syscalls.unshare(syscalls.CLONE_NEWNET)
        try:
            netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC, socket.NETLINK_ROUTE)
            return NamespaceFds(open_current(), netlink.detach())
        finally:
            syscalls.setns(original_fd, syscalls.CLONE_NEWNET)
    finally:
        os.close(original_fd)
