"""Which jobs and routers a load sample includes, and the limits of a rule."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller.model.formations import AutoscaleRule, Formation, NewAutoscaleRule
from controller.model.releases import ProcessType
from controller.state.autoscaling.records import validate_rule
from controller.state.autoscaling.sampling import AutoscaledType, LoadSampler
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid
from hostd.types.limits import Resources
from router.types import LoadReport, ServiceLoad
from tests.controller.fake_host import FakeHost
from tests.controller.state.fleet.support import report_jobs, tracking, web_job
from tests.controller.state.support import APP, RELEASE

RULE = AutoscaleRule(app_id=APP.id, type="web", min_count=1, max_count=4)
WEB_RELEASE = replace(
    RELEASE, artifact_ids=("a",), processes={"web": ProcessType(resources=Resources(cpu_quota_millicores=4000))}
)
FORMATION = Formation(app_id=APP.id, release_id="r1", processes={"web": 3})


async def test_sample_covers_the_healthy_jobs_and_knows_what_is_missing(store: ControllerStore, host: FakeHost) -> None:
    host.cpu_cores_per_job = 0.5
    await report_jobs(
        host, web_job("a", is_up=True), web_job("starting"), web_job("old", {"release": "r0"}, is_up=True)
    )
    cpu, requests = (
        AutoscaledType(replace(RULE, metric=metric), APP, WEB_RELEASE, FORMATION) for metric in ("cpu", "requests")
    )
    async with tracking(store, host) as (_, hosts):
        sampler = LoadSampler(hosts)
        await sampler.read_cpu([cpu])
        await report_jobs(host, web_job("starting", is_up=True))
        assert not sampler.sample(cpu, []).is_complete
        await asyncio.sleep(30)
        await sampler.read_cpu([cpu])
        sample = sampler.sample(cpu, [])
        assert (round(sample.load, -1), sample.count, sample.serving_count, sample.is_complete) == (50, 3, 1, True)
        services = dict.fromkeys(("shop-web", "shop--other"), ServiceLoad(app_id=APP.id, concurrent_requests=3))
        reports = [LoadReport(host_ip=ip, services=services) for ip in ("10.0.0.2", "127.0.0.1")]
        samples = [sampler.sample(requests, reports[:count]) for count in (1, 2)]
        assert [(item.load, item.serving_count, item.is_complete) for item in samples] == [(3, 2, False), (6, 2, True)]


@pytest.mark.parametrize(
    ("field", "low", "high"),
    [("min_count", 1, 4), ("max_count", 1, 500), ("target", 1, 6400), ("down_after_s", 30, 3600)],
)
def test_limits_of_a_rule_are_inclusive(field: str, low: int, high: int) -> None:
    new = NewAutoscaleRule(min_count=1, max_count=4)
    for valid, invalid in ((low, low - 1), (high, high + 1)):
        validate_rule(replace(new, **{field: valid}), APP, WEB_RELEASE, "web")
        with pytest.raises(Invalid):
            validate_rule(replace(new, **{field: invalid}), APP, WEB_RELEASE, "web")
