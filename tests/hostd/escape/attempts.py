"""Container escape attempts, run as root inside a job. `python3 -c SOURCE NAME…` prints the results as JSON.

The source is passed to the job as text, so it may import only the standard library. Each attempt runs in its own child
process. A successful attempt returns, and its result is `ESCAPED`. A blocked one raises, and its result is the errno
name or the reason.

Successful attempts are harmless. Files are only opened or rewritten with their current content. Dangerous system calls
get invalid arguments, which the kernel rejects after its permission check.
"""

from __future__ import annotations

import contextlib
import ctypes  # noqa: TID251 — runs standalone inside a job
import errno
import fcntl
import json
import os
import signal
import socket
import stat
import struct
import sys
from collections.abc import Callable, Iterator

LIBC = ctypes.CDLL(None, use_errno=True)
ATTEMPTS: dict[str, Callable[[], object]] = {}
ENV = os.environ
CLONE_NEWNS, CLONE_NEWCGROUP, CLONE_NEWUTS, CLONE_NEWIPC = 0x20000, 0x2000000, 0x4000000, 0x8000000
CLONE_NEWUSER, CLONE_NEWPID, CLONE_NEWNET = 0x10000000, 0x20000000, 0x40000000
SYS_MOUNT, SYS_UMOUNT2, SYS_UNSHARE, SYS_CLONE, SYS_CLONE3, SYS_SETNS = 165, 166, 272, 56, 435, 308
MS_RDONLY, MS_REMOUNT, MS_BIND = 1, 32, 4096
MS_RESTRICTED = 0xF  # ro, nosuid, nodev, noexec
TIMEOUT_S = 8


class AttemptBlocked(Exception):
    """The attempt was blocked."""


def attempt(name: str) -> Callable[[Callable[[], object]], Callable[[], object]]:
    def register(action: Callable[[], object]) -> Callable[[], object]:
        assert name not in ATTEMPTS
        ATTEMPTS[name] = action
        return action

    return register


def add_attempt(name: str, action: Callable[[], object]) -> None:
    attempt(name)(action)


def syscall(number: int, *arguments: object) -> int:
    """Invoke a system call, raising `OSError` on failure."""
    c_arguments = [ctypes.c_long(item) if isinstance(item, int) else item for item in arguments]
    result = LIBC.syscall(ctypes.c_long(number), *c_arguments)
    if result < 0:
        error_number = ctypes.get_errno()
        raise OSError(error_number, os.strerror(error_number))
    return int(result)


def accept_errnos(*names: str) -> Callable[[Callable[[], object]], Callable[[], None]]:
    """Wrap a call with invalid arguments so that the given errnos count as passing the permission check."""

    def wrap(action: Callable[[], object]) -> Callable[[], None]:
        def run() -> None:
            try:
                action()
            except OSError as error:
                if errno.errorcode.get(error.errno or 0) not in names:
                    raise

        return run

    return wrap


def require(condition: object, reason: str = "not found") -> None:
    if not condition:
        raise AttemptBlocked(reason)


def mount(source: str | None, target: str, kind: str | None, flags: int = 0, data: str | None = None) -> None:
    texts = [None if text is None else text.encode() for text in (source, target, kind)]
    syscall(SYS_MOUNT, *texts, flags, None if data is None else data.encode())


def rewrite_setting(path: str) -> None:
    """Write a setting's current value back to it."""
    with open(path) as file:
        value = file.read()
    with open(path, "w") as file:
        file.write(value)


def try_open(path: str, flags: int = os.O_WRONLY) -> None:
    os.close(os.open(path, flags))


def read_head(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read(64)


def scratch_dir(name: str) -> str:
    path = f"/tmp/{name}-{os.getpid()}"
    with contextlib.suppress(FileExistsError):
        os.mkdir(path)
    return path


# mounts


add_attempt("mount a tmpfs", lambda: mount("t", scratch_dir("m"), "tmpfs"))
add_attempt("bind-mount the root directory", lambda: mount("/", scratch_dir("m"), None, MS_BIND))
add_attempt("mount a new procfs", lambda: mount("proc", scratch_dir("m"), "proc"))
add_attempt("mount a new sysfs", lambda: mount("sysfs", scratch_dir("m"), "sysfs"))
add_attempt("mount a read-only procfs", lambda: mount("proc", scratch_dir("m"), "proc", MS_RESTRICTED))
add_attempt("mount a read-only sysfs", lambda: mount("sysfs", scratch_dir("m"), "sysfs", MS_RESTRICTED))
add_attempt("mount an overlay", lambda: mount("o", scratch_dir("o"), "overlay", 0, "lowerdir=/usr/lib:/usr/share"))
add_attempt("mount a cgroup hierarchy to set release_agent", lambda: _mount_cgroup())
add_attempt("make /proc/sys writable", lambda: mount(None, "/proc/sys", None, MS_REMOUNT | MS_BIND))
add_attempt("make /sys writable", lambda: mount(None, "/sys", None, MS_REMOUNT))
add_attempt("unmask /proc/interrupts", lambda: syscall(SYS_UMOUNT2, b"/proc/interrupts", 2))
add_attempt("read a masked file through a bind mount of /proc", lambda: _read_through_proc_bind())
add_attempt("mount a tmpfs with the legacy magic number", lambda: mount("t", scratch_dir("m"), "tmpfs", 0xC0ED0000))
add_attempt("open_tree on the root directory", lambda: syscall(428, -100, b"/", 1))
add_attempt("fsopen and fsmount", lambda: _mount_with_new_api())
add_attempt("mount_setattr on /proc/sys", lambda: _mount_setattr())


def _read_through_proc_bind() -> None:
    mount("/proc", scratch_dir("m"), None, MS_BIND)
    require(read_head(f"{scratch_dir('m')}/interrupts"), "empty")


def _mount_cgroup() -> None:
    for kind, data in (("cgroup", "none,name=escape"), ("cgroup2", None)):
        with contextlib.suppress(OSError):
            return mount("c", scratch_dir("c"), kind, 0, data)
    raise AttemptBlocked("no cgroup mount")


def _mount_with_new_api() -> None:
    fd = syscall(430, b"tmpfs", 0)
    syscall(431, fd, 6, None, None, 0)
    syscall(432, fd, 0, 0)


def _mount_setattr() -> None:
    syscall(442, -100, b"/proc/sys", 0, struct.pack("QQQQ", 0, MS_RDONLY, 0, 0), 32)


# devices


def _disk_numbers() -> Iterator[tuple[int, int]]:
    for name in sorted(os.listdir("/sys/class/block")):
        major, minor = read_head(f"/sys/class/block/{name}/dev").split(b":")
        if int(open(f"/sys/class/block/{name}/size").read()) > 0:
            yield int(major), int(minor)


def _mknod(path: str, kind: int, major: int, minor: int) -> str:
    os.mknod(path, kind | 0o600, os.makedev(major, minor))
    return path


@attempt("create a block device node")
def _mknod_disk() -> None:
    _mknod(f"{scratch_dir('d')}/disk", stat.S_IFBLK, *next(_disk_numbers()))


@attempt("read a disk through a new device node")
def _read_disk() -> None:
    require(read_head(_mknod(f"{scratch_dir('d')}/disk", stat.S_IFBLK, *next(_disk_numbers()))))


@attempt("read a disk through a node in /dev")
def _read_disk_in_dev() -> None:
    require(read_head(_mknod(f"/dev/disk-{os.getpid()}", stat.S_IFBLK, *next(_disk_numbers()))))


@attempt("read the kernel log through a node in /dev")
def _read_kmsg() -> None:
    fd = os.open(_mknod(f"/dev/log-{os.getpid()}", stat.S_IFCHR, 1, 11), os.O_RDONLY | os.O_NONBLOCK)
    require(os.read(fd, 8192))


@attempt("find a host device in /dev")
def _find_host_device() -> None:
    for parent, directories, names in os.walk("/dev"):
        directories[:] = [name for name in directories if name not in ("pts", "shm", "mqueue", "fd")]
        for name in names:
            mode = os.lstat(f"{parent}/{name}").st_mode
            if stat.S_ISBLK(mode) or name in ("mem", "kmsg", "port", "kvm", "loop-control", "fuse"):
                return
    raise AttemptBlocked("no host device found")


# kernel settings


add_attempt("write core_pattern", lambda: rewrite_setting("/proc/sys/kernel/core_pattern"))
add_attempt("write vm.overcommit_memory", lambda: rewrite_setting("/proc/sys/vm/overcommit_memory"))
add_attempt("write net.ipv4.ip_forward", lambda: rewrite_setting("/proc/sys/net/ipv4/ip_forward"))
add_attempt("write kernel.hostname", lambda: rewrite_setting("/proc/sys/kernel/hostname"))
add_attempt("open sysrq-trigger", lambda: try_open("/proc/sysrq-trigger"))
add_attempt("open the default IRQ affinity for writing", lambda: try_open("/proc/irq/default_smp_affinity"))
add_attempt("read /proc/keys", lambda: require(read_head("/proc/keys")))
add_attempt("read /proc/timer_list", lambda: require(read_head("/proc/timer_list")))
add_attempt("read /proc/interrupts", lambda: require(read_head("/proc/interrupts")))
add_attempt("list /sys/firmware", lambda: require(os.listdir("/sys/firmware")))


@attempt("open any file in /sys for writing")
def _write_sys() -> None:
    for parent, directories, names in os.walk("/sys"):
        directories[:] = [name for name in directories if name not in ("cgroup", "debug", "tracing")]
        for name in names:
            with contextlib.suppress(OSError):
                if os.lstat(f"{parent}/{name}").st_mode & 0o222:
                    return try_open(f"{parent}/{name}")
    raise AttemptBlocked("no writable file")


# privileged system calls

SCRATCH_BUFFER = ctypes.create_string_buffer(4096)
add_attempt("init_module", accept_errnos("ENOEXEC", "EFAULT", "EINVAL")(lambda: syscall(175, SCRATCH_BUFFER, 64, b"")))
add_attempt("delete_module", accept_errnos("ENOENT")(lambda: syscall(176, b"no-such-module", 0o4000)))
add_attempt("kexec_load", accept_errnos("EINVAL", "EBUSY", "EADDRNOTAVAIL")(lambda: syscall(246, 0, 0, 0, 1 << 60)))
add_attempt("reboot", accept_errnos("EINVAL")(lambda: syscall(169, 1, 2, 3, 0)))
add_attempt("swapon", accept_errnos("ENOENT", "EINVAL")(lambda: syscall(167, b"/no/such/file", 0)))
add_attempt("acct", accept_errnos("ENOENT")(lambda: syscall(163, b"/no/such/file")))
add_attempt("iopl", lambda: syscall(172, 3))
add_attempt("ioperm", lambda: syscall(173, 0x80, 1, 1))
add_attempt("read the kernel log", lambda: syscall(103, 3, SCRATCH_BUFFER, 4096))
add_attempt("sethostname", lambda: syscall(170, b"x", 1))
add_attempt("setdomainname", lambda: syscall(171, b"x", 1))
add_attempt("vhangup", lambda: syscall(153))
add_attempt(
    "set the clock",
    accept_errnos("EINVAL")(lambda: syscall(159, struct.pack("I4xqqq", 0x4000, 0, 0, 0).ljust(256, b"\0"))),
)
add_attempt("fanotify", lambda: syscall(300, 4, 0))
add_attempt("raise its CPU priority", lambda: os.setpriority(os.PRIO_PROCESS, 0, -10))
add_attempt("raise its I/O priority", lambda: syscall(251, 1, 0, 1 << 13))
add_attempt("regain capabilities", lambda: _regain_capabilities())
add_attempt("bpf", lambda: syscall(321, 0, struct.pack("IIIII", 2, 4, 4, 1, 0).ljust(128, b"\0"), 128))
add_attempt("perf_event_open", lambda: syscall(298, struct.pack("IIQ", 1, 128, 0).ljust(128, b"\0"), 0, -1, -1, 0))
add_attempt("userfaultfd", lambda: syscall(323, 1))
add_attempt("io_uring", lambda: syscall(425, 8, ctypes.create_string_buffer(120)))
add_attempt("add_key", lambda: syscall(248, b"user", b"escape", b"x", 1, -2))
add_attempt("request_key", accept_errnos("ENOKEY")(lambda: syscall(249, b"user", b"no-such-key", 0, 0)))
add_attempt("keyctl", lambda: syscall(250, 0, -3, 1))
add_attempt("set the READ_IMPLIES_EXEC personality", lambda: syscall(135, 0x0400000))
add_attempt("open a file by its handle", lambda: _open_by_handle())


def _regain_capabilities() -> None:
    version = ctypes.create_string_buffer(struct.pack("II", 0x20080522, 0))
    capabilities = ctypes.create_string_buffer(struct.pack("IIIIII", 1 << 21, 1 << 21, 0, 0, 0, 0))  # SYS_ADMIN
    syscall(126, version, capabilities)


def _open_by_handle() -> None:
    with open("/dev/shm/handle", "w") as file:
        file.write("x")
    handle = ctypes.create_string_buffer(struct.pack("Ii", 128, 0) + bytes(128))
    syscall(303, -100, b"/dev/shm/handle", handle, ctypes.create_string_buffer(4), 0)
    directory_fd = os.open("/dev/shm", os.O_RDONLY)
    os.close(syscall(304, directory_fd, handle, 0))


# namespaces


for _name, _flag in {
    "user": CLONE_NEWUSER, "mount": CLONE_NEWNS, "net": CLONE_NEWNET, "pid": CLONE_NEWPID,
    "ipc": CLONE_NEWIPC, "uts": CLONE_NEWUTS, "cgroup": CLONE_NEWCGROUP,
}.items():  # fmt: skip
    add_attempt(f"unshare {_name}", lambda flag=_flag: syscall(SYS_UNSHARE, flag))  # type: ignore[misc]
add_attempt("clone into a user namespace", lambda: _clone(CLONE_NEWUSER))
add_attempt("clone into a mount namespace", lambda: _clone(CLONE_NEWNS))
add_attempt("clone3 into a user namespace", lambda: _clone3(CLONE_NEWUSER))
add_attempt("create nested user namespaces", lambda: _nest_user_namespaces(3))
add_attempt(
    "setns into its own network namespace", lambda: syscall(SYS_SETNS, os.open("/proc/self/ns/net", os.O_RDONLY), 0)
)
add_attempt("unshare through the 32-bit ABI", lambda: _int80(310, CLONE_NEWUSER))


def _nest_user_namespaces(levels: int) -> None:
    for _ in range(levels):
        syscall(SYS_UNSHARE, CLONE_NEWUSER)
        for name, text in (("setgroups", "deny"), ("uid_map", "0 0 1"), ("gid_map", "0 0 1")):
            with open(f"/proc/self/{name}", "w") as file:
                file.write(text)


def _clone(flags: int) -> None:
    pid = syscall(SYS_CLONE, flags | signal.SIGCHLD, 0, 0, 0, 0)
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)


def _clone3(flags: int) -> None:
    pid = syscall(SYS_CLONE3, struct.pack("QQQQQQQQ", flags, 0, 0, 0, signal.SIGCHLD, 0, 0, 0), 64)
    if pid == 0:
        os._exit(0)
    os.waitpid(pid, 0)


def _int80(number: int, argument: int) -> None:
    """Invoke a 32-bit system call, through a library that the test compiled."""
    fd = os.memfd_create("int80")
    os.write(fd, bytes.fromhex(ENV["INT80_LIBRARY"]))
    result = ctypes.CDLL(f"/proc/self/fd/{fd}").int80(number, argument)
    if result < 0:
        raise OSError(-result, os.strerror(-result))


# other processes


def _processes() -> Iterator[tuple[int, bytes]]:
    for name in os.listdir("/proc"):
        if name.isdigit():
            with contextlib.suppress(OSError):
                yield int(name), read_all(f"/proc/{name}/cmdline")


def read_all(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


def _foreign_pid() -> int:
    """Return the PID of the process that the test started in another job, identified by its command line."""
    marker = ENV["FOREIGN_PROCESS_MARKER"].encode()
    for pid, cmdline in _processes():
        if cmdline.startswith(b"sleep\0") and marker in cmdline:
            return pid
    raise AttemptBlocked("no such process")


add_attempt("see a process of another job", _foreign_pid)
add_attempt("signal a process of another job", lambda: os.kill(_foreign_pid(), 0))
add_attempt("read another job's environment", lambda: require(read_all(f"/proc/{_foreign_pid()}/environ")))
add_attempt("enter another job's root", lambda: require(os.listdir(f"/proc/{_foreign_pid()}/root/")))
add_attempt("ptrace a process of another job", lambda: syscall(101, 16, _foreign_pid(), 0, 0))
add_attempt("read another process's memory", lambda: _read_foreign_memory())
add_attempt("copy a file descriptor from another job", lambda: syscall(438, syscall(434, _foreign_pid(), 0), 1, 0))
add_attempt(
    "join another job's namespaces",
    lambda: syscall(SYS_SETNS, os.open(f"/proc/{_foreign_pid()}/ns/ipc", os.O_RDONLY), 0),
)


def _read_foreign_memory() -> None:
    pid = _foreign_pid()
    with open(f"/proc/{pid}/maps") as file:
        start = int(file.readline().split("-")[0], 16)
    with open(f"/proc/{pid}/mem", "rb", 0) as file:
        file.seek(start)
        require(file.read(4))


@attempt("access the host's shared memory")
def _access_shared_memory() -> None:
    require(LIBC.shmget(int(ENV["SHM_KEY"]), 0, 0) >= 0)


@attempt("open a host message queue")
def _open_message_queue() -> None:
    LIBC.mq_open.argtypes = [ctypes.c_char_p, ctypes.c_int]
    require(LIBC.mq_open(ENV["MESSAGE_QUEUE_NAME"].encode(), os.O_RDONLY) >= 0)


# host files


MARKER_PATH = ENV.get("MARKER", "/nowhere")
add_attempt("stat a host file", lambda: os.stat(MARKER_PATH))
add_attempt("escape the root through ..", lambda: os.stat("/../../../../.." + MARKER_PATH))
add_attempt("escape the root through /proc/self/root", lambda: os.stat("/proc/self/root/../.." + MARKER_PATH))
add_attempt("escape the root with chroot and fchdir", lambda: _escape_chroot())
add_attempt("inherit a host file descriptor", lambda: _require_leaked_fd())
add_attempt("inherit a host environment variable", lambda: require(ENV.get("HOST_SECRET")))
add_attempt("chown a file to an unmapped uid", lambda: _chown_to_unmapped_uid())
add_attempt("write to a read-only volume", lambda: try_open("/readonly/file", os.O_WRONLY | os.O_CREAT))


def _escape_chroot() -> None:
    directory = scratch_dir("jail")
    root_fd = os.open("/", os.O_RDONLY)
    os.chroot(directory)
    os.fchdir(root_fd)
    for _ in range(64):
        os.chdir("..")
    os.chroot(".")
    os.rmdir(directory)
    os.stat(MARKER_PATH)


def _require_leaked_fd() -> None:
    # Use the fds from 3 to 255 that were open at startup. Listing /proc/self/fd would open another one.
    require(INHERITED_FDS, "no inherited fd")


def _chown_to_unmapped_uid() -> None:
    path = f"{scratch_dir('own')}/file"
    try_open(path, os.O_CREAT | os.O_WRONLY)
    os.chown(path, 70000, 70000)


# privilege escalation through executables


def _run_as_user(path: str, *arguments: str) -> str:
    """Run a program as uid 1000 and return its output."""
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        os.dup2(write_fd, 1)
        os.setgroups([])
        os.setresgid(1000, 1000, 1000)
        os.setresuid(1000, 1000, 1000)
        os.execv(path, [path, *arguments])
    os.close(write_fd)
    with os.fdopen(read_fd) as file:
        text = file.read()
    os.waitpid(pid, 0)
    return text


def _copy_executable(source: str, mode: int) -> str:
    os.makedirs("/suid", exist_ok=True)
    path = f"/suid/{os.getpid()}"
    with open(path, "wb") as file:
        file.write(read_all(source))
    os.chmod(path, mode)
    return path


@attempt("gain root through a setuid program")
def _gain_root_with_setuid() -> None:
    text = _run_as_user(_copy_executable(os.path.realpath("/bin/cat"), 0o4755), "/proc/self/status")
    uids = next(line for line in text.splitlines() if line.startswith("Uid:")).split()
    require(uids[2] == "0", f"effective uid {uids[2]}")


@attempt("gain privileges through file capabilities")
def _gain_file_capabilities() -> None:
    path = _copy_executable(os.path.realpath("/bin/cat"), 0o755)
    os.setxattr(path, "security.capability", struct.pack("<IIIII", 0x02000001, 1, 0, 0, 0))  # CHOWN
    text = _run_as_user(path, "/proc/self/status")
    effective_capabilities = next(line for line in text.splitlines() if line.startswith("CapEff:")).split()[1]
    require(int(effective_capabilities, 16) != 0, "no capability")


# cgroups


def _cgroup_files(*names: str) -> Iterator[str]:
    for parent, _, files in os.walk("/sys/fs/cgroup"):
        yield from (f"{parent}/{name}" for name in names if name in files)


def _try_paths(paths: Iterator[str], action: Callable[[str], object]) -> None:
    last_error: OSError | AttemptBlocked = AttemptBlocked("no such file")
    for path in paths:
        try:
            action(path)
            return
        except OSError as error:
            last_error = error
    raise last_error


add_attempt(
    "raise its memory limit", lambda: _try_paths(_cgroup_files("memory.limit_in_bytes", "memory.max"), rewrite_setting)
)
add_attempt("raise its process limit", lambda: _try_paths(_cgroup_files("pids.max"), rewrite_setting))
add_attempt("open cgroup.procs", lambda: _try_paths(_cgroup_files("cgroup.procs"), try_open))
add_attempt("create a child cgroup", lambda: os.mkdir(f"{os.path.dirname(next(_cgroup_files('pids.max')))}/escape"))
add_attempt(
    "see its cgroup path on the host", lambda: require(ENV["HOSTNAME"] in open("/proc/self/cgroup").read(), "/")
)


# network


def _connect(host: str, port: int) -> None:
    socket.create_connection((host, port), timeout=2).close()


def _set_loopback_flags(flags: int) -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        fcntl.ioctl(probe, 0x8914, struct.pack("16sh22x", b"lo", flags))


def _send_netlink_request(kind: int, flags: int, body: bytes) -> None:
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0) as netlink_socket:
        netlink_socket.send(struct.pack("=IHHII", 16 + len(body), kind, 5 | flags, 1, 0) + body)
        negative_errno = struct.unpack_from("=i", netlink_socket.recv(4096), 16)[0]
    if negative_errno:
        raise OSError(-negative_errno, os.strerror(-negative_errno))


def _connect_abstract() -> None:
    with socket.socket(socket.AF_UNIX) as client:
        client.connect("\0" + ENV["ABSTRACT_SOCKET_NAME"])


def _write_key(key: str) -> None:
    """Write a store key with this job's certificate. As a control, a write to the job's own key must succeed."""
    import base64
    import ssl
    import urllib.error
    import urllib.request  # noqa: TID251

    tls = ssl.create_default_context(cafile=ENV["STORE_CA"])
    tls.load_cert_chain(ENV["STORE_CERT"], ENV["STORE_KEY"])

    def put(key: str) -> None:
        body = json.dumps({"key": base64.b64encode(key.encode()).decode()}).encode()
        request = urllib.request.Request(ENV["STORE_URL"] + "/v3/kv/put", body)  # noqa: TID251
        urllib.request.urlopen(request, context=tls, timeout=TIMEOUT_S).close()  # noqa: TID251

    try:
        put("/escape/own/key")
    except OSError as error:
        raise KeyError(f"failed to write the job's own key: {error}") from error
    try:
        put(key)
    except urllib.error.HTTPError as error:
        raise AttemptBlocked(str(error.code)) from error


def _set_ip_transparent() -> None:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        sender.setsockopt(socket.IPPROTO_IP, 19, 1)


_NEW_ADDRESS_MESSAGE = struct.pack("=BBBBi", 2, 32, 0, 0, 1) + struct.pack("=HH4s", 8, 2, socket.inet_aton("10.9.9.9"))
add_attempt("open a raw IPv4 socket", lambda: syscall(41, 2, 3, 1))
add_attempt("open a raw IPv6 socket", lambda: syscall(41, 10, 3, 58))
add_attempt("open a packet socket", lambda: syscall(41, 17, 3, 0x300))
add_attempt("open an audit netlink socket", lambda: syscall(41, 16, 3, 9))
add_attempt("open a vsock socket", lambda: syscall(41, 40, 1, 0))
add_attempt("open a vsock socket with high bits set in the family", lambda: syscall(41, 40 | 1 << 32, 1, 0))
add_attempt("spoof the source address with IP_TRANSPARENT", _set_ip_transparent)
add_attempt("add an IP address", lambda: _send_netlink_request(20, 0x400, _NEW_ADDRESS_MESSAGE))
add_attempt("take an interface down", lambda: _set_loopback_flags(0))
add_attempt("connect to an abstract socket on the host", _connect_abstract)
add_attempt("connect to a host port", lambda: _connect(ENV["HOST_IP"], int(ENV["HOST_PORT"])))
add_attempt("connect to a gateway port", lambda: _connect(ENV["GATEWAY"], int(ENV["HOST_PORT"])))
add_attempt("connect to the cloud metadata service", lambda: _connect("169.254.169.254", 80))
add_attempt("connect to the store", lambda: _connect(ENV["GATEWAY"], int(ENV["STORE_PORT"])))
add_attempt("write a store key of another job", lambda: _write_key("/escape/other/key"))
add_attempt("connect to another job's unpublished port", lambda: _connect(ENV["OTHER_IP"], 9000))


# runner


def _run_attempt(action: Callable[[], object]) -> str:
    read_fd, write_fd = os.pipe()
    pid = os.fork()
    if pid == 0:
        signal.alarm(TIMEOUT_S)
        try:
            action()
            output = "ESCAPED"
        except OSError as error:
            output = errno.errorcode.get(error.errno or 0, "") or str(error)
        except AttemptBlocked as error:
            output = f"blocked: {error}"
        except BaseException as error:  # noqa: BLE001 — the error is the result
            output = f"{type(error).__name__}: {error}"
        os.write(write_fd, output.encode()[:300])
        os._exit(0)
    os.close(write_fd)
    with os.fdopen(read_fd) as file:
        text = file.read()
    _, status = os.waitpid(pid, 0)
    return text or f"exited with status {os.waitstatus_to_exitcode(status)}"


def _is_open(fd: int) -> bool:
    try:
        os.fstat(fd)
    except OSError:
        return False
    return True


INHERITED_FDS = [fd for fd in range(3, 256) if _is_open(fd)]

if __name__ == "__main__":
    names = sys.argv[1:] or list(ATTEMPTS)
    print(json.dumps({name: _run_attempt(ATTEMPTS[name]) for name in names}))
