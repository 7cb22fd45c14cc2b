"""`hostd drain` moves Valkey and MariaDB while clients write to them."""

from __future__ import annotations

import re
import time
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest

from tests.lab.app_databases import DatabaseApp
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(3600)]
COUNTER_SCRIPT = """
engine=$1 statement=$2; shift 2
until [ -e /root/stop ]; do  # MariaDB's client exits when it loses its connection.
    while [ ! -e /root/stop ] && echo "$statement"; do sleep 0.1; done |
        flynn -a "on-$engine" "$engine" console -- "$@" 2>>"/root/$engine.errors"
done | while read -r line; do echo "$EPOCHREALTIME $line"; done >"/root/$engine.log"
"""
COUNTERS = {
    "redis": ("INCR n",),
    "mysql": ("INSERT INTO t SELECT count(*) + 1 FROM t RETURNING n;", "-N", "--unbuffered"),
}
"""Each statement increments a counter and prints it. After a lost write, a number would be repeated."""


def acknowledgements(node: Machine, engine: str) -> list[tuple[float, int]]:
    text = node.try_run("cat", f"/root/{engine}.log").text
    return [(float(at), int(number)) for at, number in re.findall(r"^([\d.]+) (\d+)$", text, re.MULTILINE)]


def wait_for_writes(node: Machine) -> None:
    counts = {engine: len(acknowledgements(node, engine)) + 5 for engine in COUNTERS}
    wait_until("both accept writes", lambda: all(len(acknowledgements(node, e)) > counts[e] for e in COUNTERS), 300)


def test_drain_moves_both_servers_and_loses_no_write(lab: Lab, node: Machine) -> None:
    apps = {engine: DatabaseApp.create(node, f"on-{engine}", engine) for engine in COUNTERS}
    apps["mysql"].flynn("mysql", "console", "--", "-e", "CREATE TABLE t (n int)")
    with ThreadPoolExecutor() as pool:
        for engine, args in COUNTERS.items():
            pool.submit(node.run, "bash", "-c", COUNTER_SCRIPT, "-", engine, *args, timeout_s=1800)
        try:
            wait_for_writes(node)
            target = lab.add_node()
            wait_until("the node runs jobs", lambda: "router" in target.try_run("hostd", "ps").text, 300)
            print(output := node.run("hostd", "drain", node.name, timeout_s=900))
            assert output.count(f"has moved to {target.name}") == 1
            wait_for_writes(node)
        finally:
            print(node.try_run("sh", "-c", "touch /root/stop; tail -n 3 /root/*.errors /root/*.log; hostd doctor").text)
    for engine, app in apps.items():
        (resource,) = app.resources()
        assert [member.host_id for member in resource.members if member.role == "primary"] == [target.name]
        times_at, numbers = zip(*acknowledgements(node, engine), strict=True)
        gap_s, since_at = max((later - earlier, earlier) for earlier, later in pairwise(times_at))
        print(f"{engine}: {len(numbers)} writes, and none for {gap_s:.1f} s after {time.ctime(since_at)}")
        print(node.try_run("flynn", "-a", resource.appliance, "log", "-n", "30").text)
        assert list(numbers) == sorted(set(numbers))
