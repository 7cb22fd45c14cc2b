"""The steps of an apply that concern resources, policies and the final check, on a real controller."""

from __future__ import annotations

import asyncio

import pytest

from controller.model.apps import NewApp
from controller.model.endpoints.app_config import APPLY_CONFIG, EXPORT_CONFIG
from controller.model.endpoints.changes import CANCEL_CHANGE
from controller.model.endpoints.resources import GET_RESOURCE
from controller.model.formations import Scale
from controller.model.releases import IMAGE_REFERENCE_META_KEY, NewRelease, ProcessType
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Invalid
from hostd.tables import CLUSTER_VERSION
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, new_release, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import apply_request, error_code_of, outcome_of
from tests.controller.web.support import act_as_server
from tests.controller.web.support import postgres_image as postgres_image

DATABASE = {"provider": "postgres", "name": "example-postgres", "is_dedicated": True}


async def apply(client: FullControllerClient, name: str = "example", **settings: object) -> str | None:
    return await error_code_of(client, await client.send(APPLY_CONFIG(body=apply_request(name, **settings))))


@pytest.mark.usefixtures("postgres_image")
async def test_resources_are_created_attached_and_resized(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    for name in ("example", "blog"):
        await running_app(client, host, 1, name)
    resources = {"DATABASE_URL": DATABASE}
    code, _ = await asyncio.gather(apply(client, resources=resources), act_as_server(store))
    assert (code, await apply(client, "blog", resources=resources)) == (None, None)
    assert ["DATABASE_URL" in job.spec.env for job in host.running_jobs()] == [True, True]
    for field, size_bytes in (("memory_bytes", 3 * 2**30), ("volume_bytes", 2**36)):
        request = apply_request(resources={"DATABASE_URL": DATABASE | {field: size_bytes}})
        change = await client.send(APPLY_CONFIG(body=request))
        await asyncio.sleep(2)
        assert getattr(await client.send(GET_RESOURCE("example-postgres")), field) == size_bytes
        await client.send(CANCEL_CHANGE(change.id))  # No agent would report the restart.
        await outcome_of(client, change)
    assert len(await client.deployments("example")) == 2


async def test_failed_resource_prevents_the_deployment(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1)
    for _ in range(2):  # This cluster cannot build the image.
        assert await apply(client, resources={"DATABASE_URL": DATABASE}, env={"A": "b"}) == "change_failed"
    assert len(await client.deployments("example")) == 1


async def test_type_is_stopped_before_the_deployment_and_policies_are_set(
    client: FullControllerClient, host: FakeHost
) -> None:
    await running_app(client, host, 1)
    worker = {"entrypoint": ["serve"], "volumes": [{"name": "data", "path": "/data"}]}
    assert await apply(client, processes={"worker": worker}, sleep_after_s=600) is None
    stopped, policies = {"worker": {**worker, "count": 0}}, {"data": {"interval_s": 900}}
    assert await apply(client, env={"A": "b"}, processes=stopped, sleep_after_s=0, volume_backups=policies) is None
    config, (latest, *_) = await client.send(EXPORT_CONFIG("example")), await client.deployments("example")
    assert (latest.old_processes, config.sleep_after_s, config.volume_backups["data"].interval_s) == (
        {"web": 1},
        0,
        900,
    )


async def test_apply_with_a_source_fails_for_an_app_that_is_down(client: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="example"))
    code = await new_release(client, app, "never-up")
    new = NewRelease(artifact_ids=code.artifact_ids, processes=code.processes, meta={IMAGE_REFERENCE_META_KEY: "app:1"})
    await client.set_release(app.id, (await client.create_release(app.id, new)).id)
    await client.scale(app.id, Scale(processes={"web": 1}))
    change = await client.send(APPLY_CONFIG(body=apply_request(source={"image": "app:1"})))
    assert "not serving" in repr(await outcome_of(client, change))


async def test_scaling_down_waits_for_a_long_stop_timeout(client: FullControllerClient, host: FakeHost) -> None:
    await running_app(client, host, 1)
    assert await apply(client, processes={"web": {"stop_grace_s": 300}}) is None
    host.stop_delay_s = 290
    assert await apply(client, processes={"web": {"stop_grace_s": 300, "count": 0}}) is None
    assert not host.running_jobs()


async def test_stop_signal_is_checked_and_waits_for_the_cluster_version(
    client: FullControllerClient, host: FakeHost, store: ControllerStore
) -> None:
    app = await running_app(client, host, 1)
    assert await apply(client, processes={"web": {"stop_signal": "SIGQUIT"}}) is None
    assert [job.spec.stop_signal for job in host.up_jobs()] == [3]
    with pytest.raises(Invalid, match="invalid stop signal"):
        await new_release(client, app, processes={"web": ProcessType(stop_signal="NONE")})
    await store.raw.delete(CLUSTER_VERSION.key())
    with pytest.raises(Conflict, match="until every node is updated"):
        await new_release(client, app, processes={"web": ProcessType(stop_signal="INT")})


@pytest.mark.parametrize(
    ("settings", "domains"),
    [
        ({"routes": [{"domain": "a.test"}]}, ["a.test"]),
        ({"processes": {"server": {"command": ["serve"]}}}, []),
        ({}, [f"example.{DOMAIN}"]),
    ],
)
async def test_new_app_gets_its_default_route_only_if_its_plan_has_it(
    client: FullControllerClient, settings: dict[str, object], domains: list[str]
) -> None:
    assert await apply(client, "example", **settings) is None
    assert [route.domain for route in await client.routes("example")] == domains
