"""The store keys of resources and appliances."""

from __future__ import annotations

INVENTORY_PREFIX = "/controller/inventory/"
APPLIANCE_DATA_PREFIX = "/appliances/"
PATRONI_PREFIX = "/patroni/"


def appliance_prefix(appliance_id: str) -> str:
    """Return the prefix of an appliance's `config`, and of its reports `members/NUMBER`, `databases` and `backups`."""
    return f"{APPLIANCE_DATA_PREFIX}{appliance_id}/"


def config_key(appliance_id: str) -> str:
    """Return the key of an appliance's `ApplianceConfig`."""
    return appliance_prefix(appliance_id) + "config"


def heartbeat_key(appliance_id: str, member: int | str = "") -> str:
    """Return the key of a member's `MemberReport`, or the prefix of all of them."""
    return f"{appliance_prefix(appliance_id)}members/{member}"


def fence_prefix(appliance_id: str, heartbeat_revision: int) -> str:
    """Return the prefix of the votes on deposing a primary whose heartbeat ended at this revision."""
    return f"{appliance_prefix(appliance_id)}fences/{heartbeat_revision}/"


def patroni_prefix(appliance_id: str) -> str:
    """Return the prefix of the keys that Patroni writes."""
    return f"{PATRONI_PREFIX}{appliance_id}/"
