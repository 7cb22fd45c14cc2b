"""What app.json does at each deploy, with git-receive's key and a real controller."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import pytest

from buildpack.errors import PushRefused
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.setup.apply import apply_app_json
from controller.client.asynchronous import ControllerClient
from controller.model.apps import LEGACY_PARENT_META_KEY, App
from controller.model.config_patch import ConfigPatch, HealthCheckEdit
from controller.model.cron import NewSchedule
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES
from controller.model.errors import AppNotServing, DeploymentFailed
from controller.model.routes import AppProbe
from tests.buildpack.receive.pipeline.conftest import ProgressLines, built_image, new_source, next_job
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import FakeHost
from tests.controller.probes import ScriptedProbes

PushAppJson = Callable[..., Awaitable[None]]


@pytest.fixture
def push(push_client: ControllerClient, settings: BuildSettings, app: App, report: ProgressLines) -> PushAppJson:
    """Return a function that deploys an image whose app.json has the given keys."""

    async def push(**keys: Any) -> None:
        report.clear()
        releaser = Releaser(push_client, settings)
        current = await releaser.current_release(app)
        app_json = await apply_app_json(push_client, app, json.dumps(keys).encode(), current, report)
        output = await built_image(push_client, {"web": "", "task": "work hard"})
        await releaser.deploy(new_source(app), replace(output, app_json=app_json), report)

    return push


def cron(*commands: str, schedule: str = "@yearly") -> list[dict[str, str]]:
    return [{"command": command, "schedule": schedule} for command in commands]


async def scheduled(client: FullControllerClient) -> list[str]:
    return sorted(" ".join(schedule.args) for schedule in await client.send(LIST_SCHEDULES("shop")))


def checked_path(host: FakeHost) -> str:
    (job,) = host.up_jobs()
    return str(job.spec.ports[0].check.path)


async def test_schedules_follow_the_file_and_yield_to_those_of_the_operator(
    push: PushAppJson,
    push_client: ControllerClient,
    settings: BuildSettings,
    client: FullControllerClient,
    app: App,
    report: ProgressLines,
) -> None:
    await push(cron=cron("report daily", "a && b", "task") + cron("never", schedule="@every 1h"))
    assert await scheduled(client) == ["/bin/sh -c a && b", "/bin/sh -c work hard", "report daily"]
    assert any("'never' is not scheduled: invalid cron expression" in line for line in report)

    own = NewSchedule(name="mine", cron_expression="@monthly", args=("/bin/sh", "-c", "report daily"))
    await client.send(ADD_SCHEDULE("shop", body=own))
    await push(cron=cron("report daily", "new"))
    assert await scheduled(client) == ["/bin/sh -c report daily", "new"]

    image = await built_image(push_client, {"web": ""})  # It comes without an app.json.
    await Releaser(push_client, settings).deploy(new_source(app, image_reference="a.test/b"), image, report)
    assert len(await scheduled(client)) == 2
    await push()
    assert await scheduled(client) == ["/bin/sh -c report daily"]


async def test_only_a_release_that_stays_current_changes_anything(
    push: PushAppJson, client: FullControllerClient, host: FakeHost, probes: ScriptedProbes
) -> None:
    failure = AppProbe(error="no response")
    probes.answers = [failure]
    with pytest.raises(AppNotServing):
        await push(cron=cron("old"), healthchecks={"web": [{"path": "/old"}]})
    assert await scheduled(client) == ["old"]

    probes.answers = [AppProbe()]
    probes.by_release = lambda release: failure if "/new" in str(release.meta) else None
    with pytest.raises(DeploymentFailed):
        await push(cron=cron("new"), healthchecks={"web": [{"path": "/new"}]}, scripts={"dokku": {"postdeploy": "x"}})
    await asyncio.sleep(60)
    assert (await scheduled(client), checked_path(host)) == (["old"], "/old")


async def test_health_check_applies_unless_the_operator_has_set_one(
    push: PushAppJson, client: FullControllerClient, host: FakeHost, report: ProgressLines
) -> None:
    async def set_path(path: str) -> None:
        edit = HealthCheckEdit(process_type="web", path=path)
        change = await client.send(PATCH_CONFIG("shop", body=ConfigPatch(health_check=edit)))
        async for _ in client.stream(WATCH_CHANGE(change.id)):
            pass

    await push(healthchecks={"web": [{"path": "/first"}]})
    assert checked_path(host) == "/first"
    await set_path("/own")
    await push(healthchecks={"web": [{"path": "/second"}]})
    assert checked_path(host) == "/own"
    assert any(line.endswith("flynn healthcheck set web --path ''") for line in report)
    await set_path("")
    assert checked_path(host) == "/second"
    await push()
    assert checked_path(host) == "/"
    with pytest.raises(PushRefused, match="exceed 4096 characters"):
        await push(healthchecks={"web": [{"command": ["x" * 5000]}]})


async def test_dokku_postdeploy_runs_after_every_rollout_and_its_failure_is_a_warning(
    push: PushAppJson, host: FakeHost, report: ProgressLines
) -> None:
    async def end_script(exit_status: int) -> None:
        spec = await next_job(host)
        assert spec.args[-1] == "notify"
        assert {job.spec.labels["release"] for job in host.up_jobs()} == {spec.labels["release"]}
        assert len(host.up_jobs()) == 2
        host.end(spec.id, status="crashed" if exit_status else "done", exit_status=exit_status)

    for exit_status in (0, 3):
        await asyncio.gather(push(scripts={"dokku": {"postdeploy": "notify"}}), end_script(exit_status))
        assert any("stays current, but" in line and "status 3" in line for line in report) == bool(exit_status)


async def test_ignored_keys_are_named_until_they_are_deployed_and_after_a_change(
    push: PushAppJson, report: ProgressLines
) -> None:
    def lines() -> list[str]:
        return [line for line in report if "app.json" in line]

    keys = {"env": {"A": "1"}, "image": "x", "cron": cron("x")}
    await push(**keys)
    assert lines() == [" !     app.json: ignoring image", "-----> Using app.json. Default values: A. Schedules: 1"]
    await push(**keys)
    assert lines() == ["-----> Using app.json. Schedules: 1"]
    await push(**keys | {"env": {"B": "1"}})
    assert lines()[0].endswith("ignoring image, env, addons, formation and scripts.postdeploy (first deploy only)")


@pytest.mark.parametrize("is_staged", [False, True], ids=["review app", "staged settings"])
async def test_schedules_are_left_alone_in_a_copy_and_beside_staged_settings(
    push_client: ControllerClient, report: ProgressLines, is_staged: bool
) -> None:
    app = App(id="2", name="other", meta={} if is_staged else {LEGACY_PARENT_META_KEY: "1"})
    content = json.dumps({"cron": cron("x"), "scripts": {"dokku": {"predeploy": "migrate"}}}).encode()
    app_json = await apply_app_json(push_client, app, content, None, report, is_staged=is_staged)
    assert (app_json.schedules, app_json.dokku_predeploy) == (None, "migrate")
    assert "files that it writes are not kept" in report[0]
    assert "ignoring cron" in report[1]
