"""The conditions that a node publishes for the scheduler and the routers."""

from __future__ import annotations

import asyncio

from discovery.types import Instance
from hostd.conditions import Conditions
from hostd.types import Condition, serious_conditions
from tests.hostd.stand_in import StandInNode


async def test_only_changes_of_serious_conditions_are_published(stand_in: StandInNode) -> None:
    conditions, instances = Conditions("a"), list[Instance]()
    instance = Instance(service="hostd", id="a", host="192.0.2.1", port=1, meta={"cpus": "2"})
    stand_in.start(conditions.publish(instance, instances.append))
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
