"""Each measurement reaches the metric and the column of its name."""

from __future__ import annotations

import asyncio
import json
import os

from msgspec.structs import replace

from discovery import clock
from hostd.host import metrics
from hostd.host.job_counters import JobCounters
from hostd.host.usage import collect_stats
from hostd.runtime.cgroup.tree import LimitEvents
from hostd.types.limits import MIB, Resources
from hostd.types.stats import JobStats, Pressure, Stats, Usage
from tests.hostd.cli.support import event_stream, last_line
from tests.hostd.daemon_support import open_host, write_cgroup
from tests.hostd.host.support import NODE_STATS, parse_metrics, routes
from tests.hostd.stand_in import StandInNode, make_job

JOB_STATS = JobStats(
    id="web", memory_limit_bytes=11, pids_limit=12, started_at=13, restarts=14, network_received_bytes=15,
    network_sent_bytes=16, log_bytes=17, log_dropped_bytes=18, temp_disk_bytes=19, temp_disk_limit_bytes=20,
    pressure={"io": Pressure(some_s=21, full_s=22)},
    usage=Usage(
        memory_bytes=1, cpu_s=2, cpu_throttled_s=3, pids=4, io_read_bytes=5, io_write_bytes=6, io_read_ops=7,
        io_write_ops=8, oom_kill_count=9, refused_fork_count=10,
    ),
)  # fmt: skip
STATS = Stats(timestamp=1, node=NODE_STATS, jobs=(JOB_STATS,))


def test_each_metric_has_its_own_value() -> None:
    route = replace(
        routes(30)[0], route="r", active_count=2, received_bytes=4, sent_bytes=5, error_counts={"connect": 6}
    )
    text = metrics.render(STATS, [], [replace(route, latency_counts=(3, 4))]).decode()
    job_names = (
        "memory_bytes cpu_seconds_total cpu_throttled_seconds_total pids io_read_bytes_total io_write_bytes_total "
        "io_reads_total io_writes_total oom_kills_total forks_refused_total memory_limit_bytes pids_limit "
        "start_time_seconds restarts network_receive_bytes_total network_transmit_bytes_total log_bytes_total "
        "log_dropped_bytes_total temp_disk_bytes temp_disk_limit_bytes"
    )
    expected = {
        **{f'job_{name}{{job_id="web"}}': value for value, name in enumerate(job_names.split(), 1)},
        'job_pressure_waiting_seconds_total{job_id="web",kind="some",resource="io"}': 21,
        'job_pressure_waiting_seconds_total{job_id="web",kind="full",resource="io"}': 22,
        "node_cpus": 2,
        "node_cpu_seconds_total": 10,
        "node_memory_bytes": 8 << 30,
        "node_memory_available_bytes": 6 << 30,
        "node_disk_bytes": 1 << 40,
        "node_disk_free_bytes": 1 << 39,
        "node_network_pool": 3,
        "node_network_pool_target": 4,
        'process_resident_memory_bytes{process="hostd"}': 40 * MIB,
        'process_resident_memory_bytes{process="spawner"}': 8 * MIB,
        'process_cpu_seconds_total{process="hostd"}': 1,
        'process_cpu_seconds_total{process="spawner"}': 0.5,
        'route_requests_total{app="shop",route="r"}': 30,
        'route_active_requests{app="shop",route="r"}': 2,
        'route_receive_bytes_total{app="shop",route="r"}': 4,
        'route_transmit_bytes_total{app="shop",route="r"}': 5,
        'route_response_time_seconds{app="shop",route="r"}': 0.02,
        'route_response_duration_seconds_bucket{app="shop",le="0.001",route="r"}': 7,
        'route_errors_total{app="shop",route="r",stage="connect"}': 6,
    }
    samples = parse_metrics(text)
    assert {name: samples[f"hostd_{name}"] for name in expected} == expected
    assert "# TYPE hostd_job_io_reads_total counter" in text
    assert b"hostd_router_up 1" in metrics.render(STATS, [], [])


async def test_launches_ends_and_restarts_are_counted(stand_in: StandInNode) -> None:
    records, counters = (await open_host(stand_in)).records, JobCounters()
    stand_in.start(counters.follow(records))
    await asyncio.sleep(1)
    await records.add(make_job("other"))
    first = await records.add(make_job("first"))
    await records.change("first", "started", created_at=clock.now_s() - 7)
    await records.change("first", "ended", end_reason="oom")
    await records.add(make_job("second"), predecessor=first)
    await records.change("second", "ended")
    await asyncio.sleep(1)
    samples = parse_metrics(metrics.render(STATS, counters.readings()).decode())
    names = (
        "restarts_total",
        'jobs_ended_total{reason="oom"}',
        'jobs_ended_total{reason="unknown"}',
        "launch_seconds_sum",
    )
    assert [round(samples[f"hostd_{name}"]) for name in names] == [1, 1, 1, 7]


async def test_job_stats_combine_the_record_the_cgroup_and_the_log(stand_in: StandInNode) -> None:
    context = await open_host(stand_in)
    records, limits = context.records, Resources(memory_bytes=11, pids_max=12)
    await records.add(replace(make_job("web", resources=limits), started_at=13), restart_count=14)
    await records.add(make_job("new"))
    await records.add(make_job("ended", "done"))
    write_cgroup(
        stand_in,
        "jobs/web",
        {"cpu.stat": "throttled_usec 3000000", "io.pressure": "some total=21000000\nfull total=22000000"},
    )
    context.logs.open("web").append(1, b"x" * 17)
    stats = await collect_stats(
        context, lambda _: LimitEvents(oom_kill_count=9, refused_fork_count=10), include_pressure=True
    )
    usage = Usage(cpu_throttled_s=3, oom_kill_count=9, refused_fork_count=10)
    assert stats.jobs[0] == replace(
        JOB_STATS,
        usage=usage,
        network_received_bytes=0,
        network_sent_bytes=0,
        log_dropped_bytes=0,
        temp_disk_bytes=0,
        temp_disk_limit_bytes=0,
        anon_memory_bytes=0,
    )
    stats = await collect_stats(context, lambda _: LimitEvents(), include_pressure=False)
    new = JobStats(id="new", usage=Usage(), memory_limit_bytes=1024 * MIB, pids_limit=1024, anon_memory_bytes=0)
    assert stats.jobs[1:] == (new,)
    node = stats.node
    assert (node.cpus, node.netns_pool_size, node.netns_pool_target_size) == (os.cpu_count(), 0, 4)
    assert node.memory_bytes > node.memory_available_bytes > MIB
    assert node.disk_bytes > node.disk_free_bytes > MIB
    assert node.hostd_memory_bytes > node.hostd_cpu_s > node.spawner_memory_bytes == node.spawner_cpu_s == 0


async def test_stats_and_top_show_each_value_in_its_column(stand_in: StandInNode) -> None:
    busy = replace(JOB_STATS, started_at=0, usage=replace(JOB_STATS.usage, cpu_s=3))
    later = Stats(timestamp=3, node=replace(NODE_STATS, cpu_s=13), jobs=(busy, replace(busy, id="other")))
    stand_in.api.responses["GET /stats"] = lambda: event_stream(STATS, later, later)
    output = (await stand_in.hostd("stats web --interval 5")).stdout
    assert list(map(last_line, output.splitlines()[1:])) == ["web|50.0|1B|11B|4/12|5B/6B|15B/16B|19B|17B|9|-"]
    assert stand_in.api.requests == ["GET /stats?follow=true&interval_s=5"]
    assert (await stand_in.hostd("stats --follow")).stdout.count("other") == 2
    output = (await stand_in.hostd("stats --follow --json web")).stdout
    assert [len(json.loads(line)["jobs"]) for line in output.splitlines()] == [1, 1, 1]
    assert (await stand_in.hostd("top")).stdout.splitlines()[:-4] == [
        "2 jobs   cpu 150 % of 200 %   memory 2.0G of 8.0G   disk free 512G of 1.0T",
        "hostd 40 MiB, spawner 8 MiB   netns pool 3 of 4   stalled since boot: cpu 2 s",
    ]
