"""The article's story on one node, told by its commands, in order: each test goes on where the last one ended."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import select
import shutil
import signal
import subprocess
import threading
import time
import tomllib
from collections.abc import Mapping
from pathlib import Path

import pytest

from tests.e2e.conftest import Installation
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import ROOT, Sandbox, host_state, network_state

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(900)]
EXAMPLES = ROOT / "examples"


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
    assert sandbox.up_log.stat().st_mode & 0o777 == 0o600
    log = sandbox.up_log.read_text()
    assert re.search(r"^\d/7 build: sha256:", log, re.MULTILINE)  # image build progress
    assert "deploy-app router" in log
    assert cluster_key(sandbox) not in output + log


def test_bootstrap_prints_its_steps_and_the_cluster_add_command(sandbox: Sandbox) -> None:
    output = sandbox.run("hostd", "bootstrap").out
    for step in ("gen-random controller-key", "run-app controller", "deploy-app router", "deploy-app gitreceive"):
        assert re.search(rf"^\d\d:\d\d:\d\d\.\d{{6}} {step}", output, re.MULTILINE), step
    assert re.search(r"gen-tls-cert controller-cert pin: \S{44}$", output, re.MULTILINE)
    assert re.search(rf"flynn cluster add .*-p \S{{44}} .* {cluster_key(sandbox)}$", output, re.MULTILINE)


def test_up_again_is_quick_and_changes_nothing(sandbox: Sandbox) -> None:
    def system_jobs() -> dict[str, str]:
        jobs = json.loads(sandbox.run("hostd", "ps", "--json").out)
        named = {job["spec"]["labels"].get("app_name", ""): str(job["spec"]["id"]) for job in jobs}
        return {app: named[app] for app in ("controller", "router", "gitreceive", "blobstore")}

    assert sandbox.make("up").status == 0  # what ran before may have been another version's
    before = system_jobs()
    again = sandbox.make("up")
    assert again.status == 0, again.text
    assert system_jobs() == before
    assert cluster_key(sandbox) not in again.text + sandbox.up_log.read_text()


def test_push_scale_route_curl_as_the_article_tells_it(sandbox: Sandbox) -> None:
    assert re.fullmatch(r"Key ([0-9a-f]{2}:){15}[0-9a-f]{2} added\n", sandbox.run("flynn", "key-add").out)
    folder = new_app(sandbox, "example", EXAMPLES / "nodejs", "master")
    pushed = sandbox.run("git", "push", "flynn", "master", cwd=folder).text
    for line in (
        "-----> Building example...",
        "-----> Node.js app detected",
        "-----> Installing dependencies",
        "-----> Discovering process types",
        "Procfile declares types -> web",
        "-----> Compiled slug size is",
        "-----> Creating release...",
        "=====> Application deployed",
        "* [new branch]      master -> master",
    ):
        assert line in pushed, line
    sandbox.run("flynn", "scale", "web=3", cwd=folder)
    sandbox.run("flynn", "route-add-http", "www.example.test", cwd=folder)
    wait_until("the route serves", lambda: sandbox.http_status("www.example.test") == 200)
    answers = {sandbox.curl("www.example.test").out for _ in range(6)}
    ports = sorted(int(re.fullmatch(r"Hello from Flynn on port (\d+)\s*", answer)[1]) for answer in answers)  # type: ignore[index]
    assert len(ports) == 3
    assert min(ports) >= 55000
    assert sandbox.http_status("example.flynn.test") == 200
    listed = sandbox.run("flynn", "ps", cwd=folder).out.splitlines()
    assert len([line for line in listed if re.search(r"\bweb\b.*\bup\b", line)]) == 3
    log = sandbox.run("flynn", "log", cwd=folder).out
    assert "istening" in log


def test_a_flask_app_and_a_static_site_pushed_as_main(sandbox: Sandbox) -> None:
    for name, text in (("flask", "Hello from Flynn"), ("static", "<html")):
        folder = new_app(sandbox, name, EXAMPLES / name, "main")
        pushed = sandbox.run("git", "push", "flynn", "main", cwd=folder).text
        assert "=====> Application deployed" in pushed
        wait_until(f"{name} serves", lambda name=name: sandbox.http_status(f"{name}.flynn.test") == 200)  # type: ignore[misc]
        assert text in sandbox.curl(f"{name}.flynn.test").out


MIGRATED = {
    "Procfile": "web: python3 app.py\nrelease: python3 migrate.py\n",
    "requirements.txt": "",
    "migrate.py": """
import os, sqlite3
with sqlite3.connect(os.environ["FOLDER"] + "/" + os.environ["FILE"]) as database:
    database.execute("create table if not exists pushes (at)")
    database.execute("insert into pushes values (1)")
""",
    "app.py": """
import http.server, os, sqlite3
class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        database = sqlite3.connect(os.environ["FOLDER"] + "/" + os.environ["FILE"])
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"pushed %d times" % database.execute("select count(*) from pushes").fetchone())
http.server.ThreadingHTTPServer(("", int(os.environ["PORT"])), Page).serve_forever()
""",
}


def test_an_app_with_a_database_serves_at_its_first_push(sandbox: Sandbox, tmp_path: Path) -> None:
    """What it needs can be said before: two variables and a volume, which its `release:` command fills."""
    for name, text in MIGRATED.items():
        (tmp_path / name).write_text(text)
    folder = new_app(sandbox, "migrated", tmp_path, "main")
    refused = sandbox.try_run("git", "push", "flynn", "main", cwd=folder)
    assert (refused.status != 0, "the release command exited with status 1" in refused.text) == (True, True)
    for words in (("env", "set", "FOLDER=/data"), ("env", "set", "FILE=pushes"), ("volume", "add", "data:/data")):
        sandbox.run("flynn", *words, cwd=folder)
    sandbox.run("git", "push", "flynn", "main", cwd=folder)
    wait_until("it serves", lambda: sandbox.curl("migrated.flynn.test").out == "pushed 1 times")
    sandbox.run("flynn", "limit", "set", "web", "memory=256M", cwd=folder)
    sandbox.run("flynn", "healthcheck", "set", "web", "--path", "/", cwd=folder)
    assert sandbox.curl("migrated.flynn.test").out == "pushed 1 times"
    assert sandbox.run("flynn", "run", "--", "ls", "/data", cwd=folder).out == "pushes\n"


class Client:
    """Asks for a page 100 times a second until told to stop, and counts what came."""

    def __init__(self, sandbox: Sandbox, host: str) -> None:
        self.codes: dict[str, int] = {}
        self.bodies: set[str] = set()
        self._stop = threading.Event()
        self._lab, self._host = sandbox, host
        self._threads = [threading.Thread(target=self._run) for _ in range(4)]

    def _run(self) -> None:
        script = (
            "import http.client, sys, time\n"
            "while True:\n"
            "    begin = time.monotonic()\n"
            "    try:\n"
            "        c = http.client.HTTPConnection(sys.argv[1], 80, timeout=20)\n"
            "        c.request('GET', '/', headers={'Host': sys.argv[2]})\n"
            "        r = c.getresponse(); body = ' '.join(r.read().decode().split(' on ')[0].split())\n"
            "        print(r.status, body, flush=True); c.close()\n"
            "    except Exception as error:\n"
            "        print('error', repr(error), flush=True)\n"
            "    time.sleep(max(0, 0.04 - (time.monotonic() - begin)))\n"
        )
        process = self._lab.start(
            "/usr/bin/python3", "-c", script, self._lab.host_ip, self._host, stdout=subprocess.PIPE
        )
        assert process.stdout is not None
        for line in process.stdout:
            code, _, body = line.strip().partition(" ")
            self.codes[code if code.isdigit() else line.strip()] = self.codes.get(code, 0) + 1
            self.bodies.add(body)
            if self._stop.is_set():
                break
        process.kill()
        process.wait()

    def __enter__(self) -> Client:
        self.begin = time.monotonic()
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join(30)
        self.rate = sum(self.codes.values()) / (time.monotonic() - self.begin)


def test_a_second_push_fails_no_request_and_serves_the_new_version(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "example"
    source = next(path for path in folder.glob("*.js"))
    source.write_text(source.read_text().replace("Hello from Flynn", "Hullo from Flynn"))
    commit(sandbox, folder, "Change the greeting")
    with Client(sandbox, "www.example.test") as client:
        pushed = sandbox.run("git", "push", "flynn", "master", cwd=folder).text
        wait_until("only the new version answers", lambda: "Hullo" in sandbox.curl("www.example.test").out)
    assert "=====> Application deployed" in pushed
    assert set(client.codes) == {"200"}, client.codes
    assert client.rate >= 50, client.rate
    assert client.bodies == {"Hello from Flynn", "Hullo from Flynn"}
    assert all("Hullo" in sandbox.curl("www.example.test").out for _ in range(6))


def test_a_push_that_crashes_at_start_says_so_and_the_old_release_serves(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "example"
    source = next(path for path in folder.glob("*.js"))
    good = source.read_text()
    source.write_text("console.error('the database is on fire'); process.exit(3);\n" + good)
    commit(sandbox, folder, "Break it")
    with Client(sandbox, "www.example.test") as client:
        pushed = sandbox.try_run("git", "push", "flynn", "master", cwd=folder)
    assert "=====> Application deployed" not in pushed.text
    assert re.search(r"crash|exit(ed)? (with )?(status )?3", pushed.text), pushed.text
    assert set(client.codes) == {"200"}, client.codes
    assert "Hullo" in sandbox.curl("www.example.test").out
    source.write_text(good)
    commit(sandbox, folder, "Mend it")


def jobs_of(sandbox: Sandbox, app: str, folder: Path | None = None) -> list[dict[str, object]]:
    jobs = json.loads(sandbox.run("hostd", "ps", "--json").out)
    return [
        job
        for job in jobs
        if job["spec"]["labels"].get("app_name") == app and job["status"] == "running" and job["is_up"]
    ]


def kill_inside(job: dict[str, object]) -> None:
    """Kill -9 the job's program, the child of its init (or the only process)."""
    pid = int(str(job["pid"]))
    children = Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
    os.kill(int(children[0]) if children else pid, signal.SIGKILL)


def test_a_killed_web_process_is_replaced(sandbox: Sandbox) -> None:
    before = {str(job["spec"]["id"]) for job in jobs_of(sandbox, "example")}  # type: ignore[index]
    kill_inside(jobs_of(sandbox, "example")[0])
    wait_until(
        "three are up again, one of them new",
        lambda: len(ids := {str(j["spec"]["id"]) for j in jobs_of(sandbox, "example")}) == 3 and ids != before,  # type: ignore[index]
        10,
    )
    listed = sandbox.run("flynn", "-a", "example", "ps").out.splitlines()
    assert len([line for line in listed if re.search(r"\bweb\b.*\bup\b", line)]) == 3


@pytest.mark.parametrize("app", ["controller", "gitreceive", "blobstore"])
def test_a_killed_system_job_is_back_within_5_s_and_no_app_needed_it(sandbox: Sandbox, app: str) -> None:
    before = {str(job["spec"]["id"]) for job in jobs_of(sandbox, app)}  # type: ignore[index]
    assert before
    with Client(sandbox, "www.example.test") as client:
        kill_inside(jobs_of(sandbox, app)[0])
        wait_until(
            f"{app} is back",
            lambda: {str(j["spec"]["id"]) for j in jobs_of(sandbox, app)} - before,  # type: ignore[index]
            5,
        )
    assert set(client.codes) == {"200"}, client.codes


def pids_named(comm: str, *, of: Mapping[str, object]) -> list[int]:
    """Return the processes of a job that have this name; others come and go while we look."""
    found = []
    for entry in Path("/proc").iterdir():
        with contextlib.suppress(OSError):
            in_job = entry.name.isdigit() and os.readlink(entry / "ns/pid") == os.readlink(f"/proc/{of['pid']}/ns/pid")
            if in_job and (entry / "comm").read_text() == comm + "\n":
                found.append(int(entry.name))
    return found


def test_a_killed_haproxy_serves_again_within_5_s(sandbox: Sandbox) -> None:
    router = jobs_of(sandbox, "router")[0]
    inside = Path(f"/proc/{router['pid']}/root").resolve()
    assert inside
    found = pids_named("haproxy", of=router)
    assert found
    for pid in found:
        os.kill(pid, signal.SIGKILL)
    assert wait_until("the router serves", lambda: sandbox.http_status("www.example.test") == 200, 5) < 5


def test_run_passes_the_exit_status_stdin_and_arguments(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "flask"
    assert sandbox.try_run("flynn", "run", "--", "python", "-c", "import sys; sys.exit(42)", cwd=folder).status == 42
    piped = sandbox.try_run("flynn", "run", "--", "sort", cwd=folder, stdin="b\na\n")
    assert (piped.status, piped.out) == (0, "a\nb\n")
    done = sandbox.try_run("flynn", "run", "--", "sh", "-c", "echo out; echo err >&2", cwd=folder)
    assert (done.out, done.err) == ("out\n", "err\n")
    assert len(sandbox.run("flynn", "run", "--", "head", "-c", "65536", "/dev/zero", cwd=folder).out) == 65536
    assert sandbox.try_run("flynn", "run", "--", "nosuch", cwd=folder).status == 127


def test_a_one_off_job_ends_when_its_client_is_killed(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "flask"
    command = ("flynn", "run", "--", "sh", "-c", "echo on; exec sleep 600")
    client = sandbox.start(*command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    assert client.stdout is not None
    assert client.stdout.readline() == "on\n"
    assert sandbox.run("flynn", "ps", "-q", "-t", "run", cwd=folder).out
    client.kill()
    client.communicate()
    wait_until("the job has ended", lambda: not sandbox.run("flynn", "ps", "-q", "-t", "run", cwd=folder).out)


def test_run_bash_is_a_usable_terminal(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "flask"
    master, slave = pty.openpty()
    os.set_blocking(master, False)
    screen = b""

    def type_and_expect(text: str, wanted: str) -> None:
        nonlocal screen
        screen = b""
        os.write(master, text.encode())
        deadline = time.monotonic() + 20
        while wanted.encode() not in screen:
            assert time.monotonic() < deadline, (wanted, screen)
            if select.select([master], [], [], 0.2)[0]:
                screen += os.read(master, 65536)

    import fcntl
    import struct
    import termios

    fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 30, 100, 0, 0))
    process = sandbox.start("flynn", "run", "bash", cwd=folder, stdin=slave, stdout=slave, stderr=slave)
    try:
        type_and_expect("tty; stty size; echo mark$((40+2))\n", "mark42")
        assert b"/dev/pts/" in screen
        assert b"30 100" in screen
        fcntl.ioctl(slave, termios.TIOCSWINSZ, struct.pack("HHHH", 40, 120, 0, 0))
        process.send_signal(signal.SIGWINCH)
        wait_resized = "for i in $(seq 100); do [ \"$(stty size)\" = '40 120' ] && break; sleep 0.1; done; stty size\n"
        type_and_expect(wait_resized, "\r40 120")
        # once it has said so, it is the foreground job: an earlier Ctrl-C would reach bash between the two
        type_and_expect("sh -c 'echo begun$((1+1)); exec sleep 100'\n", "begun2")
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
    folder = sandbox.directory / "example"
    cases: list[tuple[tuple[str, ...], str]] = [
        (("flynn", "scale", "web=-1"), "web"),
        (("flynn", "scale", "nosuch=1"), "nosuch"),
        (("flynn", "route-add-http", "www.example.test"), "already routed, to example"),
        (("flynn", "create", ".."), "app name"),
        (("flynn", "create", "A b"), "app name"),
        (("flynn", "create", "a" * 200), "app name"),
        (("flynn", "create", "example"), "exists"),
        (("flynn", "-a", "nosuch", "ps"), "nosuch"),
    ]
    before = sandbox.run("flynn", "apps").out, sandbox.run("flynn", "route", cwd=folder).out
    for command, wanted in cases:
        done = sandbox.try_run(*command, cwd=folder)
        assert done.status != 0, command
        assert wanted in done.err, (command, done.text)
        assert "Traceback" not in done.text
    assert (sandbox.run("flynn", "apps").out, sandbox.run("flynn", "route", cwd=folder).out) == before


def test_the_cluster_key_travels_only_by_tls_and_opens_nothing_of_the_platform(sandbox: Sandbox) -> None:
    key = cluster_key(sandbox)
    for scheme, has_answer in (("http", False), ("https", True)):
        asked = (
            "curl",
            "-sSk",
            "-u",
            f":{key}",
            "-H",
            "Host: controller.flynn.test",
            f"{scheme}://{sandbox.host_ip}/apps",
        )
        assert ("gitreceive" in sandbox.run(*asked).out) is has_answer
    for command in (["run", "env"], ["env", "set", "A=1"], ["scale", "web=0"], ["delete", "-y"]):
        done = sandbox.try_run("flynn", "-a", "controller", *command)
        assert "controller is part of the platform" in done.text
    assert "CONTROLLER_KEY=(hidden)" in sandbox.run("flynn", "-a", "controller", "env").out


def test_a_push_with_an_unknown_key_or_to_no_app_is_refused(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "example"
    stranger = sandbox.directory / "stranger"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", stranger], check=True)
    ssh = f"ssh -o IdentitiesOnly=yes -i {stranger} -o StrictHostKeyChecking=accept-new -o UserKnownHostsFile=/dev/null"
    refused = sandbox.try_run("git", "push", "flynn", "master", cwd=folder, environment={"GIT_SSH_COMMAND": ssh})
    assert refused.status != 0
    assert "ermission denied" in refused.err
    url = sandbox.run("git", "remote", "get-url", "flynn", cwd=folder).out.strip().replace("example", "nosuch")
    missing = sandbox.try_run("git", "push", url, "master", cwd=folder)
    assert missing.status != 0
    assert "nosuch" in missing.err
    assert "Traceback" not in missing.err


def test_a_push_that_cannot_be_built_says_why_and_deploys_nothing(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "unbuildable"
    folder.mkdir()
    (folder / "notes.txt").write_text("nothing to detect\n")
    sandbox.run("git", "init", "-q", "-b", "main", cwd=folder)
    commit(sandbox, folder, "Nothing")
    sandbox.run("flynn", "create", "unbuildable", cwd=folder)
    undetected = sandbox.try_run("git", "push", "flynn", "main", cwd=folder)
    assert undetected.status != 0
    assert "package.json" in undetected.err, undetected.err
    (folder / "index.html").write_text("<html></html>")
    (folder / "Procfile").write_text("this is no procfile\n")
    commit(sandbox, folder, "A bad Procfile")
    unparsed = sandbox.try_run("git", "push", "flynn", "main", cwd=folder)
    assert unparsed.status != 0
    assert "Procfile" in unparsed.err, unparsed.err
    assert "v1" not in sandbox.run("flynn", "release", cwd=folder).out
    sandbox.run("flynn", "delete", "-y", cwd=folder)


def test_env_release_rollback_log_and_delete(sandbox: Sandbox) -> None:
    folder = sandbox.directory / "flask"
    sandbox.run("flynn", "env", "set", "COLOUR=green", cwd=folder)
    assert sandbox.run("flynn", "env", "get", "COLOUR", cwd=folder).out == "green\n"
    assert sandbox.try_run("flynn", "run", "printenv", "COLOUR", cwd=folder).out == "green\n"
    sandbox.run("flynn", "release", "rollback", "-y", cwd=folder)
    assert "COLOUR" not in sandbox.run("flynn", "env", cwd=folder).out
    wait_until("it serves", lambda: sandbox.http_status("flask.flynn.test") == 200)
    job = re.search(r"^(\S+)\s+web", sandbox.run("flynn", "ps", cwd=folder).out, re.MULTILINE)
    assert job is not None
    sandbox.run("flynn", "kill", job[1], cwd=folder)
    wait_until("it serves again", lambda: sandbox.http_status("flask.flynn.test") == 200)


def test_down_leaves_nothing_and_up_brings_the_app_back(installation: Installation) -> None:
    sandbox = installation.sandbox
    down = sandbox.make("down")
    assert down.status == 0, down.text
    after = network_state(sandbox.name)
    for what, before in installation.network_before.items():
        assert after[what] == before, what
    left = host_state([sandbox.directory.name, sandbox.name])
    for what, before in installation.host_before.items():
        assert left[what] == before, what
    up = sandbox.make("up")
    assert up.status == 0, up.text
    wait_until("the app serves without a push", lambda: sandbox.http_status("www.example.test") == 200, 60)
    assert "Hullo" in sandbox.curl("www.example.test").out
    wait_until("all three are back", lambda: len(jobs_of(sandbox, "example")) == 3, 30)


def test_kill_9_of_everything_and_up_again(installation: Installation) -> None:
    """Power cut without the disk: all of ours dies at once, then one command brings all back."""
    sandbox = installation.sandbox
    pids = [int((sandbox.run_dir / name).read_text()) for name in ("hostd.pid", "spawner.pid")]
    for pid in pids:
        os.kill(pid, signal.SIGKILL)
    up = sandbox.make("up")
    assert up.status == 0, up.text
    wait_until("the app serves", lambda: sandbox.http_status("www.example.test") == 200, 60)


def test_up_says_so_when_port_80_is_taken(installation: Installation) -> None:
    sandbox = installation.sandbox
    assert sandbox.make("down").status == 0
    holder = sandbox.start("/usr/bin/python3", "-m", "http.server", "80")
    try:
        wait_until("somebody holds port 80", lambda: ":80 " in sandbox.run("ss", "-Hltn").out)
        refused = sandbox.make("up")
        assert refused.status != 0
        assert re.search(r"^Running preflight checks .* FAILED$", refused.out, re.MULTILINE)
        assert re.search(r"\b80\b", refused.err)
        assert str(sandbox.up_log) in refused.err
        assert "Traceback" not in refused.text
    finally:
        holder.kill()
        holder.wait()
    assert sandbox.make("down").status == 0
    assert network_state(sandbox.name)["nft"] == installation.network_before["nft"]
    assert shutil.which("hostd", path=str(sandbox.bin))
