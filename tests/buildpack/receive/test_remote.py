"""Deploys without a push, from the controller's client through git-receive, the blob store and the builder."""

from __future__ import annotations

import asyncio
import io
import os
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from urllib.parse import urlsplit

import pytest

from buildpack.errors import AppBuildFailed
from buildpack.receive.cleanup import UNREFERENCED_RETENTION_S
from buildpack.receive.remote.deploys import file_chunks
from controller import tables
from controller.cli import archive
from controller.client import source_archive
from controller.model.apps import LEGACY_PARENT_META_KEY, REVIEW_TEMPLATE_META_KEY, App
from controller.model.auth import Principal, PrincipalKind
from controller.model.builds import UNRELEASED_DETAIL, BuildEvent, CommitInfo, GitBranch, NewBuild, UploadInfo
from controller.model.errors import BudgetExceeded, DeploymentFailed
from controller.model.sources import PushedAttempt, ReportedResult
from controller.server import uploads
from controller.state import builds
from controller.state.builds import BUILD_SERVICE, BuildClient
from discovery.client import Services, Store
from discovery.types import Instance
from discovery.wire.errors import Invalid, NotFound, Unauthorized
from discovery.wire.http.client import HttpClient
from tests.buildpack.conftest import TIMEOUT_S, GitTestCluster, GitTestServer
from tests.buildpack.fakes import SLOW_BUILD_COMMAND
from tests.buildpack.receive.support import STATIC_SITE_FILES
from tests.support.forge import TOKEN, serve_repository
from tests.support.waiting import async_wait_until


@pytest.fixture
async def client(server: GitTestServer, cluster: GitTestCluster) -> AsyncIterator[BuildClient]:
    async with Services(cluster.store_url) as services:
        await services.register(Instance(id="one", service=BUILD_SERVICE, host="127.0.0.1", port=server.api_port))
        yield BuildClient(services, "key", None)


@pytest.fixture
def app(server: GitTestServer) -> App:
    return server.controller.add_app("example")


@pytest.fixture
def site(work_dir: Path) -> bytes:
    (work_dir / "index.html").write_text("uploaded")
    source_archive.pack(archive.directory_files(work_dir), file := io.BytesIO())
    return file.getvalue()


def upload(client: BuildClient, app: App, content: bytes, commit: str = "") -> AsyncGenerator[BuildEvent, None]:
    async def chunks() -> AsyncIterator[bytes]:
        yield content

    return client.upload(app, UploadInfo(commit=commit, has_dockerfile=False), chunks(), "tester")


async def output_of(events: AsyncIterator[BuildEvent]) -> str:
    async with asyncio.timeout(TIMEOUT_S):
        return "\n".join([line async for event in events for line in event.lines])


async def read_until(events: AsyncIterator[BuildEvent], text: str) -> None:
    async with asyncio.timeout(TIMEOUT_S):
        while text not in "\n".join((await anext(events)).lines):
            pass


async def test_push_after_an_upload_of_the_same_commit_is_built(
    server: GitTestServer, client: BuildClient, app: App, site: bytes
) -> None:
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    assert (await git("push", server.url("example"), "master")).status == 0
    commit = (await git("rev-parse", "HEAD")).text.strip()
    assert "Application deployed" in await output_of(upload(client, app, site, commit))
    assert server.controller.releases[-1].meta["git.commit"] == commit
    attempt = server.controller.attempts[-1]
    assert attempt.pushed == PushedAttempt(requester="tester", commit=commit)
    assert attempt.last_report.result == ReportedResult(release_number=2, is_running=True)
    assert "Application deployed" in attempt.log.text()
    assert not server.controller.jobs["job-1"].request.can_bind_mount
    assert server.temporary_blobs() == []

    await git.commit({})
    assert "Application deployed" in (await git("push", server.url("example"), "master")).text
    assert len(server.controller.releases) == 3


async def test_bad_upload_changes_nothing(
    server: GitTestServer, client: BuildClient, app: App, site: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    for content in (b"not a tar archive" * 100_000, site[:-4]):
        with pytest.raises(AppBuildFailed) as failure:
            await output_of(upload(client, app, content))
        assert "Failed to unpack the source" in failure.value.hint
        assert UNRELEASED_DETAIL in failure.value.detail
    monkeypatch.setattr(builds, "UPLOAD_MAX_BYTES", 10)
    for content, message in ((site, "larger than"), (b"", "no body")):
        with pytest.raises(Invalid, match=message):
            await output_of(upload(client, app, content))
    assert (server.controller.releases, server.temporary_blobs()) == ([], [])


async def test_stored_upload_is_private_limited_and_built_until_its_blob_is_gone(
    server: GitTestServer,
    cluster: GitTestCluster,
    client: BuildClient,
    app: App,
    site: bytes,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def add(principal: Principal, content: bytes) -> str:
        return await uploads.add_upload(store, client, principal, info, file_chunks(io.BytesIO(content)))

    monkeypatch.setattr(uploads, "UPLOADS_PER_OWNER_MAX", 1)
    info = UploadInfo(has_dockerfile=False)
    ann, bob = (Principal(kind=PrincipalKind.USER, name=name, user_id=name) for name in ("ann", "bob"))
    async with Store(cluster.store_url) as store:
        with pytest.raises(Invalid, match="no body"):
            await add(ann, b"")
        id = await add(ann, site)
        with pytest.raises(BudgetExceeded):
            await add(ann, site)
        await add(bob, site)
        with pytest.raises(NotFound):
            await uploads.find_upload(store, bob, id)
        stored = await uploads.find_upload(store, ann, id)
        assert [bool(item.lease) for item in (await store.range(tables.UPLOADS.prefix)).items] == [True, True]
    assert "Application deployed" in await output_of(client.build_stored(app, info, stored.blob_digest, "ann"))
    with pytest.raises(NotFound, match="older than two hours"):
        await output_of(client.build_stored(app, info, "sha256:" + "0" * 64, "ann"))
    assert server.temporary_blobs() == []
    assert uploads.LIFETIME_S <= UNREFERENCED_RETENTION_S


async def test_failed_rollout_is_an_error(server: GitTestServer, client: BuildClient, app: App, site: bytes) -> None:
    server.controller.deployment_error = "web crashed"
    with pytest.raises(DeploymentFailed, match="web crashed"):
        await output_of(upload(client, app, site))


async def test_second_deploy_waits_until_the_first_is_cancelled(
    server: GitTestServer, client: BuildClient, app: App, site: bytes
) -> None:
    controller = server.controller
    real_command, controller.command = controller.command, lambda new: SLOW_BUILD_COMMAND
    async with aclosing(upload(client, app, site)) as first:
        await read_until(first, "working")
        assert await anext(first) == BuildEvent(), "a silent build sends heartbeats"
        controller.command = real_command
        await read_until(second := upload(client, app, site), "Waiting for a build by")
        assert list(controller.jobs) == ["job-0"]
    await async_wait_until("the first build is stopped", lambda: "job-0" in controller.stopped_jobs, TIMEOUT_S)
    assert "Application deployed" in await output_of(second)


@pytest.mark.parametrize("key", ["", "wrong"])
async def test_api_requires_the_key(server: GitTestServer, app: App, site: bytes, key: str) -> None:
    async with HttpClient(f"http://127.0.0.1:{server.api_port}", key=key) as http:
        for path in ("builds", "builds/upload"):
            with pytest.raises(Unauthorized):
                await http.request("POST", f"/apps/{app.id}/{path}?requester=x", data=site)
    assert not server.controller.jobs


async def test_branch_is_fetched_by_a_separate_job(
    server: GitTestServer, client: BuildClient, app: App, work_dir: Path
) -> None:
    with serve_repository(work_dir) as repository:
        commit = repository.commit(STATIC_SITE_FILES)
        git = GitBranch(url=repository.url, token=TOKEN)
        latest = repository.commit({"later.txt": ""})
        assert "Application deployed" in await output_of(client.build(app, NewBuild(git=git, commit=commit), "tester"))
        assert "is not new" in await output_of(client.build(app, NewBuild(git=git, skip_commit=latest), "tester"))
    assert [release.meta["git.commit"] for release in server.controller.releases] == [commit]
    assert [TOKEN in repr(job.request) for job in server.controller.jobs.values()] == [True, False, True]
    progress = server.controller.attempts[0].last_report.progress
    assert (progress.commit, progress.commit_info) == (commit, CommitInfo(message="Change", author="t"))
    assert server.temporary_blobs() == []


async def test_failed_fetch_names_the_cause_and_token_does_not_follow_a_redirect(
    server: GitTestServer, client: BuildClient, app: App, work_dir: Path
) -> None:
    with serve_repository(work_dir / "a") as repository, serve_repository(work_dir / "b") as other:
        other.commit(STATIC_SITE_FILES)
        moved_url = repository.url.replace("/team/", f"/moved/{urlsplit(other.url).port}/team/")
        for git, cause in (
            (GitBranch(url=other.url, token="wrong"), "Authentication failed"),
            (GitBranch(url=other.url, token=TOKEN, branch="missing"), "couldn't find remote ref"),
            (GitBranch(url=moved_url, token=TOKEN), "could not read Username"),
        ):
            await read_until(events := client.build(app, NewBuild(git=git), "tester"), cause)
            with pytest.raises(AppBuildFailed, match="failed to fetch") as failure:
                await output_of(events)
            assert UNRELEASED_DETAIL in failure.value.detail
            attempt = server.controller.attempts[-1]
            assert attempt.last_report.result == ReportedResult(failure=failure.value.reason)
            assert (cause in attempt.log.text(), TOKEN in repr(attempt) + attempt.log.text()) == (True, False)
    assert not server.controller.releases


@pytest.mark.parametrize("is_confined", [True, False])
async def test_confined_token_is_not_sent_for_a_submodule(
    client: BuildClient, app: App, work_dir: Path, *, is_confined: bool
) -> None:
    with serve_repository(work_dir) as repository:
        repository.commit(STATIC_SITE_FILES)
        repository.git("clone", "--quiet", ".", "../private.git")
        repository.git("-c", "protocol.file.allow=always", "submodule", "--quiet", "add", "../private.git")
        commit = repository.commit({})
        new = NewBuild(git=GitBranch(url=repository.url, token=TOKEN, is_token_confined=is_confined))
        if is_confined:
            with pytest.raises(AppBuildFailed, match="failed to fetch"):
                await output_of(client.fetch(app, new, "tester"))
        else:
            (outcome,) = [event.outcome async for event in client.fetch(app, new, "tester") if event.outcome]
            assert (outcome.commit, bool(outcome.archive_digest)) == (commit, True)
    assert any("private.git" in path for path in repository.authorized_paths) != is_confined


async def test_image_is_recorded_unless_the_caller_does(server: GitTestServer, client: BuildClient, app: App) -> None:
    server.controller.command = lambda new: ["sh", "-c", "echo no such image; exit 1"]
    for is_recorded in (False, True):
        with pytest.raises(AppBuildFailed) as failure:
            await output_of(client.build(app, NewBuild(image_reference="nginx"), "tester", is_recorded=is_recorded))
    (attempt,) = server.controller.attempts
    assert attempt.pushed == PushedAttempt(requester="tester", image_reference="nginx")
    assert attempt.last_report.result == ReportedResult(failure=failure.value.reason)
    assert "no such image" in attempt.log.text()


@pytest.mark.usefixtures("_frequent_cleanup")
async def test_cleanup_keeps_an_awaited_archive(server: GitTestServer, client: BuildClient) -> None:
    awaited, other = [await client.store("ann", file_chunks(io.BytesIO(content))) for content in (b"awaited", b"other")]
    server.controller.awaited_archives = [awaited]
    paths = {f"sha256:{path.name}": path for path in server.blobs_dir.glob("sha256/*/*")}
    for digest in (awaited, other):
        os.utime(paths[digest], (0, 0))
    await async_wait_until("the other archive is deleted", lambda: not paths[other].exists())
    assert [chunk async for chunk in client.read_stored(awaited)] == [b"awaited"]


async def test_fetch_for_a_review_app_locks_only_that_app_and_gets_no_app_variables(
    server: GitTestServer, cluster: GitTestCluster, client: BuildClient, app: App
) -> None:
    review = server.controller.add_app("review", **{LEGACY_PARENT_META_KEY: app.id})
    server.controller.command = lambda new: ["sh", "-c", r"printf 'working\033]0;x\007\n'; exec tail -f /dev/null"]
    events, text = client.build(review, NewBuild(git=GitBranch(url="https://a.test/b")), "tester"), ""
    async with Store(cluster.store_url) as store, aclosing(events):
        while "working" not in text:
            text += "".join((await anext(events)).lines)
        assert [entry.key for entry in (await store.range(tables.PUSH_LOCKS.prefix)).items] == [
            tables.PUSH_LOCKS.key(f"{review.id}/build")
        ]
        server.controller.kill("job-0")
        with pytest.raises(AppBuildFailed):
            await output_of(events)
    assert ("db is ready" in text, "\x1b]" in text) == (True, False)
    job = server.controller.jobs["job-0"].request
    assert (job.artifact_ids, job.inherits_env, job.inherits_proxy, job.is_detached) == (("build",), False, True, True)
    assert (job.resources.memory_bytes, job.resources.temp_disk_bytes, job.volumes[0].size_bytes) == (
        2**30,
        2**34,
        2**32,
    )


async def test_blocked_builds_of_review_apps_delay_neither_a_deploy_nor_a_push_to_their_parent(
    server: GitTestServer, client: BuildClient, site: bytes
) -> None:
    controller, git = server.controller, server.git()
    parent = controller.add_app("example", **{REVIEW_TEMPLATE_META_KEY: ""})
    real_command, controller.command = controller.command, lambda new: SLOW_BUILD_COMMAND
    async with AsyncExitStack() as stack, asyncio.timeout(TIMEOUT_S):
        for name in ("one", "two", "three"):  # One for each build slot.
            review = controller.add_app(name, **{LEGACY_PARENT_META_KEY: parent.id})
            events = client.build(review, NewBuild(git=GitBranch(url="https://a.test/b")), name)
            await read_until(await stack.enter_async_context(aclosing(events)), "working")
        controller.command = real_command
        await git.commit(STATIC_SITE_FILES)
        assert "Application deployed" in (await git("push", server.url("example"), "master")).text
        assert "Application deployed" in await output_of(upload(client, parent, site))
