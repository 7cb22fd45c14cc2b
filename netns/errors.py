"""What netns can refuse, and the error of a failed system call."""

from __future__ import annotations

import os


class KernelError(OSError):
    """A system call (or netlink, or netfilter request) that the kernel refused.

    `syscall` is its name as in its man page, `target` what it was about (a path, a link, a rule).
    """

    def __init__(self, number: int, syscall: str, target: str = "") -> None:
        super().__init__(number, f"{syscall}({target}): {os.strerror(number)}")
        self.syscall = syscall
        self.target = target


class Exhausted(Exception):
    """Every address or port of a pool is taken."""


class Taken(Exception):
    """The wanted address or port is in use."""


class NatUnavailable(Exception):
    """No backend can work here, or using this one would leave two sets of NAT rules live."""
