"""`flynn export` and `flynn apply` against a real controller and store, with a fake host."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from controller.cli.config_file import parse_config
from controller.daemon import ControllerDaemon
from controller.model.endpoints.app_config import APPLY_CONFIG
from tests.controller.cli.support import AsyncFlynnRunner
from tests.controller.cli.support import flynn as flynn
from tests.controller.cli.support import real_controller as real_controller
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost
from tests.controller.server.changes.helpers import apply_request, set_env
from tests.support.waiting import async_wait_until

CONFIG = b"""
name: example
env: {TOKEN: hunter2}
processes:
  web:
    limits: {memory_bytes: 256M}
    autoscale: {min_count: 2, max_count: 3}
  mail:
    count: 2
    entrypoint: [smtpd]
    command: [--port, 2525]
    ports: [{target: 2525}]
    volumes: [{name: spool, path: /spool}]
    files: [{path: /etc/key, content: hunter2}]
routes:
- {allowed_networks: [192.0.2.1]}
- {kind: tcp, service: example--mail-2525}
links: [{hostname: api, port: 80, service: api-web}]
cron: [{name: clean, cron_expression: "@yearly", args: clean}]
review_apps: {}
deploy_timeout_s: 60
build_memory_bytes: 1G
has_access_log: true
"""


@pytest.fixture
async def client(real_controller: ControllerDaemon, host: FakeHost) -> AsyncIterator[FullControllerClient]:
    async with FullControllerClient(f"http://127.0.0.1:{real_controller.port}", KEY) as client:
        await running_app(client, host, 1)
        yield client


async def test_file_is_applied_once_and_exported(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: FakeHost, tmp_path: Path
) -> None:
    (file := tmp_path / "flynn.yaml").write_bytes(CONFIG)
    before = await client.app("example")
    preview = (await flynn("apply", str(file), "--dry-run")).out
    assert "~ processes.web.count: 1 -> 2" in preview
    assert "Pass -y" in (await flynn("apply", str(file), code=64)).err
    (other := tmp_path / "other.yaml").write_text("source: {directory: missing}")
    assert "not a directory" in (await flynn("apply", str(other), code=64)).err
    assert await client.app("example") == before

    applied = (await flynn("apply", str(file), "-y")).out
    assert (await client.current_release("example")).number == 2
    assert sorted(job.spec.args for job in host.up_jobs()) == [("serve",)] * 2 + [("smtpd", "--port", "2525")] * 2
    exported = (await flynn("export")).out
    assert "hunter2" not in preview + applied + exported
    for text in (CONFIG, exported.encode()):
        assert (await flynn("apply", "-", "--prune", stdin=text)).out == "No changes to example\n"

    await flynn("apply", "-", "-y", "-a", "copy", stdin=CONFIG)
    assert "No changes" in (await flynn("apply", "-", "-a", "copy", stdin=CONFIG)).out
    copy = parse_config((await flynn("export", "--secrets", "--json", "-a", "copy")).out.encode(), "copy")
    assert (copy.env, copy.processes["mail"].ports[0].service) == ({"TOKEN": "hunter2"}, "copy--mail-2525")

    await flynn("apply", "-", "-y", "--prune", stdin=b"processes: {web: {count: 1}}")
    pruned = parse_config((await flynn("export")).out.encode(), "pruned")
    assert (list(pruned.processes), pruned.env, pruned.cron, len(pruned.routes)) == (["web"], {}, (), 1)
    assert "spool" in (await flynn("volume")).out


async def test_rollback_restores_mounted_files(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    for content in (b"first", b"second"):
        await flynn("apply", "-", "-y", stdin=b"processes: {web: {files: [{path: /etc/a, content: %s}]}}" % content)
    await flynn("release", "rollback", "-y")
    assert "content: first" in (await flynn("export", "--secrets")).out


async def test_change_is_listed_cancelled_and_followed(
    flynn: AsyncFlynnRunner, client: FullControllerClient, host: FakeHost
) -> None:
    done = await set_env(client, A="1")
    stuck = await client.send(APPLY_CONFIG(body=apply_request(processes={"web": {"entrypoint": ["never-up"]}})))
    await async_wait_until("its job starts", lambda: any("never-up" in job.spec.args for job in host.jobs.values()))
    states = dict(line.split()[:2] for line in (await flynn("change")).out.splitlines()[1:])
    assert states == {stuck.id: "running", done.id: "succeeded"}
    report = "Not changed:\n  example: roll out the new release\n"
    assert (await flynn("change", "cancel", stuck.id)).out == f"Cancelled change {stuck.id}\n{report}"
    assert (await client.current_release("example")).number == 2
    assert report in (await flynn("change", "follow", stuck.id, code=1)).err
    assert "Deployed v2" in (await flynn("change", "follow", done.id)).out
    assert "has already succeeded" in (await flynn("change", "cancel", done.id, code=1)).err


async def test_failed_apply_says_what_remains(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    Path("flynn.yaml").write_text("{deploy_timeout_s: 50, processes: {web: {entrypoint: [crash, 1]}}}")
    message = (await flynn("apply", "-y", code=1)).err
    assert "not applied completely" in message
    assert "Not changed:\n  example: set the deploy timeout\n" in message
