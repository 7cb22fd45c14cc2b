"""What hostd and the spawner tell each other, as hostd has it; `hostd.runtime.spawner.daemon` draws the protocol."""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import Any, Literal, NamedTuple

import msgspec

Namespace = Literal["mount", "net", "uts", "ipc", "cgroup", "pid"]
JOB_NAMESPACES: tuple[Namespace, ...] = ("mount", "pid", "uts", "ipc", "cgroup")
MountStep = Sequence[Any]
"""One step of `rootfs.mounts.plan`: plain data such as `["mkdir", "/dev/pts", 0o755]`."""


class _Request(msgspec.Struct, frozen=True, kw_only=True):
    """What any process to run is told.

    `capabilities` are names without `CAP_`, all others are dropped for good; `None` leaves the spawner's.
    `rlimits` are by name without `RLIMIT_` (soft and hard alike), cut to what the hard limit allows.
    `seccomp_path` is a file with compiled BPF. `waits` holds the program back, all set up, until `Spawner.start`.
    """

    id: str
    args: tuple[str, ...]
    env: dict[str, str] = {}
    working_dir: str = "/"
    uid: int = 0
    gid: int = 0
    groups: tuple[int, ...] = ()
    cgroup_procs: tuple[str, ...] = ()
    rlimits: dict[str, int] = {}
    capabilities: tuple[str, ...] | None = None
    seccomp_path: str = ""
    has_no_new_privs: bool = False
    has_tty: bool = False
    rows: int = 24
    columns: int = 80
    has_stdin: bool = False
    waits: bool = False


class SpawnRequest(_Request, frozen=True, kw_only=True):
    """One process to run, isolated or plain.

    `mounts=None` is a plain process of the node: it keeps the host's files (give it no `namespaces`
    and no `netns` either, and it keeps those, too). Otherwise the steps build its root, which it is
    moved into; then `namespaces` must hold `mount`. `root` is the directory of the host that they are
    mounted on until then (in the job's own mount namespace only; "" = one of the spawner's).
    `netns` names a namespace made with `create_netns`; "net" in `namespaces` makes a new one that has only `lo`.
    `has_init` runs `args` under `/dev/.hostd-init`.
    `log_path` (absolute) appends stdout and stderr there instead of to pipes, for what must never block on hostd.
    With `uid_base` (a multiple of 65536) ids 0 to 65535 of the process are the host's from there on; wants `mounts`.
    `note_path` is a file of the host that a byte is added to right before the program is executed.
    """

    uid_base: int = 0
    hostname: str = ""
    netns: str = ""
    namespaces: tuple[Namespace, ...] = ()
    mounts: Sequence[MountStep] | None = None
    root: str = ""
    has_init: bool = False
    log_path: str = ""
    note_path: str = ""


class ExecRequest(_Request, frozen=True, kw_only=True):
    """One more process inside a living job: in all its namespaces and its root, under the protections given here.

    `job_id` is the job's process, `id` the new one's own; give it the job's `cgroup_procs`, `capabilities`,
    `seccomp_path` and `rlimits`. It dies with the job's pid namespace.
    """

    job_id: str
    has_no_new_privs: bool = True


class Netns(NamedTuple):
    """A network namespace made by the spawner, which keeps it until `drop_netns`.

    Both fds are the caller's to close: the namespace itself, and a NETLINK_ROUTE datagram socket opened inside.
    """

    netns_fd: int
    netlink_fd: int


class Spawned(NamedTuple):
    """A started process and its ends of the pipes; -1 = there is none. The fds are the caller's to close.

    With a terminal there is only `pty_fd` (its master), which is input as well as output.
    """

    pid: int
    stdout_fd: int = -1
    stderr_fd: int = -1
    stdin_fd: int = -1
    pty_fd: int = -1

    def by_name(self) -> dict[str, int]:
        """Return the fds that are there by the names that the spawner has for them."""
        named = {"stdout": self.stdout_fd, "stderr": self.stderr_fd, "stdin": self.stdin_fd, "pty": self.pty_fd}
        return {name: fd for name, fd in named.items() if fd >= 0}

    def close(self) -> None:
        """Close every fd that is there."""
        for fd in self[1:]:
            if fd >= 0:
                os.close(fd)


class Exited(msgspec.Struct, frozen=True, kw_only=True):
    """A process ended, at `at` seconds since the epoch. `status` is its exit code, 128+N for signal N, None unknown."""

    id: str
    pid: int
    status: int | None
    at: float


class Child(msgspec.Struct, frozen=True, kw_only=True):
    """A process that the spawner holds. `exited` ones stay until `ack`, with their unread output.

    `waiting` ones are set up and held back until `start`. `started_at` is in seconds since the epoch.
    `job_id` is the job that one made by `Spawner.exec` runs in, "" for the others.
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


class Listing(msgspec.Struct, frozen=True, kw_only=True):
    """All that the spawner holds: processes, and the names of the network namespaces."""

    children: tuple[Child, ...]
    netns: tuple[str, ...]


class Belongings(NamedTuple):
    """What a new spawner has to know of a process besides its pid; `streams` are our ends, by name, and stay ours."""

    netns: str = ""
    uid_base: int = 0
    started_at: float = 0
    streams: Mapping[str, int] = {}
