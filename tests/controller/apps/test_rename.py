"""A rename moves everything or nothing, and leaves nothing behind for the next app with the old name."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from controller.apps import rename
from controller.errors import AppExists, InvalidName
from controller.state.store import ControllerStore
from controller.types import AppChange, Link, NewApp, NewDeployment, NewRoute, ProcessType, Scale
from discovery.wire.errors import Invalid
from hostd.types import Port, VolumeMount
from router.errors import RouteExists
from tests.controller.apps.test_restart import SERVER, deployed_app, up_ids
from tests.controller.apps.test_rollout import wait_finished
from tests.controller.client import FullControllerClient
from tests.controller.conftest import DOMAIN, KEY, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.memory_store import MemoryDiscovery
from tests.support.waiting import async_wait_until

WEB = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),))
QUEUE = ProcessType(args=("serve",), ports=(Port(service="old--queue"),), is_singleton=True)


@pytest.mark.parametrize("step", ["_commit", "_update_routes", "_restart"])
async def test_next_leader_finishes_a_rename(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    has_reached_step = asyncio.Event()

    async def hang(*_: Any) -> None:
        has_reached_step.set()
        await asyncio.Event().wait()

    async with (
        running_controller(discovery) as first,
        FullControllerClient(f"http://127.0.0.1:{first.port}", KEY) as client,
    ):
        app = await deployed_app(client, "old", web=(WEB, 2), queue=(QUEUE, 1))
        await deployed_app(client, "caller", worker=(SERVER, 1))
        for name in ("old", "caller"):
            await client.change_app(name, AppChange(links=(Link(hostname="queue", port=1, service="old--queue"),)))
        await client.add_route("old", NewRoute(domain="www.example.test", redirect_host=f"old.{DOMAIN}"))
        await client.add_route("old", NewRoute(domain=f"*.old.{DOMAIN}"))
        await client.add_route("old", NewRoute(kind="tcp", service="old--queue"))
        (volume_name,) = host.volumes
        with monkeypatch.context() as patch:
            patch.setattr(rename.RenameRollout, step, hang)
            deployment = await client.rename("old", "new")
            await asyncio.wait_for(has_reached_step.wait(), 30)
        for name in ("old", "new"):
            with pytest.raises(AppExists):
                await client.create_app(NewApp(name=name))
    async with (
        running_controller(discovery, "second") as second,
        FullControllerClient(f"http://127.0.0.1:{second.port}", KEY) as client,
    ):
        assert (await wait_finished(client, deployment))[0].status == "complete"
        assert [(route.domain, route.service, route.redirect_host) for route in await client.routes("new")] == [
            (f"new.{DOMAIN}", "new-web", ""),
            ("www.example.test", "new-web", f"new.{DOMAIN}"),
            (f"*.new.{DOMAIN}", "new-web", ""),
            ("", "new--queue", ""),
        ]
        specs = [job.spec for job in host.up_jobs()]
        assert sorted(port.service for spec in specs for port in spec.ports) == ["new--queue", "new-web", "new-web"]
        assert [link.service for spec in specs for link in spec.links or ()] == ["new--queue"] * 4
        assert [mount.name for spec in specs for mount in spec.volumes] == [volume_name] * 2
        # Backups name a volume after its app, so two apps must not share that name.
        assert [volume.app_name for volume in (await store.volumes(app.id)).values()] == ["new"]
        await deployed_app(client, "old", web=(WEB, 1))
        assert host.starts[-1].volumes[0].name != volume_name


async def test_failed_rename_changes_nothing(client: FullControllerClient, host: FakeHost) -> None:
    await deployed_app(client, "old", web=(ProcessType(args=("up-after", "1"), ports=(Port(service="old-web"),)), 1))
    job_ids, routes = up_ids(host), await client.routes("old")
    deployment = await client.rename("old", "new")
    await async_wait_until("the new job starts", lambda: len(host.starts) == 2)
    host.end(host.starts[-1].id, exit_status=7)
    assert "status 7" in (await wait_finished(client, deployment))[0].error
    await async_wait_until("only the old job is up", lambda: up_ids(host) == job_ids)
    assert await client.routes("old") == routes
    await client.create_app(NewApp(name="new"))
    with pytest.raises(Invalid, match="does not belong"):
        await client.create_deployment("old", NewDeployment(release_id=deployment.new_release_id))


async def test_earlier_releases_cannot_claim_the_old_services(client: FullControllerClient) -> None:
    app = await deployed_app(client, "old", queue=(QUEUE, 0))
    await client.create_deployment("old", NewDeployment(release_id=(await new_release(client, app)).id))
    await wait_finished(client, await client.rename("old", "new"))
    for request in (
        client.scale("new", Scale(release_id="v1", processes={"queue": 1})),
        client.add_route("new", NewRoute(kind="tcp", service="old--queue")),
        new_release(client, app, processes={"queue": QUEUE}),
    ):
        with pytest.raises(Invalid, match="does not belong"):
            await request
    await client.create_deployment("new", NewDeployment(release_id="v1"))
    assert (await client.current_release("new")).processes["queue"].ports[0].service == "new--queue"


async def test_name_must_be_free_and_deletion_frees_both_names(client: FullControllerClient) -> None:
    await deployed_app(client, "old", web=(ProcessType(args=("up-after", "1")), 1))
    await client.create_app(NewApp(name="other"))
    await client.add_route("other", NewRoute(domain=f"routed.{DOMAIN}"))
    for name, error in (("other", AppExists), ("routed", RouteExists), ("a--b", InvalidName), ("old", Invalid)):
        with pytest.raises(error):
            await client.rename("old", name)
    await client.rename("old", "new")
    await client.delete_app("old")
    for name, new_name in (("other", "new"), ("new", "old")):  # This app has no release.
        assert (await wait_finished(client, await client.rename(name, new_name)))[0].status == "complete"
    assert [app.name for app in await client.apps()] == ["old"]
