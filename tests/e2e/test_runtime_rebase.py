"""On a real node, `hostd rebase` replaces real releases of Node.js and Python under built apps.

A build always gets the newest release that its app allows. So each app is first built for an exact older version, and
then for the whole line. Root then deploys the second slug with the first runtime, as if that had been the newest.
"""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, TypeVar

import pytest
from msgspec.structs import replace

from controller.admin import rootcommand
from controller.model.releases import Release
from controller.state.store import ControllerStore, new_id
from vagrant.lab.apps import commit
from vagrant.lab.sandbox import Sandbox

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.needs_root,
    pytest.mark.slow,
    pytest.mark.timeout(1200),
    pytest.mark.usefixtures("registered_key"),
]

T = TypeVar("T")
OLD_NODE = "24.11.0"
OLD_PYTHON = "3.12.8"
SERVER_JS = """
const body = JSON.stringify({version: process.versions.node, path: process.execPath})
require('http').createServer((_, response) => response.end(body)).listen(process.env.PORT)
"""
SERVER_PY = """
import http.server, json, os, platform, sqlite3, ssl, sys, zlib

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):  # The path is empty, or has the database of an earlier response.
        database = sqlite3.connect(":memory:")
        if self.path == "/":
            database.executescript("CREATE TABLE t (name); CREATE INDEX i ON t (lower(name)); INSERT INTO t SELECT 'É'")
        else:
            database.deserialize(zlib.decompress(bytes.fromhex(self.path[1:])))
        queries = ["SELECT lower('É')", "SELECT count(*) FROM t INDEXED BY i WHERE lower(name) = lower('É')"]
        body = {
            "version": platform.python_version(),
            "path": os.path.realpath(sys.executable),
            "answers": [database.execute(query).fetchone()[0] for query in [*queries, "PRAGMA integrity_check"]],
            "database": zlib.compress(database.serialize()).hex(),
        }
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())

http.server.HTTPServer(("", int(os.environ["PORT"])), Handler).serve_forever()
"""
PYTHON_FILES = {"requirements.txt": "", "server.py": SERVER_PY, "Procfile": "web: python server.py"}
IMPORTS = "import argparse, asyncio, decimal, email.message, http.server, logging, sqlite3, ssl, sysconfig, unittest"
RECORDING_SETUP_PY = """
import pathlib, setuptools
record = pathlib.Path("/app/.hostd/conda-python/conda-meta/libsqlite-3.51.1-0.json")
record.parent.mkdir(parents=True, exist_ok=True)
record.write_text('{"depends": ["icu >=78"]}')
setuptools.setup(name="recorder")
"""
COPYING_SETUP_PY = """
import setuptools, subprocess, sys
subprocess.check_call([sys.executable, "-m", "venv", "--copies", "--without-pip", "/app/copied"])
setuptools.setup(name="copier")
"""


class RuntimeApp:
    """An app whose page is a JSON object."""

    def __init__(self, sandbox: Sandbox, name: str) -> None:
        self.sandbox = sandbox
        self.name = name
        self.directory = sandbox.directory / name
        sandbox.run("git", "init", "-q", "-b", "main", str(self.directory))
        self.flynn("create", name)

    def flynn(self, *arguments: str) -> str:
        return self.sandbox.run("flynn", *arguments, cwd=self.directory).text

    def push(self, files: Mapping[str, str], *options: str) -> Release:
        for name, text in files.items():
            (self.directory / name).parent.mkdir(parents=True, exist_ok=True)
            (self.directory / name).write_text(text)
        commit(self.sandbox, self.directory, "Change")
        self.sandbox.run("git", "push", *options, "flynn", "main", cwd=self.directory)
        return self.release()

    def page(self, path: str = "") -> dict[str, Any]:
        return dict(json.loads(self.sandbox.curl(f"{self.name}.flynn.test", f"/{path}").out))

    def rebase(self) -> str:
        return self.sandbox.run("hostd", "rebase", "--app", self.name).out

    def as_root(self, action: Callable[[ControllerStore], Awaitable[T]]) -> T:
        async def run() -> T:
            async with rootcommand.connect(self.sandbox.run_dir) as clients:
                return await action(ControllerStore(clients.store))

        return asyncio.run(run())

    def release(self) -> Release:
        app = self.as_root(lambda store: store.app(self.name))
        return self.as_root(lambda store: store.release(app.id, app.release_id))

    def deploy_artifacts(self, *artifact_ids: str) -> None:
        copy = replace(self.release(), id=new_id(), artifact_ids=artifact_ids)
        release = self.as_root(lambda store: store.create_release(copy))
        self.flynn("release", "rollback", "-y", f"v{release.number}")

    def take_runtime_of(self, release: Release) -> None:
        self.deploy_artifacts(*release.artifact_ids[:-1], self.release().artifact_ids[-1])


def node_files(version_range: str, **fields: object) -> dict[str, str]:
    package = {"engines": {"node": version_range}, "scripts": {"start": "node server.js"}, **fields}
    return {"package.json": json.dumps(package), "server.js": SERVER_JS}


def test_node_moves_within_its_line_unless_the_app_keeps_another(sandbox: Sandbox) -> None:
    app = RuntimeApp(sandbox, "node")
    pinned = app.push(node_files(OLD_NODE))
    old_page = app.page()
    assert f"node {OLD_NODE} stays: the app asks for version {OLD_NODE}" in app.rebase()
    assert app.release().id == pinned.id

    built = app.push(node_files("24.x"))
    newest = app.page()["version"]
    app.take_runtime_of(pinned)
    assert app.page() == old_page
    assert f"node {OLD_NODE} to {newest}: updated\n" in app.rebase()
    assert app.page() == {"version": newest, "path": old_page["path"]}
    assert (app.release().reason, app.release().artifact_ids[-1]) == ("patched node", built.artifact_ids[-1])
    assert app.rebase() == f"node: its stack is up to date\nnode: node {newest}: up to date\n"
    app.flynn("release", "rollback", "-y")
    assert app.page() == old_page

    # npm itself runs on the layer, but its scripts find the dependency first.
    app.push(node_files("24.x", dependencies={"node": OLD_NODE}) | {"Procfile": "web: npm start"})
    assert "in the release, but the app runs another copy: /app/node_modules/node/bin/node\n" in app.rebase()
    app.take_runtime_of(pinned)
    assert f"node {OLD_NODE} stays: the app's scripts run its own /app/node_modules/.bin/node" in app.rebase()
    assert app.page()["version"] == OLD_NODE


def pretend_slug_of_1_1_0_with_icu(app: RuntimeApp) -> None:
    """Deploy a slug with the metadata of 1.1.0, and with the record that conda wrote for an SQLite with ICU."""
    files = {"requirements.txt": "./recorder", "recorder/setup.py": RECORDING_SETUP_PY}
    stack_id, slug_id = app.push(PYTHON_FILES | files).artifact_ids
    slug = app.as_root(lambda store: store.artifact(slug_id))
    choices = json.loads(slug.meta["build.choices"])
    del choices["has_sqlite_icu"]
    old_slug = replace(slug, id=new_id(), meta=slug.meta | {"build.choices": json.dumps(choices)})
    app.as_root(lambda store: store.create_artifact(old_slug))
    app.deploy_artifacts(stack_id, old_slug.id)


@pytest.mark.parametrize("has_icu", [False, True])
def test_python_moves_within_its_line_and_keeps_its_kind_of_sqlite(sandbox: Sandbox, has_icu: bool) -> None:
    app = RuntimeApp(sandbox, "icu" if has_icu else "plain")
    if has_icu:
        pretend_slug_of_1_1_0_with_icu(app)
        assert "python stays: it is inside a slug from hostd 1.1.0 or older; build the app again" in app.rebase()
    pinned = app.push(PYTHON_FILES | {".python-version": OLD_PYTHON})
    old_page = app.page()
    database = old_page["database"]
    assert (old_page["version"], old_page["answers"]) == (OLD_PYTHON, ["é" if has_icu else "É", 1, "ok"])
    assert f"python {OLD_PYTHON} stays: the app asks for version {OLD_PYTHON}" in app.rebase()

    app.push({".python-version": "3.12"})
    new_page = app.page(database)
    assert new_page == old_page | {"version": new_page["version"]}
    app.take_runtime_of(pinned)
    assert f"python {OLD_PYTHON} to {new_page['version']}: updated\n" in app.rebase()
    assert app.page(database) == new_page

    # A new job has not yet rewritten any bytecode. Python names the source of each module that it had to compile.
    loaded = app.flynn("run", "--", "sh", "-c", f"python -Bvc '{IMPORTS}' 2>&1 | grep -o 'code object from.*'")
    assert "argparse.cpython-312.pyc" in loaded
    assert not re.findall(r"\S+\.py\b", loaded)
    app.flynn("release", "rollback", "-y")
    assert app.page(database) == old_page


def test_python_stays_under_a_virtual_environment_with_copies(sandbox: Sandbox) -> None:
    app = RuntimeApp(sandbox, "copies")
    pinned = app.push(PYTHON_FILES | {".python-version": OLD_PYTHON})
    files = {
        ".python-version": "3.12",
        "requirements.txt": "./copier",
        "copier/setup.py": COPYING_SETUP_PY,
        "Procfile": "web: copied/bin/python server.py",
    }
    app.push(files)
    assert "in the release, but the app runs another copy: /app/copied/bin/python\n" in app.rebase()
    app.flynn("scale", "web=0")  # The copied interpreter need not work with another release's library.
    app.take_runtime_of(pinned)
    assert f"python {OLD_PYTHON} stays: the app has its own copy in /app/copied/bin/" in app.rebase()
