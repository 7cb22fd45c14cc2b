"""`hostd stats` and `hostd top`: show the resource usage of jobs."""

from __future__ import annotations

import shutil
import sys
from collections.abc import Iterator, Sequence
from itertools import pairwise

import click
import msgspec

from discovery.kit.cli import CliCommand, WholeNumber, print_table
from discovery.kit.sanitize import write_unescaped
from discovery.text import format_bytes_short
from discovery.wire.errors import NotFound
from hostd.cli.options import complete_job_id, json_option
from hostd.cli.output import format_age, print_json
from hostd.cli.target import DaemonTarget
from hostd.types.limits import MIB
from hostd.types.stats import JobStats, NodeStats, Stats

_HEADER = ("JOB", "CPU %", "MEMORY", "LIMIT", "PIDS", "DISK R/W", "NET IN/OUT", "TEMP DISK", "LOG", "OOM", "AGE")
_CLEAR_SCREEN, _CURSOR_HOME, _CLEAR_LINE, _CLEAR_BELOW = "\x1b[2J", "\x1b[H", "\x1b[K", "\x1b[J"

_interval_option = click.option(
    "--interval",
    "interval_s",
    type=WholeNumber(1, 60),
    default=1,
    show_default=True,
    metavar="SECONDS",
    help="Time between samples.",
)


def cpu_percentages(previous: Stats, current: Stats) -> dict[str, float]:
    """Return the CPU usage between two samples by job ID, in percent of one core. The key `""` is the whole node."""
    elapsed_s = max(0.001, current.timestamp - previous.timestamp)
    previous_cpu_s = {job.id: job.usage.cpu_s for job in previous.jobs}
    used_s = {job.id: job.usage.cpu_s - previous_cpu_s.get(job.id, job.usage.cpu_s) for job in current.jobs}
    used_s[""] = current.node.cpu_s - previous.node.cpu_s
    return {key: cpu_s / elapsed_s * 100 for key, cpu_s in used_s.items()}


def _job_row(job: JobStats, cpu_percent: float) -> tuple[str, ...]:
    usage = job.usage
    return (
        job.id,
        f"{cpu_percent:.1f}",
        format_bytes_short(usage.memory_bytes),
        format_bytes_short(job.memory_limit_bytes),
        f"{usage.pids}/{job.pids_limit}",
        f"{format_bytes_short(usage.io_read_bytes)}/{format_bytes_short(usage.io_write_bytes)}",
        f"{format_bytes_short(job.network_received_bytes)}/{format_bytes_short(job.network_sent_bytes)}",
        format_bytes_short(job.temp_disk_bytes),
        format_bytes_short(job.log_bytes),
        str(usage.oom_kill_count),
        format_age(job.started_at),
    )


def _node_summary(node: NodeStats, job_count: int, cpu_percent: float) -> list[str]:
    used_bytes = node.memory_bytes - node.memory_available_bytes
    stalls = ", ".join(f"{resource} {pressure.some_s:.0f} s" for resource, pressure in node.pressure.items())
    daemons = f"hostd {node.hostd_memory_bytes // MIB} MiB, spawner {node.spawner_memory_bytes // MIB} MiB"
    return [
        f"{job_count} jobs   cpu {cpu_percent:.0f} % of {node.cpus * 100} %"
        f"   memory {format_bytes_short(used_bytes)} of {format_bytes_short(node.memory_bytes)}"
        f"   disk free {format_bytes_short(node.disk_free_bytes)} of {format_bytes_short(node.disk_bytes)}",
        f"{daemons}   netns pool {node.netns_pool_size} of {node.netns_pool_target_size}"
        + (f"   stalled since boot: {stalls}" if stalls else ""),
    ]


def _select_jobs(stats: Stats, job_ids: Sequence[str]) -> Stats:
    jobs = {job.id: job for job in stats.jobs}
    for job_id in job_ids:
        if job_id not in jobs:
            raise NotFound(f"job {job_id!r} is not running", hint="`hostd ps` lists the running jobs")
    return msgspec.structs.replace(stats, jobs=tuple(jobs[job_id] for job_id in job_ids)) if job_ids else stats


def _samples(target: DaemonTarget, interval_s: int) -> Iterator[Stats]:
    return target.client().events("/stats", Stats, {"follow": "true", "interval_s": str(interval_s)})


@click.command("stats", cls=CliCommand, example="hostd stats --follow web-1")
@click.argument("job_ids", nargs=-1, metavar="[JOB]...", shell_complete=complete_job_id)
@click.option("-f", "--follow", is_flag=True, help="Keep printing samples until interrupted.")
@_interval_option
@json_option
@click.pass_obj
def show_stats(target: DaemonTarget, job_ids: Sequence[str], follow: bool, interval_s: int, as_json: bool) -> None:
    """Show the resource usage of running jobs."""
    if as_json and not follow:
        print_json(_select_jobs(target.client().request("GET", "/stats", into=Stats), job_ids))
        return
    if as_json:
        for stats in _samples(target, interval_s):
            print(msgspec.json.encode(_select_jobs(stats, job_ids)).decode(), flush=True)
        return
    for previous, current in pairwise(_samples(target, interval_s)):
        cpu_percent = cpu_percentages(previous, current)
        print_table(_HEADER, [_job_row(job, cpu_percent[job.id]) for job in _select_jobs(current, job_ids).jobs])
        if not follow:
            break
        print(flush=True)


def render_top(previous: Stats, current: Stats, width: int, height: int) -> list[str]:
    """Return the lines of a screen of the given size: a summary of the node, then the busiest jobs."""
    cpu_percent = cpu_percentages(previous, current)
    lines = [*_node_summary(current.node, len(current.jobs), cpu_percent[""]), ""]
    jobs = sorted(current.jobs, key=lambda job: (-cpu_percent[job.id], -job.usage.memory_bytes, job.id))
    table = [_HEADER, *(_job_row(job, cpu_percent[job.id]) for job in jobs[: max(0, height - len(lines) - 1)])]
    column_widths = [max(len(row[column]) for row in table) for column in range(len(_HEADER))]
    for job_id, *values in table:
        cells = [job_id.ljust(column_widths[0]), *map(str.rjust, values, column_widths[1:])]
        lines.append("  ".join(cells))
    return [line[:width] for line in lines[:height]]


@click.command("top", cls=CliCommand, example="hostd top")
@_interval_option
@click.pass_obj
def show_top(target: DaemonTarget, interval_s: int) -> None:
    """Show a live view of the node and its busiest jobs."""
    is_terminal = sys.stdout.isatty()
    if is_terminal:
        write_unescaped(sys.stdout, _CLEAR_SCREEN)
    for previous, current in pairwise(_samples(target, interval_s)):
        if not is_terminal:
            print("\n".join(render_top(previous, current, 1000, len(current.jobs) + 10)))
            return
        size = shutil.get_terminal_size()
        lines = render_top(previous, current, size.columns, size.lines - 1)
        write_unescaped(sys.stdout, _CURSOR_HOME + "".join(f"{line}{_CLEAR_LINE}\n" for line in lines) + _CLEAR_BELOW)
