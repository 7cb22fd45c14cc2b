"""The controller hides secrets in job output under `/masked`, and fails if it cannot read them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import aclosing

import pytest

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.deployments import Deployment, DeploymentEvent, NewDeployment
from controller.model.jobs import NewJob
from controller.model.releases import HIDDEN_VALUE, ProcessType, Release
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.wire.errors import Invalid
from discovery.wire.http.client import HttpClient
from hostd.types.jobs import SecretFile
from hostd.types.logs import LogLine
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until

LOG = "/masked/apps/example/log"


@pytest.fixture
async def http(controller: ControllerDaemon) -> AsyncIterator[HttpClient]:
    async with HttpClient(f"http://127.0.0.1:{controller.port}", key=KEY) as http:
        yield http


async def test_rotated_password_and_files_are_hidden(
    client: FullControllerClient, http: HttpClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    await tables.RESOURCE_ENV.put(raw_store, app.id, {"DATABASE_URL": "postgres://app:old-password@db/app"})
    job = await client.run_job(app.id, NewJob(args=("exit",), is_detached=True))
    await tables.RESOURCE_ENV.put(raw_store, app.id, {"DATABASE_URL": "postgres://app:new-password@db/app"})
    files = (SecretFile(path="/etc/license", content_base64="MTIzNDU2Nzg5"),)
    await new_release(client, app, processes={"web": ProcessType(args=("serve",), files=files, env={"A": "only-web"})})
    host.write_log(job.id, "old-password new-password 123456789 only-web")
    (line,) = [line async for line in http.events(LOG, LogLine)]
    assert line.text == "(hidden:DATABASE_URL) (hidden:DATABASE_URL) (hidden:/etc/license) (hidden:A)"


async def test_failed_deployment_quotes_no_secret(
    client: FullControllerClient, http: HttpClient, host: FakeHost
) -> None:
    app = await running_app(client, host, 1)
    release = await new_release(client, app, "never-up", env={"A": "planted-secret", "STATUS_KEY": "failed"})
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id, timeout_s=5))
    await async_wait_until("the new job runs", lambda: len(host.running_jobs()) == 2)
    host.write_log(host.starts[-1].id, f"planted-secret {'x' * 275} planted-secret")
    path = f"/masked/deployments/{deployment.id}"
    events = [event async for event in http.events(f"{path}/events", DeploymentEvent)]
    for result in (events[-1], await http.request("GET", path, into=Deployment)):
        assert result.status == "failed"
        assert "(hidden:A)" in result.error
        assert "planted" not in result.error
    assert (await http.request("GET", "/masked/apps/example/releases/v2", into=Release)).env["A"] == HIDDEN_VALUE


async def test_output_is_withheld_if_the_secrets_are_unknown(
    client: FullControllerClient, http: HttpClient, host: FakeHost, raw_store: Store
) -> None:
    app = await running_app(client, host, 1)
    host.write_log(host.starts[0].id, "first")
    async with aclosing(http.events(LOG, LogLine, {"follow": "1"})) as lines:
        assert (await anext(lines)).text == "first"
        release = await new_release(client, app)
        job = await client.run_job(app.id, NewJob(args=("serve",), is_detached=True))
        await raw_store.put(tables.RELEASES.key(f"{app.id}/{release.id}"), b"corrupt")
        host.write_log(job.id, "second")
        with pytest.raises(RecordUnreadable):
            await anext(lines)
    with pytest.raises(RecordUnreadable):
        await anext(http.events(LOG, LogLine))
    with pytest.raises(Invalid, match="one app"):
        await anext(http.events("/masked/changes", LogLine))
