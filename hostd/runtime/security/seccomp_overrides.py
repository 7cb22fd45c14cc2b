"""Restrictions on top of the packaged seccomp profile, written in that profile's format.

The containers-common profile allows user namespaces, because rootless podman needs them. A job could become root in
one, mount file systems and reach kernel code that was never hardened against untrusted users. Like Docker's default
profile, these rules deny that to jobs without CAP_SYS_ADMIN.

For each syscall named here, these rules replace the packaged ones. A syscall that the packaged profile does not mention
keeps the default action.

Source: Docker's default profile (moby `profiles/seccomp/default.json`); seccomp(2); clone(2).
"""

from __future__ import annotations

from typing import Any

_HAS_SYS_ADMIN = {"caps": ["CAP_SYS_ADMIN"]}
BIND_MOUNTS = "BIND_MOUNTS"
"""A pseudo-capability that replaces SYS_ADMIN in the filter of a job with `JobSpec.can_bind_mount`."""
_HAS_BIND_MOUNTS = {"caps": [f"CAP_{BIND_MOUNTS}"]}
OVERLAY_MOUNTS = "OVERLAY_MOUNTS"
"""The additional pseudo-capability of a job with `JobSpec.can_mount_overlay`."""
_HAS_OVERLAY_MOUNTS = {"caps": [f"CAP_{OVERLAY_MOUNTS}"]}
_RESTRICTING_FLAGS = 0xF  # MS_RDONLY, MS_NOSUID, MS_NODEV and MS_NOEXEC
_ADMIN_SYSCALLS = [
    "unshare",
    "setns",
    "mount",
    "umount",
    "umount2",
    "pivot_root",
    "mount_setattr",
    "fsopen",
    "fsconfig",
    "fsmount",
    "fspick",
    "move_mount",
    "open_tree",
]
_NAMESPACE_FLAGS = (1 << 17, *(1 << bit for bit in range(25, 31)))  # CLONE_NEWNS, and CLONE_NEWCGROUP to CLONE_NEWNET
_ALL_NAMESPACE_FLAGS = sum(_NAMESPACE_FLAGS)
_NEWNS_OR_NEWUTS = 1 << 17 | 1 << 26
_MS_REMOUNT, _MS_BIND, _PROPAGATION_FLAGS = 1 << 5, 1 << 12, tuple(1 << bit for bit in range(17, 21))
_PROPAGATION_ONLY_MASK = 0xFFFF0000 | _MS_REMOUNT | _MS_BIND
"""Covers the upper 16 bits. If they hold the legacy magic number 0xC0ED, the kernel drops them and creates a mount."""
_EPERM, _ENOSYS, _EAFNOSUPPORT = 1, 38, 97
_INT_MASK = 0xFFFFFFFF
"""The address family is an int. The kernel ignores the upper half of the register, so comparisons must ignore it."""
_AF_VSOCK = 40
_FAMILY_RANGES = (
    (~31 & _INT_MASK, 0),
    (~7 & _INT_MASK, 32),
    (_INT_MASK, 41),
    (~1 & _INT_MASK, 42),
    (~3 & _INT_MASK, 44),
)
"""(mask, value) pairs that match the families 0 to 47 except AF_VSOCK, which bypasses network namespaces."""


def _masked_equal(index: int, mask: int, value: int) -> dict[str, Any]:
    return {"index": index, "op": "SCMP_CMP_MASKED_EQ", "value": mask, "valueTwo": value}


_IS_NOT_AUDIT_SOCKET = {"index": 2, "op": "SCMP_CMP_NE", "value": 9}
_IS_AUDIT_SOCKET = [{"index": 0, "op": "SCMP_CMP_EQ", "value": 16}, {"index": 2, "op": "SCMP_CMP_EQ", "value": 9}]
_HAS_AUDIT_WRITE = {"caps": ["CAP_AUDIT_WRITE"]}


def _allow(*names: str, **fields: Any) -> dict[str, Any]:
    return {"names": list(names), "action": "SCMP_ACT_ALLOW", **fields}


def _deny(*names: str, errno: int = _EPERM, **fields: Any) -> dict[str, Any]:
    return {"names": list(names), "action": "SCMP_ACT_ERRNO", "errnoRet": errno, **fields}


OVERRIDE_RULES: list[dict[str, Any]] = [
    _allow(*_ADMIN_SYSCALLS, "clone", "clone3", includes=_HAS_SYS_ADMIN),
    _deny(*_ADMIN_SYSCALLS, excludes={"caps": [*_HAS_SYS_ADMIN["caps"], *_HAS_BIND_MOUNTS["caps"]]}),
    # BIND_MOUNTS allows bind mounts but no new file systems. The remaining mount syscalls fail with ENOSYS (the
    # profile's default), so that mount(8) falls back to the allowed ones.
    _allow("umount2", "pivot_root", includes=_HAS_BIND_MOUNTS),
    _allow("unshare", args=[_masked_equal(0, _INT_MASK & ~_NEWNS_OR_NEWUTS, 0)], includes=_HAS_BIND_MOUNTS),
    _allow("mount", args=[_masked_equal(3, _MS_BIND, _MS_BIND)], includes=_HAS_BIND_MOUNTS),
    *(
        _allow("mount", args=[_masked_equal(3, _PROPAGATION_ONLY_MASK, flag)], includes=_HAS_BIND_MOUNTS)
        for flag in _PROPAGATION_FLAGS
    ),
    # A new mount, but no remount or move. The kernel refuses disk file systems in a user namespace. It also refuses
    # proc, sysfs and cgroups, because the job neither owns their namespaces nor can create new ones.
    _allow("mount", args=[_masked_equal(3, _INT_MASK & ~_RESTRICTING_FLAGS, 0)], includes=_HAS_OVERLAY_MOUNTS),
    # clone3 passes its flags in memory, which a filter cannot read. ENOSYS makes libc fall back to clone.
    _allow("clone", args=[_masked_equal(0, _ALL_NAMESPACE_FLAGS, 0)], excludes=_HAS_SYS_ADMIN),
    *(_deny("clone", args=[_masked_equal(0, flag, flag)], excludes=_HAS_SYS_ADMIN) for flag in _NAMESPACE_FLAGS),
    _deny("clone3", errno=_ENOSYS, excludes=_HAS_SYS_ADMIN),
    # Keyrings are isolated only by user namespaces, so one job could see another job's keys.
    _deny("keyctl", "add_key", "request_key"),
    _allow("syslog", includes={"caps": ["CAP_SYSLOG"]}),
    _deny("syslog", excludes={"caps": ["CAP_SYSLOG"]}),
    _allow("reboot", includes={"caps": ["CAP_SYS_BOOT"]}),
    _deny("reboot", excludes={"caps": ["CAP_SYS_BOOT"]}),
    *(_allow("socket", args=[_masked_equal(0, *pair)], includes=_HAS_AUDIT_WRITE) for pair in _FAMILY_RANGES),
    *(
        _allow("socket", args=[_masked_equal(0, *pair), _IS_NOT_AUDIT_SOCKET], excludes=_HAS_AUDIT_WRITE)
        for pair in _FAMILY_RANGES
    ),
    _deny("socket", errno=22, args=_IS_AUDIT_SOCKET, excludes=_HAS_AUDIT_WRITE),
    _deny("socket", errno=_EAFNOSUPPORT, args=[_masked_equal(0, _INT_MASK, _AF_VSOCK)]),
]

_BPF_LOAD_WORD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06  # linux/bpf_common.h
_SYSCALL_OFFSET, _ARCH_OFFSET, _SECCOMP_RET_ERRNO = 0, 4, 0x00050000  # linux/seccomp.h
_AUDIT_ARCH_I386, _I386_SOCKETCALL = 0x40000003, 102

# libseccomp cannot express this rule: allowing socket also allows i386's socketcall, which passes the address family in
# memory. 32-bit programs have been able to call socket(2) directly since Linux 4.3.
FILTER_PREFIX = {
    "x86_64": (
        (_BPF_LOAD_WORD, 0, 0, _ARCH_OFFSET),
        (_BPF_JUMP_IF_EQUAL, 0, 3, _AUDIT_ARCH_I386),
        (_BPF_LOAD_WORD, 0, 0, _SYSCALL_OFFSET),
        (_BPF_JUMP_IF_EQUAL, 0, 1, _I386_SOCKETCALL),
        (_BPF_RETURN, 0, 0, _SECCOMP_RET_ERRNO | _ENOSYS),
    )
}
"""Classic BPF instructions that precede libseccomp's output, by architecture.

Prepending them is safe because BPF jumps are relative.
"""
