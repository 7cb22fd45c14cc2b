"""The `SECRET_KEY_BASE` of Rails apps through deploys, promotions and review apps, with a real controller."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from buildpack.receive.pipeline.previous import artifact_meta
from buildpack.receive.pipeline.release import Releaser
from buildpack.receive.pipeline.types import BuildOutput, BuildSettings
from buildpack.types import BuildResult
from controller.client.asynchronous import ControllerClient
from controller.model.app_config import AppConfig, ApplyRequest
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, AppChange, NewApp, NewReviewApp
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.endpoints.app_config import APPLY_CONFIG
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.releases import PROMOTE_RELEASE
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP
from controller.model.errors import DeploymentFailed
from controller.model.generated_secrets import generated_variables, may_hold_secret_key
from controller.model.promotion import NewPromotion
from controller.model.releases import NewArtifact, Release
from discovery.wire.errors import Conflict
from tests.buildpack.receive.pipeline.conftest import ProgressLines, deploy_code, new_source, next_job
from tests.controller.client import FullControllerClient
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.server.changes.helpers import outcome_of

KEY = "SECRET_KEY_BASE"
RAILS = BuildResult(buildpack="Ruby", processes={"worker": "work"}, needs_secret_key=True)


@pytest.fixture
def releaser(push_client: ControllerClient, settings: BuildSettings) -> Releaser:
    return Releaser(push_client, settings)


async def push(
    client: FullControllerClient, releaser: Releaser, app: App, result: BuildResult = RAILS, *, is_old: bool = False
) -> Release:
    meta = {"buildpack": "Ruby"} if is_old else artifact_meta(result)
    slug = await client.create_artifact(NewArtifact(kind="slug", layers=LAYERS, meta=meta))
    assert may_hold_secret_key(slug) == is_old
    return await deploy_code(releaser, new_source(app), BuildOutput(result, slug, {}), ProgressLines())


async def promote(client: FullControllerClient, release: Release, target: App) -> Release:
    body = NewPromotion(source=release.app_id, release_id=release.id)
    await outcome_of(client, await client.send(PROMOTE_RELEASE(target.id, body=body)))
    return await client.current_release(target.id)


async def set_variable(client: FullControllerClient, app: App, name: str) -> None:
    patch = ConfigPatch(env=EnvEdit(values={name: "own"}))
    await outcome_of(client, await client.send(PATCH_CONFIG(app.id, body=patch)))


async def test_each_app_gets_one_key_of_its_own(client: FullControllerClient, releaser: Releaser, app: App) -> None:
    first = await push(client, releaser, app)
    await set_variable(client, app, "OTHER")
    second = await push(client, releaser, app)
    assert (len(first.env[KEY]), second.env[KEY], generated_variables(second)) == (128, first.env[KEY], [KEY])
    assert await releaser.app_env(new_source(app)) == {"OTHER": "own"}
    production = await client.create_app(NewApp(name="production"))
    (promoted_key,) = {(await promote(client, release, production)).env[KEY] for release in (first, second)}
    await client.change_app(app.id, AppChange(meta={REVIEW_TEMPLATE_META_KEY: app.id}))
    review = await client.send(ENSURE_REVIEW_APP(app.id, body=NewReviewApp(branch="topic")))
    assert len({first.env[KEY], promoted_key, (await push(client, releaser, review)).env[KEY]}) == 3


async def test_apply_does_not_prune_the_key(client: FullControllerClient, releaser: Releaser, app: App) -> None:
    await set_variable(client, app, "OTHER")
    key = (await push(client, releaser, app)).env[KEY]
    request = ApplyRequest(config=AppConfig(name=app.name), prunes=True)
    await outcome_of(client, await client.send(APPLY_CONFIG(body=request)))
    assert (await client.current_release(app.id)).env == {KEY: key}


@pytest.mark.parametrize("name", [KEY, "RAILS_MASTER_KEY"])
async def test_own_key_is_left_alone(client: FullControllerClient, releaser: Releaser, app: App, name: str) -> None:
    await set_variable(client, app, name)
    release = await push(client, releaser, app)
    assert (release.env, generated_variables(release)) == ({name: "own"}, [])


async def test_key_of_a_failed_first_deploy_is_used_again(
    client: FullControllerClient, releaser: Releaser, host: FakeHost, app: App
) -> None:
    async def fail_migration() -> str:
        spec = await next_job(host)
        host.end(spec.id, status="done", exit_status=1)
        return spec.env[KEY]

    failing = push(client, releaser, app, replace(RAILS, processes={"worker": "work", "release": "migrate"}))
    error, key = await asyncio.gather(failing, fail_migration(), return_exceptions=True)
    assert isinstance(error, DeploymentFailed)
    assert (await push(client, releaser, app)).env[KEY] == key


async def test_key_in_an_old_slug_is_neither_shared_nor_lost(
    client: FullControllerClient, releaser: Releaser, app: App
) -> None:
    production = await client.create_app(NewApp(name="production"))
    await push(client, releaser, production, is_old=True)
    with pytest.raises(Conflict, match="may contain its secret key"):
        await promote(client, await push(client, releaser, app, is_old=True), production)
    rebuilt = await push(client, releaser, app, replace(RAILS, secret_key="5e" * 64))
    assert rebuilt.env == {KEY: "5e" * 64}
    with pytest.raises(Conflict, match="in the code that would be replaced"):
        await promote(client, rebuilt, production)
    await set_variable(client, production, KEY)
    assert (await promote(client, rebuilt, production)).env == {KEY: "own"}
