"""Resources from the command to the members' jobs, on a real controller. The database servers are simulated."""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from msgspec.json import encode

from controller import tables
from controller.appliances import store_keys
from controller.model.apps import NewApp
from controller.model.resources import (
    BackupHistory,
    DatabaseStatus,
    MemberReport,
    StoredBackup,
    TaskRequest,
    database_digest,
)
from discovery import clock
from hostd.types.jobs import JobSpec
from hostd.types.limits import MIB
from tests.controller.appliances.support import in_background
from tests.controller.cli.conftest import FlynnRunner
from tests.controller.conftest import KEY, running_app
from tests.controller.loops.databases.support import ManagedServers
from tests.controller.loops.databases.support import servers as servers
from tests.support.virtual_time import real_time
from tests.support.waiting import async_wait_until


class ResourceCommands:
    """Runs commands for the app `shop`. Each server applies its configuration and takes a requested backup at once."""

    def __init__(self, servers: ManagedServers, flynn: FlynnRunner) -> None:
        self.servers, self._flynn, self.backup_error = servers, flynn, ""

    async def __call__(self, command: str, code: int = 0) -> str:
        """Return a command's output, or its error output if it is expected to fail. Runs of spaces become one."""
        with real_time():
            result = await asyncio.to_thread(self._flynn, *command.split())
        assert result.code == code, (command, result)
        return re.sub(" +", " ", result.err if code else result.out)

    async def act_as_servers(self) -> None:
        store, backups = self.servers.store.raw, dict[str, dict[str, StoredBackup]]()
        async for event in store.watch(store_keys.APPLIANCE_DATA_PREFIX):
            changed = tables.APPLIANCE_CONFIGS.name_of(event.key) or tables.DATABASE_CONFIGS.name_of(event.key)
            config = await tables.APPLIANCE_CONFIGS.get(store, f"{changed.split('/')[0]}/config") if changed else None
            if config is None:
                continue
            tenants = await tables.DATABASE_CONFIGS.list(store, f"{config.id}/")
            databases = (*config.databases, *tenants.readable.values())
            stored = backups.setdefault(config.id, {})
            backup = StoredBackup(id=f"b{len(stored) + 1}", kind="full", finished_at=clock.now_s())
            stored.setdefault(config.backup_request, backup)
            reports = {
                "members/1": MemberReport(job_id="x", role="primary"),
                "backups": BackupHistory(
                    backups=tuple(stored.values()),
                    error=self.backup_error,
                    repository=config.repository.name if config.repository else "",
                    request=config.backup_request,
                ),
                "databases": {item.name: DatabaseStatus(digest=database_digest(item)) for item in databases},
            }
            for name, report in reports.items():
                await store.put(store_keys.appliance_prefix(config.id) + name, encode(report))

    async def finish_task(self, operation: str, exit_status: int = 0) -> TaskRequest:
        """Wait for a one-off job, end it, and return its request."""
        host = self.servers.host

        def find() -> tuple[JobSpec, TaskRequest] | None:
            specs = (spec for spec in host.starts if spec.secrets and host.jobs[spec.id].status == "running")
            tasks = ((spec, msgspec.json.decode(spec.secrets[0].content, type=TaskRequest)) for spec in specs)
            return next((task for task in tasks if task[1].operation == operation), None)

        task: tuple[JobSpec, TaskRequest] = await async_wait_until(f"a {operation} job runs", find)
        host.end(task[0].id, status="crashed" if exit_status else "done", exit_status=exit_status)
        return task[1]

    async def env(self, app: str = "shop") -> dict[str, str]:
        return await self.servers.store.resource_env((await self.servers.store.app(app)).id)


@pytest.fixture
async def run(
    servers: ManagedServers, unconfigured_flynn: FlynnRunner, home: Path, monkeypatch: pytest.MonkeyPatch
) -> AsyncIterator[ResourceCommands]:
    (home / ".flynnrc").touch(0o600)
    (home / ".flynnrc").write_text(f'[[cluster]]\nname = "default"\nurl = "{servers.client.address}"\nkey = "{KEY}"\n')
    monkeypatch.setenv("FLYNN_APP", "shop")
    await servers.inventory.set_image("valkey", servers.image)
    await servers.client.create_app(NewApp(name="shop"))
    commands = ResourceCommands(servers, unconfigured_flynn)
    async with in_background(commands.act_as_servers()):
        yield commands


@pytest.mark.usefixtures("short_min_uptime")
async def test_database_is_added_shared_rotated_removed_and_recovered(run: ResourceCommands) -> None:
    def job_urls() -> list[str | None]:
        return [job.spec.env.get("DATABASE_URL") for job in run.servers.host.running_jobs()]

    await running_app(run.servers.client, run.servers.host, count=1, name="web")
    added = await run("resource add postgres")
    assert added.startswith("shop-postgres is ready, and its URL is in DATABASE_URL\n")
    assert "Backups: S3 bucket https://s3.test/b\n Without a recovery kit, keep the output" in added
    assert await run("resource add postgres") == added
    await run("resource add postgres --as OTHER")
    env = await run.env()
    assert env["DATABASE_URL"].endswith(f":{env['PGPASSWORD']}@{env['PGHOST']}:{env['PGPORT']}/{env['PGDATABASE']}")
    assert f":{env['PGPORT']}/" in env["OTHER_URL"] != env["DATABASE_URL"]
    assert "is not attached to web" in await run("-a web resource remove shop-postgres -y", 66)
    await run("-a web resource attach shop-postgres")
    assert job_urls() == [env["DATABASE_URL"]]
    await run("resource rotate postgres")
    assert job_urls() == [(await run.env())["DATABASE_URL"]] != [env["DATABASE_URL"]]
    info = await run("resource info postgres")
    assert "State: ready\nApps: shop as DATABASE_URL\n web as DATABASE_URL\n" in info
    assert "(shared)\nLimits: memory 1G, disk 10G, 50 connections\nMembers: 1: primary on one" in info
    assert "Rotation" not in info
    assert "also attached to web" in await run("resource remove shop-postgres --purge -y", 75)
    assert "It remains attached to shop" in await run("-a web resource remove shop-postgres -y")
    assert job_urls() == [None]

    assert "flynn resource attach shop-postgres-2 --as OTHER\n" in await run("resource remove OTHER -y")
    assert "shop-postgres-2 postgres shared removed (deleted in 7 days)" in await run("resource")
    assert await run("-a web resource --json") == "[]\n"
    assert "has the state removed" in await run("pg backups create -r shop-postgres-2", 75)
    assert "is set by resource shop-postgres" in await run("resource attach shop-postgres-2", 75)
    await run("resource attach shop-postgres-2 --force")
    assert (await run.env())["DATABASE_URL"] == env["OTHER_URL"]
    assert "shop-postgres postgres shared ready shop as SHOP_POSTGRES_URL\n" in await run("resource")
    assert (await run("resource remove shop-postgres --purge -y")).endswith("Deleted shop-postgres\n")
    assert re.findall(r"shop-\S+", await run("resource list --all")) == ["shop-postgres-2"]


async def test_dedicated_server_is_resized_and_deleted_and_invalid_changes_are_refused(run: ResourceCommands) -> None:
    def limits() -> list[tuple[int, int]]:
        jobs = run.servers.host.running_jobs("member-1")
        return [(job.spec.resources.memory_bytes // MIB, job.spec.volumes[0].size_bytes // MIB) for job in jobs]

    async def has_window() -> bool:
        return "before any time from" in await run("redis backups")

    await run("resource add redis --memory 512M --disk 1G")
    await run("env set TAKEN_URL=x")
    await async_wait_until("a whole second can be restored", has_window)
    for command, code, message in (
        ("resource add postgres --memory 1G", 64, "apply to a whole server"),
        ("resource add redis --as OTHER --memory 100M", 64, "out of range"),
        ("resource add postgres --as REDIS", 75, "is set by resource shop-redis"),
        ("resource add postgres --as TAKEN", 75, "already sets TAKEN_URL"),
        ("resource attach shop-redis --as TAKEN", 75, "already sets TAKEN_URL"),
        ("resource resize --disk 600M", 64, "cannot shrink"),
        ("resource resize --memory 100M", 64, "out of range"),
        ("resource resize", 64, "no new size"),
        ("resource update postgres", 75, "no resource uses"),
        ("redis fork --as REDIS", 75, "a copy needs an unused variable"),
        ("redis restore --at 2020-01-01", 64, "it has no backup of that time"),
        ("redis restore --at 2999-01-01", 64, "that time is in the future"),
        ("-a platform redis dump -r shop-redis -f dump", 66, "is not attached to platform"),
    ):
        assert message in await run(command, code)
    await async_wait_until("the server runs", lambda: limits() == [(512, 1024)])
    assert await run("resource resize --disk 2G") == "shop-redis has memory 512M and disk 2G\n"
    assert limits() == [(512, 2048)]
    assert "the servers keep their image" in await run("resource update redis", 1)  # The fake host cannot build.
    await run("resource remove redis -y")
    await async_wait_until("the server has stopped", lambda: not limits())
    (appliance,) = (await run.servers.inventory.read()).appliances.values()
    await run("resource remove shop-redis --purge -y")
    await run.servers.finish_pass()
    assert not (await run.servers.inventory.read()).appliances
    assert not (await run.servers.store.raw.range(store_keys.appliance_prefix(appliance.id))).items
    assert appliance.name not in [app.name for app in await run.servers.store.apps()]


async def test_backups_are_taken_verified_and_restored_into_a_new_resource(run: ResourceCommands) -> None:
    await run("resource add postgres")
    env = await run.env()
    assert "Last verified: never\nIn progress: a test restore\n" in await run("pg backups")
    await run.finish_task("verify")
    await run.servers.finish_pass()
    failure, _ = await asyncio.gather(run("pg backups verify", 1), run.finish_task("verify", 3))
    assert "exited with 3" in failure
    assert (await run("pg backups create")).startswith("Created backup b2\n")
    await run.finish_task("verify")
    await run.servers.finish_pass()
    listing = await run("pg backups")
    assert (re.findall(r"\nb\d|error|progress|never", listing), "whole shared" in listing) == (["\nb2", "\nb1"], True)

    output, request = await asyncio.gather(run("pg restore --at latest"), run.finish_task("restore"))
    assert "resource attach shop-postgres-2 --as DATABASE --force" in output
    assert (request.url, request.database) == ((await run.env())["SHOP_POSTGRES_2_URL"], env["PGDATABASE"])
    assert request.is_initial_copy
    failure, request = await asyncio.gather(run("pg fork --as FORK", 1), run.finish_task("load", 3))
    assert "shop-postgres-3 failed: the copy failed" in failure
    assert (request.source_url, request.url) == (env["DATABASE_URL"], (await run.env())["FORK_URL"])
    assert "has not succeeded" in await run("-a platform resource attach shop-postgres-3", 75)
    assert "already has a primary" in await run("pg promote -y", 75)
    run.backup_error = "bucket is full"
    assert "failed: bucket is full" in await run("pg backups create", 1)
