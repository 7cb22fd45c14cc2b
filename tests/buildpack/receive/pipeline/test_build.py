"""Builds and pulls with a real controller and blob store. Each test acts as the job."""

from __future__ import annotations

import asyncio
import io
import json
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest

from buildpack.errors import AppBuildFailed, PushInProgress
from buildpack.receive.bundles import RENEW_INTERVAL_S, BundleStore, GitLock, StoredChain
from buildpack.receive.fair_queue import BuildQueue
from buildpack.receive.pipeline.build import Builder
from buildpack.receive.pipeline.jobs import JobRunner
from buildpack.receive.pipeline.types import BuildSettings
from buildpack.receive.remote.deploys import BuildOrder, RemoteDeploys
from buildpack.receive.remote.fetch import BranchFetcher
from buildpack.receive.repositories import Repositories
from controller import tables
from controller.blobstore import daemon
from controller.blobstore.client import BlobClient
from controller.client.asynchronous import ControllerClient
from controller.daemon import ControllerDaemon
from controller.model.apps import REVIEW_TEMPLATE_META_KEY, App, AppChange, AppSetup, BundleChain, NewApp, NewReviewApp
from controller.model.builds import (
    BUILD_COMMAND,
    PULL_COMMAND,
    SOURCE_DIGEST_META_KEY,
    SOURCE_META_KEY,
    BuildOutcome,
    NewBuild,
    UploadInfo,
)
from controller.model.deployments import NewDeployment
from controller.model.endpoints.review_apps import ENSURE_REVIEW_APP
from controller.model.jobs import NewJob
from controller.model.releases import STAGED_ON_META_KEY, Artifact, NewRelease, ProcessType
from controller.model.routes import AppProbe
from controller.server.api.endpoints import jobs as job_endpoints
from controller.state.jobs.service import CALLER_GRACE_S
from discovery import clock
from discovery.client import Store
from discovery.kit.supervisor import supervise
from discovery.wire.errors import Unavailable
from hostd.types.jobs import JobSpec
from tests.buildpack.receive.pipeline.conftest import ProgressLines, new_source, next_job
from tests.buildpack.receive.pipeline.jobs import CONTENT, DIGEST, IMAGE_FIELDS, LAYER_FIELDS, SLUG_FIELDS, finish_job
from tests.controller.blobstore.support import upload
from tests.controller.client import FullControllerClient
from tests.controller.conftest import new_release
from tests.controller.fake_host import FakeHost
from tests.controller.probes import ScriptedProbes
from tests.rootfs.ociimages import sha256_digest
from tests.rootfs.tars import file, tar_of
from tests.support.memory_store import MemoryDiscovery

DEPENDENCIES = (b"runtime", b"development")
DEPENDENCY_FIELDS: dict[str, Any] = {
    **SLUG_FIELDS,
    "dependency_layers": [{**LAYER_FIELDS, "digest": sha256_digest(content)} for content in DEPENDENCIES],
    "released_layer_count": 1,
}


async def test_app_json_is_applied_before_the_first_build(
    builder: Builder, client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    app_json = json.dumps({"env": {"MODE": "live"}, "addons": ["other"], "scripts": {"postdeploy": "seed"}})
    output, spec = await asyncio.gather(
        builder.build(new_source(app, app_json), report), finish_job(host, **SLUG_FIELDS, lfs_digests=[DIGEST])
    )
    assert output.env == json.loads(spec.env["APP_ENV"]) == {"MODE": "live"}
    assert (output.app_json.postdeploy, output.result.lfs_digests) == ("seed", ())
    assert [line.split()[1] for line in report[:3]] == ["Building", "app.json:", "Using"]
    assert (spec.env["SOURCE_VERSION"], "DEPENDENCY_LAYERS" in spec.env) == ("a" * 40, False)
    assert [volume.size_bytes for volume in spec.volumes] == [4 * 2**30]
    (layer,) = output.slug.layers
    assert (layer.digest, layer.size_bytes, layer.unpacked_max_bytes) == (DIGEST, len(CONTENT), 4 * 2**30)
    meta = {"git.commit": "a" * 40, "buildpack": "Test", "build.needs_secret_key": "false"}
    assert (output.slug.config.working_dir, output.slug.meta) == ("/app", meta)

    await client.set_up_app(app.id, AppSetup(is_postdeploy_done=True))
    output, _ = await asyncio.gather(builder.build(new_source(app, app_json), report), finish_job(host, **SLUG_FIELDS))
    assert output.app_json.postdeploy == ""


async def test_unusable_outcome_of_a_job_fails_the_build(
    builder: Builder, host: FakeHost, app: App, report: ProgressLines
) -> None:
    outcomes: dict[str, dict[str, Any]] = {
        "does not match the digest": {"digest": sha256_digest(b"the slug of another app")},
        "ended without a slug": {},
        "failed to parse the build result": {"processes": 1},
        "the build failed": {"exit_status": 1, **SLUG_FIELDS},
    }
    for message, outcome in outcomes.items():
        with pytest.raises(AppBuildFailed, match=message):
            await asyncio.gather(builder.build(new_source(app), report), finish_job(host, **outcome))
    with pytest.raises(AppBuildFailed, match="failed to pull the image"):
        await asyncio.gather(builder.build(new_source(app, image_reference="a"), report), finish_job(host, 1))


async def test_pull_gets_no_app_data_and_reuses_the_layers_of_the_current_release(
    builder: Builder, client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    for known_layers in ("", DIGEST):
        source = new_source(app, image_reference="example.test/app")
        output, spec = await asyncio.gather(builder.build(source, report), finish_job(host, **IMAGE_FIELDS))
        assert (spec.args, spec.volumes) == (PULL_COMMAND, ())
        assert (spec.env["PULL_IMAGE"], spec.env["KNOWN_LAYERS"]) == ("example.test/app", known_layers)
        assert not spec.env.keys() & {"APP_ENV", "SOURCE_URL"}
        assert [(layer.digest, layer.size_bytes) for layer in output.slug.layers] == [(DIGEST, len(CONTENT))]
        assert output.slug.config.cmd == ("serve",)
        await make_current(client, app, output.slug)


async def make_current(client: FullControllerClient, app: App, slug: Artifact, **env: str) -> None:
    new = NewRelease(artifact_ids=(slug.id,), env=env, processes={"worker": ProcessType()})
    await client.create_deployment(app.id, NewDeployment(release_id=(await client.create_release(app.id, new)).id))
    await asyncio.sleep(1)


@pytest.fixture
async def layered_slug(builder: Builder, client: FullControllerClient, host: FakeHost, app: App) -> Artifact:
    async def run_job() -> None:
        for index, content in enumerate(DEPENDENCIES):
            await upload((await next_job(host)).env["LAYERS_URL"].replace("?", f"--{index}?"), content)
        await finish_job(host, **DEPENDENCY_FIELDS)

    output, _ = await asyncio.gather(builder.build(new_source(app, "{}"), ProgressLines()), run_job())
    await make_current(client, app, output.slug)
    return output.slug


async def test_build_starts_on_the_dependency_layers_and_releases_only_those_that_it_needs(
    builder: Builder, host: FakeHost, app: App, report: ProgressLines, layered_slug: Artifact
) -> None:
    output, spec = await asyncio.gather(builder.build(new_source(app), report), finish_job(host, **DEPENDENCY_FIELDS))
    runtime, development = map(sha256_digest, DEPENDENCIES)
    assert (spec.args, [layer.digest for layer in spec.layers[-2:]]) == (BUILD_COMMAND, [runtime, development])
    limits_bytes = {layer.digest: layer.unpacked_max_bytes for layer in output.slug.layers}
    assert (limits_bytes, output.slug.meta) == ({runtime: 7, DIGEST: 4 * 2**30 - 7}, layered_slug.meta)


@pytest.mark.parametrize("cause", ["rebuild", "variable", "other app", "lost", "stale", "unusable"])
async def test_clean_build_can_neither_read_nor_claim_the_dependency_layers(
    builder: Builder,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    layered_slug: Artifact,
    tmp_path: Path,
    cause: str,
) -> None:
    async def run_jobs() -> None:
        if cause == "stale":
            await finish_job(host, has_stale_dependencies=True)
        elif cause == "unusable":
            host.end((await next_job(host)).id, status="failed")
        assert layered_slug.layers[0] not in (await finish_job(host, **DEPENDENCY_FIELDS)).layers

    if cause == "variable":
        await make_current(client, app, layered_slug, A="1")
    elif cause == "other app":
        await make_current(client, app := await client.create_app(NewApp(name="other")), layered_slug)
    elif cause == "lost":
        next(tmp_path.glob(f"sha256/*/{sha256_digest(DEPENDENCIES[1])[7:]}")).unlink()
    with pytest.raises(AppBuildFailed, match="ended without a slug"):
        await asyncio.gather(builder.build(new_source(app, is_rebuild=cause == "rebuild"), ProgressLines()), run_jobs())


@pytest.mark.parametrize("has_dockerfile", [False, True])
async def test_error_that_prevents_reuse_is_reported(
    builder: Builder,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    layered_slug: Artifact,
    monkeypatch: pytest.MonkeyPatch,
    has_dockerfile: bool,
) -> None:
    async def fail(*_: object) -> None:
        raise Unavailable("the S3 bucket cannot be used")

    monkeypatch.setattr(daemon.BlobStore, "_blob_response", fail)
    source = new_source(app, has_dockerfile=has_dockerfile)
    await asyncio.gather(builder.build(source, report), finish_job(host, **SLUG_FIELDS))
    subject = "stored layers" if has_dockerfile else "dependencies"
    assert f"-----> Not reusing the {subject}, because the S3 bucket cannot be used" in report


async def test_build_of_a_review_app_names_the_variables_that_it_lacks(
    builder: Builder,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
    layered_slug: Artifact,
) -> None:
    template = await client.create_app(NewApp(name="staging"))
    await make_current(client, template, layered_slug, OLD="1")
    await client.change_app(app.id, AppChange(meta={REVIEW_TEMPLATE_META_KEY: template.id}))
    review = await client.send(ENSURE_REVIEW_APP(app.id, body=NewReviewApp(branch="topic")))
    await make_current(client, template, layered_slug, OLD="1", NEW="secret")
    source = new_source(review, "{}", repository_id=app.id)
    await asyncio.gather(builder.build(source, report), finish_job(host, **SLUG_FIELDS))
    assert f"-----> {review.name} lacks these variables of its template: NEW" in report


async def test_dockerfile_build_restarts_after_its_base_images_are_pulled(
    builder: Builder, client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    async def run_jobs() -> list[JobSpec]:
        first = await finish_job(host, required_images=["private.test/base"])
        base_image = {"reference": "private.test/base", "identity": DIGEST, "is_private": True}
        pull = await finish_job(host, layers=[LAYER_FIELDS], base_image=base_image)
        return [first, pull, await finish_job(host, **IMAGE_FIELDS)]

    release = await new_release(client, app, env={"DOCKERFILE_PATH": "web.docker"})
    await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await asyncio.sleep(1)
    source = new_source(app, '{"env": {"REQUIRED_ONLY_AT_THE_FIRST_DEPLOY": null}}')
    output, (first, pull, second) = await asyncio.gather(builder.build(source, report), run_jobs())
    assert [first.args, pull.args, second.args] == [BUILD_COMMAND, PULL_COMMAND, BUILD_COMMAND]
    assert (pull.env["PULL_BASE"], pull.volumes) == ("private.test/base", ())
    assert [bool(spec.image_mounts) for spec in (first, second)] == [False, True]
    assert [volume.size_bytes for volume in first.volumes] == [30 * 2**30]
    assert output.result.image


async def test_job_is_stopped_at_its_timeout_and_its_output_is_relayed_once(
    client: FullControllerClient, host: FakeHost, app: App, report: ProgressLines
) -> None:
    async def print_lines() -> None:
        spec = await next_job(host)
        for text in ("one", "two"):
            host.write_log(spec.id, text)
        await asyncio.sleep(3)
        await finish_job(host)

    request = NewJob(args=("serve",), release_id=(await new_release(client, app)).id, is_detached=True)
    runner = JobRunner(client, timeout_s=5)
    await asyncio.gather(runner.run(app, request, report), print_lines())
    assert (report, host.stops) == (["one", "two"], [])
    started_s = clock.monotonic_s()
    with pytest.raises(AppBuildFailed, match="timed out after 5 s"):
        await runner.run(app, request, report)
    assert (round(clock.monotonic_s() - started_s), host.stops) == (5, [host.starts[1].id])


async def test_controller_stops_the_job_of_a_dead_git_receive_at_its_deadline(
    controller: ControllerDaemon,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(job_endpoints, "DEPLOY_JOB_TIMEOUT_S", 20)
    release = await new_release(client, app)
    job, _ = [
        await client.run_job(
            app.id, NewJob(args=("serve",), env={"A": "hidden"}, release_id=release.id, is_detached=True, labels=labels)
        )
        for labels in ({"purpose": "build"}, {})
    ]
    await asyncio.sleep(CALLER_GRACE_S + 19)
    assert not host.stops
    await asyncio.sleep(2)
    (task,) = (await tables.TASKS.list(controller.store.raw)).complete().values()
    assert (host.stops, task.state, "hidden" in repr(task)) == ([job.id], "timed_out", False)


async def test_only_builds_are_stopped_as_orphans(client: FullControllerClient, host: FakeHost, app: App) -> None:
    current, undeployed = await new_release(client, app), await new_release(client, app)
    await client.create_deployment(app.id, NewDeployment(release_id=current.id, processes={"web": 1}))
    await asyncio.sleep(5)
    await client.run_job(app.id, NewJob(args=("migrate",), release_id=undeployed.id, is_detached=True))
    orphan = await client.run_job(app.id, NewJob(args=BUILD_COMMAND, is_detached=True))
    await asyncio.sleep(1)
    await JobRunner(client, timeout_s=5).stop_orphans(await client.app(app.id))
    assert host.stops == [orphan.id]


@pytest.fixture
async def bundle_store(tmp_path: Path, discovery: MemoryDiscovery) -> AsyncIterator[BundleStore]:
    async with Store(discovery.address) as store, supervise() as supervisor:
        bundles = BundleStore(store, BlobClient("", ""), Repositories(tmp_path, tmp_path, reserve_bytes=0))
        supervisor.every("push locks", RENEW_INTERVAL_S, bundles.renew_leases)
        yield bundles


@pytest.fixture
def deploys(
    builder: Builder, push_client: ControllerClient, settings: BuildSettings, bundle_store: BundleStore
) -> RemoteDeploys:
    fetcher = BranchFetcher(builder, BlobClient("", ""), settings)
    return RemoteDeploys(push_client, builder, fetcher, BlobClient("", ""), bundle_store, BuildQueue(1))


async def test_lock_outlives_its_lease_and_excludes_only_the_same_app_and_kind(
    bundle_store: BundleStore, report: ProgressLines
) -> None:
    def lock(kind: GitLock, app_id: str) -> AbstractAsyncContextManager[None]:
        return bundle_store.lock(kind, app_id, f"a push to {app_id}", report, timeout_s=20)

    async with lock(GitLock.PUSH, "a"), lock(GitLock.PUSH, "b"), lock(GitLock.BUILD, "a"):
        started_s = clock.monotonic_s()
        with pytest.raises(PushInProgress, match="a push to a"):
            async with lock(GitLock.PUSH, "a"):
                pass
        assert clock.monotonic_s() - started_s == pytest.approx(20, abs=1)
    async with lock(GitLock.PUSH, "a"):
        assert report == ["-----> Waiting for a push to a"]


async def test_image_deploy_waits_for_a_long_build_and_reports_that_the_app_runs(
    deploys: RemoteDeploys,
    bundle_store: BundleStore,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
) -> None:
    staged = await client.create_release(
        app.id, NewRelease(artifact_ids=(), env={"A": "1"}, meta={STAGED_ON_META_KEY: ""})
    )
    new = NewBuild(image_reference="a.test/b", staged_release_id=staged.id)
    async with asyncio.TaskGroup() as tasks:
        async with bundle_store.lock(GitLock.BUILD, app.id, "a build by bob", report):
            deploy = tasks.create_task(deploys.deploy(BuildOrder(app.id, "alice"), new, report))
            await asyncio.sleep(22)
            assert (report, host.starts) == (["-----> Waiting for a build by bob"], [])
        spec = await finish_job(host, **IMAGE_FIELDS, processes={"web": ""})
    release = await client.current_release(app.id)
    assert (spec.env["PULL_IMAGE"], report[1]) == ("a.test/b", "-----> Deploying shop...")
    assert deploy.result() == BuildOutcome(release_number=release.number, is_running=True)
    assert (release.env, release.meta[SOURCE_META_KEY], release.meta["git.pusher"]) == ({"A": "1"}, "image", "alice")


async def test_app_in_maintenance_is_not_reported_as_deployed(
    deploys: RemoteDeploys, probes: ScriptedProbes, host: FakeHost, app: App, report: ProgressLines
) -> None:
    probes.answers = [AppProbe(obstacle="visitors see the maintenance page")]
    outcome, _ = await asyncio.gather(
        deploys.deploy(BuildOrder(app.id, "alice"), NewBuild(image_reference="a.test/b"), report),
        finish_job(host, **IMAGE_FIELDS, processes={"web": ""}),
    )
    assert (bool(host.up_jobs()), outcome.is_running) == (True, False)


async def test_upload_with_staged_settings_skips_the_setup_and_a_one_off_job_is_not_a_running_app(
    deploys: RemoteDeploys,
    probes: ScriptedProbes,
    client: FullControllerClient,
    host: FakeHost,
    app: App,
    report: ProgressLines,
) -> None:
    async def build_beside_a_one_off_job() -> JobSpec:
        await next_job(host)
        await client.run_job(app.id, NewJob(args=("serve",), release_id=other.id, is_detached=True))
        return await finish_job(host, **IMAGE_FIELDS, processes={"worker": "work"})

    probes.answers = []
    other = await new_release(client, app)
    staged = await client.create_release(
        app.id, NewRelease(artifact_ids=(), env={"A": "1"}, meta={STAGED_ON_META_KEY: ""})
    )
    info = UploadInfo(commit="c" * 40, digest="d1", staged_release_id=staged.id)
    archive = io.BytesIO(tar_of(file("app.json", b'{"env": {"B": "2"}}')))
    outcome, spec = await asyncio.gather(
        deploys.deploy_upload(BuildOrder(app.id, "alice"), info, archive, report), build_beside_a_one_off_job()
    )
    release = await client.current_release(app.id)
    assert outcome == BuildOutcome(commit=info.commit, release_number=release.number, is_running=False)
    assert (json.loads(spec.env["APP_ENV"]), report[0]) == ({"A": "1"}, "-----> Building shop...")
    assert (release.meta[SOURCE_META_KEY], release.meta[SOURCE_DIGEST_META_KEY]) == ("upload", "d1")


async def test_build_that_cannot_start_names_the_reason(
    builder: Builder, host: FakeHost, app: App, report: ProgressLines
) -> None:
    async def fail_job() -> None:
        host.end((await next_job(host)).id, status="failed")

    with pytest.raises(AppBuildFailed, match="too many submodules"):
        await builder.build(new_source(app, submodules="x" * (100 * 1024 + 1)), report)
    with pytest.raises(AppBuildFailed, match="could not be started"):
        await asyncio.gather(builder.build(new_source(app), report), fail_job())


async def test_push_retries_an_unavailable_store_longer_once_its_release_is_serving(
    short_dir: Path, report: ProgressLines
) -> None:
    async with Store(f"unix://{short_dir}/missing") as store, asyncio.timeout(200):
        bundles = BundleStore(store, BlobClient("", ""), Repositories(short_dir, short_dir, reserve_bytes=0))
        started_s = clock.monotonic_s()
        with pytest.raises(Unavailable):
            async with bundles.lock(GitLock.PUSH, "a", "a push", report):
                pass
        assert 10 <= clock.monotonic_s() - started_s < 20
        with pytest.raises(Unavailable):
            await bundles.record("a", StoredChain(), BundleChain(bundles=(), head=""))
        assert 70 <= clock.monotonic_s() - started_s < 90


async def test_failed_build_ends_with_its_cause_and_a_complete_command(
    builder: Builder, host: FakeHost, app: App, report: ProgressLines
) -> None:
    quoted = "> Error: flynn env set MARKER=1"

    async def fail() -> None:
        spec = await next_job(host)
        for line in (" !     A warning", "       output", f" !     {quoted}", " !     Run: flynn env set A=b"):
            host.write_log(spec.id, line)
        await finish_job(host, 1)

    with pytest.raises(AppBuildFailed) as caught:
        await asyncio.gather(builder.build(new_source(app), report), fail())
    command = f"flynn env set A=b && git push flynn {'a' * 12}:refs/heads/main"
    assert caught.value.hint.splitlines() == [quoted, f"Run: {command}"]
