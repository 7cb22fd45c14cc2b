"""When a push is broken, the old release keeps serving and `git push` shows the reason."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

import pytest

from tests.e2e.support import DOMAIN, VersionedApp
from tests.support.http_load import HttpLoad
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]

GUNICORN_APP = {
    "requirements.txt": "gunicorn==27.0.1\n",
    "Procfile": "web: gunicorn --workers 2 app:app\n",
    "app.py": "def app(environ, start):\n    start('200 OK', [])\n    return [b'fine']\n",
}
LAZY_IMPORT_APP = GUNICORN_APP | {
    "app.py": "def app(environ, start):\n    import page\n    start('200 OK', [])\n    return [page.text]\n",
    "page.py": "text = b'fine'\n",
}
NODEJS_APP = {
    "package.json": '{"name": "faulty", "version": "1.0.0"}\n',
    "Procfile": "web: node server.js\n",
    "server.js": "require('http').createServer((_, res) => res.end('fine')).listen(process.env.PORT);\n",
}


@pytest.fixture
def empty_app(sandbox: Sandbox) -> Iterator[VersionedApp]:
    app = VersionedApp(sandbox)
    app.create_empty()
    yield app
    app.remove()


def push(app: VersionedApp, files: Mapping[str, str]) -> str:
    """Commit and push these files. Return git's output if the push was rejected, or else an empty string."""
    for name, text in files.items():
        (app.directory / name).write_text(text)
    commit(app.sandbox, app.directory, "Another version")
    result = app.push()
    return result.text if result.status else ""


@pytest.mark.parametrize(
    ("working_files", "file", "fault", "reason", "max_failure_ratio"),
    [
        (GUNICORN_APP, "app.py", "import nosuch\n", "No module named 'nosuch'", 0),
        # This release receives traffic for one second, and the requests in flight fail when it crashes.
        (
            NODEJS_APP,
            "server.js",
            "setTimeout(() => { throw new Error('no database'); }, 1000);\n",
            "no database",
            0.01,
        ),
    ],
    ids=[
        "workers-fail-to-load",
        "crashes-after-one-second",
    ],
)
def test_broken_release_is_rejected_and_old_release_keeps_serving(
    empty_app: VersionedApp,
    working_files: Mapping[str, str],
    file: str,
    fault: str,
    reason: str,
    max_failure_ratio: float,
) -> None:
    app = empty_app
    assert push(app, working_files) == ""
    app.sandbox.run("flynn", "scale", "web=2", cwd=app.directory)
    wait_until("the app serves", lambda: app.page() == "fine")
    with HttpLoad(app.sandbox, DOMAIN) as client:
        push_output = push(app, {file: fault + working_files[file]})
    assert reason in push_output
    assert "Application deployed" not in push_output
    counts = {code: count for code, count in client.codes.items() if code.isdigit() or "error" in code}
    failure_count = sum(count for code, count in counts.items() if code != "200")
    assert failure_count <= max_failure_ratio * sum(counts.values()), client.codes
    assert app.page() == "fine"


def test_push_is_reported_as_deployed_only_after_the_app_answered(empty_app: VersionedApp) -> None:
    app = empty_app
    output = push(app, {"requirements.txt": "", "app.py": "", "Procfile": "release: true\n"})
    assert output, "a push without a process type was accepted"

    (app.directory / "Procfile").write_text("worker: sleep 600\n")
    commit(app.sandbox, app.directory, "Add a worker")
    result = app.push()
    assert result.status == 0
    assert "flynn scale worker=1" in result.text
    assert "Application deployed" not in result.text
    app.sandbox.run("flynn", "scale", "worker=1", cwd=app.directory)

    procfile = GUNICORN_APP["Procfile"] + "worker: sleep 600\n"
    output = push(app, LAZY_IMPORT_APP | {"Procfile": procfile, "page.py": "import nosuch\n"})
    assert "500 Internal Server Error" in output
    assert "Application deployed" not in output

    (app.directory / "page.py").write_text(LAZY_IMPORT_APP["page.py"])
    commit(app.sandbox, app.directory, "Fix the page")
    assert "200 OK" in app.push().text.partition("Application deployed")[2]
    app.check_serves("fine")


def test_fixed_port_is_detected_by_the_first_push_and_kept(empty_app: VersionedApp) -> None:
    app = empty_app
    app.sandbox.run("flynn", "deployment", "timeout", "3600", cwd=app.directory)  # The push must not wait for it.
    server = NODEJS_APP["server.js"].replace("process.env.PORT", "3000")
    assert push(app, NODEJS_APP | {"server.js": server}) == ""
    wait_until("the app serves", lambda: app.page() == "fine")
    app.sandbox.run("flynn", "env", "set", "A=b", cwd=app.directory)
    assert push(app, {"server.js": server.replace("fine", "again")}) == ""
    wait_until("the new version serves", lambda: app.page() == "again")
