"""A broken push over a working app: the old release serves on, and whoever pushed hears why."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import pytest

from tests.e2e.test_faults import DOMAIN, Faulty
from tests.e2e.test_walkthrough import Client
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.timeout(900)]

GUNICORN = {
    "requirements.txt": "gunicorn==27.0.1\n",
    "Procfile": "web: gunicorn --workers 2 app:app\n",
    "app.py": "def app(environ, start):\n    start('200 OK', [])\n    return [b'fine']\n",
}
LAZY = GUNICORN | {
    "app.py": "def app(environ, start):\n    import page\n    start('200 OK', [])\n    return [page.text]\n",
    "page.py": "text = b'fine'\n",
}
NODE = {
    "package.json": '{"name": "faulty", "version": "1.0.0"}\n',
    "Procfile": "web: node server.js\n",
    "server.js": "require('http').createServer((_, answer) => answer.end('fine')).listen(process.env.PORT);\n",
}


@pytest.fixture
def app(sandbox: Sandbox) -> Iterator[Faulty]:
    made = Faulty(sandbox)
    made.create()
    yield made
    made.remove()


def push(app: Faulty, files: Mapping[str, str]) -> str:
    """Push these files and return what git says; empty if it was taken."""
    for name, text in files.items():
        (app.folder / name).write_text(text)
    commit(app.lab, app.folder, "Another version")
    done = app.push()
    return done.text if done.status else ""


@pytest.mark.parametrize(
    ("good", "file", "fault", "reason", "share_lost_max"),
    [
        (GUNICORN, "app.py", "import nosuch\n", "No module named 'nosuch'", 0),
        (LAZY, "page.py", "import nosuch\n", "No module named 'nosuch'", 0),
        # for that second it serves beside the old ones, and what it has in hand dies with it
        (NODE, "server.js", "setTimeout(() => { throw new Error('no database'); }, 1000);\n", "no database", 0.01),
    ],
    ids=[
        "its port is open, its workers do not load",
        "it answers every page with 500",
        "it ends a second after it has come up",
    ],
)
def test_the_old_release_serves_on_while_a_broken_one_is_refused(
    app: Faulty, good: Mapping[str, str], file: str, fault: str, reason: str, share_lost_max: float
) -> None:
    assert push(app, good) == ""
    wait_until("it serves", lambda: app.page() == "fine")
    with Client(app.lab, DOMAIN) as client:
        refused = push(app, {file: fault + good[file]})
    assert reason in refused
    assert "Application deployed" not in refused
    answers = {code: count for code, count in client.codes.items() if code.isdigit() or "error" in code}
    lost = sum(count for code, count in answers.items() if code != "200")
    assert lost <= share_lost_max * sum(answers.values()), client.codes
    assert app.page() == "fine"
