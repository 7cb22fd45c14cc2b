"""Plant a marker in every place where production holds a secret or a row. A masked fork's token must find none."""

from __future__ import annotations

import asyncio
import errno
import json
import os
import re
import ssl
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.e2e.apps import APPS_DIR
from tests.support.crawler import crawl, marker, places_in, requests_by_place
from tests.support.waiting import wait_until
from vagrant.lab.apps import commit, new_app
from vagrant.lab.sandbox import Sandbox, entered_namespace

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(2400)]
CONTROLLER_HOST = "controller.flynn.test"
ROWS = {"postgres", "mariadb", "valkey", "sqlite", "upload"}
SETTINGS = {"variable", "replaced", "kept", "shared"}
HISTORY = {"earlier", "build", "command", "schedule"}


def create_production(sandbox: Sandbox) -> None:
    sandbox.run("flynn", "key-add")
    directory = new_app(sandbox, "shop", APPS_DIR / "masked", "main")
    flynn = partial(sandbox.run, "flynn", cwd=directory)
    for provider in ("postgres --dedicated", "redis", "mysql --as MYSQL_URL"):
        flynn("resource", "add", *provider.split())
    flynn("volume", "add", "data:/data")
    flynn("team", "env", "set", "--none", f"MAIL={marker('shared')}")
    flynn("grant", "add", "MAIL")
    flynn("env", "set", f"API_KEY={marker('earlier')}")
    requirements = (directory / "requirements.txt").read_text()
    (directory / "requirements.txt").write_text(f"./{marker('build')}\n")
    commit(sandbox, directory, "Break the build")
    assert "build" in places_in(sandbox.try_run("git", "push", "flynn", "main", cwd=directory).text)
    (directory / "requirements.txt").write_text(requirements)
    commit(sandbox, directory, "Repair it")
    sandbox.run("git", "push", "flynn", "main", cwd=directory)
    values = {"API_KEY": marker("variable"), "SESSION_KEY": marker("replaced"), "THEME": marker("kept")}
    flynn("env", "set", *(f"{name}={value}" for name, value in values.items()), "MAIL_KEY=${{shared.MAIL}}")
    flynn("cron", "add", "report", "@yearly", f"echo {marker('schedule')}")
    flynn("run", "echo", marker("command"))
    flynn("run", "python", "data.py", "plant")


def objects_of(sandbox: Sandbox, app: str) -> list[dict[str, str]]:
    """Return the parameters that name each job, release, deployment, change and resource of an app."""

    def listed(field: str, *command: str) -> list[str]:
        return [item[field] for item in json.loads(sandbox.run("flynn", "-a", app, *command, "--json").out)] or ["x"]

    lists = {
        "job": listed("id", "ps", "--all"),
        "release": listed("id", "release"),
        "deployment": listed("id", "deployment"),
        "resource": listed("name", "resource"),
        "change": [item["id"] for item in json.loads(sandbox.run("flynn", "change", "--json").out)],
    }
    fixed = {"app": app, "app_name": app, "volume": "data", "schedule": "report", "type": "web", "port": "80"}
    count = max(map(len, lists.values()))
    return [fixed | {name: ids[index % len(ids)] for name, ids in lists.items()} for index in range(count)]


def crawled_places(sandbox: Sandbox, key: str, objects: list[dict[str, str]], *, writes: bool) -> dict[str, str]:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    connect = partial(asyncio.open_connection, sandbox.host_ip, 443, ssl=context, server_hostname=CONTROLLER_HOST)
    with entered_namespace(sandbox.name):
        replies = asyncio.run(crawl(connect, CONTROLLER_HOST, key, objects, writes=writes))
    answered = {request for request, reply in replies.items() if reply.startswith((b"HTTP/1.1 2", b"HTTP/1.1 101"))}
    print(f"{len(replies)} requests, of which {len(answered)} were accepted")
    assert len(answered) > 60
    return requests_by_place(replies)


def stored_blocks(path: Path) -> Iterator[bytes]:
    """Yield the parts of a sparse file that are on disk, including the free blocks of the file system in it."""
    with path.open("rb") as file:
        end = 0
        while True:
            try:
                start = os.lseek(file.fileno(), end, os.SEEK_DATA)
            except OSError as error:
                assert error.errno == errno.ENXIO  # noqa: PT017
                return
            end = min(os.lseek(file.fileno(), start, os.SEEK_HOLE), start + 2**24)
            yield os.pread(file.fileno(), end - start + 64, start)


def places_on_disk(sandbox: Sandbox, paths: set[Path]) -> set[str]:
    sandbox.run("sync")
    return {place for path in paths for blocks in stored_blocks(path) for place in places_in(blocks)}


def volume_images(sandbox: Sandbox) -> set[Path]:
    return {path for path in (sandbox.state_dir / "volumes").rglob("*") if path.is_file()}


def test_token_of_a_masked_fork_finds_only_what_was_passed_on(sandbox: Sandbox) -> None:
    create_production(sandbox)
    production_images, production = volume_images(sandbox), objects_of(sandbox, "shop")
    mask = f"python data.py mask # {marker('mask')}"
    options = ("--mask", mask, "--set", "SESSION_KEY=other", "--keep", "THEME")
    output = sandbox.run("flynn", "-a", "shop", "fork", "copy", *options, timeout_s=900).text
    print(output)
    assert ": THEME\n" in output, "the list of what was passed on"
    assert ": API_KEY, MAIL_KEY, report\n" in output, "the list of what was left out"
    assert "copied, masked" in output
    assert not places_in(output)

    def token(app: str) -> str:
        options = ("--app", app, "--role", "admin", "--secrets")
        return sandbox.run("flynn", "token", "create", app, *options).out.strip()

    def as_holder(key: str, app: str, *command: str) -> str:
        config = sandbox.home / f"{app}.flynnrc"
        config.write_text(re.sub(r"(?m)^key = .*$", f'key = "{key}"', (sandbox.home / ".flynnrc").read_text()))
        config.chmod(0o600)
        return sandbox.run("env", f"FLYNNRC={config}", "flynn", "-a", app, *command, timeout_s=600).out

    # The same methods find every marker in production, so they could find a leak.
    shop_key, copy_key = token("shop"), token("copy")
    assert set(as_holder(shop_key, "shop", "run", "python", "data.py", "scan").split()) >= ROWS | SETTINGS
    assert crawled_places(sandbox, shop_key, production, writes=False).keys() >= SETTINGS | HISTORY
    assert places_on_disk(sandbox, production_images) >= ROWS

    for command in (("run",), ("exec", "web", "--")):
        assert as_holder(copy_key, "copy", *command, "python", "data.py", "scan").splitlines() == [
            "kept",
            "500 500 500 500",
        ]
    assert [app["name"] for app in json.loads(as_holder(copy_key, "copy", "apps", "--json"))] == ["copy"]
    wait_until("the private fork's volumes are gone", lambda: "mask-" not in str(volume_images(sandbox)), 300)
    assert places_on_disk(sandbox, volume_images(sandbox) - production_images) == set()
    assert not places_in(as_holder(copy_key, "copy", "log"))
    for name in ("postgres", "redis", "mysql"):  # Only a role on the cluster can read these.
        assert not places_in(sandbox.run("flynn", "-a", "copy", "resource", "log", f"copy-{name}").text)
    copy = objects_of(sandbox, "copy")
    assert len(json.loads(as_holder(copy_key, "copy", "release", "--json"))) == 1
    mixed = [item | {"app": "copy", "app_name": "copy"} for item in production]
    found = crawled_places(sandbox, copy_key, [*production, *mixed, *copy], writes=True)
    assert found.keys() == {"kept"}, found
