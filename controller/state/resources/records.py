"""Create and change the records in an `Inventory`. These functions generate names and secrets, but perform no I/O."""

from __future__ import annotations

import itertools
import re
import secrets
from collections.abc import Sequence

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from controller.appliances.providers.base import ServerProvider
from controller.appliances.providers.registry import server_provider
from controller.model.errors import ResourceNotFound
from controller.model.resources import (
    BACKUP_PROVIDER,
    RETENTION_S,
    Appliance,
    ApplianceSecrets,
    ApplianceSeed,
    CopySource,
    Database,
    Inventory,
    Login,
    NewResource,
    Resource,
    engine_command,
    recover_args,
)
from controller.state.resources.observed import ObservedMember
from controller.state.store import new_id
from discovery.wire.errors import Conflict, Invalid
from hostd.types.limits import MIB
from hostd.types.network import INTERNAL_ROUTER_HOST, INTERNAL_ROUTER_PORTS
from hostd.types.volumes import VOLUME_MAX_BYTES

_SMALL_NODE_LIMITS = ((1536 * MIB, 384 * MIB), (3072 * MIB, 768 * MIB))
MEMORY_MIN_BYTES, MEMORY_MAX_BYTES = 256 * MIB, 2**20 * MIB
APPLIANCE_VOLUME_MIN_BYTES = 512 * MIB
_NAME_PATTERN = re.compile(r"(?=.{1,63}$)[a-z][a-z0-9]*(-[a-z0-9]+)+")
_VARIABLE_PATTERN = re.compile(r"[A-Z][A-Z0-9_]{0,99}_URL")


def resource_not_found(name: str) -> ResourceNotFound:
    return ResourceNotFound(f"resource {name[:80]!r} not found", hint="run `flynn resource list --all`")


def find_resource(inventory: Inventory, name: str) -> Resource:
    """Return a resource that users can manage. Raises `ResourceNotFound` or `RecordUnreadable`."""
    resource = inventory.resource(name)
    if resource is None or not is_visible(resource):
        raise resource_not_found(name)
    return resource


def is_visible(resource: Resource) -> bool:
    """Return whether users can see a resource. Repositories and resources that are being deleted are hidden."""
    return resource.provider != BACKUP_PROVIDER and resource.database.state != "deleted"


def attached_as(inventory: Inventory, app_id: str, variable: str) -> Resource | None:
    """Return the resource that sets an app's variable."""
    return next((item for item in inventory.resources.values() if item.attachments.get(app_id) == variable), None)


def check_variable(variable: str) -> None:
    """Raise `Invalid` unless `variable` can hold the URL of a resource."""
    if not _VARIABLE_PATTERN.fullmatch(variable):
        raise Invalid(
            f"invalid variable name {variable[:80]!r}", hint="use uppercase letters, digits and _, and end with _URL"
        )


def check_name(name: str) -> None:
    """Raise `Invalid` unless a resource can have this name. Commands tell it from a variable by its dash."""
    if not _NAME_PATTERN.fullmatch(name):
        hint = "use up to 63 lowercase letters, digits and dashes, with at least one dash, as in shop-db"
        raise Invalid(f"invalid resource name {name[:80]!r}", hint=hint)


def check_limits(memory_bytes: int, volume_bytes: int) -> None:
    """Raise `Invalid` if an appliance cannot run with these limits. 0 stands for the default."""
    if memory_bytes and not MEMORY_MIN_BYTES <= memory_bytes <= MEMORY_MAX_BYTES:
        raise Invalid(f"a memory limit of {memory_bytes // MIB} MiB is out of range", hint="use 256 MiB to 1 TiB")
    if volume_bytes and not APPLIANCE_VOLUME_MIN_BYTES <= volume_bytes <= VOLUME_MAX_BYTES:
        raise Invalid(f"a volume size of {volume_bytes // MIB} MiB is out of range", hint="use 512 MiB to 16 TiB")


def own_variable(resource_name: str) -> str:
    """Return the variable that is derived from a resource's name."""
    return resource_name.upper().replace("-", "_") + "_URL"


def _looks_spare(resource: Resource, app_id: str) -> bool:
    """Return whether both the name and the variable look generated. Release 0.3.0 records nothing else."""
    has_generated_name = re.fullmatch(rf".+-{resource.provider}(-[0-9]+)?", resource.name) is not None
    return has_generated_name and resource.attachments[app_id] == own_variable(resource.name)


def mark_spare(inventory: Inventory, name: str, app_id: str, *, is_spare: bool) -> None:
    """Record whether the platform, and not the user, chose an attachment's variable."""
    resource = inventory.resources[name]
    marks = (resource.is_spare_for or {}) | {app_id: is_spare}
    needed = {
        id: mark for id, mark in marks.items() if id in resource.attachments and mark != _looks_spare(resource, id)
    }
    inventory.resources[name] = replace(resource, is_spare_for=needed or UNSET)


def used_by(inventory: Inventory, app_id: str) -> list[Resource]:
    """Return an app's resources by name, without its spare copies.

    A fork, a restore and the resource that it has replaced are attached under a variable that the user did not choose.
    Such a resource is a spare copy if the app has one of the same provider under a chosen variable.
    """
    attached = [item for _, item in sorted(inventory.resources.items()) if app_id in item.attachments]
    chosen = [item for item in attached if not (item.is_spare_for or {}).get(app_id, _looks_spare(item, app_id))]
    providers = {item.provider for item in chosen}
    return [item for item in attached if item in chosen or item.provider not in providers]


def database_id(resource: Resource) -> str:
    """Return what identifies a resource's data. Its name does not, because a rollback gives that to a copy."""
    return f"{resource.appliance}/{resource.database.name}"


def databases_of(inventory: Inventory, app_id: str) -> dict[str, str]:
    """Return, by variable, the IDs of the databases that an app uses."""
    return {item.attachments[app_id]: database_id(item) for item in used_by(inventory, app_id)}


def derived_name(resource_name: str, role: str, change_id: str) -> str:
    """Return the name of a rollback's `restored` copy before the switch, or that of the `replaced` data after it."""
    return f"{resource_name[:46].rstrip('-')}-{role}-{change_id[-6:]}"


def is_spare(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether a dedicated appliance is disposable, is being filled, or is only a spare copy for its apps."""
    if appliance.is_disposable:
        return True
    return not appliance.has_several_tenants and not any(
        resource.source is None and resource in used_by(inventory, app_id)
        for resource in inventory.resources_in(appliance)
        for app_id in resource.attachments
    )


def is_left_by_fork(inventory: Inventory, resource: Resource) -> bool:
    """Return whether a disposable resource was removed from its last app. It is kept only as long as that app."""
    appliance = inventory.appliances.get(resource.appliance)
    return bool(appliance and appliance.is_disposable and resource.last_app_id and not resource.attachments)


def unused_name(inventory: Inventory, base: str) -> str:
    """Return `base`, or `base-2` and so on if a resource has that name."""
    names = itertools.chain([base], (f"{base}-{number}" for number in itertools.count(2)))
    return next(
        name for name in names if name not in inventory.resources and name not in inventory.unreadable_resources
    )


def new_login(database_name: str) -> Login:
    """Generate a login for a database."""
    return Login(f"{database_name}_{secrets.token_hex(3)}", secrets.token_hex(24))


def new_database(connections_max: int) -> Database:
    """Generate a database. Its name is random, because other users of a shared server can list the names."""
    name = f"db_{secrets.token_hex(8)}"
    return Database(name=name, logins=(new_login(name),), connections_max=connections_max)


def free_port(inventory: Inventory) -> int | None:
    """Return a port that no appliance has. There is none while the port of an unreadable appliance is unknown."""
    if inventory.unreadable_appliances.keys() - inventory.routed_ports.keys():
        return None
    used_ports = {appliance.port for appliance in inventory.appliances.values()} | {*inventory.routed_ports.values()}
    return next((port for port in INTERNAL_ROUTER_PORTS if port not in used_ports), None)


def new_secrets(appliance_name: str) -> ApplianceSecrets:
    """Generate the secrets of an appliance."""
    # Imported here, so that a controller without resources does not load `cryptography`.
    from discovery.wire.tls import certificates

    purposes = (certificates.SERVER_AUTH, certificates.CLIENT_AUTH)
    subject = f"{appliance_name} {secrets.token_hex(4)}"  # OpenSSL finds a trusted certificate by its subject.
    tls = certificates.create_self_signed(subject, [INTERNAL_ROUTER_HOST], purposes)
    ssh_private_key, ssh_public_key = certificates.create_ssh_key()
    return ApplianceSecrets(
        admin_password=secrets.token_hex(24),
        certificate=tls.certificate_pem.decode(),
        private_key=tls.key_pem.decode(),
        ssh_private_key=ssh_private_key,
        ssh_public_key=ssh_public_key,
    )


def default_memory_bytes(provider: ServerProvider, node_bytes: int) -> int:
    """Return a new server's memory limit, which sizes its caches. `node_bytes` is the smallest node, or 0."""
    small_bytes = (limit_bytes for below_bytes, limit_bytes in _SMALL_NODE_LIMITS if 0 < node_bytes < below_bytes)
    return min([provider.default_memory_bytes, *small_bytes])


def add_appliance(
    inventory: Inventory,
    provider_name: str,
    *,
    is_shared: bool = False,
    memory_bytes: int = 0,
    volume_bytes: int = 0,
    preferred_host_id: str = "",
    extensions: tuple[str, ...] | UnsetType = UNSET,
) -> Appliance:
    """Add an appliance without members. Raises `Conflict` or `RecordUnreadable` if no port is known to be free."""
    port = free_port(inventory)
    if port is None:
        if inventory.unreadable_appliances:
            raise next(iter(inventory.unreadable_appliances.values()))
        raise Conflict(
            f"the cluster already has {len(inventory.appliances)} database servers, which is the limit",
            hint="delete unused resources with `flynn resource remove --purge`",
        )
    provider, name = server_provider(provider_name), f"{provider_name}-{secrets.token_hex(3)}"
    inventory.appliances[name] = Appliance(
        id=new_id(),
        name=name,
        provider=provider_name,
        port=port,
        secrets=new_secrets(name),
        memory_bytes=memory_bytes or provider.default_memory_bytes,
        volume_bytes=volume_bytes or provider.default_volume_bytes,
        is_shared=is_shared,
        preferred_host_id=preferred_host_id,
        extensions=extensions,
    )
    return inventory.appliances[name]


def with_needed_extensions(inventory: Inventory, new: NewResource) -> NewResource:
    """Return a request that also has the extensions of its source, and asks for a dedicated server if it has any."""
    names = set(new.extensions or ())
    if new.source and (source := inventory.resource(new.source.resource)):
        names.update(inventory.appliances[source.appliance].extensions or ())
    return replace(new, extensions=tuple(sorted(names)) or UNSET, is_dedicated=new.is_dedicated or bool(names))


def seed_resource(inventory: Inventory, name: str, seed: ApplianceSeed, preferred_host_id: str = "") -> None:
    """Make a new dedicated resource a physical restore. Its database keeps the source's name, but not its logins."""
    resource = inventory.resources[name]
    database = replace(resource.database, name=seed.database, logins=(new_login(seed.database),))
    inventory.resources[name] = replace(resource, database=database)
    appliance = inventory.appliances[resource.appliance]
    inventory.appliances[appliance.name] = replace(appliance, seed=seed, preferred_host_id=preferred_host_id)


def add_repository(inventory: Inventory, backup_store: str) -> str:
    """Add a repository to a backup store, or to the S3 bucket if `backup_store` is empty. Return its name."""
    from discovery.wire.tls import certificates

    name = f"repository_{secrets.token_hex(8)}"
    inventory.resources[name] = Resource(
        name=name,
        provider=BACKUP_PROVIDER,
        appliance=backup_store,
        database=Database(name=name, logins=(Login(name, certificates.create_ssh_key()[0]),)),
        passphrase=secrets.token_hex(32),
    )
    return name


def announce_passphrase(inventory: Inventory, name: str) -> None:
    """Store the next passphrase of a repository that receives backups, without using it yet."""
    written_names = {appliance.repository for appliance in inventory.appliances.values()}
    written_names |= {policy.repository for policy in inventory.volume_policies.values()}
    if name in written_names and (repository := inventory.resources.get(name)):
        inventory.resources[name] = replace(repository, next_passphrase=secrets.token_hex(32))


def with_next_passphrase(repository: Resource) -> Resource:
    """Return a repository that uses its announced passphrase, if it has one. No passphrase is ever dropped."""
    if not repository.next_passphrase:
        return repository
    former = (*(repository.former_passphrases or ()), repository.passphrase)
    return replace(repository, passphrase=repository.next_passphrase, former_passphrases=former, next_passphrase=UNSET)


def replace_repository_keys(inventory: Inventory, name: str) -> None:
    """Give a repository a new login, and its announced passphrase."""
    from discovery.wire.tls import certificates

    repository = inventory.resources.get(name)
    if repository is None or repository.database.state == "deleted":
        return
    logins = tuple(Login(login.username, certificates.create_ssh_key()[0]) for login in repository.database.logins)
    inventory.resources[name] = with_next_passphrase(
        replace(repository, database=replace(repository.database, logins=logins))
    )


def may_hold_unreadable(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether an unreadable resource could be in this appliance."""
    return bool(inventory.unreadable_resources) and (
        appliance.has_several_tenants or not inventory.resources_in(appliance)
    )


def is_obsolete(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether an appliance has no database that is in use. It is deleted next, unless a record was lost."""
    if may_hold_unreadable(inventory, appliance):
        return False
    return all(resource.database.state == "deleted" for resource in inventory.resources_in(appliance))


def is_orphaned(inventory: Inventory, appliance: Appliance) -> bool:
    """Return whether an appliance has no readable resource, so that nothing says that its data may be deleted."""
    return not inventory.resources_in(appliance)


def disabled(resource: Resource) -> Resource:
    """Return a resource that refuses logins, and is deleted after `RETENTION_S`."""
    if resource.database.state == "disabled":
        return resource
    return replace(resource, database=replace(resource.database, state="disabled"), expires_in_s=RETENTION_S)


def deleted(resource: Resource) -> Resource:
    """Return a resource whose data is to be deleted now."""
    return replace(resource, attachments={}, database=replace(resource.database, state="deleted"), expires_in_s=0)


def detached(resource: Resource, app_id: str) -> Resource:
    """Return a resource without an app's attachment. It is disabled if no other app uses it."""
    attachments = {id: variable for id, variable in resource.attachments.items() if id != app_id}
    # Once another app has used a review app's resource, it gets the usual retention time.
    review_app_id = app_id if app_id == resource.review_app_id else ""
    resource = replace(resource, attachments=attachments, last_app_id=app_id, review_app_id=review_app_id)
    return resource if attachments else disabled(resource)


def begin_recovery(resource: Resource, repository: str, target_at: float = 0) -> Resource:
    """Return a resource that is to be filled from its own backups. Its server must start with an empty volume.

    Until then, the server takes no backups and accepts only a temporary login, so no app sees or changes partial data.
    """
    return replace(
        resource,
        database=replace(resource.database, logins=(new_login(resource.database.name),)),
        withheld_logins=resource.withheld_logins or resource.database.logins,
        source=CopySource(resource=resource.name, is_from_backup=True, target_at=target_at),
        source_repository=repository,
        copy_error="",
    )


def retire_lost_members(appliance: Appliance, members: Sequence[ObservedMember]) -> Appliance:
    """Return the appliance with only its last member, which then takes over even if it lacks the newest commits.

    Raises `Conflict` if there is a primary, or unless exactly one member still has data and runs as a replica.
    """
    remaining, group = [member for member in members if member.has_data], engine_command(appliance.provider)
    restore = f"`flynn {recover_args(appliance.provider)}`"
    if any(member.role == "primary" for member in remaining):
        raise Conflict(f"{appliance.name} already has a primary", hint=f"see `flynn {group} info`")
    if not remaining:
        raise Conflict(f"{appliance.name} has no member with data", hint=f"run {restore}")
    if len(remaining) > 1:
        raise Conflict(
            f"{appliance.name} has members on the nodes {', '.join(member.host_id for member in remaining)}",
            hint="two members elect a primary by themselves; run `hostd remove --force NODE` if a node is lost",
        )
    if not remaining[0].is_promotable:
        raise Conflict(
            f"the last member of {appliance.name}, on node {remaining[0].host_id}, is not running as a standby",
            hint=f"retry once it has started; if its node is lost or it has no data, run {restore}",
        )
    return replace(appliance, members={remaining[0].number: remaining[0].host_id})
