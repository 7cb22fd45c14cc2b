"""Measure the time to run `true` with full isolation directly through the spawner, against crun.

Both arms set up and tear down:

- mount, PID, network (loopback only), UTS, IPC and cgroup namespaces
- a new overlay and its directories
- proc, dev, pts, shm, mqueue and sys, with masked and read-only paths
- the default capabilities, no_new_privs and the stock seccomp profile
- cgroups with memory, CPU and pids limits

Only our arm also starts an init. The benchmark runs in a private mount namespace, because crun rejects hybrid cgroups,
and on a dedicated file system (see `scratch_filesystem`).
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path
from typing import Any

from bench.measure import Row, interleave, mean_ms, row
from bench.support.cgroups import JobCgroups
from hostd.admission import DEFAULT_CAPABILITIES
from hostd.runtime.security.seccomp import PROFILE_PATH, SeccompCache
from hostd.runtime.spawner import native
from hostd.runtime.spawner.client import Spawner
from hostd.runtime.spawner.messages import JOB_NAMESPACES, SpawnRequest
from netns import syscalls
from rootfs.layers.removal import remove_tree
from rootfs.mounts import MASKED_PATHS, READ_ONLY_PATHS, plan, probe_kernel_paths

RUNS_PER_ROUND = 10
CONCURRENCY = 4
_DISK_BYTES = 1 << 30  # sparse


def copy_programs(root: Path, *programs: str) -> None:
    """Copy programs and their shared libraries from the host into `root`."""
    for program in programs:
        ldd_output = subprocess.run(["ldd", program], check=True, capture_output=True, text=True).stdout.split()
        for path in [program, *(word for word in ldd_output if word.startswith("/"))]:
            target = root / path[1:]
            target.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(path, target)


def create_minimal_root(directory: Path) -> Path:
    """Create a root file system with `true` and `sh`, and a host layer with the init. Return the root."""
    root = directory / "rootfs"
    for name in ("proc", "sys", "dev", "etc", "tmp"):
        (root / name).mkdir(parents=True)
    copy_programs(root, "/bin/true", "/bin/sh")
    (directory / "host" / ".hostd").mkdir(parents=True)
    (directory / "host" / ".hostd" / "init").write_bytes(native.executable("init").read_bytes())
    (directory / "host" / ".hostd" / "init").chmod(0o755)
    return root


class SpawnerArm:
    """Run jobs through the spawner, with the setup and cleanup that hostd would normally do."""

    def __init__(self, directory: Path, root: Path) -> None:
        self._directory, self._root = directory, root
        self._loop = asyncio.new_event_loop()
        self._spawner = self._loop.run_until_complete(Spawner.open(directory / "run"))
        self._seccomp_path = str(SeccompCache(directory / "seccomp").path_for(DEFAULT_CAPABILITIES))
        self._kernel = probe_kernel_paths()
        self._job_count = 0
        self._cgroups = JobCgroups(f"hostd-bench-{os.getpid()}")

    def measure_round_ms(self) -> float:
        started_s = time.perf_counter()
        self._loop.run_until_complete(self._run(RUNS_PER_ROUND))
        return (time.perf_counter() - started_s) * 1000 / RUNS_PER_ROUND

    def jobs_per_s(self) -> float:
        """Return the throughput with `CONCURRENCY` jobs in flight."""
        started_s = time.perf_counter()
        self._loop.run_until_complete(self._run_concurrently())
        return CONCURRENCY * RUNS_PER_ROUND / (time.perf_counter() - started_s)

    async def _run_concurrently(self) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONCURRENCY):
                group.create_task(self._run(RUNS_PER_ROUND))

    async def _run(self, count: int) -> None:
        exits = self._spawner.exits()
        for _ in range(count):
            self._job_count += 1
            job_id = f"b{self._job_count}"
            request = self._prepare(job_id)
            (await self._spawner.spawn(request)).close()
            async for exit_event in exits:
                if exit_event.id == job_id:
                    assert exit_event.status == 0, exit_event
                    break
            await self._spawner.ack(job_id)
            remove_tree(self._directory / job_id)
            self._cgroups.remove(job_id)

    def _prepare(self, job_id: str) -> SpawnRequest:
        job_dir = self._directory / job_id
        for name in ("", "upper", "work", "root"):
            os.mkdir(f"{job_dir}/{name}")
        return SpawnRequest(
            id=job_id,
            args=("true",),
            env={"PATH": "/bin"},
            hostname=job_id,
            namespaces=(*JOB_NAMESPACES, "net"),
            mounts=plan(
                lower=[self._root, self._directory / "host"],
                upper=job_dir / "upper",
                work=job_dir / "work",
                kernel=self._kernel,
            ),
            root=str(job_dir / "root"),
            cgroup_procs=self._cgroups.add(job_id),
            rlimits={"NOFILE": 10000},
            capabilities=tuple(DEFAULT_CAPABILITIES),
            seccomp_path=self._seccomp_path,
            has_no_new_privs=True,
            has_init=True,
        )

    def close(self) -> None:
        self._loop.run_until_complete(self._spawner.quit(kill_all=True))
        self._loop.close()
        self._cgroups.close()


class CrunArm:
    """Run containers with `crun run`, mounting a new overlay for each."""

    def __init__(self, directory: Path, root: Path, name: str = "bundle") -> None:
        self._directory, self._root = directory, root
        self._bundle = directory / name
        self._bundle.mkdir()
        self._job_count = 0
        (self._bundle / "config.json").write_text(json.dumps(self._config()))

    def _config(self) -> dict[str, Any]:
        subprocess.run(["crun", "spec"], cwd=self._bundle, check=True)
        config: dict[str, Any] = json.loads((self._bundle / "config.json").read_text())
        capabilities = [f"CAP_{name}" for name in DEFAULT_CAPABILITIES]
        config["process"] |= {
            "terminal": False,
            "args": ["/bin/true"],
            "env": ["PATH=/bin"],
            "noNewPrivileges": True,
            "capabilities": {kind: capabilities for kind in ("bounding", "effective", "permitted")},
            "rlimits": [{"type": "RLIMIT_NOFILE", "soft": 10000, "hard": 10000}],
        }
        config["root"] = {"path": str(self._bundle / "merged"), "readonly": False}
        (self._bundle / "config.json").unlink()
        config["mounts"] = [mount for mount in config["mounts"] if mount["destination"] != "/sys/fs/cgroup"]
        config["linux"] |= {
            "namespaces": [{"type": kind} for kind in ("mount", "pid", "network", "uts", "ipc", "cgroup")],
            "resources": {"memory": {"limit": 268435456}, "cpu": {"shares": 512}, "pids": {"limit": 100}},
            "maskedPaths": [path for path in MASKED_PATHS if Path(path).exists()],
            "readonlyPaths": list(READ_ONLY_PATHS),
            "seccomp": _oci_seccomp(set(capabilities)),
        }
        return config

    def measure_round_ms(self) -> float:
        return mean_ms(self._run_true, RUNS_PER_ROUND)

    def _run_true(self) -> None:
        self._job_count += 1
        name = f"hostd-bench-{os.getpid()}-{self._bundle.name}-{self._job_count}"
        self._mount()
        self._run_crun("--cgroup-manager=cgroupfs", "run", "--bundle", str(self._bundle), name)
        syscalls.umount2(str(self._bundle / "merged"), syscalls.MNT_DETACH)
        for subdirectory in ("upper", "work", "merged"):
            remove_tree(self._bundle / subdirectory)

    def _mount(self) -> None:
        for subdirectory in ("upper", "work", "merged"):
            (self._bundle / subdirectory).mkdir()
        options = f"lowerdir={self._root},upperdir={self._bundle}/upper,workdir={self._bundle}/work,volatile"
        syscalls.mount("overlay", str(self._bundle / "merged"), "overlay", syscalls.MS_NODEV, options)

    def _run_crun(self, *args: str) -> None:
        _, status = os.waitpid(os.posix_spawn("/usr/bin/crun", ["crun", *args], {}), 0)
        assert status == 0, status


class ConcurrentCrunArm:
    """Run `CONCURRENCY` instances of `CrunArm` in parallel, each with its own bundle."""

    def __init__(self, directory: Path, root: Path) -> None:
        self._arms = [CrunArm(directory, root, f"bundle{number}") for number in range(CONCURRENCY)]

    def jobs_per_s(self) -> float:
        started_s = time.perf_counter()
        with ThreadPoolExecutor(CONCURRENCY) as threads:  # the threads only wait for crun
            list(threads.map(lambda arm: arm.measure_round_ms(), self._arms))
        return CONCURRENCY * RUNS_PER_ROUND / (time.perf_counter() - started_s)


def _oci_seccomp(capabilities: set[str]) -> dict[str, Any]:
    """Convert the containers-common seccomp profile to the OCI runtime format, for x86_64."""
    profile = json.loads(PROFILE_PATH.read_text())
    rules = []
    for rule in profile["syscalls"]:
        includes, excludes = rule.get("includes") or {}, rule.get("excludes") or {}
        if "amd64" not in includes.get("arches", ["amd64"]) or set(excludes.get("caps", [])) & capabilities:
            continue
        if set(includes.get("caps", [])) <= capabilities:
            oci_rule = {"names": rule["names"], "action": rule["action"]}
            if rule.get("args"):
                oci_rule["args"] = rule["args"]
            if "errnoRet" in rule:
                oci_rule["errnoRet"] = rule["errnoRet"]
            rules.append(oci_rule)
    return {
        "defaultAction": profile["defaultAction"],
        "defaultErrnoRet": profile["defaultErrnoRet"],
        "architectures": ["SCMP_ARCH_X86_64", "SCMP_ARCH_X86", "SCMP_ARCH_X32"],
        "syscalls": rules,
    }


@contextmanager
def scratch_filesystem(directory: Path) -> Iterator[Path]:
    """Mount a new ext4 file system with default options. Requires a private mount namespace.

    The host's file system may be ext4 without a journal. In that case every inode allocation scans the inodes that any
    process deleted in the last few minutes (`recently_deleted` in fs/ext4/ialloc.c). This took up to a third of a job's
    time and varied with other activity on the machine.
    """
    image, disk = directory / "disk.ext4", directory / "disk"
    disk.mkdir()
    with image.open("wb") as file:
        file.truncate(_DISK_BYTES)
    subprocess.run(["mkfs.ext4", "-q", "-F", str(image)], check=True)
    subprocess.run(["mount", "-o", "loop", str(image), str(disk)], check=True)
    try:
        yield disk
    finally:
        subprocess.run(["umount", "--lazy", str(disk)], check=True)  # the last job's mounts may still exist


def measure(rounds: int) -> list[Row]:
    """Return the rows `job_start_spawner` and `spawner_throughput`."""
    with tempfile.TemporaryDirectory(prefix="hostd-bench-") as name, scratch_filesystem(Path(name)) as directory:
        root = create_minimal_root(directory)
        with closing(SpawnerArm(directory, root)) as spawner:
            samples = interleave(
                {"hostd": spawner.measure_round_ms, "crun": CrunArm(directory, root).measure_round_ms}, rounds
            )
            rates = interleave(
                {"hostd": spawner.jobs_per_s, "crun": ConcurrentCrunArm(directory, root).jobs_per_s}, rounds // 2
            )
    run_count = rounds * RUNS_PER_ROUND
    return [
        row("job_start_spawner", samples["hostd"], samples["crun"], "crun run", "ms", run_count),
        row("spawner_throughput", rates["hostd"], rates["crun"], "crun run", "jobs/s", rounds // 2),
    ]
