"""Run Docker and podman in private namespaces, so that they leave nothing behind on the host.

Each engine gets its own mount, network and PID namespaces. Its bridges, iptables chains, mounts and processes (dockerd,
containerd, shims, conmon) disappear with them. Writes to `/etc`, `/run` and `/var/lib` go to temporary storage. Only
cgroups outlive the namespaces, so they are created under one parent and removed explicitly.

The engines use their usual networking and logging: a bridge with NAT, and the `json-file` or `k8s-file` log driver.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path

from bench.measure import pss_mib
from vagrant.lab.docker_reference import remove_cgroups

START_TIMEOUT_S = 60.0
COMMAND_TIMEOUT_S = 120.0
IMAGE_NAME = "bench:1"
LIMIT_OPTIONS = ("-m", "256m", "--cpus", "1", "--pids-limit", "100")
_SETUP_SCRIPT = """set -e
umount /sys/fs/cgroup/unified 2>/dev/null || true  # crun rejects hybrid cgroups
mount -t tmpfs bench /run
for dir in etc var/lib; do
    mkdir -p "$1/over/$dir/upper" "$1/over/$dir/work"
    mount -t overlay bench -o "lowerdir=/$dir,upperdir=$1/over/$dir/upper,workdir=$1/over/$dir/work" "/$dir"
done
ip link set lo up
shift
exec "$@"
"""
_CONTAINERS_CONF = """[containers]
default_ulimits = ["nofile=20000:20000", "nproc=32768:32768"]
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
runtime = "crun"
"""


class EngineUnavailable(Exception):
    """A container engine cannot run on this machine. The message gives the reason."""


class EngineNamespaces:
    """The namespaces of one engine. They exist for as long as `command` runs."""

    def __init__(self, directory: Path, *command: str) -> None:
        self._directory = directory
        directory.mkdir()
        self.log = directory / "log"
        wrapper = ["setpriv", "--pdeathsig", "KILL", "unshare", "--mount", "--net", "--pid", "--mount-proc", "--fork"]
        wrapper += ["--kill-child", "--propagation", "private", "sh", "-c", _SETUP_SCRIPT, "sh", str(directory)]
        with self.log.open("wb") as log:
            self._wrapper_process = subprocess.Popen(
                [*wrapper, *command],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    @property
    def pid(self) -> int:
        """The host pid of the first process in the namespaces."""
        children = (
            Path(f"/proc/{self._wrapper_process.pid}/task/{self._wrapper_process.pid}/children").read_text().split()
        )
        if not children:
            raise EngineUnavailable(self.last_log_line())
        return int(children[0])

    def last_log_line(self) -> str:
        lines = self.log.read_text(errors="replace").strip().splitlines()
        return lines[-1][-300:] if lines else "no output"

    def wait_for_probe(self, probe: Sequence[str]) -> None:
        """Wait until the `probe` command succeeds. Raise `EngineUnavailable` on timeout or if the engine exits."""
        if shutil.which(probe[0]) is None:
            raise EngineUnavailable(f"{probe[0]} is not installed")
        deadline_s = time.monotonic() + START_TIMEOUT_S
        while subprocess.run(probe, capture_output=True, check=False).returncode:
            if self._wrapper_process.poll() is not None or time.monotonic() > deadline_s:
                raise EngineUnavailable(self.last_log_line())
            time.sleep(0.1)

    def mean_pss_mib(self, name: str) -> float:
        """Return the mean PSS of the engine's processes with this name."""
        pid_namespace = os.readlink(f"/proc/{self.pid}/ns/pid")
        sizes_mib = []
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):  # the process may have exited
                if os.readlink(entry / "ns/pid") == pid_namespace and (entry / "comm").read_text().strip() == name:
                    sizes_mib.append(pss_mib(int(entry.name)))
        return sum(sizes_mib) / len(sizes_mib)

    def close(self) -> None:
        """Kill all processes in the namespaces."""
        if self._wrapper_process.poll() is None:
            self._wrapper_process.kill()  # --kill-child kills PID 1 of the namespace, and the kernel kills the rest
        self._wrapper_process.wait(COMMAND_TIMEOUT_S)


class ContainerEngine:
    """A container engine. Methods raise `EngineUnavailable` if it fails to start or a command fails."""

    network: str
    helper_name: str
    """The name of the process that supervises each container."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._cgroup = f"hostd-bench-{os.getpid()}-{type(self).__name__.lower()}"
        self.cgroup_option = f"--cgroup-parent=/{self._cgroup}"
        self.namespaces = EngineNamespaces(directory, *self._init_command())
        self.command: list[str] = []
        try:
            self._wait_until_ready()
        except BaseException:
            self.close()
            raise

    def _init_command(self) -> list[str]:
        """Return the command that runs as PID 1 of the namespaces."""
        raise NotImplementedError

    def _wait_until_ready(self) -> None:
        """Wait until the engine accepts commands, and set `command` to its command-line prefix."""
        raise NotImplementedError

    def run(self, *args: str) -> str:
        """Run an engine subcommand and return its output."""
        try:
            result = subprocess.run(
                [*self.command, *args], check=True, capture_output=True, text=True, timeout=COMMAND_TIMEOUT_S
            )
        except subprocess.CalledProcessError as error:
            raise EngineUnavailable((error.stderr.strip().splitlines() or ["no output"])[-1][-300:]) from error
        except (OSError, subprocess.TimeoutExpired) as error:
            raise EngineUnavailable(str(error)[-300:]) from error
        return result.stdout.strip()

    def import_image(self, root: Path) -> None:
        """Import a root file system as `IMAGE_NAME`."""
        archive = self._directory.with_suffix(".tar")
        subprocess.run(["tar", "-C", str(root), "-cf", str(archive), "."], check=True)
        self.run("import", str(archive), IMAGE_NAME)
        archive.unlink()

    def run_true(self) -> None:
        self.run("run", "--rm", "--network", self.network, self.cgroup_option, *LIMIT_OPTIONS, IMAGE_NAME, "/bin/true")

    def run_idle(self) -> None:
        """Start a container that sleeps."""
        self.run(
            "run",
            "-d",
            "--network",
            self.network,
            self.cgroup_option,
            *LIMIT_OPTIONS,
            IMAGE_NAME,
            "/bin/sleep",
            "86400",
        )

    def helper_pss_mib(self) -> float:
        """Return the mean PSS of the per-container helper processes."""
        return self.namespaces.mean_pss_mib(self.helper_name)

    def close(self) -> None:
        self.namespaces.close()
        remove_cgroups(self._cgroup)
        shutil.rmtree(self._directory, ignore_errors=True)


class Podman(ContainerEngine):
    """podman with crun, conmon and CNI's bridge."""

    network = "podman"
    helper_name = "conmon"

    def _init_command(self) -> list[str]:
        (self._directory.with_suffix(".conf")).write_text(_CONTAINERS_CONF)
        return ["sh", "-c", "echo ready >&2; exec sleep infinity"]

    def _wait_until_ready(self) -> None:
        self.namespaces.wait_for_probe(["grep", "-qx", "ready", str(self.namespaces.log)])
        storage_options = [
            "--root",
            f"{self._directory}/store",
            "--runroot",
            f"{self._directory}/run",
            "--storage-driver",
            "overlay",
        ]
        nsenter_command = ["nsenter", "-t", str(self.namespaces.pid), "-m", "-n", "-p"]
        self.command = [*nsenter_command, "env", f"CONTAINERS_CONF={self._directory}.conf", "podman", *storage_options]


class Docker(ContainerEngine):
    """dockerd with containerd, runc and the docker0 bridge."""

    network = "bridge"
    helper_name = "containerd-shim"

    def _init_command(self) -> list[str]:
        return [
            "dockerd", "-H", f"unix://{self._directory}/docker.sock", "--data-root", f"{self._directory}/data",
            "--exec-root", f"{self._directory}/exec", "-p", f"{self._directory}/docker.pid", "--bip", "10.189.0.1/16",
            "--storage-driver", "overlay2", "--default-ulimit", "nofile=20000:20000",
        ]  # fmt: skip

    def _wait_until_ready(self) -> None:
        self.command = ["/usr/bin/docker", "-H", f"unix://{self._directory}/docker.sock"]
        self.namespaces.wait_for_probe([*self.command, "version"])
