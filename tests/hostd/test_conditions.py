"""The conditions that a node publishes for the scheduler and the routers."""

from __future__ import annotations

import asyncio

from discovery.types import Instance
from hostd.conditions import Conditions, clock_condition, version_condition
from hostd.types.conditions import Condition, serious_conditions
from tests.hostd.stand_in import StandInNode


async def test_only_changes_of_serious_conditions_are_published(stand_in: StandInNode) -> None:
    conditions, instances = Conditions("a"), list[Instance]()
    instance = Instance(service="hostd", id="a", host="192.0.2.1", port=1, meta={"cpus": "2"})
    conditions.publish(instance, instances.append)
    for kind, message, blocks_placement in (
        ("disk", "a warning", False),
        ("disk", "full", True),
        ("disk", "only the message differs", True),
        ("clock", "skewed", False),
        ("disk", "", False),
    ):
        conditions.set(kind, Condition(kind, message, blocks_placement=blocks_placement) if message else None)
        await asyncio.sleep(1)
    published = [[(item.kind, item.node) for item in serious_conditions(instance.meta)] for instance in instances]
    assert published == [[("disk", "a")], [("clock", "a"), ("disk", "a")], [("clock", "a")]]
    assert instances[-1].meta["cpus"] == "2"


def test_majorities_are_strict_and_the_skew_limit_is_inclusive() -> None:
    assert clock_condition("a", {"a": 5, "b": 0}) is None
    assert (skew := clock_condition("a", {"a": 86400, "b": 0, "c": 0, "d": 0, "e": -99}))
    assert (skew.message, "set-ntp" in skew.hint) == ("The clock of node a is 1.0 days ahead of b, c, d.", True)
    assert (version := version_condition("a", {"a": "1", "b": "1", "c": "2", "d": "3"}))
    assert (version.message, version.blocks_placement) == ("Node a runs hostd 1, but c runs 2, d runs 3.", False)
