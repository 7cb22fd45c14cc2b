"""Push a one-line change to an app whose own web job keeps every core busy, while a visitor uses another app."""

from __future__ import annotations

import os
import statistics
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from bench.idle import running_platform
from bench.measure import Row, row
from bench.push_change import ShopRepository
from bench.push_to_200 import fetch_page
from vagrant.lab.sandbox import Sandbox

BEFORE_S = 5.0
REQUEST_PAUSE_S = 0.005
SPIN_SCRIPT = f"for _ in $(seq {os.cpu_count()}); do while :; do :; done & done; echo started; wait"


def p99_ms(lab: Sandbox, is_done: Callable[[], bool]) -> float:
    """Request the other app's page until `is_done`. Raises `RuntimeError` if a request fails."""
    durations_s = []
    while not is_done():
        started_s = time.monotonic()
        if not fetch_page(lab, "nodejs.flynn.test"):
            raise RuntimeError("a request to the other app failed")
        durations_s.append(time.monotonic() - started_s)
        time.sleep(REQUEST_PAUSE_S)
    return 1000 * statistics.quantiles(durations_s, n=100)[-1]


def visit_and_push(lab: Sandbox, shop: ShopRepository) -> tuple[float, float, float]:
    """Return the seconds until the change is live, and the other app's p99 before and during the push."""
    deadline_s = time.monotonic() + BEFORE_S
    before_ms = p99_ms(lab, lambda: time.monotonic() > deadline_s)
    with ThreadPoolExecutor() as pool:
        push = pool.submit(shop.push_change)
        during_ms = p99_ms(lab, push.done)
    return push.result().first_new_answer_s, before_ms, during_ms


def measure(rounds: int) -> list[Row]:
    """Return the rows `busy_fix` and `busy_fix_p99`."""
    idle, busy = [], []
    with running_platform() as lab:
        lab.run("flynn", "key-add")
        ShopRepository(lab, "nodejs")
        shop = ShopRepository(lab, "django")
        for _ in range(rounds):
            idle.append(visit_and_push(lab, shop))
            command = ("flynn", "-a", "django", "exec", "web", "--", "sh", "-c", SPIN_SCRIPT)
            with lab.start(*command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as spinner:
                try:
                    assert spinner.stdout is not None
                    assert spinner.stdout.readline() == "started\n"
                    busy.append(visit_and_push(lab, shop))
                    spinner.wait(60)  # The loops end with the old job.
                finally:
                    spinner.kill()
    (idle_s, _, _), (busy_s, before_ms, during_ms) = zip(*idle, strict=True), zip(*busy, strict=True)
    return [
        row("busy_fix", list(busy_s), list(idle_s), "on the idle node", "s"),
        row("busy_fix_p99", list(during_ms), list(before_ms), "just before", "ms p99"),
    ]
