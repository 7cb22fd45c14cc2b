"""`flynn export` and `flynn apply` against a real controller and store, with a fake host."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from controller.cli.apply import apply_plan, plan_config
from controller.cli.config_file import parse_config
from controller.cli.session import Session
from controller.daemon import ControllerDaemon
from tests.controller.cli import test_integration
from tests.controller.cli.test_integration import AsyncFlynnRunner
from tests.controller.client import FullControllerClient
from tests.controller.conftest import KEY, running_app
from tests.controller.fake_host import FakeHost

flynn, real_controller = test_integration.flynn, test_integration.real_controller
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


@pytest.mark.usefixtures("flynn")
@pytest.mark.real_time
async def test_interrupted_apply_still_restarts_the_jobs_for_a_new_link(
    client: FullControllerClient, host: FakeHost, monkeypatch: pytest.MonkeyPatch
) -> None:
    config = parse_config(b"{name: example, links: [{hostname: api, port: 80, service: api-web}]}", "f")
    (old_job,) = host.up_jobs()

    def interrupt(*_: Any, **__: Any) -> None:
        raise InterruptedError

    def apply() -> list[str]:
        plan = plan_config(Session(), config)
        apply_plan(Session(), plan)
        return [change.path for change in plan.changes]

    with monkeypatch.context() as patch:
        patch.setattr("controller.cli.apply.apply_release", interrupt)
        with pytest.raises(InterruptedError):
            await asyncio.to_thread(apply)
    assert (await client.app("example")).links == config.links
    assert await asyncio.to_thread(apply) == ["jobs"]
    assert old_job.spec.id not in [job.spec.id for job in host.up_jobs()]
    assert await asyncio.to_thread(apply) == []


async def test_rollback_restores_mounted_files(flynn: AsyncFlynnRunner, client: FullControllerClient) -> None:
    for content in (b"first", b"second"):
        await flynn("apply", "-", "-y", stdin=b"processes: {web: {files: [{path: /etc/a, content: %s}]}}" % content)
    await flynn("release", "rollback", "-y")
    assert "content: first" in (await flynn("export", "--secrets")).out
