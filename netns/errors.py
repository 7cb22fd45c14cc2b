"""Errors of the netns package."""

from __future__ import annotations

import os


class KernelError(OSError):
    """A failed system call, netlink request or netfilter request.

    `syscall` is the name from the man page. `target` is the object of the call, such as a path, a link or a rule.
    """

    def __init__(self, number: int, syscall: str, target: str = "") -> None:
        super().__init__(number, f"{syscall}({target}): {os.strerror(number)}")
        self.syscall = syscall
        self.target = target


class PoolExhausted(Exception):
    """A pool has no free address or port."""


class AlreadyAllocated(Exception):
    """The requested address or port is in use."""


class NatUnavailable(Exception):
    """The NAT backend does not work on this host, or the other backend still has active rules."""
