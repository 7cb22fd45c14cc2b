"""Typed messages of the spawner protocol, as hostd uses them. See `hostd.runtime.spawner.daemon` for the protocol."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

Namespace = Literal["mount", "net", "uts", "ipc", "cgroup", "pid"]
JOB_NAMESPACES: tuple[Namespace, ...] = ("mount", "pid", "uts", "ipc", "cgroup")
MountStep = Sequence[Any]
"""One step of `rootfs.mounts.plan`: plain data such as `["mkdir", "/dev/pts", 0o755]`."""


class _ProcessRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The fields common to spawn and exec requests.

    `capabilities` are names without `CAP_`. All others are dropped permanently. None keeps the spawner's. `rlimits` are
    keyed by name without `RLIMIT_`, set both the soft and the hard limit, and are capped at the spawner's hard limit.
    `seccomp_path` is a file of compiled BPF. `starts_paused` pauses the process before execve until `Spawner.start`.
    `oom_score_adj` is 0 to 1000.
    """

    id: str
    args: tuple[str, ...]
    env: dict[str, str] = {}
    working_dir: str = "/"
    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    cgroup_procs: tuple[str, ...] = ()
    oom_score_adj: int = 0
    rlimits: dict[str, int] = {}
    capabilities: tuple[str, ...] | None = None
    seccomp_path: str = ""
    has_no_new_privs: bool = False
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False
    starts_paused: bool = False


class SpawnRequest(_ProcessRequest, frozen=True, kw_only=True):
    """A request to start an isolated or a plain process.

    Attributes:
        uid_base: The host ID that the process's ID 0 maps to, a multiple of 65536. Requires `mounts`. 0 disables the
            mapping.
        netns: The name of a namespace from `create_netns`. Alternatively, "net" in `namespaces` creates one with only
            `lo`.
        mounts: The steps that build the process's root. `namespaces` must then include "mount". With None, the process
            uses the host's file system. A plain process also has no `namespaces` and no `netns`.
        root: The host directory on which the root is built, visible only in the new mount namespace. By default it is a
            directory of the spawner.
        has_init: Run `args` under `/dev/.hostd-init`.
        log_path: An absolute path to append stdout and stderr to, for a process that must never block on hostd.
        record_path: A host file to which the child appends one byte just before execve.
    """

    uid_base: int = 0
    hostname: str = ""
    netns: str = ""
    namespaces: tuple[Namespace, ...] = ()
    mounts: Sequence[MountStep] | None = None
    root: str = ""
    has_init: bool = False
    log_path: str = ""
    record_path: str = ""


class ExecRequest(_ProcessRequest, frozen=True, kw_only=True):
    """A request to start an extra process in the namespaces and root of a running job.

    `job_id` identifies the job and `id` the new process. Restrictions are not inherited, so pass the job's
    `cgroup_procs`, `capabilities`, `seccomp_path` and `rlimits`. The process dies with the job's PID namespace.
    """

    job_id: str
    has_no_new_privs: bool = True


class Netns(NamedTuple):
    """A network namespace that the spawner keeps until `drop_netns`.

    The caller must close both fds: the namespace, and a NETLINK_ROUTE datagram socket opened inside it.
    """

    netns_fd: int
    netlink_fd: int


class SpawnedProcess(NamedTuple):
    """A started process and the fds of its streams, which the caller must close. -1 means none.

    A process with a terminal has only `pty_fd`, the master, which carries both input and output.
    """

    pid: int
    stdout_fd: int = -1
    stderr_fd: int = -1
    stdin_fd: int = -1
    pty_fd: int = -1

    def stream_fds(self) -> dict[str, int]:
        """Return the open fds, keyed by the protocol's stream names."""
        fds = {"stdout": self.stdout_fd, "stderr": self.stderr_fd, "stdin": self.stdin_fd, "pty": self.pty_fd}
        return {name: fd for name, fd in fds.items() if fd >= 0}

    def close(self) -> None:
        """Close all open fds."""
        for fd in self[1:]:
            if fd >= 0:
                os.close(fd)


class ProcessExit(msgspec.Struct, frozen=True, kw_only=True):
    """A process exit. `ended_at` is Unix time. `status` is the exit code, 128+N for signal N, or None if unknown."""

    id: str
    pid: int
    status: int | None
    ended_at: float


class ProcessEntry(msgspec.Struct, frozen=True, kw_only=True):
    """A process that the spawner tracks. An `exited` process and its unread output are kept until `ack`.

    A `waiting` process is paused before execve until `start`. Times are Unix time. `job_id` is the job of a process
    started by `Spawner.exec`, and is empty for all others.
    """

    id: str
    pid: int
    state: Literal["starting", "waiting", "running", "exited"]
    started_at: float
    status: int | None = None
    ended_at: float = 0
    netns: str = ""
    job_id: str = ""
    uid_base: int = 0


class SpawnerListing(msgspec.Struct, frozen=True, kw_only=True):
    """The spawner's processes and the names of its network namespaces."""

    children: tuple[ProcessEntry, ...]
    netns: tuple[str, ...]


class AdoptionInfo(NamedTuple):
    """The state needed to adopt a process, besides its PID. The caller keeps the fds in `streams`."""

    netns: str = ""
    uid_base: int = 0
    started_at: float = 0
    streams: Mapping[str, int] = {}
