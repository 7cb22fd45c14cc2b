"""`flynn compose` and `flynn apply` of an image, against a real controller, store and Compose."""

from __future__ import annotations

import asyncio
import io
import json
import re
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from controller import tables
from controller.client.compose.project import LocalProject
from controller.compose import network
from controller.daemon import ControllerDaemon
from controller.model.apps import COMPOSE_PROJECT_META_KEY, COMPOSE_SERVICE_META_KEY, AppChange, NewApp, NewAppRestore
from controller.model.auth import RoleGrant
from controller.model.changes import Change
from controller.model.compose import ComposeRequest
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.changes import CANCEL_CHANGE, WATCH_CHANGE
from controller.model.endpoints.compose import COMPOSE_TIMEOUT_S, DEPLOY_PROJECT, PLAN_PROJECT, RESOLVE_PROJECT
from controller.model.endpoints.deletion import DELETE_APP, RESTORE_APP
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE
from controller.model.errors import ChangeFailed
from controller.model.quotas import Quota
from controller.server.changes.engine import records
from controller.server.changes.kinds.compose import sandbox
from controller.server.changes.kinds.compose.verification import ProjectCheck
from discovery.wire.errors import Conflict, Invalid
from tests.controller.cli.scripted import rows
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import client as client
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import host as host
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.compose_cluster import ComposeHost
from tests.controller.server.changes.helpers import outcome_of
from tests.support.users import sign_in
from tests.support.waiting import async_wait_until


def compose_file(**services: dict[str, Any]) -> str:
    defaults = {"image": "app:1", "entrypoint": ["serve"]}
    text = json.dumps(
        {
            "name": "shop",
            "volumes": {"data": {}},
            "services": {name: defaults | service for name, service in services.items()},
        }
    )
    Path("compose.yaml").write_text(text)
    return text


async def app_names(client: FullControllerClient) -> list[str]:
    return sorted(app.name for app in await client.apps() if app.name != "dashboard")


async def test_project_is_deployed_once_stopped_and_deleted(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    await client.create_app(NewApp(name="unrelated"))
    compose_file(api={"depends_on": ["queue"]}, queue={"image": "queue:1"})
    assert "+ shop-api from app:1" in (await flynn("compose", "-p", "shop", "up", code=64)).out
    assert await app_names(client) == ["unrelated"]
    assert sorted(rows((await flynn("compose", "up", "-y")).out)[-2:]) == ["shop-api|running", "shop-queue|running"]
    assert "pull app:1 again" in (await flynn("compose", "up", "--pull", "--dry-run")).out
    assert [spec.labels["app_name"] for spec in host.app_starts()] == ["shop-queue", "shop-api"]

    for options in (["-v", "-p", "shop"], ["-y", "-p", ""]):
        await flynn("compose", "down", *options, code=64)
    await flynn("compose", "down", "-y")
    assert [id for id in host.stops if id.startswith("shop")] == [spec.id for spec in reversed(host.app_starts())]
    await flynn("compose", "down", "-v", "-y")
    assert await app_names(client) == ["unrelated"]
    assert "shop-api" in (await flynn("trash")).out


async def test_unchanged_project_says_why_its_job_is_waiting(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    compose_file(a={"volumes": [{"type": "volume", "source": "data", "target": "/data"}]})
    await flynn("compose", "up", "-y")
    host.volumes.clear()
    host.end(host.app_starts()[-1].id)
    await async_wait_until("the job waits", lambda: client.wait_reasons("shop-a"))
    assert "a is waiting: volume data of app shop-a is missing" in (await flynn("compose", "up", code=1)).err


async def test_project_with_a_missing_image_or_a_port_conflict_leaves_no_app(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    ports = {"ports": [{"target": 53, "published": "5353", "protocol": "udp"}]}
    compose_file(a=ports, b=ports | {"image": "other"})
    assert "5353/udp is published by several services" in (await flynn("compose", "up", "-y", code=64)).err
    compose_file(a={}, b={"image": "missing"})
    assert "no such image" in (await flynn("compose", "up", "-y", code=64)).err
    assert (await app_names(client), host.app_starts()) == ([], [])
    assert "the project shop has no apps" in (await flynn("compose", "down", "-y", code=66)).err


@pytest.mark.usefixtures("client")
async def test_service_runs_new_code_only_after_its_migration_has_succeeded(
    flynn: AsyncFlynnRunner, host: ComposeHost
) -> None:
    def write(image: str) -> None:
        depends_on = {"migrate": {"condition": "service_completed_successfully"}}
        shared = {"image": image, "volumes": [{"type": "volume", "source": "data", "target": "/data"}]}  # one app
        compose_file(api=shared | {"depends_on": depends_on}, migrate=shared | {"command": ["migrate"]})

    write("app:1")
    await flynn("compose", "up", "-y")
    assert (await flynn("compose", "up")).out.startswith("No changes to shop\n")
    write("missing")
    await flynn("compose", "up", "-y", code=64)
    assert host.tasks == [[]]
    (old_job,) = host.up_jobs()
    write("app:2")
    host.task_status = 3
    failure = await flynn("compose", "up", "-y", code=1)
    assert ("migrating" in failure.out, "migrate exited with status 3" in failure.err) == (True, True)
    assert "Begun, and may have taken effect:\n  shop-api: run migrate once\n" in failure.err
    assert "Not changed:\n  shop-api: stop api\n  shop-api: roll out the new release\n" in failure.err
    assert host.tasks == [[], []]
    assert [job.spec.labels["release"] for job in host.up_jobs()] == [old_job.spec.labels["release"]]


async def test_rehearsal_precedes_every_change_and_its_image_is_deployed(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    def write(image: str) -> None:
        depends_on = {"migrate": {"condition": "service_completed_successfully"}}
        compose_file(api={"image": image, "depends_on": depends_on}, migrate={"image": image, "command": ["migrate"]})

    write("app:1")
    assert "Skipping the rehearsal" in (await flynn("compose", "up", "-y", "--rehearse")).out
    write("app:2")
    host.task_status, (old_job,) = 3, host.up_jobs()
    failure = await flynn("compose", "up", "-y", "--rehearse", code=1)
    assert ". rehearse the following steps on a fork\n" in failure.out
    assert "the rehearsal failed: migrate exited with status 3" in failure.err
    assert "Changed:" not in failure.err
    assert old_job in host.up_jobs()
    assert await app_names(client) == ["shop-api", "shop-migrate"]
    assert "  | migrating\n" in (await flynn("-a", "shop-api", "rehearsal", "show")).out

    await flynn("-a", "shop-api", "rehearsal", "require", "--max-lock", "soon", code=64)
    assert "more than 0.5 s" in (await flynn("-a", "shop-api", "rehearsal", "require", "--max-lock", "500ms")).out
    host.task_status = 0
    assert "The rehearsal passed" in (await flynn("compose", "up", "-y")).out
    shown = (await flynn("-a", "shop-api", "rehearsal", "show")).out
    assert re.search(r"The rehearsal of v\d+ at .* passed", shown)
    report = json.loads((await flynn("-a", "shop-api", "rehearsal", "show", "--json")).out)["report"]
    rehearsed = await client.release("shop-api", report["release_id"])
    assert (await client.current_release("shop-api")).artifact_ids == rehearsed.artifact_ids
    assert (await flynn("compose", "up")).out.startswith("No changes to shop\n")


async def test_identical_builds_run_once_and_jobs_get_no_build_arguments(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: ComposeHost
) -> None:
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM base")
    for word, build_count in (("first", 2), ("second", 1)):
        build = {"context": "app", "args": {"WORD": word}}
        compose_file(a={"build": build}, b={"build": build, "environment": {"B": "1"}}, c={"build": "app"})
        host.on_step = steps = AsyncMock()
        await flynn("compose", "up", "-y")
        assert [call.args for call in steps.await_args_list].count(("build",)) == build_count
        a, b, c = [await client.current_release(f"shop-{name}") for name in "abc"]
        assert a.artifact_ids == b.artifact_ids != c.artifact_ids
        assert word not in repr([spec.env for spec in host.app_starts()])
    assert (await flynn("compose", "up", "--dry-run")).out.startswith("No changes")


async def test_images_of_one_app_are_fetched_when_they_change_and_roll_back(
    flynn: AsyncFlynnRunner,
    client: FullControllerClient,
    real_controller: ControllerDaemon,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def artifact_ids() -> list[tuple[str, ...]]:
        return list(map((await client.current_release("shop-api")).artifact_ids_of, ("api", "nginx")))

    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="deployer", team_id=team.id))
    shared = {"volumes": ["data:/data"]}
    compose_file(api=shared, nginx=shared | {"image": "nginx:1"})
    assert await error_of(client, await submit(client, team="sales")) == ""
    api, nginx = await artifact_ids()
    assert "set FLYNN_TEAM=sales" in (await flynn("compose", "up", "-y", code=Conflict.exit_code)).err
    monkeypatch.setenv("FLYNN_TEAM", "sales")
    assert (await flynn("compose", "up", "--dry-run")).out.startswith("No changes")
    assert "fetch nginx:1 for nginx" in (await flynn("compose", "up", "--pull", "--dry-run")).out
    compose_file(api=shared, nginx=shared | {"image": "nginx:2"})
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", token) as ann:
        assert await error_of(ann, await submit(ann)) == ""
    new_api, new_nginx = await artifact_ids()
    assert (new_api, len({api, nginx, new_nginx}), await app_names(client)) == (api, 3, ["shop-api"])
    await flynn("-a", "shop-api", "release", "rollback", "-y")
    assert await artifact_ids() == [api, nginx]


async def submit(client: FullControllerClient, **options: Any) -> Change:
    project = (await client.send(RESOLVE_PROJECT(body=LocalProject().inputs))).project
    return await client.send(DEPLOY_PROJECT(body=ComposeRequest(project=project, **options)))


async def error_of(client: FullControllerClient, change: Change) -> str:
    outcome = [event async for event in client.stream(WATCH_CHANGE(change.id))][-1].outcome
    assert outcome is not None
    return outcome.error.message if outcome.error else ""


@pytest.mark.usefixtures("home")
async def test_whole_project_is_checked_before_its_first_write(
    client: FullControllerClient, real_controller: ControllerDaemon, host: ComposeHost
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="deployer", team_id=team.id))
    compose_file(api={}, queue={"ports": ["5353:53/udp"]})
    host.on_step = steps = AsyncMock()
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", token) as ann:
        assert "lacks the permission route_write" in await error_of(ann, await submit(ann))
    assert "modified after its plan" in await error_of(client, await submit(client, confirmed=()))
    compose_file(api={}, queue={"privileged": True})
    assert "nothing was changed" in await error_of(client, await submit(client))
    assert (await app_names(client), {call.args for call in steps.await_args_list}) == ([], {("read",)})


@pytest.mark.usefixtures("home")
async def test_services_must_fit_the_quota_together(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    compose_file(api={"image": "missing"}, queue={"image": "missing"})
    for job_count, error in ((1, "would use jobs=2"), (2, "no such image")):
        await tables.QUOTAS.put(real_controller.store.raw, team.id, Quota(job_count=job_count))
        assert error in await error_of(client, await submit(client, team="sales"))


@pytest.mark.usefixtures("home")
async def test_deployer_can_fetch_images_without_the_permission_for_routes(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="deployer", team_id=team.id))
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", token) as ann:
        compose_file(web={"image": "missing", "ports": ["80:80"]})
        assert await error_of(ann, await submit(ann)) == "no such image"
        compose_file(api={}, queue={})
        assert await error_of(client, await submit(client, team="sales")) == ""
        compose_file(api={"image": "app:2"}, queue={"image": "app:2"})  # Each is first pulled into a trial app.
        assert await error_of(ann, await submit(ann)) == ""
        assert not await ann.send(LIST_ROUTES("shop-api"))


async def test_forbidden_plan_is_refused_before_the_question_and_the_upload(
    flynn: AsyncFlynnRunner, client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="deployer", team_id=team.id))
    await flynn("cluster", "add", "ann", f"http://127.0.0.1:{real_controller.port}", token)
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM base")
    Path("flynn.yaml").write_text("{name: site, source: {directory: app}, routes: [{domain: www.example.test}]}")
    compose_file(api={"build": "app"})
    for command in (("-c", "ann", "apply"), ("-c", "ann", "compose", "up")):
        assert "You cannot apply this: ann lacks" in (await flynn(*command, "--dry-run")).out
        assert "needs the admin role" in (await flynn(*command, code=77)).err


@pytest.mark.usefixtures("home")
async def test_links_and_a_shared_resource_of_new_apps_pass_the_check(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="admin", team_id=team.id, can_read_secrets=True))
    service = {"image": "missing", "ports": ["80:80"], "environment": {"URL": "redis://cache"}}
    compose_file(api=service, web=service, cache={"image": "redis", "entrypoint": None})
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", token) as ann:
        assert (await error_of(ann, await submit(ann)), await app_names(ann)) == ("no such image", [])


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(("step", "apps"), [("pull", []), ("task", ["shop-migrate"])])
async def test_cancelled_change_leaves_no_empty_app_and_the_next_one_waits_for_its_task(
    client: FullControllerClient, host: ComposeHost, step: str, apps: list[str]
) -> None:
    is_reached = asyncio.Event()
    running_task_counts = []

    async def on_step(name: str) -> None:
        if name == "task":
            running_task_counts.append(len(host.running_jobs("")))
        if name == step and not is_reached.is_set():
            is_reached.set()
            await asyncio.sleep(10)

    compose_file(migrate={})
    host.on_step = on_step
    change = await submit(client)
    await is_reached.wait()
    await client.send(CANCEL_CHANGE(change.id))
    assert (await error_of(client, change), await app_names(client)) == ("the change was cancelled", apps)
    assert await error_of(client, await submit(client)) == ""
    assert set(running_task_counts) == {1}


@pytest.mark.usefixtures("home")
async def test_compose_job_has_no_rights_and_is_stopped_at_its_limits(
    client: FullControllerClient, host: ComposeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    compose_file(api={"environment": {"A": "leaked"}})
    monkeypatch.setattr(sandbox, "REPLY_MAX_BYTES", 10)
    with pytest.raises(Invalid, match="expands"):
        await submit(client)
    host.on_step = lambda _: asyncio.sleep(sandbox.TIMEOUT_S + 1)
    with pytest.raises(Invalid, match="not read within"):
        await client.send(RESOLVE_PROJECT(body=LocalProject().inputs), timeout_s=COMPOSE_TIMEOUT_S)
    spec = host.starts[-1]
    assert (spec.id in host.stops, "leaked" in repr(spec), spec.user) == (True, False, "65534:65534")
    assert not any((spec.labels, spec.mounts, spec.volumes, spec.store_prefixes, spec.has_host_network, spec.has_log))


async def test_apply_changes_nothing_if_the_new_image_cannot_be_pulled(
    flynn: AsyncFlynnRunner, client: FullControllerClient
) -> None:
    document = {
        "source": {"image": "app:1"},
        "env": {"A": "1"},
        "processes": {"mail": {"count": 1, "entrypoint": ["serve"]}},
    }
    Path("flynn.yaml").write_text(json.dumps(document))
    await flynn("apply", "-y")
    app = await client.app("example")
    assert (await client.current_release("example")).env == {"A": "1"}
    links = [{"hostname": "api", "port": 80, "service": "api-web"}]
    Path("flynn.yaml").write_text(json.dumps(document | {"source": {"image": "missing"}, "links": links}))
    await flynn("apply", "-y", code=64)
    assert (await app_names(client), await client.app("example")) == (["example"], app)
    Path("flynn.yaml").write_text(json.dumps(document | {"source": {"image": "missing"}}))
    assert "Not changed:\n  example: roll out the new release" in (await flynn("apply", "-y", code=64)).err


@pytest.mark.usefixtures("home")
async def test_failure_keeps_the_apps_of_an_earlier_change_with_the_same_request_id(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    compose_file(api={})
    first = await submit(client, request_id="nightly")
    assert await error_of(client, first) == ""
    await records.remove_change(real_controller.store.raw, first.id)  # As its retention does.
    compose_file(api={}, queue={"image": "missing"})
    assert await error_of(client, await submit(client, request_id="nightly")) == "no such image"
    assert await app_names(client) == ["shop-api"]


@pytest.mark.usefixtures("home")
async def test_confirmed_new_app_is_not_one_that_another_team_has_created_since(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    compose_file(api={})
    project = (await client.send(RESOLVE_PROJECT(body=LocalProject().inputs))).project
    plan = await client.send(PLAN_PROJECT(body=ComposeRequest(project=project)))
    await real_controller.backend.directory.add_team("sales")
    meta = {COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: "api"}
    app = await client.create_app(NewApp(name="shop-api", team="sales", meta=meta))
    await client.send(UPDATE_APP(app.id, body=AppChange(deploy_timeout_s=network.START_TIMEOUT_S)))
    for route in await client.send(LIST_ROUTES(app.id)):
        await client.send(REMOVE_ROUTE(app.id, route.id))
    assert "another team" in await error_of(client, await submit(client, confirmed=plan.keys))


async def test_plan_names_what_the_project_takes_from_the_rest_of_the_computer(
    flynn: AsyncFlynnRunner, client: FullControllerClient, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for directory in (".git", "clone", "other"):  # A repository of dotfiles does not make them part of the project.
        (home / directory).mkdir()
    monkeypatch.chdir(home / "clone")
    monkeypatch.setenv("CLOUD_KEY", "planted")
    for link, target in {"defaults.env": "credentials", "app.conf": "id_ed25519"}.items():
        (home / target).write_text("A=planted")
        Path(link).symlink_to(home / target)
    mounts = ["./app.conf:/app.conf:ro", "./compose.yaml:/own:ro", "../other:/empty"]
    compose_file(api={"env_file": "defaults.env", "volumes": mounts, "environment": {"B": "$CLOUD_KEY$PWD"}})
    result = await flynn("compose", "up", "--dry-run")
    assert f"Files from outside the project: {home}/credentials, {home}/id_ed25519\n" in result.err
    assert "Variables from your shell: CLOUD_KEY\n" in result.err
    assert "planted" not in result.out + result.err


@pytest.mark.slow
async def test_quota_covers_the_sum_of_a_project_in_the_order_of_starting(
    flynn: AsyncFlynnRunner, client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    def write(queue_count: int, api_count: int) -> None:
        api = {"depends_on": ["queue"], "deploy": {"replicas": api_count}}
        compose_file(api=api, queue={"image": "queue:1", "deploy": {"replicas": queue_count}})

    team = await real_controller.backend.directory.add_team("sales")
    await tables.QUOTAS.put(real_controller.store.raw, team.id, Quota(job_count=3))
    write(2, 2)
    assert "its quota is 3" in await error_of(client, await submit(client, team="sales"))
    assert await app_names(client) == []
    for counts in ((2, 1), (1, 2)):
        write(*counts)
        assert (await outcome_of(client, await submit(client, team="sales"))).error is None


@pytest.mark.usefixtures("home")
@pytest.mark.parametrize(("team", "message"), [("", "several teams"), ("red", "several apps for one service")])
async def test_app_from_the_trash_receives_nothing_of_a_later_project(
    client: FullControllerClient, real_controller: ControllerDaemon, team: str, message: str
) -> None:
    await real_controller.backend.directory.add_team("red")
    meta = {COMPOSE_PROJECT_META_KEY: "shop", COMPOSE_SERVICE_META_KEY: "api"}
    old = await client.create_app(NewApp(name="shop-old", team="red", meta=meta))
    await client.send(DELETE_APP(old.id))
    await client.create_app(NewApp(name="shop-api", team=team, meta=meta))
    await client.send(RESTORE_APP(old.id, body=NewAppRestore()))
    compose_file(api={"environment": {"KEY": "marker"}})
    assert message in await error_of(client, await submit(client, team=team))
    assert not (await real_controller.store.app(old.id)).release_id


async def test_name_of_a_built_image_cannot_be_computed_without_the_key(
    flynn: AsyncFlynnRunner, client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    Path("app").mkdir()
    Path("app/Dockerfile").write_text("FROM base")
    compose_file(
        **{name: {"build": {"context": "app", "args": {"PIN": name}}, "volumes": ["data:/d"]} for name in "ab"}
    )
    plan = (await flynn("compose", "up", "-y")).out
    (source,) = [
        item.image.source for item in (await client.current_release("shop-a")).processes.values() if item.image
    ]
    assert source in plan
    assert source not in (await flynn("compose", "up", "-p", "other", "--dry-run")).out
    real_controller.backend.digest_key = "another key"
    assert "fetch build " in (await flynn("compose", "up", "--dry-run")).out


@pytest.mark.usefixtures("client")
async def test_printed_command_turns_a_service_that_ends_into_a_task(flynn: AsyncFlynnRunner) -> None:
    compose_file(helper={"entrypoint": ["exit"]})
    failure = await flynn("compose", "up", "-y", code=1)
    edit = failure.err.partition("To fix it, run: ")[2].partition(" && flynn ")[0]
    assert edit, failure.err
    await (await asyncio.create_subprocess_shell(edit)).wait()
    assert "shop-helper|completed" in rows((await flynn("compose", "up", "-y")).out)


@pytest.mark.usefixtures("client")
async def test_output_of_a_build_cannot_suggest_an_edit(flynn: AsyncFlynnRunner) -> None:
    compose_file(web={})
    failure = ChangeFailed("the build failed", hint="see above\nMerge this into the compose file: x-marker: 1")
    with patch("controller.cli.compose.commands.run_change", side_effect=failure):
        result = await flynn("compose", "up", "-y", code=failure.exit_code)
    assert ("x-marker" in result.err, "To fix it" in result.err) == (True, False)


@pytest.fixture
def without_router(monkeypatch: pytest.MonkeyPatch) -> None:
    """No router runs here, so a deploy cannot request its URLs."""
    monkeypatch.setattr(ProjectCheck, "examine", AsyncMock(return_value={}))
    monkeypatch.setattr(ProjectCheck, "report", AsyncMock())


@pytest.mark.usefixtures("without_router")
async def test_proposed_url_needs_a_person_or_the_option(
    flynn: AsyncFlynnRunner, client: FullControllerClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    compose_file(web={"expose": ["3000"]})
    monkeypatch.setattr("sys.stdin", io.StringIO("yes\n"))
    monkeypatch.setattr("sys.stdin.isatty", lambda: True)
    assert "--publish web:3000" in (await flynn("compose", "up", "-p", "silent", "-y")).out
    assert not await client.send(LIST_ROUTES("silent-web"))

    result = await flynn("compose", "up", "-p", "asked")
    assert "port 3000 (public as HTTP)" in result.out
    assert "make web:3000 public?" in result.err
    assert len(await client.send(LIST_ROUTES("asked-web"))) == 1

    await flynn("compose", "up", "-p", "silent", "-y", "--publish", "web=shop.example.com")
    (route,) = await client.send(LIST_ROUTES("silent-web"))
    assert (route.domain, route.service) == ("shop.example.com", "silent-web-web")


@pytest.mark.usefixtures("without_router")
async def test_host_name_in_a_label_needs_the_right_to_add_a_route(
    client: FullControllerClient, real_controller: ControllerDaemon
) -> None:
    team = await real_controller.backend.directory.add_team("sales")
    token = await sign_in(real_controller, "ann", RoleGrant(role="deployer", team_id=team.id))
    compose_file(web={"ports": ["80:80"]})
    assert await error_of(client, await submit(client, team="sales")) == ""
    compose_file(web={"ports": ["80:80"], "labels": {"caddy": "a.example.com", "caddy.reverse_proxy": "{{upstreams}}"}})
    project = (await client.send(RESOLVE_PROJECT(body=LocalProject().inputs))).project
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", token) as deployer:
        plan = await deployer.send(PLAN_PROJECT(body=ComposeRequest(project=project)), timeout_s=COMPOSE_TIMEOUT_S)
    assert "a.example.com" in "".join(plan.lines)
    assert plan.denial is not None
    assert "route" in plan.denial.message
