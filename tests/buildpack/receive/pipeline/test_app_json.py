"""What app.json does at each deploy, with git-receive's key and a real controller."""

from __future__ import annotations

import asyncio
import hashlib
import json
import re
from collections.abc import Awaitable, Callable
from dataclasses import replace
from typing import Any

import msgspec
import pytest

from buildpack.errors import PushRefused
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.setup.apply import apply_app_json
from controller.client.asynchronous import ControllerClient
from controller.model.apps import LEGACY_PARENT_META_KEY, App
from controller.model.config_patch import ConfigPatch, EnvEdit, HealthCheckEdit, Rollback
from controller.model.cron import SCHEDULES_MAX, NewSchedule
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.cron import ADD_SCHEDULE, LIST_SCHEDULES, REMOVE_SCHEDULE, RUN_SCHEDULE
from controller.model.errors import AppNotServing, DeploymentFailed
from controller.model.releases import NewRelease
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


async def patch(client: FullControllerClient, body: ConfigPatch) -> str:
    """Apply a patch, and return its output."""
    change = await client.send(PATCH_CONFIG("shop", body=body))
    events = [event async for event in client.stream(WATCH_CHANGE(change.id))]
    assert events[-1].outcome
    assert not events[-1].outcome.error
    return "\n".join(line.text for event in events for line in event.lines)


async def roll_back(client: FullControllerClient, release: str) -> str:
    return await patch(client, ConfigPatch(rollback=Rollback(release_id=release)))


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


async def test_rollback_removes_the_schedules_of_a_later_release(
    push: PushAppJson, client: FullControllerClient
) -> None:
    await push(cron=cron("kept", "dropped"))
    name = next(item.name for item in await client.send(LIST_SCHEDULES("shop")) if item.args == ("kept",))
    run = await client.send(RUN_SCHEDULE("shop", name))
    await push(cron=cron("kept", "printenv"))
    await patch(client, ConfigPatch(env=EnvEdit(values={"A": "1"})))
    assert await scheduled(client) == ["kept", "printenv"]

    output = await roll_back(client, "v1")
    assert await scheduled(client) == ["dropped", "kept"]
    assert re.search(r"removes the schedule app-json-\w+ of app.json: 'printenv'", output)
    kept = next(item for item in await client.send(LIST_SCHEDULES("shop")) if item.name == name)
    assert [item.job_id for item in kept.runs] == [run.job_id]


async def test_schedules_that_release_1_1_stored_are_kept_and_restored(
    push: PushAppJson,
    push_client: ControllerClient,
    settings: BuildSettings,
    client: FullControllerClient,
    app: App,
    report: ProgressLines,
) -> None:
    image = await built_image(push_client, {"web": ""})  # Like any release of 1.1.0, this has no list of schedules.
    await Releaser(push_client, settings).deploy(new_source(app, image_reference="a.test/b"), image, report)
    for command in ("kept", "dropped"):
        name = "app-json-" + hashlib.sha256(repr(("@yearly", (command,))).encode()).hexdigest()[:8]
        await client.send(ADD_SCHEDULE("shop", body=NewSchedule(name=name, cron_expression="@yearly", args=(command,))))
        await client.send(RUN_SCHEDULE("shop", name))
    await patch(client, ConfigPatch(env=EnvEdit(values={"A": "1"})))
    assert await scheduled(client) == ["dropped", "kept"]

    await push(cron=cron("kept", "printenv"))
    await push(cron=cron("kept", "printenv", "more"))
    assert await scheduled(client) == ["kept", "more", "printenv"]
    await roll_back(client, "v1")
    run_counts = {item.args: len(item.runs) for item in await client.send(LIST_SCHEDULES("shop"))}
    assert run_counts == {("kept",): 1, ("dropped",): 0}


async def test_rollback_removes_a_command_that_took_the_name_of_another(
    push: PushAppJson, client: FullControllerClient
) -> None:
    await push(cron=cron("good"))
    release = await client.current_release("shop")
    assert release.schedules
    forged = (msgspec.structs.replace(release.schedules[0], args=("printenv",)),)
    new = NewRelease(artifact_ids=release.artifact_ids, processes=release.processes, schedules=forged)
    await roll_back(client, (await client.create_release("shop", new)).id)
    assert await scheduled(client) == ["printenv"]
    await roll_back(client, "v1")
    assert await scheduled(client) == ["good"]


async def test_removed_schedule_returns_only_with_new_code(push: PushAppJson, client: FullControllerClient) -> None:
    await push(cron=cron("report"))
    (schedule,) = await client.send(LIST_SCHEDULES("shop"))
    await client.send(REMOVE_SCHEDULE("shop", schedule.name))
    await patch(client, ConfigPatch(env=EnvEdit(values={"A": "1"})))
    assert await scheduled(client) == []
    await push(cron=cron("report"))
    assert await scheduled(client) == ["report"]


async def test_limit_counts_the_schedules_of_the_operator(
    push: PushAppJson, client: FullControllerClient, report: ProgressLines
) -> None:
    await client.send(ADD_SCHEDULE("shop", body=NewSchedule(name="mine", cron_expression="@yearly", args=("mine",))))
    for generation in ("old", "new"):  # The second push needs the largest transaction.
        await push(cron=cron(*(f"{generation} {index}" for index in range(SCHEDULES_MAX))))
        assert len(await scheduled(client)) == SCHEDULES_MAX
        assert any(f"'{generation} 49' is not scheduled: the app already has 50" in line for line in report)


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
        await patch(client, ConfigPatch(health_check=HealthCheckEdit(process_type="web", path=path)))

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
        return [line for line in report if "app.json" in line and "This release" not in line]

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
