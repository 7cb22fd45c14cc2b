"""Measure the outage from loading Debian's stock nftables configuration, beside a node of release 1.0.0."""

from __future__ import annotations

import json
import random
import socket
import time
from functools import partial

from bench.idle import SETTLE_S, current_and_baseline_nodes, interruptible_sleep
from bench.measure import BASELINE_RELEASE, Row, interleave, row
from vagrant.lab.sandbox import Sandbox, entered_namespace

STOCK_RULES = "flush ruleset\ntable inet filter { chain input { type filter hook input priority filter; }; }\n"
BASELINE_REPAIR_INTERVAL_S = 10.0
PROBE_INTERVAL_S = 0.005
OUTAGE_MAX_S = 60.0


def measure_outage_ms(node: Sandbox, delays: random.Random) -> float:
    """Return the time from the start of a reload until the controller's job accepts a connection, as from a router."""
    jobs = json.loads(node.run("hostd", "ps", "--json").out)
    (port,) = next(job["ports"] for job in jobs if job["spec"]["labels"].get("app_name") == "controller")
    interruptible_sleep(delays.uniform(0, BASELINE_REPAIR_INTERVAL_S))  # at any phase of the baseline's timer
    started_s = time.monotonic()
    node.run("nft", "-f", "-", stdin=STOCK_RULES)
    with entered_namespace(node.name):
        while time.monotonic() - started_s < OUTAGE_MAX_S:
            try:
                socket.create_connection((node.host_ip, port), PROBE_INTERVAL_S).close()
                return (time.monotonic() - started_s) * 1000
            except OSError:
                time.sleep(PROBE_INTERVAL_S)
    raise RuntimeError(f"{node.name} did not repair its rules within {OUTAGE_MAX_S:g} s")


def measure(rounds: int) -> list[Row]:
    """Return the row `firewall_reload`."""
    delays = random.Random(0)
    with current_and_baseline_nodes() as (current, baseline):
        interruptible_sleep(SETTLE_S)
        nodes = {"current": current, "baseline": baseline}
        arms = {name: partial(measure_outage_ms, node, delays) for name, node in nodes.items()}
        outages_ms = interleave(arms, rounds)
    return [row("firewall_reload", outages_ms["current"], outages_ms["baseline"], f"release {BASELINE_RELEASE}", "ms")]
