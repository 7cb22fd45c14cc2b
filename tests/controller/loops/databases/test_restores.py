"""Physical restores, and the outcome of a test restore for single databases. The tests write the jobs' reports."""

from __future__ import annotations

import asyncio
import json

import pytest

from controller import tables
from controller.model.endpoints.resources import ADD_RESOURCE, GET_BACKUPS, GET_RESOURCE
from controller.model.progress import describe_dump_error, format_destination
from controller.model.recovery_kit import KitSettings
from controller.model.resources import (
    DATABASES_FAILED_STATUS,
    UNLOADABLE_DUMP_TAG,
    Appliance,
    CopySource,
    NewResource,
    SeedReport,
)
from hostd.types.logs import LogLine
from tests.controller.loops.databases.support import (
    ManagedServers,
    add_shared_server,
    finish_task,
    problems,
    published_config,
)
from tests.controller.loops.databases.support import servers as servers


@pytest.mark.parametrize(("error", "is_problem"), [("other rows", True), (UNLOADABLE_DUMP_TAG + "no function", False)])
async def test_database_that_cannot_be_restored_is_a_problem_of_only_its_app(
    servers: ManagedServers, error: str, is_problem: bool
) -> None:
    server, resource = await add_shared_server(servers)
    (spec,) = [spec for spec in servers.host.starts if "task" in spec.labels]
    text = json.dumps({resource.database.name: error})
    servers.host.lines[spec.id] = [LogLine(job_id=spec.id, sequence=1, timestamp=1, stream=1, text=text)]
    await finish_task(servers, DATABASES_FAILED_STATUS)
    found = [(item.kind, item.app) for item in await problems(servers, server)]
    assert found == [("database-unrestorable", "shop")] * is_problem
    reports = [await servers.client.send(GET_BACKUPS(name)) for name in ("shop-db", "other-db")]
    outcomes = [(item.dump_error, item.verification_error, item.verified_at > 0) for item in reports]
    assert outcomes == [(error, error * is_problem, not is_problem), ("", "", True)]
    assert describe_dump_error(reports[0]).startswith("Restores and forks use a dedicated server") != is_problem
    await servers.change(server, verification_request="again")
    await finish_task(servers, DATABASES_FAILED_STATUS)  # Without its output, no database counts as verified.
    assert (await servers.client.send(GET_BACKUPS("other-db"))).verification_error


async def test_backup_keys_are_advised_only_without_a_kit(servers: ManagedServers) -> None:
    await add_shared_server(servers)
    assert "backup-keys" in format_destination(await servers.client.send(GET_BACKUPS("shop-db")))
    await tables.RECOVERY_KIT.put(servers.store.raw, "", KitSettings(recipient="", mac_key=b""))
    assert "backup-keys" not in format_destination(await servers.client.send(GET_BACKUPS("shop-db")))


async def test_dedicated_restore_is_seeded_and_loses_the_credentials_or_stops(servers: ManagedServers) -> None:
    async def restore(report: SeedReport) -> tuple[Appliance, str]:
        source = CopySource(resource="shop-db", is_from_backup=True)
        new = NewResource(provider="postgres", is_dedicated=True, source=source)
        info = await servers.client.send(ADD_RESOURCE("shop", body=new))
        appliance = (await servers.inventory.read()).appliances[info.appliance]
        config = await published_config(servers, appliance)
        assert config.seed
        assert (config.seed.repository, config.seed.primary) == (origin.repository, origin.primary_access)
        assert config.repository != origin.repository
        assert config.seed.database == config.databases[0].name == resource.database.name
        assert config.databases[0].logins != resource.database.logins
        await servers.report(appliance, 1)
        assert (await servers.client.send(GET_RESOURCE(info.name))).state == "copying"
        await tables.SEED_REPORTS.put(servers.store.raw, f"{appliance.id}/seed", SeedReport(progress="half done"))
        await asyncio.sleep(2)
        assert (await servers.client.send(GET_RESOURCE(info.name))).message == "half done"
        await tables.SEED_REPORTS.put(servers.store.raw, f"{appliance.id}/seed", report)
        await asyncio.sleep(2)
        return appliance, (await servers.client.send(GET_RESOURCE(info.name))).message

    server, resource = await add_shared_server(servers)
    origin = await published_config(servers, server)
    assert origin.has_owner_logins
    failed, message = await restore(SeedReport(error="no space"))
    assert (message, servers.jobs(failed)) == ("the copy failed: no space", {})
    assert (await published_config(servers, failed)).seed
    restored, message = await restore(SeedReport(is_done=True))
    assert (message, list(servers.jobs(restored))) == ("starting the server", ["member-1"])
    assert not (await published_config(servers, restored)).seed
    assert not (await servers.inventory.read()).resources_in(restored)[0].source
