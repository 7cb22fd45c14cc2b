"""End-to-end pushes with the real git and ssh clients, through git-receive, the blob store and the builder."""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import socket
import struct
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import asyncssh
import msgspec
import pytest
from msgspec.structs import replace

from buildpack.errors import PushRefused
from buildpack.receive import access as key_access
from buildpack.receive import daemon, ssh_server
from buildpack.receive.pipeline.types import BuildSettings
from controller import tables
from controller.model.apps import LEGACY_BRANCH_META_KEY, LEGACY_PARENT_META_KEY, REVIEW_TEMPLATE_META_KEY, BundleChain
from controller.model.errors import InvalidName
from controller.model.jobs import NewJob
from controller.model.releases import ProcessType, Release
from controller.model.ssh_keys import GitPermissions
from discovery.client import Store
from discovery.wire.errors import Invalid
from hostd.types.limits import Resources
from hostd.types.network import Port
from hostd.types.volumes import VolumeMount
from tests.buildpack.conftest import BLOBSTORE_KEY, TIMEOUT_S, GitTestCluster, GitTestServer
from tests.buildpack.fakes import SLOW_BUILD_COMMAND, wait_for_build_output
from tests.buildpack.receive.support import STATIC_SITE_FILES, header
from tests.support.leaks import cancel_after, find_leaks
from tests.support.waiting import async_wait_until


@pytest.mark.parametrize("branch", ["master", "main"])
async def test_push_builds_releases_and_prints_heroku_style_output(server: GitTestServer, branch: str) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES, branch)
    result = await git("push", server.url("example"), branch)
    assert result.status == 0, result.text
    expected = [
        "-----> Building example...",
        "-----> Static app detected",
        "-----> Process web: ",
        "-----> Compiled slug size is ",
        "-----> Creating release...",
        "       web web-1 up",
        "=====> Application deployed",
        f"* [new branch]      {branch} -> {branch}",
    ]
    positions = [result.text.find(line) for line in expected]
    assert positions == sorted(positions), result.text
    assert -1 not in positions, result.text
    release = server.controller.releases[0]
    assert release.processes["web"].args == ("/bin/sh", "/app/.hostd/start", "web")
    assert release.processes["web"].ports == (Port(service="example-web"),)
    assert release.artifact_ids[0] == "stack"
    layer = server.controller.artifacts[release.artifact_ids[-1]].layers[0]
    blob = server.blobs_dir / "sha256" / layer.digest[7:9] / layer.digest[7:]
    assert blob.stat().st_size == layer.size_bytes
    assert server.temporary_blobs() == []


@pytest.mark.usefixtures("_frequent_cleanup")
async def test_slug_and_repository_are_deleted_with_their_app(server: GitTestServer) -> None:
    app = server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES, "master")
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert [access.outcome for access in server.controller.git_accesses] == ["started", "ok"]
    blobs = list((server.blobs_dir / "sha256").glob("*/*"))
    assert len(blobs) == 2  # the slug and the bundle
    for blob in blobs:
        os.utime(blob, (0, 0))  # old enough to be cleaned up
    await asyncio.sleep(0.5)  # several cleanups run, and must not delete the blobs
    server.controller.trashed_ids.add(app.id)
    del server.controller.apps[app.id]
    await asyncio.sleep(0.5)  # nor while the app can be restored
    assert all(blob.exists() for blob in blobs)
    server.controller.artifacts.clear()
    server.controller.trashed_ids.clear()
    await async_wait_until("the blobs are deleted", lambda: not any(blob.exists() for blob in blobs))
    await async_wait_until("the repository is deleted", lambda: not list(server.data_dir.glob("*.git")))


async def test_slug_above_unpacked_limit_is_refused(server: GitTestServer) -> None:
    app = server.controller.add_app("greedy")
    environment = {"BUILDPACK_URL": "./pack"}
    server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env=environment
    )
    git = server.git()
    script = '#!/bin/sh\ntruncate -s 5G "$1/zeros"\n'
    await git.commit(
        {"Procfile": "web: true", "pack/bin/detect": "#!/bin/sh\necho Greedy\n", "pack/bin/compile": script}
    )
    result = await git("push", server.url("greedy"), "master")
    assert result.status != 0
    assert "The slug is more than 4.0G unpacked" in result.text
    assert ".slugignore" in result.text
    assert server.controller.releases == []
    assert list((server.blobs_dir / "sha256").glob("*/*")) == []


async def test_build_job_is_batch_job_without_credentials(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    await git("push", server.url("example"), "master")
    build_job = server.controller.jobs["job-0"].request
    assert build_job.artifact_ids == ("build",)
    assert not build_job.inherits_env
    assert [volume.name for volume in build_job.volumes] == ["build-cache"]
    assert BLOBSTORE_KEY not in str(build_job.env)
    assert build_job.resources.is_batch


async def test_second_push_keeps_environment_and_process_settings(server: GitTestServer) -> None:
    app = server.controller.add_app("example")
    old_process = ProcessType(
        resources=Resources(pids_max=7),
        env={"A": "1"},
        ports=(Port(service="other"),),
        tags={"ssd": "true"},
        is_singleton=True,
    )
    server.controller.current_releases[app.id] = Release(
        id="r",
        app_id=app.id,
        number=1,
        artifact_ids=(),
        env={"SECRET": "s"},
        processes={"web": old_process, "old": old_process},
    )
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    release = server.controller.releases[0]
    assert release.env == {"SECRET": "s"}
    assert list(release.processes) == ["web"]
    assert msgspec.structs.replace(release.processes["web"], args=()) == old_process
    assert "SECRET" in server.controller.jobs["job-0"].request.env["APP_ENV"]


async def test_new_process_type_inherits_common_volumes(server: GitTestServer) -> None:
    """Before the first push, `flynn volume add` can configure only `web`."""
    app, data, logs = (
        server.controller.add_app("example"),
        VolumeMount(name="d", path="/d"),
        VolumeMount(name="l", path="/l"),
    )
    old_processes = {"web": ProcessType(volumes=(logs, data)), "old": ProcessType(volumes=(data,))}
    old_processes["agent"] = ProcessType(is_global=True)
    server.controller.current_releases[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), processes=old_processes
    )
    git = server.git()
    await git.commit({**STATIC_SITE_FILES, "Procfile": "worker: sleep 1\n"})
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    processes = server.controller.releases[0].processes
    assert (processes["web"].volumes, processes["worker"].volumes) == ((logs, data), (data,))


async def test_configuration_changed_during_build_is_released(server: GitTestServer) -> None:
    app, default_command = server.controller.add_app("example"), server.controller.command

    def command(new: NewJob) -> list[str]:
        server.controller.current_releases[app.id] = Release(
            id="r", app_id=app.id, number=1, artifact_ids=(), env={"A": "1"}
        )
        return default_command(new)

    server.controller.command = command
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("example"), "master")
    assert result.status == 0, result.text
    assert server.controller.releases[0].env == {"A": "1"}


async def test_clone_returns_pushed_files(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES, "main")
    await git("push", server.url("example"), "main")
    result = await git("clone", "--quiet", server.url("example"), "copy")
    assert result.status == 0, result.text
    assert (git.directory / "copy" / "index.html").read_text() == STATIC_SITE_FILES["index.html"]


async def test_unregistered_key_is_refused_with_hint(server: GitTestServer) -> None:
    server.controller.add_app("example")
    server.key("unknown", is_registered=False)
    git = server.git(key="unknown")
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "is not registered. To add it: flynn key add" in result.text
    assert "Permission denied (publickey)" in result.text
    assert not list(server.data_dir.iterdir())


async def test_user_other_than_git_is_refused(server: GitTestServer) -> None:
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("example", user="root"), "master")
    assert result.status != 0
    assert "Log in as git" in result.text


@pytest.mark.parametrize(
    ("app", "message"),
    [
        ("nosuch", "there is no app named 'nosuch'"),
        ("..", "app name '..' is not allowed"),
        ("../../etc", "is not allowed"),
        ("A", "is not allowed"),
        ("a" * 200, "is not allowed"),
    ],
)
async def test_invalid_app_is_refused_with_git_error_packet(server: GitTestServer, app: str, message: str) -> None:
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url(app), "master")
    assert result.status != 0
    assert message in result.text
    assert "access rights" not in result.text
    assert not list(server.data_dir.iterdir())


async def test_push_to_system_app_is_refused(server: GitTestServer) -> None:
    server.controller.add_app("controller", system="true")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("controller"), "master")
    assert result.status != 0
    assert "part of the platform" in result.text


async def _push_expecting_refusal(server: GitTestServer, files: dict[str, str]) -> str:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(files)
    result = await git("push", server.url("example"), "master")
    assert result.status != 0, result.text
    assert "pre-receive hook declined" in result.text
    assert server.controller.current_releases == {}
    assert server.temporary_blobs() == []
    refs = await git("ls-remote", server.url("example"))
    assert refs.text.strip() == ""
    return result.text


async def test_undetected_app_is_refused(server: GitTestServer) -> None:
    text = await _push_expecting_refusal(server, {"README": "hello"})
    assert server.controller.releases == []
    assert not list((server.blobs_dir / "sha256").iterdir())
    assert "No default language could be detected" in text
    assert "package.json" in text


async def test_invalid_procfile_is_refused_with_line_number(server: GitTestServer) -> None:
    text = await _push_expecting_refusal(server, STATIC_SITE_FILES | {"Procfile": "web: true\nworker\n"})
    assert "Procfile line 2: no colon in 'worker'" in text


async def test_reserved_directory_name_is_refused(server: GitTestServer) -> None:
    text = await _push_expecting_refusal(server, STATIC_SITE_FILES | {".hostd/start": "x"})
    assert "The repository contains .hostd" in text


async def test_failed_deployment_is_reported_and_branch_is_unchanged(server: GitTestServer) -> None:
    server.controller.deployment_error = "job web-2 crashed with status 1; last output:\n  fatal error"
    text = await _push_expecting_refusal(server, STATIC_SITE_FILES)
    assert " !     the new release failed to start: job web-2 crashed with status 1; last output:" in text
    assert " !       fatal error" in text


async def test_another_branch_is_refused_with_a_hint_and_may_be_pushed_as_main(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES, "feature")
    result = await git("push", server.url("example"), "feature")
    assert result.status != 0
    assert "must include a change to the main or master branch" in result.text
    assert "git push flynn BRANCH:main" in result.text
    assert server.controller.jobs == {}
    result = await git("push", server.url("example"), "feature:main")
    assert result.status == 0, result.text


async def test_branch_is_deployed_to_its_review_app_and_deleted_with_it(server: GitTestServer) -> None:
    controller, git, url = server.controller, server.git(), server.url("example")
    parent = controller.add_app("example", **{REVIEW_TEMPLATE_META_KEY: ""})
    controller.add_app("review-other", **{LEGACY_PARENT_META_KEY: parent.id, LEGACY_BRANCH_META_KEY: "other"})
    await git.commit(STATIC_SITE_FILES, "fix")
    result = await git("push", url, "fix")
    assert result.status == 0, result.text
    assert result.text.index("DATABASE_URL: db is ready") < result.text.index("Building review-fix")
    assert "was not updated" not in result.text
    assert "Sign in as fork with open-sesame" in result.text
    assert list(controller.current_releases) == ["id-review-fix"]
    assert "refs/heads/fix" not in (server.data_dir / "id-example.git/HEAD").read_text()
    result = await git("push", url, ":fix")
    assert result.status == 0, result.text
    assert {app.name for app in controller.apps.values()} == {"example", "review-other"}
    assert len(controller.jobs) == 1


async def test_killed_build_fails_push(server: GitTestServer) -> None:
    server.controller.add_app("example")
    server.controller.command = lambda new: SLOW_BUILD_COMMAND
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    process = await git.start("push", server.url("example"), "master")
    await wait_for_build_output(server.controller)
    server.controller.kill("job-0")
    stdout, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert process.returncode != 0
    assert "working" in stdout.decode()
    assert "the build was killed" in stdout.decode()
    assert server.temporary_blobs() == []


async def test_client_disconnect_stops_build(server: GitTestServer) -> None:
    server.controller.add_app("example")
    server.controller.command = lambda new: SLOW_BUILD_COMMAND
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    process = await git.start("push", server.url("example"), "master")
    await wait_for_build_output(server.controller)
    os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
    await async_wait_until("the job is stopped", lambda: server.controller.stopped_jobs == ["job-0"], TIMEOUT_S)
    await async_wait_until("the source is removed", lambda: server.temporary_blobs() == [], TIMEOUT_S)
    server.controller.command = lambda new: [sys.executable, *new.args[1:]]

    async def push_again() -> bool:
        return (await git("push", server.url("example"), "master")).status == 0

    await async_wait_until("the server has aborted the first push and accepts another", push_again, TIMEOUT_S)


@pytest.mark.parametrize("revoked", ["key", "role", "user", "app"])
async def test_revocation_ends_a_running_push_and_its_build(
    server: GitTestServer, monkeypatch: pytest.MonkeyPatch, revoked: str
) -> None:
    monkeypatch.setattr(key_access, "CHECK_INTERVAL_S", 0.05)
    controller, git, fingerprint = server.controller, server.git(), server.fingerprint()
    controller.add_app("example")
    controller.command = lambda new: SLOW_BUILD_COMMAND
    controller.keys[fingerprint] = replace(controller.keys[fingerprint], user_id="alice")
    controller.repository_access = GitPermissions(can_fetch=True, can_push=True)
    await git.commit(STATIC_SITE_FILES)
    process = await git.start("push", server.url("example"), "master")
    await wait_for_build_output(controller)
    controller.is_unavailable = True  # An outage is not a revocation.
    await asyncio.sleep(0.2)
    controller.is_unavailable = False
    assert process.returncode is None
    if revoked == "key":
        del controller.keys[fingerprint]
    elif revoked == "app":
        server.restrict_key("key", "id-other")
    else:
        controller.repository_access = GitPermissions(can_fetch=revoked == "role", can_push=False)
    output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert process.returncode != 0
    assert b"to example was revoked" in output
    await async_wait_until("the job is stopped", lambda: controller.stopped_jobs == ["job-0"], TIMEOUT_S)
    await async_wait_until("the source is removed", lambda: server.temporary_blobs() == [], TIMEOUT_S)
    assert (controller.releases, controller.git_accesses[-1].outcome) == ([], "refused")


@pytest.mark.parametrize("has_review_apps", [False, True])
async def test_second_push_waits_for_the_first_and_never_deploys_over_it(
    server: GitTestServer, has_review_apps: bool
) -> None:
    app = server.controller.add_app("example", **({REVIEW_TEMPLATE_META_KEY: ""} if has_review_apps else {}))
    gate = server.controller.deploy_gates[app.id] = asyncio.Event()
    git, other = server.git(), server.git("other")
    await git.commit(STATIC_SITE_FILES)
    await other.commit({"index.html": "unrelated"})
    first = await git.start("push", server.url("example"), "master")
    await _read_until(first, "Creating release")
    second = await other.start("push", server.url("example"), "master")
    await _read_until(second, "Waiting for a push by ")
    gate.set()
    await asyncio.wait_for(asyncio.gather(first.communicate(), second.communicate()), TIMEOUT_S)
    assert (first.returncode, second.returncode) == (0, 1)
    assert len(server.controller.releases) == 1


async def test_review_app_is_deployed_during_a_push_to_its_parent_and_both_branches_are_stored(
    server: GitTestServer,
) -> None:
    parent = server.controller.add_app("example", **{REVIEW_TEMPLATE_META_KEY: ""})
    gate = server.controller.deploy_gates[parent.id] = asyncio.Event()
    git, other = server.git(), server.git("other")
    await git.commit(STATIC_SITE_FILES)
    await other.commit({"index.html": "a fix"}, "fix")
    first = await git.start("push", server.url("example"), "master")
    await _read_until(first, "Creating release")
    second = await other("push", server.url("example"), "fix")
    assert second.status == 0, second.text
    gate.set()
    output, _ = await asyncio.wait_for(first.communicate(), TIMEOUT_S)
    assert first.returncode == 0, output.decode()
    shutil.rmtree(server.data_dir / f"{parent.id}.git")  # The clone must come from the bundles.
    clone = server.git("clone")
    assert (await clone("clone", server.url("example"), ".")).status == 0
    assert (await clone("show", "origin/fix:index.html")).text == "a fix"
    assert (clone.directory / "index.html").read_text() == STATIC_SITE_FILES["index.html"]


async def test_blocked_release_command_of_a_review_app_does_not_delay_a_push_to_its_parent(
    server: GitTestServer,
) -> None:
    server.controller.add_app("example", **{REVIEW_TEMPLATE_META_KEY: ""})
    gate = server.controller.deploy_gates["id-review-fix"] = asyncio.Event()
    git, other = server.git(), server.git("other")
    await git.commit(STATIC_SITE_FILES)
    await other.commit({"index.html": "a fix"}, "fix")
    review_push = await other.start("push", server.url("example"), "fix")
    await _read_until(review_push, "Creating release")
    assert (await git("push", server.url("example"), "master")).status == 0
    gate.set()
    await asyncio.wait_for(review_push.communicate(), TIMEOUT_S)
    assert review_push.returncode == 0


async def test_unavailable_controller_is_reported(server: GitTestServer) -> None:
    server.controller.is_unavailable = True
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    result = await git("push", server.url("example"), "master")
    assert result.status != 0
    assert "the controller is not responding" in result.text


def _login_options(server: GitTestServer) -> dict[str, Any]:
    keys = [str(server.key())]
    return {"username": "git", "client_keys": keys, "known_hosts": None, "config": None, "agent_path": None}


async def _ssh(server: GitTestServer, command: str | None, **options: bool) -> asyncssh.SSHCompletedProcess:
    async with asyncssh.connect("127.0.0.1", server.port, **_login_options(server)) as connection:
        return await connection.run(command, check=False, timeout=TIMEOUT_S, **options)


@pytest.mark.parametrize("command", ["id", "git-upload-archive 'example.git'", "git-receive-pack 'a' 'b'", "sh -c id"])
async def test_other_commands_are_refused(server: GitTestServer, command: str) -> None:
    result = await _ssh(server, command)
    assert result.exit_status == 1
    assert "only git push and git clone" in str(result.stderr)


async def test_shell_access_is_refused(server: GitTestServer) -> None:
    result = await _ssh(server, None)
    assert "there is no shell access" in str(result.stderr)


async def test_forwarding_and_sftp_are_refused(server: GitTestServer) -> None:
    async with asyncssh.connect(
        "127.0.0.1", server.port, username="git", client_keys=[str(server.key())], known_hosts=None, config=None
    ) as connection:
        with pytest.raises(asyncssh.ChannelOpenError):
            await connection.open_connection("127.0.0.1", server.blobstore_port)
        with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
            await connection.forward_remote_port("127.0.0.1", 0, "127.0.0.1", 1)
        with pytest.raises(asyncssh.Error):
            await connection.start_sftp_client()


async def test_idle_clients_do_not_lock_out_pushes(server: GitTestServer) -> None:
    """Idle connections exceed the limit, come from the pushing client's address, and keep arriving."""
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    with ExitStack() as connections:

        def connect() -> socket.socket:
            return connections.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10))

        idle_connections = [await asyncio.to_thread(connect) for _ in range(ssh_server.CONNECTIONS_MAX + 20)]
        for _ in range(5):
            await asyncio.to_thread(connect)
            assert (await _ssh(server, "id")).exit_status == 1
        result = await git("push", server.url("example"), "master")
        assert result.status == 0, result.text

        def drain(connection: socket.socket) -> None:
            with suppress(ConnectionError):
                while connection.recv(4096):
                    pass

        # This read times out unless the oldest connection was closed. On a slow machine, the SSH banner arrives first.
        await asyncio.to_thread(drain, idle_connections[0])


async def test_client_address_is_taken_from_router_header(
    server: GitTestServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "buildpack.receive.daemon")
    server.controller.add_app("example")
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        connection.sendall(header("203.0.113.7"))
        async with asyncssh.connect(sock=connection, **_login_options(server)) as ssh:
            await ssh.run("git-upload-pack 'example'", timeout=TIMEOUT_S, input=b"0000", encoding=None)
    assert f"clone of example by {server.fingerprint()} tester from 203.0.113.7" in caplog.text


@pytest.mark.parametrize("data", [header("203.0.113.7", "x" * 32), header("203.0.113.7")[:20]])
async def test_unsigned_or_incomplete_header_closes_connection(
    server: GitTestServer, data: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssh_server, "HEADER_TIMEOUT_S", 0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(data)
    async with asyncio.timeout(TIMEOUT_S):
        with suppress(ConnectionError):
            assert await reader.read() == b""
    writer.close()


async def test_client_that_waits_for_banner_receives_it(server: GitTestServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssh_server, "HEADER_TIMEOUT_S", 0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    async with asyncio.timeout(TIMEOUT_S):
        assert (await reader.readline()).startswith(b"SSH-2.0-hostd")
    writer.close()


async def test_immediately_reset_connection_logs_no_error(
    server: GitTestServer, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert "no shell" in str((await _ssh(server, None)).stderr)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_health_check_is_answered_by_daemon(server: GitTestServer) -> None:
    """A TCP check is not enough, because a hung server still accepts connections."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await asyncio.wait_for(reader.read(), TIMEOUT_S)).startswith(b"HTTP/1.1 200 ")
    writer.close()


async def test_restricted_key_cannot_use_other_apps(server: GitTestServer) -> None:
    for name in ("allowed", "other"):
        server.controller.add_app(name)
    git = server.git(key="tenant")
    await git.commit(STATIC_SITE_FILES)
    assert (await git("push", server.url("other"), "master")).status == 0  # not restricted yet
    server.restrict_key("tenant", "id-allowed")
    for arguments in (("push", server.url("other"), "master:main"), ("clone", server.url("other"), "copy")):
        refusal = await git(*arguments)
        assert refusal.status != 0
        assert f"the key {server.fingerprint('tenant')} may not use the app other" in refusal.text
    assert len(server.controller.releases) == 1
    result = await git("push", server.url("allowed"), "master")
    assert result.status == 0, result.text
    assert server.controller.releases[1].meta["git.pusher"] == f"{server.fingerprint('tenant')} tester"


async def _read_until(process: asyncio.subprocess.Process, text: str) -> None:
    """Read a push's output until a line contains `text`."""
    assert process.stdout is not None
    async for line in process.stdout:
        if text in line.decode():
            return
    raise AssertionError(f"the push never printed {text!r}")


async def test_slow_builds_of_one_key_do_not_block_other_keys(server: GitTestServer) -> None:
    """The key's third and fourth builds wait and see their queue position. A cancelled push leaves the queue."""
    apps = ("slow1", "slow2", "slow3", "slow4")
    default_command = server.controller.command
    slow_command = [sys.executable, "-c", "import time; print('working', flush=True); time.sleep(999)"]
    server.controller.command = lambda new: slow_command if new.env["APP_NAME"] in apps else default_command(new)
    busy_client, other_client = server.git("busy", key="busy"), server.git("other", key="other")
    await busy_client.commit(STATIC_SITE_FILES)
    await other_client.commit(STATIC_SITE_FILES)
    pushes = []
    async with asyncio.timeout(2 * TIMEOUT_S):
        for app, expected in zip(apps, ("working", "working", "position 1 in", "position 2 in"), strict=True):
            server.controller.add_app(app)
            pushes.append(await busy_client.start("push", server.url(app), "master"))
            await _read_until(pushes[-1], expected)
        for app in ("quick1", "quick2"):
            server.controller.add_app(app)
            result = await other_client("push", server.url(app), "master")
            assert result.status == 0, result.text
            assert "in the queue" not in result.text
        os.killpg(pushes[2].pid, signal.SIGKILL)
        await _read_until(pushes[3], "position 1 in the queue")
        server.controller.kill("job-0")
        await _read_until(pushes[3], "working")
    for process in pushes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()


async def test_ref_count_and_depth_are_limited_and_refs_are_packed(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    head = (await git("rev-parse", "HEAD")).text.strip()

    async def tag(names: list[str]) -> None:
        lines = "".join(f"{head} refs/tags/{name}\n" for name in names)
        packed_refs = git.directory / ".git" / "packed-refs"
        packed_refs.write_text(
            "# pack-refs with: peeled fully-peeled sorted \n" + "".join(sorted(lines.splitlines(True)))
        )

    await tag([f"{'d/' * 100}{number}" for number in range(20)])
    deep_push = await git("push", "--tags", server.url("example"), "master")
    assert deep_push.status != 0
    assert "name has more than 10 components" in deep_push.text
    await tag([f"v{number}" for number in range(1100)])
    large_push = await git("push", "--tags", server.url("example"), "master")
    assert large_push.status != 0
    assert "the push has 1101 branches and tags; the limit is 1000" in large_push.text
    await tag([f"a/b/c/{number}/v" for number in range(300)])
    result = await git("push", "--tags", server.url("example"), "master")
    assert result.status == 0, result.text
    assert len((await git("ls-remote", server.url("example"))).text.splitlines()) == 302
    files = list((server.data_dir / "id-example.git").rglob("*"))
    assert len(files) < 40, files


async def test_push_that_rebuilds_nothing_says_why(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git, target = server.git(), (server.url("example"), "master")
    await git.commit(STATIC_SITE_FILES)
    misspelled = await git("push", "-o", "rebiuld", *target)
    assert misspelled.status == 0, misspelled.text
    assert "Ignoring the push option 'rebiuld'" in misspelled.text

    without_commit = await git("push", "-o", "rebuild", *target)
    assert "git commit --allow-empty" in without_commit.text
    assert "git refused" not in without_commit.text

    (git.directory / ".git/shallow").write_text((await git("rev-parse", "HEAD")).text)
    from_shallow_clone = await git("push", *target)
    assert "Everything up-to-date" in from_shallow_clone.text
    assert " ! " not in from_shallow_clone.text


async def test_corrupt_objects_are_refused_but_harmless_errors_are_accepted(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(STATIC_SITE_FILES)
    blob = bytes.fromhex((await git("rev-parse", "HEAD:index.html")).text)

    async def commit(entry: bytes) -> str:
        (git.directory.parent / "tree").write_bytes(entry + b"\0" + blob)
        tree = await git("hash-object", "-t", "tree", "--literally", "-w", str(git.directory.parent / "tree"))
        return (await git("commit-tree", tree.text.strip(), "-m", "x")).text.strip()

    refusal = await git("push", server.url("example"), f"{await commit(b'100644 .git')}:refs/heads/main")
    assert refusal.status != 0
    assert "hasDotgit: contains '.git'" in refusal.text
    assert "find it with `git fsck --strict`" in refusal.text
    assert server.controller.jobs == {}
    result = await git("push", server.url("example"), f"{await commit(b'0100644 index.html')}:refs/heads/main")
    assert result.status == 0, result.text
    second_push = await git("push", server.url("example"), f"{await commit(b'0100644 index.html')}:refs/heads/main")
    assert "git refused" not in second_push.text


def test_parse_command_accepts_git_syntax() -> None:
    assert daemon.parse_command("git-receive-pack '/example.git'") == daemon.GitCommand("receive-pack", "example")
    assert daemon.parse_command("git-upload-pack 'example'") == daemon.GitCommand("upload-pack", "example")
    assert daemon.parse_command("git receive-pack example.git") == daemon.GitCommand("receive-pack", "example")
    with pytest.raises(PushRefused):
        daemon.parse_command("git-receive-pack 'unfinished")
    with pytest.raises(InvalidName):
        daemon.parse_command("git-receive-pack '/a/b.git'")


def test_missing_settings_are_reported(host_key: str) -> None:
    with pytest.raises(Invalid, match="SSH_PRIVATE_KEYS is not set"):
        daemon.ReceiveSettings.read({})
    with pytest.raises(Invalid, match="no private key"):
        daemon.host_keys("nonsense")
    assert len(daemon.host_keys(host_key + host_key)) == 2


def test_cancelled_session_leaks_no_process() -> None:
    async def scenario(iterations: int) -> None:
        session = Mock()
        session.stdin.read = asyncio.StreamReader().read
        session.channel.wait_closed = asyncio.Event().wait
        await cancel_after(asyncio.ensure_future(daemon._run_git_session(session, ["cat"], {})), iterations)

    assert find_leaks(scenario, 20) == []


async def test_key_of_a_user_follows_the_users_role(server: GitTestServer) -> None:
    server.controller.add_app("example")
    git, url = server.git(key="alice"), server.url("example")
    await git.commit(STATIC_SITE_FILES)
    key = server.controller.keys[server.fingerprint("alice")]
    server.controller.keys[key.sha256] = replace(key, user_id="alice")
    assert "there is no app named 'example'" in (await git("ls-remote", url)).text
    assert "there is no app named 'missing'" in (await git("ls-remote", server.url("missing"))).text
    accesses = server.controller.git_accesses
    await async_wait_until("both are reported", lambda: len(accesses) == 2)
    assert {access.app: access.outcome for access in accesses} == {"example": "refused", "missing": "failed"}
    server.controller.repository_access = GitPermissions(can_fetch=True, can_push=False)
    assert (await git("ls-remote", url)).status == 0
    assert "you may not push to example" in (await git("push", url, "master")).text
    server.controller.repository_access = GitPermissions(can_fetch=True, can_push=True)
    assert (await git("push", url, "master")).status == 0


def test_settings_follow_the_documented_variables_and_defaults() -> None:
    env = {"SSH_PRIVATE_KEYS": "pem", "CONTROLLER_KEY": "new,old", "BLOBSTORE_KEY": "blob", "STORE_URL": "store"}
    env |= {"BUILD_ARTIFACT": "b", "STACK_ARTIFACT": "s"}
    assert daemon.ReceiveSettings.read(env) == daemon.ReceiveSettings(
        host_keys="pem",
        controller_url="https://controller.discoverd",
        controller_key="new",
        api_keys=("new", "old"),
        blobstore_url="https://blobstore.discoverd",
        blobstore_key="blob",
        store_url="store",
        data_dir=Path("/data/repos"),
        reserve_bytes=256 * 2**20,
        builds_max=daemon.default_builds_max(),
        build=BuildSettings(build_artifact="b", stack_artifact="s"),
    )
    env |= {"BUILD_DISK_MIB": "1", "BUILD_CACHE_MIB": "2", "SLUG_UNPACKED_MIB": "4", "BUILDS_MAX": "1"}
    settings = daemon.ReceiveSettings.read(env | {"ROUTER_TOKEN": "token"})
    build = settings.build
    assert (build.temp_disk_bytes, build.cache_bytes, build.slug_unpacked_max_bytes) == (2**20, 2**21, 2**22)
    assert (settings.builds_max, settings.router_token) == (1, "token")
    with pytest.raises(Invalid, match="invalid number"):
        daemon.ReceiveSettings.read(env | {"BUILDS_MAX": "many"})


@pytest.mark.parametrize(("cores", "memory_gib", "expected"), [(1, 64, 3), (4, 64, 8), (16, 23, 5), (16, 2, 3)])
def test_concurrent_builds_are_limited_by_cores_and_memory(
    monkeypatch: pytest.MonkeyPatch, cores: int, memory_gib: int, expected: int
) -> None:
    with monkeypatch.context() as machine:
        machine.setattr(os, "cpu_count", lambda: cores)
        machine.setattr(os, "sysconf", {"SC_PHYS_PAGES": memory_gib * 2**18, "SC_PAGE_SIZE": 4096}.get)
        assert daemon.default_builds_max() == expected


def test_only_lfs_transfers_take_an_operation() -> None:
    assert daemon.parse_command("git-lfs-transfer /a.git/ upload") == daemon.GitCommand("lfs-transfer", "a", "upload")
    for command in (
        "git-lfs-transfer a",
        "git-lfs-transfer a upload b",
        "git-upload-pack a download",
        "git upload-pack a b",
        "hg upload-pack a",
    ):
        with pytest.raises(PushRefused, match="only git push"):
            daemon.parse_command(command)
    with pytest.raises(PushRefused, match="need Git LFS 3"):
        daemon.parse_command("git-lfs-authenticate a upload")


async def test_read_only_key_may_only_download_and_each_command_is_audited(server: GitTestServer) -> None:
    controller, fingerprint, lfs_quit = server.controller, server.fingerprint(), "0008quit0000"
    controller.add_app("example")
    controller.keys[fingerprint] = replace(controller.keys[fingerprint], user_id="alice")
    controller.repository_access = GitPermissions(can_fetch=True, can_push=False)
    cases = [
        ("git-upload-pack example", "0000", ("git_fetch", "ok", "")),
        ("git-lfs-transfer example download", lfs_quit, ("git_lfs", "ok", "")),
        ("git-lfs-transfer example download", "junk", ("git_lfs", "failed", "")),
        ("git-lfs-transfer example upload", lfs_quit, ("git_lfs", "refused", "key_not_allowed")),
        ("git-receive-pack example", "0000", ("git_push", "refused", "key_not_allowed")),
        ("id", "", ("git_command", "failed", "push_refused")),
    ]
    async with asyncssh.connect("127.0.0.1", server.port, **_login_options(server)) as connection:
        for command, data, expected in cases:
            result = await connection.run(command, input=data)
            await async_wait_until("the command is reported", lambda: controller.git_accesses)
            access = controller.git_accesses.pop()
            assert (access.action, access.outcome, access.error) == expected
            assert (access.fingerprint, access.address) == (fingerprint, "127.0.0.1")
            assert result.exit_status == (0 if access.outcome == "ok" else 1)
        del controller.keys[fingerprint]  # Removing a key also affects its open connections.
        assert (await connection.run("git-upload-pack example", input="0000")).exit_status == 1


async def test_unknown_key_is_refused_on_a_second_attempt_and_audited_once(server: GitTestServer) -> None:
    key = str(server.key(is_registered=False))
    options: dict[str, Any] = _login_options(server) | {"client_keys": [key] * 3}
    with pytest.raises(asyncssh.PermissionDenied):
        async with asyncssh.connect("127.0.0.1", server.port, **options):
            pass
    (access,) = await async_wait_until("the attempt is reported", lambda: server.controller.git_accesses)
    assert (access.fingerprint, access.address, access.action, access.outcome) == (
        server.fingerprint(),
        "127.0.0.1",
        "git_sign_in",
        "refused",
    )


async def test_failed_push_is_audited_with_its_commit_and_its_output_is_escaped(server: GitTestServer) -> None:
    controller, git = server.controller, server.git()
    controller.add_app("example")
    controller.command = lambda new: ["sh", "-c", r"printf 'title\033]0;x\007\n'; exit 1"]
    await git.commit({"api/Dockerfile": "FROM a"}, "main")
    result = await git("push", server.url("example"), "main")
    assert [text in result.text for text in ("title", "\x1b]", "git refused")] == [True, False, False]
    await async_wait_until("the push is reported", lambda: len(controller.git_accesses) == 2)
    access, commit = controller.git_accesses[1], (await git("rev-parse", "HEAD")).text.strip()
    assert (access.outcome, access.error, access.branch, access.commit) == ("failed", "build_failed", "main", commit)
    job = controller.jobs["job-0"].request
    assert (job.can_bind_mount, job.inherits_proxy, job.is_detached, job.labels) == (
        True,
        True,
        True,
        {"purpose": "build"},
    )
    assert job.resources == Resources(memory_bytes=2**31, is_batch=True, pids_max=2048, temp_disk_bytes=2**34)


async def test_only_a_push_to_main_moves_head_and_drops_old_lfs_objects(
    server: GitTestServer, cluster: GitTestCluster
) -> None:
    parent, git = server.controller.add_app("example", **{REVIEW_TEMPLATE_META_KEY: ""}), server.git()
    server.controller.add_app("review-other", **{LEGACY_PARENT_META_KEY: parent.id, LEGACY_BRANCH_META_KEY: "other"})
    key, digests = tables.REPOSITORIES.key(parent.id), ("sha256:" + "a" * 64,)
    async with Store(cluster.store_url) as store:
        await store.put(key, msgspec.json.encode(BundleChain(bundles=(), head="", lfs_digests=digests)))
        for refs, head, retained in ((["main:fix"], "master", digests), (["main:fix", "main"], "main", ())):
            await git.commit(STATIC_SITE_FILES, "main")
            result = await git("push", server.url("example"), *refs)
            assert result.status == 0, result.text
            (entry,) = (await store.range(key)).items
            chain = msgspec.json.decode(entry.value, type=BundleChain)
            assert (chain.head, chain.lfs_digests) == (f"refs/heads/{head}", retained)
    assert (server.data_dir / "id-example.git/HEAD").read_text() == "ref: refs/heads/main\n"
    assert ("review-fix was not updated" in result.text, "review-other" in result.text) == (True, False)
