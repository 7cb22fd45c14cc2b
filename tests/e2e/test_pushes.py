"""Whoever floods the git port or fills the builders costs himself: others push."""

from __future__ import annotations

import os
import shutil
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from tests.e2e.apps import tried
from tests.e2e.test_faults import DOMAIN, Faulty, jobs, label
from tests.e2e.test_walkthrough import Client
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox, sh

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(900)]


@pytest.fixture
def neighbour(sandbox: Sandbox) -> Iterator[Faulty]:
    made = Faulty(sandbox)
    made.create()
    yield made
    made.remove()


def test_silent_clients_at_the_git_port_keep_nobody_out(sandbox: Sandbox, neighbour: Faulty) -> None:
    with ExitStack() as crowd, Client(sandbox, DOMAIN) as client:
        for _ in range(400):
            crowd.enter_context(socket.create_connection((sandbox.host_ip, 2222), timeout=10))
        neighbour.push_works()
    assert client.codes["200"] >= 0.99 * sum(client.codes.values()), client.codes
    (receive,) = [str(job["spec"]["id"]) for job in jobs(sandbox) if label(job, "app_name") == "gitreceive"]  # type: ignore[index]
    key = sh("ssh-keygen", "-l", "-f", f"{neighbour.key}.pub").split()[1]
    assert f"push to faulty by {key} faulty@lab from {sandbox.host_ip}" in sandbox.run("hostd", "log", receive).text


def test_a_page_in_git_lfs_comes_along_with_its_push(sandbox: Sandbox, neighbour: Faulty) -> None:
    if shutil.which("git-lfs") is None:
        pytest.skip("needs Git LFS: apt-get install git-lfs")
    sandbox.run("git", "lfs", "install", "--local", cwd=neighbour.folder)
    sandbox.run("git", "lfs", "track", "index.html", cwd=neighbour.folder)
    neighbour.push_works()
    assert "oid sha256:" in sandbox.run("git", "show", "main:index.html", cwd=neighbour.folder).out


@pytest.mark.usefixtures("registered_key")
def test_slow_builds_of_one_key_keep_no_other_key_waiting(sandbox: Sandbox, neighbour: Faulty) -> None:
    folder = sandbox.directory / "slow"
    (folder / "pack/bin").mkdir(parents=True)
    for name, script in (("detect", "#!/bin/sh\necho Slow\n"), ("compile", "#!/bin/sh\necho begun\nsleep 600\n")):
        (folder / "pack/bin" / name).write_text(script)
        (folder / "pack/bin" / name).chmod(0o755)
    sandbox.run("git", "init", "-q", "-b", "main", cwd=folder)
    commit(sandbox, folder, "Slow")
    url = sandbox.run("git", "remote", "get-url", "flynn", cwd=neighbour.folder).out.strip()
    pushes: list[subprocess.Popen[str]] = []
    said = ""
    while "position 1 in the queue" not in said:  # as many as this machine builds for one key, and one more
        app = f"slow{len(pushes)}"
        sandbox.run("flynn", "create", app)
        sandbox.run("flynn", "-a", app, "env", "set", "BUILDPACK_URL=./pack")
        push = sandbox.start(
            *("git", "push", url.replace("faulty", app), "main"),
            cwd=folder,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        pushes.append(push)
        assert push.stdout is not None
        said = next(line for line in push.stdout if "begun" in line or "in the queue" in line)
    assert len(pushes) >= 3
    with Client(sandbox, DOMAIN) as client:
        neighbour.push_works()
    assert client.codes["200"] >= 0.99 * sum(client.codes.values()), client.codes
    for push in pushes:
        os.killpg(push.pid, signal.SIGINT)  # as Ctrl-C does: git, and its ssh
        push.communicate()
    wait_until("no build is left", lambda: not [job for job in jobs(sandbox) if label(job, "purpose") == "build"], 10)
    for number in range(len(pushes)):
        sandbox.run("flynn", "-a", f"slow{number}", "delete", "-y")
    shutil.rmtree(folder)


@pytest.mark.usefixtures("registered_key")
def test_a_variable_that_is_set_during_the_release_command_holds(sandbox: Sandbox) -> None:
    with tried(sandbox, "static") as app:
        app.flynn("volume add data:/data")
        app.first_push()
        (app.folder / "Procfile").write_text("release: echo migrating; until [ -e /data/go ]; do sleep 0.1; done\n")
        commit(sandbox, app.folder, "Migrate")
        with sandbox.start("git", "push", "flynn", "main", cwd=app.folder, stderr=subprocess.PIPE) as push:
            assert any("migrating" in line for line in push.stderr or ())
            app.flynn("env set SECRET=rotated")
            app.flynn("run touch /data/go")
            assert "Application deployed" in push.communicate()[1]
        assert app.flynn("run -- sh -c 'echo $SECRET; ls Procfile'") == "rotated\nProcfile\n"


@pytest.mark.usefixtures("registered_key")
def test_jobs_reach_a_tcp_route_but_no_program_of_the_host_that_has_its_port(sandbox: Sandbox) -> None:
    def reaches(port: int, *inside: str) -> bool:
        return sandbox.try_run(*inside, "curl", "-sf", "-m", "5", f"http://{sandbox.host_ip}:{port}/").status == 0

    job = ("flynn", "-a", "static", "run", "--")
    with (
        tried(sandbox, "static") as app,
        sandbox.start("python3", "-m", "http.server", "3401", cwd=app.folder) as other,
    ):
        try:
            app.first_push()
            wait_until("the host's program listens", lambda: reaches(3401))
            sandbox.try_run("flynn", "route", "add", "tcp", "-p", "3401", cwd=app.folder)
            app.flynn("route add tcp -p 3402")
            wait_until("a job reaches the route", lambda: reaches(3402, *job))
            assert not reaches(3401, *job)
        finally:
            other.kill()
    wait_until("its port is closed again", lambda: "3402" not in sandbox.run("nft", "list", "ruleset").out)


WRITE_PROBE = """
for path in "$@"; do
    if touch "$path" 2>/dev/null; then echo "writable $path"; else echo "read-only $path"; fi
done
"""


def test_platform_jobs_cannot_change_their_code(sandbox: Sandbox) -> None:
    paths = ("/opt/hostd/code/buildpack/receive/hook.py", "/opt/hostd/deps/marker", "/usr/bin/git", "/marker")
    for name in ("controller", "router", "gitreceive", "blobstore"):
        id = next(str(job["spec"]["id"]) for job in jobs(sandbox) if label(job, "app_name") == name)  # type: ignore[index]
        lines = sandbox.run("hostd", "exec", id, "sh", "-c", WRITE_PROBE, "sh", *paths, "/tmp/marker").out.splitlines()
        assert lines == [*(f"read-only {path}" for path in paths), "writable /tmp/marker"], name


@pytest.mark.usefixtures("registered_key")
def test_build_cannot_change_the_platforms_code(sandbox: Sandbox) -> None:
    paths = ("/opt/hostd/code/buildpack/builder/slug.py", "/usr/local/marker")
    with tried(sandbox, "static") as app:
        (app.folder / "pack/bin").mkdir(parents=True)
        for name, script in (("detect", "echo Probe"), ("compile", f"set -- {' '.join(paths)}{WRITE_PROBE}exit 1")):
            (app.folder / "pack/bin" / name).write_text(f"#!/bin/sh\n{script}\n")
            (app.folder / "pack/bin" / name).chmod(0o755)
        commit(sandbox, app.folder, "Probe")
        app.flynn("env set BUILDPACK_URL=./pack")
        output = sandbox.try_run("git", "push", "flynn", "main", cwd=app.folder).text
    assert f"read-only {paths[0]}" in output
    assert f"writable {paths[1]}" in output
