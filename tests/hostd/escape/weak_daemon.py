"""A real hostd in which a job can disable protections through its environment. Used only by the escape tests.

`WEAKEN=seccomp,userns` removes exactly these protections from the spawn request. `descriptors` is implemented by a
modified zygote. A job without the variable gets all protections.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from hostd.cli.main import main
from hostd.runtime.spawner import native
from hostd.runtime.spawner.client import ProcessStep
from hostd.runtime.spawner.messages import SpawnedProcess, SpawnRequest
from rootfs.mounts import MS_NODEV, MS_NOSUID, MS_RDONLY
from tests.support.c_programs import ZYGOTE_SOURCE

HOST_ROOT_FD = 200
_CGROUP_ROOT = "/sys/fs/cgroup"


def _change_mount_steps(change: Callable[[list[Any]], list[Any] | None]) -> Callable[[SpawnRequest], SpawnRequest]:
    def weaken(request: SpawnRequest) -> SpawnRequest:
        if request.mounts is None:
            return request
        steps = (change(list(step)) for step in request.mounts)
        return msgspec.structs.replace(request, mounts=[step for step in steps if step is not None])

    return weaken


def _set_fields(**fields: Any) -> Callable[[SpawnRequest], SpawnRequest]:
    return lambda request: msgspec.structs.replace(request, **fields)


def _without_namespace(name: str) -> Callable[[SpawnRequest], SpawnRequest]:
    def weaken(request: SpawnRequest) -> SpawnRequest:
        return msgspec.structs.replace(
            request, namespaces=tuple(namespace for namespace in request.namespaces if namespace != name)
        )

    return weaken


def _no_id_mapping(step: list[Any]) -> list[Any] | None:
    if step[0] == "idmap":
        return None
    return [*step[:3], False] if step[0] == "attach" else step


def _no_mask(step: list[Any]) -> list[Any] | None:
    is_mask = step[0] in ("mask", "cover")
    return None if is_mask else step


def _writable_proc_and_sys(step: list[Any]) -> list[Any] | None:
    if step[0] == "mount" and step[2].startswith(("/proc/", "/sys")) and not step[2].startswith(_CGROUP_ROOT):
        if step[2].startswith("/proc/") and step[3] is None:
            return None
        step[4] &= ~MS_RDONLY
    return step


def _writable_cgroups(step: list[Any]) -> list[Any] | None:
    if step[0] == "mount" and step[2].startswith(_CGROUP_ROOT):
        if step[3] is None and step[1] is None:
            return None
        step[4] &= ~MS_RDONLY
    return step


def _root_without(flag: int) -> Callable[[list[Any]], list[Any]]:
    def change(step: list[Any]) -> list[Any]:
        if step[0] == "mount" and step[2] == "/":
            step[4] &= ~flag
        return step

    return change


def _add_host_device(request: SpawnRequest) -> SpawnRequest:
    assert request.mounts is not None
    device_number = next(
        Path("/dev").joinpath(name).stat().st_rdev for name in ("loop-control", "fuse", "kmsg", "vda", "sda")
    )
    mknod_step = ["mknod", "/dev/kmsg", 0o600, os.major(device_number), os.minor(device_number)]
    return msgspec.structs.replace(request, mounts=[*request.mounts, mknod_step])


def _writable_volume(step: list[Any]) -> list[Any] | None:
    if step[0] == "mount" and step[2] == "/readonly":
        step[4] &= ~MS_RDONLY
    return step


def _use_host_root(request: SpawnRequest) -> SpawnRequest:
    env = {**request.env, "PATH": os.environ["PATH"]}
    return msgspec.structs.replace(request, mounts=None, root="", has_init=False, uid_base=0, env=env)


WEAKENERS: dict[str, Callable[[SpawnRequest], SpawnRequest]] = {
    "seccomp": _set_fields(seccomp_path=""),
    "capabilities": _set_fields(capabilities=None),
    "userns": lambda request: _change_mount_steps(_no_id_mapping)(_set_fields(uid_base=0)(request)),
    "no_new_privs": _set_fields(has_no_new_privs=False),
    "pid": _without_namespace("pid"),
    "ipc": _without_namespace("ipc"),
    "uts": _without_namespace("uts"),
    "cgroup": _without_namespace("cgroup"),
    "net": _set_fields(netns=""),
    "mask": _change_mount_steps(_no_mask),
    "readonly": _change_mount_steps(_writable_proc_and_sys),
    "cgroup_view": _change_mount_steps(_writable_cgroups),
    "nodev": _change_mount_steps(_root_without(MS_NODEV)),
    "nosuid": _change_mount_steps(_root_without(MS_NOSUID)),
    "dev": _add_host_device,
    "readonly_volume": _change_mount_steps(_writable_volume),
    "root": _use_host_root,
    "close_fds": lambda request: _set_fields(
        args=("/bin/sh", "-c", 'exec 9</etc/passwd; exec "$@"', "sh", *request.args)
    )(request),
    "clear_env": lambda request: _set_fields(env={**os.environ, **request.env})(request),
    "descriptors": lambda request: request,  # Implemented in the spawner's child.
    "firewall": lambda request: request,  # The test removes the rules.
    "prefix": lambda request: request,  # The test's spec grants the prefix.
}

_original_apply = ProcessStep.apply


async def apply(self: ProcessStep, request: SpawnRequest, pipes: Sequence[int] = ()) -> SpawnedProcess:
    for name in filter(None, request.env.get("WEAKEN", "").split(",")):
        request = WEAKENERS[name](request)
    return await _original_apply(self, request, pipes)


def compile_weak_zygote() -> Path:
    """Compile a zygote that, with `WEAKEN=descriptors`, leaks the host's root as an fd and uses a plain chdir."""
    source = ZYGOTE_SOURCE
    for statement, prefix in {
        "join_cgroups(&plan);": f"""
            bool is_weak = false;
            for (char **entry = plan.env; *entry; entry++) is_weak |= !strcmp(*entry, "WEAKEN=descriptors");
            if (is_weak) dup3(host.root_fd, {HOST_ROOT_FD}, O_CLOEXEC);""",
        "close_host_fds();": "if (!is_weak)",
        "enter_working_dir(plan.working_dir);": """
            step = "working_dir";
            if (is_weak) check(chdir(plan.working_dir), "chdir", plan.working_dir); else""",
    }.items():
        assert source.count(statement) == 1, statement
        source = source.replace(statement, f"{prefix} {statement}")
    return native.compile_source("zygote-weak", source, native.COMPILE_COMMANDS["zygote"])


if __name__ == "__main__":
    ProcessStep.apply = apply  # type: ignore[method-assign]
    programs = {"init": native.executable("init"), "zygote": compile_weak_zygote()}
    native.executable = lambda name: programs[name]
    sys.exit(main(["daemon"]))
