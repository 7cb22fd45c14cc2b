"""A lab machine: its own files, network, processes and host name, in a set of namespaces on the host.

User commands such as `make up`, `hostd`, `flynn` and `git push` run on it unchanged. Writes go to the machine's own
disk, which overlays the host's files. A power cut discards the writes that were not synced.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import signal
import struct
import subprocess
import uuid
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from discovery.wire.http.sync_client import SyncHttpClient
from hostd.runtime.cgroup.detect import find_mounts
from hostd.runtime.cgroup.tree import CPU_PERIOD_US, stat_value
from vagrant.lab.sandbox import ROOT, ProcessResult, cgroups, proxy_environment, sh
from vagrant.lab.timeouts import wait_until

BOOT_SCRIPT = Path(__file__).with_name("boot.sh")
CLOCK_SOURCE_FILE = Path(__file__).with_name("clock_offset.c")
CLOCK_LIBRARY, CLOCK_OFFSET_FILE = "etc/lab-clock-offset.so", "etc/lab-clock-offset"
FILLER_FILE = "/var/lib/hostd/lab-filler"
MACHINE_NAMES = "abcdefghi"
EXT4_IOC_SHUTDOWN, SHUTDOWN_WITHOUT_FLUSH = 0x8004587D, struct.pack("I", 2)
SYSTEM_MEMORY_BYTES = 144 * 2**20
"""What the firmware, the kernel and the distribution's daemons take from a real server."""
T = TypeVar("T")
NAMESPACE_OPTIONS = ("--mount", "--uts", "--ipc", "--pid")


@dataclass(frozen=True)
class Machine:
    """A machine, on or off. `directory` holds its disk, which survives a power cut."""

    name: str
    directory: Path
    lab_number: int
    switch: str
    subnet_prefix: str
    """The first three octets of the lab's addresses."""

    @property
    def link(self) -> str:
        """Return the name shared by the machine's bridge port, network namespace and cgroups."""
        return f"hte{self.lab_number}{self.name}"

    @property
    def address(self) -> str:
        return f"{self.subnet_prefix}.{11 + MACHINE_NAMES.index(self.name) + 10 * (self._address_change_count % 24)}"

    @property
    def _address_change_count(self) -> int:
        file = self.directory / "address_changes"
        return file.stat().st_size if file.exists() else 0

    @property
    def root(self) -> Path:
        """Return the machine's root directory as seen from outside, while it is on."""
        return Path(f"/proc/{self.pid}/root")

    @property
    def has_systemd(self) -> bool:
        return (self.directory / "systemd").exists()

    def create_disk(
        self, base_image: Path, *, has_systemd: bool = False, memory_bytes: int = 0, files_dir: Path | None = None
    ) -> None:
        """Create an empty disk that overlays `base_image`. With `has_systemd`, systemd is the machine's PID 1.

        `memory_bytes` is the size of the server that the machine imitates, or 0 for no limit. The disk starts with the
        content of `files_dir`. A directory `own-root` in it replaces the host's files as the machine's root.
        """
        self.directory.mkdir()
        if memory_bytes:
            (self.directory / "memory_limit").write_text(str(memory_bytes - SYSTEM_MEMORY_BYTES))
        if has_systemd:
            (self.directory / "systemd").touch()
        _link_or_copy(base_image, self.directory / "base.img")  # unaffected if the cache is replaced later
        sh("truncate", "-s", "32G", str(self.directory / "disk.img"))
        content_options = ("-d", str(files_dir)) if files_dir else ()
        sh("mkfs.ext4", "-q", "-J", "size=64", *content_options, str(self.directory / "disk.img"), timeout_s=300)

    def has_base_image(self, base_image: Path) -> bool:
        """Return whether the disk overlays the current content of `base_image`."""
        return (self.directory / "base.img").stat().st_mtime_ns == base_image.stat().st_mtime_ns

    def power_on(self) -> None:
        """Boot the machine. hostd starts automatically, unless it was stopped with `hostd down`."""
        cut_power([self])  # clean up in case the machine has crashed
        # The MAC address is stable, so that the peers' ARP caches stay valid.
        mac = f"02:00:c6:12:{self.lab_number:02x}:{MACHINE_NAMES.index(self.name):02x}"
        for command in (
            f"netns add {self.link}",
            f"-n {self.switch} link add {self.link} type veth peer name eth0 netns {self.link}",
            f"-n {self.switch} link set {self.link} master bridge up",
            f"-n {self.link} link set lo up",
            f"-n {self.link} link set eth0 address {mac} up",
            f"-n {self.link} addr add {self.address}/24 dev eth0",
            f"-n {self.link} route add default via {self.subnet_prefix}.1",
        ):
            sh("ip", *command.split())
        (self.directory / "boot_id").write_text(f"{uuid.uuid4()}\n")
        (self.directory / "pid").write_text("")
        launcher = (
            "setsid",
            "--fork",
            "nsenter",
            f"--net=/run/netns/{self.link}",
            "unshare",
            *NAMESPACE_OPTIONS,
            "--fork",
        )
        init = "systemd" if self.has_systemd else "tini"
        with (self.directory / "console.log").open("ab") as console:
            subprocess.run(
                [*launcher, "sh", BOOT_SCRIPT, self.directory, self.name, self.link, ROOT, init],
                stdin=subprocess.DEVNULL, stdout=console, stderr=console, env=self.environment(), check=True,
            )  # fmt: skip
        wait_until(f"{self.name} boots; see {self.directory}/console.log", lambda: self.pid)
        if self.has_systemd:
            wait_until(f"systemd responds on {self.name}", lambda: self.run("systemctl", "is-active", "basic.target"))

    @property
    def pid(self) -> int:
        """Return the host PID of the machine's init process, or 0 if the machine is off."""
        try:
            pid = int((self.directory / "pid").read_text() or 0)
            return pid if pid and Path(f"/proc/{pid}/ns/net").samefile(f"/run/netns/{self.link}") else 0
        except OSError:
            return 0

    def change_address(self) -> None:
        """Cut the power and boot with another IP address."""
        cut_power([self])
        with (self.directory / "address_changes").open("a") as file:
            file.write(".")
        self.power_on()

    def freeze(self) -> None:
        """Stop every process with SIGSTOP. The kernel still accepts TCP connections."""
        self.run("sh", "-c", "kill -STOP -1")  # -1 reaches only the machine's PID namespace

    def thaw(self) -> None:
        """Resume after `freeze`."""
        self.run("sh", "-c", "kill -CONT -1")
        prefix = f"nsenter\0--target={self.pid}\0".encode()
        for process in Path("/proc").glob("[0-9]*"):  # nsenter stops itself when its child is stopped
            with suppress(OSError):
                if (process / "cmdline").read_bytes().startswith(prefix):
                    os.kill(int(process.name), signal.SIGCONT)

    def limit_cpu(self, cores: float) -> None:
        """Limit the machine's running daemons and all its jobs together, until the next boot.

        The machine also gets ten times the default weight, so that a busy host does not give it less than the limit.
        Later commands from `run` are not limited. On cgroup v1, a job with a larger CPU quota of its own cannot start.
        """
        cgroup, quota_us = self._cpu_cgroup(), round(cores * CPU_PERIOD_US)
        if (cgroup / "cpu.cfs_quota_us").exists():
            (cgroup / "cpu.cfs_quota_us").write_text(str(quota_us))
            (cgroup / "cpu.shares").write_text("10240")
        else:
            (cgroup / "cpu.max").write_text(f"{quota_us} {CPU_PERIOD_US}")
            (cgroup / "cpu.weight").write_text("1000")
            cgroup /= "daemons"  # On v2, only a leaf holds processes.
            cgroup.mkdir(exist_ok=True)
        # Jobs have their own PID namespaces, and are already below the machine's cgroup. On v1, so are the daemons.
        moved_pids = {pid for procs in cgroup.glob("hostd+*/cgroup.procs") for pid in procs.read_text().split()}
        while new_pids := self._host_pids() - moved_pids:
            for pid in new_pids:
                with suppress(ProcessLookupError):
                    (cgroup / "cgroup.procs").write_text(pid)
            moved_pids |= new_pids

    def throttled_period_count(self) -> int:
        """Return the number of periods of 100 ms in which the machine has reached the limit of `limit_cpu`."""
        return stat_value((self._cpu_cgroup() / "cpu.stat").read_text(), "nr_throttled")

    def _cpu_cgroup(self) -> Path:
        mounts = find_mounts()
        hierarchy = mounts.v1.get("cpu", mounts.v2)
        assert hierarchy is not None, "the cpu controller is not mounted"
        return hierarchy / self.link

    def _host_pids(self) -> set[str]:
        """Return the host PIDs of the processes in the machine's own PID namespace."""
        namespace, pids = Path(f"/proc/{self.pid}/ns/pid").readlink(), set()
        for process in Path("/proc").glob("[0-9]*"):
            with suppress(OSError):
                if (process / "ns/pid").readlink() == namespace:
                    pids.add(process.name)
        return pids

    def fill_disk(self) -> None:
        """Allocate every free block. The disk image is sparse, so this takes no space outside the machine."""
        self.try_run("fallocate", "--length", "32G", FILLER_FILE)
        self.try_run("dd", "if=/dev/zero", f"of={FILLER_FILE}-rest", "bs=4k", "count=16384", "conv=fsync")
        assert shutil.disk_usage(self.root / "var/lib/hostd").free == 0

    def free_disk(self) -> None:
        """Undo `fill_disk`."""
        self.run("sh", "-c", f"rm -f {FILLER_FILE} {FILLER_FILE}-rest; sync -f /var/lib/hostd")

    def install_clock(self) -> bool:
        """Make the wall clock of the daemons and the platform's jobs adjustable. Return whether a reboot was needed."""
        if not (missing_roots := [root for root in self._clock_roots() if not (root / CLOCK_OFFSET_FILE).exists()]):
            return False
        for root in missing_roots:
            (root / "etc").mkdir(exist_ok=True)
            sh("gcc", "-O2", "-Wall", "-shared", "-fPIC", "-o", str(root / CLOCK_LIBRARY), str(CLOCK_SOURCE_FILE))
            (root / CLOCK_OFFSET_FILE).write_bytes(struct.pack("q", 0))
            (root / "etc/ld.so.preload").write_text(f"/{CLOCK_LIBRARY}\n")
        self.run("sync", "-f", "/var/lib/hostd")
        self.power_on()
        return True

    def set_clock_offset(self, offset_s: int) -> None:
        """Shift the machine's wall clock, calling `install_clock` first. The offset survives a reboot. 0 resets it."""
        self.install_clock()
        for root in self._clock_roots():
            with (root / CLOCK_OFFSET_FILE).open("r+b", buffering=0) as file:  # in place: processes have it mapped
                file.write(struct.pack("q", offset_s))
                os.fsync(file.fileno())

    def _clock_roots(self) -> list[Path]:
        """Return the machine's root, and the unpacked image layers that hold the platform's code."""
        layers = (marker.with_suffix("") for marker in self.root.glob("var/lib/hostd/layers/*.ready"))
        return [self.root, *(layer for layer in layers if (layer / "opt/hostd/code").exists())]

    def has_released_disk(self) -> bool:
        """Return whether all of the machine's processes have released its disk."""
        return not sh("losetup", "--associated", str(self.directory / "disk.img"))

    @staticmethod
    def environment() -> dict[str, str]:
        return {
            "PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin",
            "HOME": "/root",
            "LANG": "C.UTF-8",
            "TERM": os.environ.get("TERM", "xterm"),
            **proxy_environment(),
        }

    def shell(self, *args: str) -> int:
        """Run a command or a shell on this terminal, starting in the checkout. Return its exit status."""
        command = self.command(*(args or ("bash",)), cwd=str(ROOT))
        return subprocess.run(command, env=self.environment(), check=False).returncode

    def command(self, *args: str, cwd: str = "/root") -> list[str]:
        """Return the host command line that runs `args` on the machine. Run it with `environment()`."""
        assert self.pid, f"{self.name} is off"
        command = ["nsenter", f"--target={self.pid}", "--net", *NAMESPACE_OPTIONS, f"--wdns={cwd}", "--", *args]
        if (self.directory / "memory_limit").exists() and (hierarchy := find_mounts().v1.get("memory")):
            # On cgroup v2, only a leaf can hold processes, so the command stays outside the limit.
            return ["sh", "-ec", 'echo $$ >"$0"; exec "$@"', f"{hierarchy}/{self.link}/cgroup.procs", *command]
        return command

    def try_run(self, *args: str, cwd: str = "/root", stdin: str = "", timeout_s: float = 600.0) -> ProcessResult:
        result = subprocess.run(
            self.command(*args, cwd=cwd),
            capture_output=True, text=True, input=stdin, timeout=timeout_s, env=self.environment(),
        )  # fmt: skip
        return ProcessResult(result.returncode, result.stdout, result.stderr)

    def run(self, *args: str, cwd: str = "/root", stdin: str = "", timeout_s: float = 600.0) -> str:
        """Run a command, assert that it succeeds, and return its standard output."""
        result = self.try_run(*args, cwd=cwd, stdin=stdin, timeout_s=timeout_s)
        assert result.status == 0, f"{self.name}: {' '.join(args)}: {result.status}\n{result.text}"
        return result.out

    def request(self, socket: str, path: str, into: type[T], body: object = None) -> T:
        """Send a request to a daemon's socket under `/var/lib/hostd/run`: a POST if there is a body, else a GET.

        Raises:
            ServiceError: The daemon is unreachable or returned an error.
        """
        url = f"unix:///proc/{self.pid}/root/var/lib/hostd/run/{socket}"
        return SyncHttpClient(url, timeout_s=5.0).request("POST" if body else "GET", path, into=into, body=body)


def _link_or_copy(source: Path, target: Path) -> None:
    sh("sh", "-c", 'cp --link "$1" "$2" 2>/dev/null || cp -p "$1" "$2"', "sh", str(source), str(target), timeout_s=300)


def copy_disk(source_dir: Path, target_dir: Path) -> None:
    """Copy the disk of a machine that is off into a new directory. The read-only base image is shared."""
    target_dir.mkdir()
    _link_or_copy(source_dir / "base.img", target_dir / "base.img")
    sh("cp", "--reflink=auto", "--sparse=always", str(source_dir / "disk.img"), str(target_dir), timeout_s=300)


def cut_power(machines: Iterable[Machine]) -> None:
    """Kill all processes of these machines at once, and discard their unsynced writes."""
    machines = list(machines)
    init_pids = {machine: machine.pid for machine in machines if machine.pid}
    for pid in init_pids.values():  # Swap belongs to the host's kernel, and would keep the disk in use.
        if (swap_file := Path(f"/proc/{pid}/root/var/lib/hostd/swap")).exists():
            sh("nsenter", f"--target={pid}", "--mount", "swapoff", f"/var/lib/hostd/{swap_file.name}", check=False)
    disk_fds = [os.open(f"/proc/{pid}/root/var/lib/hostd", os.O_RDONLY) for pid in init_pids.values()]
    for machine in init_pids:  # take the links down first, or the kernel would close the TCP connections cleanly
        sh("ip", "-n", machine.switch, "link", "set", machine.link, "down")
    for pid in init_pids.values():
        os.kill(pid, signal.SIGKILL)
    for disk_fd in disk_fds:
        fcntl.ioctl(disk_fd, EXT4_IOC_SHUTDOWN, SHUTDOWN_WITHOUT_FLUSH)
        os.close(disk_fd)
    for machine in machines:
        wait_until(f"{machine.name} has released its disk", machine.has_released_disk)
        sh("ip", "-n", machine.switch, "link", "del", machine.link, check=False)
        sh("ip", "netns", "del", machine.link, check=False)
        for path in reversed(cgroups()):  # the deepest first
            if machine.link in path.parts:
                path.rmdir()
