"""A node loses power while a build's layer is on its way to two disks. No release may then lack a layer."""

from __future__ import annotations

import base64
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from controller import tables
from discovery.kit.table import Table
from tests.lab.pushed_app import PushedApp
from tests.lab.support import write_file
from tests.support.waiting import wait_until
from vagrant.lab.cluster import Lab
from vagrant.lab.machine import Machine, cut_power
from vagrant.lab.registry import open_registry

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(1500)]
LAYER_BYTES = 96 * 1024**2
"""Random bytes do not compress. A layer of this size stays at each point for long enough to be seen there."""
DOCKERFILE = """FROM {base}
RUN head -c {size_bytes} /dev/urandom > /large && echo {version} > /www/index.html
"""


def large_files(machine: Machine, pattern: str) -> set[Path]:
    """Return the files of a node's blob store that are a part of the large layer, or all of it."""
    paths = set()
    for path in (machine.root / "var/lib/hostd/volumes/blobstore").glob(f"**/{pattern}"):
        try:
            paths |= {path} if path.stat().st_size > LAYER_BYTES // 20 else set()
        except FileNotFoundError:  # It has just been renamed.
            continue
    return paths


def records(machine: Machine, table: Table[Any]) -> list[Any]:
    key_range = {"key": table.prefix, "range_end": f"{table.prefix}\x7f"}
    body = {name: base64.b64encode(key.encode()).decode() for name, key in key_range.items()}
    response = machine.request("discovery/discovery.sock", "/v3/kv/range", dict[str, Any], body)
    items = [(base64.b64decode(item["key"]).decode(), base64.b64decode(item["value"])) for item in response["kvs"]]
    return [table.decode(key.removeprefix(table.prefix), value) for key, value in items]


def missing_layers(survivors: list[Machine]) -> set[str]:
    """Return the layers of all releases that no surviving disk has."""
    artifacts = {artifact.id: artifact for artifact in records(survivors[0], tables.ARTIFACTS)}
    artifact_ids = {id for release in records(survivors[0], tables.RELEASES) for id in release.all_artifact_ids}
    digests = {layer.digest for id in artifact_ids for layer in artifacts[id].layers if layer.url}
    directories = [machine.root / "var/lib/hostd/volumes/blobstore" for machine in survivors]
    return digests - {f"sha256:{path.name}" for directory in directories for path in directory.glob("**/sha256/*/*")}


@pytest.fixture(scope="module")
def base(lab: Lab, three_nodes: list[Machine]) -> Iterator[str]:
    with open_registry(lab.gateway) as registry:
        three_nodes[0].run("flynn", "registry", "add", registry.address, "--insecure")
        yield registry.add("tiny")


@pytest.fixture(scope="module")
def app(three_nodes: list[Machine], base: str) -> PushedApp:
    app = PushedApp(three_nodes[0], "cut", {"Dockerfile": DOCKERFILE.format(base=base, size_bytes=1, version="first")})
    app.shell("git push flynn main")
    return app


@pytest.mark.parametrize("point", ["uploading", "one-copy", "replicating", "two-copies", "rolling-out"])
def test_app_runs_the_old_or_the_new_release(three_nodes: list[Machine], app: PushedApp, base: str, point: str) -> None:
    client = three_nodes[0]
    old_page = app.page()
    dockerfile = DOCKERFILE.format(base=base, size_bytes=LAYER_BYTES, version=point)
    write_file(client, "/root/cut/Dockerfile", dockerfile)
    app.shell("git commit -qam Change")
    old_files = {path for machine in three_nodes for path in large_files(machine, "*")}
    log_file = client.root / "root/push.log"
    log_file.write_text("")

    def holders(pattern: str) -> list[Machine]:
        return [machine for machine in three_nodes if large_files(machine, pattern) - old_files]

    # Each condition returns the nodes that have the layer. The first is the one whose loss is worst at that point.
    conditions: dict[str, Callable[[], list[Machine]]] = {
        "uploading": lambda: holders("incoming/*"),
        "one-copy": lambda: holders("sha256/*/*"),
        "replicating": lambda: holders("sha256/*/*") if holders("incoming/*") else [],
        "two-copies": lambda: found if len(found := holders("sha256/*/*")) == 2 else [],
        "rolling-out": lambda: holders("sha256/*/*") if "Rolling out" in log_file.read_text() else [],
    }
    with subprocess.Popen(
        client.command("sh", "-c", "git push flynn main > ../push.log 2>&1", cwd="/root/cut")
    ) as push:
        try:
            victim = wait_until(f"the layer is at {point}", conditions[point], 300)[0]
            cut_power([victim])
            push.wait(600)
        finally:
            push.kill()
    survivors = [machine for machine in three_nodes if machine is not victim]
    allowed_pages = {f"{point}\n"} if push.returncode == 0 else {old_page, f"{point}\n"}

    wait_until("the app serves", lambda: survivors[0].try_run(*app.curl()).out in allowed_pages, 180)
    assert missing_layers(survivors) == set()

    victim.power_on()
    app_push = ("sh", "-c", "cd cut && git push flynn main")
    wait_until("the push can be repeated", lambda: client.try_run(*app_push).status == 0, 400)
    assert app.page() == f"{point}\n"
