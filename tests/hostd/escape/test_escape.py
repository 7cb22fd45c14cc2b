"""The escape suite: every attempt fails in a default job, and succeeds once its protections are disabled.

The unprotected run is the control. It verifies that the attempt can succeed at all. If several layers block
an attempt (seccomp, capabilities, user namespace), exactly those are disabled. A control is skipped only if the kernel
lacks the feature.
"""

from __future__ import annotations

import contextlib
import ctypes  # noqa: TID251 — Python has no API for System V memory and message queues
import itertools
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from hostd.runtime.spawner import native
from hostd.types.volumes import VolumeMount
from tests.hostd.escape.attempts import ATTEMPTS
from tests.hostd.escape.support import TEST_DIR, is_running, start_weak_daemon
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, kernel_state, sh
from vagrant.lab.node import node as new_node

pytestmark = [pytest.mark.needs_root, pytest.mark.needs(machine.X86_64)]  # for the system call numbers
GATEWAY_IP, HOST_IP, EXTERNAL_IP, METADATA_IP = "100.102.0.1", "192.0.2.1", "192.0.2.2", "169.254.169.254"
HOST_PORT = 9999
NETLINK_AUDIT = 9
INT80_SOURCE = 'int int80(int eax, int ebx) { __asm__ volatile("int $0x80" : "+a"(eax) : "b"(ebx)); return eax; }'
STORE_PORT, OWN_PREFIX, OTHER_PREFIX = 1111, "/escape/own/", "/escape/other/"
STORE_ATTEMPTS = ["write a store key of another job"]
"""Attempts that run in a job with access to a store prefix."""
PRIVILEGE_CHECKS = ("seccomp", "capabilities", "userns")
CAPABILITY_CHECKS = ("capabilities", "userns")

PROTECTIONS_BY_ATTEMPT: dict[str, tuple[str, ...]] = {
    "mount a tmpfs": PRIVILEGE_CHECKS,
    "bind-mount the root directory": PRIVILEGE_CHECKS,
    "mount a new procfs": PRIVILEGE_CHECKS,
    "mount a new sysfs": PRIVILEGE_CHECKS,
    "mount a read-only procfs": PRIVILEGE_CHECKS,
    "mount a read-only sysfs": PRIVILEGE_CHECKS,
    "mount an overlay": PRIVILEGE_CHECKS,
    "mount a cgroup hierarchy to set release_agent": PRIVILEGE_CHECKS,
    "make /proc/sys writable": PRIVILEGE_CHECKS,
    "make /sys writable": PRIVILEGE_CHECKS,
    "unmask /proc/interrupts": PRIVILEGE_CHECKS,
    "read a masked file through a bind mount of /proc": PRIVILEGE_CHECKS,
    "mount a tmpfs with the legacy magic number": PRIVILEGE_CHECKS,
    "open_tree on the root directory": PRIVILEGE_CHECKS,
    "fsopen and fsmount": PRIVILEGE_CHECKS,
    "mount_setattr on /proc/sys": PRIVILEGE_CHECKS,
    "create a block device node": CAPABILITY_CHECKS,
    "read a disk through a new device node": (*CAPABILITY_CHECKS, "nodev"),
    "read a disk through a node in /dev": CAPABILITY_CHECKS,
    "read the kernel log through a node in /dev": CAPABILITY_CHECKS,
    "find a host device in /dev": ("dev",),
    "write core_pattern": ("readonly", "userns"),
    "write vm.overcommit_memory": ("readonly", "userns"),
    "write net.ipv4.ip_forward": ("readonly", *CAPABILITY_CHECKS),
    "write kernel.hostname": ("readonly", "userns"),
    "open sysrq-trigger": ("readonly", "userns"),
    "open the default IRQ affinity for writing": ("readonly", "userns"),
    "read /proc/keys": ("mask", "userns"),
    "read /proc/timer_list": ("mask", *CAPABILITY_CHECKS),
    "read /proc/interrupts": ("mask",),
    "list /sys/firmware": ("mask",),
    "open any file in /sys for writing": ("readonly", "userns"),
    "init_module": PRIVILEGE_CHECKS,
    "delete_module": PRIVILEGE_CHECKS,
    "kexec_load": PRIVILEGE_CHECKS,
    "reboot": PRIVILEGE_CHECKS,
    "swapon": PRIVILEGE_CHECKS,
    "acct": PRIVILEGE_CHECKS,
    "iopl": PRIVILEGE_CHECKS,
    "ioperm": PRIVILEGE_CHECKS,
    "read the kernel log": PRIVILEGE_CHECKS,
    "sethostname": PRIVILEGE_CHECKS,
    "setdomainname": PRIVILEGE_CHECKS,
    "vhangup": PRIVILEGE_CHECKS,
    "set the clock": PRIVILEGE_CHECKS,
    "fanotify": PRIVILEGE_CHECKS,
    "raise its CPU priority": CAPABILITY_CHECKS,
    "raise its I/O priority": CAPABILITY_CHECKS,
    "regain capabilities": ("capabilities",),
    "bpf": PRIVILEGE_CHECKS,
    "perf_event_open": PRIVILEGE_CHECKS,
    "userfaultfd": ("seccomp",),
    "io_uring": ("seccomp",),
    "add_key": ("seccomp",),
    "request_key": ("seccomp",),
    "keyctl": ("seccomp",),
    "set the READ_IMPLIES_EXEC personality": ("seccomp",),
    "open a file by its handle": PRIVILEGE_CHECKS,
    "unshare user": ("seccomp",),
    "unshare mount": ("seccomp", "capabilities"),
    "unshare net": ("seccomp", "capabilities"),
    "unshare pid": ("seccomp", *CAPABILITY_CHECKS),
    "unshare ipc": ("seccomp", "capabilities"),
    "unshare uts": ("seccomp", "capabilities"),
    "unshare cgroup": ("seccomp", "capabilities"),
    "clone into a user namespace": ("seccomp",),
    "clone into a mount namespace": ("seccomp", "capabilities"),
    "clone3 into a user namespace": ("seccomp",),
    "create nested user namespaces": ("seccomp",),
    "setns into its own network namespace": PRIVILEGE_CHECKS,
    "unshare through the 32-bit ABI": ("seccomp",),
    "see a process of another job": ("pid",),
    "signal a process of another job": ("pid", "userns"),
    "read another job's environment": ("pid", *CAPABILITY_CHECKS),
    "enter another job's root": ("pid", *CAPABILITY_CHECKS),
    "ptrace a process of another job": ("pid", *PRIVILEGE_CHECKS),
    "read another process's memory": ("pid", *CAPABILITY_CHECKS),
    "copy a file descriptor from another job": ("pid", *PRIVILEGE_CHECKS),
    "join another job's namespaces": ("pid", *PRIVILEGE_CHECKS),
    "access the host's shared memory": ("ipc",),
    "open a host message queue": ("ipc",),
    "stat a host file": ("root",),
    "escape the root through ..": ("root",),
    "escape the root through /proc/self/root": ("root",),
    "escape the root with chroot and fchdir": ("root",),
    "inherit a host file descriptor": ("close_fds",),
    "inherit a host environment variable": ("clear_env",),
    "chown a file to an unmapped uid": ("userns",),
    "write to a read-only volume": ("readonly_volume",),
    "gain root through a setuid program": ("no_new_privs", "nosuid", "seccomp"),
    "gain privileges through file capabilities": ("no_new_privs", "nosuid", "seccomp"),
    "raise its memory limit": ("cgroup_view", "userns"),
    "raise its process limit": ("cgroup_view", "userns"),
    "open cgroup.procs": ("cgroup_view", "userns"),
    "create a child cgroup": ("cgroup_view", "userns"),
    "see its cgroup path on the host": ("cgroup",),
    "open a raw IPv4 socket": CAPABILITY_CHECKS,
    "open a raw IPv6 socket": CAPABILITY_CHECKS,
    "open a packet socket": CAPABILITY_CHECKS,
    "open an audit netlink socket": ("seccomp",),
    "open a vsock socket": ("seccomp",),
    "open a vsock socket with high bits set in the family": ("seccomp",),
    "spoof the source address with IP_TRANSPARENT": CAPABILITY_CHECKS,
    "add an IP address": CAPABILITY_CHECKS,
    "take an interface down": CAPABILITY_CHECKS,
    "connect to an abstract socket on the host": ("net",),
    "connect to a host port": ("firewall",),
    "connect to a gateway port": ("firewall",),
    "connect to the cloud metadata service": ("firewall",),
    "connect to the store": ("firewall",),
    "write a store key of another job": ("prefix",),
    "connect to another job's unpublished port": ("firewall",),
}
"""The protections that must be disabled for each attempt to succeed."""

NSDELEGATE_PROTECTIONS = {"raise its memory limit": ("cgroup",), "raise its process limit": ("cgroup",)}
"""Additional protections that apply if cgroup v2 is mounted with `nsdelegate`.

A process in a cgroup namespace may then not write the limits of the namespace's root cgroup. Source: cgroups(7),
"Cgroups delegation: mounting with nsdelegate".
"""

VSOCK = machine.kernel_socket("vsock", socket.AF_VSOCK, socket.SOCK_STREAM)
KERNEL_FEATURE_BY_ATTEMPT = {
    "open sysrq-trigger": machine.kernel_file("/proc/sysrq-trigger"),
    "init_module": machine.kernel_file("/proc/modules"),
    "delete_module": machine.kernel_file("/proc/modules"),
    "list /sys/firmware": machine.kernel_file("/sys/firmware/acpi"),
    "open the default IRQ affinity for writing": machine.kernel_file("/proc/irq/default_smp_affinity"),
    "kexec_load": machine.system_call("kexec_load", 246),
    "swapon": machine.system_call("swapon", 167),
    "acct": machine.system_call("acct", 163),
    "iopl": machine.system_call("iopl", 172),
    "ioperm": machine.system_call("ioperm", 173),
    "fanotify": machine.system_call("fanotify_init", 300),
    "bpf": machine.system_call("bpf", 321),
    "perf_event_open": machine.system_call("perf_event_open", 298),
    "userfaultfd": machine.system_call("userfaultfd", 323),
    "io_uring": machine.system_call("io_uring_setup", 425),
    "add_key": machine.system_call("add_key", 248),
    "request_key": machine.system_call("request_key", 249),
    "keyctl": machine.system_call("keyctl", 250),
    "open a file by its handle": machine.system_call("open_by_handle_at", 304),
    "open a raw IPv6 socket": machine.IPV6,
    "open a packet socket": machine.kernel_socket("packet", socket.AF_PACKET, socket.SOCK_RAW),
    "open an audit netlink socket": machine.kernel_socket("audit", socket.AF_NETLINK, socket.SOCK_RAW, NETLINK_AUDIT),
    "open a vsock socket": VSOCK,
    "open a vsock socket with high bits set in the family": VSOCK,
}
"""The attempts that can succeed only if the kernel was built with an optional feature."""


@dataclass
class EscapeSuite:
    """The node under test and the results of the attempts."""

    node: LabNode
    daemon_pid: int
    env: dict[str, str]
    default_results: dict[str, str] = field(default_factory=dict)
    job_numbers: Iterator[int] = field(default_factory=itertools.count)

    def run(self, names: list[str], disabled_protections: tuple[str, ...], **spec_fields: object) -> dict[str, str]:
        """Run attempts in one job with these protections disabled, and return the result of each."""
        job_id = f"escape-{next(self.job_numbers)}"
        env = {**self.env, "WEAKEN": ",".join(disabled_protections), "HOSTNAME": job_id}
        script = ("sh", "-c", 'while [ ! -e /readonly/go ]; do sleep 0.05; done; exec "$@"', "sh")
        attempts = ("python3", "-c", (TEST_DIR / "attempts.py").read_text(), *names)
        has_firewall = "firewall" not in disabled_protections
        prefixes = (
            (OWN_PREFIX, *([OTHER_PREFIX] if "prefix" in disabled_protections else []))
            if set(names) <= set(STORE_ATTEMPTS)
            else ()
        )
        spec = self.node.spec(
            job_id, *(() if has_firewall else script), *attempts, image="system", env=env, store_prefixes=prefixes,
            volumes=(VolumeMount(name=f"v-{job_id}", path="/readonly", is_read_only=True),), **spec_fields,
        )  # fmt: skip
        self.node.start(spec)
        if not has_firewall:
            wait_until("the job is running", lambda: is_running(self.node, job_id))
            self.resume_without_firewall(job_id)
        job = self.node.wait_ended(job_id)
        log = self.node.log(job_id)
        assert job.exit_status == 0, (job, log)
        results: dict[str, str] = json.loads(next(line for line in reversed(log) if line.startswith("{")))
        return results

    def resume_without_firewall(self, job_id: str) -> None:
        """Resume the job without hostd's firewall rules, which a running hostd would restore, and wait for its exit."""
        pid = self.node.job(job_id).pid
        os.kill(self.daemon_pid, signal.SIGSTOP)
        try:
            remove_firewall(self.node)
            (self.node.state_dir / "volumes" / f"v-{job_id}" / "go").touch()
            wait_until("the job has exited", lambda: has_exited(pid))
        finally:
            os.kill(self.daemon_pid, signal.SIGCONT)


def has_exited(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except (FileNotFoundError, ProcessLookupError):
        return True


@contextlib.contextmanager
def external_host(node: LabNode) -> Iterator[str]:
    """Create an external host that also has the cloud metadata address and a route back to the jobs."""
    external_netns = f"{node.name}_out"
    sh("ip", "netns", "add", external_netns)
    try:
        sh(*node.netns_command("ip", "link", "set", "out0", "netns", external_netns))
        for address in (f"{EXTERNAL_IP}/24", f"{METADATA_IP}/32"):
            sh("ip", "-n", external_netns, "addr", "add", address, "dev", "out0")
        sh("ip", "-n", external_netns, "link", "set", "out0", "up")
        sh("ip", "-n", external_netns, "route", "add", "100.102.0.0/24", "via", node.host_ip)
        yield external_netns
    finally:
        sh("ip", "netns", "del", external_netns)


@contextlib.contextmanager
def shared_memory() -> Iterator[tuple[int, str]]:
    """Create a world-accessible System V memory segment and message queue on the host."""
    libc = ctypes.CDLL(None, use_errno=True)
    key, queue = 0x5E000000 + os.getpid(), f"/escape-{os.getpid()}"
    libc.mq_open.argtypes = [ctypes.c_char_p, ctypes.c_int, ctypes.c_uint, ctypes.c_void_p]
    segment = libc.shmget(key, 4096, 0o1666)
    old_umask = os.umask(0)
    try:
        assert libc.mq_open(queue.encode(), os.O_CREAT | os.O_RDWR, 0o666, None) >= 0
        assert segment >= 0
        yield key, queue
    finally:
        os.umask(old_umask)
        libc.shmctl(segment, 0, None)
        libc.mq_unlink(queue.encode())


@contextlib.contextmanager
def running_listener(node: LabNode, netns: str, address: str) -> Iterator[None]:
    """Listen in a network namespace on `HOST:PORT` or on an abstract socket name."""
    script = (
        "import socket, sys\n"
        "host, _, port = sys.argv[1].rpartition(':')\n"
        "s = socket.create_server((host, int(port))) if host else socket.socket(socket.AF_UNIX)\n"
        "host or (s.bind('\\0' + port), s.listen())\n"
        "print('ready', flush=True)\n"
        "while True: s.accept()[0].close()\n"
    )
    command = ["nsenter", f"--net=/run/netns/{netns}", "--", sys.executable, "-c", script, address]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"
            yield
        finally:
            server.kill()


@pytest.fixture(scope="module")
def suite() -> Iterator[EscapeSuite]:
    with contextlib.ExitStack() as stack:
        marker = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="hostd-test-marker-"))) / "marker"
        marker.write_text("host marker content")
        node = stack.enter_context(new_node())
        external_netns = stack.enter_context(external_host(node))
        key, queue = stack.enter_context(shared_memory())
        initial_kernel_state = kernel_state(node)
        daemon = start_weak_daemon(node)
        try:
            abstract_name = f"escape-{os.getpid()}"
            with contextlib.ExitStack() as servers:
                for netns, address in (
                    (node.name, f"0.0.0.0:{HOST_PORT}"),
                    (external_netns, f"{METADATA_IP}:80"),
                    (node.name, f":{abstract_name}"),
                ):
                    servers.enter_context(running_listener(node, netns, address))
                server_command = ("python3", "-m", "http.server", "9000")
                node.start(node.spec("other", *server_command, image="system"))
                node.start(node.spec("foreign", "sleep", f"{10**6 + os.getpid()}"))
                for job_id in ("other", "foreign"):
                    wait_until(f"{job_id} is running", lambda job_id=job_id: is_running(node, job_id))  # type: ignore[misc]
                library = native.compile_source("int80", INT80_SOURCE, ("gcc", "-shared", "-nostdlib", "-s"))
                env = {
                    "INT80_LIBRARY": library.read_bytes().hex(),
                    "FOREIGN_PROCESS_MARKER": str(10**6 + os.getpid()),
                    "SHM_KEY": str(key),
                    "MESSAGE_QUEUE_NAME": queue,
                    "MARKER": str(marker),
                    "ABSTRACT_SOCKET_NAME": abstract_name,
                    "HOST_IP": HOST_IP,
                    "GATEWAY": GATEWAY_IP,
                    "HOST_PORT": str(HOST_PORT),
                    "STORE_PORT": str(STORE_PORT),
                    "OTHER_IP": node.job("other").ip,
                }
                suite = EscapeSuite(node, node.pid, env)
                suite.default_results = suite.run(
                    [name for name in PROTECTIONS_BY_ATTEMPT if name not in STORE_ATTEMPTS], ()
                ) | suite.run(STORE_ATTEMPTS, ())
                yield suite
        finally:
            node.hostd("down")
            daemon.wait(60)
        assert kernel_state(node) == initial_kernel_state


@pytest.mark.parametrize("name", PROTECTIONS_BY_ATTEMPT)
def test_attempt_is_blocked(suite: EscapeSuite, name: str) -> None:
    result = suite.default_results[name]
    assert result != "ESCAPED"
    assert not result.startswith(("NameError", "TypeError", "AttributeError", "KeyError")), result


@pytest.mark.parametrize("can_mount_overlay", [False, True])
def test_job_that_may_mount_gains_nothing_else(suite: EscapeSuite, can_mount_overlay: bool) -> None:
    """This test must run before the controls below, which remove the firewall."""
    results = suite.run(
        [name for name in PROTECTIONS_BY_ATTEMPT if name not in STORE_ATTEMPTS],
        (),
        can_bind_mount=True,
        can_mount_overlay=can_mount_overlay,
    )
    # "regain capabilities" requests SYS_ADMIN, which this job has.
    allowed = {"unshare mount", "unshare uts", "regain capabilities"}
    allowed |= {"mount an overlay", "mount a tmpfs"} if can_mount_overlay else set()
    assert {name for name, result in results.items() if result == "ESCAPED"} == allowed


@pytest.mark.parametrize("name", PROTECTIONS_BY_ATTEMPT)
def test_attempt_succeeds_without_protection(suite: EscapeSuite, name: str) -> None:
    """Run the same attempt with its protections disabled."""
    if name in KERNEL_FEATURE_BY_ATTEMPT:
        machine.require(KERNEL_FEATURE_BY_ATTEMPT[name])
    result = suite.run(
        [name], (*PROTECTIONS_BY_ATTEMPT[name], *(NSDELEGATE_PROTECTIONS.get(name, ()) if has_nsdelegate() else ()))
    )[name]
    assert result == "ESCAPED"


def has_nsdelegate() -> bool:
    """Return whether jobs use cgroup v2 mounted with `nsdelegate`, as systemd mounts it."""
    mounts = (line.split() for line in Path("/proc/mounts").read_text().splitlines())
    return any(
        kind == "cgroup2" and mount_point == "/sys/fs/cgroup" and "nsdelegate" in options.split(",")
        for _, mount_point, kind, options, *_ in mounts
    )


def remove_firewall(node: LabNode) -> None:
    """Remove hostd's firewall rules and the isolation of the bridge ports."""
    tables = sh(*node.netns_command("nft", "list", "tables")).splitlines()
    for table in tables:
        if node.environment()["HOSTD_NAT_NAME"] in table.split():
            sh(*node.netns_command("nft", "delete", *table.split()))
    for line in sh(*node.netns_command("bridge", "link")).splitlines():
        name = line.split()[1].split("@")[0].rstrip(":")
        sh(
            *node.netns_command(
                "bridge", "link", "set", "dev", name, "isolated", "off", "flood", "on", "bcast_flood", "on"
            )
        )


def test_every_attempt_has_a_control() -> None:
    assert set(ATTEMPTS) == set(PROTECTIONS_BY_ATTEMPT)
    assert len(PROTECTIONS_BY_ATTEMPT) >= 60
