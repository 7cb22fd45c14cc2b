"""An app on a real node keeps serving while the stored records have unknown fields or are unreadable."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from controller import tables
from controller.state.record_check import REPORTED_KEYS_MAX
from discovery import clock
from discovery.etcd.replies import Kv, Reply, decode
from discovery.kit.table import Table
from hostd.tables import CONTROLLER_LEADER
from tests.lab.snapshots import is_serving, up_jobs
from tests.support.records import CORRUPTIONS, corrupted, is_opaque, with_unknown_fields
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

pytestmark = [pytest.mark.needs_root, pytest.mark.e2e, pytest.mark.slow, pytest.mark.timeout(1800)]

SOCKET = "discovery/discovery.sock"
OBSERVATION_S = 150
"""Long enough for a leader to remove the routes of an app that it considers deleted."""


def read(node: Machine) -> dict[str, Kv]:
    reply = node.request(SOCKET, "/v3/kv/range", dict[str, Any], {"key": b"/", "range_end": b"0"})
    return {kv.key.decode(): kv for kv in decode(msgspec.json.encode(reply), Reply).kvs}


def write(node: Machine, key: str, value: bytes) -> None:
    node.request(SOCKET, "/v3/kv/put", dict[str, Any], {"key": key.encode(), "value": value})


def durable_records(node: Machine) -> Iterator[tuple[Table[Any], str, bytes]]:
    """Yield the records without a lease. The others belong to a running process."""
    for key, kv in read(node).items():
        table = tables.CATALOG.table_of(key)
        assert table is not None, f"{key} is in no table"
        if not kv.lease and not is_opaque(table):
            yield table, key, kv.value


def leader_lease(node: Machine) -> int:
    leader = read(node).get(CONTROLLER_LEADER.key())
    return leader.lease if leader else 0


def assert_serving_under_a_new_leader(node: Machine) -> None:
    old_lease, deadline_s = leader_lease(node), clock.monotonic_s() + OBSERVATION_S
    node.run("hostd", "signal", up_jobs(node, "controller")[0].spec.id, "KILL")

    def is_over() -> bool:
        assert is_serving(node)
        return clock.monotonic_s() > deadline_s and leader_lease(node) not in (0, old_lease)

    wait_until("a new leader has had time to collect garbage", is_over, 2 * OBSERVATION_S)


def reported_count(node: Machine) -> int:
    return node.try_run("hostd", "doctor").text.count("The record /")


@pytest.mark.parametrize("corruption", [*CORRUPTIONS, "unknown field"])
def test_app_keeps_serving(node: Machine, corruption: str) -> None:
    job_ids, records = {job.spec.id for job in up_jobs(node, "hello")}, list(durable_records(node))
    assert not reported_count(node)
    written = {
        key: corrupted(table, value, corruption) if corruption in CORRUPTIONS else with_unknown_fields(table, value)
        for table, key, value in records
    }
    for key, value in written.items():
        write(node, key, value)
    if corruption in CORRUPTIONS:
        expected_count = min(REPORTED_KEYS_MAX, sum(not table.is_derived for table, _, _ in records))
        wait_until("the doctor names the keys", lambda: reported_count(node) >= expected_count, 30)
    assert_serving_under_a_new_leader(node)
    if corruption in CORRUPTIONS:
        current = read(node)
        for _, key, value in records:
            if key in current and current[key].value == written[key]:
                write(node, key, value)
    wait_until("the doctor finds no problem", lambda: node.try_run("hostd", "doctor").status == 0, 120)
    assert {job.spec.id for job in up_jobs(node, "hello")} == job_ids
    assert is_serving(node)
