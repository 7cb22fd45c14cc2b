"""The canary decides whether failed starts are the node's fault."""

from __future__ import annotations

import asyncio
from typing import Any, cast

from msgspec.structs import replace

from discovery.wire.errors import ErrorBody, Internal, Invalid, Unavailable
from hostd.conditions import Conditions
from hostd.errors import HostFull
from hostd.host.canary import Canary
from hostd.jobs.records import JobRecords
from hostd.types.images import HostImage
from hostd.types.jobs import Job, JobSpec
from tests.hostd.daemon_support import open_host
from tests.hostd.stand_in import StandInNode, make_job

NODE_FAULT = Internal("cannot mount").to_body()


class CanaryRig:
    """Stands in for the jobs and images. `outcome` is how the canary ends; with `None` it hangs."""

    def __init__(self, node: StandInNode, records: JobRecords) -> None:
        self.records, self.conditions = records, Conditions("a")
        self.start_count, self.job_ids, self.running_ids = 0, set[str](), set[str]()
        self.outcome: Job | Exception | None = replace(make_job("canary", "failed"), error=NODE_FAULT)
        node.supervise(Canary("a", cast(Any, self), cast(Any, self), self.conditions).start)

    async def get(self, name: str) -> HostImage:
        assert name == "base"
        return HostImage(name=name, digest="", layers=())

    async def start(self, spec: JobSpec) -> None:
        assert (spec.args, spec.has_log) == (("/bin/true",), False)
        self.start_count += 1
        if isinstance(self.outcome, Exception):
            raise self.outcome
        self.job_ids.add(spec.id)
        if self.outcome is None:
            self.running_ids.add(spec.id)

    async def wait(self, job_id: str) -> object:
        return self.outcome or await asyncio.Event().wait()

    async def stop(self, job_id: str, *, wait: bool) -> None:
        if wait:
            self.running_ids.remove(job_id)

    async def remove(self, job_id: str) -> None:
        assert job_id not in self.running_ids
        self.job_ids.remove(job_id)

    async def publish(self, events: str) -> None:
        changes: dict[str, tuple[Any, str, ErrorBody | None]] = {
            "fault": ("ended", "failed", NODE_FAULT),
            "full": ("ended", "failed", HostFull("no ports").to_body()),
            "spec": ("ended", "failed", Invalid("bad spec").to_body()),
            "typo": ("ended", "failed", replace(NODE_FAULT, detail={"exit_code": 127})),
            "crash": ("ended", "crashed", NODE_FAULT),
            "unexplained": ("ended", "failed", None),
            "removal": ("removed", "failed", NODE_FAULT),
            "start": ("started", "running", None),
        }
        await asyncio.sleep(0.1)  # The canary must be watching.
        await self.records.add(make_job("web"))
        saves = [
            self.records.change_nowait("web", kind, status=status, error=error)
            for kind, status, error in map(changes.__getitem__, events.split())
        ]
        await asyncio.gather(*saves)
        await asyncio.sleep(4)


async def test_canary_runs_only_after_two_consecutive_faults_of_the_node(stand_in: StandInNode) -> None:
    rig = CanaryRig(stand_in, (await open_host(stand_in)).records)
    await rig.publish("fault spec typo crash unexplained removal")
    await rig.publish("start fault")
    await rig.publish("fault start")
    assert rig.start_count == 0
    rig.outcome = make_job("canary", "done")
    await rig.publish("fault full")
    await rig.publish("fault")
    assert (rig.start_count, rig.job_ids, rig.conditions.current()) == (1, set(), ())


async def test_only_a_canary_that_starts_clears_the_condition(stand_in: StandInNode) -> None:
    rig = CanaryRig(stand_in, (await open_host(stand_in)).records)
    await rig.publish("fault fault")
    for outcome, reason in (
        (Unavailable("shutting down"), "cannot mount"),
        (HostFull("no ports"), "no ports"),
        (None, "no ports"),
    ):
        rig.outcome = outcome
        await rig.publish("start")
        (condition,) = rig.conditions.current()
        assert (condition.message, condition.blocks_placement) == (f"Node a cannot start jobs: {reason}.", True)
    rig.start_count = 0
    rig.outcome = replace(make_job("canary", "crashed"), error=NODE_FAULT)
    await asyncio.sleep(60)
    assert (rig.start_count, rig.job_ids, rig.conditions.current()) == (1, set(), ())
