"""`flynn catalog` on a real node, with templates of both formats and stand-in images."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.catalog import ServedCatalog
from tests.support.waiting import wait_until
from vagrant.lab.file_server import serve_directory
from vagrant.lab.registry import LabRegistry
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def catalog(sandbox: Sandbox, registry: LabRegistry, tmp_path: Path) -> Iterator[ServedCatalog]:
    sandbox.run("flynn", "registry", "add", registry.address, "--insecure")
    with serve_directory(tmp_path, registry.address.partition(":")[0]) as url:
        yield ServedCatalog(tmp_path, url)
    sandbox.try_run("flynn", "compose", "down", "-p", "notes", "--purge", "-y")


def run_catalog(sandbox: Sandbox, *args: str) -> str:
    return sandbox.run("flynn", "catalog", *args, timeout_s=600).out


def test_data_and_values_survive_an_upgrade_and_a_restore(
    sandbox: Sandbox, registry: LabRegistry, catalog: ServedCatalog, tmp_path: Path
) -> None:
    image = registry.add("tiny", "notes:latest")
    text = f"""
        services:
          app:
            image: {image}
            command: sh -c 'echo one $$PASSWORD $$URL >>/data/index.html; exec httpd -f -p 3000 -h /data'
            environment: [SERVICE_URL_APP_3000, URL=$SERVICE_URL_APP, PASSWORD=admin]
            volumes: [data:/data]
            stop_grace_period: 1s
        """
    text += "#" * 300_000  # Orders and replies need several frames.
    output = run_catalog(sandbox, "install", "notes", "--catalog", catalog.publish_coolify("notes", text), "-y")
    values = json.loads(run_catalog(sandbox, "values", "notes", "--json"))
    _, password, url = sandbox.curl("notes-app.localhost").out.split()
    assert (values, password in output) == ({"app.PASSWORD": password}, False)
    assert "Images:" not in run_catalog(sandbox, "upgrade", "notes", "--dry-run")

    registry.push(f"docker://{image}", "notes:latest", "--src-tls-verify=false", "--format=oci")
    catalog.publish_coolify("notes", text.replace("echo one", "echo two"))
    output = run_catalog(sandbox, "upgrade", "notes", "-y")
    assert re.search(rf"{re.escape(image)} .*sha256:.*--pull", output), "the newer image is offered with its digest"
    assert "Pulling" not in output
    content = f"one {password} {url}\ntwo {password} {url}\n"
    assert sandbox.curl(url.removeprefix("http://")).out == content
    run_catalog(sandbox, "upgrade", "notes", "--pull", "-y")

    backup = str(tmp_path / "backup.tar.zst")
    sandbox.run("hostd", "backup", backup, timeout_s=600)
    sandbox.run("flynn", "compose", "down", "-p", "notes", "--purge", "-y")
    sandbox.run("hostd", "restore", "--app", "notes-app", backup, timeout_s=600)
    wait_until("the app serves", lambda: sandbox.http_status("notes-app.localhost") == 200, timeout_s=120)
    assert sandbox.curl("notes-app.localhost").out.startswith(content)
    output = run_catalog(sandbox, "upgrade", "notes", "--dry-run")
    assert ("No changes" in output, "Images:" in output) == (True, False)


def test_dokploy_template_serves_its_file(sandbox: Sandbox, registry: LabRegistry, catalog: ServedCatalog) -> None:
    compose = f"services: {{app: {{image: '{registry.add('tiny')}', volumes: ['../files/key.txt:/www/key.txt']}}}}"
    config = """
        variables.key = "${jwt:secret}"
        config.domains = [{serviceName = "app", port = 8080, host = "${domain}"}]
        config.mounts = [{filePath = "key.txt", content = "key=${key}"}]
        """
    url = catalog.publish_dokploy("notes", compose, config)
    run_catalog(sandbox, "install", "notes", "--catalog", url, "--url", "http://notes.example.test", "-y")
    assert sandbox.curl("notes.example.test", "/key.txt").out == run_catalog(sandbox, "values", "notes").strip()


def test_catalog_is_fetched_without_access_to_the_nodes_loopback(sandbox: Sandbox) -> None:
    assert "Connection refused" in sandbox.try_run("flynn", "catalog", "search", "--catalog", "http://127.0.0.1").text
