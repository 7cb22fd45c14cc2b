"""A shop on a real node, for rollbacks with data."""

from __future__ import annotations

import json
import subprocess
import threading
from pathlib import Path
from typing import Any

from tests.e2e.support import jobs_of, kill_main_process
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import Sandbox

APP = """
import os, sys, time
from wsgiref.simple_server import make_server
import pg8000.native
from urllib.parse import urlsplit

def run(sql):
    for url in (urlsplit(os.environ[name]) for name in ("DATABASE_URL", "OWN_URL")):
        with pg8000.native.Connection(url.username, url.hostname, url.path[1:], url.port, url.password) as db:
            yield db.run(sql)

def app(environ, start):
    rows = list(run("INSERT INTO t (id) VALUES (0)" if environ["PATH_INFO"] == "/write" else {query!r}))
    start("200 OK", [])
    return [f"{version} {{rows}}".encode()]

if sys.argv[1:]:
    list(run({migration!r}))
    sys.exit({status})
time.sleep(3)  # This keeps the rollback waiting after its switch.
make_server("", int(os.environ["PORT"]), app).serve_forever()
"""


class DeployedShop:
    """An app whose page shows its version, and the result of a query in each of its two databases."""

    def __init__(self, sandbox: Sandbox, source: Path) -> None:
        (source / "requirements.txt").write_text("pg8000==1.31.8\n")
        (source / "Procfile").write_text("web: python app.py\nrelease: python app.py migrate\n")
        self.sandbox, self.directory = sandbox, new_app(sandbox, "shop", source, "main")

    def flynn(self, *args: str) -> str:
        return self.sandbox.run("flynn", *args, cwd=self.directory, timeout_s=600).out

    def push(self, version: str, query: str, migration: str, status: int = 0) -> str:
        code = APP.format(version=version, query=query, migration=migration, status=status)
        (self.directory / "app.py").write_text(code)
        commit(self.sandbox, self.directory, version)
        result = self.sandbox.try_run("git", "push", "flynn", "main", cwd=self.directory, timeout_s=600)
        assert bool(result.status) == bool(status), result.text
        return result.text

    def page(self, path: str = "/") -> str:
        return self.sandbox.curl("shop.flynn.test", path).out

    def wait_for_backups(self) -> None:
        def has_backups() -> bool:
            reports = (self.flynn("pg", "backups", "--json", "-r", name) for name in ("DATABASE_URL", "OWN_URL"))
            return all(json.loads(report)["backups"] for report in reports)

        wait_until("both servers have a backup", has_backups, 180)

    def roll_back(self, *kill_after: str) -> str:
        """Roll back, and kill the controller after each of these lines of output."""
        command, pending, text = ("flynn", "release", "rollback", "--with-data", "-y"), list(kill_after), ""
        streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
        controller = jobs_of(self.sandbox, "controller")[0]  # A lookup is too slow to hit a short step.
        with self.sandbox.start(*command, cwd=self.directory, **streams) as process:
            assert process.stdout is not None
            watchdog = threading.Timer(400, process.kill)
            watchdog.start()
            for line in process.stdout:
                text += line
                print(line, end="", flush=True)
                if pending and line.startswith(pending[0]):
                    pending.pop(0)
                    kill_main_process(controller)
                elif line.startswith("Resuming"):
                    controller = jobs_of(self.sandbox, "controller")[0]
            watchdog.cancel()
        assert (process.returncode, pending) == (0, []), text
        return text
