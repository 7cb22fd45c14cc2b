"""The command against the real controller, discovery and a host whose jobs are records: the article's commands."""

from __future__ import annotations

import asyncio
import os
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from controller.daemon import Controller
from controller.errors import ReleaseOutdated
from controller.types import NewApp, NewDeployment, NewJob, ProcessType, Release, ReleaseRef, Scale
from hostd.types import Resources, VolumeMount
from tests.controller.cli.conftest import CommandResult
from tests.controller.client import ControllerClient
from tests.controller.conftest import DOMAIN, KEY, DiscoveryDaemon, new_release, running_controller
from tests.controller.fake_host import FakeHost
from tests.support.waiting import async_wait_until

Flynn = Callable[..., Awaitable[CommandResult]]


@pytest.fixture
async def running(discovery: DiscoveryDaemon, host: FakeHost) -> AsyncIterator[Controller]:
    async with running_controller(discovery) as controller:
        yield controller


@pytest.fixture
async def type_(running: Controller, home: Path) -> Flynn:
    """Types a command, while the controller answers from this process's loop."""

    async def run(*words: str, code: int = 0, stdin: bytes = b"") -> CommandResult:
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "controller.cli.main", *words, env={**os.environ, "FLYNN_APP": "example"},
            stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        async with asyncio.timeout(60):
            out, err = await process.communicate(stdin)
        assert process.returncode == code, (words, out, err)
        return CommandResult(process.returncode, out.decode(), err.decode())

    await run("cluster", "add", "default", f"http://127.0.0.1:{running.port}", KEY)
    return run


async def test_the_articles_commands(type_: Flynn, running: Controller, host: FakeHost, home: Path) -> None:
    (home / ".ssh").mkdir()
    keygen = ("ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(home / ".ssh/id_ed25519"))
    assert await (await asyncio.create_subprocess_exec(*keygen)).wait() == 0
    assert re.fullmatch(r"Key ([0-9a-f]{2}:){15}[0-9a-f]{2} added\n", (await type_("key-add")).out)
    assert (await type_("key-add", code=73)).err.startswith("flynn: ")
    assert (await type_("create", "example")).out == "Created example\n"
    assert "git push flynn main" in (await type_("scale", "web=1", code=75)).err

    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        app = await client.app("example")
        processes = {"web": ProcessType(args=("serve",)), "bad": ProcessType(args=("crash", "7"))}
        release = await new_release(client, app, processes=processes)
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))

    scaled = (await type_("scale", "web=3")).out.splitlines()
    assert scaled[0].startswith("scaling web: ")
    assert scaled[-1].startswith("scale completed in ")
    table = (await type_("ps")).out.splitlines()
    assert table[0].split() == ["ID", "TYPE", "STATE", "CREATED", "RELEASE"]
    assert [line.split()[1:3] for line in table[1:]] == [["web", "up"]] * 3
    assert [line.split()[-1] for line in table[1:]] == ["v1"] * 3
    assert (await type_("scale")).out.split() == ["web=3"]
    assert "nosuch" in (await type_("scale", "nosuch=1", code=64)).err

    assert "http://www.example.test" in (await type_("route-add-http", "www.example.test")).out
    await type_("route", "add", "http", "www.example.test", code=73)
    routes = (await type_("route")).out
    assert f"http:example.{DOMAIN}" in routes
    assert "http:www.example.test" in routes
    await type_("route", "remove", "www.example.test")
    assert "www.example.test" not in (await type_("info")).out

    job = table[1].split()[0]
    await type_("kill", job)
    await type_("log", "-n", "5")
    await type_("key", "list")
    assert (await type_("delete", "-y")).out.startswith("Deleted example (releases: 1, routes: 1)")
    assert (await type_("apps")).out.split() == ["ID", "NAME"]


async def test_environment_releases_and_rollback(type_: Flynn, running: Controller, host: FakeHost) -> None:
    await type_("create", "example")
    assert (await type_("env", "set", "EARLY=1")).out == "Created release v1\n"
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        app = await client.app("example")
        release = await new_release(client, app, "serve", env={"EARLY": "1"})
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    await type_("scale", "web=2")
    changed = (await type_("env", "set", "COLOUR=blue")).out.splitlines()
    assert changed[0] == "Created release v3"
    assert changed[-1].startswith("Deployed v3 in ")
    assert any(line.endswith(" up") and " ==> web " in line for line in changed)
    assert (await type_("env")).out == "COLOUR=blue\nEARLY=1\n"
    assert all(job.spec.env["COLOUR"] == "blue" for job in host.up())
    assert "Deployed v4 in " in (await type_("release", "rollback")).out
    assert (await type_("env", "get", "COLOUR", code=66)).err
    listed = (await type_("deployment")).out.splitlines()
    assert [line.split()[3] for line in listed[1:3]] == ["v4", "v3"]


async def test_rollback_skips_refused_releases_and_keeps_volumes_and_limits(type_: Flynn, running: Controller) -> None:
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        app = await client.create_app(NewApp(name="example"))
        first = await new_release(client, app, env={"OLD": "1"})
        await client.create_deployment(app.id, NewDeployment(release_id=first.id))
        refused = await new_release(client, app)
        async with asyncio.timeout(30):
            while running.hosts.listener is None:  # the leader records the outcome
                await asyncio.sleep(0.05)
        command = NewJob(args=("crash", "1"), release_id=refused.id, labels={"purpose": "release"})
        await client.run_job(app.id, command)
        limits = Resources(pids_max=77)
        web = ProcessType(args=("serve",), volumes=(VolumeMount(name="data", path="/data"),), resources=limits)
        third = await new_release(client, app, processes={"web": web})
        await client.create_deployment(app.id, NewDeployment(release_id=third.id))
        assert "Variables: set OLD" in (await type_("release", "rollback", "-y")).out
        for number in (4, 5):  # by the command, then through the API
            now = await client.current_release(app.id)
            assert (now.number, now.artifact_ids, now.processes) == (number, first.artifact_ids, third.processes)
            await client.create_deployment(app.id, NewDeployment(release_id=first.id))
    assert "never served" in (await type_("release", "rollback", "v2", code=75)).err
    listed = (await type_("release")).out
    assert "failed: the release command failed" in listed
    assert "rollback to v1" in listed


async def test_a_type_that_crashes_is_told(type_: Flynn, running: Controller) -> None:
    await type_("create", "example")
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        app = await client.app("example")
        release = await new_release(client, app, processes={"bad": ProcessType(args=("crash", "7"))})
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    done = await type_("scale", "bad=1", code=1)
    assert "crashed (exit status 7)" in done.out
    assert "flynn log -t bad" in done.err
    assert "cannot find module express" in (await type_("log", "-t", "bad")).out


async def test_one_offs_wait_for_their_terminal(type_: Flynn, running: Controller, host: FakeHost) -> None:
    await type_("create", "example")
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        app = await client.app("example")
        release = await new_release(client, app)
        await client.create_deployment(app.id, NewDeployment(release_id=release.id))
    id = (await type_("run", "-d", "slow")).out.strip()
    assert id in (await type_("ps", "-q")).out
    await type_("run", "--", "refuse", code=64)
    attached = await type_("run", "slow", code=42, stdin=b"hello")
    assert attached.out == "HELLO"


async def test_a_schedule_keeps_its_command_word_for_word(type_: Flynn) -> None:
    await type_("create", "example")
    await type_("cron", "add", "one", "@daily", "--", "npm", "run", "tidy", "--", "-a")
    await type_("cron", "add", "two", "0 3 * * *", "-z", "Asia/Tokyo", "--", "npm", "run", "tidy", "--", "-a")
    _, one, two = (await type_("cron")).out.splitlines()
    assert re.fullmatch(r"one +@daily +UTC +none yet .*  npm run tidy -- -a", one)
    assert re.fullmatch(r"two +0 3 \* \* \* +Asia/Tokyo .*  npm run tidy -- -a", two)
    await type_("cron", "remove", "one")
    assert "no schedule 'one'" in (await type_("cron", "history", "one", code=66)).err


async def test_a_change_that_would_undo_another_is_refused(type_: Flynn, running: Controller) -> None:
    await type_("create", "example")
    await type_("env", "set", "FIRST=1")
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        late = await new_release(client, await client.app("example"))
        with pytest.raises(ReleaseOutdated):
            await client.create_deployment("example", NewDeployment(release_id=late.id, base_id=""))
        with pytest.raises(ReleaseOutdated):
            await client._request("PUT", "/apps/example/release", Release, ReleaseRef(release_id=late.id, base_id=""))
    assert (await type_("env")).out == "FIRST=1\n"


async def test_what_crashes_anyway_takes_its_variables_one_by_one(
    type_: Flynn, running: Controller, host: FakeHost
) -> None:
    await type_("create", "example")
    async with ControllerClient(f"http://127.0.0.1:{running.port}", KEY) as client:
        release = await new_release(client, await client.app("example"), "crash", "1")
        await client.create_deployment("example", NewDeployment(release_id=release.id))
        await client.scale("example", Scale(processes={"web": 1}))
    await async_wait_until("it crashes", lambda: len(host.jobs) > 2)
    await type_("env", "set", "A=1")
    await async_wait_until("it still crashes", lambda: sum("A" in job.spec.env for job in host.jobs.values()) > 2)
    await type_("env", "set", "B=1")
    assert (await type_("env")).out == "A=1\nB=1\n"
