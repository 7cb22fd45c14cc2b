"""Tell clients when to read the cluster's state again.

A notice carries no data, so a client learns the details only through endpoints that check its permissions. All clients
of a controller share one set of watches, which exists only while there is a client.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial

from controller import tables
from controller.model.events import ChangeNotice
from controller.state.fleet.hosts import HostTracker
from discovery import clock
from discovery.client import Store
from discovery.kit.notifier import Subscribers
from discovery.kit.supervisor import Supervisor
from discovery.kit.table import Owner
from hostd.tables import CONTROLLER_LEADER, NODES, PROBLEMS
from hostd.types.stats import SAMPLE_INTERVAL_S
from router.tables import LOAD_REPORTS

NOTICE_INTERVAL_S = 0.5
"""Changes within this time after a notice are merged into the next one."""
TOPIC_INTERVALS_S = {"sample": SAMPLE_INTERVAL_S, "usage": 6 * SAMPLE_INTERVAL_S}
_WATCHED_PREFIXES = ("/controller/", "/router/", PROBLEMS.prefix, NODES.prefix, tables.APPLIANCE_CONFIGS.prefix)
_IGNORED_PREFIXES = (
    *(table.prefix for table in (LOAD_REPORTS, tables.ARTIFACTS, tables.APP_NAMES, tables.DEPLOYMENT_EVENTS)),
    # Reading can write these records, so announcing them would make clients read in a loop.
    "/controller/audit/",
    "/controller/signin/",
)
_PER_APP_PREFIXES = (
    *(table.prefix for table in tables.CATALOG if table.owner is Owner.APP),
    *(table.prefix for table in (tables.DEPLOYMENTS, tables.EVENTS, tables.CURRENT_PROBLEMS, tables.ALERTS)),
    "/controller/changes/",
)
"""Records whose key or value contains the ID of each app that they concern. Any other record may concern all apps."""


class ChangeFeed:
    """Announces changes of stored records, jobs and nodes."""

    def __init__(self, store: Store, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._app_ids: dict[asyncio.Event, str] = {}
        self._subscriptions = Subscribers[[]]()

    async def notices(self, app_id: str) -> AsyncGenerator[ChangeNotice, None]:
        """Yield a notice at once, and after changes that may concern the app. An empty ID selects all changes."""
        changed = asyncio.Event()
        changed.set()
        self._app_ids[changed] = app_id
        self._subscriptions.notify()
        due_s = {topic: clock.monotonic_s() + interval_s for topic, interval_s in TOPIC_INTERVALS_S.items()}
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(min(due_s.values()) - clock.monotonic_s()):
                        await changed.wait()
                if changed.is_set():
                    changed.clear()
                    yield ChangeNotice(topic="state")
                for topic, interval_s in TOPIC_INTERVALS_S.items():
                    if clock.monotonic_s() >= due_s[topic]:
                        due_s[topic] = (clock.monotonic_s() // interval_s + 1) * interval_s
                        yield ChangeNotice(topic=topic)
                await asyncio.sleep(NOTICE_INTERVAL_S)
        finally:
            del self._app_ids[changed]
            self._subscriptions.notify()

    def start(self, supervisor: Supervisor) -> None:
        """Watch for changes whenever there are clients."""
        watches: list[asyncio.Task[None]] = []

        def clients_changed() -> None:
            if self._app_ids and not watches:
                for prefix in _WATCHED_PREFIXES:
                    watches.append(supervisor.start("change feed", partial(self._watch, prefix), key=prefix))
            while watches and not self._app_ids:
                watches.pop().cancel()

        self._subscriptions.add(supervisor, clients_changed)
        self._hosts.subscribe_apps(supervisor, self._announce)
        self._hosts.subscribe_hosts(supervisor, lambda _: self._announce())

    def _announce(self, subject: str | None = None) -> None:
        """Wake the clients whose app ID occurs in `subject`, or all clients."""
        for changed, app_id in self._app_ids.items():
            if subject is None or app_id in subject:
                changed.set()

    async def _watch(self, prefix: str) -> None:
        revision = (await self._store.range(CONTROLLER_LEADER.key())).revision
        async with aclosing(self._store.watch(prefix, from_revision=revision + 1)) as changes:
            async for change in changes:  # The first has no key, and covers the time before the watch.
                if change.key.startswith(_PER_APP_PREFIXES):
                    self._announce(change.key + (change.value or b"").decode(errors="replace"))
                elif not change.key.startswith(_IGNORED_PREFIXES):
                    self._announce()
