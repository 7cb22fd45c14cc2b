"""Shared helpers for the tests in tests/hostd/host."""

from __future__ import annotations

import os
import re

from msgspec.structs import replace

from hostd.types.jobs import Job
from hostd.types.limits import MIB
from hostd.types.stats import NodeStats, Pressure, RouteStats
from tests.hostd.stand_in import make_job

NODE_STATS = NodeStats(
    cpus=2,
    cpu_s=10.0,
    memory_bytes=8 << 30,
    memory_available_bytes=6 << 30,
    disk_bytes=1 << 40,
    disk_free_bytes=1 << 39,
    netns_pool_size=3,
    netns_pool_target_size=4,
    hostd_memory_bytes=40 * MIB,
    hostd_cpu_s=1.0,
    spawner_memory_bytes=8 * MIB,
    spawner_cpu_s=0.5,
    pressure={"cpu": Pressure(some_s=1.5, full_s=0.0)},
)
SAMPLE_PATTERN = re.compile(r'([a-zA-Z_:][a-zA-Z0-9_:]*)(?:\{((?:[a-z_]+="(?:[^"\\\n]|\\["\\n])*",?)*)\})? (\S+)')


def parse_metrics(text: str) -> dict[str, float]:
    """Parse the text format strictly: each family has one TYPE line, followed by its samples, with no duplicates."""
    samples: dict[str, float] = {}
    kinds: dict[str, str] = {}
    current_family = ""
    assert text.endswith("\n")
    for line in text[:-1].split("\n"):
        if line.startswith("# HELP "):
            assert line.split(" ", 3)[3]
        elif line.startswith("# TYPE "):
            _, _, current_family, kind = line.split(" ")
            assert kind in ("gauge", "counter", "histogram")
            assert current_family not in kinds
            kinds[current_family] = kind
        else:
            match = SAMPLE_PATTERN.fullmatch(line)
            assert match is not None, line
            family = re.sub("_(bucket|sum|count)$", "", match[1]) if kinds[current_family] == "histogram" else match[1]
            assert family == current_family
            key = match[1] + (f"{{{match[2]}}}" if match[2] else "")
            assert key not in samples
            samples[key] = float(match[3])
    return samples


def routes(count: int) -> list[RouteStats]:
    route = RouteStats(
        app="shop",
        app_id="id",
        route=f"renamed-{count}.test",
        route_id="route",
        request_count=count,
        active_count=0,
        response_counts={"5xx": count // 10},
        error_counts={},
        received_bytes=0,
        sent_bytes=0,
        response_time_s=0.02,
    )
    return [route]


def router_job(id: str, started_at: int, app: str = "router", *, has_host_network: bool = True) -> Job:
    job = make_job(id, labels={"app_name": app}, has_host_network=has_host_network)
    return replace(job, is_up=True, started_at=started_at, pid=os.getpid())
