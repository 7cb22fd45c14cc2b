"""Derive the configuration that an appliance's jobs receive. All functions are pure."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from msgspec import UNSET
from msgspec.structs import replace

from controller.model.cluster import BucketAccess
from controller.model.resources import (
    Appliance,
    ApplianceConfig,
    ApplianceSeed,
    BackupKey,
    Inventory,
    PrimaryAccess,
    RepositoryAccess,
    Resource,
    SeedConfig,
    SftpAccess,
)
from hostd.types.network import INTERNAL_ROUTER_HOST


def repository_bucket(repository: Resource, bucket: BucketAccess) -> BucketAccess:
    """Return the bucket with the prefix of a repository."""
    return replace(bucket, prefix=f"{bucket.prefix}/backups/{repository.database.name}")


def repository_access(inventory: Inventory, name: str, bucket: BucketAccess | None) -> RepositoryAccess | None:
    """Return the location and keys of a repository, or `None` if it or its destination does not exist.

    Raises `RecordUnreadable`.
    """
    repository = inventory.resource(name)
    if repository is None:
        return None
    access = RepositoryAccess(
        name=name, passphrase=repository.passphrase, former_passphrases=repository.former_passphrases
    )
    if not repository.appliance:
        bucket = repository.foreign_bucket or bucket
        return replace(access, bucket=repository_bucket(repository, bucket)) if bucket else None
    backup_store, login = inventory.appliances[repository.appliance], repository.database.logins[0]
    sftp = SftpAccess(
        host=INTERNAL_ROUTER_HOST,
        port=backup_store.port,
        username=login.username,
        private_key=login.password,
        host_key=backup_store.secrets.ssh_public_key,
    )
    return replace(access, sftp=sftp)


def backup_keys(inventory: Inventory, bucket: BucketAccess, app_names: Mapping[str, str]) -> list[BackupKey]:
    """Return the keys of the repositories in the bucket that receive backups. `app_names` is keyed by app ID."""
    contents: dict[str, list[str]] = {}
    for appliance in inventory.appliances.values():
        for item in inventory.resources_in(appliance):
            text = f"{item.name}: {item.provider} database {item.database.name}"
            contents.setdefault(appliance.repository, []).append(text)
    for policy in inventory.volume_policies.values():
        contents[policy.repository] = [f"{app_names.get(policy.app_id, policy.app_id)}: volume {policy.name}"]
    return [
        BackupKey(
            contents=tuple(texts if generation == access else (f"{text}, before a rotation" for text in texts)),
            bucket_url=bucket.url,
            region=bucket.region,
            path=generation.key_path,
            passphrase=generation.passphrase,
        )
        for name, texts in contents.items()
        if (access := repository_access(inventory, name, bucket)) and access.bucket
        for generation in reversed(access.generations())
    ]


def _seed_config(inventory: Inventory, seed: ApplianceSeed, bucket: BucketAccess | None) -> SeedConfig:
    primaries = (
        PrimaryAccess(port=item.port, admin_password=item.secrets.admin_password, trusted_pem=item.secrets.trusted_pem)
        for item in inventory.appliances.values()
        if (item.name == seed.origin if seed.origin else item.repository == seed.repository) and not item.seed
    )
    return SeedConfig(
        repository=repository_access(inventory, seed.repository, bucket),
        target_at=seed.target_at,
        position=seed.position,
        is_isolated=seed.is_isolated,
        database=seed.database,
        primary=next(primaries, None),
        is_live=bool(seed.origin) or UNSET,
    )


def appliance_config(
    inventory: Inventory,
    appliance: Appliance,
    bucket: BucketAccess | None,
    addresses: Mapping[int, str] | None = None,
    leaving_members: Collection[int] = (),
) -> ApplianceConfig:
    """Return an appliance's configuration. `addresses` has the IP address of each member's node."""
    is_recovering = not appliance.is_shared and any(item.withheld_logins for item in inventory.resources_in(appliance))
    return ApplianceConfig(
        id=appliance.id,
        name=appliance.name,
        provider=appliance.provider,
        port=appliance.port,
        secrets=appliance.secrets,
        volume_bytes=appliance.volume_bytes,
        members=dict(addresses or {}),
        leaving_members=tuple(sorted(leaving_members)),
        databases=tuple(resource.database for resource in inventory.resources_in(appliance)),
        repository=None if is_recovering else repository_access(inventory, appliance.repository, bucket),
        seed=_seed_config(inventory, appliance.seed, bucket) if appliance.seed else UNSET,
        is_disposable=appliance.is_disposable,
        is_cache=inventory.is_cache(appliance) or UNSET,
        extensions=appliance.extensions,
        backup_request=appliance.backup_request,
        needs_full_backup=bool(appliance.verification.error),
        is_repository_retired=appliance.repository in replace(appliance, repository="").repositories,
    )


def restore_config(inventory: Inventory, appliance: Appliance, bucket: BucketAccess | None) -> ApplianceConfig:
    """Return the configuration for a job that reads backups, without the tenants' logins and the server's keys."""
    secrets = replace(appliance.secrets, private_key="", ssh_private_key="")
    if appliance.provider == "redis":  # The other restores log in to the source, to get its newest commits.
        secrets = replace(secrets, admin_password="")
    repository = repository_access(inventory, appliance.repository, bucket)
    return replace(appliance_config(inventory, appliance, bucket), repository=repository, databases=(), secrets=secrets)
