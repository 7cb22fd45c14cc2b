"""A real hostd in its own network namespace, with private paths and names, for tests and benchmarks."""

from __future__ import annotations

import asyncio
import atexit
import contextlib
import functools
import os
import re
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path

from discovery.types import StoreStatus
from discovery.wire.http.sync_client import SyncHttpClient
from hostd.types.cluster import HostStatus
from hostd.types.images import HostImage
from hostd.types.jobs import Job, JobSpec
from hostd.types.limits import Resources
from hostd.types.logs import LogLine
from hostd.types.network import Port
from vagrant.lab.timeouts import DEFAULT_TIMEOUT_S, TIMEOUT_MULTIPLIER, wait_until

TIMEOUT_S = DEFAULT_TIMEOUT_S * TIMEOUT_MULTIPLIER
IMAGE_CACHE_DIR = Path("/var/cache/hostd/images")


def sh(*command: str, timeout_s: float = 60.0) -> str:
    result = subprocess.run(command, capture_output=True, text=True, timeout=timeout_s * TIMEOUT_MULTIPLIER)
    assert result.returncode == 0, f"{' '.join(command)}: {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stdout


@dataclass
class LabNode:
    """One node, controlled with the operator's commands."""

    name: str
    directory: Path
    has_discovery: bool = True
    is_supervised: bool = False
    """Whether hostd is restarted automatically after a test kills it."""
    host_ip: str = "192.0.2.1"
    api_listen: str = ""
    settings: dict[str, str] = field(default_factory=dict)
    subnet: str = "100.102.0.0/24"
    is_down: bool = False
    """Whether `down` has been run since the last `up`."""

    @property
    def run_dir(self) -> Path:
        return Path(f"/run/{self.name}")

    @property
    def state_dir(self) -> Path:
        return self.directory / "state"

    def environment(self) -> dict[str, str]:
        return {
            "PATH": os.environ["PATH"],
            "HOSTD_CONFIG": str(self.directory / "none.toml"),
            "HOSTD_STATE_DIR": str(self.state_dir),
            "HOSTD_RUN_DIR": str(self.run_dir),
            "HOSTD_HOST_ID": "testhost",
            "HOSTD_BRIDGE": "hstest0",
            "HOSTD_SUBNET": self.subnet,
            "HOSTD_NAT_NAME": f"t{os.getpid()}",
            "HOSTD_CGROUP_PARENT": self.name,
            "HOSTD_IS_SUPERVISED": str(self.is_supervised).lower(),
            "HOSTD_HAS_DISCOVERY": str(self.has_discovery).lower(),
            "HOSTD_API_LISTEN": self.api_listen,
            "HOSTD_RAFT_ADDRESS": "127.0.0.1:4001",
        } | self.settings

    def netns_command(self, *command: str) -> list[str]:
        return ["nsenter", f"--net=/run/netns/{self.name}", "--", *command]

    def hostd(self, *args: str, timeout_s: float = 120.0, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return self.python("-m", "hostd.cli", *args, timeout_s=timeout_s, stdin=stdin)

    def python(self, *args: str, timeout_s: float = 120.0, stdin: str = "") -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            self.netns_command(sys.executable, *args),
            capture_output=True, text=True, env=self.environment(), timeout=timeout_s * TIMEOUT_MULTIPLIER, input=stdin,
        )  # fmt: skip

    def up(self) -> None:
        self.is_down = False
        result = self.hostd("up")
        assert result.returncode == 0, result.stdout + result.stderr

    def down(self) -> None:
        result = self.hostd("down")
        assert result.returncode == 0, result.stdout + result.stderr
        self.is_down = True

    @property
    def pid(self) -> int:
        file = self.run_dir / "hostd.pid"
        return int(wait_until("hostd.pid is written", file.read_text))  # the file is briefly empty during startup

    def kill_daemon(self) -> None:
        """Send SIGKILL to hostd only, and wait for it to exit."""
        pid = self.pid
        os.kill(pid, signal.SIGKILL)
        wait_until("hostd has exited", lambda: is_dead(pid))

    def client(self) -> SyncHttpClient:
        return SyncHttpClient(f"unix://{self.run_dir}/api/hostd.sock", timeout_s=TIMEOUT_S)

    def status(self) -> HostStatus:
        return self.client().request("GET", "/status", into=HostStatus)

    def image(self, name: str = "base") -> HostImage:
        return self.client().request("GET", f"/images/{name}", into=HostImage)

    def spec(self, job_id: str, *args: str, image: str = "base", **options: object) -> JobSpec:
        options.setdefault("stop_grace_s", 5.0)
        options.setdefault("resources", Resources(memory_bytes=256 * 2**20))
        return JobSpec(id=job_id, layers=self.image(image).layers, args=args, **options)  # type: ignore[arg-type]

    def web(self, job_id: str, service: str = "web", **options: object) -> JobSpec:
        """Return the spec of a web server that responds with its job ID."""
        script = f"mkdir -p /srv; echo {job_id} > /srv/index.html; exec python3 -m http.server $PORT --directory /srv"
        return self.spec(job_id, "/bin/sh", "-c", script, image="system", ports=(Port(service=service),), **options)

    def start(self, spec: JobSpec) -> Job:
        return self.client().request("PUT", f"/jobs/{spec.id}", into=Job, body=spec)

    def job(self, job_id: str) -> Job:
        return self.client().request("GET", f"/jobs/{job_id}", into=Job)

    def wait_ended(self, job_id: str) -> Job:
        return self.client().request("GET", f"/jobs/{job_id}", into=Job, query={"wait": ""})

    def stop(self, job_id: str) -> Job:
        return self.client().request("POST", f"/jobs/{job_id}/stop", into=Job, query={"wait": ""})

    def jobs(self, **query: str) -> list[Job]:
        return self.client().request("GET", "/jobs", into=list[Job], query=query)

    def wait_up(self, job_id: str) -> Job:
        def probe() -> Job | None:
            job = self.job(job_id)
            assert job.status in ("pending", "starting", "running"), job
            return job if job.is_up else None

        return wait_until(f"{job_id} is up", probe)

    def log(self, job_id: str) -> list[str]:
        return [line.text for line in self.client().events(f"/jobs/{job_id}/log", LogLine)]

    def curl(self, url: str) -> str:
        return sh(*self.netns_command("curl", "-sS", "-m", "5", url))


def is_dead(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def kernel_state(node: LabNode) -> dict[str, object]:
    """Return the kernel state that belongs to this node."""
    netns_state = {
        "links": sh(*node.netns_command("ip", "-br", "link")),
        "nft": sh(*node.netns_command("nft", "list", "ruleset")),
        "legacy": sh(*node.netns_command("iptables-legacy-save")),
        "listening": sh(*node.netns_command("ss", "-Hltun")) if shutil.which("ss") else "",
    }
    # Do not search deeper: other tests create and remove cgroups there.
    cgroups = [
        str(path)
        for pattern in (node.name, f"*/{node.name}", f"*/{node.name}[~+]*")
        for path in Path("/sys/fs/cgroup").glob(pattern)
    ]
    processes = [
        entry.name
        for entry in Path("/proc").iterdir()
        if entry.name.isdigit() and node.name.encode() in _command_line(entry)
    ]
    mounts = [line for line in Path("/proc/mounts").read_text().splitlines() if str(node.directory) in line]
    return netns_state | {"cgroups": cgroups, "processes": processes, "mounts": mounts, "run": node.run_dir.exists()}


def _command_line(entry: Path) -> bytes:
    try:
        return (entry / "cmdline").read_bytes()
    except OSError:
        return b""


def copy_images(state_dir: Path) -> None:
    """Give a node the `base` and `system` images. The VM of `make test-vm` cannot build them, and brings its own."""
    from rootfs.build.images import build_images

    if store_dir := os.environ.get("HOSTD_TEST_IMAGE_STORE"):
        shutil.copytree(store_dir, state_dir / "images")
    else:
        build_images(state_dir / "images", IMAGE_CACHE_DIR, names=["base", "system"], progress=lambda text: None)


def _link_images(state_dir: Path) -> None:
    """Hard-link the blobs and the unpacked layers into a state directory, which saves each node seconds."""
    template_dir = _template_state_dir()
    sh("cp", "-al", str(template_dir / "images"), str(template_dir / "layers"), str(state_dir))
    # Each node changes or locks its own index and layer markers.
    for file in (*template_dir.glob("images/*"), *template_dir.glob("layers/*.ready")):
        if file.is_file():
            own_file = state_dir / file.relative_to(template_dir)
            own_file.unlink()
            shutil.copy2(file, own_file)


@functools.cache
def _template_state_dir() -> Path:
    """Return a directory with the images and their unpacked layers. It is deleted when the process exits."""
    from rootfs.layers.cache import LayerCache
    from rootfs.oci.store import ImageStore

    directory = Path(tempfile.mkdtemp(prefix="hostd-test-layers-"))
    atexit.register(shutil.rmtree, directory, ignore_errors=True)
    copy_images(directory)
    store, layers = ImageStore(directory / "images"), LayerCache(directory / "layers")

    async def unpack() -> None:
        layers.open()
        for digest in {layer.digest for image in store.images() for layer in image.layers}:

            async def blob(digest: str = digest) -> Path:
                return store.blob(digest)

            await layers.ensure(digest, blob)
        layers.close()

    # Use a thread, because the calling test may be running an event loop.
    with ThreadPoolExecutor(1) as threads:
        threads.submit(lambda: asyncio.run(unpack())).result()
    return directory


@contextlib.contextmanager
def node(index: int = 0, *, has_discovery: bool = True) -> Iterator[LabNode]:
    """Create a node without starting it. On exit, stop it, print its logs and remove it."""
    lab_node = LabNode(f"hostd_test_{os.getpid()}_{index}", Path(tempfile.mkdtemp(prefix="hostd-test-")), has_discovery)
    sh("ip", "netns", "add", lab_node.name)
    try:
        for command in (
            "ip link set lo up",
            "ip link add up0 type veth peer name out0",
            f"ip addr add {lab_node.host_ip}/24 dev up0",
            "ip link set up0 up",
            "ip link set out0 up",
            "ip route add default via 192.0.2.2",
        ):
            sh(*lab_node.netns_command(*command.split()))
        lab_node.state_dir.mkdir(mode=0o700)
        _link_images(lab_node.state_dir)
        yield lab_node
    finally:
        output = ""
        if not lab_node.is_down or lab_node.run_dir.exists():
            result = lab_node.hostd("down")
            output = result.stdout + result.stderr
        for log in ("hostd.log", "discovery.log"):
            path = lab_node.state_dir / log
            sys.stderr.write(f"--- {log}\n{path.read_text()[-6000:] if path.exists() else ''}\n")
        sys.stderr.write(output)
        sh("ip", "netns", "del", lab_node.name)
        shutil.rmtree(lab_node.directory, ignore_errors=True)


@contextlib.contextmanager
def up_node(index: int = 0, *, has_discovery: bool = True) -> Iterator[LabNode]:
    """Start a node. On exit, assert that hostd never failed and that `hostd down` restored the kernel state."""
    with node(index, has_discovery=has_discovery) as lab_node:
        before = kernel_state(lab_node)
        lab_node.up()
        if has_discovery:  # `hostd up` does not wait for the store
            store = SyncHttpClient(f"unix://{lab_node.run_dir}/discovery/discovery.sock")
            wait_until("the store has a leader", lambda: store.request("GET", "/status", into=StoreStatus).leader_id)
        yield lab_node
        lab_node.down()
        assert kernel_state(lab_node) == before
        log_text = (lab_node.state_dir / "hostd.log").read_text()
        _, failure, traceback = log_text.partition("a component failed")
        assert not failure, traceback[:8000]
        task_bug = re.search(r"task '.*' failed.*: unexpected ", log_text)
        assert task_bug is None, log_text[task_bug.start() :][:8000]
