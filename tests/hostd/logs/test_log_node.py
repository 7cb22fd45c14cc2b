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

from hostd.logs.lines import Joiner
from hostd.logs.raw import decode
from hostd.logs.segments import OUTPUT
from hostd.types import Job
from tests.support.waiting import SLOWNESS, wait_until
from vagrant.lab.node import Node, node

pytestmark = pytest.mark.needs_root
SEGMENT_BYTES = 4 * 2**20


@pytest.fixture(scope="module")
def small() -> Iterator[Node]:
    """A node whose jobs keep 8 MiB of log."""
    with node(1, has_discovery=False) as made:
        made.settings["HOSTD_LOG_SEGMENT_BYTES"] = str(SEGMENT_BYTES)
        made.up()
        yield made


def python(lab: Node, job_id: str, script: str) -> Job:
    return lab.start(lab.spec(job_id, "/usr/bin/python3", "-c", script, image="system"))


def is_alive(lab: Node, job_id: str) -> bool:
    return lab.job(job_id).status in ("pending", "starting", "running")


def ended(lab: Node, job_id: str) -> None:
    wait_until(f"{job_id} has ended", lambda: not is_alive(lab, job_id), 120.0)
    assert lab.job(job_id).status == "done"


def raw(lab: Node, job_id: str) -> dict[int, bytes]:
    found: dict[int, list[bytes]] = {1: [], 2: []}
    for piece in decode(lab.caller().stream(f"/jobs/{job_id}/pieces")):
        if piece.kind == OUTPUT and piece.stream:
            found[piece.stream].append(piece.data)
    return {stream: b"".join(texts) for stream, texts in found.items()}


CHUNKS, LINES = int(1000 / SLOWNESS), 4000  # enough output to last through the kills
PRINT_NUMBERS = f"""
import os, time
def put(fd, data):
    while data:
        data = data[os.write(fd, data):]
for chunk in range({CHUNKS}):
    put(1, b"".join(b"%d\\n" % n for n in range(chunk * {LINES}, (chunk + 1) * {LINES})))
    put(2, b"%d\\n" % chunk)
    if chunk % 100 == 0:
        time.sleep(0.05)
"""


def test_killing_hostd_during_heavy_output_loses_and_repeats_no_lines() -> None:
    with node(2, has_discovery=False) as lab:
        lab.settings["HOSTD_LOG_SEGMENT_BYTES"] = str(2**30)
        lab.up()
        python(lab, "numbers", PRINT_NUMBERS)
        kills, delays = 0, random.Random(0)
        while is_alive(lab, "numbers") and kills < 4:
            time.sleep(delays.uniform(0.0, 0.3))
            lab.kill_daemon()
            kills += 1
            lab.up()
        ended(lab, "numbers")
        found = raw(lab, "numbers")
        assert found[1] == b"".join(b"%d\n" % number for number in range(CHUNKS * LINES))
        assert found[2] == b"".join(b"%d\n" % number for number in range(CHUNKS))
        assert kills >= 2
        lab.down()


def disk_bytes(folder: Path) -> int:
    found = 0
    for path in folder.glob("*"):
        with contextlib.suppress(FileNotFoundError):  # dropped by rotation in the meantime
            found += path.stat().st_blocks * 512
    return found


@pytest.mark.timing
def test_flood_is_bounded_and_does_not_affect_other_jobs_or_the_api(small: Node) -> None:
    flood = "yes this is one of many identical lines that flood a log | head -c 1000000000"
    python(small, "quiet", "import time\nfor n in range(200): print(n, flush=True); time.sleep(0.01)")
    small.start(small.spec("flood", "/bin/sh", "-c", flood))
    follower = small.caller().stream("/jobs/flood/pieces", {"follow": ""})
    begin = next(follower)  # The follower then stalls.
    folder, took_s, largest = small.state_dir / "logs" / "flood", list[float](), 0
    while is_alive(small, "flood"):
        at = time.monotonic()
        small.job("quiet")
        took_s.append(time.monotonic() - at)
        largest = max(largest, disk_bytes(folder))
    assert small.job("flood").status == "done"
    assert largest <= 2 * SEGMENT_BYTES + 2**20
    assert sorted(took_s)[len(took_s) // 2] < 0.25 * SLOWNESS, took_s
    assert max(took_s) < 3.0 * SLOWNESS, took_s
    ended(small, "quiet")
    assert small.log("quiet") == [str(number) for number in range(200)]
    told = small.hostd("log", "--stream", "0", "flood").stdout
    assert re.search(r"hostd: \d+ bytes dropped by rotation", told)
    lines = Joiner()
    blocks = (block for piece in decode([begin, *follower]) for block in lines.take(piece))
    rest = b"".join(block.data for block in blocks if block.stream == 0)
    assert re.search(rb"hostd: \d+ bytes dropped by rotation", rest)


@pytest.fixture(scope="module")
def talk(small: Node) -> str:
    script = (
        "import sys, time\nfor n in range(5):\n print('out', n, flush=True)\n time.sleep(0.01)\n"
        " print('err', n, file=sys.stderr, flush=True)\n time.sleep(0.01)\nprint('end', end='', flush=True)"
    )
    python(small, "talk", script)
    assert small.wait_ended("talk").status == "done"
    return "talk"


def test_log_command_options(small: Node, talk: str) -> None:
    everything = small.hostd("log", talk)
    assert everything.stdout.splitlines() == [*(f"out {number}" for number in range(5)), "end"]
    assert everything.stderr.splitlines() == [f"err {number}" for number in range(5)]
    assert small.hostd("log", "--stream", "2", "-n", "2", talk).stderr.splitlines() == ["err 3", "err 4"]
    assert small.hostd("log", "--raw", talk).stdout.endswith("out 4\nend")
    timed = small.hostd("log", "--timestamps", "-n", "1", talk).stdout
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z end\n", timed)
    assert small.hostd("log", "--since", timed.split()[0], talk).stdout == "end\n"
    assert small.hostd("log", "--since", "5m", talk).stdout == everything.stdout
    assert small.hostd("log", "--since", "6", "--stream", "1", talk).stdout.splitlines()[0] == "out 1"
    refused = small.hostd("log", "--since", "tomorrow", talk)
    assert (refused.returncode, refused.stdout) == (64, "")


def test_escape_sequences_are_sanitized_only_on_a_terminal(small: Node) -> None:
    text = "\x1b]0;title\x07\x1b[31mred\x1b[0m \x9b2J"
    python(small, "escapes", f"print({text!r})")
    assert small.wait_ended("escapes").status == "done"
    for raw_option in ([], ["--raw"]):
        assert small.hostd("log", *raw_option, "escapes").stdout == f"{text}\n"
        ours, theirs = pty.openpty()
        command = small.inside(sys.executable, "-m", "hostd.cli", "log", *raw_option, "escapes")
        subprocess.run(command, stdout=theirs, check=True, env=small.environment())
        os.close(theirs)
        assert os.read(ours, 4096) == b"^[]0;title^G\x1b[31mred\x1b[0m \\x9b2J\x1b[0m\r\n"
        os.close(ours)


def test_follower_survives_a_hostd_restart_and_gets_every_line_once(small: Node) -> None:
    python(small, "long", "import time\nfor n in range(300): print(n, flush=True); time.sleep(0.02)")
    command = small.inside(sys.executable, "-m", "hostd.cli", "log", "-f", "long")
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=small.environment()) as following:
        assert following.stdout is not None
        lines = [following.stdout.readline() for _ in range(20)]
        small.kill_daemon()
        small.up()
        lines += following.stdout.readlines()
        assert following.wait(30) == 0
    assert lines == [f"{number}\n" for number in range(300)]


def test_log_is_closed_when_the_job_exits(small: Node) -> None:
    small.start(small.spec("brief", "/bin/echo", "hello"))
    small.wait_ended("brief")

    def held() -> list[str]:
        targets = []
        for entry in Path(f"/proc/{small.pid}/fd").iterdir():
            try:
                targets.append(str(entry.readlink()))
            except FileNotFoundError:
                continue
        return [target for target in targets if "/logs/brief/" in target]

    wait_until("the log is closed", lambda: not held())
