"""What git-receive's key can and cannot do through app.json and staged releases, against a real controller."""

from __future__ import annotations

from collections.abc import AsyncIterator

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller.daemon import ControllerDaemon
from controller.model.apps import App, AppSetup, AppSetupResult, NewApp
from controller.model.errors import ReleaseOutdated
from controller.model.jobs import POSTDEPLOY_PURPOSE, NewJob
from controller.model.releases import STAGED_ON_META_KEY, NewRelease, ProcessType, Release
from controller.state.store import ControllerStore
from discovery.wire.errors import Conflict, Forbidden, Invalid
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import PUSH_KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.probes import ScriptedProbes
from tests.controller.server.changes.helpers import deploy_artifacts

SETUP = AppSetup(defaults={"MODE": "a"}, generated=("KEY",), resources={"REDIS_URL": "redis"}, counts={"worker": 2})


@pytest.fixture
async def pusher(controller: ControllerDaemon) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{controller.port}", PUSH_KEY) as client:
        yield client


async def test_repeated_setup_keeps_secrets_and_follows_a_corrected_file(
    client: FullControllerClient, pusher: FullControllerClient
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    result = await pusher.set_up_app(app.id, SETUP)
    first = await client.current_release(app.id)
    assert len(first.env["KEY"]) == 64
    assert first.env["KEY"] not in str(result)
    assert first.processes["worker"].initial_count == 2
    await pusher.set_up_app(app.id, SETUP)
    assert await client.current_release(app.id) == first
    await pusher.set_up_app(app.id, replace(SETUP, defaults={"MODE": "b"}, counts={}))
    second = await client.current_release(app.id)
    assert second.env == first.env | {"MODE": "b"}
    assert second.processes["worker"].initial_count is UNSET
    assert [item.name for item in await pusher.review_resources(app.id)] == ["shop-redis"]


async def test_setup_keeps_the_settings_of_the_operator(
    client: FullControllerClient, pusher: FullControllerClient, store: ControllerStore
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    await pusher.set_up_app(app.id, replace(SETUP, resources={}))
    env = {"MODE": "own", "KEY": "own", "REDIS_URL": "redis://example.test"}
    release = await client.create_release(app.id, NewRelease(artifact_ids=(), env=env))
    await store.change_app(app.id, lambda app: replace(app, release_id=release.id))
    await client.create_release(app.id, NewRelease(artifact_ids=()))  # An unused release must not hide their origin.
    for _ in range(2):
        await pusher.set_up_app(app.id, SETUP)
    assert (await client.current_release(app.id)).env == env
    assert await pusher.review_resources(app.id) == []


async def test_refused_setup_changes_nothing(client: FullControllerClient, pusher: FullControllerClient) -> None:
    app = await client.create_app(NewApp(name="shop"))
    for setup in (
        replace(SETUP, counts={"web": 5}),
        replace(SETUP, counts={"web": -1}),
        replace(SETUP, counts={f"w{index}": 4 for index in range(5)}),
        replace(SETUP, resources={f"R{index}_URL": "redis" for index in range(5)}),
        replace(SETUP, resources={"PATH": "redis"}),
        replace(SETUP, required={"TOKEN": "", "REDIS_URL": ""}),
    ):
        with pytest.raises(Invalid) as error:
            await pusher.set_up_app(app.id, setup)
    assert "`flynn -a shop env set TOKEN=VALUE`" in error.value.hint
    assert await client.app(app.id) == app
    assert await pusher.review_resources(app.id) == []


async def test_push_key_changes_a_deployed_app_only_as_the_operator_staged_it(
    client: FullControllerClient, pusher: FullControllerClient, host: FakeHost, probes: ScriptedProbes
) -> None:
    app = await running_app(client, host, 1)
    with pytest.raises(Conflict, match="already deployed"):
        await pusher.set_up_app(app.id, SETUP)
    labels = {"purpose": POSTDEPLOY_PURPOSE}
    with pytest.raises(Forbidden):
        await pusher.run_job(app.id, NewJob(args=("env",), release_id=app.release_id, is_detached=True, labels=labels))

    settings = NewRelease(artifact_ids=(), env={"A": "b"})
    staged_settings = replace(settings, meta={STAGED_ON_META_KEY: app.release_id})
    unstaged = await client.create_release(app.id, settings)
    artifact_ids = (await client.current_release(app.id)).artifact_ids
    with pytest.raises(ReleaseOutdated):
        await pusher.staged_release(app.id, unstaged.id)
    with pytest.raises(Forbidden):
        await pusher.create_release(app.id, staged_settings)
    with pytest.raises(ReleaseOutdated):
        await deploy_artifacts(pusher, app.id, artifact_ids, staged_release_id=unstaged.id)
    staged = await client.create_release(app.id, staged_settings)
    assert (await deploy_artifacts(pusher, app.id, artifact_ids, staged_release_id=staged.id)).env == settings.env


@pytest.mark.parametrize(
    "setup",
    [
        AppSetup(counts={"web": -1000} | {f"w{index}": 4 for index in range(60)}),
        AppSetup(defaults=dict.fromkeys("AB", "x" * 100_000)),
    ],
)
async def test_setup_cannot_evade_the_limits(
    client: FullControllerClient, pusher: FullControllerClient, store: ControllerStore, setup: AppSetup
) -> None:
    app = await client.create_app(NewApp(name="shop"))
    settings = NewRelease(artifact_ids=(), processes={"web": ProcessType(initial_count=1)})
    release = await client.create_release(app.id, settings)
    await store.change_app(app.id, lambda app: replace(app, release_id=release.id))
    with pytest.raises(Invalid, match="the limit is"):
        await pusher.set_up_app(app.id, setup)


async def test_setup_at_the_limits_respects_process_settings_and_is_summarized(
    pusher: FullControllerClient, store: ControllerStore
) -> None:
    mounts = (VolumeMount(name="1.data", path="/data"),)
    processes = {"a": ProcessType(initial_count=0, volumes=mounts), "b": ProcessType(is_singleton=True, volumes=mounts)}
    await store.create_app(App(id="1", name="shop", release_id="r"))
    await store.create_release(
        Release(id="r", app_id="1", number=0, artifact_ids=(), env={"OWN": "a"}, processes=processes)
    )
    setup = AppSetup(
        defaults={"OWN": "b", "MODE": "b"}, generated=("KEY",), required={"OWN": ""}, counts=dict.fromkeys("abcd", 4)
    )
    summary = ("Default values: MODE", "Generated secrets: KEY", "Already set: OWN", "Formation: a=0, b=1, c=4, d=4")
    assert await pusher.set_up_app("1", setup) == AppSetupResult(summary=summary)
    assert (await store.releases("1"))[0].processes["c"].volumes == mounts
    await pusher.set_up_app("1", AppSetup(is_postdeploy_done=True))
    assert await pusher.set_up_app("1", setup) == AppSetupResult(summary=summary, is_postdeploy_done=True)
