"""A user's first session on one node. The tests run in order, and each builds on the previous one."""

from __future__ import annotations

import fcntl
import json
import os
import pty
import re
import select
import shutil
import signal
import struct
import subprocess
import termios
import time
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest

from controller.model.errors import AppProtected
from tests.e2e.support import kill_main_process, pids_named, up_jobs_of
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app, set_up_user
from vagrant.lab.sandbox import ROOT, Sandbox, host_state, network_state, open_sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
EXAMPLES_DIR = ROOT / "examples"


@dataclass(frozen=True)
class Installation:
    """The sandbox after `make up`, the command's output, and the kernel state before it ran."""

    sandbox: Sandbox
    network_before: dict[str, str]
    host_before: dict[str, str]
    output: str


@pytest.fixture(scope="module")
def installation() -> Iterator[Installation]:
    with open_sandbox("-w") as sandbox:
        set_up_user(sandbox)
        network_before, host_before = network_state(sandbox.name), host_state([sandbox.directory.name, sandbox.name])
        up_result = sandbox.make("up")
        assert up_result.status == 0, up_result.text
        yield Installation(sandbox, network_before, host_before, up_result.text)


@pytest.fixture(scope="module")
def sandbox(installation: Installation) -> Sandbox:
    return installation.sandbox


def cluster_key(sandbox: Sandbox) -> str:
    return str(tomllib.loads((sandbox.home / ".flynnrc").read_text())["cluster"][0]["key"])


def test_up_prints_progress_and_logs_details_without_the_key(installation: Installation) -> None:
    sandbox, output = installation.sandbox, installation.output
    progress, _, next_steps = output.partition("\n\n")
    print(output)
    assert all(re.fullmatch(r"[A-Z][\w -]+ \d+ s  done", line) for line in progress.splitlines()), progress
    assert "Starting the platform" in progress
    assert str(sandbox.up_log) in next_steps
    assert "git push flynn main" in next_steps
    assert next_steps.count("/client/files/install.py") == 2  # for POSIX shells and for PowerShell
    assert sandbox.up_log.stat().st_mode & 0o777 == 0o600
    log = sandbox.up_log.read_text()
    assert re.search(r"^\d+/\d+ build: sha256:", log, re.MULTILINE)  # image build progress
    assert "deploy-app router" in log
    assert cluster_key(sandbox) not in output + log


def test_bootstrap_prints_its_steps_and_the_cluster_add_command(sandbox: Sandbox) -> None:
    output = sandbox.run("hostd", "bootstrap").out
    for step in ("gen-random controller-key", "run-app controller", "deploy-app router", "deploy-app gitreceive"):
        assert re.search(rf"^\d\d:\d\d:\d\d\.\d{{6}} {step}", output, re.MULTILINE), step
    assert re.search(r"gen-tls-cert controller-cert pin: \S{44}$", output, re.MULTILINE)
    assert re.search(rf"flynn cluster add .*-p \S{{44}} .* {cluster_key(sandbox)}$", output, re.MULTILINE)


def test_repeated_up_keeps_system_jobs(sandbox: Sandbox) -> None:
    def system_jobs() -> dict[str, str]:
        jobs = json.loads(sandbox.run("hostd", "ps", "--json").out)
        ids_by_app = {job["spec"]["labels"].get("app_name", ""): str(job["spec"]["id"]) for job in jobs}
        return {app: ids_by_app[app] for app in ("controller", "router", "gitreceive", "blobstore")}

    before = system_jobs()
    second_up = sandbox.make("up")
    assert second_up.status == 0, second_up.text
    assert system_jobs() == before
    assert cluster_key(sandbox) not in second_up.text + sandbox.up_log.read_text()


def test_pushed_app_can_be_scaled_routed_and_reached(sandbox: Sandbox) -> None:
    assert re.fullmatch(r"Key SHA256:[A-Za-z0-9+/]{43} added\n", sandbox.run("flynn", "key-add").out)
    directory = new_app(sandbox, "example", EXAMPLES_DIR / "nodejs", "master")
    push_output = sandbox.run("git", "push", "flynn", "master", cwd=directory).text
    headings = "\n".join(re.findall(r"-----> (.*)", push_output))
    for subject in ("example", "Node.js", "dependencies", "web", "slug", "release"):
        assert subject in headings, push_output
    for line in ("-----> Rolling out", "=====> Application deployed", "* [new branch]      master -> master"):
        assert line in push_output, line
    sandbox.run("flynn", "scale", "web=3", cwd=directory)
    sandbox.run("flynn", "route-add-http", "www.example.test", cwd=directory)
    wait_until("the route serves", lambda: sandbox.http_status("www.example.test") == 200)
    bodies = {sandbox.curl("www.example.test").out for _ in range(6)}
    ports = sorted(int(re.fullmatch(r"Hello from Flynn on port (\d+)\s*", body)[1]) for body in bodies)  # type: ignore[index]
    assert len(ports) == 3
    assert min(ports) >= 55000
    assert sandbox.http_status("example.flynn.test") == 200
    ps_lines = sandbox.run("flynn", "ps", cwd=directory).out.splitlines()
    assert len([line for line in ps_lines if re.search(r"\bweb\b.*\bup\b", line)]) == 3
    log = sandbox.run("flynn", "log", cwd=directory).out
    assert "istening" in log


def test_flask_app_and_static_site_deploy_from_main(sandbox: Sandbox) -> None:
    for name, text in (("flask", "Hello from Flynn"), ("static", "<html")):
        directory = new_app(sandbox, name, EXAMPLES_DIR / name, "main")
        push_output = sandbox.run("git", "push", "flynn", "main", cwd=directory).text
        assert "=====> Application deployed" in push_output
        wait_until(f"{name} serves", lambda name=name: sandbox.http_status(f"{name}.flynn.test") == 200)  # type: ignore[misc]
        assert text in sandbox.curl(f"{name}.flynn.test").out


MIGRATING_APP = {
    "Procfile": "web: python3 app.py\nrelease: python3 migrate.py\n",
    "requirements.txt": "",
    "migrate.py": """
import os, sqlite3
with sqlite3.connect(os.environ["DATA_DIR"] + "/" + os.environ["FILE"]) as database:
    database.execute("create table if not exists pushes (at)")
    database.execute("insert into pushes values (1)")
""",
    "app.py": """
import http.server, os, sqlite3
class PushCountHandler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        database = sqlite3.connect(os.environ["DATA_DIR"] + "/" + os.environ["FILE"])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"pushed %d times" % database.execute("select count(*) from pushes").fetchone())
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), PushCountHandler).serve_forever()
""",
}


def test_app_with_database_is_configured_before_first_release(sandbox: Sandbox, tmp_path: Path) -> None:
    """Variables and a volume can be set before the first release, whose `release:` command uses them."""
    for name, text in MIGRATING_APP.items():
        (tmp_path / name).write_text(text)
    directory = new_app(sandbox, "migrated", tmp_path, "main")
    refusal = sandbox.try_run("git", "push", "flynn", "main", cwd=directory)
    assert refusal.status != 0
    assert 'migrate.py", line' in refusal.text, "the traceback of the release command is shown"
    for args in (("env", "set", "DATA_DIR=/data"), ("env", "set", "FILE=pushes"), ("volume", "add", "data:/data")):
        sandbox.run("flynn", *args, cwd=directory)
    sandbox.run("git", "push", "flynn", "main", cwd=directory)
    wait_until("the app serves", lambda: sandbox.curl("migrated.flynn.test").out == "pushed 1 times")
    sandbox.run("flynn", "limit", "set", "web", "memory=256M", cwd=directory)
    sandbox.run("flynn", "healthcheck", "set", "web", "--path", "/", cwd=directory)
    assert sandbox.curl("migrated.flynn.test").out == "pushed 1 times"
    assert sandbox.run("flynn", "run", "--", "ls", "/data", cwd=directory).out == "pushes\n"


@pytest.mark.parametrize("app", ["controller", "gitreceive", "blobstore"])
def test_killed_system_job_restarts_within_5_s_without_failed_requests(sandbox: Sandbox, app: str) -> None:
    before = {str(job["spec"]["id"]) for job in up_jobs_of(sandbox, app)}  # type: ignore[index]
    assert before
    with HttpLoad(sandbox, "www.example.test") as client:
        kill_main_process(up_jobs_of(sandbox, app)[0])
        wait_until(
            f"{app} has restarted",
            lambda: {str(j["spec"]["id"]) for j in up_jobs_of(sandbox, app)} - before,  # type: ignore[index]
            5,
        )
    assert set(client.codes) == {"200"}, client.codes


def test_killed_haproxy_serves_again_within_5_s(sandbox: Sandbox) -> None:
    router = up_jobs_of(sandbox, "router")[0]
    pids = pids_named("haproxy", job=router)
    assert pids
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    wait_until("the router serves", lambda: sandbox.http_status("www.example.test") == 200, 5)


def test_run_passes_the_exit_status_stdin_and_arguments(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "flask"
    assert sandbox.try_run("flynn", "run", "--", "python", "-c", "import sys; sys.exit(42)", cwd=directory).status == 42
    sort_result = sandbox.try_run("flynn", "run", "--", "sort", cwd=directory, stdin="b\na\n")
    assert (sort_result.status, sort_result.out) == (0, "a\nb\n")
    result = sandbox.try_run("flynn", "run", "--", "sh", "-c", "echo out; echo err >&2", cwd=directory)
    assert (result.out, result.err) == ("out\n", "err\n")
    assert len(sandbox.run("flynn", "run", "--", "head", "-c", "65536", "/dev/zero", cwd=directory).out) == 65536
    assert sandbox.try_run("flynn", "run", "--", "nosuch", cwd=directory).status == 127


def test_one_off_job_ends_when_its_client_is_killed(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "flask"
    command = ("flynn", "run", "--", "sh", "-c", "echo on; exec sleep 600")
    client = sandbox.start(*command, cwd=directory, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert client.stdout is not None
    assert client.stdout.readline() == "on\n"
    assert sandbox.run("flynn", "ps", "-q", "-t", "run", cwd=directory).out
    client.kill()
    client.communicate()
    wait_until("the job has ended", lambda: not sandbox.run("flynn", "ps", "-q", "-t", "run", cwd=directory).out)


def test_run_bash_is_a_usable_terminal(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "flask"
    master, slave = pty.openpty()
    os.set_blocking(master, False)
    screen = b""

    def type_and_expect(text: str, expected: str) -> None:
        nonlocal screen
        screen = b""
        os.write(master, text.encode())
        deadline_s = time.monotonic() + 20
        while expected.encode() not in screen:
            assert time.monotonic() < deadline_s, (expected, screen)
            if select.select([master], [], [], 0.2)[0]:
                screen += os.read(master, 65536)

    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 100, 0, 0))
    process = sandbox.start("flynn", "run", "bash", cwd=directory, stdin=slave, stdout=slave, stderr=slave)
    try:
        type_and_expect("tty; stty size; echo mark$((40+2))\n", "mark42")
        assert b"/dev/pts/" in screen
        assert b"30 100" in screen
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))
        process.send_signal(signal.SIGWINCH)
        resize_script = "for i in $(seq 100); do [ \"$(stty size)\" = '40 120' ] && break; sleep 0.1; done; stty size\n"
        type_and_expect(resize_script, "\r40 120")
        # Wait until the command is the foreground job. An earlier Ctrl-C would go to bash instead.
        type_and_expect("sh -c 'echo started$((1+1)); exec sleep 100'\n", "started2")
        type_and_expect("\x03", "^C")
        type_and_expect("echo after$((1+1))\n", "after2")
        os.write(master, b"exit 7\n")
        assert process.wait(20) == 7
    finally:
        if process.poll() is None:
            process.kill()
            process.wait()
        os.close(master)
        os.close(slave)


def test_bad_input_gets_a_clear_error_and_leaves_nothing_behind(sandbox: Sandbox, tmp_path: Path) -> None:
    directory = sandbox.directory / "example"
    cases: list[tuple[tuple[str, ...], str]] = [
        (("flynn", "scale", "web=-1"), "web"),
        (("flynn", "scale", "nosuch=1"), "nosuch"),
        (("flynn", "route-add-http", "www.example.test"), "to example"),
        (("flynn", "create", ".."), "app name"),
        (("flynn", "create", "A b"), "app name"),
        (("flynn", "create", "a" * 200), "app name"),
        (("flynn", "create", "example"), "exists"),
        (("flynn", "-a", "nosuch", "ps"), "nosuch"),
    ]
    before = sandbox.run("flynn", "apps").out, sandbox.run("flynn", "route", cwd=directory).out
    for command, expected in cases:
        result = sandbox.try_run(*command, cwd=directory)
        assert result.status != 0, command
        assert expected in result.err, (command, result.text)
        assert "Traceback" not in result.text
    assert (sandbox.run("flynn", "apps").out, sandbox.run("flynn", "route", cwd=directory).out) == before


def test_cluster_key_requires_tls_and_cannot_modify_platform_apps(sandbox: Sandbox) -> None:
    key = cluster_key(sandbox)
    for scheme, is_served in (("http", False), ("https", True)):
        curl = (
            "curl",
            "-sSk",
            "-u",
            f":{key}",
            "-H",
            "Host: controller.flynn.test",
            f"{scheme}://{sandbox.host_ip}/apps",
        )
        assert ("gitreceive" in sandbox.run(*curl).out) is is_served
    for command in (["run", "env"], ["env", "set", "A=1"], ["scale", "web=0"], ["delete", "-y"]):
        result = sandbox.try_run("flynn", "-a", "controller", *command)
        assert result.status == AppProtected.exit_code, result.text
        assert "controller" in result.err
    assert "CONTROLLER_KEY=(hidden)" in sandbox.run("flynn", "-a", "controller", "env").out


def test_push_with_unknown_key_or_app_is_rejected(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "example"
    unknown_key = sandbox.directory / "unknown_key"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", unknown_key], check=True)
    options = "-o IdentitiesOnly=yes -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=/dev/null"
    ssh = f"ssh {options} -i {unknown_key}"
    refusal = sandbox.try_run("git", "push", "flynn", "master", cwd=directory, environment={"GIT_SSH_COMMAND": ssh})
    assert refusal.status != 0
    assert "ermission denied" in refusal.err
    url = sandbox.run("git", "remote", "get-url", "flynn", cwd=directory).out.strip().replace("example", "nosuch")
    unknown_app_push = sandbox.try_run("git", "push", url, "master", cwd=directory)
    assert unknown_app_push.status != 0
    assert "nosuch" in unknown_app_push.err
    assert "Traceback" not in unknown_app_push.err


def test_unbuildable_push_reports_reason_and_deploys_nothing(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "unbuildable"
    directory.mkdir()
    (directory / "notes.txt").write_text("nothing to detect\n")
    sandbox.run("git", "init", "-q", "-b", "main", cwd=directory)
    commit(sandbox, directory, "Nothing")
    sandbox.run("flynn", "create", "unbuildable", cwd=directory)
    undetected_push = sandbox.try_run("git", "push", "flynn", "main", cwd=directory)
    assert undetected_push.status != 0
    assert "package.json" in undetected_push.err, undetected_push.err
    (directory / "index.html").write_text("<html></html>")
    (directory / "Procfile").write_text("this is no procfile\n")
    commit(sandbox, directory, "A bad Procfile")
    bad_procfile_push = sandbox.try_run("git", "push", "flynn", "main", cwd=directory)
    assert bad_procfile_push.status != 0
    assert "Procfile" in bad_procfile_push.err, bad_procfile_push.err
    assert "v1" not in sandbox.run("flynn", "release", cwd=directory).out
    sandbox.run("flynn", "delete", "--purge", "-y", cwd=directory)


def test_app_can_be_configured_rolled_back_and_deleted(sandbox: Sandbox) -> None:
    directory = sandbox.directory / "flask"
    sandbox.run("flynn", "env", "set", "COLOUR=green", cwd=directory)
    assert sandbox.run("flynn", "env", "get", "COLOUR", cwd=directory).out == "green\n"
    assert sandbox.try_run("flynn", "run", "printenv", "COLOUR", cwd=directory).out == "green\n"
    sandbox.run("flynn", "release", "rollback", "-y", cwd=directory)
    assert "COLOUR" not in sandbox.run("flynn", "env", cwd=directory).out
    wait_until("the app serves", lambda: sandbox.http_status("flask.flynn.test") == 200)
    job_match = re.search(r"^(\S+)\s+web", sandbox.run("flynn", "ps", cwd=directory).out, re.MULTILINE)
    assert job_match is not None
    sandbox.run("flynn", "kill", job_match[1], cwd=directory)
    wait_until("the app serves again", lambda: sandbox.http_status("flask.flynn.test") == 200)


def test_down_cleans_up_and_up_restarts_the_app(installation: Installation) -> None:
    sandbox = installation.sandbox
    down_result = sandbox.make("down")
    assert down_result.status == 0, down_result.text
    after = network_state(sandbox.name)
    for name, before in installation.network_before.items():
        assert after[name] == before, name
    host_after = host_state([sandbox.directory.name, sandbox.name])
    for name, before in installation.host_before.items():
        assert host_after[name] == before, name
    up_result = sandbox.make("up")
    assert up_result.status == 0, up_result.text
    wait_until("the app serves without a push", lambda: sandbox.http_status("www.example.test") == 200, 60)
    assert "Hello from Flynn" in sandbox.curl("www.example.test").out
    wait_until("three jobs are up", lambda: len(up_jobs_of(sandbox, "example")) == 3, 30)


def test_up_recovers_after_hostd_and_spawner_are_killed(installation: Installation) -> None:
    """This simulates a power cut in which no writes are lost."""
    sandbox = installation.sandbox
    pids = [int((sandbox.run_dir / name).read_text()) for name in ("hostd.pid", "spawner.pid")]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    up_result = sandbox.make("up")
    assert up_result.status == 0, up_result.text
    wait_until("the app serves", lambda: sandbox.http_status("www.example.test") == 200, 60)


def test_up_reports_that_port_80_is_in_use(installation: Installation) -> None:
    sandbox = installation.sandbox
    assert sandbox.make("down").status == 0
    server = sandbox.start("/usr/bin/python3", "-m", "http.server", "80")
    try:
        wait_until("port 80 is in use", lambda: ":80 " in sandbox.run("ss", "-Hltn").out)
        refusal = sandbox.make("up")
        assert refusal.status != 0
        assert re.search(r"^Running preflight checks .* FAILED$", refusal.out, re.MULTILINE)
        assert re.search(r"\b80\b", refusal.err)
        assert str(sandbox.up_log) in refusal.err
        assert "Traceback" not in refusal.text
    finally:
        server.kill()
        server.wait()
    assert sandbox.make("down").status == 0
    assert network_state(sandbox.name)["nft"] == installation.network_before["nft"]
    assert shutil.which("hostd", path=str(sandbox.bin_dir))
