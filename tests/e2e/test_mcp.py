"""A coding agent builds, deploys and rolls back an app that prints its secrets, through the router of a real node."""

from __future__ import annotations

import asyncio
import json
import re
import tomllib
from pathlib import Path

import pytest

from tests.e2e.support import BUILD_TIMEOUT_S
from tests.support.mcp_client import coding_agent
from tests.support.waiting import async_wait_until
from vagrant.lab.sandbox import Sandbox

pytestmark = [pytest.mark.e2e, pytest.mark.needs_root, pytest.mark.slow, pytest.mark.timeout(900)]
APP = "agent"
FLYNN = ("flynn", "-a", APP)
OLD_SECRET, NEW_SECRET = "planted-first-7f3a9c", "planted-second-1b8e4d"
SERVER = """
console.log(JSON.stringify({old: process.env.PLANTED, generated: process.env.GENERATED}));
require("http").createServer((request, response) => response.end("%s")).listen(process.env.PORT);
"""
BUILD_COMMAND = "echo building with $PLANTED $GENERATED"
RELEASE_COMMAND = "echo releasing with $PLANTED $GENERATED"
MASKED_RELEASE_LINE = "releasing with (hidden:PLANTED) (hidden:GENERATED)"
WAITING_RELEASE_COMMAND = f"until [ -e /tmp/wake ]; do {RELEASE_COMMAND}; sleep 0.2; done"
"""The server only samples a call's last line as progress, so this command repeats its line until the test has it."""


def write_project(directory: Path, answer: str, build: str = BUILD_COMMAND, release: str = RELEASE_COMMAND) -> None:
    (directory / "Procfile").write_text(f"web: node server.js\nrelease: {release}\n")
    (directory / "package.json").write_text(json.dumps({"scripts": {"build": build, "start": "node server.js"}}))
    (directory / "app.json").write_text(json.dumps({"env": {"GENERATED": {"generator": "secret"}}}))
    (directory / "server.js").write_text(SERVER % answer)


async def test_agent_deploys_reads_logs_and_rolls_back_without_seeing_secrets(sandbox: Sandbox, tmp_path: Path) -> None:
    sandbox.run("flynn", "create", APP)
    sandbox.run(*FLYNN, "env", "set", f"PLANTED={OLD_SECRET}")
    (token,) = re.findall(r"flynn_\w+", sandbox.run(*FLYNN, "token", "create", "agent", "--role", "deployer").out)
    cluster = tomllib.loads((sandbox.home / ".flynnrc").read_text())["cluster"][0]
    env = {f"FLYNN_{name.upper()}": cluster[name] for name in ("pin", "address")}
    env |= {"FLYNN_DOMAIN": "flynn.test", "FLYNN_KEY": token}
    nsenter = ("nsenter", f"--net=/run/netns/{sandbox.name}", "--")

    async with coding_agent(tmp_path, env, "--allow-write", wrapper=nsenter) as agent:
        write_project(tmp_path, "one")
        # A successful deploy omits the output of the build script, but it shows that of the release command.
        assert MASKED_RELEASE_LINE in await agent.call("deploy_directory", app=APP)
        assert "building with (hidden:PLANTED) (hidden:GENERATED)" in await agent.call("read_build_log", app=APP)
        await agent.call("set_variables", app=APP, values={"PLANTED": NEW_SECRET})

        write_project(tmp_path, "two", release=WAITING_RELEASE_COMMAND)
        earlier_count = len(agent.progress)
        async with asyncio.TaskGroup() as group:
            group.create_task(agent.call("deploy_directory", app=APP))
            await async_wait_until(
                "the masked line arrives as progress",
                lambda: MASKED_RELEASE_LINE in map(str.strip, agent.progress[earlier_count:]),
                BUILD_TIMEOUT_S,
            )
            (job_id,) = sandbox.run(*FLYNN, "ps", "-q", "-t", "run").out.split()
            sandbox.run("hostd", "exec", job_id, "--", "touch", "/tmp/wake")
        assert sandbox.curl(f"{APP}.flynn.test").out == "two"
        assert '"generated":"(hidden:GENERATED)"' in await agent.call("read_log", app=APP, lines=1000)
        await agent.call("rollback", app=APP)
        assert sandbox.curl(f"{APP}.flynn.test").out == "one"

        write_project(tmp_path, "broken", build="echo failing with $PLANTED; exit 1")
        assert "failing with (hidden:PLANTED)" in await agent.call("deploy_directory", fails=True, app=APP)

        write_project(tmp_path, "three", build="echo sleeping; sleep 600")
        async with asyncio.TaskGroup() as group:
            deploy = group.create_task(agent.call("deploy_directory", app=APP))
            await async_wait_until(
                "the build runs", lambda: "| sleeping" in sandbox.run(*FLYNN, "log").out, BUILD_TIMEOUT_S
            )
            deploy.cancel()
        await async_wait_until("the build stops", lambda: not sandbox.run(*FLYNN, "ps", "-q", "-t", "run").out, 90)

    secrets = (OLD_SECRET, NEW_SECRET, sandbox.run(*FLYNN, "env", "get", "GENERATED").out.strip())
    unmasked_log = sandbox.run(*FLYNN, "log").out
    assert all(secret in unmasked_log for secret in secrets)
    assert not agent.seen(*secrets, token)
    sandbox.run(*FLYNN, "delete", "--purge", "-y")
