"""A node of release 1.1.0 is updated to this code while a push and a `compose up` are running their migrations.

A node tells versions apart by their files, so `make up` in this checkout is an update even if `VERSION` is the same.
"""

from __future__ import annotations

import json
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import msgspec
import pytest

from controller.model.changes import Change
from tests.lab.database_failover import BUILD_TIMEOUT_S, install_release
from tests.lab.snapshots import up_jobs
from tests.lab.update_support import assert_cluster_runs, versions
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine
from vagrant.lab.registry import open_registry
from vagrant.lab.sandbox import ROOT

pytestmark = [
    pytest.mark.needs_root,
    pytest.mark.e2e,
    pytest.mark.slow,
    pytest.mark.campaign,
    pytest.mark.timeout(3600),
]

CHANGE_TIMEOUT_S = 600
APPS = ("blog", "shop-web", "shop-admin")
COMPOSE_FILE = """
services:
  migrate: {build: ., command: sh /migrate.sh shop}
  web: &server
    build: .
    ports: ["8001:8080"]
    depends_on: {migrate: {condition: service_completed_successfully}}
  admin: {<<: *server, ports: ["8002:8080"]}
"""
PROCFILE = "web: httpd -f -p $PORT -h /www\nrelease: sh /migrate.sh blog\n"
NEW_APP_JSON = '{"cron": [{"command": "true", "schedule": "@yearly"}]}'
CREATE_BLOG_SCRIPT = """
ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519
git init -q -b main
flynn key-add
flynn create blog
"""
PUSH_SCRIPT = """
export EMAIL=me@lab.test GIT_SSH_COMMAND='ssh -o StrictHostKeyChecking=accept-new'
git add .
git commit -q -m Change
git push flynn main
"""


@dataclass
class Migrations:
    """Each migration of new code requests its name from `url`. It gets the response once `may_end` is set."""

    url: str = ""
    started: list[str] = field(default_factory=list)
    may_end: threading.Event = field(default_factory=threading.Event)


@contextmanager
def held_migrations(host: str) -> Iterator[Migrations]:
    migrations = Migrations()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            migrations.started.append(self.path.removeprefix("/"))
            migrations.may_end.wait()
            self.send_response(200)
            self.end_headers()

    with ThreadingHTTPServer((host, 0), Handler) as server:
        migrations.url = f"http://{host}:{server.server_port}"
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield migrations
        finally:
            migrations.may_end.set()
            server.shutdown()


def write_code(node: Machine, image: str, *, page: str, migration: str) -> None:
    """Write the sources of the app `blog` and of the project `shop`."""
    shared_files = {
        "Dockerfile": f"FROM {image}\nCOPY migrate.sh /\nCOPY index.html /www/\n",
        "index.html": page,
        "migrate.sh": migration,
    }
    for directory, own_files in {"blog": {"Procfile": PROCFILE}, "shop": {"compose.yaml": COMPOSE_FILE}}.items():
        for name, text in (shared_files | own_files).items():
            write_file(node, f"{directory}/{name}", text)


def write_file(node: Machine, path: str, text: str) -> None:
    node.run("install", "-D", "/dev/stdin", f"/root/{path}", stdin=text)


def pages(node: Machine) -> list[str]:
    return [node.run("curl", "-sS", "-H", f"Host: {app}.flynn.test", "http://127.0.0.1") for app in APPS]


def running_changes(node: Machine) -> list[Change]:
    changes = msgspec.json.decode(node.run("flynn", "change", "list", "--json"), type=list[Change])
    return [change for change in changes if change.state == "running"]


def test_changes_of_the_release_are_completed_by_this_code(lab: Lab) -> None:
    node = install_release(lab, "1.1.0")
    old_version = versions(node)[0]
    push = ("bash", "-ec", PUSH_SCRIPT)
    compose_up = ("flynn", "compose", "up", "-y")
    with (
        ThreadPoolExecutor() as pool,
        open_registry(lab.gateway) as registry,
        held_migrations(lab.gateway) as migrations,
    ):
        image = registry.add("tiny")
        node.run("flynn", "registry", "add", registry.address, "--insecure")
        write_code(node, image, page="old", migration="true")
        node.run("bash", "-ec", CREATE_BLOG_SCRIPT, cwd="/root/blog")
        node.run(*push, cwd="/root/blog")
        node.run(*compose_up, cwd="/root/shop")

        write_code(node, image, page="new", migration=f"wget -q -Y off -O - {migrations.url}/$1")
        write_file(node, "blog/app.json", NEW_APP_JSON)
        clients = [
            pool.submit(node.try_run, *push, cwd="/root/blog", timeout_s=BUILD_TIMEOUT_S),
            pool.submit(node.try_run, *compose_up, cwd="/root/shop", timeout_s=BUILD_TIMEOUT_S),
        ]
        wait_until(
            "both migrations run",
            lambda: len(migrations.started) == len(clients) or any(client.done() for client in clients),
            CHANGE_TIMEOUT_S,
        )
        assert [client.result().text for client in clients if client.done()] == []
        clients.append(pool.submit(node.try_run, "flynn", "-a", "blog", "env", "set", "A=1", timeout_s=BUILD_TIMEOUT_S))
        wait_until("the variable waits for the push", lambda: len(running_changes(node)) == len(clients))

        print(node.run("make", "up", cwd=str(ROOT), timeout_s=BUILD_TIMEOUT_S))
        new_version = versions(node)[0]
        assert new_version != old_version
        assert_cluster_runs([node], new_version)
        changes = running_changes(node)
        assert len(changes) == len(clients)
        assert pages(node) == ["old"] * len(APPS)

        migrations.may_end.set()
        for change in changes:
            followed = node.try_run("flynn", "change", "follow", change.id)
            print(followed.text)
            assert followed.status == 0
            assert "Resuming after an interruption" in followed.text
        for client in clients:
            print(client.result().text)
        # The update replaces the server that the push is connected to, so git reports a failure.
        assert [client.result().status for client in clients[1:]] == [0, 0]

        wait_until("the old jobs have stopped", lambda: all(len(up_jobs(node, app)) == 1 for app in APPS))
        assert pages(node) == ["new"] * len(APPS)
        assert up_jobs(node, "blog")[0].spec.env["A"] == "1"
        assert len(json.loads(node.run("flynn", "-a", "blog", "cron", "list", "--json"))) == 1
        assert "No changes" in node.run(*compose_up, cwd="/root/shop")
        for app in (*APPS, "shop-migrate"):  # No app has stayed locked.
            assert "Waiting for" not in node.run("sh", "-c", f"flynn -a {app} env set B=2 2>&1")
        assert sorted(migrations.started) == ["blog", "shop"]
        # The repository is not locked either. This is a new deploy, because the platform's images have changed.
        node.run("git", "push", "flynn", "main", cwd="/root/blog")
