"""Job logs on a real node: hostd crashes, floods, stalled followers and `hostd log`."""

from __future__ import annotations

import contextlib
import os
import pty
import random
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from hostd.logs.lines import LineAssembler
from hostd.logs.raw import decode
from hostd.logs.segments import KIND_OUTPUT
from hostd.types.jobs import Job
from hostd.types.logs import LogLine
from tests.support.waiting import TIMEOUT_MULTIPLIER, wait_until
from vagrant.lab.node import LabNode, node

pytestmark = pytest.mark.needs_root
SEGMENT_BYTES = 4 * 2**20


@pytest.fixture(scope="module")
def small_node() -> Iterator[LabNode]:
    """A node that retains 8 MiB of log for each job."""
    with node(1, has_discovery=False) as running_node:
        running_node.settings["HOSTD_LOG_SEGMENT_BYTES"] = str(SEGMENT_BYTES)
        running_node.up()
        yield running_node


def start_python(lab_node: LabNode, job_id: str, script: str) -> Job:
    return lab_node.start(lab_node.spec(job_id, "/usr/bin/python3", "-c", script, image="system"))


def is_active(lab_node: LabNode, job_id: str) -> bool:
    return lab_node.job(job_id).status in ("pending", "starting", "running")


def wait_done(lab_node: LabNode, job_id: str) -> None:
    wait_until(f"{job_id} has ended", lambda: not is_active(lab_node, job_id), 120.0)
    assert lab_node.job(job_id).status == "done"


def raw_output(lab_node: LabNode, job_id: str) -> dict[int, bytes]:
    chunks: dict[int, list[bytes]] = {1: [], 2: []}
    for fragment in decode(lab_node.client().stream(f"/jobs/{job_id}/log/raw")):
        if fragment.kind == KIND_OUTPUT and fragment.stream:
            chunks[fragment.stream].append(fragment.data)
    return {stream: b"".join(texts) for stream, texts in chunks.items()}


def test_prefix_selects_lines_before_the_tail_is_taken(small_node: LabNode) -> None:
    start_python(small_node, "prefixed", "for n in range(3000): print('a' if n < 3 else 'b a', n)")
    wait_done(small_node, "prefixed")
    for query, texts in (({}, ["a 0", "a 1", "a 2"]), ({"lines": "2"}, ["a 1", "a 2"]), ({"lines": "0"}, [])):
        lines = small_node.client().events("/log", LogLine, {"prefix": "a ", **query})
        assert [line.text for line in lines] == texts


CHUNK_COUNT, LINES_PER_CHUNK = int(1000 / TIMEOUT_MULTIPLIER), 4000  # enough output to last through the kills
PRINT_NUMBERS_SCRIPT = f"""
import os, time
def write_all(fd, data):
    while data:
        data = data[os.write(fd, data):]
for chunk in range({CHUNK_COUNT}):
    write_all(1, b"".join(b"%d\\n" % n for n in range(chunk * {LINES_PER_CHUNK}, (chunk + 1) * {LINES_PER_CHUNK})))
    write_all(2, b"%d\\n" % chunk)
    if chunk % 100 == 0:
        time.sleep(0.05)
"""


@pytest.mark.slow
def test_killing_hostd_during_heavy_output_loses_and_repeats_no_lines() -> None:
    with node(2, has_discovery=False) as lab_node:
        lab_node.settings["HOSTD_LOG_SEGMENT_BYTES"] = str(2**30)
        lab_node.up()
        start_python(lab_node, "numbers", PRINT_NUMBERS_SCRIPT)
        kill_count, rng = 0, random.Random(0)
        while is_active(lab_node, "numbers") and kill_count < 4:
            time.sleep(rng.uniform(0.0, 0.3))
            lab_node.kill_daemon()
            kill_count += 1
            lab_node.up()
        wait_done(lab_node, "numbers")
        output = raw_output(lab_node, "numbers")
        assert output[1] == b"".join(b"%d\n" % number for number in range(CHUNK_COUNT * LINES_PER_CHUNK))
        assert output[2] == b"".join(b"%d\n" % number for number in range(CHUNK_COUNT))
        assert kill_count >= 2
        lab_node.down()


def disk_bytes(directory: Path) -> int:
    total_bytes = 0
    for path in directory.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # dropped by rotation in the meantime
            total_bytes += path.stat().st_blocks * 512
    return total_bytes


@pytest.mark.timing
def test_flood_is_bounded_and_does_not_affect_other_jobs_or_the_api(small_node: LabNode) -> None:
    flood_script = "yes this is one of many identical lines that flood a log | head -c 1000000000"
    start_python(small_node, "quiet", "import time\nfor n in range(200): print(n, flush=True); time.sleep(0.01)")
    small_node.start(small_node.spec("flood", "/bin/sh", "-c", flood_script))
    follower = small_node.client().stream("/jobs/flood/log/raw", {"follow": ""})
    first_part = next(follower)  # The follower then stalls.
    directory, latencies_s, peak_bytes = small_node.state_dir / "logs" / "flood", list[float](), 0
    while is_active(small_node, "flood"):
        started_s = time.monotonic()
        small_node.job("quiet")
        latencies_s.append(time.monotonic() - started_s)
        peak_bytes = max(peak_bytes, disk_bytes(directory))
    assert small_node.job("flood").status == "done"
    assert peak_bytes <= 2 * SEGMENT_BYTES + 2**20
    assert sorted(latencies_s)[len(latencies_s) // 2] < 0.25 * TIMEOUT_MULTIPLIER, latencies_s
    assert max(latencies_s) < 3.0 * TIMEOUT_MULTIPLIER, latencies_s
    wait_done(small_node, "quiet")
    assert small_node.log("quiet") == [str(number) for number in range(200)]
    messages = small_node.hostd("log", "--stream", "0", "flood").stdout
    assert re.search(r"hostd: \d+ bytes dropped by rotation", messages)
    assembler = LineAssembler()
    blocks = (block for fragment in decode([first_part, *follower]) for block in assembler.feed(fragment))
    hostd_messages = b"".join(block.data for block in blocks if block.stream == 0)
    assert re.search(rb"hostd: \d+ bytes dropped by rotation", hostd_messages)


@pytest.fixture(scope="module")
def logging_job_id(small_node: LabNode) -> str:
    script = (
        "import sys, time\nfor n in range(5):\n print('out', n, flush=True)\n time.sleep(0.01)\n"
        " print('err', n, file=sys.stderr, flush=True)\n time.sleep(0.01)\nprint('end', end='', flush=True)"
    )
    start_python(small_node, "talker", script)
    assert small_node.wait_ended("talker").status == "done"
    return "talker"


def test_log_options_filter_and_format_the_output(small_node: LabNode, logging_job_id: str) -> None:
    full_log = small_node.hostd("log", logging_job_id)
    assert full_log.stdout.splitlines() == [*(f"out {number}" for number in range(5)), "end"]
    assert full_log.stderr.splitlines() == [f"err {number}" for number in range(5)]
    assert small_node.hostd("log", "--stream", "2", "-n", "2", logging_job_id).stderr.splitlines() == ["err 3", "err 4"]
    assert small_node.hostd("log", "--raw", logging_job_id).stdout.endswith("out 4\nend")
    timestamped_output = small_node.hostd("log", "--timestamps", "-n", "1", logging_job_id).stdout
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z end\n", timestamped_output)
    assert small_node.hostd("log", "--since", timestamped_output.split()[0], logging_job_id).stdout == "end\n"
    assert small_node.hostd("log", "--since", "5m", logging_job_id).stdout == full_log.stdout
    assert small_node.hostd("log", "--since", "6", "--stream", "1", logging_job_id).stdout.splitlines()[0] == "out 1"
    result = small_node.hostd("log", "--since", "tomorrow", logging_job_id)
    assert (result.returncode, result.stdout) == (64, "")


def test_escape_sequences_are_sanitized_only_on_a_terminal(small_node: LabNode) -> None:
    text = "\x1b]0;title\x07\x1b[31mred\x1b[0m \x9b2J"
    start_python(small_node, "escapes", f"print({text!r})")
    assert small_node.wait_ended("escapes").status == "done"
    for raw_option in ([], ["--raw"]):
        assert small_node.hostd("log", *raw_option, "escapes").stdout == f"{text}\n"
        master_fd, slave_fd = pty.openpty()
        command = small_node.netns_command(sys.executable, "-m", "hostd.cli", "log", *raw_option, "escapes")
        subprocess.run(command, stdout=slave_fd, check=True, env=small_node.environment())
        os.close(slave_fd)
        assert os.read(master_fd, 4096) == b"^[]0;title^G\x1b[31mred\x1b[0m \\x9b2J\x1b[0m\r\n"
        os.close(master_fd)


def test_follower_survives_a_hostd_restart_and_gets_every_line_once(small_node: LabNode) -> None:
    start_python(small_node, "long", "import time\nfor n in range(300): print(n, flush=True); time.sleep(0.02)")
    command = small_node.netns_command(sys.executable, "-m", "hostd.cli", "log", "-f", "long")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=small_node.environment()) as follower:
        assert follower.stdout is not None
        lines = [follower.stdout.readline() for _ in range(20)]
        small_node.kill_daemon()
        small_node.up()
        lines += follower.stdout.readlines()
        assert follower.wait(30) == 0
    assert lines == [f"{number}\n" for number in range(300)]


def test_log_is_closed_when_the_job_exits(small_node: LabNode) -> None:
    small_node.start(small_node.spec("brief", "/bin/echo", "hello"))
    small_node.wait_ended("brief")

    def open_log_files() -> list[str]:
        targets = []
        for entry in Path(f"/proc/{small_node.pid}/fd").iterdir():
            try:
                targets.append(str(entry.readlink()))
            except FileNotFoundError:
                continue
        return [target for target in targets if "/logs/brief/" in target]

    wait_until("the log is closed", lambda: not open_log_files())
