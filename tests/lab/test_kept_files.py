"""A deploy does not lose a SQLite file or uploads, and the printed command moves them to a volume under writes."""

from __future__ import annotations

import json
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.pushed_app import PushedApp
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.registry import open_registry

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
SERVER = """import http.server, os, pathlib, sqlite3
assert not (os.path.exists("/mnt/files") and os.getenv("REFUSES_VOLUME"))
db = sqlite3.connect("notes.db", isolation_level=None)
db.executescript("pragma journal_mode=wal; create table if not exists notes (name)")
pathlib.Path("uploads").mkdir(exist_ok=True)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.path.startswith("/add/"):
            db.execute("insert into notes values (?)", [self.path[5:]])
            pathlib.Path("uploads", self.path[5:]).write_text("x")
        names = {name for name, in db.execute("select name from notes")} & set(os.listdir("uploads"))
        self.send_response(200); self.end_headers(); self.wfile.write(" ".join(names).encode())
http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
FILES = {"requirements.txt": "", "Procfile": "web: python app.py\n", "app.py": SERVER}
PUSH_AGAIN = "echo >> app.py && git commit -qam Again && git push flynn main"


@pytest.mark.cluster
def test_no_acknowledged_write_is_lost_on_the_way_to_a_volume(node: Machine) -> None:
    app = PushedApp(node, "notes", FILES)
    assert "flynn -a notes volume keep /app/notes.db" in app.shell("git push flynn main").text
    acknowledged, is_done = set(app.page("add/first").split()), threading.Event()
    refusal = app.shell(PUSH_AGAIN, 1)
    assert "DISPOSABLE_PATHS='/app/notes.db /app/uploads/'" in refusal.text

    def write() -> None:
        for number in range(100_000):
            if is_done.wait(0.05):
                return
            if (result := node.try_run(*app.curl(f"add/{number}"))).status == 0 and str(number) in result.out.split():
                acknowledged.add(str(number))

    with ThreadPoolExecutor() as pool:
        writer = pool.submit(write)
        try:
            wait_until("the writer has begun", lambda: len(acknowledged) > 3)
            assert "Application deployed" in app.fix(refusal).text
        finally:
            is_done.set()
    writer.result()
    assert acknowledged <= set(app.page().split())
    app.shell("flynn release rollback v1 -y")
    assert acknowledged <= set(app.page().split())
    assert "first" in app.shell("flynn run ls uploads/").out
    app.shell("flynn exec web -- sh -c 'cp notes.db new && mv new notes.db'")
    advice = app.shell("flynn env set A=1", 1).text
    # `volume keep` cannot help an app that replaces the link, so the operator has to copy the file.
    assert ("/app/notes.db" in advice, "flynn exec" in advice, "volume keep /" in advice) == (True, True, False), advice


def test_app_continues_with_its_files_if_the_move_fails_and_may_declare_them_disposable(node: Machine) -> None:
    app = PushedApp(node, "scratch", FILES)
    app.shell("flynn env set REFUSES_VOLUME=1 && git push flynn main")
    app.page("add/first")
    assert "AssertionError" in app.shell("flynn volume keep /app/notes.db /app/uploads/", 1).text
    assert set(app.page("add/second").split()) == {"first", "second"}
    later = "mkdir -p .profile.d && id | tee settings.json .profile.d/zz && cp notes.db /tmp/a && chmod 777 app.py"
    app.shell(f'flynn exec web -- sh -c "{later}"')
    refusal = app.shell("flynn env set A=1", 1).text
    assert "DISPOSABLE_PATHS='/app/notes.db /app/uploads/ /tmp/a'" in refusal
    assert "A deploy discards /app/settings.json, which" in refusal
    assert "Unexpected code: scratch has written /app/.profile.d/zz." in refusal
    assert "it is code" in app.shell("flynn volume keep /app/.profile.d/zz", 64).text
    for command in (
        "flynn env set A=1 --discard-files",
        PUSH_AGAIN + " -o discard-files",
        "flynn deploy --discard-files",
    ):
        app.page("add/third")
        app.shell(command)
        assert app.page() == ""
    app.shell("flynn env set A=2", 1)
    app.shell("flynn env set DISPOSABLE_PATHS='/app /tmp'")
    assert "overlaps" in app.shell("flynn volume keep /app", 64).text


def test_paused_job_is_not_replaced_during_a_slow_copy(node: Machine) -> None:
    app = PushedApp(node, "large", FILES)
    app.shell("git push flynn main && flynn env set DISPOSABLE_PATHS=/app && flynn limit set web stop-timeout=1")
    app.shell("flynn healthcheck set web --down-timeout 1")
    app.page("add/first")
    app.shell(
        "flynn exec web -- sh -c 'truncate -s 900M uploads/large && mkdir my\\ data && cp notes.db my\\ data/a.db'"
    )
    refusal = app.shell("flynn env unset DISPOSABLE_PATHS", 1)
    assert "volume keep '/app/my data/a.db' /app/notes.db /app/uploads/" in refusal.text
    app.shell("flynn volume keep '/app/my data/a.db' /app/notes.db /app/uploads /app/later")
    assert app.page() == "first"
    app.shell("flynn exec web -- test -d later -a -f 'my data/a.db' && flynn env unset DISPOSABLE_PATHS")


def retained_job_ids(app: PushedApp) -> list[str]:
    return [record["job_id"] for record in json.loads(app.shell("flynn volume retained --json").out)]


def serving_job_id(app: PushedApp, *, other_than: str = "") -> str:
    def find() -> str:
        jobs = json.loads(app.shell("flynn ps --json").out)
        return next((job["id"] for job in jobs if job["state"] == "up" and job["id"] != other_than), "")

    return wait_until("a job serves", find, 120)


def test_crashed_app_gets_its_files_back_and_a_purge_removes_them(node: Machine) -> None:
    app = PushedApp(node, "crashing", FILES | {"uploads/logo": "x"})
    app.shell("git push flynn main")
    app.page("add/first")
    app.shell("flynn exec web -- truncate -s 9M large")
    job_id = serving_job_id(app)
    node.run("sh", "-c", "kill -9 $(cat /run/hostd/hostd.pid)")  # The next hostd has not started this job.
    wait_until("hostd is back", lambda: node.try_run("flynn", "-a", "crashing", "exec", "web", "true").status == 0, 120)
    node.try_run("flynn", "-a", "crashing", "exec", "web", "--", "sh", "-c", "kill -9 -1")
    serving_job_id(app, other_than=job_id)
    assert app.page() == ""

    app.shell(f"mkdir /root/saved && flynn cp {job_id}:/app/notes.db /root/saved && flynn cp {job_id}:/app /root/saved")
    query = "import sqlite3, sys; print(*sqlite3.connect(sys.argv[1]).execute('select name from notes').fetchone())"
    for path in ("/root/saved/notes.db", "/root/saved/app/notes.db"):
        assert node.run("python3", "-c", query, path).strip() == "first"
    app.shell("head -c 9M /dev/zero | cmp - /root/saved/app/large")
    assert "not among" in app.shell(f"flynn volume keep --from {job_id} /app/other.db --discard-files", 1).text
    app.shell(f"flynn volume keep --from {job_id} /app/notes.db /app/uploads/")
    assert app.page() == "first"
    assert app.shell("flynn exec web -- ls uploads/").out.split() == ["first", "logo"]

    app.shell("flynn delete -y --with-volumes && flynn trash purge crashing -y")
    wait_until("the files are gone", lambda: "crashing" not in node.run("ls", "/var/lib/hostd/retained"), 180)


DATABASES = ("/files/3/17003", "/files/9/notes.db", "/tmp/sessions/page.html")
DOCKERFILE = """FROM {image}
COPY seed /seed
RUN mkdir -p /www /tmp/sessions && echo Hello >/www/index.html && for n in $(seq 0 9); do mkdir -p /files/$n; done
RUN rm /bin/sh
EXPOSE 8000
CMD ["httpd", "-f", "-p", "8000", "-h", "/www"]
"""
WRITE_FILES = 'BEGIN { for (n = 0; n < 100000; n++) { f = "/files/" n % 10 "/f" n; print n >f; close(f) } }'


def test_three_databases_among_100000_files_are_found_and_retained_without_a_shell(lab: Lab, node: Machine) -> None:
    with open_registry(lab.gateway) as registry:
        node.run("flynn", "registry", "add", registry.address, "--insecure")
        app = PushedApp(node, "crowded", {"Dockerfile": DOCKERFILE.format(image=registry.add("tiny"))})
        app.shell("""python3 -c 'import sqlite3; sqlite3.connect("seed").execute("create table notes (name)")'""")
        app.shell("git add . && git commit -qm Seed && git push flynn main")
    assert node.try_run("flynn", "-a", "crowded", "exec", "web", "--", "/bin/sh", "-c", "true").status

    def write_files(job_id: str) -> None:
        node.run("hostd", "exec", job_id, "--", "awk", WRITE_FILES, timeout_s=300)
        for path in DATABASES:
            node.run("hostd", "exec", job_id, "--", "cp", "/seed", path)

    job_id = ""
    for ending in ("flynn kill {job}", "flynn restart", "flynn sleep enable --after 10s"):
        job_id = serving_job_id(app, other_than=job_id)
        write_files(job_id)
        refusal = app.shell("flynn env set A=1", 1).text
        assert f"has written to {', '.join(DATABASES)}, which no volume keeps" in refusal
        assert "and 99997 more" in refusal
        assert "volume keep /" not in refusal  # It needs a shell.
        app.shell(ending.format(job=job_id))
        wait_until("the files are retained", lambda: job_id in retained_job_ids(app), 180)  # noqa: B023
        for path in DATABASES:
            app.shell(f"flynn cp {job_id}:{path} /root/copy && cmp seed /root/copy && rm /root/copy")
