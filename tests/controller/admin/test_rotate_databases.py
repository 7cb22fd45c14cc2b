"""Replacing the credentials of databases and backups. `tests/lab/test_database_backup.py` has the real servers."""

from __future__ import annotations

import asyncio
from itertools import pairwise

import msgspec
import pytest
from msgspec.structs import replace

from controller import tables
from controller.admin.rotate_databases import replace_database_credentials
from controller.model.resources import Appliance, Inventory, MemberReport
from controller.state.resources import records
from controller.state.resources.configs import backup_keys
from controller.state.resources.inventory import InventoryStore
from discovery.client import Store
from discovery.wire.errors import Unavailable
from tests.controller.state.resources.inventories import BUCKET, add_appliance, add_resource


def add_server(inventory: Inventory) -> Appliance:
    appliance = replace(add_appliance(inventory), repository=records.add_repository(inventory, ""))
    inventory.appliances[appliance.name] = appliance
    add_resource(inventory, appliance)
    return appliance


@pytest.mark.parametrize("confirmed_step_count", range(3))
async def test_interrupted_rotation_is_completed_and_members_always_trust_each_other(
    raw_store: Store, confirmed_step_count: int, capsys: pytest.CaptureFixture[str]
) -> None:
    store = InventoryStore(raw_store)
    server, states = await store.update(add_server), []
    before = await store.read()

    async def confirm(step_count: int) -> None:
        for _ in range(step_count):
            await asyncio.sleep(10)
            states.append((await store.read()).appliances[server.name].secrets)
            report = MemberReport(job_id="job", role="primary", secrets_revision=states[-1].revision)
            await tables.MEMBER_REPORTS.put(raw_store, f"{server.id}/members/1", report)

    await confirm(1)
    with pytest.raises(Unavailable, match="did not confirm its new credentials"):
        await asyncio.gather(replace_database_credentials(raw_store), confirm(confirmed_step_count))
    interrupted = await store.read()
    await asyncio.gather(replace_database_credentials(raw_store), confirm(3))
    assert capsys.readouterr().out.count(f"Replaced the credentials of {server.name}\n") == 1

    for earlier, later in pairwise(states):
        assert earlier.certificate in later.trusted_pem
        assert later.certificate in earlier.trusted_pem
    after = await store.read()
    assert states[-1].trusted_pem == states[-1].certificate
    assert after.appliances[server.name].backup_request
    for old in (before, interrupted):
        old_values = set(filter(None, msgspec.structs.astuple(old.appliances[server.name].secrets)))
        assert old_values.isdisjoint(msgspec.structs.astuple(states[-1]))
        assert old.resources[server.repository].database.logins != after.resources[server.repository].database.logins
    keys = [
        {key.path: key.passphrase for key in backup_keys(item, BUCKET, {})} for item in (before, interrupted, after)
    ]
    assert keys[0].items() < keys[1].items() < keys[2].items()
