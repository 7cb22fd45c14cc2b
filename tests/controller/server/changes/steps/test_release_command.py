"""A change runs a release command once, with no more than the right to deploy."""

from __future__ import annotations

import asyncio

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import NewApp
from controller.model.auth import RoleGrant
from controller.model.changes import Change, ChangeJournal, Submitter
from controller.model.errors import ChangeFailed
from controller.model.releases import RELEASE_COMMAND, ProcessType, Release
from controller.server.changes.engine.output import ChangeOutput
from controller.server.changes.engine.run import ChangeRun
from controller.server.changes.steps.migration import RunReleaseCommand
from controller.server.changes.steps.plan import AppDeploy, DeployPlan
from discovery.wire.errors import Forbidden
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release
from tests.controller.fake_host import FakeHost
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


@pytest.fixture
async def release(client: FullControllerClient) -> Release:
    app = await client.create_app(NewApp(name="example"))
    return await new_release(client, app, processes={"web": ProcessType(args=("serve",)), "release": ProcessType()})


async def attempt(controller: ControllerDaemon, key: str, release: Release) -> None:
    """Run the command as one attempt of a change that `key` has submitted."""
    caller = await controller._authenticator.authenticate({"Authorization": f"Bearer {key}"})
    store, submitter = (
        controller.store.raw,
        Submitter(name=caller.name, user_id=caller.user_id, token_id=caller.token_id),
    )
    journal = await tables.CHANGE_JOURNALS.get(store, "one")
    run = ChangeRun(
        Change(id="one", kind="test", summary="", actor=""),
        controller.backend.open_api(submitter),
        content=b"",
        journal=journal or ChangeJournal(),
        output=ChangeOutput(store, "one", {}),
        is_resumed=journal is not None,
    )
    app = AppDeploy(app=await controller.store.app(release.app_id), base=None, target=release)
    await RunReleaseCommand(DeployPlan(stages=[]), app).run_job(run)


async def started_job_id(host: FakeHost) -> str:
    await async_wait_until("the job runs", lambda: host.running_jobs(""))
    return host.running_jobs("")[0].spec.id


async def test_failure_has_the_status_and_the_last_lines(
    controller: ControllerDaemon, host: FakeHost, release: Release
) -> None:
    key = await sign_in(controller, "alice", RoleGrant(role="deployer"))
    task = asyncio.ensure_future(attempt(controller, key, release))
    job_id = await started_job_id(host)
    host.write_log(job_id, "column exists")
    host.end(job_id, exit_status=3)
    with pytest.raises(ChangeFailed, match="exited with status 3\n  column exists"):
        await task
    assert [(spec.args, spec.labels["purpose"]) for spec in host.starts] == [(RELEASE_COMMAND, "release")]


async def test_viewer_is_refused(controller: ControllerDaemon, host: FakeHost, release: Release) -> None:
    with pytest.raises(Forbidden):
        await attempt(controller, await sign_in(controller, "alice", RoleGrant(role="viewer")), release)
    assert host.starts == []


@pytest.mark.parametrize("is_id_recorded", [True, False])
async def test_later_attempt_follows_the_same_job(
    controller: ControllerDaemon, host: FakeHost, release: Release, is_id_recorded: bool
) -> None:
    first = asyncio.ensure_future(attempt(controller, KEY, release))
    job_id = await started_job_id(host)
    await asyncio.sleep(1)
    first.cancel()
    if not is_id_recorded:
        journal = ChangeJournal(values={f"release command {release.app_id} {release.artifact_ids[-1]}": "(starting)"})
        await tables.CHANGE_JOURNALS.put(controller.store.raw, "one", journal)
    second = asyncio.ensure_future(attempt(controller, KEY, release))
    await asyncio.sleep(1)
    assert not second.done()
    host.end(job_id, status="done", exit_status=0)
    await second
    await attempt(controller, KEY, release)
    assert len(host.starts) == 1
