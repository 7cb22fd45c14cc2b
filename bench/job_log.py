"""Measure the throughput of writing and reading a timestamped job log, against podman's conmon.

Both arms run the same shell script, which repeatedly prints a file of numbered 100-byte lines. The script writes its
start and end times to stderr, from where they reach the log. Our arm uses a real hostd and verifies that the log
matches the output byte for byte. Reading is timed with `hostd log --time` and `podman logs --timestamps`, piped to
`wc -l`.
"""

from __future__ import annotations

import hashlib
import os
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from bench.job_start_spawner import copy_programs
from bench.measure import Row, interleave, row
from bench.support.container_engines import IMAGE_NAME, Podman
from hostd.logs.raw import decode
from hostd.logs.segments import KIND_OUTPUT
from hostd.types.limits import Resources
from vagrant.lab.node import LabNode, node

LINES_PER_FILE = 200_000
FILE_COPY_COUNT = 20
LINE_BYTES = 100
PRINTED_BYTES = LINES_PER_FILE * FILE_COPY_COUNT * LINE_BYTES
BASELINE_LINE_COUNT = 400_000
"""Only this many lines of podman's log are read, because reading all of it takes a minute."""
LOG_WRITER_SCRIPT = (
    f"seq -f %099.0f 0 {LINES_PER_FILE - 1} > /tmp/lines; date +%s.%N >&2; "
    f"cat{' /tmp/lines' * FILE_COPY_COUNT}; date +%s.%N >&2; exit 0"
)


def write_mb_per_s(times: list[str]) -> float:
    """Return the throughput, given the start and end times that the script printed."""
    start_s, end_s = map(float, times)
    return PRINTED_BYTES / (end_s - start_s) / 1e6


def expected_lines() -> bytes:
    return b"".join(b"%099d\n" % number for number in range(LINES_PER_FILE))


class HostdLogArm:
    """Write and read logs through hostd."""

    def __init__(self, lab_node: LabNode) -> None:
        self._lab = lab_node
        self._job_count = 0
        self._expected_digest = hashlib.sha256(expected_lines() * FILE_COPY_COUNT).digest()

    @property
    def _job_id(self) -> str:
        return f"b{self._job_count}"

    def measure_write_mb_per_s(self) -> float:
        if self._job_count:
            self._lab.client().request("DELETE", f"/jobs/{self._job_id}")
        self._job_count += 1
        spec = self._lab.spec(
            self._job_id, "/bin/sh", "-c", LOG_WRITER_SCRIPT, resources=Resources(memory_bytes=512 * 2**20)
        )
        self._lab.start(spec)
        job = self._lab.wait_ended(self._job_id)
        assert job.status == "done", job
        digest, stderr = hashlib.sha256(), b""
        for fragment in decode(self._lab.client().stream(f"/jobs/{self._job_id}/log/raw")):
            if fragment.kind == KIND_OUTPUT and fragment.stream == 1:
                digest.update(fragment.data)
            elif fragment.kind == KIND_OUTPUT and fragment.stream == 2:
                stderr += fragment.data
        assert digest.digest() == self._expected_digest, "the log differs from the job's output"
        return write_mb_per_s(stderr.decode().split())

    def measure_read_mb_per_s(self) -> float:
        """Read the last job's log and return the throughput."""
        started_s = time.perf_counter()
        command = self._lab.netns_command(sys.executable, "-m", "hostd.cli", "log", "--time", self._job_id)
        count = _count_lines(command, self._lab.environment())
        assert count == LINES_PER_FILE * FILE_COPY_COUNT, count
        return PRINTED_BYTES / (time.perf_counter() - started_s) / 1e6


class PodmanLogArm(Podman):
    """Write and read logs through podman, with crun, conmon and the k8s-file log driver."""

    def build_image(self) -> None:
        """Import an image with the programs that the script needs."""
        root = self._directory / "root"
        copy_programs(root, "/bin/sh", "/bin/cat", "/bin/date", "/usr/bin/seq")
        (root / "tmp").mkdir()
        self.import_image(root)

    def measure_write_mb_per_s(self) -> float:
        self.run("rm", "--force", "--ignore", "logs")
        self.run("run", "-d", "--name", "logs", "--net", "none", self.cgroup_option, "--memory", "512m",
                 IMAGE_NAME, "/bin/sh", "-c", LOG_WRITER_SCRIPT)  # fmt: skip
        assert self.run("wait", "logs") == "0"
        path = self.run("inspect", "--format", "{{.HostConfig.LogConfig.Path}}", "logs")
        stderr = subprocess.run(["grep", " stderr F ", path], check=True, capture_output=True, text=True).stdout
        return write_mb_per_s([line.split()[-1] for line in stderr.splitlines()])

    def measure_read_mb_per_s(self) -> float:
        """Read the first `BASELINE_LINE_COUNT` lines of the last container's log."""
        started_s = time.perf_counter()
        count = _count_lines(["sh", "-c", 'n=$1; shift; "$@" 2>/dev/null | head -n $n', "sh", str(BASELINE_LINE_COUNT),
                              *self.command, "logs", "--timestamps", "logs"])  # fmt: skip
        assert count == BASELINE_LINE_COUNT, count
        return BASELINE_LINE_COUNT * LINE_BYTES / (time.perf_counter() - started_s) / 1e6


def _count_lines(command: list[str], environment: dict[str, str] | None = None) -> int:
    reader = subprocess.Popen(command, stdout=subprocess.PIPE, env=environment)
    wc = subprocess.run(["wc", "-l"], stdin=reader.stdout, check=True, capture_output=True, text=True)
    assert reader.stdout is not None
    reader.stdout.close()
    assert reader.wait() == 0
    return int(wc.stdout)


def measure(rounds: int) -> list[Row]:
    """Return the rows `log_write` and `log_read`."""
    with node() as lab_node, tempfile.TemporaryDirectory(prefix=f"hostd-bench-{os.getpid()}-") as name:
        lab_node.settings["HOSTD_LOG_SEGMENT_BYTES"] = str(2**30)
        lab_node.up()
        hostd, podman = HostdLogArm(lab_node), PodmanLogArm(Path(name) / "podman")
        try:
            podman.build_image()
            write_samples = interleave(
                {"hostd": hostd.measure_write_mb_per_s, "podman": podman.measure_write_mb_per_s}, rounds
            )
            read_samples = interleave(
                {"hostd": hostd.measure_read_mb_per_s, "podman": podman.measure_read_mb_per_s}, rounds
            )
        finally:
            podman.close()
    return [
        row("log_write", write_samples["hostd"], write_samples["podman"], "podman (conmon)", "MB/s", rounds),
        row("log_read", read_samples["hostd"], read_samples["podman"], "podman logs", "MB/s", rounds),
    ]
