"""Store the cluster's settings for image registries: logins, mirrors and TLS exceptions."""

from __future__ import annotations

import re
import ssl

from msgspec.structs import asdict, replace

from controller import tables
from controller.model.builds import DEFAULT_REGISTRY, RegistryChange
from controller.model.cluster import StoredRegistry
from controller.state.store import ControllerStore
from discovery.wire.errors import Invalid

SETTINGS_MAX_BYTES = 64 * 1024
_HOST = r"(?=.*[.:])[a-z0-9](?:[a-z0-9.-]{0,251}[a-z0-9])?(?::[0-9]{1,5})?"
_MIRROR_PATH = r"(?:/[a-z0-9]+(?:[._-][a-z0-9]+)*)*"
_DEFAULT_REGISTRY_ALIASES = (f"index.{DEFAULT_REGISTRY}", f"registry-1.{DEFAULT_REGISTRY}")


def parse_host(text: str) -> str:
    """Return a registry's `HOST[:PORT]` as image references spell it. Raises `Invalid`."""
    host = text.lower()
    if not re.fullmatch(_HOST, host):  # The text is not repeated, because a URL may contain a password.
        raise Invalid("invalid registry name", hint="use HOST or HOST:PORT, as in registry.example.com")
    return DEFAULT_REGISTRY if host in _DEFAULT_REGISTRY_ALIASES else host


def with_change(registry: StoredRegistry, change: RegistryChange) -> StoredRegistry:
    """Return the changed settings. Raises `Invalid`."""
    fields = {name: value for name, value in asdict(change).items() if value is not None}
    if change.username is None:  # The team belongs to the login, and changes only with it.
        del fields["team_id"]
    elif change.username and registry.team_id and change.team_id != registry.team_id:
        # An admin who renews the password and omits the team would otherwise open the login to all apps.
        hint = (
            f"to renew it, name the same team with --team; to replace it, run `flynn registry logout {registry.host}`"
        )
        raise Invalid(f"the login to {registry.host} belongs to one team", hint=hint)
    registry = replace(registry, **fields)
    if bool(registry.username) != bool(registry.password):
        raise Invalid(f"a login to {registry.host} needs both a user name and a password")
    if ":" in registry.username or not registry.username.isprintable():
        raise Invalid("a user name cannot contain a colon or a control character")
    if registry.mirror and not re.fullmatch(_HOST + _MIRROR_PATH, registry.mirror):
        raise Invalid("invalid mirror", hint="use HOST[:PORT][/PREFIX] in lowercase, as in mirror.example.com")
    if "PRIVATE KEY" in registry.ca_pem:
        raise Invalid("the CA file contains a private key", hint="pass only the CA's certificate")
    if registry.ca_pem:
        try:
            ssl.create_default_context(cadata=registry.ca_pem)
        except (ssl.SSLError, TypeError, ValueError):
            raise Invalid("the CA file contains no valid certificate", hint="pass a file in PEM format") from None
    return registry


async def read_registries(store: ControllerStore) -> dict[str, StoredRegistry]:
    """Return the settings by host."""
    return await tables.REGISTRIES.get(store.raw) or {}


async def registries_of(store: ControllerStore, team_id: str) -> dict[str, StoredRegistry]:
    """Return the settings by host, without the logins of other teams. `team_id` is empty for an app without a team."""
    return {
        host: replace(item, username="", password="") if item.team_id and item.team_id != team_id else item
        for host, item in (await read_registries(store)).items()
    }


async def change_registry(store: ControllerStore, host: str, change: RegistryChange) -> StoredRegistry:
    """Apply a change. A registry that is left with only default settings is removed. Raises `Invalid`."""
    default = StoredRegistry(host=host)

    def apply(stored: dict[str, StoredRegistry] | None) -> dict[str, StoredRegistry]:
        registries = dict(stored or {})
        registry = with_change(registries.pop(host, default), change)
        if registry != default:
            registries[host] = registry
        if len(tables.REGISTRIES.encode(registries)) > SETTINGS_MAX_BYTES:
            hint = "pass only the registry's own CA certificate, or run `flynn registry remove HOST`"
            raise Invalid(f"the registry settings would exceed {SETTINGS_MAX_BYTES} bytes", hint=hint)
        return registries

    return (await tables.REGISTRIES.update(store.raw, "", apply) or {}).get(host, default)
