"""Keep the routers' alias domains current as nodes and their addresses change."""

from __future__ import annotations

from msgspec.structs import replace

from controller.state.domains import with_aliases
from discovery.client import Store
from discovery.kit.informer import Informers
from discovery.kit.supervisor import Supervisor
from hostd.tables import NODES
from router.settings import update_settings
from router.tables import SETTINGS
from router.types import EdgeSettings


class AliasDomains:
    """Keep the routers' alias domains in step with the nodes. This also stores the initial domain, if there is none."""

    def __init__(self, store: Store, initial_domain: str) -> None:
        self._store = store
        self._initial_domain = initial_domain

    def start(self, supervisor: Supervisor, informers: Informers) -> None:
        """Reconcile after every change."""
        loop = supervisor.loop("alias domains", self._reconcile)
        informers.of(NODES).subscribe(loop.wake)
        informers.of(SETTINGS).subscribe(loop.wake)

    async def _reconcile(self) -> None:
        nodes = await NODES.list(self._store)

        def change(old: EdgeSettings) -> EdgeSettings:
            domain = old.domain or self._initial_domain
            new = with_aliases(replace(old, domain=domain), nodes.readable.values()) if domain else old
            if nodes.unreadable:  # Any of the old aliases may be that node's.
                return replace(new, alias_domains=tuple(dict.fromkeys((*old.alias_domains, *new.alias_domains))))
            return new

        await update_settings(self._store, change)
