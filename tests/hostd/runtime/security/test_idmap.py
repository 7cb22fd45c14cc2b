"""Tests for ID range allocation, and for the user namespaces of real jobs."""

from __future__ import annotations

import fcntl
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.admission import USERNS_ID_COUNT, check
from hostd.config import SETTINGS
from hostd.errors import InvalidSpec
from hostd.runtime.security.idmap import FIRST_CONTAINER_UID, LAST_CONTAINER_UID, UidAllocator
from hostd.types.images import LayerRef
from hostd.types.jobs import JobSpec
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import BindMount, VolumeMount
from tests.support import machine
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, sh, up_node

NS_GET_OWNER_UID = 0xB704  # ioctl_nsfs(2)

# Runs below a private user namespace with a low limit, so that the host's real quota is never exhausted.
COUNT_INOTIFY_INSTANCES_SCRIPT = """
import ctypes, os
from hostd.runtime.spawner.children import create_userns
from netns import syscalls

with open("/proc/sys/user/max_inotify_instances", "w") as limit:
    limit.write("5")
release_read_fd, release_write_fd = os.pipe()
for userns in (create_userns(65536), create_userns(131072), None):
    count_read_fd, count_write_fd = os.pipe()
    if os.fork() == 0:
        os.close(release_write_fd)
        if userns is not None:
            syscalls.setns(userns, syscalls.CLONE_NEWUSER)
            os.setuid(0)
        os.write(count_write_fd, b"%d" % sum(ctypes.CDLL(None).inotify_init() >= 0 for _ in range(10)))
        os.read(release_read_fd, 1)
        os._exit(0)
    os.close(count_write_fd)
    print(os.read(count_read_fd, 10).decode(), flush=True)
os.close(release_write_fd)
for _ in range(3):
    os.wait()
"""


@pytest.mark.needs_root
def test_inotify_quota_is_separate_for_each_job_and_root() -> None:
    wait_for_maps = 'echo; read line; exec "$@"'
    command = [
        "unshare",
        "--user",
        "sh",
        "-c",
        wait_for_maps,
        "sh",
        sys.executable,
        "-c",
        COUNT_INOTIFY_INSTANCES_SCRIPT,
    ]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        for kind in ("uid_map", "gid_map"):
            Path(f"/proc/{process.pid}/{kind}").write_text(
                f"0 0 1\n65536 {LAST_CONTAINER_UID + 1} {2 * USERNS_ID_COUNT}"
            )
        counts, _ = process.communicate("\n", timeout=60)
    assert counts.split() == ["5", "5", "5"]


def test_each_job_gets_a_distinct_range_within_the_container_ids() -> None:
    allocator = UidAllocator(start_index=2**32 - 1)
    uid_bases = [allocator.allocate(f"job-{number}") for number in range(300)]
    assert len(set(uid_bases)) == 300
    assert all(
        uid_base % USERNS_ID_COUNT == 0
        and FIRST_CONTAINER_UID <= uid_base
        and uid_base + USERNS_ID_COUNT - 1 <= LAST_CONTAINER_UID
        for uid_base in uid_bases
    )


def test_range_is_reused_only_after_release() -> None:
    allocator = UidAllocator()
    first = allocator.allocate("a")
    assert allocator.allocate("a") == first
    assert allocator.allocate("b") != first
    allocator.release("a")
    allocator.release("a")
    assert allocator.allocate("c") == first


def test_reserved_ranges_are_not_allocated() -> None:
    allocator = UidAllocator()
    allocator.reserve("old", FIRST_CONTAINER_UID)
    allocator.reserve("none", 0)
    assert allocator.allocate("new") == FIRST_CONTAINER_UID + USERNS_ID_COUNT
    allocator.release("old")
    assert allocator.allocate("newer") == FIRST_CONTAINER_UID


def test_user_outside_the_id_range_is_rejected() -> None:
    layers = (LayerRef(digest="sha256:" + "0" * 64, size_bytes=1),)
    for user in ("65536", "0:65536", "0:0,65536", "0,1", "0:0,"):
        with pytest.raises(InvalidSpec):
            check(JobSpec(id="a", layers=layers, args=("true",), user=user))
    check(JobSpec(id="a", layers=layers, args=("true",), user="65535:65535"))
    check(JobSpec(id="a", layers=layers, args=("true",), user="70000", user_namespace="host"))


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node() as lab_node:
        yield lab_node


def run_script(node: LabNode, job_id: str, script: str, **fields: object) -> list[str]:
    """Run a shell script in a job and return its output lines."""
    node.start(node.spec(job_id, "/bin/sh", "-ec", script, image="system", **fields))
    job = node.wait_ended(job_id)
    assert job.exit_status == 0, (node.log(job_id), job.error)
    return node.log(job_id)


def wait_for_pid(node: LabNode, job_id: str) -> int:
    return wait_until(f"job {job_id} is running", lambda: node.job(job_id).pid)


def uid_map(pid: int) -> list[int]:
    return [int(word) for word in Path(f"/proc/{pid}/uid_map").read_text().split()]


@pytest.mark.needs_root
class TestRealJobs:
    """Jobs on a real node."""

    def test_job_with_api_access_has_a_user_namespace_and_can_connect(self, node: LabNode) -> None:
        api_dir = str(node.run_dir / "api")
        script = (
            f"python3 -c \"import socket; s = socket.socket(socket.AF_UNIX); s.connect('{api_dir}/hostd.sock'); "
            "s.send(b'GET /status HTTP/1.0\\r\\n\\r\\n'); print(s.recv(99).decode().split()[1])\"; "
            "cat /proc/self/uid_map"
        )
        status, ids = run_script(node, "granted", script, mounts=(BindMount(source=api_dir, path=api_dir),))
        assert status == "200"
        assert int(ids.split()[1]) >= FIRST_CONTAINER_UID

    def test_jobs_map_root_to_distinct_unprivileged_ids(self, node: LabNode) -> None:
        for job_id in ("one", "two"):
            node.start(node.spec(job_id, "sleep", "600"))
        pids = [wait_for_pid(node, job_id) for job_id in ("one", "two")]
        maps = [uid_map(pid) for pid in pids]
        assert all(
            first == 0 and FIRST_CONTAINER_UID <= uid_base and count == USERNS_ID_COUNT
            for first, uid_base, count in maps
        )
        assert maps[0][1] != maps[1][1]
        assert Path(f"/proc/{pids[0]}").stat().st_uid == maps[0][1]
        for job_id in ("one", "two"):
            node.stop(job_id)

    def test_user_namespace_is_owned_by_the_jobs_range(self, node: LabNode) -> None:
        node.start(node.spec("owner", "sleep", "600"))
        pid = wait_for_pid(node, "owner")
        with open(f"/proc/{pid}/ns/user") as namespace:
            (owner,) = struct.unpack("I", fcntl.ioctl(namespace, NS_GET_OWNER_UID, bytes(4)))
        assert owner == uid_map(pid)[1]
        node.stop("owner")

    def test_file_owners_are_the_same_inside_the_job_and_on_disk(self, node: LabNode) -> None:
        script = (
            "stat -c %u:%g / /etc/passwd /etc/hosts /usr/bin/env; touch /new; chown 33:33 /new; stat -c %u:%g /new; "
            "echo more >> /etc/passwd; rm /etc/hosts; mkdir /data/dir; chown 7:8 /data/dir; touch /data/file"
        )
        lines = run_script(node, "files", script, volumes=(VolumeMount(name="owned", path="/data"),))
        assert lines == ["0:0", "0:0", "0:0", "0:0", "33:33"]
        volume_dir = node.state_dir / "volumes/owned"
        assert [(path.stat().st_uid, path.stat().st_gid) for path in (volume_dir / "dir", volume_dir / "file")] == [
            (7, 8),
            (0, 0),
        ]
        stat_script = "stat -c %u:%g /data/dir /data/file"
        lines = run_script(node, "files-2", stat_script, volumes=(VolumeMount(name="owned", path="/data"),))
        assert lines == ["7:8", "0:0"]

    def test_non_root_user_has_a_working_directory_terminal_and_streams(self, node: LabNode) -> None:
        script = "id -u; id -g; pwd; echo hello > /dev/stdout; touch /tmp/mine; stat -c %u:%g /tmp/mine"
        lines = run_script(node, "user", script, user="1000:1001", working_dir="/new/dir")
        assert lines == ["1000", "1001", "/new/dir", "hello", "1000:1001"]
        script = "tty; stat -c %u:%g $(tty); stat -c %u /dev/pts/ptmx"
        lines = run_script(node, "tty", script, user="1000", has_tty=True, attach_timeout_s=0.1)
        assert [line.strip() for line in lines] == ["/dev/pts/0", "1000:5", "0"]

    def test_job_can_set_file_capabilities(self, node: LabNode) -> None:
        script = (
            'python3 -c "import os, struct; '
            "os.setxattr('/usr/bin/env', 'security.capability', struct.pack('<5I', 0x2000001, 1 << 10, 0, 0, 0))\"; "
            "python3 -c \"import os; print(len(os.getxattr('/usr/bin/env', 'security.capability')))\""
        )
        assert run_script(node, "filecaps", script)[0] in ("20", "24")

    def test_program_with_an_unavailable_file_capability_starts(self, node: LabNode) -> None:
        """Debian's ping is an example: it has cap_net_raw with the effective bit."""
        script = (
            'cp /usr/bin/id /tmp/id; python3 -c "import os, struct; '
            "os.setxattr('/tmp/id', 'security.capability', struct.pack('<5I', 0x2000001, 1 << 13, 0, 0, 0))\"; "
            "/tmp/id -u"
        )
        assert run_script(node, "ping", script) == ["0"]

    def test_supplementary_groups_are_set(self, node: LabNode) -> None:
        assert run_script(node, "groups", "id -G", user="1000:1001,7,9") == ["1001 7 9"]
        assert run_script(node, "no-groups", "id -G", user="1000:1001") == ["1001"]

    def test_non_root_user_can_bind_low_ports(self, node: LabNode) -> None:
        script = "python3 -c \"import socket; s = socket.socket(); s.bind(('', 80)); print(s.getsockname()[1])\""
        assert run_script(node, "low", script, user="1000") == ["80"]

    def test_outgoing_connections_never_take_a_port_that_jobs_are_assigned(self, node: LabNode) -> None:
        script = (
            "python3 -c \"import socket; server = socket.create_server(('127.0.0.1', 80), backlog=1000); "
            "clients = [socket.create_connection(('127.0.0.1', 80), source_address=('', 0)) for _ in range(300)]; "
            'print(max(client.getsockname()[1] for client in clients))"'
        )
        (highest_port,) = run_script(node, "ephemeral", script)
        assert int(highest_port) < next(setting.default for setting in SETTINGS if setting.name == "port_low")

    def test_job_sees_only_its_own_cgroup_read_only(self, node: LabNode) -> None:
        script = (
            "cat /sys/fs/cgroup/memory/memory.limit_in_bytes 2>/dev/null || cat /sys/fs/cgroup/memory.max; "
            "cut -d: -f3 /proc/self/cgroup | sort -u; "
            "grep -c . /sys/fs/cgroup/memory/cgroup.procs 2>/dev/null || grep -c . /sys/fs/cgroup/cgroup.procs; "
            "(echo 0 > /sys/fs/cgroup/memory/cgroup.procs) 2>/dev/null && echo writable; "
            "mkdir /sys/fs/cgroup/memory/x 2>/dev/null && echo created; true"
        )
        limit_bytes = 300 * 2**20
        lines = run_script(node, "cgroup", script, resources=Resources(memory_bytes=limit_bytes))
        assert lines[:2] == [str(limit_bytes), "/"]
        assert 2 <= int(lines[2]) <= 8
        assert lines[3:] == []

    @pytest.mark.needs(machine.CGROUP_V1)
    def test_job_sees_all_controllers_that_the_jvm_needs(self, node: LabNode) -> None:
        """If a controller is missing, the JVM ignores the limits and uses a quarter of the host's memory."""
        lines = run_script(node, "jvm", "grep ' - cgroup ' /proc/self/mountinfo; cat /sys/fs/cgroup/cpuset/cpuset.cpus")
        controllers = {option for line in lines[:-1] for option in line.split()[-1].split(",")}
        assert {"memory", "cpu", "cpuacct", "cpuset"} <= controllers
        assert lines[-1] == Path("/sys/fs/cgroup/cpuset/cpuset.cpus").read_text().strip()

    def test_job_can_request_the_host_user_namespace(self, node: LabNode) -> None:
        assert run_script(node, "named", "cat /proc/self/uid_map", user_namespace="host")[0].split()[2] == "4294967295"

    def test_sys_admin_applies_only_to_the_jobs_namespaces(self, node: LabNode) -> None:
        script = (
            "mount -t tmpfs none /mnt && echo mounted; hostname other && hostname; "
            "umount /proc/sys 2>/dev/null && echo unmasked; "
            "mount -o remount,rw /proc/sys 2>/dev/null && echo writable; "
            "mount -t proc proc /mnt 2>/dev/null && echo proc; "
            "mount -t sysfs sys /mnt 2>/dev/null && echo sysfs; true"
        )
        lines = run_script(node, "admin", script, capabilities_add=("SYS_ADMIN",))
        assert lines == ["mounted", "other"]

    def test_net_admin_cannot_take_over_another_jobs_address(self, node: LabNode) -> None:
        node.start(node.spec("victim", "sleep", "600"))
        victim_ip = wait_until("the job has an address", lambda: node.job("victim").ip)
        script = f"""
import socket, struct, fcntl, time
raw = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(3))
raw.bind(("eth0", 0))
print("packets", flush=True)
probe = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
request = struct.pack("16sH14s", b"eth0", socket.AF_INET, b"\\0\\0" + socket.inet_aton("{victim_ip}") + bytes(8))
fcntl.ioctl(probe, 0x8916, request)  # SIOCSIFADDR: the victim's address
print("another address", flush=True)
probe.settimeout(1)
probe.connect(("100.102.0.1", 53))
probe.send(bytes.fromhex("123401000001000000000000") + b"\\0\\0\\2\\0\\1")
try:
    probe.recv(512)
    print("response")
except TimeoutError:
    print("timeout")
"""

        def run_probe(job_id: str, *capabilities: str) -> list[str]:
            command = f"cat > /tmp/x.py <<'END'\n{script}\nEND\nexec python3 /tmp/x.py 2>&1"
            node.start(node.spec(job_id, "/bin/sh", "-c", command, image="system", capabilities_add=capabilities))
            node.wait_ended(job_id)
            return node.log(job_id)

        assert run_probe("netadmin", "NET_ADMIN", "NET_RAW") == ["packets", "another address", "timeout"]
        assert "PermissionError" in "".join(run_probe("no-netadmin"))
        bind_script = "import socket; s = socket.socket(); s.bind(('', 80)); print(s.getsockname()[1])"
        ports = run_script(node, "low-own", f'python3 -c "{bind_script}"', user="1000", capabilities_add=("NET_ADMIN",))
        assert ports == ["80"]
        neighbours = sh(*node.netns_command("ip", "neigh", "show", victim_ip))
        assert "PERMANENT" in neighbours
        node.stop("victim")

    def test_restarted_hostd_keeps_the_ranges_of_running_jobs(self, node: LabNode) -> None:
        node.start(node.spec("survivor", "sleep", "600", ports=(Port(),)))
        uid_base = uid_map(wait_for_pid(node, "survivor"))[1]
        node.kill_daemon()
        node.up()
        node.start(node.spec("next", "sleep", "600"))
        assert uid_map(wait_for_pid(node, "next"))[1] != uid_base
        for job_id in ("survivor", "next"):
            node.stop(job_id)


def test_allocation_wraps_around_and_ignores_an_empty_reservation() -> None:
    allocator = UidAllocator(start_index=-1)
    allocator.reserve("a", 0)
    assert allocator.allocate("a") == LAST_CONTAINER_UID + 1 - USERNS_ID_COUNT
    assert allocator.allocate("b") == FIRST_CONTAINER_UID
