"""The part of `hostd rotate` that replaces the credentials of database servers and of backups. No job restarts.

Members authenticate each other with their appliance's certificate, so it is replaced in three steps: trust the new
one, present it, and drop the old one. The password and the SSH host key change with the second. The first step only
adds trust, so a new rotation can begin in any state, and thereby completes an interrupted one.

The SSH keys of backup stores change without an overlap. Their clients retry, and PostgreSQL keeps its WAL meanwhile.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection
from functools import partial
from secrets import token_hex

from msgspec import UNSET
from msgspec.structs import replace

from controller import tables
from controller.admin.rootcommand import print_line
from controller.model.resources import BACKUP_PROVIDER, Appliance, ApplianceSecrets, ApplianceStatus, Inventory
from controller.state.bucket import read_bucket
from controller.state.recovery_kit.status import wait_until_written
from controller.state.resources import records
from controller.state.resources.inventory import InventoryStore, is_applied
from discovery import clock
from discovery.client import Store
from discovery.wire.errors import Unavailable

APPLY_TIMEOUT_S = 300.0
_POLL_INTERVAL_S = 0.5
_BATCH_RECORD_COUNT = 32
"""A transaction has at most 128 writes."""


def _trust(current: ApplianceSecrets, new: ApplianceSecrets) -> ApplianceSecrets:
    return replace(current, other_certificates=(current.other_certificates or "") + new.certificate)


def _switch(current: ApplianceSecrets, new: ApplianceSecrets) -> ApplianceSecrets:
    return replace(new, other_certificates=current.trusted_pem.replace(new.certificate, ""))


def _drop(current: ApplianceSecrets, _: ApplianceSecrets) -> ApplianceSecrets:
    return replace(current, other_certificates=UNSET)


async def replace_database_credentials(raw: Store) -> None:
    """Replace the secrets of all appliances and repositories. Raises `Unavailable` or `RecordUnreadable`."""
    store = InventoryStore(raw)
    inventory = (await store.read()).complete()
    serving = [name for name, item in inventory.appliances.items() if (await store.status(item.id)).has_primary]
    repositories = [name for name, item in inventory.resources.items() if item.provider == BACKUP_PROVIDER]
    await _update_each(store, repositories, records.announce_passphrase)
    if await tables.RECOVERY_KIT.get(raw):  # Nothing may be backed up under a key that a restore would lack.
        await wait_until_written(raw)
    await _update_each(store, repositories, records.replace_repository_keys)
    new_secrets = {name: records.new_secrets(name) for name in inventory.appliances}

    def take_step(step: Callable[..., ApplianceSecrets], current: Inventory, name: str) -> None:
        if appliance := current.appliances.get(name):
            secrets = replace(step(appliance.secrets, new_secrets[name]), revision=token_hex(8))
            current.appliances[name] = replace(appliance, secrets=secrets)

    for step in (_trust, _switch, _drop):
        await _update_each(store, new_secrets, partial(take_step, step))
        for name in serving:
            await _wait_until_applied(store, name)
    await _update_each(store, serving, _request_backup)
    for name in inventory.appliances:
        if name in serving:
            print_line(f"      Replaced the credentials of {name}")
        else:
            print_line(f"      {name} is not serving. It takes its new credentials if it starts")
    if repositories:
        print_line("      Replaced the keys for new backups. Existing backups stay restorable")


async def print_remaining_steps(store: Store) -> None:
    """Print the commands for the credentials that only the operator can replace."""
    apps, commands = (await tables.APPS.list(store)).readable, []
    for name, resource in (await InventoryStore(store).read()).resources.items():
        if app_ids := resource.attachments.keys() & apps.keys():
            commands.append(f"  flynn -a {apps[min(app_ids)].name} resource rotate {name}")
    if commands:
        print_line("\n".join(("\nTo replace the apps' database passwords, which restarts those apps, run:", *commands)))
    if bucket := await read_bucket(store):
        print_line("\nTo replace the bucket's access key, create a new one, run this, and then revoke the old one:")
        print_line(f"  hostd blobstore s3 {bucket.url} --region {bucket.region}{' --ca FILE' if bucket.ca_pem else ''}")
        print_line("If you keep the output of `flynn resource backup-keys`, save it again.")


def _request_backup(inventory: Inventory, name: str) -> None:
    """Request the first backup under the new passphrase. The old one's backups can expire only after it."""
    if (appliance := inventory.appliances.get(name)) and appliance.repository:
        inventory.appliances[name] = replace(appliance, backup_request=token_hex(8))


async def _update_each(store: InventoryStore, names: Collection[str], change: Callable[[Inventory, str], None]) -> None:
    def change_batch(start: int, inventory: Inventory) -> None:
        for name in sorted(names)[start : start + _BATCH_RECORD_COUNT]:
            change(inventory.complete(), name)

    for start in range(0, len(names), _BATCH_RECORD_COUNT):
        await store.update(partial(change_batch, start))


async def _wait_until_applied(store: InventoryStore, name: str) -> None:
    deadline_s = clock.monotonic_s() + APPLY_TIMEOUT_S
    while True:
        inventory = (await store.read()).complete()
        appliance = inventory.appliances.get(name)
        if appliance is None or _has_applied(inventory, appliance, await store.status(appliance.id)):
            return
        if clock.monotonic_s() > deadline_s:
            message = f"{name} did not confirm its new credentials within {APPLY_TIMEOUT_S:g} s"
            raise Unavailable(message, hint="see `hostd doctor`")
        await asyncio.sleep(_POLL_INTERVAL_S)


def _has_applied(inventory: Inventory, appliance: Appliance, status: ApplianceStatus) -> bool:
    """Return whether the primary and its standbys use the stored secrets. Other members catch up by themselves."""
    active = [item for item in inventory.resources_in(appliance) if item.database.state == "active"]
    if not active and not status.members:  # It was stopped in the meantime.
        return True
    if appliance.provider == BACKUP_PROVIDER and not all(is_applied(item, status) for item in active):
        return False
    revisions = {member.secrets_revision for member in status.members.values() if member.role != "starting"}
    return status.is_complete and status.has_primary and revisions == {appliance.secrets.revision}
