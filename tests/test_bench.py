"""Checks on the benchmarks that do not require running them."""

from __future__ import annotations

import ast
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from bench import idle
from bench.main import BENCHMARKS, ROOT
from bench.report import SECTIONS
from bench.support.sched_trace import attribute_s

CHILD_CPU_S = 0.2
CHILD_SCRIPT = f"""
import os, time
while time.process_time() < {CHILD_CPU_S}:
    pass
print(os.getpid(), flush=True)
input()
"""
# Like the activator, this process starts a child on request and reaps it.
PARENT_SCRIPT = f"""
import subprocess, sys
print(0, flush=True)
while sys.stdin.readline():
    subprocess.run([sys.executable, "-S", "-c", {CHILD_SCRIPT!r}])
    print(0, flush=True)
"""


def imported_packages(path: Path) -> set[str]:
    modules: set[str] = set()
    for node in ast.walk(ast.parse(path.read_text())):
        if isinstance(node, ast.Import):
            modules.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            modules.add(node.module)
    return {module.partition(".")[0] for module in modules}


def test_benchmarks_and_lab_do_not_import_tests() -> None:
    paths = [*(ROOT / "bench").rglob("*.py"), *(ROOT / "vagrant" / "lab").rglob("*.py")]
    assert paths
    assert not [path for path in paths if imported_packages(path) & {"tests", "pytest"}]


def test_report_describes_every_row() -> None:
    measured_rows = {name for benchmark in BENCHMARKS.values() for name in benchmark.rows}
    assert measured_rows == {name for section in SECTIONS.values() for name in section}


def test_runner_lists_every_benchmark_module() -> None:
    modules = {path.stem for path in (ROOT / "bench").glob("*.py") if "\ndef measure(" in path.read_text()}
    assert modules == set(BENCHMARKS)


@pytest.fixture
def parent() -> Iterator[subprocess.Popen[str]]:
    command = [sys.executable, "-S", "-c", PARENT_SCRIPT]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1) as process:
        assert process.stdout
        process.stdout.readline()
        yield process


def toggle_child(parent: subprocess.Popen[str]) -> int:
    """Start a child and return its pid once it has used `CHILD_CPU_S`. If a child is running, end it instead."""
    assert parent.stdin
    assert parent.stdout
    parent.stdin.write("\n")
    return int(parent.stdout.readline())


@pytest.mark.parametrize(
    ("is_running_before", "toggle_count", "expected_s"),
    [(True, 1, 0), (True, 3, CHILD_CPU_S), (False, 1, CHILD_CPU_S), (False, 2, CHILD_CPU_S)],
    ids=["ends", "ends-and-runs-again", "starts", "starts-and-ends"],
)
def test_cpu_time_of_short_lived_process_is_counted_once(
    parent: subprocess.Popen[str],
    monkeypatch: pytest.MonkeyPatch,
    is_running_before: bool,
    toggle_count: int,
    expected_s: float,
) -> None:
    processes = [idle.PlatformProcess(parent.pid, "parent")]
    if is_running_before:
        processes.append(idle.PlatformProcess(toggle_child(parent), "child"))
    fake_time = SimpleNamespace(monotonic=lambda: 0.0)

    def pass_one_second(_: float) -> None:
        for _count in range(toggle_count):
            toggle_child(parent)
        fake_time.monotonic = lambda: 1.0

    monkeypatch.setattr(idle, "time", fake_time)
    monkeypatch.setattr(idle, "interruptible_sleep", pass_one_second)
    used_s = sum(idle.measure_cpu_percent(processes)) / 100
    assert used_s == pytest.approx(expected_s, abs=CHILD_CPU_S / 2)


def test_measurement_fails_if_no_measured_process_inherits_the_cpu_time(
    parent: subprocess.Popen[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    child = idle.PlatformProcess(toggle_child(parent), "child")
    monkeypatch.setattr(idle, "interruptible_sleep", lambda _: toggle_child(parent))
    with pytest.raises(RuntimeError, match=str(child.pid)):
        idle.measure_cpu_percent([child])


def test_process_that_has_ended_uses_no_memory(parent: subprocess.Popen[str]) -> None:
    child = idle.PlatformProcess(toggle_child(parent), "child")
    assert child.pss_mib() > 0
    toggle_child(parent)
    assert child.pss_mib() == 0
    assert not list(idle.descendants(child.pid))


def test_waiting_time_is_attributed_to_whatever_holds_the_cpu() -> None:
    names = {1: "probe-client", 2: "hog", 3: "kworker/u8:1", 4: "python"}

    def switch(pid: int, state: str, next_pid: int) -> tuple[int, str]:
        previous = f"prev_comm={names[pid]} prev_pid={pid} prev_prio=120 prev_state={state}"
        return pid, f"sched_switch: {previous} ==> next_comm={names[next_pid]} next_pid={next_pid} next_prio=120"

    events = {
        0: switch(1, "S", 2),
        1: (2, "sched_wakeup: comm=probe-client pid=1 prio=120 target_cpu=000"),
        3: (2, "mm_vmscan_memcg_reclaim_begin: order=0"),
        5: switch(2, "R", 3),
        8: switch(3, "I", 4),
        12: switch(4, "S", 1),
        17: (1, "contention_begin: 0 (flags=MUTEX)"),
        30: (1, "contention_end: 0 (ret=0)"),
    }
    lines = [f"{names[pid]}-{pid}  [000] d..2.  {at_s}.000000: {text}" for at_s, (pid, text) in events.items()]
    expected = {"run queue": 1, "reclaim": 2, "writeback": 3, "log path": 4, "running": 5, "locks": 6}
    assert attribute_s(lines, [(2, 20), (21, 24)], hostd_pid=4) == pytest.approx(expected)
