"""Settings that would silently not work are refused: references without a resource, and volumes over the code."""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import App, AppSetup, NewApp
from controller.model.endpoints.app_config import PLAN_CONFIG
from controller.model.endpoints.apps import LIST_PENDING_SETTINGS, SET_UP_APP
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.errors import BudgetExceeded
from controller.model.formations import Scale
from controller.model.jobs import NewJob
from controller.model.releases import NewArtifact, ProcessType
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid
from hostd.types.volumes import VolumeMount
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release, next_release, running_app
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.server.changes.helpers import apply_request, error_code_of, set_env

URLS = {"DATABASE_URL": "postgres://u:p@router.internal:15700/d", "REDIS_URL": "redis://:p@router.internal:15701"}


@pytest.fixture
async def app(client: FullControllerClient, host: FakeHost, store: ControllerStore) -> App:
    app = await running_app(client, host, 1)
    await tables.RESOURCE_ENV.put(store.raw, app.id, URLS)
    return app


async def test_refusal_names_the_nearest_valid_form(client: FullControllerClient, app: App) -> None:
    for text, nearest in {
        "DATABASE_URL.pass": "DATABASE_URL.password",
        " DATABASE_URL.host ": "DATABASE_URL.host",
        "database_url.name": "DATABASE_URL.database",
        "REDIS_URI": "REDIS_URL",
        "REDIS_URL.read_url": "REDIS_URL",
        "Postgres.DATABASE_URL": "DATABASE_URL",
        "Postgres.PGHOST": "DATABASE_URL.host",
    }.items():
        with pytest.raises(Invalid) as refusal:
            await set_env(client, A="${{" + text + "}}")
        assert "is ${{" + nearest + "}};" in refusal.value.hint
    await new_release(client, app, env={"A": "${{ secrets.API_URL }} ${DATABASE_URL}"})


async def test_every_path_refuses_a_reference_unless_it_adds_the_resource(
    client: FullControllerClient, app: App
) -> None:
    env, new_app = {"A": "${{NEW_URL.host}}"}, await client.create_app(NewApp(name="fresh"))
    for request in (
        new_release(client, app, processes={"web": ProcessType(args=("serve",), env=env)}),
        client.send(RUN_JOB(app.id, body=NewJob(args=("exit",), env=env))),
        client.send(PLAN_CONFIG(body=apply_request(env=env))),
        client.send(SET_UP_APP(new_app.id, body=AppSetup(defaults=env))),
    ):
        with pytest.raises(Invalid, match="A contains"):
            await request
    await client.send(PLAN_CONFIG(body=apply_request("new", env=env, resources={"NEW_URL": {"provider": "postgres"}})))


@pytest.mark.parametrize(
    ("value", "reason"),
    [("${{DATABASE_URL.port}}" * 1001, "more than 1000 references"), ("${{LONG_URL}}" * 103, "insert 103000 bytes")],
    ids=["count", "size"],
)
async def test_every_path_limits_the_expansion(
    client: FullControllerClient, store: ControllerStore, app: App, value: str, reason: str
) -> None:
    env, new_app = {"A": value}, await client.create_app(NewApp(name="fresh"))
    for app_id in (app.id, new_app.id):
        await tables.RESOURCE_ENV.put(store.raw, app_id, URLS | {"LONG_URL": "a" * 1000})
    for request in (
        new_release(client, app, processes={"web": ProcessType(args=("serve",), env=env)}),
        client.send(RUN_JOB(app.id, body=NewJob(args=("exit",), env=env))),
        client.send(PLAN_CONFIG(body=apply_request(env=env))),
        client.send(SET_UP_APP(new_app.id, body=AppSetup(defaults=env))),
    ):
        with pytest.raises(Invalid, match=reason):
            await request


async def test_jobs_are_admitted_and_counted_as_they_will_be_sent(client: FullControllerClient, app: App) -> None:
    with pytest.raises(Invalid, match="process type web: env"):
        await new_release(client, app, env={"A": "a" * 80_000 + "${{DATABASE_URL.read_url}}" * 700})
    release = await new_release(client, app, env={"A": "${{DATABASE_URL.read_url}}" * 1000})
    with pytest.raises(BudgetExceeded, match="of settings"):
        await client.scale(app.id, Scale(release_id=release.id, processes={"web": 400}))


async def test_value_that_grows_later_stops_new_jobs_but_not_the_app(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, store: ControllerStore, app: App
) -> None:
    assert await error_code_of(client, await set_env(client, A="${{REDIS_URL}}" * 500)) is None
    await tables.RESOURCE_ENV.put(store.raw, app.id, {"REDIS_URL": "a" * 1000})
    with pytest.raises(Invalid, match="would insert"):
        await client.scale(app.id, Scale(processes={"web": 2}))
    await store.set_formation(app.id, (await client.app(app.id)).release_id, lambda _: {"web": 2})
    await asyncio.sleep(5)
    refused = [job for job in controller.backend.hosts.jobs_of(app.id) if job.status == "failed"]
    assert refused
    assert all(job.error and "would insert" in job.error.message for job in refused)
    assert len(host.up_jobs()) == 1
    assert await client.send(LIST_PENDING_SETTINGS(app.id)) == []
    await client.scale(app.id, Scale(processes={"web": 1}))
    assert await error_code_of(client, await set_env(client, A="${{REDIS_URL}}")) is None


async def test_one_off_job_runs_a_process_type_with_whole_urls(
    client: FullControllerClient, host: FakeHost, app: App
) -> None:
    processes = {"console": ProcessType(args=("exit",), env={"A": "${{REDIS_URL}}"})}
    release = await new_release(client, app, processes=processes)
    new = NewJob(args=("console",), release_id=release.id, env={"B": "${{DATABASE_URL}}"}, is_detached=True)
    spec = host.jobs[(await client.send(RUN_JOB(app.id, body=new))).id].spec
    assert (spec.args, spec.env["B"], spec.env["A"]) == (("exit",), *URLS.values())


async def test_app_that_already_has_such_settings_can_change_all_but_hidden_code(
    client: FullControllerClient, store: ControllerStore, app: App
) -> None:
    slug, next_slug = [await client.create_artifact(NewArtifact(kind="slug", layers=LAYERS)) for _ in range(2)]
    processes = {"web": ProcessType(volumes=store.qualify_volumes(app.id, [VolumeMount(name="d", path="/app")]))}
    old = replace(await client.current_release(app.id), id="old", artifact_ids=(slug.id,), processes=processes)
    with pytest.raises(Invalid, match="volume d at /app would hide the code"):
        await client.create_release(app.id, next_release(old, {}))
    old = await store.create_release(replace(old, env={"A": "${{NO_URL}}"}))
    await store.change_app(app.id, lambda app: replace(app, release_id=old.id))
    new = next_release(old, old.env | {"B": "1"})
    await client.create_release(app.id, new)
    with pytest.raises(Invalid) as refusal:
        await client.create_release(app.id, replace(new, artifact_ids=(next_slug.id,)))
    assert refusal.value.hint.endswith("flynn -a example volume remove d")
