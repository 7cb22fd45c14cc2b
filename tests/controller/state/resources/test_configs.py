"""The configurations and keys that are derived from the inventory."""

from __future__ import annotations

from msgspec.structs import replace

from controller.model.cluster import BucketAccess
from controller.model.resources import Inventory, RepositoryAccess, SftpAccess, Verification, VolumeBackupPolicy
from controller.state.resources import configs, records
from hostd.types.network import INTERNAL_ROUTER_HOST
from tests.controller.state.resources.inventories import add_appliance, add_resource

BUCKET = BucketAccess(url="https://s3.test/b", prefix="p", region="r", access_key_id="k", secret_access_key="s")


def test_backup_keys_cover_the_databases_and_volumes_in_the_bucket() -> None:
    inventory = Inventory()
    backup_store = records.add_appliance(inventory, "backups").name
    for name, destination in (("in-bucket", ""), ("in-store", backup_store)):
        server = replace(add_appliance(inventory), repository=records.add_repository(inventory, destination))
        inventory.appliances[server.name] = server
        add_resource(inventory, server, name)
    repository = records.add_repository(inventory, "")
    inventory.volume_policies["1.data"] = VolumeBackupPolicy(
        app_id="1", name="data", interval_s=60, repository=repository
    )
    database_key, volume_key = configs.backup_keys(inventory, BUCKET, {"1": "shop"})
    assert database_key.contents == (f"in-bucket: postgres database {inventory.resources['in-bucket'].database.name}",)
    assert (volume_key.contents, volume_key.path) == (("shop: volume data",), f"p/backups/{repository}")
    assert volume_key.passphrase == inventory.resources[repository].passphrase
    assert volume_key.passphrase not in repr(volume_key)


def test_restore_knows_that_a_former_repository_receives_no_wal() -> None:
    inventory = Inventory()
    current, former = (records.add_repository(inventory, "") for _ in range(2))
    server = replace(add_appliance(inventory), repository=current, former_repository=former)
    assert not configs.appliance_config(inventory, server, BUCKET).is_repository_retired
    assert configs.appliance_config(inventory, replace(server, repository=former), BUCKET).is_repository_retired


def test_members_get_their_own_databases_and_the_keys_of_their_repository() -> None:
    inventory = Inventory()
    backup_store = records.add_appliance(inventory, "backups")
    repository = inventory.resources[records.add_repository(inventory, backup_store.name)]
    plain, (login,) = add_appliance(inventory), repository.database.logins
    database = add_resource(inventory, plain).database
    server = replace(
        plain, repository=repository.name, backup_request="now", verification=Verification(error="damaged")
    )
    config = configs.appliance_config(inventory, server, BUCKET, {1: "192.0.2.1"}, [2, 1])
    sftp = SftpAccess(
        host=INTERNAL_ROUTER_HOST,
        port=backup_store.port,
        username=login.username,
        private_key=login.password,
        host_key=backup_store.secrets.ssh_public_key,
    )
    assert config.repository == RepositoryAccess(name=repository.name, passphrase=repository.passphrase, sftp=sftp)
    assert (config.databases, config.leaving_members, config.volume_bytes) == ((database,), (1, 2), server.volume_bytes)
    assert (config.backup_request, config.needs_full_backup) == ("now", True)
    config = configs.appliance_config(inventory, plain, BUCKET)
    assert (config.repository, config.needs_full_backup, config.is_repository_retired) == (None, False, False)
    assert configs.repository_access(inventory, records.add_repository(inventory, ""), None) is None


def test_only_a_restore_that_logs_in_to_its_source_gets_the_administrator_password() -> None:
    inventory = Inventory()
    servers = [add_appliance(inventory, provider=provider) for provider in ("postgres", "mysql", "redis")]
    passwords = [configs.restore_config(inventory, server, None).secrets.admin_password for server in servers]
    assert passwords == [servers[0].secrets.admin_password, servers[1].secrets.admin_password, ""]
