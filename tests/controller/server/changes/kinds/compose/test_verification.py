"""When a compose project counts as deployed."""

from __future__ import annotations

import re
from collections.abc import Iterable
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from controller.compose.translate import translate_project
from controller.compose.types import ComposePort, ComposeProject, ComposeService, ProjectState
from controller.model.jobs import AppJob
from controller.model.routes import AppProbe, RouteUrl
from controller.server.changes.kinds.compose.verification import STABLE_S, app_problem, time_until_stable_s
from controller.server.changes.steps.operations import WARM_UP_S, probe_app
from discovery import clock

URL = RouteUrl(route_id="r", url="http://shop.test")
JOB = AppJob(id="j1", app_id="a", release_id="r", type="web", host_id="h", state="up")
GOOD = AppProbe(url=URL, status=200)


@pytest.mark.parametrize(
    ("probe", "later_job", "problem"),
    [
        (GOOD, JOB, "^$"),
        (AppProbe(is_asleep=True), replace(JOB, state="down"), "^$"),
        (GOOD, replace(JOB, id="j2"), "no web job stays up"),
        (GOOD, replace(JOB, state="starting"), "no web job stays up"),
        (AppProbe(), JOB, "does not answer HTTP"),
        (AppProbe(error="crashed"), JOB, "crashed(?!.*protocol)"),
        (AppProbe(url=URL, error="reset"), JOB, "another protocol"),
    ],
)
def test_app_is_deployed_only_if_its_jobs_stay_up_and_answer(probe: AppProbe, later_job: AppJob, problem: str) -> None:
    project = ComposeProject("p", {"web": ComposeService(image="app", ports=(ComposePort(80),))})
    config = translate_project(project, ProjectState()).apps["web"]
    assert re.search(problem, app_problem(config, probe, [JOB], [later_job]))


@pytest.mark.parametrize(("age_s", "wait_s"), [(0.5, STABLE_S - 0.5), (60, 0), (-60, STABLE_S)])
def test_verification_waits_only_for_the_youngest_job(age_s: float, wait_s: float) -> None:
    jobs = [JOB, replace(JOB, started_at=clock.now_s() - age_s)]
    assert time_until_stable_s(jobs) == pytest.approx(wait_s, abs=0.4)


def _run(responses: Iterable[AppProbe]) -> Mock:
    return Mock(api=Mock(send=AsyncMock(side_effect=responses)))


async def test_probe_waits_longer_only_for_a_missing_backend() -> None:
    for status, expected_status in ((502, 200), (500, 500)):
        run = _run([*[AppProbe(url=URL, status=status)] * 100, GOOD])
        assert (await probe_app(run, "shop", backend_timeout_s=300)).status == expected_status
        assert "Still waiting for shop (8 s)" in run.print.call_args_list[0].args[0]


async def test_probe_waits_only_for_an_app_that_answers_with_an_error() -> None:
    bad, down, started_s = AppProbe(url=URL, status=500), AppProbe(error="no job"), clock.monotonic_s()
    for responses, expected in (((bad, GOOD, bad), GOOD), ((down, GOOD), down), ((*[bad] * 30, GOOD), bad)):
        assert await probe_app(_run(responses), "shop") == expected
    assert clock.monotonic_s() - started_s > WARM_UP_S
