"""Releases of a build with a real controller, and the waits before and after a deploy."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from buildpack.errors import PushRefused
from buildpack.receive.pipeline import images
from buildpack.receive.pipeline.jobs import reconnecting
from buildpack.receive.pipeline.release import Releaser, _procfile_text
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.review_resources import wait_for_resources
from buildpack.receive.setup.apply import apply_app_json
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model import masking, release_notices
from controller.model.apps import COMPOSE_PROJECT_META_KEY, App, AppChange, NewApp, ReviewResource
from controller.model.config_patch import ConfigPatch, EnvEdit
from controller.model.deployments import NewDeployment
from controller.model.endpoints.apps import UPDATE_APP
from controller.model.endpoints.base import JsonCall
from controller.model.endpoints.changes import PATCH_CONFIG, WATCH_CHANGE
from controller.model.endpoints.deployments import DIAGNOSE_RELEASE, WATCH_DEPLOYMENT
from controller.model.endpoints.review_apps import LIST_REVIEW_RESOURCES
from controller.model.endpoints.routes import LIST_ROUTES, REMOVE_ROUTE
from controller.model.errors import AppNotServing, DeploymentFailed
from controller.model.forks import ForkAllowance, ForkSettings
from controller.model.release_history import process_notices
from controller.model.releases import (
    DETECTED_PORT_META_KEY,
    IMAGE_DIGEST_META_KEY,
    IMAGE_REFERENCE_META_KEY,
    PROCFILE_META_KEY,
    STAGED_ON_META_KEY,
    NewRelease,
    ProcessType,
    Release,
)
from controller.model.routes import AppProbe, RouteUrl
from controller.server.api.endpoints.deployments import PUSH_DIAGNOSIS_WINDOW_S
from discovery import clock
from discovery.wire.errors import Invalid, Unavailable
from hostd.types.health import HealthCheck
from hostd.types.images import ImageDefaults
from hostd.types.jobs import SecretFile
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.buildpack.receive.pipeline.conftest import ProgressLines, built_image, deploy_code, new_source, next_job
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import DIGEST, FakeHost
from tests.controller.probes import ScriptedProbes
from tests.support.waiting import async_wait_until

SHOP = App(id="1", name="shop")
URL = RouteUrl(route_id="1", url="http://a.test", local_url="http://a.localhost")


@pytest.fixture
def releaser(push_client: ControllerClient, settings: BuildSettings) -> Releaser:
    return Releaser(push_client, settings)


async def make_forked_service(controller: ControllerDaemon, app: App) -> App:
    """Make an app a service in the fork of a project. Any other service is deployed only with its whole project."""
    fork = ForkSettings(id=app.id, allowed=tuple(map(str, ForkAllowance)), is_ready=True)
    meta = {COMPOSE_PROJECT_META_KEY: "project"}
    return await controller.store.change_app(app.id, lambda app: replace(app, meta=meta, fork=fork))


async def stopped_app(client: FullControllerClient) -> App:
    app = await client.create_app(NewApp(name="stopped"))
    await client.create_deployment(app.id, NewDeployment(release_id=(await new_release(client, app)).id))
    for route in await client.send(LIST_ROUTES(app.id)):  # Otherwise its count of 0 would be an obstacle.
        await client.send(REMOVE_ROUTE(app.id, route.id))
    return app


async def test_image_runs_its_scripts_and_then_starts_without_the_stack(
    releaser: Releaser, client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    async def finish_scripts() -> None:
        for command in ("migrate", "seed"):
            spec = await next_job(host)
            assert spec.args[-3:] == ("/bin/sh", "-c", command)
            host.end(spec.id, status="done", exit_status=0)

    output = await built_image(client, {"web": "", "worker": "work", "release": "migrate"}, postdeploy="seed")
    release, _ = await asyncio.gather(
        deploy_code(releaser, new_source(app, image_reference="a.test/b"), output, report), finish_scripts()
    )
    web, worker = release.processes["web"], release.processes["worker"]
    assert (release.artifact_ids, web.args, worker.ports) == ((output.slug.id,), (), ())
    assert worker.args == ("up-after", "1", "/bin/sh", "-c", "work")
    expected = {IMAGE_REFERENCE_META_KEY: "a.test/b", IMAGE_DIGEST_META_KEY: DIGEST, "git.branch": "main"}
    assert release.meta.items() >= expected.items()
    assert "worker: work" in release.meta[PROCFILE_META_KEY].splitlines()
    assert _procfile_text({"web": "a secret"}, {"PROCFILE_WEB": "a secret"}) == "web: $PROCFILE_WEB"
    assert [job.spec.labels["type"] for job in host.up_jobs()] == ["web"]
    assert sum("VOLUME /data has no volume" in line for line in report) == 1
    assert "done" in (await client.app(app.id)).meta.values()


async def test_staged_settings_are_deployed_and_their_own_command_replaces_the_default_web(
    releaser: Releaser, client: FullControllerClient, app: App, report: ProgressLines
) -> None:
    with pytest.raises(Invalid, match="shop has nothing to run"):
        await releaser.deploy(new_source(app), await built_image(client, {"release": "migrate"}), report)
    processes = {"queue": ProcessType(command=("consume",)), "removed": ProcessType()}
    new = NewRelease(artifact_ids=(), env={"A": "1"}, processes=processes, meta={STAGED_ON_META_KEY: ""})
    source = new_source(app, staged_release_id=(await client.create_release(app.id, new)).id)
    release = await deploy_code(releaser, source, await built_image(client, {"web": ""}), report)
    assert (release.env, release.processes) == ({"A": "1"}, {"queue": processes["queue"]})


async def test_variable_that_is_set_during_a_migration_waits_and_is_deployed_with_the_new_code(
    releaser: Releaser, client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    output = await built_image(client, {"worker": "work", "release": "migrate"})
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(releaser.deploy(new_source(app), output, report))
        script = await next_job(host)
        change = await client.send(PATCH_CONFIG(app.id, body=ConfigPatch(env=EnvEdit(values={"A": "meanwhile"}))))
        await asyncio.sleep(5)
        host.end(script.id, status="done", exit_status=0)
    first, *_ = [line.text async for event in client.stream(WATCH_CHANGE(change.id)) for line in event.lines]
    assert first.startswith("Waiting for change")
    assert f"(deploy {'a' * 12} for alice)" in first
    release = await client.current_release(app.id)
    assert (release.env, release.artifact_ids) == ({"A": "meanwhile"}, (output.slug.id,))


@pytest.mark.parametrize(("port", "failure_count", "release_count"), [(3000, 1, 2), (3000, 2, 2), (0, 1, 1)])
async def test_first_web_job_that_ignores_port_is_retried_once_with_its_own_port(
    releaser: Releaser,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    port: int,
    failure_count: int,
    release_count: int,
) -> None:
    async def fail_first_releases() -> None:
        while True:
            (job,) = await async_wait_until("a web job is running", host.running_jobs, 600)
            if len({spec.labels["release"] for spec in host.starts}) > failure_count:
                return
            host.jobs[job.spec.id] = replace(job, detected_port=port)
            host.end(job.spec.id, exit_status=1)

    output = await built_image(client, {"web": "serve"})
    async with asyncio.TaskGroup() as tasks:
        failures = tasks.create_task(fail_first_releases())
        if failure_count == release_count:
            with pytest.raises(DeploymentFailed):
                await releaser.deploy(new_source(app), output, report)
        else:
            releases = [await deploy_code(releaser, new_source(app), output, report) for _ in range(2)]
            assert [release.meta[DETECTED_PORT_META_KEY] for release in releases] == ["3000", "3000"]
        failures.cancel()
    assert sum("ignores $PORT" in line for line in report) == release_count - 1


@pytest.mark.parametrize(
    ("answers", "lines"),
    [
        (
            [*[AppProbe(url=URL, status=502)] * 10, AppProbe(url=URL, path="/", status=404)],
            [
                "=====> Application is up to date",
                "http://a.test (on a node: http://a.localhost)",
                "GET / answered 404 Not Found",
            ],
        ),
        ([AppProbe(obstacle="web is scaled to 0")], ["=====> The release is current, but web is scaled to 0"]),
        (
            [AppProbe(is_asleep=True)],
            ["=====> Application is up to date", "The app passed its health check, and sleeps until the next request."],
        ),
        (
            [AppProbe(stopped_type="queue")],
            ["=====> The release is current, but no processes are running", "To start one: flynn scale queue=1"],
        ),
    ],
)
async def test_deploy_ends_with_the_apps_status(
    releaser: Releaser,
    client: FullControllerClient,
    probes: ScriptedProbes,
    answers: list[AppProbe],
    lines: list[str],
    report: ProgressLines,
) -> None:
    probes.answers = answers
    await releaser.verify(await stopped_app(client), "", "alice", report)
    assert [line.strip() for line in report if "Still waiting" not in line] == lines


async def test_app_that_does_not_answer_in_time_fails_the_deploy(
    releaser: Releaser, client: FullControllerClient, probes: ScriptedProbes, report: ProgressLines
) -> None:
    app, started_s, probes.answers = await stopped_app(client), clock.monotonic_s(), [AppProbe(url=URL, status=500)]
    with pytest.raises(AppNotServing):
        await asyncio.wait_for(releaser.verify(app, "", "alice", report), 100)
    assert clock.monotonic_s() - started_s == pytest.approx(15, abs=1.5)
    assert not any(line.startswith("=====>") for line in report)


async def test_deploy_fails_once_no_controller_has_answered_for_a_minute(
    settings: BuildSettings, short_dir: Path, report: ProgressLines
) -> None:
    started_s = clock.monotonic_s()
    async with ControllerClient(f"unix://{short_dir}/missing", "key") as unreachable:
        with pytest.raises(Unavailable):
            await asyncio.wait_for(Releaser(unreachable, settings).verify(SHOP, "", "alice", report), 200)
    assert 60 <= clock.monotonic_s() - started_s < 100


async def test_stream_is_resumed_until_the_controller_has_been_silent_for_a_minute() -> None:
    async def follow() -> AsyncIterator[int]:
        if items and clock.monotonic_s() - started_s > items[0]:
            yield items.pop(0)
        raise Unavailable("down")

    items, started_s = [50, 100], clock.monotonic_s()
    stream = reconnecting(follow)
    assert [await anext(stream), await anext(stream)] == [50, 100]
    with pytest.raises(Unavailable):
        await asyncio.wait_for(anext(stream), 100)
    assert clock.monotonic_s() - started_s == pytest.approx(160, abs=1.1)


async def test_stream_that_was_only_quiet_is_resumed_after_each_interruption() -> None:
    async def follow() -> AsyncIterator[str]:
        if durations_s:
            await asyncio.sleep(durations_s.pop(0))
            raise Unavailable("the controller is being replaced")
        yield "the migration has ended"

    durations_s = [100, 0, 0, 100, 0]
    assert await anext(reconnecting(follow)) == "the migration has ended"


@pytest.mark.parametrize("is_ready", [True, False])
async def test_push_waits_for_resources_and_reports_each_change_once(report: ProgressLines, is_ready: bool) -> None:
    class SlowResourceClient(ControllerClient):
        async def send(self, call: JsonCall[Any], *, timeout_s: float | None = None) -> Any:
            assert call.endpoint is LIST_REVIEW_RESOURCES
            await asyncio.sleep(100)
            state = "ready" if is_ready and clock.monotonic_s() - started_s > 1000 else "copying"
            return [replace(cache, name="db", variable="DB", state=state, message="note"), cache]

    started_s, cache = clock.monotonic_s(), ReviewResource(name="cache", variable="CACHE", state="ready")
    waiting = asyncio.wait_for(wait_for_resources(SlowResourceClient("", ""), SHOP, report), 2000)
    if is_ready:
        await waiting
    else:
        with pytest.raises(PushRefused, match=r"timed out after 1800 s waiting for db$"):
            await waiting
    expected = ["DB: db is copying: note", "CACHE: cache is ready", *["DB: db is ready: note"] * is_ready]
    assert [line.strip() for line in report] == expected


async def test_release_command_keeps_its_settings_and_web_survives_another_types_override(
    releaser: Releaser,
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
) -> None:
    processes = {
        "web": ProcessType(),
        "queue": ProcessType(command=("consume",)),
        "release": ProcessType(env={"STEP": "1"}, resources=Resources(pids_max=77)),
    }
    staged = await client.create_release(
        app.id, NewRelease(artifact_ids=(), processes=processes, meta={STAGED_ON_META_KEY: ""})
    )
    await make_forked_service(controller, app)
    source = new_source(app, staged_release_id=staged.id)
    output = await built_image(client, {"web": "", "release": "migrate"})
    async with asyncio.TaskGroup() as tasks:
        deploy = tasks.create_task(deploy_code(releaser, source, output, report))
        spec = await next_job(host)
        host.end(spec.id, status="done", exit_status=0)
    assert (spec.env["STEP"], spec.resources.pids_max) == ("1", 77)
    assert deploy.result().processes.keys() == processes.keys()
    assert IMAGE_REFERENCE_META_KEY not in deploy.result().meta
    assert not any("VOLUME" in line or line.endswith(" is ") for line in report)
    assert len(report) == len(set(report))


async def test_any_single_section_of_app_json_starts_the_setup(
    push_client: ControllerClient, app: App, report: ProgressLines
) -> None:
    for content, script in (
        (b"{}", ""),
        (b'{"scripts": {"postdeploy": "seed"}}', "seed"),
        (b'{"addons": ["other"]}', ""),
        (b'{"env": {"A": "1"}}', ""),
    ):
        report.clear()
        assert (await apply_app_json(push_client, app, content, None, report)).postdeploy == script
        assert bool(report) == (content != b"{}")


async def test_stopped_compose_service_gets_no_advice_to_scale(
    releaser: Releaser,
    controller: ControllerDaemon,
    client: FullControllerClient,
    probes: ScriptedProbes,
    report: ProgressLines,
) -> None:
    probes.answers = [AppProbe(stopped_type="web")]
    await releaser.verify(await make_forked_service(controller, await stopped_app(client)), "", "alice", report)
    assert report == ["=====> The release is current, but no processes are running"]


def test_removed_and_stopped_process_types_are_announced() -> None:
    old, new = (
        Release(app_id="1", number=1, artifact_ids=("a",), processes=dict.fromkeys(types.split(), ProcessType()))
        for types in ("clock kept", "web worker release kept")
    )
    removed, stopped = process_notices("shop", new, old)
    assert "removes clock" in removed
    assert stopped.endswith("flynn scale worker=1 -a shop")


def test_notices_ignore_the_release_command_and_types_with_their_own_check() -> None:
    processes = {
        "web": ProcessType(ports=(Port(),)),
        "admin": ProcessType(ports=(Port(check=HealthCheck(kind="http", path="/up")),)),
        "worker": ProcessType(),
        "release": ProcessType(ports=(Port(),), volumes=(VolumeMount(name="a", path="/_"),)),
    }
    image = ImageDefaults(health_check=HealthCheck(kind="command", command=("check",)), volumes=("/_",))
    check, _, advice = release_notices.image_notices(
        "shop", Release(app_id="1", number=1, artifact_ids=(), processes=processes), image
    )
    assert check.strip().startswith("web uses the image's HEALTHCHECK")
    assert advice.endswith("To keep it: flynn -a shop volume add data:/_")


def test_pull_job_cannot_mount_and_has_its_own_memory_limit() -> None:
    settings = BuildSettings(build_artifact="build", stack_artifact="stack", pids_max=7)
    job = images.pull_job(settings, {"PULL_BASE": "a"})
    assert (job.can_bind_mount, job.volumes, job.inherits_env, job.env) == (False, (), False, {"PULL_BASE": "a"})
    assert (job.resources.pids_max, job.resources.memory_bytes) == (7, 512 * 2**20)


@pytest.mark.parametrize(("port", "release_count"), [(3000, 2), (9229, 1)])
async def test_only_a_usual_port_is_adopted_before_a_slow_app_is_up(
    releaser: Releaser,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    port: int,
    release_count: int,
) -> None:
    async def listen() -> None:
        (job,) = await async_wait_until("a web job is running", host.running_jobs)
        host.emit("down", replace(job, detected_port=port))

    output = await built_image(client, {"web": "serve"}, boot_s=20)
    release, _ = await asyncio.gather(deploy_code(releaser, new_source(app), output, report), listen())
    assert release.number == release_count


@pytest.mark.parametrize(
    ("old_port", "old_extra_ports", "timeout_s", "new_port", "expected_port"),
    [
        pytest.param(80, (), 120, 5000, "5000", id="moved"),
        pytest.param(0, (), 120, 5000, None, id="app-reads-the-variable"),
        pytest.param(80, (), 120, 9090, "80", id="unusual-port"),
        pytest.param(80, (5000,), 120, 5000, "80", id="known-side-port"),
        pytest.param(80, (), 300, 5000, "80", id="raised-timeout"),
    ],
)
async def test_later_push_adopts_a_port_unless_the_app_may_only_be_slow(
    releaser: Releaser,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    old_port: int,
    old_extra_ports: tuple[int, ...],
    timeout_s: int,
    new_port: int,
    expected_port: str | None,
) -> None:
    async def listen(port: int) -> None:
        (job,) = await async_wait_until("a new job runs", lambda: [job for job in host.running_jobs() if not job.is_up])
        host.emit("down", replace(job, detected_port=port))

    async def deploy_slow_code(port: int) -> Release:
        output = await built_image(client, {"web": "serve"}, boot_s=40)
        release, _ = await asyncio.gather(deploy_code(releaser, new_source(app), output, report), listen(port))
        return release

    await client.send(UPDATE_APP(app.id, body=AppChange(deploy_timeout_s=timeout_s)))
    await deploy_slow_code(old_port)
    (old_job,) = host.up_jobs()
    host.emit("up", replace(old_job, extra_ports=old_extra_ports))

    release = await deploy_slow_code(new_port)
    assert release.meta.get(DETECTED_PORT_META_KEY) == expected_port


@pytest.mark.parametrize(
    ("port", "timeout_s", "is_refused"), [(5173, 120, True), (6379, 120, False), (5173, 300, False)]
)
async def test_web_server_on_localhost_fails_early_unless_the_timeout_was_raised(
    releaser: Releaser,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    port: int,
    timeout_s: int,
    is_refused: bool,
) -> None:
    await client.send(UPDATE_APP(app.id, body=AppChange(deploy_timeout_s=timeout_s)))
    output = await built_image(client, {"web": "serve"}, boot_s=20)

    async def listen() -> None:
        (job,) = await async_wait_until("a web job is running", host.running_jobs)
        host.emit("down", replace(job, loopback_ports=(port,)))

    with pytest.raises(DeploymentFailed, match="only on localhost") if is_refused else nullcontext():
        await asyncio.gather(releaser.deploy(new_source(app), output, report), listen())


@pytest.mark.parametrize(("secrets_max", "expected"), [(100, "(hidden:TOKEN) (hidden:/run/key)"), (1, "omitted")])
async def test_failed_rollout_and_its_diagnosis_quote_no_variable_or_file(
    *,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    monkeypatch: pytest.MonkeyPatch,
    secrets_max: int,
    expected: str,
) -> None:
    monkeypatch.setattr(masking, "SECRETS_MAX", secrets_max)
    worker = ProcessType(args=("work",), files=(SecretFile(path="/run/key", content="marker-two\n"),))
    release = await new_release(client, app, env={"TOKEN": "marker one " * 40}, processes={"worker": worker})
    deployment = await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"worker": 1}))
    (job,) = await async_wait_until("the job is running", lambda: host.running_jobs("worker"))
    host.write_log(job.spec.id, f"{release.env['TOKEN']} marker-two")
    host.end(job.spec.id, status="crashed", exit_status=1)
    *_, failure = [event async for event in client.stream(WATCH_DEPLOYMENT(deployment.id))]
    diagnosis = await client.send(DIAGNOSE_RELEASE(app.id, query={"release": release.id}))
    for text in (failure.error, diagnosis.quoted_log):
        assert (expected in text, "marker" in text) == (True, False)


async def test_failed_request_quotes_the_masked_log_of_a_new_job_and_offers_only_a_real_rollback(
    releaser: Releaser,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    probes: ScriptedProbes,
    report: ProgressLines,
) -> None:
    probes.answers = [AppProbe(status=500)]
    for is_first in (True, False):
        release = await new_release(client, app, env={"TOKEN": "sesame"})
        await client.create_deployment(app.id, NewDeployment(release_id=release.id, processes={"web": 1}))
        await asyncio.sleep(10)
        host.write_log(host.up_jobs()[0].spec.id, "sesame KeyError: 'REDIS_URL'")
        with pytest.raises(AppNotServing, match=r"\(hidden:TOKEN\) KeyError") as failure:
            await releaser.verify(app, "", "alice", report)
        assert failure.value.hint.endswith("To fix it, run: flynn -a shop resource add redis")
        assert ("rollback" in failure.value.hint) != is_first
    await asyncio.sleep(PUSH_DIAGNOSIS_WINDOW_S)
    with pytest.raises(AppNotServing) as failure:
        await releaser.verify(app, "", "alice", report)
    assert "KeyError" not in failure.value.message
    assert (await client.send(DIAGNOSE_RELEASE(app.id))).lines


def test_volume_over_a_directory_with_programs_gets_a_warning() -> None:
    volumes = tuple(VolumeMount(name=name, path=f"/app/{name}") for name in ("src", "uploads"))
    meta = {"build.survey": '{"code_dir": "/app", "directories": ["src"]}'}
    release = Release(app_id="1", number=1, artifact_ids=(), processes={"web": ProcessType(volumes=volumes)}, meta=meta)
    (notice,) = release_notices.hidden_code_notices(release, ImageDefaults())
    assert "/app/src" in notice
