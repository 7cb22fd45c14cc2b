"""Measure `hostd restore --from` of examples/shop on a fresh machine, beside release 1.0.0, which wrote the kit."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from bench.measure import Row, interleave, row
from bench.support.interrupts import raise_if_interrupted
from bench.support.shop_kit import WRITER_RELEASE, ShopKit, installed_machine, kit_lab, write_kit
from vagrant.lab.cluster import Lab

POLL_INTERVAL_S = 0.2
FIRST_WRITE_TIMEOUT_S = 900.0


def first_write_s(lab: Lab, kit: ShopKit, release: str) -> float:
    """Restore the kit to a new machine, and return the time until the shop accepts an order."""
    with installed_machine(lab, "b", release) as node, ThreadPoolExecutor() as pool:
        print(f"restore: {release or 'this checkout'}", flush=True)
        started_s = time.monotonic()
        restore = pool.submit(kit.restore, node)
        while not kit.customer.try_order(node.address, "after"):
            raise_if_interrupted()
            if restore.done():
                restore.result()
            if time.monotonic() - started_s > FIRST_WRITE_TIMEOUT_S:
                raise RuntimeError("the restored shop accepts no order")
            time.sleep(POLL_INTERVAL_S)
        elapsed_s = time.monotonic() - started_s
        print(f"{elapsed_s:6.1f} s  the shop accepted an order", flush=True)
        restore.result()
        kit.check_data(node, printed_orders=["before", "after"])
    return elapsed_s


def measure(rounds: int) -> list[Row]:
    """Return the row `restore_first_write`."""
    with kit_lab() as (lab, bucket):
        kit = write_kit(lab, bucket)
        arms = {release: partial(first_write_s, lab, kit, release) for release in ("", WRITER_RELEASE)}
        times_s = interleave(arms, rounds)
    return [row("restore_first_write", times_s[""], times_s[WRITER_RELEASE], f"release {WRITER_RELEASE}", "s")]
