"""Tell clients when to read the cluster's state again.

A notice carries no data, so a client learns the details only through endpoints that check its permissions. All clients
of a controller share one set of watches, which exists only while there is a client.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import aclosing, suppress

from controller.resources.store_keys import APPLIANCE_DATA_PREFIX
from controller.scheduler.hosts import HostTracker
from controller.state import keyspace
from controller.types import ChangeNotice
from discovery.client import Store
from discovery.kit.notifier import ChangeNotifier
from discovery.wire import clock
from discovery.wire.errors import ServiceError
from hostd.types import NODES_PREFIX, PROBLEMS_PREFIX, SAMPLE_INTERVAL_S
from router.client import LOAD_PREFIX, POLICIES_PREFIX

log = logging.getLogger(__name__)

NOTICE_INTERVAL_S = 0.5
"""Changes within this time after a notice are merged into the next one."""
TOPIC_INTERVALS_S = {"sample": SAMPLE_INTERVAL_S, "usage": 6 * SAMPLE_INTERVAL_S}
_IDLE_WAIT_S = 3600.0
_WATCHED_PREFIXES = (keyspace.ROOT_PREFIX, "/router/", PROBLEMS_PREFIX, NODES_PREFIX, APPLIANCE_DATA_PREFIX)
_IGNORED_PREFIXES = (
    LOAD_PREFIX,
    keyspace.ARTIFACTS_PREFIX,
    keyspace.APP_NAMES_PREFIX,
    keyspace.DEPLOYMENT_EVENTS_PREFIX,
    # Reading can write these records, so announcing them would make clients read in a loop.
    keyspace.AUDIT_PREFIX,
    keyspace.ROOT_PREFIX + "signin/",
)
_PER_APP_PREFIXES = (
    keyspace.DESIRED_PREFIX,
    keyspace.EVENTS_PREFIX,
    keyspace.RELEASES_PREFIX,
    keyspace.RELEASE_NUMBERS_PREFIX,
    keyspace.OUTCOMES_PREFIX,
    keyspace.DEPLOYMENT_LOCKS_PREFIX,
    keyspace.WEBHOOK_OUTPUTS_PREFIX,
    POLICIES_PREFIX,
)
"""Records whose key or value contains the ID of each app that they concern. Any other record may concern all apps."""


class ChangeFeed:
    """Announces changes of stored records, jobs and nodes."""

    def __init__(self, store: Store, hosts: HostTracker) -> None:
        self._store = store
        self._hosts = hosts
        self._app_ids: dict[asyncio.Event, str] = {}
        self._subscriptions = ChangeNotifier()

    async def notices(self, app_id: str) -> AsyncIterator[ChangeNotice]:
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

    async def run(self) -> None:
        """Watch for changes whenever there are clients, until cancelled."""
        while True:
            if not await self._subscriptions.wait_until(lambda: bool(self._app_ids), _IDLE_WAIT_S):
                continue
            async with asyncio.TaskGroup() as group:
                tasks = [group.create_task(self._watch_store(prefix)) for prefix in _WATCHED_PREFIXES]
                tasks.append(group.create_task(self._watch_hosts()))
                while self._app_ids:
                    await self._subscriptions.wait_until(lambda: not self._app_ids, _IDLE_WAIT_S)
                for task in tasks:
                    task.cancel()

    def _announce(self, subject: str | None = None) -> None:
        """Wake the clients whose app ID occurs in `subject`, or all clients."""
        for changed, app_id in self._app_ids.items():
            if subject is None or app_id in subject:
                changed.set()

    async def _watch_store(self, prefix: str) -> None:
        while True:
            try:
                revision = (await self._store.range(keyspace.LEADER_KEY)).revision
                async with aclosing(self._store.watch(prefix, from_revision=revision + 1)) as changes:
                    async for change in changes:  # The first has no key, and covers the time before the watch.
                        if change.key.startswith(_PER_APP_PREFIXES):
                            self._announce(change.key + (change.value or b"").decode(errors="replace"))
                        elif not change.key.startswith(_IGNORED_PREFIXES):
                            self._announce()
            except ServiceError as error:
                log.warning("failed to watch %s for changes: %s", prefix, error.message)
                await asyncio.sleep(5)

    async def _watch_hosts(self) -> None:
        known_jobs: set[tuple[str, str, object]] = set()
        known_hosts: object = None
        while True:
            version = self._hosts.notifier.version
            jobs: set[tuple[str, str, object]] = {
                (job.group.app_id, job.id, job.state) for job in self._hosts.fleet.jobs.values()
            }
            hosts = {id: (host.is_current, host.conditions) for id, host in self._hosts.by_id.items()}
            if hosts != known_hosts:
                self._announce()
            elif jobs != known_jobs:
                self._announce(" ".join({app_id for app_id, _, _ in jobs ^ known_jobs}))
            known_jobs, known_hosts = jobs, hosts
            await asyncio.sleep(NOTICE_INTERVAL_S / 2)
            await self._hosts.notifier.wait(version, _IDLE_WAIT_S)
