"""Real pushes with the real git and ssh clients, through git-receive, the blob store and a real compile."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import struct
import sys
from contextlib import ExitStack, suppress

import asyncssh
import msgspec
import pytest

from buildpack.errors import PushRefused
from buildpack.receive import build, ssh_server
from buildpack.receive import daemon as receive
from controller.errors import InvalidName
from controller.types import NewJob, ProcessType, Release
from discovery.wire.errors import Invalid
from hostd.types import Port, Resources, VolumeMount
from tests.buildpack.conftest import DEADLINE_S, Server
from tests.buildpack.receive.test_proxyheader import header

SITE = {"index.html": "<h1>hello</h1>", "style.css": "h1 { color: red }"}


async def until(condition: object, what: str) -> None:
    assert callable(condition)
    async with asyncio.timeout(DEADLINE_S):
        while not condition():
            await asyncio.sleep(0.02)
    assert condition(), what


@pytest.mark.parametrize("branch", ["master", "main"])
async def test_a_push_builds_releases_and_tells_it_in_the_articles_shape(server: Server, branch: str) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE, branch)
    pushed = await git("push", server.url("example"), branch)
    assert pushed.status == 0, pushed.text
    wanted = [
        "-----> Building example...",
        "-----> Static app detected",
        "-----> Discovering process types",
        "-----> Compiled slug size is ",
        "-----> Creating release...",
        "       web web-1 is up",
        "=====> Application deployed",
        f"* [new branch]      {branch} -> {branch}",
    ]
    positions = [pushed.text.find(line) for line in wanted]
    assert positions == sorted(positions), pushed.text
    assert -1 not in positions, pushed.text
    release = server.controller.releases[0]
    assert release.processes["web"].args == ("/bin/sh", "/app/.hostd/start", "web")
    assert release.processes["web"].ports == (Port(service="example-web"),)
    assert release.artifact_ids[0] == "stack"
    layer = server.controller.artifacts[release.artifact_ids[1]].layers[0]
    kept = server.blobs / "sha256" / layer.digest[7:9] / layer.digest[7:]
    assert kept.stat().st_size == layer.size_bytes
    assert server.temporary_blobs() == []


@pytest.mark.usefixtures("_forgets_soon")
async def test_slug_and_repository_go_with_their_app(server: Server) -> None:
    app = server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE, "master")
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    blobs = list((server.blobs / "sha256").glob("*/*"))
    assert len(blobs) == 2  # the slug, and what was pushed
    for blob in blobs:
        os.utime(blob, (0, 0))  # long ago
    await asyncio.sleep(0.5)  # what must not happen has this long to happen
    assert all(blob.exists() for blob in blobs)
    server.controller.artifacts.clear()
    del server.controller.apps[app.id]
    async with asyncio.timeout(20):
        while any(blob.exists() for blob in blobs) or list(server.data.glob("*.git")):
            await asyncio.sleep(0.05)


async def test_a_slug_that_unpacks_to_too_much_is_refused_in_words(server: Server) -> None:
    app = server.controller.add_app("greedy")
    environment = {"BUILDPACK_URL": "./pack"}
    server.controller.current[app.id] = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env=environment)
    git = server.git()
    script = '#!/bin/sh\ntruncate -s 5G "$1/zeros"\n'
    await git.commit({"pack/bin/detect": "#!/bin/sh\necho Greedy\n", "pack/bin/compile": script})
    pushed = await git("push", server.url("greedy"), "master")
    assert pushed.status != 0
    assert "the slug is more than 4.0G unpacked" in pushed.text
    assert ".slugignore" in pushed.text
    assert server.controller.releases == []
    assert list((server.blobs / "sha256").glob("*/*")) == []


async def test_a_builder_that_is_slow_to_start_is_announced(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build, "SILENCE_S", 0.05)
    server.controller.add_app("example")
    server.controller.command = lambda new: ["sh", "-c", 'sleep 1; exec "$0" "$@"', sys.executable, *new.args[1:]]
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    assert pushed.text.index("-----> Waiting for the job") < pushed.text.index("-----> Static app detected")


async def test_the_build_job_is_batch_work_without_key_or_grant(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE)
    await git("push", server.url("example"), "master")
    new = server.controller.jobs["job-0"].new
    assert new.artifact_ids == ("build",)
    assert not new.inherits_env
    assert [volume.name for volume in new.volumes] == ["build-cache"]
    assert "shelf-key" not in str(new.env)
    assert new.resources.is_batch


async def test_a_second_push_keeps_environment_and_process_settings(server: Server) -> None:
    app = server.controller.add_app("example")
    before = ProcessType(
        resources=Resources(memory_bytes=7),
        env={"A": "1"},
        ports=(Port(service="other"),),
        tags={"ssd": "true"},
        is_singleton=True,
    )
    server.controller.current[app.id] = Release(
        id="r", app_id=app.id, number=1, artifact_ids=(), env={"SECRET": "s"}, processes={"web": before, "old": before}
    )
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    release = server.controller.releases[0]
    assert release.env == {"SECRET": "s"}
    assert list(release.processes) == ["web"]
    assert msgspec.structs.replace(release.processes["web"], args=()) == before
    assert "SECRET" in server.controller.jobs["job-0"].new.env["APP_ENV"]


async def test_a_new_process_type_has_the_volumes_that_all_have(server: Server) -> None:
    """`flynn volume add` before the first push knows of `web` alone."""
    app, data, logs = (
        server.controller.add_app("example"),
        VolumeMount(name="d", path="/d"),
        VolumeMount(name="l", path="/l"),
    )
    before = {"web": ProcessType(volumes=(logs, data)), "old": ProcessType(volumes=(data,))}
    before["agent"] = ProcessType(is_global=True)
    server.controller.current[app.id] = Release(id="r", app_id=app.id, number=1, artifact_ids=(), processes=before)
    git = server.git()
    await git.commit({**SITE, "Procfile": "worker: sleep 1\n"})
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    processes = server.controller.releases[0].processes
    assert (processes["web"].volumes, processes["worker"].volumes) == ((logs, data), (data,))


async def test_settings_that_change_during_a_build_count(server: Server) -> None:
    app, usual = server.controller.add_app("example"), server.controller.command

    def command(new: NewJob) -> list[str]:
        server.controller.current[app.id] = Release(id="r", app_id=app.id, number=1, artifact_ids=(), env={"A": "1"})
        return usual(new)

    server.controller.command = command
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    assert server.controller.releases[0].env == {"A": "1"}


async def test_a_clone_brings_back_what_was_pushed(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE, "main")
    await git("push", server.url("example"), "main")
    cloned = await git("clone", "--quiet", server.url("example"), "copy")
    assert cloned.status == 0, cloned.text
    assert (git.folder / "copy" / "index.html").read_text() == SITE["index.html"]


async def test_an_unknown_key_is_named_and_refused(server: Server) -> None:
    server.controller.add_app("example")
    server.key("stranger", is_registered=False)
    git = server.git(key="stranger")
    await git.commit(SITE)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status != 0
    assert "is not registered here; to add it: flynn key add" in pushed.text
    assert "Permission denied (publickey)" in pushed.text
    assert not list(server.data.iterdir())


async def test_another_user_than_git_is_refused(server: Server) -> None:
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("example", user="root"), "master")
    assert pushed.status != 0
    assert "Log in as git" in pushed.text


@pytest.mark.parametrize(
    ("app", "words"),
    [
        ("nosuch", "there is no app named 'nosuch'"),
        ("..", "app name '..' is not allowed"),
        ("../../etc", "is not allowed"),
        ("A", "is not allowed"),
        ("a" * 200, "is not allowed"),
    ],
)
async def test_an_app_that_is_none_is_refused_in_gits_own_words(server: Server, app: str, words: str) -> None:
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url(app), "master")
    assert pushed.status != 0
    assert words in pushed.text
    assert "access rights" not in pushed.text
    assert not list(server.data.iterdir())


async def test_a_part_of_the_platform_is_not_pushed_to(server: Server) -> None:
    server.controller.add_app("controller", system="true")
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("controller"), "master")
    assert pushed.status != 0
    assert "part of the platform" in pushed.text


async def _refused(server: Server, files: dict[str, str]) -> str:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(files)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status != 0, pushed.text
    assert "pre-receive hook declined" in pushed.text
    assert server.controller.current == {}
    assert server.temporary_blobs() == []
    refs = await git("ls-remote", server.url("example"))
    assert refs.text.strip() == ""
    return pushed.text


async def test_a_repository_with_nothing_to_detect_is_refused(server: Server) -> None:
    text = await _refused(server, {"README": "hello"})
    assert server.controller.releases == []
    assert not list((server.blobs / "sha256").iterdir())
    assert "no buildpack takes this app" in text
    assert "package.json" in text


async def test_a_procfile_that_does_not_parse_is_refused_with_its_line(server: Server) -> None:
    text = await _refused(server, SITE | {"Procfile": "web: true\nworker\n"})
    assert "Procfile line 2: no colon in 'worker'" in text


async def test_a_name_that_the_platform_uses_in_slugs_is_refused(server: Server) -> None:
    text = await _refused(server, SITE | {".hostd/start": "mine"})
    assert "the repository has .hostd" in text


async def test_a_release_that_does_not_come_up_is_told_and_the_branch_stays(server: Server) -> None:
    server.controller.deployment_error = "job web-2 crashed with status 1; it wrote last:\n  out of ideas"
    text = await _refused(server, SITE)
    assert " !     the new release did not come up: job web-2 crashed with status 1; it wrote last:" in text
    assert " !       out of ideas" in text


async def test_the_release_command_runs_before_the_app_changes(server: Server) -> None:
    controller = server.controller
    status = 3
    controller.command = lambda new: (
        ["bash", "-c", f"echo migrating; exit {status}"]
        if new.args == ("/bin/bash", "/app/.hostd/processes/release")
        else [sys.executable, *new.args[1:]]
    )
    controller.add_app("example")
    git = server.git()
    await git.commit(SITE | {"Procfile": "web: true\nrelease: ./migrate\n"})
    pushed = await git("push", server.url("example"), "master")
    assert (pushed.status != 0, controller.current) == (True, {})
    assert " !     the release command ended with status 3" in pushed.text
    status = 0
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    assert pushed.text.index("migrating") < pushed.text.index("web web-1 is up")


async def test_another_branch_is_refused_with_a_hint_and_may_be_pushed_as_main(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE, "feature")
    pushed = await git("push", server.url("example"), "feature")
    assert pushed.status != 0
    assert "must include a change to the main or master branch" in pushed.text
    assert "git push flynn BRANCH:main" in pushed.text
    assert server.controller.jobs == {}
    pushed = await git("push", server.url("example"), "feature:main")
    assert pushed.status == 0, pushed.text


async def test_a_build_that_is_killed_in_the_middle_fails_the_push(server: Server) -> None:
    server.controller.add_app("example")
    server.controller.command = lambda new: [
        sys.executable,
        "-c",
        "import time; print('working', flush=True); time.sleep(99)",
    ]
    git = server.git()
    await git.commit(SITE)
    process = await git.start("push", server.url("example"), "master")
    await until(lambda: "job-0" in server.controller.jobs and server.controller.jobs["job-0"].lines, "the build runs")
    server.controller.kill("job-0")
    out, _ = await asyncio.wait_for(process.communicate(), DEADLINE_S)
    assert process.returncode != 0
    assert "working" in out.decode()
    assert "the build was killed" in out.decode()
    assert server.temporary_blobs() == []


async def test_a_pusher_who_goes_away_stops_the_build(server: Server) -> None:
    server.controller.add_app("example")
    server.controller.command = lambda new: [
        sys.executable,
        "-c",
        "import time; print('working', flush=True); time.sleep(99)",
    ]
    git = server.git()
    await git.commit(SITE)
    process = await git.start("push", server.url("example"), "master")
    await until(lambda: "job-0" in server.controller.jobs and server.controller.jobs["job-0"].lines, "the build runs")
    os.killpg(process.pid, signal.SIGKILL)
    await process.wait()
    await until(lambda: server.controller.stopped == ["job-0"], "the job is stopped")
    await until(lambda: server.temporary_blobs() == [], "the source is removed")
    server.controller.command = lambda new: [sys.executable, *new.args[1:]]

    async def push_again() -> bool:
        return (await git("push", server.url("example"), "master")).status == 0

    async with asyncio.timeout(DEADLINE_S):
        while not await push_again():  # until the first push is over on the server's side, too
            await asyncio.sleep(0.05)


async def test_a_second_push_at_the_same_time_is_refused(server: Server) -> None:
    server.controller.add_app("example")
    server.controller.command = lambda new: [
        sys.executable,
        "-c",
        "import time; print('working', flush=True); time.sleep(99)",
    ]
    git, other = server.git(), server.git("other")
    await git.commit(SITE)
    await other.commit(SITE)
    process = await git.start("push", server.url("example"), "master")
    await until(lambda: "job-0" in server.controller.jobs and server.controller.jobs["job-0"].lines, "the build runs")
    pushed = await other("push", server.url("example"), "master")
    assert pushed.status != 0
    assert "another push to example is in progress" in pushed.text
    server.controller.kill("job-0")
    await asyncio.wait_for(process.communicate(), DEADLINE_S)


async def test_a_controller_that_is_away_is_told(server: Server) -> None:
    server.controller.is_away = True
    git = server.git()
    await git.commit(SITE)
    pushed = await git("push", server.url("example"), "master")
    assert pushed.status != 0
    assert "the controller does not answer" in pushed.text


def _login(server: Server) -> dict[str, object]:
    keys = [str(server.key())]
    return {"username": "git", "client_keys": keys, "known_hosts": None, "config": None, "agent_path": None}


async def _ssh(server: Server, command: str | None, **options: bool) -> asyncssh.SSHCompletedProcess:
    async with asyncssh.connect("127.0.0.1", server.port, **_login(server)) as connection:
        return await connection.run(command, check=False, timeout=DEADLINE_S, **options)


@pytest.mark.parametrize("command", ["id", "git-upload-archive 'example.git'", "git-receive-pack 'a' 'b'", "sh -c id"])
async def test_other_commands_are_refused(server: Server, command: str) -> None:
    answer = await _ssh(server, command)
    assert answer.exit_status == 1
    assert "only git push and git clone" in str(answer.stderr)


async def test_there_is_no_shell_and_no_terminal(server: Server) -> None:
    answer = await _ssh(server, None)
    assert "there is no shell" in str(answer.stderr)


async def test_there_is_no_forwarding_and_no_sftp(server: Server) -> None:
    async with asyncssh.connect(
        "127.0.0.1", server.port, username="git", client_keys=[str(server.key())], known_hosts=None, config=None
    ) as connection:
        with pytest.raises(asyncssh.ChannelOpenError):
            await connection.open_connection("127.0.0.1", server.blobstore_port)
        with pytest.raises((asyncssh.ChannelOpenError, asyncssh.ChannelListenError)):
            await connection.forward_remote_port("127.0.0.1", 0, "127.0.0.1", 1)
        with pytest.raises(asyncssh.Error):
            await connection.start_sftp_client()


async def test_silent_clients_keep_nobody_out(server: Server) -> None:
    """More than the door takes, from the pushers' own address, and more coming while they push."""
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE)
    with ExitStack() as crowd:

        def come() -> socket.socket:
            return crowd.enter_context(socket.create_connection(("127.0.0.1", server.port), timeout=10))

        silent = [await asyncio.to_thread(come) for _ in range(ssh_server.CONNECTIONS_MAX + 20)]
        for _ in range(5):
            await asyncio.to_thread(come)
            assert (await _ssh(server, "id")).exit_status == 1
        pushed = await git("push", server.url("example"), "master")
        assert pushed.status == 0, pushed.text
        silent[0].settimeout(10)
        with suppress(ConnectionError):  # who waits longest went first
            assert await asyncio.to_thread(silent[0].recv, 1) == b""


async def test_the_routers_word_for_the_clients_address_counts(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "buildpack.receive.daemon")
    server.controller.add_app("example")
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        connection.sendall(header("203.0.113.7"))
        async with asyncssh.connect(sock=connection, **_login(server)) as ssh:
            await ssh.run("git-upload-pack 'example'", timeout=DEADLINE_S, input=b"0000", encoding=None)
    assert f"clone of example by {server.fingerprint()} tester from 203.0.113.7" in caplog.text


@pytest.mark.parametrize("sent", [header("203.0.113.7", "x" * 32), header("203.0.113.7")[:20]])
async def test_a_header_that_is_not_the_routers_or_stays_incomplete_ends_the_connection(
    server: Server, sent: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ssh_server, "HEADER_TIMEOUT_S", 0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(sent)
    async with asyncio.timeout(DEADLINE_S):
        with suppress(ConnectionError):
            assert await reader.read() == b""
    writer.close()


async def test_a_client_that_waits_for_our_greeting_gets_it(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ssh_server, "HEADER_TIMEOUT_S", 0.2)
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    async with asyncio.timeout(DEADLINE_S):
        assert (await reader.readline()).startswith(b"SSH-2.0-hostd")
    writer.close()


async def test_a_connection_that_is_reset_at_once_is_not_worth_a_word(
    server: Server, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(20):
        with socket.create_connection(("127.0.0.1", server.port)) as client:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    assert "no shell" in str((await _ssh(server, None)).stderr)
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []


async def test_the_health_check_is_answered_by_the_server_itself(server: Server) -> None:
    """A server that hangs still takes connections."""
    reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET /ping HTTP/1.1\r\nHost: x\r\n\r\n")
    assert (await asyncio.wait_for(reader.read(), DEADLINE_S)).startswith(b"HTTP/1.1 200 ")
    writer.close()


async def test_a_key_that_is_held_to_apps_uses_no_other(server: Server) -> None:
    for name in ("mine", "other"):
        server.controller.add_app(name)
    git = server.git(key="tenant")
    await git.commit(SITE)
    assert (await git("push", server.url("other"), "master")).status == 0  # it is held to nothing yet
    server.hold("tenant", "id-mine")
    for words in (("push", server.url("other"), "master:main"), ("clone", server.url("other"), "copy")):
        refused = await git(*words)
        assert refused.status != 0
        assert f"the key {server.fingerprint('tenant')} may not use the app other" in refused.text
    assert len(server.controller.releases) == 1
    pushed = await git("push", server.url("mine"), "master")
    assert pushed.status == 0, pushed.text
    assert server.controller.releases[1].meta["git.pusher"] == f"{server.fingerprint('tenant')} tester"


async def _hear(process: asyncio.subprocess.Process, text: str) -> None:
    """Read what a push says until it has said this."""
    assert process.stdout is not None
    async for line in process.stdout:
        if text in line.decode():
            return
    raise AssertionError(f"the push never said {text!r}")


async def test_one_keys_slow_builds_keep_nobody_waiting(server: Server) -> None:
    """Its third and fourth wait and are told where they are; who gives up leaves the queue."""
    apps = ("slow1", "slow2", "slow3", "slow4")
    quick = server.controller.command
    slow = [sys.executable, "-c", "import time; print('working', flush=True); time.sleep(999)"]
    server.controller.command = lambda new: slow if new.env["APP_NAME"] in apps else quick(new)
    hog, neighbour = server.git("hog", key="hog"), server.git("neighbour", key="neighbour")
    await hog.commit(SITE)
    await neighbour.commit(SITE)
    pushes = []
    async with asyncio.timeout(2 * DEADLINE_S):
        for app, said in zip(apps, ("working", "working", "number 1 in", "number 2 in"), strict=True):
            server.controller.add_app(app)
            pushes.append(await hog.start("push", server.url(app), "master"))
            await _hear(pushes[-1], said)
        for app in ("quick1", "quick2"):
            server.controller.add_app(app)
            pushed = await neighbour("push", server.url(app), "master")
            assert pushed.status == 0, pushed.text
            assert "in the queue" not in pushed.text
        os.killpg(pushes[2].pid, signal.SIGKILL)
        await _hear(pushes[3], "number 1 in the queue")
        server.controller.kill("job-0")
        await _hear(pushes[3], "working")
    for process in pushes:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()


async def test_refs_without_number_are_refused_and_take_no_files(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE)
    head = (await git("rev-parse", "HEAD")).text.strip()

    async def tag(names: list[str]) -> None:
        lines = "".join(f"{head} refs/tags/{name}\n" for name in names)
        packed = git.folder / ".git" / "packed-refs"
        packed.write_text("# pack-refs with: peeled fully-peeled sorted \n" + "".join(sorted(lines.splitlines(True))))

    await tag([f"{'d/' * 100}{number}" for number in range(20)])
    deep = await git("push", "--tags", server.url("example"), "master")
    assert deep.status != 0
    assert "a name of more than 10 parts" in deep.text
    await tag([f"v{number}" for number in range(1100)])
    many = await git("push", "--tags", server.url("example"), "master")
    assert many.status != 0
    assert "the push has 1101 branches and tags, 1000 are allowed" in many.text
    await tag([f"a/b/c/{number}/v" for number in range(300)])
    pushed = await git("push", "--tags", server.url("example"), "master")
    assert pushed.status == 0, pushed.text
    assert len((await git("ls-remote", server.url("example"))).text.splitlines()) == 302
    files = list((server.data / "id-example.git").rglob("*"))
    assert len(files) < 40, files


async def test_damaged_objects_are_refused_and_old_tools_are_forgiven(server: Server) -> None:
    server.controller.add_app("example")
    git = server.git()
    await git.commit(SITE)
    blob = bytes.fromhex((await git("rev-parse", "HEAD:index.html")).text)

    async def commit(entry: bytes) -> str:
        (git.folder.parent / "tree").write_bytes(entry + b"\0" + blob)
        made = await git("hash-object", "-t", "tree", "--literally", "-w", str(git.folder.parent / "tree"))
        return (await git("commit-tree", made.text.strip(), "-m", "x")).text.strip()

    refused = await git("push", server.url("example"), f"{await commit(b'100644 .git')}:refs/heads/main")
    assert refused.status != 0
    assert "hasDotgit: contains '.git'" in refused.text
    assert "`git fsck --strict` finds it" in refused.text
    assert server.controller.jobs == {}
    pushed = await git("push", server.url("example"), f"{await commit(b'0100644 index.html')}:refs/heads/main")
    assert pushed.status == 0, pushed.text
    again = await git("push", server.url("example"), f"{await commit(b'0100644 index.html')}:refs/heads/main")
    assert "git refused" not in again.text


def test_commands_are_read_as_git_writes_them() -> None:
    assert receive.parse_command("git-receive-pack '/example.git'") == receive.Request("receive-pack", "example")
    assert receive.parse_command("git-upload-pack 'example'") == receive.Request("upload-pack", "example")
    assert receive.parse_command("git receive-pack example.git") == receive.Request("receive-pack", "example")
    with pytest.raises(PushRefused):
        receive.parse_command("git-receive-pack 'unfinished")
    with pytest.raises(InvalidName):
        receive.parse_command("git-receive-pack '/a/b.git'")


def test_missing_settings_are_named(host_key: str) -> None:
    with pytest.raises(Invalid, match="SSH_PRIVATE_KEYS is not set"):
        receive.Settings.read({})
    with pytest.raises(Invalid, match="no private key"):
        receive.host_keys("nonsense")
    assert len(receive.host_keys(host_key + host_key)) == 2
