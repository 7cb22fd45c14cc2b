"""Look up providers by name. Their modules are imported on first use."""

from __future__ import annotations

from functools import cache
from importlib import import_module

from controller.appliances.providers.base import Provider, ServerProvider
from controller.model.extensions import EXTENSIONS_IMAGE
from controller.model.resources import BACKUP_PROVIDER, Appliance
from discovery.wire.errors import NotFound

_CLASSES = {
    "postgres": ("postgres.provider", "PostgresProvider"),
    "redis": ("valkey", "ValkeyProvider"),
    "mysql": ("mariadb", "MariadbProvider"),
    BACKUP_PROVIDER: ("backup_store", "BackupStoreProvider"),
}
PROVIDER_NAMES = tuple(name for name in _CLASSES if name != BACKUP_PROVIDER)


@cache
def server_provider(name: str) -> ServerProvider:
    """Return the provider of an existing appliance."""
    module, class_name = _CLASSES[name]
    provider: ServerProvider = getattr(import_module(f"{__package__}.{module}"), class_name)()
    return provider


def appliance_image(appliance: Appliance) -> str:
    """Return the on-demand image of an appliance's members and one-off jobs, or "" for the system image."""
    return EXTENSIONS_IMAGE if appliance.extensions else server_provider(appliance.provider).image


def find_provider(name: str) -> Provider:
    """Return a provider that apps can use. Raises `NotFound`."""
    if name not in PROVIDER_NAMES:
        raise NotFound(f"provider {name[:40]!r} not found", hint=f"use one of: {', '.join(PROVIDER_NAMES)}")
    provider = server_provider(name)
    assert isinstance(provider, Provider)
    return provider
