"""Present the history to a developer."""

from __future__ import annotations

import itertools
import subprocess
import textwrap
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from discovery import clock
from tests.production.history import ALL_APPS, PROJECT, STORES, ProductionHistory
from vagrant.lab.machine import Machine

EVENT_COUNT_MAX = 40


def _events(history: ProductionHistory) -> Iterator[tuple[float, str]]:
    """Yield each event. The first line of its text is a summary."""
    for number, step in enumerate(history.steps):
        excused = "".join(f"\n{' ' * 12}known fault ({item.check}): {item.message}" for item in step.excused)
        yield step.started_at, f"step {number}: {step.text}{excused}"
    for command in history.commands:
        result = f"status {command.status} after {command.ended_at - command.started_at:.0f} s"
        yield command.started_at, f"$ {command.line} ({result})\n{textwrap.indent(command.output, ' ' * 12)}"
    for item in history.interruptions:
        yield item.started_at, f"{'fault' if item.is_fault else 'announced'}: {item.cause}"
    for alert in history.alerts:
        yield alert.at, f"alert {alert.event}: {alert.text}"
    for _, (reading, *_) in itertools.groupby(history.readings, lambda item: (item.app_states, item.findings)):
        details = "".join(f"\n{' ' * 12}{item['message']} {item['hint']}" for item in reading.findings)
        yield reading.at, f"apps: {reading.app_states}, doctor: {[item['kind'] for item in reading.findings]}{details}"
    for app in ALL_APPS:
        for has_failed, group in itertools.groupby(
            (v for v in history.visits if v.app == app), lambda v: bool(v.error)
        ):
            visits = list(group)
            if has_failed:
                duration_s, errors = visits[-1].ended_at - visits[0].started_at, {visit.error for visit in visits}
                yield visits[0].started_at, f"{len(visits)} visits to the {app} fail in {duration_s:.0f} s: {errors}"


def _entries(history: ProductionHistory, since_at: float = 0) -> list[str]:
    events = sorted(event for event in _events(history) if event[0] >= since_at)
    return [f"{time.strftime('%T', time.gmtime(at))}  {text.rstrip()}" for at, text in events]


def describe_step(history: ProductionHistory, known_faults: Sequence[str]) -> str:
    step = history.steps[-1]
    verdict = ["FAILED" if step.violations else "ok", *(f"known fault {name}" for name in known_faults)]
    return f"{len(history.steps) - 1:3}  {step.text:38}{clock.now_s() - step.started_at:4.0f} s  {', '.join(verdict)}"


def longest_interruption_s(history: ProductionHistory, app: str, since_at: float) -> float:
    """Return the longest time between two successful visits to an app."""
    successes = (visit.ended_at for visit in history.visits if visit.app == app and not visit.error)
    times = [since_at, *sorted(at for at in successes if at > since_at)]
    return max(later - earlier for earlier, later in itertools.pairwise(times))


def describe_run(history: ProductionHistory) -> str:
    error_count = sum(bool(visit.error) for visit in history.visits)
    write_count = sum(visit.action in (*STORES, PROJECT) and not visit.error for visit in history.visits)
    return (
        f"{len(history.steps) - 1} steps passed in {(clock.now_s() - history.steps[0].started_at) / 60:.1f} min: "
        f"{len(history.visits)} visits, {write_count} acknowledged writes, {error_count} excused errors"
    )


def describe_failure(history: ProductionHistory, log_dir: Path) -> str:
    step = history.steps[-1]
    events = [entry.splitlines()[0][:200] for entry in _entries(history, step.started_at)]
    if len(events) > EVENT_COUNT_MAX:
        events[EVENT_COUNT_MAX // 2 : -EVENT_COUNT_MAX // 2] = ["..."]
    violations = [f"Broken promise ({item.check}): {item.message}" for item in dict.fromkeys(step.violations)]
    return "\n".join(["", *events, "", *violations, "", f"All output and the nodes' logs are in {log_dir}."])


def save_logs(history: ProductionHistory, nodes: Sequence[Machine], log_dir: Path) -> None:
    log_dir.mkdir(mode=0o700, parents=True, exist_ok=True)  # The commands print the lab's keys.
    (log_dir / "timeline.log").write_text("\n".join(_entries(history)) + "\n")
    for node in (node for node in nodes if node.pid):
        with (log_dir / f"{node.name}.log").open("w") as file:
            script = "tail -c 1M /var/log/hostd.log *.log logs/*/*.data"
            subprocess.run(node.command("sh", "-c", script, cwd="/var/lib/hostd"), stdout=file, stderr=file, timeout=60)
