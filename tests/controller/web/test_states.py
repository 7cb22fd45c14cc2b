"""What the pages say about an app that fails or is being deployed."""

from __future__ import annotations

import re

import jinja2
from msgspec.structs import replace

from controller.model.apps import NewApp
from controller.model.builds import BUILD_COMMAND
from controller.model.deployments import NewDeployment
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.jobs import NewJob, release_command_job
from controller.model.releases import NewRelease, ProcessType
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.dashboard_client import PageClient
from tests.support.waiting import async_wait_until

APP = "/apps/example"


async def wait_for_words(web: PageClient, path: str, *phrases: str) -> None:
    """Wait until a page has all phrases, whatever markup is between their words."""

    async def are_shown() -> bool:
        text = " ".join(re.sub("<[^>]*>", " ", (await web.get(path)).text).split())
        return all(phrase in text for phrase in phrases)

    await async_wait_until(f"{path} shows {phrases}", are_shown)


def exceed_memory(host: FakeHost, job_id: str) -> None:
    host.emit("ended", replace(host.jobs[job_id], is_up=False, status="crashed", exit_status=137, end_reason="oom"))


async def test_app_whose_first_rollout_failed_is_not_new(web: PageClient, client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    release = await new_release(client, app, "crash", "1")
    await wait_for_words(web, APP, "State New")
    await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"web": 1}))
    await wait_for_words(web, APP, "State Failed", "v1 Failed")
    await wait_for_words(web, "/", "1 failed")


async def test_app_whose_first_build_failed_is_not_new(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await client.create_app(NewApp(name="example"))
    artifact_ids = (await new_release(client, app)).artifact_ids
    build = NewJob(args=BUILD_COMMAND, artifact_ids=artifact_ids, is_detached=True, labels={"purpose": "build"})
    host.end((await client.run_job(app.id, build)).id, exit_status=1)
    await wait_for_words(web, APP, "State Failed", "The build failed")
    await wait_for_words(web, f"{APP}/processes", "build Crashed exit status 1")
    await client.run_job(app.id, build)
    await wait_for_words(web, APP, "State Deploying")


async def test_release_is_deploying_during_its_release_command_and_its_rollout(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    processes = {"web": ProcessType(args=("never-up",)), "release": ProcessType(args=("migrate",))}
    release = await new_release(client, app, processes=processes)
    job = await client.run_job(app.id, release_command_job(release))
    await wait_for_words(web, APP, "The release command of v2 is running")
    await wait_for_words(web, f"{APP}/deploys", "v2 Deploying")
    host.end(job.id, status="done", exit_status=0)
    await wait_for_words(web, f"{APP}/deploys", "v2 Not deployed")
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await wait_for_words(web, f"{APP}/metrics", "new code Deploying")


async def test_app_that_keeps_running_out_of_memory_says_so_and_is_not_up(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1)
    for _ in range(3):
        exceed_memory(host, host.up_jobs()[0].spec.id)
        await async_wait_until("the job is replaced", host.up_jobs)
    hint = "flynn -a example limit set web memory=2048M"
    await wait_for_words(web, APP, "it ran out of memory", hint, "State Degraded", "Jobs up 1 web")
    await wait_for_words(web, f"{APP}/processes", "web Crashed ran out of memory")


async def test_rollout_that_runs_out_of_memory_says_so(
    web: PageClient, client: FullControllerClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    release = await new_release(client, app, "never-up")
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await async_wait_until("the new job runs", lambda: len(host.running_jobs()) == 2)
    (job,) = (job for job in host.running_jobs() if not job.is_up)
    exceed_memory(host, job.spec.id)
    await wait_for_words(web, f"{APP}/deploys", "v2 Failed", f"{job.spec.id} ran out of memory")


async def test_settings_without_code_were_not_deployed(web: PageClient, client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="example"))
    await web.post(f"{APP}/variables", {"file": "A=1", "base_id": ""})
    await wait_for_words(web, f"{APP}/history", "Saved v1: set A")


async def test_client_cannot_choose_the_reason_of_a_release(client: FullControllerClient, host: FakeHost) -> None:
    app = await running_app(client, host, 1)
    (old,) = await client.releases(app.id)
    copy = NewRelease(artifact_ids=old.artifact_ids, processes=old.processes)
    assert (await client.send(CREATE_RELEASE(app.id, body=copy, query={"cause": "forged"}))).reason == "no change"


def test_database_with_a_member_that_is_down_is_degraded(templates: jinja2.Environment) -> None:
    label = templates.from_string('{% from "app/backups.html" import database_state %}{{ database_state(item) }}')
    for role, state in (("standby", "Ready"), ("down", "Degraded")):
        item = {"state": "ready", "write_error": "", "members": [{"role": "primary"}, {"role": role}]}
        assert state in label.render(item=item)
