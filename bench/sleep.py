"""Measure what 1,000 sleeping Flask apps cost on one node, and how long a wake takes among them.

Every app was deployed and has run once. Memory is the PSS of all platform processes and jobs, less that of the same
node before it had apps.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter

from bench.idle import (
    SETTLE_S,
    interruptible_sleep,
    measure_cpu_percent,
    platform_processes,
    running_platform,
    wait_until_settled,
)
from bench.measure import Row, interleave, row
from bench.support.interrupts import raise_if_interrupted
from controller.model.apps import App
from discovery.client import Services, Store
from vagrant.lab.apps import new_app
from vagrant.lab.copies import AppCopies, request_status
from vagrant.lab.sandbox import ROOT, Sandbox

APP_COUNT = 1000
AWAKE_COUNT = 100
BATCH_SIZE = 25
MEMORY_SHARE = 0.003
WAKE_BUDGET_MS = 250.0
JOB_END_S = 2.0
"""The time for a job to end after it has left discovery."""
BARE_START_SCRIPT = """
import os, subprocess, time, urllib.request
started_s = time.monotonic()
command, quiet = ["/bin/sh", "/app/.hostd/start", "web"], subprocess.DEVNULL
server = subprocess.Popen(command, env=os.environ | {"PORT": "8000"}, stdout=quiet, stderr=quiet)
opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
while server.poll() is None:
    try:
        opener.open("http://127.0.0.1:8000/").read()
        print((time.monotonic() - started_s) * 1000)
        break
    except OSError:
        time.sleep(0.005)
server.terminate()
"""


def memory_mib(lab: Sandbox) -> Counter[str]:
    """Return the PSS of each platform component and app."""
    usage = Counter[str]()
    for process in platform_processes(lab):
        usage[process.name] += process.pss_mib()  # type: ignore[assignment]  # a Counter also sums floats
    return usage


def idle_usage(lab: Sandbox, title: str) -> tuple[float, float]:
    """Print the usage per component. Return the total PSS and the CPU usage in percent."""
    memory, processes = memory_mib(lab), platform_processes(lab)
    cpu_percent = list(zip(processes, measure_cpu_percent(processes), strict=True))
    for name in sorted(memory):
        percent = sum(percent for process, percent in cpu_percent if process.name == name)
        print(f"sleep: {title:<8} {name:<12} {memory[name]:>8.1f} MiB {percent:>6.2f} % core")
    return memory.total(), sum(percent for _, percent in cpu_percent)


async def create_sleeping_apps(copies: AppCopies) -> list[App]:
    """Deploy the apps in batches, because they would not all fit in memory."""
    apps: list[App] = []
    for start in range(0, APP_COUNT, BATCH_SIZE):
        raise_if_interrupted()
        names = [f"app-{number}" for number in range(start, min(start + BATCH_SIZE, APP_COUNT))]
        for app in await asyncio.gather(*map(copies.create, names)):
            await copies.sleep_after(app, 1)
            apps.append(app)
    for app in apps:
        await copies.wait_asleep(app)
    return apps


async def wake_ms(lab: Sandbox, copies: AppCopies, app: App) -> float:
    """Return the time to a sleeping app's first response, after the app has gone back to sleep."""
    started_s = time.monotonic()
    status = await request_status(lab.host_ip, app)
    elapsed_ms = (time.monotonic() - started_s) * 1000
    assert status == "200", status
    await copies.wait_asleep(app)
    await asyncio.sleep(JOB_END_S)
    return elapsed_ms


async def keep_awake(lab: Sandbox, copies: AppCopies, apps: list[App]) -> None:
    """Wake apps for the rest of the benchmark."""
    for app in apps:
        await copies.sleep_after(app, 3600)
        assert await request_status(lab.host_ip, app) == "200"


def measure(rounds: int) -> list[Row]:
    """Return the rows `sleep_memory`, `sleep_cpu` and `sleep_wake`."""
    with running_platform() as lab, asyncio.Runner() as runner:
        wait_until_settled(lab)
        empty_mib, empty_cpu_percent = idle_usage(lab, "no apps")
        lab.run("flynn", "key-add")
        repository = new_app(lab, "source", ROOT / "examples" / "flask", "main")
        lab.run("git", "push", "flynn", "main", cwd=repository)
        lab.run("flynn", "scale", "web=0", cwd=repository)
        address = f"unix://{lab.run_dir}/discovery/discovery.sock"
        store, services = Store(address), Services(address)
        copies = AppCopies(store, services, "source")
        apps = runner.run(create_sleeping_apps(copies))
        interruptible_sleep(SETTLE_S)  # After the push, gitreceive does not exit for hours.
        asleep_mib, asleep_cpu_percent = idle_usage(lab, "asleep")
        next_apps = iter(apps)
        arms = {
            "wake": lambda: runner.run(wake_ms(lab, copies, next(next_apps))),
            "bare": lambda: float(lab.run("flynn", "run", "python", "-c", BARE_START_SCRIPT, cwd=repository).out),
        }
        samples = interleave(arms, rounds)
        runner.run(keep_awake(lab, copies, apps[:AWAKE_COUNT]))
        awake_mib = asleep_mib + (memory_mib(lab).total() - asleep_mib) * APP_COUNT / AWAKE_COUNT - empty_mib
        runner.run(store.close())
        runner.run(services.close())
    added_ms = [wake - bare for wake, bare in zip(samples["wake"], samples["bare"], strict=True)]
    print(f"sleep: {awake_mib:.0f} MiB awake; first response in ms: {samples}")
    return [
        row("sleep_memory", [asleep_mib - empty_mib], [MEMORY_SHARE * awake_mib], "0.003 of their memory awake", "MiB"),
        row("sleep_cpu", [asleep_cpu_percent], [empty_cpu_percent], "the node without apps", "% core"),
        row("sleep_wake", added_ms, [WAKE_BUDGET_MS] * rounds, "budget", "ms"),
    ]
