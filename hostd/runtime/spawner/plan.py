"""Translate a spawn request into the plan that `zygote.c` carries out, and its failure report into an error.

A plan is a sequence of NUL-terminated fields in a fixed order, followed by the seccomp filter's raw bytes. Numbers and
booleans are decimal. A list starts with its length. `encode_plan` and `parse_plan` in `zygote.c` must list the fields
in the same order. The format needs no version, because a spawner uses only the zygote that was built with it.
"""

from __future__ import annotations

import errno
import itertools
import os
import resource
from collections.abc import Mapping
from typing import Any, NamedTuple

from netns import syscalls

INIT_PATH = "/dev/.hostd-init"
NETWORK_SYSCTLS = {
    "/proc/sys/net/ipv4/ip_unprivileged_port_start": "0",
    "/proc/sys/net/ipv4/ping_group_range": "0 2147483647",
    "/proc/sys/net/ipv4/tcp_retries2": "6",
    "/proc/sys/net/ipv4/ip_local_port_range": "32768 54999",
}
"""Sysctls for a new network namespace, which the job's root user cannot change.

Any user may bind low ports and ping. A connection to an unreachable peer times out after 25 s, because the kernel's
default of 15 minutes is longer than any request or query waits.

Ephemeral ports end below `APP_PORTS` and the default `port_low`. Otherwise a connection that a job opens at startup,
such as to its database, can take the port on which the job is about to listen.
"""
_NAMESPACES = {
    "mount": syscalls.CLONE_NEWNS,
    "net": syscalls.CLONE_NEWNET,
    "uts": syscalls.CLONE_NEWUTS,
    "ipc": syscalls.CLONE_NEWIPC,
    "cgroup": syscalls.CLONE_NEWCGROUP,
}
"""The namespaces that a child creates itself. The zygote creates the PID namespace."""
_BPF_INSTRUCTION_BYTES = 8


class SpawnContext(NamedTuple):
    """Properties of the spawner that a plan depends on. `root_dir` is the default directory to build a root on."""

    root_dir: str
    bounding_set: int
    has_lowered_oom_score: bool


def encode_plan(request: Mapping[str, Any], context: SpawnContext, seccomp_filter: bytes) -> bytes:
    """Return the plan for a request with the fields of `SpawnRequest`. `seccomp_filter` is compiled BPF, or empty.

    Raises `KernelError` (EINVAL) for an unknown capability, and `ValueError` for a string that contains NUL.
    """
    env, mounts = request["env"], request["mounts"] or ()
    args = [INIT_PATH, "--", *request["args"]] if request["has_init"] else request["args"]
    capabilities = syscalls.capability_mask(request["capabilities"] or ())
    fields = (
        request["oom_score_adj"] if request["oom_score_adj"] or context.has_lowered_oom_score else "",
        *(len(request["cgroup_procs"]), *map(_cgroup_file, request["cgroup_procs"])),
        sum(flag for name, flag in _NAMESPACES.items() if name in request["namespaces"]),
        *(len(NETWORK_SYSCTLS), *NETWORK_SYSCTLS, *NETWORK_SYSCTLS.values()),
        request["hostname"],
        "" if request["mounts"] is None else request["root"] or context.root_dir,
        *(len(mounts), *itertools.chain(*mounts)),
        *(request["has_tty"], request["rows"], request["columns"]),
        request["working_dir"],
        *(len(request["rlimits"]), *itertools.chain(*itertools.starmap(_rlimit, request["rlimits"].items()))),
        _owned_namespaces(request),
        *(request["uid_base"], request["uid"], request["gid"]),
        *(1 + len(request["groups"]), request["gid"], *request["groups"]),
        request["capabilities"] is not None,
        capabilities if request["uid_base"] else capabilities & context.bounding_set,  # A user namespace has them all.
        *(request["has_no_new_privs"], request["starts_paused"]),
        *(request["args"][0], env.get("PATH", ""), request["has_init"]),
        *(len(args), *args),
        *(len(env), *[f"{key}={value}" for key, value in env.items()]),
        len(seccomp_filter) // _BPF_INSTRUCTION_BYTES,
    )
    text = "\0".join([field if type(field) is str else "" if field is None else f"{field:d}" for field in fields])
    if text.count("\0") != len(fields) - 1:  # Otherwise a string could supply the fields that follow it.
        raise ValueError("a string in the request contains a NUL character")
    return text.encode(errors="surrogateescape") + b"\0" + seccomp_filter


def _cgroup_file(procs_path: str) -> str:
    """Return the file to join a cgroup through, which is `tasks` on cgroup v1.

    The child has one thread, and moving only the calling thread avoids the global lock that stalls a write to
    `cgroup.procs` for up to 15 ms (cgroup_procs_write_start in kernel/cgroup/cgroup.c).
    """
    tasks_path = procs_path.removesuffix("/cgroup.procs") + "/tasks"
    return tasks_path if os.access(tasks_path, os.F_OK) else procs_path


def _rlimit(name: str, value: int) -> tuple[int, int]:
    """Return a limit's number and value, capped at the spawner's hard limit because it may lack CAP_SYS_RESOURCE."""
    number = getattr(resource, "RLIMIT_" + name)
    hard_limit = resource.getrlimit(number)[1]
    return number, value if hard_limit == resource.RLIM_INFINITY else min(value, hard_limit)


def _owned_namespaces(request: Mapping[str, Any]) -> int:
    """Return the namespaces that a new job with SYS_ADMIN must own to use it. The kernel locks the copied mounts."""
    can_mount = request["uid_base"] and request["mounts"] is not None and "SYS_ADMIN" in (request["capabilities"] or ())
    return syscalls.CLONE_NEWNS | syscalls.CLONE_NEWUTS if can_mount else 0


def decode_failure(report: bytes) -> dict[str, Any]:
    """Convert a child's "error" message into the fields of an error reply: step, errno, syscall, target and message."""
    _, step, syscall, number_text, target = report.decode(errors="replace").split("\0")
    number = int(number_text)
    reason = os.strerror(number)
    if (syscall, number) == ("getcwd", errno.EXDEV):
        message = f'working directory "{target}" is outside the root of the job'
    elif step == "working_dir":
        message = f'working directory "{target}": {reason}'
    elif (syscall, number) == ("mount", errno.E2BIG):
        message = f"mount({target}): the options exceed 4095 bytes"
    elif syscall == "access":
        message = f'exec: "{target}": {reason.lower() if "/" in target else "executable file not found in $PATH"}'
    else:
        message = f"{syscall}({target}): {reason}"
    return {"step": step, "errno": number, "syscall": syscall, "target": target, "message": message}
