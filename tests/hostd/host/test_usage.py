"""Resource usage measurement, and its output as a table, in `hostd top`, as JSON and as Prometheus metrics."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest

from discovery.text import format_bytes_short
from hostd.cli.stats import cpu_percentages, render_top
from hostd.host import metrics
from hostd.host.job_counters import JobCounters
from hostd.host.usage import cpu_busy_s, link_bytes, process_usage
from hostd.runtime.cgroup.tree import read_pressure
from hostd.types.limits import MIB
from hostd.types.stats import JobStats, Pressure, RouteStats, Stats, Usage
from tests.hostd.host.support import NODE_STATS, parse_metrics
from tests.support.waiting import wait_until
from vagrant.lab.node import LabNode, up_node


def make_job_stats(job_id: str, cpu_s: float, log_bytes: int = 0) -> JobStats:
    usage = Usage(cpu_s=cpu_s, pids=2)
    return JobStats(id=job_id, usage=usage, memory_limit_bytes=256 * MIB, pids_limit=100, log_bytes=log_bytes)


# Prometheus metrics


def test_metrics_are_well_formed_and_values_are_escaped() -> None:
    counters = JobCounters()
    for duration_s in (0.004, 0.02, 99.0):
        counters.launch_duration_s.observe(duration_s)
    counters.ended_counts['a "quoted"\n\\ reason'] += 2
    stats = Stats(
        timestamp=1.0, node=NODE_STATS, jobs=(make_job_stats("a", 1.25, log_bytes=7), make_job_stats("b", 2.5))
    )
    route = RouteStats(
        app="shop",
        route="shop.test/a'b",
        request_count=3,
        active_count=0,
        response_counts={"5xx": 1},
        error_counts={"connect": 1},
        received_bytes=5,
        sent_bytes=6,
        response_time_s=None,
    )
    assert parse_metrics(metrics.render(stats, counters.readings()).decode())["hostd_router_up"] == 0
    samples = parse_metrics(metrics.render(stats, counters.readings(), [route]).decode())
    assert samples['hostd_route_responses_total{app="shop",code="5xx",route="shop.test/a\'b"}'] == 1
    assert not [name for name in samples if name.startswith("hostd_route_response_time")]
    assert samples['hostd_job_cpu_seconds_total{job_id="a"}'] == 1.25
    assert samples['hostd_job_log_bytes_total{job_id="a"}'] == 7
    assert samples["hostd_node_jobs"] == 2
    assert samples['hostd_jobs_ended_total{reason="a \\"quoted\\"\\n\\\\ reason"}'] == 2
    assert samples['hostd_node_pressure_waiting_seconds_total{kind="some",resource="cpu"}'] == 1.5
    assert samples['hostd_launch_seconds_bucket{le="0.005"}'] == 1
    assert samples['hostd_launch_seconds_bucket{le="0.025"}'] == 2
    assert samples['hostd_launch_seconds_bucket{le="30.0"}'] == 2
    assert samples['hostd_launch_seconds_bucket{le="+Inf"}'] == samples["hostd_launch_seconds_count"] == 3


# Kernel files


def test_proc_files_are_parsed() -> None:
    text = (
        "Inter-|   Receive                                                |  Transmit\n"
        " face |bytes    packets errs drop fifo frame compressed multicast|bytes    packets errs\n"
        "    lo: 100 1 0 0 0 0 0 0 200 1 0 0 0 0 0 0\nhostd0-1:5 1 0 0 0 0 0 0 6 1 0 0 0 0 0 0\n"
    )
    assert link_bytes(text) == {"lo": (100, 200), "hostd0-1": (5, 6)}
    ticks_per_s = os.sysconf("SC_CLK_TCK")
    assert cpu_busy_s("cpu  1 2 3 1000 1000 4 5 6 7 8\ncpu0 1\n") == pytest.approx(21 / ticks_per_s)
    memory_bytes, cpu_s = process_usage(os.getpid())
    assert memory_bytes > MIB
    assert cpu_s > 0
    assert process_usage(2**22 + 1) == (0, 0.0)


def test_host_pressure_is_read_from_files_without_a_suffix(tmp_path: Path) -> None:
    (tmp_path / "io").write_text("some avg10=0.00 total=2500000\nfull avg10=0.00 total=1000000\n")
    assert read_pressure(str(tmp_path)) == {"io": Pressure(some_s=2.5, full_s=1.0)}


# Terminal output


def test_sizes_fit_a_column() -> None:
    sizes = (0, 999, 1000, 1 << 20, 150 << 20, 1 << 30, 5 << 50)
    assert [format_bytes_short(size) for size in sizes] == ["0B", "999B", "1.0K", "1.0M", "150M", "1.0G", "5120T"]


def test_top_sorts_by_cpu_and_fits_the_terminal() -> None:
    first_sample = Stats(
        timestamp=10.0, node=NODE_STATS, jobs=(make_job_stats("lazy", 1.0), make_job_stats("busy", 1.0))
    )
    node_stats = msgspec.structs.replace(NODE_STATS, cpu_s=12.0)
    second_sample = Stats(
        timestamp=12.0,
        node=node_stats,
        jobs=(make_job_stats("lazy", 1.0), make_job_stats("new", 5.0), make_job_stats("busy", 2.0)),
    )
    assert cpu_percentages(first_sample, second_sample) == {"lazy": 0.0, "busy": 50.0, "new": 0.0, "": 100.0}
    lines = render_top(first_sample, second_sample, 200, 50)
    assert [line.split()[0] for line in lines[3:]] == ["JOB", "busy", "lazy", "new"]
    small_screen = render_top(first_sample, second_sample, 20, 5)
    assert len(small_screen) == 5
    assert all(len(line) <= 20 for line in small_screen)


# On a real node


@pytest.fixture(scope="module")
def node() -> Iterator[LabNode]:
    with up_node(has_discovery=False) as running_node:
        yield running_node


BUSY_SCRIPT = (
    "import os, sys, time\n"
    "x = bytearray(32 << 20)\n"
    "print('x' * 1000, flush=True)\n"
    "open('/file', 'wb').write(x)\n"
    "end = time.process_time() + 0.3\n"
    "while time.process_time() < end: pass\n"
    "os.system('python3 -m http.server $PORT')\n"
)


@pytest.mark.needs_root
def test_busy_job_is_measured(node: LabNode) -> None:
    spec = node.web("worker")
    node.start(msgspec.structs.replace(spec, args=("/usr/bin/python3", "-c", BUSY_SCRIPT)))
    wait_until("the job is running", lambda: node.job("worker").status == "running", 120)
    running_job = node.wait_up("worker")
    address = f"http://{running_job.host_ip}:{running_job.ports[0]}/"
    for _ in range(3):
        node.curl(address)

    def stats_with_activity() -> JobStats | None:
        stats = node.client().request("GET", "/stats", into=Stats)
        worker_stats = next(job for job in stats.jobs if job.id == "worker")
        return worker_stats if worker_stats.usage.cpu_s > 0.3 and worker_stats.network_sent_bytes > 600 else None

    job_stats = wait_until("the stats show the job's CPU time and traffic", stats_with_activity)
    assert 32 * MIB < job_stats.usage.memory_bytes < job_stats.memory_limit_bytes
    assert job_stats.usage.pids >= 2
    assert job_stats.log_bytes >= 1000
    assert job_stats.network_received_bytes > 100
    assert job_stats.temp_disk_bytes >= 32 * MIB
    text = subprocess.run(
        node.netns_command(
            "curl", "-sS", "--unix-socket", str(node.run_dir / "api/hostd.sock"), "http://hostd/metrics"
        ),
        capture_output=True,
        text=True,
        check=True,
    ).stdout
    samples = parse_metrics(text)
    assert samples['hostd_job_memory_bytes{job_id="worker"}'] > 32 * MIB
    assert samples["hostd_launch_seconds_count"] >= 1
    assert samples["hostd_node_network_pool_target"] == 4
    assert samples["hostd_node_memory_bytes"] > 0
    node.stop("worker")
    text = node.hostd("stats", "--json").stdout
    assert msgspec.json.decode(text, type=Stats).jobs == ()


@pytest.mark.needs_root
def test_stats_and_top_print_tables(node: LabNode) -> None:
    node.start(node.spec("sleeper", "/bin/sleep", "600"))
    wait_until("the job is running", lambda: node.job("sleeper").status == "running")
    for args in (("stats",), ("stats", "sleeper"), ("top",)):
        result = node.hostd(*args)
        assert result.returncode == 0, result.stderr
        assert any(line.startswith("sleeper ") for line in result.stdout.splitlines()), result.stdout
    assert node.hostd("stats", "no-such-job").returncode == 66
    assert node.hostd("top", "--interval", "0").returncode == 64
    command = node.netns_command(sys.executable, "-m", "hostd.cli", "stats", "--follow", "--json")
    with subprocess.Popen(command, stdout=subprocess.PIPE, env=node.environment()) as follower:
        assert follower.stdout is not None
        samples = [msgspec.json.decode(follower.stdout.readline(), type=Stats) for _ in range(2)]
        follower.terminate()
    assert samples[0].timestamp < samples[1].timestamp
    node.stop("sleeper")


@pytest.mark.needs_root
def test_replacement_spawner_is_measured(node: LabNode) -> None:
    pid_file = node.run_dir / "spawner.pid"
    old_pid = int(pid_file.read_text())
    os.kill(old_pid, signal.SIGKILL)
    wait_until("a new spawner has started", lambda: pid_file.read_text().strip() not in ("", str(old_pid)), 60)

    def has_spawner_memory() -> bool:
        return node.client().request("GET", "/stats", into=Stats).node.spawner_memory_bytes > MIB

    wait_until("the stats show the new spawner's memory", has_spawner_memory)
