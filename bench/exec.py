"""Measure the time to run `true` inside a running job: `Spawner.exec` against `crun exec`.

Both arms use the same isolation: all namespaces, the job's cgroups, the default capabilities, no_new_privs and the
stock seccomp profile. Like `job_start_spawner`, this benchmark runs in a private mount namespace.
"""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from contextlib import closing
from pathlib import Path

import msgspec

from bench.job_start_spawner import RUNS_PER_ROUND, CrunArm, SpawnerArm, create_minimal_root
from bench.measure import Row, interleave, mean_ms, row
from hostd.runtime.spawner.messages import ExecRequest
from netns import syscalls

BLOCKING_JOB_ARGS = ("sh", "-c", "echo on; read x")


class SpawnerExecArm(SpawnerArm):
    """Execute processes through the spawner in a job that blocks on stdin."""

    def start_job(self) -> None:
        request = msgspec.structs.replace(self._prepare("inside"), args=BLOCKING_JOB_ARGS, has_stdin=True)
        self._job = self._loop.run_until_complete(self._spawner.spawn(request))
        assert os.read(self._job.stdout_fd, 3) == b"on\n"
        self._template = ExecRequest(
            id="",
            job_id="inside",
            args=("true",),
            env=request.env,
            cgroup_procs=request.cgroup_procs,
            capabilities=request.capabilities,
            seccomp_path=request.seccomp_path,
        )

    async def _run(self, count: int) -> None:
        exits = self._spawner.exits()
        for _ in range(count):
            self._job_count += 1
            request = msgspec.structs.replace(self._template, id=f"inside.exec-{self._job_count}")
            (await self._spawner.exec(request)).close()
            async for exit_event in exits:
                if exit_event.id == request.id:
                    assert exit_event.status == 0, exit_event
                    break
            await self._spawner.ack(request.id)


class CrunExecArm(CrunArm):
    """Run `crun exec` in a detached container that blocks on stdin."""

    def start_job(self) -> None:
        self._mount()
        path = self._bundle / "config.json"
        config = json.loads(path.read_text())
        config["process"]["args"] = ["/bin/sh", "-c", "read x"]
        path.write_text(json.dumps(config))
        self._name = f"hostd-bench-{os.getpid()}-inside"
        self._stdin, self._stdin_writer = os.pipe()
        command = ["crun", "--cgroup-manager=cgroupfs", "run", "-d", "--bundle", str(self._bundle), self._name]
        subprocess.run(command, check=True, stdin=self._stdin)

    def measure_round_ms(self) -> float:
        return mean_ms(lambda: self._run_crun("exec", self._name, "/bin/true"), RUNS_PER_ROUND)

    def close(self) -> None:
        subprocess.run(["crun", "delete", "-f", self._name], check=False)
        os.close(self._stdin)
        os.close(self._stdin_writer)
        syscalls.umount2(str(self._bundle / "merged"), syscalls.MNT_DETACH)


def measure(rounds: int) -> list[Row]:
    """Return the row `exec`."""
    with tempfile.TemporaryDirectory(prefix="hostd-bench-") as name:
        directory = Path(name)
        root = create_minimal_root(directory)
        with closing(SpawnerExecArm(directory, root)) as spawner, closing(CrunExecArm(directory, root)) as crun:
            spawner.start_job()
            crun.start_job()
            samples = interleave({"hostd": spawner.measure_round_ms, "crun": crun.measure_round_ms}, rounds)
    return [row("exec", samples["hostd"], samples["crun"], "crun exec", "ms", rounds * RUNS_PER_ROUND)]
