"""A team's variables and URLs reach only the apps that refer to them."""

from __future__ import annotations

import asyncio
import itertools

import msgspec
import pytest

from controller import tables
from controller.admin.backup.selection import portable_records
from controller.daemon import ControllerDaemon
from controller.loops.grants import KILL_DELAY_S
from controller.model.app_config import NO_RELEASE
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, AppChange, AppSetup, NewApp, NewAppRestore
from controller.model.auth import AppMove, NewTeam, NewToken, RoleGrant, Team
from controller.model.changes import ChangeOutcome
from controller.model.config_patch import ConfigPatch, EnvEdit, Rollback
from controller.model.deployments import AppRename, NewDeployment
from controller.model.endpoints.app_config import APPLY_CONFIG, PLAN_CONFIG
from controller.model.endpoints.apps import RENAME_APP, SET_UP_APP
from controller.model.endpoints.changes import PATCH_CONFIG
from controller.model.endpoints.deletion import RESTORE_APP
from controller.model.endpoints.formations import GET_WAITING_REASONS
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.jobs import RUN_JOB
from controller.model.endpoints.releases import GET_CURRENT_RELEASE
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV, EDIT_TEAM_ENV, GET_TEAM_ENV
from controller.model.endpoints.tokens import CREATE_TOKEN, GET_CALLER
from controller.model.endpoints.users import CREATE_TEAM, DELETE_TEAM, MOVE_APP
from controller.model.errors import GrantMissing
from controller.model.grants import GrantEdit
from controller.model.jobs import NewJob
from controller.model.masking import MASKED_PREFIX
from controller.model.releases import (
    HIDDEN_VALUE,
    PLACEHOLDER_PROCESS,
    STAGED_ON_META_KEY,
    NewRelease,
    ProcessType,
)
from controller.model.routes import NewRoute
from controller.model.shared_variables import SharedEnvEdit
from controller.server.api.app import flow_name
from controller.server.changes.engine.records import account_of
from controller.server.uploads import owner_of
from controller.state.rollout import rollback_release
from controller.state.store import ControllerStore
from discovery.client import Store
from discovery.wire.errors import Conflict, Forbidden, Invalid, NotFound
from hostd import cluster_version
from hostd.cluster_version import OLDEST_SUPPORTED
from hostd.tables import CLUSTER_VERSION, CONTROLLER_LEADER
from hostd.types.cluster import ClusterVersion
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, PUSH_KEY, running_app, running_controller
from tests.controller.fake_host import FakeHost
from tests.controller.fork_cluster import fork
from tests.controller.probes import ScriptedProbes
from tests.controller.server.api.access import client_of, connect
from tests.controller.server.changes.helpers import SECRET, apply_request, deploy_artifacts, outcome_of, output_of
from tests.controller.server.changes.support import cut_off_after
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

TOKEN = "${{shared.TOKEN}}"
OWN_LINKS = "${{self.url}}/login ${{self.host}}"


async def edit(client: FullControllerClient, *unset: str, team: str = "shop", **values: str) -> ChangeOutcome:
    body = SharedEnvEdit(values=values, unset=unset)
    return await outcome_of(client, await client.send(EDIT_TEAM_ENV(team, body=body)))


async def set_env(client: FullControllerClient, app: str, *unset: str, **values: str) -> None:
    change = await client.send(PATCH_CONFIG(app, body=ConfigPatch(env=EnvEdit(values=values, unset=unset))))
    assert (await outcome_of(client, change)).error is None


async def grant(client: FullControllerClient, app: str, *names: str) -> None:
    await client.send(EDIT_GRANTS(app, body=GrantEdit(add=names)))


async def withdraw(client: FullControllerClient, app: str, *names: str, stops_jobs: bool = False) -> None:
    await client.send(EDIT_GRANTS(app, body=GrantEdit(remove=names, stops_jobs=stops_jobs)))


def job_values(host: FakeHost, name: str = "KEY") -> dict[str, str | None]:
    return {job.spec.labels["app_name"]: job.spec.env.get(name) for job in host.running_jobs()}


@pytest.fixture
async def team(client: FullControllerClient, host: FakeHost) -> Team:
    """`one` and `two` use the team's TOKEN, and `idle` does not."""
    team = await client.send(CREATE_TEAM(body=NewTeam(name="shop")))
    await edit(client, TOKEN=SECRET, OTHER="other-secret")
    for name in ("idle", "one", "two"):
        await running_app(client, host, 1, name)
        await client.send(MOVE_APP(name, body=AppMove(team="shop")))
        if name != "idle":
            await grant(client, name, "TOKEN")
            await set_env(client, name, KEY=TOKEN)
    return team


async def test_change_rolls_out_to_the_apps_that_use_it(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    assert job_values(host) == {"idle": None, "one": SECRET, "two": SECRET}
    change = await client.send(EDIT_TEAM_ENV("shop", body=SharedEnvEdit(values={"TOKEN": "new"})))
    assert (await outcome_of(client, change)).error is None
    assert "Updated one, two" in await output_of(client, change)
    assert job_values(host) == {"idle": None, "one": "new", "two": "new"}
    await edit(client, TOKEN="new", OTHER="unused")
    releases = [await client.current_release(name) for name in ("idle", "one")]
    assert [(release.number, release.env) for release in releases] == [(1, {}), (3, {"KEY": TOKEN})]
    assert releases[1].reason == "change shared.TOKEN"
    job = await client.send(RUN_JOB("one", body=NewJob(args=("serve",), env={"COPY": f"<{TOKEN}>"})))
    assert (host.jobs[job.id].spec.env["KEY"], host.jobs[job.id].spec.env["COPY"]) == ("new", "<new>")


async def test_failure_of_one_app_is_reported_and_can_be_retried(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    await set_env(client, "one", MANY=TOKEN * 100)
    outcome = await edit(client, TOKEN="x" * 2000)
    assert outcome.error
    assert outcome.error.message == "1 of 2 apps did not get the new values: one"
    assert outcome.changed == ("shared variables: save the edit", "two: deploy the new values")
    assert outcome.unchanged == ("one: deploy the new values",)
    assert job_values(host) == {"idle": None, "one": SECRET, "two": "x" * 2000}
    await set_env(client, "one", "MANY")
    assert job_values(host)["one"] == "x" * 2000


async def test_rollback_keeps_the_current_value(client: FullControllerClient, host: FakeHost, team: Team) -> None:
    await edit(client, TOKEN="rotated")
    await outcome_of(
        client, await client.send(PATCH_CONFIG("one", body=ConfigPatch(rollback=Rollback(release_id="v2"))))
    )
    assert ((await client.current_release("one")).rollback_to, job_values(host)["one"]) == (2, "rotated")


def test_rollback_with_data_does_not_restore_a_replaced_value() -> None:
    old, current = (msgspec.structs.replace(NO_RELEASE, referenced_values={"shared.A": value}) for value in "12")
    assert rollback_release(App(id="id", name="one"), old, current, "new").referenced_values == {"shared.A": "2"}


async def test_references_must_resolve(client: FullControllerClient, host: FakeHost, team: Team) -> None:
    await running_app(client, host, 1, "outsider")
    for text in ("${{ shared.TOKEN }}", "${{apps.outsider.url}}", "${{apps.two.host}}"):
        with pytest.raises(Invalid, match=r"does not exist|has no value"):
            await set_env(client, "one", NEW=text)
    with pytest.raises(NotFound, match="does not exist"):
        await grant(client, "outsider", "TOKEN")
    with pytest.raises(Invalid, match="contains a reference"):
        await edit(client, NESTED="${{DATABASE_URL}}")
    with pytest.raises(Conflict, match="used by one, two"):
        await edit(client, "TOKEN")
    with pytest.raises(NotFound):
        await edit(client, "NO")
    await grant(client, "one", "OTHER")
    await edit(client, "OTHER", DATABASE_URL="postgres://elsewhere")
    assert (await client.app("one")).grants == ("TOKEN",)
    await grant(client, "one", "DATABASE_URL")
    await set_env(client, "one", NEW="${{shared.DATABASE_URL}}")
    assert await client.send(GET_TEAM_ENV("shop")) == {"TOKEN": SECRET, "DATABASE_URL": "postgres://elsewhere"}


async def test_move_needs_the_variable_in_the_new_team(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    with pytest.raises(Conflict, match="does not exist in its new team"):
        await client.send(MOVE_APP("one", body=AppMove(team="")))
    await outcome_of(client, await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit(values={"TOKEN": "teamless"}))))
    await client.send(MOVE_APP("one", body=AppMove(team="")))
    await outcome_of(client, await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit())))
    assert job_values(host) == {"idle": None, "one": "teamless", "two": SECRET}


async def test_url_of_another_app(client: FullControllerClient, host: FakeHost, team: Team) -> None:
    await set_env(client, "one", API="${{apps.idle.url}}/v1")
    assert job_values(host, "API")["one"] == (await client.urls("idle"))[0].url + "/v1"
    for call in (RENAME_APP("idle", body=AppRename(name="api")), MOVE_APP("idle", body=AppMove(team=""))):
        with pytest.raises(Conflict, match="used by one"):
            await client.send(call)
    [default_route] = await client.routes("idle")
    await client.add_route("idle", NewRoute(domain="api.example.org"))
    await client.remove_route("idle", default_route.id)
    await edit(client)
    assert job_values(host, "API")["one"] == "http://api.example.org/v1"
    await client.delete_app("idle", purges=True)
    await set_env(client, "one", A="1")
    assert job_values(host, "API")["one"] == "http://api.example.org/v1"


def own_values(url: str) -> dict[str, str]:
    return {"self.url": url, "self.host": url.partition("://")[2]}


async def test_own_url_follows_a_rename_a_rollback_a_move_and_new_routes(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    await set_env(client, "idle", LINKS=OWN_LINKS)
    old_url = (await client.urls("idle"))[0].url
    assert job_values(host, "LINKS")["idle"] == f"{old_url}/login {old_url.removeprefix('http://')}"
    before_rename = await client.current_release("idle")
    await client.send(RENAME_APP("idle", body=AppRename(name="api")))
    await async_wait_until("the app is renamed", lambda: "idle" not in job_values(host), 60)
    await asyncio.sleep(30)
    url = (await client.urls("api"))[0].url
    assert url == old_url.replace("idle", "api")
    assert job_values(host, "LINKS")["api"] == f"{url}/login {url.removeprefix('http://')}"

    rollback = ConfigPatch(rollback=Rollback(release_id=before_rename.id))
    assert (await outcome_of(client, await client.send(PATCH_CONFIG("api", body=rollback)))).error is None
    assert (await client.current_release("api")).referenced_values == own_values(url)

    [default_route] = await client.routes("api")
    await client.add_route("api", NewRoute(domain="api.example.org"))
    await client.remove_route("api", default_route.id)
    await edit(client)
    assert job_values(host, "LINKS")["api"] == "http://api.example.org/login api.example.org"
    await client.send(MOVE_APP("api", body=AppMove(team="")))


async def test_review_app_and_fork_get_their_own_url(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    await set_env(client, "idle", LINKS=OWN_LINKS)
    await client.change_app("one", AppChange(meta={REVIEW_TEMPLATE_META_KEY: (await client.app("idle")).id}))
    review = await controller.backend.review_apps.ensure(await client.app("one"), "topic")
    for app in (review, await fork(client, "copy", "idle")):
        url, release = (await client.urls(app.id))[0].url, await client.current_release(app.id)
        assert f"//{app.name}." in url
        assert (release.number, release.referenced_values) == (1, own_values(url))
    assert (job_values(host, "LINKS")["copy"] or "").startswith(f"{url}/login")


async def test_own_url_needs_a_route_the_exact_form_and_updated_nodes(
    client: FullControllerClient, raw_store: Store, team: Team
) -> None:
    [route] = await client.routes("one")
    await client.remove_route("one", route.id)
    for app, text in (("one", "${{self.url}}"), ("two", "${{ self.url }}"), ("two", "${{self.hostname}}")):
        with pytest.raises(Invalid, match="has no value"):
            await set_env(client, app, URL=text)
    await CLUSTER_VERSION.put(raw_store, "", ClusterVersion(number=OLDEST_SUPPORTED))
    with pytest.raises(Conflict, match="until every node is updated"):
        await set_env(client, "two", URL="${{self.url}}")


async def test_app_json_can_refer_to_the_own_url(client: FullControllerClient) -> None:
    await client.create_app(NewApp(name="new"))
    await client.send(SET_UP_APP("new", body=AppSetup(defaults={"LINKS": OWN_LINKS})))
    assert (await client.current_release("new")).referenced_values == own_values((await client.urls("new"))[0].url)


async def test_role_on_one_app_gives_no_further_value(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    app, other = await client.app("one"), "${{shared.OTHER}}"
    key = await sign_in(controller, "alice", RoleGrant(role="admin", can_read_secrets=True, app_id=app.id))
    async with client_of(controller, key) as alice:
        for text in (other, "${{shared.NO}}"):
            with pytest.raises(GrantMissing):
                await set_env(alice, "one", NEW=text)
        for name in ("OTHER", "NO"):
            with pytest.raises(Forbidden, match="may not grant"):
                await grant(alice, "one", name)
        with pytest.raises(Invalid, match="does not exist"):
            await set_env(alice, "one", NEW="${{apps.two.url}}")
        with pytest.raises(Invalid, match="has no value"):
            await alice.send(RUN_JOB("one", body=NewJob(args=("serve",), env={"NEW": other})))
        holder = NewRelease(artifact_ids=(), env={"NEW": other}, processes={PLACEHOLDER_PROCESS: ProcessType()})
        with pytest.raises(Forbidden):
            await alice.create_release("one", holder)
        with pytest.raises(NotFound):
            await alice.send(GET_TEAM_ENV("shop"))
        await set_env(alice, "one", COPY=TOKEN)
        assert job_values(host, "COPY")["one"] == SECRET
        await set_env(client, "one", "KEY", "COPY")
        await withdraw(client, "one", "TOKEN")
        assert (await alice.release("one", "v2")).referenced_values == {"shared.TOKEN": HIDDEN_VALUE}
        with pytest.raises(GrantMissing):
            await alice.create_deployment("one", NewDeployment(release_id=(await alice.release("one", "v2")).id))


async def test_staged_release_gives_a_push_only_what_is_still_granted(
    probes: ScriptedProbes, controller: ControllerDaemon, client: FullControllerClient, team: Team
) -> None:
    current = await client.current_release("one")
    await client.create_app(NewApp(name="fresh", team="shop"))
    await grant(client, "one", "OTHER")
    env = current.env | {"NEW": "${{shared.OTHER}}"}
    staged = await client.create_release(
        "one", NewRelease(artifact_ids=(), env=env, meta={STAGED_ON_META_KEY: current.id})
    )
    async with client_of(controller, PUSH_KEY) as pusher:
        with pytest.raises(Invalid, match="has no value"):
            await pusher.send(SET_UP_APP("fresh", body=AppSetup(defaults={"KEY": TOKEN})))
        await withdraw(client, "one", "OTHER")
        for_build = await pusher.send(GET_CURRENT_RELEASE("one", query={"staged": staged.id}))
        assert for_build.referenced_values == {"shared.TOKEN": SECRET, "shared.OTHER": HIDDEN_VALUE}
        with pytest.raises(GrantMissing):
            await deploy_artifacts(pusher, "one", current.artifact_ids, staged.id)
        await grant(client, "one", "OTHER")
        values = (await deploy_artifacts(pusher, "one", current.artifact_ids, staged.id)).referenced_values
        assert values == {"shared.TOKEN": SECRET, "shared.OTHER": "other-secret"}


async def test_withdrawal_ends_the_jobs_that_ignore_their_stop_signal_and_a_new_grant_starts_them(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    await client.run_job("one", NewJob(args=("serve",), is_detached=True))
    with pytest.raises(Conflict, match="current release of one needs TOKEN"):
        await withdraw(client, "one", "TOKEN")
    host.stop_delay_s = 86400
    await withdraw(client, "one", "TOKEN", stops_jobs=True)
    await asyncio.sleep(KILL_DELAY_S + 2)
    assert not [job for job in host.jobs.values() if job.spec.labels["app_name"] == "one" and not job.ended_at]
    assert await client.send(GET_WAITING_REASONS("one")) == {"web": "the shared variable TOKEN is not granted to one"}
    with pytest.raises(GrantMissing):
        await client.run_job("one", NewJob(args=("serve",), is_detached=True))
    await grant(client, "one", "TOKEN")
    await async_wait_until("the app runs again", lambda: job_values(host).get("one") == SECRET)


async def test_update_converts_what_the_current_release_uses_into_grants(
    client: FullControllerClient, store: ControllerStore, host: FakeHost, team: Team
) -> None:
    await grant(client, "one", "OTHER")
    await set_env(client, "one", NEW="${{shared.OTHER}}")
    await set_env(client, "one", "NEW")
    await CLUSTER_VERSION.put(store.raw, "", ClusterVersion(number=OLDEST_SUPPORTED))
    await asyncio.sleep(1)
    app = await client.app("one")
    await store.raw.put(tables.APPS.key(app.id), tables.APPS.encode(msgspec.structs.replace(app, grants=msgspec.UNSET)))
    await set_env(client, "one", A="1")
    with pytest.raises(GrantMissing):
        await set_env(client, "one", NEW="${{shared.OTHER}}")
    assert (await client.app("one")).grants is msgspec.UNSET
    stop_count = len(host.stops)
    await cluster_version.advance(store.raw, cluster_version.RELEASE_1_1)
    await asyncio.sleep(30)
    assert ((await client.app("one")).grants, len(host.stops)) == (("TOKEN",), stop_count)


async def test_restored_app_of_the_old_release_gets_its_grants_once_its_release_is_back(
    client: FullControllerClient, store: ControllerStore, team: Team
) -> None:
    app = await client.app("one")
    await tables.CLUSTER_RESTORE.put(store.raw, "", "backup")
    release = await store.release(app.id, app.release_id)
    old_app = msgspec.structs.replace(app, grants=msgspec.UNSET, release_id="restored")
    await store.raw.put(tables.APPS.key(app.id), tables.APPS.encode(old_app))
    await asyncio.sleep(5)  # A restore writes the app before its releases.
    await tables.RELEASES.put(store.raw, f"{app.id}/restored", msgspec.structs.replace(release, id="restored"))
    await tables.CLUSTER_RESTORE.delete(store.raw)
    await asyncio.sleep(5)
    assert (await client.app("one")).grants == ("TOKEN",)


async def test_plan_shows_each_new_grant_and_applies_only_those_that_were_offered(
    client: FullControllerClient, team: Team
) -> None:
    processes = {"web": {"ports": [{"target": 8080, "is_public": True}]}}
    request = msgspec.structs.replace(apply_request("new", env={"THEME": TOKEN}, processes=processes), team="shop")
    plan = await client.send(PLAN_CONFIG(body=msgspec.structs.replace(request, grants=("TOKEN",))))
    assert [str(change) for change in plan.changes if change.path.startswith("grants")] == [
        "+ grants.TOKEN: this shared variable will be granted",
        "+ grants.web:8080/tcp: this public port needs --grant web:8080/tcp",
    ]
    assert plan.denial
    with pytest.raises(GrantMissing):
        await client.send(APPLY_CONFIG(body=request))
    request = msgspec.structs.replace(request, grants=("TOKEN", "OTHER", "web:8080/tcp"))
    assert (await outcome_of(client, await client.send(APPLY_CONFIG(body=request)))).error is None
    assert (await client.app("new")).grants == ("TOKEN", "web:8080/tcp")
    assert (await client.send(PLAN_CONFIG(body=request))).changes == ()


async def test_review_app_gets_no_shared_value_of_its_template(client: FullControllerClient, team: Team) -> None:
    await set_env(client, "two", COLOR="blue")
    await client.change_app("one", AppChange(meta={REVIEW_TEMPLATE_META_KEY: (await client.app("two")).id}))
    release = await client.current_release((await client.ensure_review_app("one", "topic")).id)
    assert (release.env, release.referenced_values) == ({"COLOR": "blue"}, msgspec.UNSET)


async def test_fork_gets_a_shared_value_only_by_a_grant_that_ends_with_that_of_its_original(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    grants = RoleGrant(role="admin", can_read_secrets=True, app_id=(await client.app("one")).id)
    async with client_of(controller, await sign_in(controller, "alice", grants)) as alice:
        with pytest.raises(Forbidden, match="may not grant"):
            await fork(alice, "copy", "one", kept=("KEY",))
        assert (await fork(alice, "plain", "one", kept=("*",))).grants == ()
    assert (await fork(client, "copy", "one", kept=("KEY",))).grants == ("TOKEN",)
    await edit(client, TOKEN="rotated")
    assert job_values(host) == {"idle": None, "one": "rotated", "two": "rotated", "copy": SECRET, "plain": None}
    await set_env(client, "one", "KEY")
    with pytest.raises(Conflict, match="current release of copy needs TOKEN"):
        await withdraw(client, "one", "TOKEN")
    await withdraw(client, "one", "TOKEN", stops_jobs=True)
    await async_wait_until("the fork has stopped", lambda: "copy" not in job_values(host))


async def test_users_of_a_fork_cannot_get_a_later_value(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    grants = RoleGrant(
        role="admin", can_read_secrets=True, app_id=(await fork(client, "copy", "one", kept=("KEY",))).id
    )
    await edit(client, TOKEN="rotated")
    async with client_of(controller, await sign_in(controller, "alice", grants)) as alice:
        await set_env(alice, "copy", A="1")
        assert job_values(host)["copy"] == SECRET
        await set_env(alice, "copy", "KEY")
        with pytest.raises(Forbidden, match="may not grant"):
            await set_env(alice, "copy", KEY=TOKEN)
    await set_env(client, "copy", KEY=TOKEN)
    assert job_values(host)["copy"] == "rotated"


async def test_mask_has_the_shared_values_that_its_fork_does_not_get(
    client: FullControllerClient, host: FakeHost, team: Team
) -> None:
    assert (await fork(client, "copy", "one", mask=("exit",))).grants == ()
    assert [spec.env["KEY"] for spec in host.starts if spec.args == ("exit",)] == [SECRET]
    assert job_values(host)["copy"] is None


async def test_deleted_app_loses_the_grant_of_a_removed_variable(client: FullControllerClient, team: Team) -> None:
    app = await client.app("one")
    await set_env(client, "two", "KEY")
    await client.delete_app(app.id)
    assert (await edit(client, "TOKEN")).error is None
    await edit(client, TOKEN="later")
    with pytest.raises(GrantMissing):
        await client.send(RESTORE_APP(app.id, body=NewAppRestore()))
    assert (await client.send(RESTORE_APP(app.id, body=NewAppRestore(), query={"stopped": "true"}))).app.grants == ()
    with pytest.raises(GrantMissing):
        await set_env(client, "one", A="1")
    with pytest.raises(GrantMissing):
        await client.send(RENAME_APP("one", body=AppRename(name="other")))


async def test_job_with_a_port_is_ended_if_its_release_no_longer_shows_its_grants(host: FakeHost, team: Team) -> None:
    replace, host.stop_delay_s = msgspec.structs.replace, 86400
    (job,) = (job for job in host.running_jobs() if job.spec.labels["app_name"] == "idle")
    spec = replace(job.spec, id="returned", labels=job.spec.labels | {"release": "collected"})
    host.emit("started", replace(job, spec=spec, status="stopping"))
    await asyncio.sleep(KILL_DELAY_S + 2)
    assert host.jobs[spec.id].ended_at


async def test_token_for_a_fork_cannot_use_up_the_budget_of_its_creator(
    controller: ControllerDaemon, client: FullControllerClient, team: Team
) -> None:
    await fork(client, "copy", "one")
    async with client_of(controller, await sign_in(controller, "ann", RoleGrant(role="admin", team_id=team.id))) as ann:
        token = await ann.send(CREATE_TOKEN(body=NewToken(name="contractor", role="deployer", app="copy")))
        async with client_of(controller, token.secret) as holder:
            callers = [(await item.send(GET_CALLER())).principal for item in (ann, holder)]
            body = ConfigPatch(env=EnvEdit(values={"A": "1"}))
            ids = [(await item.send(PATCH_CONFIG("copy", body=body))).id for item in (ann, holder)]
    assert len({*map(flow_name, callers)}) == len({*map(owner_of, callers)}) == len({*map(account_of, ids)}) == 2


async def test_values_are_secrets(
    controller: ControllerDaemon, client: FullControllerClient, host: FakeHost, raw_store: Store, team: Team
) -> None:
    async with client_of(
        controller, await sign_in(controller, "bob", RoleGrant(role="deployer", team_id=team.id))
    ) as bob:
        assert await bob.send(GET_TEAM_ENV("shop")) == {"TOKEN": HIDDEN_VALUE, "OTHER": HIDDEN_VALUE}
        assert (await bob.current_release("one")).referenced_values == {"shared.TOKEN": HIDDEN_VALUE}
        await edit(bob, TOKEN=SECRET)
        assert (await bob.current_release("one")).number == 3  # A correct guess is deployed like a wrong one.
    await set_env(client, "one", KEY=f"before {TOKEN} after")
    job_id = next(job.spec.id for job in host.running_jobs() if job.spec.labels["app_name"] == "one")
    host.write_log(job_id, f"token {SECRET}")
    async with connect(controller, KEY) as http:
        lines = [line async for line in http.events(f"{MASKED_PREFIX}/apps/one/log", into=dict, query={"job": job_id})]
        assert [line["text"][:14] for line in lines] == ["token (hidden:"]
        await client.send(GET_TEAM_ENV("shop"))
        audit = msgspec.json.encode(await http.request("GET", "/audit", into=object)).decode()
    assert "change the shared variables TOKEN" in audit
    assert "get_shared_env" in audit
    assert SECRET not in audit
    saved = portable_records((await raw_store.range("/")).items)
    assert tables.SHARED_VARIABLES.key(team.id) in {record.key for record in saved}


async def test_variables_are_deleted_with_their_team(client: FullControllerClient, raw_store: Store) -> None:
    team = await client.send(CREATE_TEAM(body=NewTeam(name="shop")))
    await edit(client, TOKEN=SECRET)
    await client.send(DELETE_TEAM("shop"))
    assert await tables.SHARED_VARIABLES.get(raw_store, team.id) is None


@pytest.mark.slow
async def test_each_app_is_deployed_once_despite_a_lost_leader(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with running_controller(discovery) as controller, client_of(controller) as client:
        await outcome_of(client, await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit(values={"TOKEN": "0"}))))
        for name in ("one", "two"):
            await running_app(client, host, 1, name)
            await grant(client, name, "TOKEN")
            await set_env(client, name, KEY=TOKEN)
    for write_count in itertools.count(1):
        await CONTROLLER_LEADER.delete(raw_store)
        async with running_controller(discovery) as controller, client_of(controller) as client:
            is_cut_off = cut_off_after(controller, write_count, monkeypatch)
            change = await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit(values={"TOKEN": str(write_count)})))
            try:
                await asyncio.wait_for(is_cut_off.wait(), 60)
            except TimeoutError:
                break
        await CONTROLLER_LEADER.delete(raw_store)
        async with running_controller(discovery) as controller, client_of(controller) as client:
            assert (await outcome_of(client, change)).error is None, write_count
            assert job_values(host) == {"one": str(write_count), "two": str(write_count)}
            assert [(await client.current_release(name)).number for name in ("one", "two")] == [2 + write_count] * 2
    assert write_count > 5
