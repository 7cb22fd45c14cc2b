"""Compare the memory of an idle node with PostgreSQL and Valkey with that of release 1.0.0. Both run at the same time.

Some processes run only on demand, so each figure is the mean over their longest period.
"""

from __future__ import annotations

import tempfile
import time
from collections import defaultdict
from pathlib import Path

from bench.idle import interruptible_sleep, platform_processes, read_proc_file, running_platform
from bench.measure import BASELINE_RELEASE, Row, row
from discovery.kit.activator import CLEANUP_INTERVAL_S
from vagrant.lab.releases import export_release
from vagrant.lab.sandbox import Sandbox

SETTLE_S, SAMPLE_INTERVAL_S = 90.0, 5.0
ENGINES = ("postgres", "valkey-server", "haproxy")


def own_memory_mib(lab: Sandbox) -> dict[str, float]:
    """Return the PSS of each component, without the database servers and HAProxy."""
    usage = defaultdict[str, float](float)
    for process in platform_processes(lab):
        if read_proc_file(process.pid, "comm").strip() not in ENGINES:
            usage[process.name] += process.pss_mib()
    return usage


def mean_memory_mib(labs: tuple[Sandbox, ...]) -> list[dict[str, float]]:
    samples: dict[int, list[dict[str, float]]] = defaultdict(list)
    deadline_s = time.monotonic() + CLEANUP_INTERVAL_S
    while time.monotonic() < deadline_s:
        interruptible_sleep(SAMPLE_INTERVAL_S)
        for index, lab in enumerate(labs):
            samples[index].append(own_memory_mib(lab))
    return [
        {name: sum(item.get(name, 0) for item in items) / len(items) for name in set().union(*items)}
        for _, items in sorted(samples.items())
    ]


def measure(_: int) -> list[Row]:
    """Print the memory per component, and return the rows `database_node_pss` and `valkey_pss`."""
    with (
        tempfile.TemporaryDirectory(prefix="hostd-release-") as directory,
        running_platform(export_release(BASELINE_RELEASE, Path(directory)), "b") as baseline,
        running_platform() as current,
    ):
        for lab in (current, baseline):
            lab.run("flynn", "create", "shop")
            for provider in ("postgres", "redis"):
                lab.run("flynn", "-a", "shop", "resource", "add", provider)
        interruptible_sleep(SETTLE_S)
        usages = mean_memory_mib((current, baseline))
    for title, usage in zip(("now", BASELINE_RELEASE), usages, strict=True):
        print(f"database_memory: {title}:", ", ".join(f"{name} {mib:.1f}" for name, mib in sorted(usage.items())))
    totals_mib = [[sum(usage.values())] for usage in usages]
    valkeys_mib = [[sum(mib for name, mib in usage.items() if name.startswith("redis"))] for usage in usages]
    return [
        row("database_node_pss", totals_mib[0], totals_mib[1], f"release {BASELINE_RELEASE}", "MiB"),
        row("valkey_pss", valkeys_mib[0], valkeys_mib[1], f"release {BASELINE_RELEASE}", "MiB"),
    ]
