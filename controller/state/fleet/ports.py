"""Reserve host ports for one app across the whole cluster, so that a stale address never reaches another app.

A router knows a backend only as `HOST_IP:PORT`, and it keeps its table while it cannot reach the store. The invariant
is that every port in any router's table belongs to the same app on every host:

- A process type gets blocks of `APP_PORTS` before its first job starts, and hostd picks its ports only from them. A
  fixed port is reserved for the app that first uses it, for both TCP and UDP.
- Reservations are in the store, so they survive a reboot, a rebuilt node and a reused IP address.
- A reservation ends only after the router of every node has confirmed that its table no longer has the port. A node
  that is down delays this until it returns or is removed. A block must first belong to a process type without jobs, and
  a fixed port to a purged app.
- The ports of an unreadable reservation stay taken.
"""

from __future__ import annotations

import asyncio
import logging
import math
import secrets
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress

import msgspec

from controller import tables
from controller.model.apps import App, PortReservation
from controller.model.errors import BudgetExceeded
from discovery.client import Store
from discovery.errors import RecordUnreadable
from discovery.kit.table import Transaction, transact
from discovery.wire.errors import Conflict
from hostd.types import APP_PORTS, JobSpec, Port
from router.routes import backend_ports, request_backend_ports

log = logging.getLogger(__name__)

PORTS_PER_BLOCK = 8
APP_BLOCKS_MAX = 128
"""An app's limit. It is above the budget at admission, because blocks are released only some minutes after use."""
SMALL_APP_BLOCKS_MAX = 16
"""The limit once three quarters of the blocks are taken, so that a few large apps cannot take the rest."""


def block_count(ports: Iterable[Port], host_job_count: int) -> int:
    """Return the number of blocks that a process type needs for this many jobs on one host."""
    # Reserve ports for one extra job, because a host may not yet have freed those of a job that just ended.
    return math.ceil(sum(not port.number for port in ports) * (host_job_count + 1) / PORTS_PER_BLOCK)


def check_team_share(subject: str, *, held_count: int, free_count: int, total_count: int, hint: str) -> None:
    """Raise `BudgetExceeded` if a team that holds over half of a range of ports asks for its last eighth."""
    if free_count <= total_count // 8 and held_count > total_count // 2:
        message = f"the app's team holds most of the cluster's {subject}, and the last eighth is kept for others"
        raise BudgetExceeded(message, hint=hint)


class PortReservations:
    """The cluster's port reservations, which the controller leader manages. `apps` is its cache of the apps."""

    def __init__(self, store: Store, apps: Mapping[str, App] | None = None) -> None:
        self._store = store
        self._apps = {} if apps is None else apps
        self._cache: dict[int, PortReservation] = {}
        self._unreadable: dict[str, RecordUnreadable] = {}
        self._lock = asyncio.Lock()
        self._request_id = ""
        self._release_candidates: list[PortReservation] = []

    async def assign(self, spec: JobSpec, host_job_count: int) -> JobSpec:
        """Return the spec with its automatic ports confined to the blocks of its process type.

        `host_job_count` is the number of jobs of that type on the target host, including this one.

        Raises:
            Conflict: another app has reserved a fixed port, or the app can get no further block.
            Unavailable: the store cannot be written.
        """
        app_id, type = spec.labels["app"], spec.labels["type"]
        async with self._lock:
            if not self._cache:
                await self._load()
            for port in spec.ports:
                if port.number:
                    await self._reserve_fixed(app_id, port.number)
            # The routers' replies may predate this job.
            self._release_candidates = [
                item for item in self._release_candidates if (item.app_id, item.type) != (app_id, type)
            ]
            while len(blocks := self._blocks(app_id, type)) < block_count(spec.ports, host_job_count):
                await self._reserve_block(app_id, type)
        ranges = tuple((block.first, block.last) for block in blocks)
        ports = tuple(port if port.number else msgspec.structs.replace(port, ranges=ranges) for port in spec.ports)
        return msgspec.structs.replace(spec, ports=ports)

    async def release_unused(
        self,
        app_ids: Container[str],
        node_addresses: Collection[str],
        is_idle: Callable[[str, str], bool] = lambda app_id, type: False,
    ) -> bool:
        """Free what no router uses: the ports of apps other than `app_ids`, and the blocks of idle process types.

        One call queries the routers, and the next one reads their replies. Return whether another call is needed.
        """

        def is_unused(item: PortReservation) -> bool:
            return item.app_id not in app_ids or bool(item.type and is_idle(item.app_id, item.type))

        replies = await backend_ports(self._store, self._request_id) if self._release_candidates else {}
        routed_ports = frozenset[int]().union(*replies.values())
        for item in list(self._release_candidates) if replies.keys() >= set(node_addresses) else ():
            async with self._lock:  # Jobs can start between two releases.
                is_routed = not routed_ports.isdisjoint(range(item.first, item.last + 1))
                if item in self._release_candidates and is_unused(item) and not is_routed:
                    await self._release(item, needs_purged_app=item.app_id not in app_ids)
        async with self._lock:
            await self._load()
            self._release_candidates = list(filter(is_unused, self._cache.values()))
            if self._release_candidates:
                self._request_id = secrets.token_hex(8)
                await request_backend_ports(self._store, self._request_id)
            return bool(self._release_candidates)

    async def _release(self, item: PortReservation, *, needs_purged_app: bool) -> None:
        async def release(transaction: Transaction) -> bool:
            for table in (tables.APPS, tables.TRASH) if needs_purged_app else ():
                if await transaction.exists(table, item.app_id):
                    return False
            if await transaction.get(tables.PORT_RESERVATIONS, str(item.first)) != item:
                return False
            transaction.delete(tables.PORT_RESERVATIONS, str(item.first))
            return True

        self._cache.pop(item.first, None)  # If the outcome is unknown, no job may get these ports.
        with suppress(RecordUnreadable):
            if await transact(self._store, release):
                log.info("released ports %d to %d of app %s", item.first, item.last, item.app_id)

    def _blocks(self, app_id: str, type: str) -> list[PortReservation]:
        return [
            reservation
            for reservation in self._cache.values()
            if (reservation.app_id, reservation.type) == (app_id, type)
        ]

    async def _reserve_fixed(self, app_id: str, number: int) -> None:
        while number not in self._cache:
            await self._reserve(PortReservation(first=number, last=number, app_id=app_id))
            if error := self._unreadable.get(str(number)):
                raise error.with_traceback(None)
        if self._cache[number].app_id != app_id:
            raise Conflict(
                f"port {number} is reserved for another app",
                hint="use another port, or port 0 with a route; a deleted app's ports are free after two minutes",
            )

    async def _reserve_block(self, app_id: str, type: str) -> None:
        starts = range(APP_PORTS.start, APP_PORTS.stop - PORTS_PER_BLOCK + 1, PORTS_PER_BLOCK)
        free_starts = [first for first in starts if first not in self._cache and str(first) not in self._unreadable]
        counts = Counter(item.app_id for item in self._cache.values() if item.type)
        if not free_starts:
            raise Conflict(
                f"all app ports ({APP_PORTS[0]} to {APP_PORTS[-1]}) are reserved{await self._largest_holder(counts)}",
                hint="scale unused apps to 0; their ports are released once every node is up or removed (hostd nodes)",
            )
        if counts[app_id] >= (APP_BLOCKS_MAX if len(free_starts) > len(starts) // 4 else SMALL_APP_BLOCKS_MAX):
            raise BudgetExceeded(
                f"the app holds {counts[app_id] * PORTS_PER_BLOCK} ports, and gets no more of the "
                f"{len(free_starts) * PORTS_PER_BLOCK} that are free",
                hint="scale a process type to 0; its ports are released after two minutes, if every node is up",
            )
        check_team_share(
            "ports",
            held_count=self._team_block_count(app_id, counts),
            free_count=len(free_starts),
            total_count=len(starts),
            hint="scale unused apps to 0; their ports are released after two minutes, if every node is up",
        )
        first = min(free_starts)
        await self._reserve(PortReservation(first=first, last=first + PORTS_PER_BLOCK - 1, app_id=app_id, type=type))

    def _team_block_count(self, app_id: str, block_counts: Counter[str]) -> int:
        team_ids = {id: self._apps[id].team_id for id in (app_id, *block_counts) if id in self._apps}
        own_team_id = team_ids.get(app_id)
        return sum(block_counts[id] for id, team_id in team_ids.items() if team_id and team_id == own_team_id)

    async def _largest_holder(self, block_counts: Counter[str]) -> str:
        for app_id, count in block_counts.most_common(1):
            app = None
            with suppress(RecordUnreadable):
                app = await tables.APPS.get(self._store, app_id)
            return f"; app {app.name if app else app_id} holds the most, {count * PORTS_PER_BLOCK}"
        return ""

    async def _reserve(self, new: PortReservation) -> None:
        """Store a reservation. If its ports are taken, the cache was out of date and is reloaded instead."""
        name = str(new.first)

        async def create(transaction: Transaction) -> bool:
            is_taken = await transaction.exists(tables.PORT_RESERVATIONS, name)
            return not is_taken and await transaction.put(tables.PORT_RESERVATIONS, name, new)

        if await transact(self._store, create):
            self._cache[new.first] = new
            self._unreadable.pop(name, None)
        else:
            await self._load()

    async def _load(self) -> None:
        listing = await tables.PORT_RESERVATIONS.list(self._store)
        self._cache = {int(name): item for name, item in listing.readable.items() if name.isdecimal()}
        self._unreadable = listing.unreadable
