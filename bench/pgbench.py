"""Compare PostgreSQL's throughput through the app's URL with a direct connection, on three lab nodes."""

from __future__ import annotations

import random
import re
import statistics
from functools import partial

from bench.databases import SharedPostgres, three_node_lab, wait_for
from bench.measure import Row, interleave, row
from bench.support.patroni import start_job
from controller.appliances.providers.postgres.client import BIN_DIR
from hostd.types.jobs import Job

SCALE = 10
OPTIONS = ("--client=8", "--jobs=2", "--time=1", "--no-vacuum")
"""The machine's speed drifts within seconds, so many short pairs of rounds are more precise than a few long ones."""
SCRIPTS = {"pgbench_select": "select-only", "pgbench_url": "tpcb-like"}


def median_interval(values: list[float]) -> tuple[float, float]:
    """Return the 95 % confidence interval of the median, by the percentile bootstrap."""
    rng = random.Random(1)
    medians = [statistics.median(rng.choices(values, k=len(values))) for _ in range(2000)]
    low, *_, high = statistics.quantiles(medians, n=40)
    return low, high


def compare_connections(server: SharedPostgres, rounds: int) -> list[Row]:
    primary = server.wait_until_healthy()
    wait_for("the first backup has passed its test restore", server.has_verified_backup)
    node, primary_job = server.standby_node(primary), server.member_job(primary)
    job_id = start_job(node, server.member_job(node).spec.layers, "sleep", "infinity")
    wait_for("the client job runs", lambda: node.request("api/hostd.sock", f"/jobs/{job_id}", Job).is_up)
    direct_url, count = re.subn(r"@[^/]+/", f"@{primary_job.host_ip}:{primary_job.ports[0]}/", server.url)
    assert count == 1
    pgbench = partial(node.run, "hostd", "exec", job_id, "--", str(BIN_DIR / "pgbench"))
    pgbench("--initialize", "--init-steps=dtGvp", f"--scale={SCALE}", server.url)

    def transactions_per_s(script: str, url: str) -> float:
        (rate,) = re.findall(r"^tps = ([\d.]+)", pgbench(*OPTIONS, f"--builtin={script}", url), re.MULTILINE)
        return float(rate)

    rows, urls = [], {"url": server.url, "direct": direct_url}
    for name, script in SCRIPTS.items():
        samples = interleave({arm: partial(transactions_per_s, script, url) for arm, url in urls.items()}, rounds)
        low, high = median_interval([a / b for a, b in zip(samples["url"], samples["direct"], strict=True)])
        print(f"{name}: the ratio's 95 % confidence interval is {low:.3f} to {high:.3f}", flush=True)
        rows.append(row(name, samples["url"], samples["direct"], "direct connection", "tx/s"))
    return rows


def measure(rounds: int) -> list[Row]:
    with three_node_lab() as lab:
        return compare_connections(SharedPostgres(lab), rounds)
