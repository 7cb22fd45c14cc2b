"""A CLI and a controller of different releases work together, or the CLI says which one to update."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response

from controller.model.api_version import API_VERSION, API_VERSION_HEADER, UPDATE_CLIENT_HINT
from controller.server.api import app as api
from discovery.client import Store
from discovery.wire.errors import NotFound
from discovery.wire.http.server import error_response
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.conftest import KEY
from tests.controller.fake_host import FakeHost
from tests.controller.populated_cluster import PopulatedCluster
from tests.support.checkout import PACKAGES
from tests.support.memory_store import MemoryDiscovery
from tests.support.virtual_time import real_time
from tests.support.web import serving
from vagrant.lab.releases import export_release

RUN_COMMANDS = """
import contextlib, json, os, shlex, sys, tempfile
import controller
from controller.cli.main import main

assert controller.__file__.startswith(os.environ["PYTHONPATH"])
results = []
for line in sys.argv[1:]:
    with tempfile.TemporaryFile("w+") as file, contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
        status = main(shlex.split(line))
        file.seek(0)
        results.append((status, file.read()))
print(json.dumps(results))
"""
"""Runs all command lines in one process, because an interpreter for each would take a minute."""

NEW_COMMANDS = (
    "team quota sales memory=64G",
    "-a bystander env set FROM=new",
    "-a bystander limit set web memory=300M",
    "apply -y new.yml",
    "alert silence add maintenance --all --for 1h",
)
OLD_COMMANDS = {
    "apps": "applied",
    "-a applied env": "FROM=new",
    "-a applied apply -y old.yml": "FROM",
    "-a applied export": "applied",
    "-a bystander env": "FROM=new",
    "-a bystander limit": "300",
    "-a bystander env set FROM=old": "Created release",
    "-a bystander release": "v4",
    "-a bystander release show v2": "FROM",
    "-a bystander release rollback -y": "v3",
    "-a bystander deployment": "complete",
    "-a bystander scale web=2": "scale completed",
    "-a bystander restart": "web",
    "-a bystander sleep enable": "bystander",
    "info": "shop",
    "ps --all": "worker",
    "run --detached serve": "",
    "log": "a line of the log",
    "metrics": "METRIC",
    "env": "DATABASE_URL",
    "export": "provider: postgres",
    "autoscale": "worker",
    "healthcheck": "PATH",
    "port": "",
    "link": "",
    "cron": "leap",
    "cron history leap": "",
    "drain": "logs.example.com",
    "access-log": "on",
    "maintenance on": "shop",
    "route add http old.example.com": "",
    "route": "old.example.com",
    "cert": "www.example.com",
    "network allow bystander": "bystander",
    "volume": "data",
    "volume backups list": "data",
    "resource": "shop-orders",
    "pg info": "dedicated",
    "pg backups": "Destination",
    "webhook": "git.example.com",
    "review": "",
    "registry": "registry.example.com",
    "key": "SHA256:",
    "user": "alice",
    "user me": "cluster",
    "user grant alice viewer --all-apps": "alice is now",
    "team": "sales",
    "token create ci --role viewer --all-apps": "flynn_",
    "token": "ci",
    "node": "one",
    "alert": "",
    "-a bystander audit": "patch_config",
    "create another": "Created another",
    "-a another delete -y": "another",
    "trash": "another",
    "trash restore another": "another",
}
"""Command lines for the app `shop` that must succeed, in this order, each with a part of its output."""


@pytest.fixture(scope="module")
def release_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return export_release("1.0.0", tmp_path_factory.mktemp("release"), *PACKAGES)


def response_shapes(document: dict[str, Any]) -> dict[str, object]:
    """Return the successful response of each operation, with references resolved and without prose and limits."""
    ignored = {"description", "title", "maxLength", "maxItems", "maxProperties", "propertyNames"}

    def shape(node: Any, *, is_field_map: bool = False) -> object:
        if isinstance(node, list):
            return [shape(item) for item in node]
        if not isinstance(node, dict):
            return node
        if "$ref" in node:
            return shape(document["components"]["schemas"][node["$ref"].rpartition("/")[2]])
        return {
            name: shape(value, is_field_map=name == "properties")
            for name, value in node.items()
            if is_field_map or (name not in ignored and (name, value) != ("additionalProperties", False))
        }

    return {
        f"{method} {path}": shape(operation["responses"].get("200"))
        for path, operations in document["paths"].items()
        for method, operation in operations.items()
    }


def without_additions(new: Any, old: Any) -> Any:
    """Return the parts of a shape that an older one has too."""
    if isinstance(new, dict) and isinstance(old, dict):
        return {name: without_additions(value, old[name]) for name, value in new.items() if name in old}
    if isinstance(new, list) and isinstance(old, list):
        return [item for item in old if any(without_additions(other, item) == item for other in new)]
    return new


def test_responses_of_release_1_0_0_keep_their_fields_and_values(release_dir: Path) -> None:
    script = "from controller.server.api.app import _openapi_document; print(_openapi_document().decode())"
    old = response_shapes(json.loads(subprocess.check_output([sys.executable, "-c", script], cwd=release_dir)))
    assert "release_id" in str(old["get /apps/{app}"])
    assert without_additions(response_shapes(json.loads(api._openapi_document())), old) == old


@pytest.mark.usefixtures("short_min_uptime")
async def test_cli_of_release_1_0_0_works_while_new_features_are_in_use(
    discovery: MemoryDiscovery, host: FakeHost, raw_store: Store, unconfigured_flynn: FlynnRunner, release_dir: Path
) -> None:
    def run_old(*lines: str) -> list[tuple[int, str]]:
        env = os.environ | {"PYTHONPATH": str(release_dir), "FLYNN_APP": "shop"}
        output = subprocess.check_output([sys.executable, "-c", RUN_COMMANDS, *lines], env=env, timeout=240)
        return list(json.loads(output))

    def run_both(address: str) -> None:
        for version in ("old", "new"):
            Path(f"{version}.yml").write_text(f"name: applied\nenv:\n  FROM: {version}\n")
        unconfigured_flynn.ok("cluster", "add", "default", address, KEY)
        for line in NEW_COMMANDS:
            unconfigured_flynn.ok(*line.split())
        (refusal_status, refusal), (_, problems), *results = run_old("scale web=90", "problems", *OLD_COMMANDS)
        assert (refusal_status, "quota" in refusal) == (75, True), refusal
        assert "The backup of volume data" in problems  # The fake host cannot build the image for backups.
        failures = [
            f"flynn {line}: exit status {status}: {text}"
            for (line, expected), (status, text) in zip(OLD_COMMANDS.items(), results, strict=True)
            if status or expected not in text or "internal error" in text
        ]
        assert not failures, "\n".join(failures)
        assert unconfigured_flynn.ok("-a", "applied", "env") == "FROM=old\n"

    cluster = PopulatedCluster(discovery, host, raw_store)
    async with cluster.leader("leader"):
        await cluster.populate()
        host.write_log((await cluster.client.jobs("shop"))[0].id, "a line of the log")
        with real_time():
            await asyncio.to_thread(run_both, cluster.client.address)


@pytest.mark.real_time
async def test_cli_says_when_the_controller_is_too_old(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: Request) -> Response:
        return error_response(NotFound("not found", hint="see /openapi.json" if request.url.path == "/teams" else ""))

    async with serving(respond) as port:
        monkeypatch.setenv("FLYNN_DOMAIN", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("FLYNN_KEY", KEY)
        assert "older" not in (await asyncio.to_thread(unconfigured_flynn, "-a", "missing", "ps")).err
        result = await asyncio.to_thread(unconfigured_flynn, "team")
        assert (result.code, "the cluster is older than this client" in result.err) == (66, True), result


@pytest.mark.real_time
async def test_cli_asks_for_an_update_when_it_cannot_follow_a_later_controller(
    unconfigured_flynn: FlynnRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def respond(request: Request) -> Response:
        assert request.headers[API_VERSION_HEADER] == str(API_VERSION)
        removed = error_response(NotFound("no endpoint", hint="see /openapi.json"))
        response = JSONResponse({"another": "shape"}) if request.url.path == "/teams" else removed
        response.headers[API_VERSION_HEADER] = str(API_VERSION + 1)
        return response

    async with serving(respond) as port:
        monkeypatch.setenv("FLYNN_DOMAIN", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("FLYNN_KEY", KEY)
        for command, status in (("team", 64), ("apps", 66)):
            result = await asyncio.to_thread(unconfigured_flynn, command)
            assert (result.code, UPDATE_CLIENT_HINT in result.err) == (status, True), result
