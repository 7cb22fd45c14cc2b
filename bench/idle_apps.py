"""Measure hostd's CPU usage with 100 running apps that get no requests, beside a node of an earlier commit.

Each app is a deployed static site with a route, one web job and the default health check. Both nodes are measured in
the same minute. The earlier commit must be in the repository's history.
"""

from __future__ import annotations

import asyncio
import tempfile
from pathlib import Path

from bench.idle import PlatformProcess, interruptible_sleep, measure_cpu_percent, running_platform
from bench.measure import Row, row
from bench.support.interrupts import raise_if_interrupted
from discovery.client import Services, Store
from vagrant.lab.apps import new_app
from vagrant.lab.copies import AppCopies, request_status
from vagrant.lab.sandbox import ROOT, Sandbox, sh

BASELINE_COMMIT = "cc5eb763"
APP_COUNT = 100
BATCH_SIZE = 25
SETTLE_S = 15.0


async def deploy_apps(lab: Sandbox) -> None:
    """Deploy the apps, and check that each responds through the router."""
    lab.run("flynn", "key-add")
    repository = new_app(lab, "source", ROOT / "examples" / "static", "main")
    lab.run("git", "push", "flynn", "main", cwd=repository)
    lab.run("flynn", "scale", "web=0", cwd=repository)
    address = f"unix://{lab.run_dir}/discovery/discovery.sock"
    store, services = Store(address), Services(address)
    copies = AppCopies(store, services, "source")
    for start in range(0, APP_COUNT, BATCH_SIZE):
        raise_if_interrupted()
        for app in await asyncio.gather(*(copies.create(f"app-{start + offset}") for offset in range(BATCH_SIZE))):
            assert await request_status(lab.host_ip, app) == "200"
    await store.close()
    await services.close()


def measure(_: int) -> list[Row]:
    """Return the row `idle_apps_cpu`."""
    with tempfile.TemporaryDirectory() as checkout:
        sh("git", "clone", "--shared", "--no-checkout", str(ROOT), checkout)
        sh("git", "-C", checkout, "checkout", BASELINE_COMMIT)
        with running_platform() as current, running_platform(Path(checkout), "b") as baseline:
            daemons = []
            for lab in (current, baseline):
                asyncio.run(deploy_apps(lab))
                daemons.append(PlatformProcess(int((lab.run_dir / "hostd.pid").read_text()), "hostd"))
            interruptible_sleep(SETTLE_S)
            current_percent, baseline_percent = measure_cpu_percent(daemons, include_descendants=False)
    return [row("idle_apps_cpu", [current_percent], [baseline_percent], f"commit {BASELINE_COMMIT}", "% core")]
