"""Forks in a real controller: what they copy, who may reach them, and that nothing outlasts them."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial
from typing import Any

import pytest
from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.daemon import ControllerDaemon
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, AppChange, Link, NewApp
from controller.model.auth import NewToken, RoleGrant
from controller.model.compose import project_apps
from controller.model.cron import NewSchedule
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.audit import LIST_AUDIT_ENTRIES
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.changes import CANCEL_CHANGE, WATCH_CHANGE
from controller.model.endpoints.deletion import DELETE_APP
from controller.model.endpoints.deployments import CREATE_DEPLOYMENT
from controller.model.endpoints.forks import CREATE_FORK, GET_FORK, LIST_FORKS, UPDATE_FORK
from controller.model.endpoints.formations import SCALE_APP
from controller.model.endpoints.grants import EDIT_GRANTS
from controller.model.endpoints.jobs import LIST_JOBS, RUN_JOB
from controller.model.endpoints.releases import CREATE_RELEASE
from controller.model.endpoints.resources import ADD_RESOURCE, ATTACH_RESOURCE, GET_RESOURCE, LIST_APP_RESOURCES
from controller.model.endpoints.review_apps import LIST_REVIEW_APPS
from controller.model.endpoints.routes import ADD_ROUTE, UPDATE_ROUTE
from controller.model.endpoints.shared_variables import EDIT_CLUSTER_ENV
from controller.model.endpoints.tokens import CREATE_TOKEN
from controller.model.errors import AppExists, AppNotFound, BudgetExceeded, ChangeFailed, LimitExceeded
from controller.model.forks import FORK_USERNAME, ForkAllowance, ForkChange, ForkKind, NewFork
from controller.model.formations import Scale
from controller.model.generated_secrets import GENERATED_META_KEY, NEEDS_KEY_META_KEY, SECRET_KEY_VARIABLE
from controller.model.grants import GrantEdit
from controller.model.jobs import NewJob
from controller.model.quotas import Quota
from controller.model.releases import NewArtifact, NewRelease, ProcessType
from controller.model.resources import CopySource, NewAttachment, NewResource
from controller.model.routes import NewRoute, RouteChange
from controller.model.shared_variables import SharedEnvEdit
from controller.state import forks as fork_state
from controller.state.store import ControllerStore
from discovery import clock
from discovery.wire.errors import Conflict, Forbidden, Invalid
from hostd.errors import HostFull
from hostd.tables import CONTROLLER_LEADER
from hostd.types.images import ImageDefaults
from hostd.types.jobs import SecretFile
from hostd.types.network import Port
from hostd.types.volumes import CloneSpace
from router.routes import Routes
from router.settings import basic_auth_digest, read_policy
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, PUSH_KEY, running_controller
from tests.controller.fake_host import LAYERS, FakeHost
from tests.controller.fork_cluster import (
    PROCESSES,
    FakeAgents,
    add_database,
    agents,
    connect,
    create_shop,
    deploy,
    fork,
    holdings,
    up_types,
    wait_until_nothing_is_left,
)
from tests.controller.server.changes.helpers import outcome_of
from tests.controller.server.changes.support import cut_off_after
from tests.support.crawler import crawl, marker, places_in, requests_by_place
from tests.support.memory_store import MemoryDiscovery
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until

__all__ = ["agents"]
pytestmark = pytest.mark.usefixtures("agents")
WORKERS, PUBLIC = ForkAllowance.WORKERS, ForkAllowance.PUBLIC


async def test_fork_has_its_own_data_and_a_password_and_expires_without_a_trace(
    client: FullControllerClient, controller: ControllerDaemon, store: ControllerStore, host: FakeHost
) -> None:
    shop = await create_shop(client)
    url = (await store.resource_env(shop.id))["REDIS_URL"]
    env = {"QUEUE": f"{url}?x", "SITE": "https://shop.example", "PASS": url.split(":")[2].partition("@")[0]}
    await deploy(client, shop, PROCESSES, env)
    await client.add_route("shop", NewRoute(domain="shop.example"))
    await client.add_route("shop", NewRoute(kind="tcp"))
    await controller.backend.schedules.add(shop, NewSchedule(name="clean", cron_expression="@yearly", args=("exit",)))
    before = await holdings(store, host)

    change = await client.send(CREATE_FORK("shop", body=NewFork(name="copy", ttl_s=25)))
    output = [line.text async for event in client.stream(WATCH_CHANGE(change.id)) for line in event.lines]
    ready_s, copy, info = clock.monotonic_s(), await client.app("copy"), await client.send(GET_FORK("copy"))
    assert "  These settings still contain a host name of the original: SITE" in output
    assert "  These settings still contain a database password of the original: PASS" in output
    assert output.count("  To change a variable: flynn -a copy env set NAME=VALUE") == 1
    assert (info.original, info.is_ready, up_types(host, "copy")) == ("shop", True, ["web"])
    assert info.password not in "".join(output)
    (job,) = [job for job in host.up_jobs() if job.spec.labels["app"] == copy.id]
    assert job.spec.env["QUEUE"] == job.spec.env["REDIS_URL"] + "?x" != env["QUEUE"]
    assert [clone.name for _, clone in host.clones] == [job.spec.volumes[0].name]
    (route,) = await Routes(store.raw).list(copy.id)
    assert (route.domain, route.service) == ("copy.cluster.test", "copy-web")
    assert [user.digest for user in route.basic_auth] == [basic_auth_digest(route.id, FORK_USERNAME, info.password)]
    assert (await read_policy(store.raw, copy.id)).sleep_after_s
    assert [item.name for item in await controller.backend.schedules.list_schedules(copy)] == ["clean"]
    assert await client.send(LIST_FORKS("shop")) == [replace(info, password="")]
    assert await client.send(LIST_REVIEW_APPS("shop")) == []

    await _fork_token(client)

    await asyncio.sleep(ready_s + 24 - clock.monotonic_s())
    await client.app("copy")
    await asyncio.sleep(2)
    assert await client.send(LIST_FORKS("shop")) == []
    await wait_until_nothing_is_left(store, host, before)
    assert before <= await holdings(store, host)
    assert (await controller.backend.directory.read()).tokens == {}


@pytest.mark.parametrize("is_removed", [False, True])
async def test_resource_of_the_original_outlasts_a_fork_that_borrowed_it(
    client: FullControllerClient, controller: ControllerDaemon, *, is_removed: bool
) -> None:
    shop, resources = await create_shop(client, has_database=False), controller.backend.resources
    copy, name = await fork(client), await add_database(client, shop)
    if is_removed:
        await resources.detach(shop, name)
    await resources.attach(copy, name, NewAttachment())
    await controller.backend.forks.delete(copy.id)
    await asyncio.sleep(30)
    resource = (await resources.inventory.read()).resources[name]
    assert resource.database.state == ("disabled" if is_removed else "active")
    assert list(resource.attachments or [resource.last_app_id]) == [shop.id]


async def test_project_is_forked_as_a_whole_and_its_shared_database_once(
    client: FullControllerClient, controller: ControllerDaemon, store: ControllerStore, host: FakeHost
) -> None:
    shop = await create_shop(client, meta={COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: "web"})
    api = await client.create_app(NewApp(name="shop-api", meta=shop.meta | {COMPOSE_SERVICE_META_KEY: "api"}))
    await client.send(ATTACH_RESOURCE(api.id, "shop-redis", body=NewAttachment(variable="CACHE_URL")))
    port = Port(service="shop-api--api", target=81, is_public=True)
    api = await deploy(client, api, {"api": ProcessType(args=("serve",), ports=(port,))})
    await Routes(store.raw).remove_owned(api.id)
    links = (Link(hostname="api", port=81, service=port.service), Link(hostname="crm", port=80, service="crm-web"))
    await client.send(UPDATE_APP("shop", body=AppChange(links=links)))
    before = await holdings(store, host)
    async with connect(controller, await sign_in(controller, "ann", _grant("admin", shop.id))) as ann:
        with pytest.raises(Forbidden, match="all apps"):
            await fork(ann)

    copy, api_copy = await fork(client), await client.app("copy-api")
    assert [link.service for link in copy.links or ()] == ["copy-api--api", "copy--not-forked"]
    assert (await client.current_release("copy-api")).processes["api"].ports == (
        Port(service="copy-api--api", target=81),
    )
    assert (up_types(host, "copy-api"), await Routes(store.raw).list(api_copy.id)) == (["api"], [])
    assert (await client.send(GET_RESOURCE("copy-redis"))).attachments == {"copy": "REDIS_URL", "copy-api": "CACHE_URL"}
    assert {app.name for app in project_apps(await client.apps(), "shop").values()} == {"shop", "shop-api"}
    async with connect(controller, await _fork_token(client)) as agent:
        assert [app.name for app in await agent.apps()] == ["copy", "copy-api"]
    await client.send(DELETE_APP("copy-api"))
    await wait_until_nothing_is_left(store, host, before)


def _grant(role: Any, app_id: str, *, can_read_secrets: bool = True) -> RoleGrant:
    return RoleGrant(role=role, app_id=app_id, can_read_secrets=can_read_secrets)


async def _fork_token(client: FullControllerClient) -> str:
    new = NewToken(name="agent", role="admin", app="copy", can_read_secrets=True)
    return (await client.send(CREATE_TOKEN(body=new))).secret


async def test_allowances_act_at_once_and_the_lifetime_can_be_extended(
    client: FullControllerClient, store: ControllerStore, host: FakeHost
) -> None:
    await create_shop(client, has_database=False)
    copy = await fork(client, ttl_s=15, allowed=(WORKERS, PUBLIC))
    await async_wait_until("the worker runs", lambda: up_types(host, "copy") == ["web", "worker"])
    assert [route.basic_auth for route in await Routes(store.raw).list(copy.id)] == [()]
    info = await client.send(UPDATE_FORK("copy", body=ForkChange(deny=(WORKERS, PUBLIC), ttl_s=60)))
    assert info.allowed == ()
    assert [len(route.basic_auth) for route in await Routes(store.raw).list(copy.id)] == [1]
    await asyncio.sleep(30)
    assert up_types(host, "copy") == ["web"]
    await client.delete_app("shop", with_volumes=True)
    assert [app.name for app in await client.apps()] == ["controller"]


async def test_admin_token_of_a_fork_cannot_lift_its_restrictions(
    client: FullControllerClient, controller: ControllerDaemon, store: ControllerStore
) -> None:
    await create_shop(client, has_database=False)
    copy = await fork(client)
    (route,), release = await Routes(store.raw).list(copy.id), await client.current_release("copy")
    public = {"web": ProcessType(args=("serve",), ports=(Port(is_public=True),))}
    refused: list[JsonCall[Any]] = [
        UPDATE_FORK("copy", body=ForkChange(allow=(ForkAllowance.OUTBOUND,))),
        UPDATE_FORK("copy", body=ForkChange(ttl_s=86400)),
        UPDATE_ROUTE("copy", route.id, body=RouteChange(basic_auth={})),
        ADD_ROUTE("copy", body=NewRoute(domain="open.example")),
        UPDATE_APP("copy", body=AppChange(links=(Link(hostname="x", port=80, service="shop-web"),))),
        UPDATE_APP("copy", body=AppChange(meta={})),
        CREATE_RELEASE("copy", body=NewRelease(artifact_ids=release.artifact_ids, processes=public)),
        EDIT_GRANTS("copy", body=GrantEdit(add=("web:0/tcp",))),
        SCALE_APP("copy", body=Scale(processes={"worker": 1})),
        CREATE_DEPLOYMENT("copy", body=NewDeployment(release_id=release.id, processes={"worker": 1})),
    ]
    async with connect(controller, await _fork_token(client)) as agent, connect(controller, PUSH_KEY) as git_receive:
        for call in refused:
            with pytest.raises(Forbidden):
                await agent.send(call)
        with pytest.raises(AppNotFound):
            await agent.app("shop")
        with pytest.raises(Conflict, match="cannot be forked"):
            await fork(agent, "again", "copy")
        with pytest.raises(Forbidden):
            await git_receive.send(DELETE_APP("copy", query={"volumes": ""}))
        await agent.send(SCALE_APP("copy", body=Scale(processes={"web": 2})))
        await agent.send(RUN_JOB("copy", body=NewJob(args=("exit",), is_detached=True)))
        assert (await agent.send(GET_FORK("copy"))).password
    await client.send(ADD_ROUTE("copy", body=NewRoute(domain="open.example")))


async def test_forking_needs_the_secrets_and_opening_a_fork_needs_an_admin(
    client: FullControllerClient, controller: ControllerDaemon
) -> None:
    shop = await create_shop(client, has_database=False)
    async with (
        connect(controller, await sign_in(controller, "ann", _grant("deployer", shop.id))) as ann,
        connect(controller, await sign_in(controller, "bob", _grant("admin", shop.id, can_read_secrets=False))) as bob,
    ):
        with pytest.raises(Forbidden):
            await fork(bob)
        with pytest.raises(Forbidden):
            await fork(ann, allowed=(PUBLIC,))
        await fork(ann)
        with pytest.raises(Forbidden):
            await ann.send(UPDATE_FORK("copy", body=ForkChange(allow=(PUBLIC,))))
        assert (await bob.send(GET_FORK("copy"))).password == ""
    entries = [entry for entry in (await client.send(LIST_AUDIT_ENTRIES())).entries if entry.action == "create_fork"]
    assert sorted((entry.actor, entry.app, entry.outcome) for entry in entries) == [
        ("ann", "shop", "ok"),
        ("ann", "shop", "refused"),
        ("bob", "shop", "refused"),
    ]


async def test_nothing_reaches_a_fork_before_its_mask_has_succeeded(
    client: FullControllerClient, store: ControllerStore, host: FakeHost
) -> None:
    await create_shop(client)
    new = NewFork(name="copy", mask=("serve",), allowed=(ForkAllowance.OUTBOUND,))
    change = await client.send(CREATE_FORK("shop", body=new))
    await async_wait_until("the mask runs", lambda: any("-mask-" in job.spec.id for job in host.up_jobs()))
    mask = host.starts[-1]
    private, copy = await client.app(mask.labels["app"]), await client.app("copy")
    assert (private.fork and private.fork.allowed, private.fork_kind) == ((), ForkKind.MASK)
    assert (mask.has_log, len(mask.volumes), "REDIS_URL" in mask.env) == (False, 1, True)
    assert (await Routes(store.raw).list(copy.id), await store.volumes(copy.id)) == ([], {})
    calls: list[JsonCall[Any]] = [
        *(RUN_JOB(app.id, body=NewJob(args=("exit",))) for app in (private, copy)),
        SCALE_APP("copy", body=Scale(processes={"web": 1})),
        UPDATE_FORK(private.id, body=ForkChange(allow=(PUBLIC,))),
        ATTACH_RESOURCE("shop", f"{private.name}-redis", body=NewAttachment(variable="OTHER_URL")),
        ADD_RESOURCE("shop", body=NewResource(provider="redis", source=CopySource(resource=f"{private.name}-redis"))),
    ]
    for call in calls:
        with pytest.raises(Conflict, match="still being copied or masked"):
            await client.send(call)
    host.end(mask.id, status="done", exit_status=0)
    assert (await outcome_of(client, change)).error is None
    info = await client.send(GET_FORK("copy"))
    assert (info.is_masked, info.allowed) == (True, ("outbound",))
    assert [app.name for app in await client.apps() if app.fork] == ["copy"]
    assert [clone.name.partition(".")[0] for _, clone in host.clones] == [private.name]
    assert [job.type for job in await client.send(LIST_JOBS("copy", query={"all": ""})) if job.type] == ["web"]


async def test_token_of_a_masked_fork_gets_from_no_endpoint_more_than_was_passed_on(
    client: FullControllerClient, controller: ControllerDaemon, host: FakeHost
) -> None:
    shop = await create_shop(client)
    await outcome_of(client, await client.send(EDIT_CLUSTER_ENV(body=SharedEnvEdit(values={"MAIL": marker("shared")}))))
    await client.send(EDIT_GRANTS("shop", body=GrantEdit(add=("MAIL",))))
    await deploy(client, shop, PROCESSES, {"KEY": marker("earlier")})
    files = (SecretFile(path="/key", content=marker("file")),)
    processes = PROCESSES | {"worker": ProcessType(args=("serve",), env={"OWN": marker("process")}, files=files)}
    env = {"KEY": marker("variable"), "THEME": marker("kept"), "NEW": marker("replaced"), "MAIL": "${{shared.MAIL}}"}
    shop = await deploy(client, shop, processes, env | {"CACHE": "${{REDIS_URL}}"})
    await controller.backend.schedules.add(
        shop, NewSchedule(name="a", cron_expression="@yearly", args=(marker("cron"),))
    )
    job = await client.run_job("shop", NewJob(args=("serve", marker("command")), is_detached=True))
    host.write_log(job.id, marker("log"))

    new = NewFork(name="copy", mask=("exit", "0", marker("mask")), values={"NEW": "other"}, kept=("THE*",))
    change = await client.send(CREATE_FORK("shop", body=new))
    output = [line.text async for event in client.stream(WATCH_CHANGE(change.id)) for line in event.lines]
    assert {"  Values passed on: THEME", "  Left out: /key, KEY, MAIL, OWN, a"} <= {*output}
    release = await client.current_release("copy")
    assert release.env == {"THEME": marker("kept"), "NEW": "other", "CACHE": "${{REDIS_URL}}"}
    assert places_in(str([spec for spec in host.starts if spec.labels["app_name"] == "copy"])) == {"kept"}

    original = {"app": "shop", "release": "v2", "job": job.id, "resource": "shop-redis", "change": change.id}
    own = {"app": "copy", "release": "v1", "job": (await client.jobs("copy"))[0].id, "resource": "copy-redis"}
    objects = [original, original | {"app": "copy", "release": shop.release_id}, own]
    connect_raw = partial(asyncio.open_connection, "127.0.0.1", controller.port)
    everything = requests_by_place(await crawl(connect_raw, "controller", KEY, objects[:1], writes=False))
    assert everything.keys() >= {
        "shared",
        "earlier",
        "file",
        "process",
        "variable",
        "replaced",
        "cron",
        "command",
        "log",
    }
    found = requests_by_place(await crawl(connect_raw, "controller", await _fork_token(client), objects, writes=True))
    assert found.keys() == {"kept"}, found


async def test_masked_fork_gets_no_generated_key_of_its_original(client: FullControllerClient) -> None:
    shop = await client.create_app(NewApp(name="shop"))

    async def deploy_slug(**meta: str) -> None:
        slug = await client.create_artifact(
            NewArtifact(kind="slug", layers=LAYERS, config=ImageDefaults(user="1"), meta={"buildpack": "Ruby"} | meta)
        )
        env, generated = {SECRET_KEY_VARIABLE: "key"}, {GENERATED_META_KEY: SECRET_KEY_VARIABLE}
        new = NewRelease(
            artifact_ids=(slug.id,), env=env, processes={"web": ProcessType(args=("serve",))}, meta=generated
        )
        await client.set_release(shop.id, (await client.create_release(shop.id, new)).id)

    await deploy_slug()
    with pytest.raises(Conflict, match="may contain the SECRET_KEY_BASE"):
        await fork(client, mask=("exit",))
    await deploy_slug(**{NEEDS_KEY_META_KEY: "true"})
    await fork(client, mask=("exit",), kept=("*",))
    assert len((await client.current_release("copy")).env[SECRET_KEY_VARIABLE]) == 128


async def _create_project(client: FullControllerClient, **new_app: Any) -> None:
    """`shop` and `shop-api` each have a volume."""
    meta = {COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: "web"}
    await create_shop(client, has_database=False, meta=meta, **new_app)
    api = await client.create_app(NewApp(name="shop-api", meta=meta | {COMPOSE_SERVICE_META_KEY: "api"}, **new_app))
    await deploy(client, api, {"web": PROCESSES["web"]})


async def test_fork_is_masked_only_if_the_mask_could_reach_all_copied_data(
    client: FullControllerClient, host: FakeHost
) -> None:
    await _create_project(client)
    for kept in ((), ("*",)):
        with pytest.raises(Conflict, match="cannot reach shop-api/data"):
            await fork(client, mask=("exit",), kept=kept)
    with pytest.raises(Invalid, match="has no 'shop-api/dta'"):
        await fork(client, omitted=("shop-api/dta",))
    await fork(client, "empty", mask=("exit",), omitted=("shop-api/data",))
    assert not [source for source, _ in host.clones if source.startswith("shop-api")]
    await fork(client, "real", mask=("exit",), kept=("shop-api/data",))
    infos = {info.name: (info.is_masked, info.unmasked) for info in await client.send(LIST_FORKS("shop"))}
    assert infos == {"empty": (True, UNSET), "real": (False, ("shop-api/data",))}


async def test_deployer_of_one_service_cannot_delete_the_fork_of_its_project(
    client: FullControllerClient, controller: ControllerDaemon
) -> None:
    await _create_project(client)
    await fork(client)
    key = await sign_in(controller, "ann", _grant("deployer", (await client.app("shop-api")).id))
    async with connect(controller, key) as ann:
        for name in ("copy-api", "shop-api"):
            with pytest.raises(Forbidden, match="may not delete"):
                await ann.delete_app(name, with_volumes=True)
    assert len(await client.send(LIST_FORKS("shop"))) == 1


async def test_forks_get_half_of_the_quota_and_never_count_against_their_original(
    client: FullControllerClient, controller: ControllerDaemon, store: ControllerStore
) -> None:
    team = await controller.backend.directory.add_team("red")
    await create_shop(client, has_database=False, team="red")
    await tables.QUOTAS.put(store.raw, team.id, Quota(job_count=12))
    await fork(client)
    with pytest.raises(LimitExceeded, match="their share is 6"):
        await client.scale("copy", Scale(processes={"web": 7}))
    await client.scale("copy", Scale(processes={"web": 6}))
    await client.scale("shop", Scale(processes={"web": 9}))
    await client.run_job("shop", NewJob(args=("serve",), is_detached=True))
    await client.scale("copy", Scale(processes={"web": 1}))
    with pytest.raises(LimitExceeded, match="its quota is 12"):
        await client.scale("copy", Scale(processes={"web": 2}))
    await tables.QUOTAS.delete(store.raw, team.id)
    with pytest.raises(BudgetExceeded):
        await client.scale("copy", Scale(processes={"web": 65}))


@pytest.mark.parametrize("fault", ["mask", "copy", "cancel", "delete"])
async def test_failed_fork_leaves_nothing(
    client: FullControllerClient, store: ControllerStore, host: FakeHost, agents: FakeAgents, fault: str
) -> None:
    await create_shop(client)
    before = await holdings(store, host)
    agents.copy_status = {"mask": 0, "copy": 1}.get(fault)
    if agents.copy_status is None:
        change = await client.send(CREATE_FORK("shop", body=NewFork(name="copy")))
        await async_wait_until("the copy runs", lambda: any("task" in job.spec.labels for job in host.up_jobs()))
        await client.send(CANCEL_CHANGE(change.id) if fault == "cancel" else DELETE_APP("copy", query={"volumes": ""}))
        assert (await outcome_of(client, change)).error
    else:
        with pytest.raises(ChangeFailed, match="status 3" if fault == "mask" else "-redis failed"):
            await fork(client, mask=("crash", "3"))
        assert await client.send(LIST_FORKS("shop")) == []
    await wait_until_nothing_is_left(store, host, before)


async def test_refusals_come_before_anything_is_created(
    client: FullControllerClient,
    controller: ControllerDaemon,
    store: ControllerStore,
    host: FakeHost,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    team = await controller.backend.directory.add_team("red")
    shop = await create_shop(client, team="red")
    before = await holdings(store, host)

    async def assert_refused(error: type[Exception], name: str = "copy", **fields: Any) -> None:
        with pytest.raises(error):
            await client.send(CREATE_FORK(shop.id, body=NewFork(name=name, **fields)))

    await assert_refused(AppExists, "shop")
    await assert_refused(Invalid, "No Name")
    await assert_refused(Invalid, ttl_s=31 * 86400)
    await assert_refused(Invalid, is_from_backup=True, target_at=clock.now_s() + 60)
    await assert_refused(Conflict, is_from_backup=True)
    with monkeypatch.context() as patch:
        patch.setattr(host, "clone_space", CloneSpace(needed_bytes=2, available_bytes=1))
        await assert_refused(HostFull)
    with monkeypatch.context() as patch:
        patch.setattr(fork_state, "FORKS_MAX", 0)
        await assert_refused(BudgetExceeded)
    await tables.QUOTAS.put(store.raw, team.id, Quota(job_count=6))  # It lacks one for the web job or the database.
    await assert_refused(LimitExceeded)
    assert await holdings(store, host) - before == {tables.QUOTAS.key(team.id)}
    await tables.QUOTAS.put(store.raw, team.id, Quota(job_count=7))
    assert (await fork(client)).team_id == team.id


@pytest.mark.parametrize("stride", [11, pytest.param(1, marks=pytest.mark.slow)])
async def test_next_leader_completes_the_fork_after_any_write(
    discovery: MemoryDiscovery, host: FakeHost, store: ControllerStore, monkeypatch: pytest.MonkeyPatch, stride: int
) -> None:
    async with running_controller(discovery) as controller, connect(controller) as client:
        await add_database(client, await create_shop(client, has_database=False))
        await asyncio.sleep(30)
    before = await holdings(store, host)
    for write_count in itertools.count(1, stride):
        name, start_count = f"copy{write_count}", len(host.starts)
        async with running_controller(discovery) as controller, connect(controller) as client:
            is_cut_off = cut_off_after(controller, write_count, monkeypatch)
            change = await client.send(CREATE_FORK("shop", body=NewFork(name=name, mask=("exit",))))
            try:
                await asyncio.wait_for(is_cut_off.wait(), 30)
            except TimeoutError:
                await client.delete_app(name, with_volumes=True)
                await wait_until_nothing_is_left(store, host, before | {CONTROLLER_LEADER.key()})
                break
            routes = [route for route in await Routes(store.raw).list() if route.domain.startswith(name)]
            assert all(route.basic_auth for route in routes)
        await CONTROLLER_LEADER.delete(store.raw)
        async with running_controller(discovery) as controller, connect(controller) as client:
            assert (await outcome_of(client, change)).error is None, name
            starts = [
                spec for spec in host.starts[start_count:] if spec.args == ("exit",) or spec.labels["type"] == "web"
            ]
            assert [spec.labels["app_name"][:4] for spec in starts] == ["mask", "copy"], name
            assert [item.name for item in await client.send(LIST_APP_RESOURCES(name))] == [f"{name}-redis"]
            assert len(await Routes(store.raw).list((await client.app(name)).id)) == 1
            await client.delete_app(name, with_volumes=True)
    assert write_count > 15


async def test_mask_that_could_not_reach_every_volume_is_refused(client: FullControllerClient) -> None:
    web = PROCESSES["web"]
    worker = replace(web, ports=(), volumes=(replace(web.volumes[0], name="other"),))
    await deploy(client, await client.create_app(NewApp(name="shop")), {"web": web, "worker": worker})
    with pytest.raises(Conflict, match="the mask could reach only one"):
        await fork(client, mask=("exit",))


async def test_mask_is_refused_if_a_volume_hides_copied_files_from_it(client: FullControllerClient) -> None:
    web = PROCESSES["web"]
    (outer,) = web.volumes
    worker = replace(web, ports=(), volumes=(replace(outer, name="inner", path=f"{outer.path}/exports"),))
    await deploy(client, await client.create_app(NewApp(name="shop")), {"web": web, "worker": worker})
    with pytest.raises(Conflict, match="the mask could not reach it"):
        await fork(client, mask=("exit",))
    await fork(client, mask=("exit",), omitted=(f"shop/{outer.name}",))
