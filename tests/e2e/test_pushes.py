"""Pushes under hostile conditions: a flooded git port, a full build queue, and builds that probe the platform."""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.apps import sample_app
from tests.e2e.support import DOMAIN, VersionedApp, job_label, list_jobs
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def other_app(sandbox: Sandbox) -> Iterator[VersionedApp]:
    app = VersionedApp(sandbox)
    app.create()
    yield app
    app.remove()


def test_idle_connections_to_git_port_do_not_block_pushes(sandbox: Sandbox, other_app: VersionedApp) -> None:
    with ExitStack() as connections, HttpLoad(sandbox, DOMAIN) as client:
        for _ in range(400):
            connections.enter_context(socket.create_connection((sandbox.host_ip, 2222), timeout=10))
        other_app.check_push_deploys()
    assert client.codes["200"] >= 0.99 * sum(client.codes.values()), client.codes
    (receive_job_id,) = [
        str(job["spec"]["id"])  # type: ignore[index]
        for job in list_jobs(sandbox)
        if job_label(job, "app_name") == "gitreceive"
    ]
    fingerprint = sh("ssh-keygen", "-l", "-f", f"{other_app.key_file}.pub").split()[1]
    log = sandbox.run("hostd", "log", receive_job_id).text
    assert re.search(rf"push .*faulty .*{re.escape(fingerprint)} faulty@lab .*{sandbox.host_ip}", log)


def test_git_lfs_files_are_deployed(sandbox: Sandbox, other_app: VersionedApp) -> None:
    sandbox.run("git", "lfs", "install", "--local", cwd=other_app.directory)
    sandbox.run("git", "lfs", "track", "index.html", cwd=other_app.directory)
    other_app.check_push_deploys()
    assert "oid sha256:" in sandbox.run("git", "show", "main:index.html", cwd=other_app.directory).out


@pytest.mark.usefixtures("registered_key")
def test_slow_builds_of_one_key_do_not_block_other_keys(sandbox: Sandbox, other_app: VersionedApp) -> None:
    directory = sandbox.directory / "slow"
    (directory / "pack/bin").mkdir(parents=True)
    for name, script in (("detect", "#!/bin/sh\necho Slow\n"), ("compile", "#!/bin/sh\necho started\nsleep 600\n")):
        (directory / "pack/bin" / name).write_text(script)
        (directory / "pack/bin" / name).chmod(0o755)
    sandbox.run("git", "init", "-q", "-b", "main", cwd=directory)
    commit(sandbox, directory, "Slow")
    url = sandbox.run("git", "remote", "get-url", "flynn", cwd=other_app.directory).out.strip()
    pushes: list[subprocess.Popen[str]] = []
    status_line = ""
    while "queue" not in status_line:  # exceed the per-key build limit by one
        app = f"slow{len(pushes)}"
        sandbox.run("flynn", "create", app)
        sandbox.run("flynn", "-a", app, "env", "set", "BUILDPACK_URL=./pack")
        push = sandbox.start(
            *("git", "push", url.replace("faulty", app), "main"),
            cwd=directory,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        pushes.append(push)
        assert push.stdout is not None
        status_line = next(line for line in push.stdout if "started" in line or "queue" in line)
    assert re.search(r"\b1\b", status_line), "the last push has the first position"
    assert len(pushes) >= 3
    with HttpLoad(sandbox, DOMAIN) as client:
        other_app.check_push_deploys()
    assert client.codes["200"] >= 0.99 * sum(client.codes.values()), client.codes
    for push in pushes:
        os.killpg(push.pid, signal.SIGINT)  # like Ctrl-C, signal both git and ssh
        push.communicate()
    wait_until(
        "all builds have stopped",
        lambda: not [job for job in list_jobs(sandbox) if job_label(job, "purpose") == "build"],
        10,
    )
    for number in range(len(pushes)):
        sandbox.run("flynn", "-a", f"slow{number}", "delete", "--purge", "-y")
    shutil.rmtree(directory)


@pytest.mark.usefixtures("registered_key")
def test_variable_set_during_release_command_is_preserved(sandbox: Sandbox) -> None:
    with sample_app(sandbox, "static") as app:
        app.flynn("volume add data:/data")
        app.time_first_push()
        (app.directory / "Procfile").write_text("release: echo migrating; until [ -e /data/go ]; do sleep 0.1; done\n")
        commit(sandbox, app.directory, "Migrate")
        with sandbox.start("git", "push", "flynn", "main", cwd=app.directory, stderr=subprocess.PIPE) as push:
            # The build prints the whole command first. Only the command's own output shows that the app is locked.
            assert any(line.rstrip().endswith("migrating") for line in push.stderr or ())
            command = ("flynn", "env", "set", "SECRET=rotated")
            with sandbox.start(*command, cwd=app.directory, stderr=subprocess.PIPE) as change:
                assert any("Waiting for" in line for line in change.stderr or ())
                app.flynn("run touch /data/go")
                assert "Application deployed" in push.communicate()[1]
                change.communicate()
        assert app.flynn("run -- sh -c 'echo $SECRET; ls Procfile'") == "rotated\nProcfile\n"


@pytest.mark.usefixtures("registered_key")
def test_jobs_reach_tcp_routes_but_not_host_programs_on_routed_ports(sandbox: Sandbox) -> None:
    def can_connect(port: int, *prefix: str) -> bool:
        return sandbox.try_run(*prefix, "curl", "-sf", "-m", "5", f"http://{sandbox.host_ip}:{port}/").status == 0

    run_in_job = ("flynn", "-a", "static", "run", "--")
    with (
        sample_app(sandbox, "static") as app,
        sandbox.start("python3", "-m", "http.server", "3401", cwd=app.directory) as host_server,
    ):
        try:
            app.time_first_push()
            wait_until("the host's program listens", lambda: can_connect(3401))
            sandbox.try_run("flynn", "route", "add", "tcp", "-p", "3401", cwd=app.directory)
            app.flynn("route add tcp -p 3402")
            wait_until("a job reaches the route", lambda: can_connect(3402, *run_in_job))
            assert not can_connect(3401, *run_in_job)
        finally:
            host_server.kill()
    wait_until("the route's port is closed again", lambda: "3402" not in sandbox.run("nft", "list", "ruleset").out)


WRITE_PROBE = """
for path in "$@"; do
    if touch "$path" 2>/dev/null; then echo "writable $path"; else echo "read-only $path"; fi
done
"""


def test_platform_jobs_cannot_change_their_code(sandbox: Sandbox) -> None:
    paths = ("/opt/hostd/code/buildpack/receive/hook.py", "/opt/hostd/deps/marker", "/usr/bin/git", "/marker")
    for name in ("controller", "router", "gitreceive", "blobstore"):
        job_id = next(str(job["spec"]["id"]) for job in list_jobs(sandbox) if job_label(job, "app_name") == name)  # type: ignore[index]
        lines = sandbox.run(
            "hostd", "exec", job_id, "sh", "-c", WRITE_PROBE, "sh", *paths, "/tmp/marker"
        ).out.splitlines()
        assert lines == [*(f"read-only {path}" for path in paths), "writable /tmp/marker"], name


@pytest.mark.usefixtures("registered_key")
def test_build_cannot_change_the_platforms_code(sandbox: Sandbox) -> None:
    paths = ("/opt/hostd/code/buildpack/builder/slug.py", "/usr/local/marker")
    with sample_app(sandbox, "static") as app:
        (app.directory / "pack/bin").mkdir(parents=True)
        for name, script in (("detect", "echo Probe"), ("compile", f"set -- {' '.join(paths)}{WRITE_PROBE}exit 1")):
            (app.directory / "pack/bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (app.directory / "pack/bin" / name).chmod(0o755)
        commit(sandbox, app.directory, "Probe")
        app.flynn("env set BUILDPACK_URL=./pack")
        output = sandbox.try_run("git", "push", "flynn", "main", cwd=app.directory).text
    assert f"read-only {paths[0]}" in output
    assert f"writable {paths[1]}" in output
