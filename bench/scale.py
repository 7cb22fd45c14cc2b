"""Measure the time from `flynn scale` to the new process, on a node with 2,000 apps and on one with 10."""

from __future__ import annotations

import asyncio
from functools import partial

import msgspec

from bench.idle import SETTLE_S, interruptible_sleep, running_platform
from bench.measure import Row, interleave, row
from controller.model.jobs import AppJob
from discovery import clock
from discovery.client import Store
from vagrant.lab.apps import new_app
from vagrant.lab.copies import store_stopped_copies
from vagrant.lab.sandbox import ROOT, Sandbox

MANY_APPS, FEW_APPS = 2000, 10
APP_NAME = "scaled"


def prepare(lab: Sandbox, app_count: int) -> None:
    """Push one app, scale it to 0, and store copies of it until there are `app_count` apps."""

    async def store_copies() -> None:
        async with Store(f"unix://{lab.run_dir}/discovery/discovery.sock") as store:
            await store_stopped_copies(store, APP_NAME, app_count - 1)

    lab.run("flynn", "key-add")
    lab.run("git", "push", "flynn", "main", cwd=new_app(lab, APP_NAME, ROOT / "examples" / "flask", "main"))
    lab.run("flynn", "-a", APP_NAME, "scale", "web=0")
    asyncio.run(store_copies())


def scale_ms(lab: Sandbox) -> float:
    """Return the time from the command's start to that of the job's process. Both use this machine's clock."""
    requested_s = clock.now_s()
    lab.run("flynn", "-a", APP_NAME, "scale", "web=1")
    (job,) = msgspec.json.decode(lab.run("flynn", "-a", APP_NAME, "ps", "--json").out, type=list[AppJob])
    lab.run("flynn", "-a", APP_NAME, "scale", "web=0")
    return (job.started_at - requested_s) * 1000


def measure(rounds: int) -> list[Row]:
    """Return the row `scale_2000`."""
    with running_platform() as many, running_platform(suffix="b") as few:
        prepare(many, MANY_APPS)
        prepare(few, FEW_APPS)
        interruptible_sleep(SETTLE_S)
        samples = interleave({"many": partial(scale_ms, many), "few": partial(scale_ms, few)}, rounds)
    return [row("scale_2000", samples["many"], samples["few"], f"{FEW_APPS} apps", "ms")]
