"""Check what a cluster still lacks for production. The number of reads does not depend on the number of apps."""

from __future__ import annotations

from controller import tables
from controller.model.cluster import KitReadiness, ProductionReadiness
from controller.state.dashboard import DASHBOARD
from controller.state.domains import has_public_certificate, is_own_domain
from discovery.client import Store
from router.settings import read_acme_settings, read_settings


async def production_readiness(store: Store) -> ProductionReadiness:
    """Return the state of each step. Raises `Unavailable` or `RecordUnreadable`."""
    settings = await read_settings(store)
    dashboard_name = settings.dashboard_domain or f"{DASHBOARD}.{settings.domain}"
    return ProductionReadiness(
        has_domain=is_own_domain(settings.domain) or is_own_domain(settings.dashboard_domain),
        is_acme_enabled=bool((await read_acme_settings(store)).cas),
        has_https=await has_public_certificate(store, dashboard_name, None),
        recovery_kit=await _kit_readiness(store),
        has_alert_channel=bool((await tables.ALERT_CHANNELS.list(store)).readable),
    )


async def _kit_readiness(store: Store) -> KitReadiness:
    kit = await tables.RECOVERY_KIT.get(store)
    if kit and kit.is_verified:
        return "verified"
    if await store.get(tables.KIT_RISK_ACCEPTED.key()):
        return "waived"
    return "unverified" if kit else "missing"
