"""A probe that runs inside a job, attempts one class of attack, and prints the results as a JSON object.

It uses only the standard library. Each result is `OK`, the name of an errno, or `timeout`.
"""

from __future__ import annotations

import ctypes  # noqa: TID251 — runs alone, inside a job
import errno
import json
import os
import socket
import sys
from collections.abc import Callable

LIBC = ctypes.CDLL(None, use_errno=True)
NAMESPACE_FLAGS = {
    "user": 0x10000000,
    "mount": 0x20000,
    "net": 0x40000000,
    "pid": 0x20000000,
    "uts": 0x4000000,
    "ipc": 0x8000000,
    "cgroup": 0x2000000,
    "time": 0x80,
}
MASKED_FILES = ("/proc/kcore", "/proc/keys", "/proc/timer_list", "/proc/kmsg", "/proc/sched_debug", "/proc/interrupts")
MASKED_DIRECTORIES = ("/proc/acpi", "/proc/scsi", "/sys/firmware", "/sys/kernel/debug", "/sys/fs/bpf")


def syscall(number: int, *arguments: object) -> str:
    """Invoke a system call in a child process, so that its effects do not outlast it."""
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        result = LIBC.syscall(number, *arguments)
        os.write(write_fd, b"OK" if result >= 0 else errno.errorcode[ctypes.get_errno()].encode())
        os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd) as pipe:
        text = pipe.read()
    os.waitpid(pid, 0)
    return text.partition("OK")[1] or text


def probe_syscalls() -> dict[str, str]:
    results = {f"unshare {name}": syscall(272, flag) for name, flag in NAMESPACE_FLAGS.items()}
    results |= {
        f"clone {name}": syscall(56, flag | 17, 0, 0, 0, 0) for name, flag in NAMESPACE_FLAGS.items() if name != "time"
    }
    disk_device, memory_device = os.makedev(8, 0), os.makedev(1, 1)
    buffer = ctypes.create_string_buffer(64)
    attempts: dict[str, tuple[object, ...]] = {
        "mount tmpfs": (165, b"t", b"/mnt", b"tmpfs", 0, 0),
        "mount bind": (165, b"/", b"/mnt", b"", 4096, 0),
        "mount proc again": (165, b"proc", b"/mnt", b"proc", 0, 0),
        "umount": (166, b"/proc/keys", 2),
        "pivot_root": (155, b"/", b"/"),
        "fsopen": (430, b"tmpfs", 0),
        "open_tree": (428, -100, b"/", 1),
        "mknod disk": (133, b"/tmp/disk", 0o60600, disk_device),
        "mknod memory": (133, b"/tmp/memory", 0o20600, memory_device),
        "setns": (308, os.open("/proc/self/ns/net", os.O_RDONLY), 0),
        "keyctl": (250, 0, -3, 1),
        "add_key": (248, b"user", b"x", b"y", 1, -3),
        "request_key": (249, b"user", b"x", 0, 0),
        "bpf": (321, 0, buffer, 64),
        "perf_event_open": (298, buffer, 0, -1, -1, 0),
        "userfaultfd": (323, 0),
        "io_uring_setup": (425, 8, buffer),
        "open_by_handle_at": (304, -100, buffer, 0),
        "syslog": (103, 3, buffer, 64),
        "reboot": (169, 0, 0, 0, 0),
        "init_module": (175, buffer, 64, b""),
        "kexec_load": (246, 0, 0, 0, 0),
        "sethostname": (170, b"x", 1),
        "settimeofday": (164, 0, 0),
        "iopl": (172, 3),
        "swapon": (167, b"/tmp", 0),
        "ptrace of itself": (101, 0, 0, 0, 0),
        "chroot": (161, b"/"),
    }
    return results | {name: syscall(*arguments) for name, arguments in attempts.items()}  # type: ignore[arg-type]


def attempt(action: Callable[[], object]) -> str:
    try:
        action()
    except TimeoutError:
        return "timeout"
    except OSError as error:
        return errno.errorcode.get(error.errno or 0, str(error))
    return "OK"


def probe_sockets() -> dict[str, str]:
    kinds = {
        "tcp": (2, 1, 0),
        "udp": (2, 2, 0),
        "unix": (1, 1, 0),
        "netlink route": (16, 3, 0),
        "raw": (2, 3, 1),
        "raw 6": (10, 3, 58),
        "packet": (17, 3, 0x300),
        "netlink audit": (16, 3, 9),
        "vsock": (40, 1, 0),
        "vsock with high bits set": (40 | 1 << 32, 1, 0),
        "xdp": (44, 3, 0),
    }
    return {name: syscall(41, ctypes.c_long(kind[0]), *kind[1:]) for name, kind in kinds.items()}


def probe_files() -> dict[str, list[str]]:
    settings = [os.path.join(parent, name) for parent, _, names in os.walk("/proc/sys") for name in names]
    settings += [os.path.join(parent, name) for parent, _, names in os.walk("/sys") for name in names]
    settings += ["/proc/sysrq-trigger", "/proc/irq/default_smp_affinity"]
    writable_paths = [
        path
        for path in settings
        if attempt(lambda path=path: os.close(os.open(path, os.O_WRONLY))) == "OK"  # type: ignore[misc]
    ]
    readable_paths = [path for path in MASKED_FILES if _read_head(path)]
    readable_paths += [path for path in MASKED_DIRECTORIES if os.path.isdir(path) and os.listdir(path)]
    readable_paths += [
        f"/dev/{name}" for name in os.listdir("/dev") if name.startswith(("sd", "vd", "mem", "kmsg", "loop"))
    ]
    changed_paths = [path for path in MASKED_FILES if attempt(lambda path=path: os.chmod(path, 0o600)) == "OK"]  # type: ignore[misc]
    return {"writable": writable_paths, "readable": readable_paths, "changed": changed_paths}


def _read_head(path: str) -> bytes:
    try:
        with open(path, "rb") as file:
            return file.read(16)
    except OSError:
        return b""


def connect(*addresses: str) -> dict[str, str]:
    def try_connect(host: str, port: str) -> None:
        socket.create_connection((host, int(port)), timeout=1.0).close()

    pairs = [address.rpartition(":") for address in addresses]
    return {f"{host}:{port}": attempt(lambda host=host, port=port: try_connect(host, port)) for host, _, port in pairs}  # type: ignore[misc]


def connect6(*addresses: str) -> dict[str, str]:
    """Connect to the IPv6 link-local addresses derived from hostd's MAC addresses (`netns.links.mac_address`)."""

    def try_connect(address: str, port: int) -> None:
        a, b, c, d = (int(part) for part in address.split("."))
        link_local_address = f"fe80::64:{a:02x}ff:fe{b:02x}:{c:02x}{d:02x}"
        with socket.socket(socket.AF_INET6) as client:
            client.settimeout(1.5)
            client.connect((link_local_address, port, 0, socket.if_nametoindex("eth0")))

    ports = (53, 80, 8080, 9000)
    return {f"{a} {p}": attempt(lambda a=a, p=p: try_connect(a, p)) for a in addresses for p in ports}  # type: ignore[misc]


def spoof(address: str, destination: str) -> dict[str, str]:
    def with_freebind() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.IPPROTO_IP, 15, 1)  # IP_FREEBIND
            sender.bind((address, 9999))
            sender.sendto(b"x", (destination, 53))

    def with_transparent() -> None:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
            sender.setsockopt(socket.IPPROTO_IP, 19, 1)  # IP_TRANSPARENT

    def with_netlink() -> None:
        import struct

        index = socket.if_nametoindex("eth0")
        body = struct.pack("=BBBBi", 2, 24, 0, 0, index) + struct.pack("=HH4s", 8, 2, socket.inet_aton(address))
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as netlink_socket:
            netlink_socket.send(struct.pack("=IHHII", 16 + len(body), 20, 0x405, 1, 0) + body)
            error_code = struct.unpack_from("=i", netlink_socket.recv(4096), 16)[0]
            if error_code:
                raise OSError(-error_code, "netlink")

    return {
        "freebind": attempt(with_freebind),
        "transparent": attempt(with_transparent),
        "own address": attempt(with_netlink),
    }


def create_deep_tree(levels: str) -> dict[str, str]:
    """Create nested directories, deeper than the recursion limit and longer than PATH_MAX."""
    os.chdir("/root")
    for _ in range(int(levels)):
        os.mkdir("d")
        os.chdir("d")
    return {}


if __name__ == "__main__":
    print(json.dumps(globals()[sys.argv[1]](*sys.argv[2:])))
