"""A deploy does not lose a SQLite file or uploads, and the printed command moves them to a volume under writes."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.pushed_app import PushedApp
from tests.support.waiting import wait_until
from vagrant.lab.machine import Machine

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
    later = "mkdir -p notes/a/b && touch -d '+5 minutes' notes/a/b/text settings.json && touch generated.js /tmp/a.db"
    app.shell(f'flynn exec web -- sh -c "{later}"')
    paths = "/app/notes.db /app/notes/ /app/settings.json /app/uploads/ /tmp/a.db"
    assert f"DISPOSABLE_PATHS='{paths}'" in app.shell("flynn env set A=1", 1).text
    app.shell("flynn env set DISPOSABLE_PATHS='/app /tmp'")
    assert app.page() == ""
    assert "overlaps" in app.shell("flynn volume keep /app", 64).text


def test_paused_job_is_not_replaced_during_a_slow_copy(node: Machine) -> None:
    app = PushedApp(node, "large", FILES)
    app.shell("git push flynn main && flynn env set DISPOSABLE_PATHS=/app && flynn limit set web stop-timeout=1")
    app.shell("flynn healthcheck set web --down-timeout 1")
    app.page("add/first")
    app.shell("flynn exec web -- sh -c 'truncate -s 900M uploads/large && mkdir my\\ data && id >my\\ data/a.db'")
    refusal = app.shell("flynn env unset DISPOSABLE_PATHS", 1)
    assert "volume keep '/app/my data/a.db' /app/notes.db /app/uploads/" in refusal.text
    app.shell("flynn volume keep '/app/my data/a.db' /app/notes.db /app/uploads /app/later")
    assert app.page() == "first"
    app.shell("flynn exec web -- test -d later -a -f 'my data/a.db' && flynn env unset DISPOSABLE_PATHS")
