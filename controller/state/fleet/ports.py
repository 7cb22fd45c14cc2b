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

The operator's `ExtraPorts` follow the same rules, and are used once `APP_PORTS` is full.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections import Counter, defaultdict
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
from hostd.tables import EXTRA_APP_PORTS
from hostd.types.jobs import JobSpec
from hostd.types.network import APP_PORTS, EXTENSION_PORTS, ExtraPorts, Port
from router.routes import Routes, backend_ports, request_backend_ports
from router.tables import LAST_ADDED

log = logging.getLogger(__name__)

PORTS_PER_BLOCK = 2
OLD_PORTS_PER_BLOCK = 8
"""The size of the blocks that were reserved before cluster version 2, which apps still hold."""
APP_PORTS_MAX = 1024
"""An app's limit. It is above the budget at admission, because blocks are released only some minutes after use."""
SMALL_APP_PORTS_MAX = 128
"""The limit once three quarters of the ports are taken, so that a few large apps cannot take the rest."""


def port_count(ports: Iterable[Port], host_job_count: int) -> int:
    """Return the number of automatic ports that a process type needs for this many jobs on one host."""
    # Reserve ports for one extra job, because a host may not yet have freed those of a job that just ended.
    return sum(not port.number for port in ports) * (host_job_count + 1)


def _numbers(item: PortReservation) -> range:
    return range(item.first, item.last + 1)


def _size(blocks: Iterable[PortReservation]) -> int:
    return sum(len(_numbers(block)) for block in blocks)


def _possible_numbers(first: int) -> range:
    """Return the ports that an unreadable reservation may hold."""
    is_aligned = first % OLD_PORTS_PER_BLOCK == 0
    return range(first, first + (OLD_PORTS_PER_BLOCK if is_aligned else PORTS_PER_BLOCK))


def _all_blocks(extra_ports: range) -> list[range]:
    """Return all blocks in order of preference. Each starts at a multiple of its size."""
    return [
        range(first, first + PORTS_PER_BLOCK)
        for ports in (APP_PORTS, extra_ports)
        for first in range(ports.start, ports.stop - PORTS_PER_BLOCK + 1)
        if first % PORTS_PER_BLOCK == 0
    ]


async def extend_app_ports(store: Store, extra: ExtraPorts) -> None:
    """Add a range to the ports of apps. Raises `Conflict` if it has a routed or fixed port, or omits added ones."""

    async def extend(transaction: Transaction) -> None:
        old = await transaction.get(EXTRA_APP_PORTS)
        if old and (extra.first > old.first or extra.last < old.last):
            raise Conflict(f"apps already have ports {old.first} to {old.last}", hint="the new range must include them")
        await transaction.exists(LAST_ADDED)  # A concurrent new route repeats this transaction.
        reservations = (await tables.PORT_RESERVATIONS.list(store)).complete().values()
        used_ports = {route.port for route in await Routes(store).claims()}
        used_ports |= {item.first for item in reservations if not item.type}
        if conflicts := used_ports.intersection(extra.numbers):
            message = f"port {min(conflicts)} is the port of a route, or an app's fixed port"
            raise Conflict(message, hint="leave it out with --first or --last")
        await transaction.put(EXTRA_APP_PORTS, "", extra)

    await transact(store, extend)


def is_last_eighth(free_count: int, total_count: int) -> bool:
    """Return whether so little of a range is free that `check_team_share` can refuse."""
    return free_count <= total_count // 8


def check_team_share(subject: str, *, held_count: int, free_count: int, total_count: int, hint: str) -> None:
    """Raise `BudgetExceeded` if a team that holds over half of a range of ports asks for its last eighth."""
    if is_last_eighth(free_count, total_count) and held_count > total_count // 2:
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
        self._release_candidates: dict[int, PortReservation] = {}
        self._blocks_by_app: defaultdict[str, list[PortReservation]] = defaultdict(list)
        self._extra_ports = range(0)
        self._free_starts: list[int] = []
        """The first ports of the free blocks, with the preferred one last."""
        self._is_loaded = False

    @property
    def total_count(self) -> int:
        """The number of automatic ports."""
        return len(APP_PORTS) + len(self._extra_ports)

    @property
    def free_count(self) -> int:
        """The number of ports in free blocks."""
        return len(self._free_starts) * PORTS_PER_BLOCK if self._is_loaded else self.total_count

    @property
    def is_scarce(self) -> bool:
        """Whether sleeping apps must give up their ports. Until then, a wake needs no reservation."""
        return self.free_count < self.total_count // 2

    async def refresh(self) -> None:
        """Read the reservations, unless they are cached and the extra ports are unchanged. Raises `Unavailable`."""
        async with self._lock:
            await self._refresh()

    async def assign(self, spec: JobSpec, host_job_count: int) -> JobSpec:
        """Return the spec with its automatic ports confined to the blocks of its process type.

        `host_job_count` is the number of jobs of that type on the target host, including this one.

        Raises:
            Conflict: another app has reserved a fixed port, or the app can get no further block.
            Unavailable: the store cannot be written.
        """
        app_id, type = spec.labels["app"], spec.labels["type"]
        async with self._lock:
            if not self._is_loaded:
                await self._refresh()
            for port in spec.ports:
                if port.number:
                    await self._reserve_fixed(app_id, port.number)
            while _size(blocks := self._blocks(app_id, type)) < port_count(spec.ports, host_job_count):
                await self._reserve_block(app_id, type)
            for block in blocks:  # The routers' replies may predate this job.
                self._release_candidates.pop(block.first, None)
        # Prefer the newest blocks, because an earlier job that is still starting can use only the older ones.
        ranges = tuple((block.first, block.last) for block in reversed(blocks))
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
        for item in list(self._release_candidates.values()) if replies.keys() >= set(node_addresses) else ():
            async with self._lock:  # Jobs can start between two releases.
                is_routed = not routed_ports.isdisjoint(_numbers(item))
                if item.first in self._release_candidates and is_unused(item) and not is_routed:
                    await self._release(item, needs_purged_app=item.app_id not in app_ids)
        async with self._lock:
            await self._load()
            self._release_candidates = {first: item for first, item in self._cache.items() if is_unused(item)}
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
        self._blocks_by_app[item.app_id] = [block for block in self._blocks_by_app[item.app_id] if block != item]
        with suppress(RecordUnreadable):
            if await transact(self._store, release):
                log.info("released ports %d to %d of app %s", item.first, item.last, item.app_id)

    def _blocks(self, app_id: str, type: str) -> list[PortReservation]:
        return [block for block in self._blocks_by_app.get(app_id, ()) if block.type == type]

    async def _reserve_fixed(self, app_id: str, number: int) -> None:
        extra = await EXTRA_APP_PORTS.get(self._store) if number in EXTENSION_PORTS else None
        if extra and number in extra.numbers:
            message = f"ports {extra.first} to {extra.last} are assigned automatically"
            raise Conflict(message, hint=f"replace port {number} with another port, or with port 0 and a route")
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
        await self._refresh()
        free_count, total_count = self.free_count, self.total_count
        if not free_count:
            raise Conflict(
                f"all {total_count} app ports are reserved{await self._largest_holder()}",
                hint="run `hostd router extend-ports`, or scale unused apps to 0; their ports are released once every "
                "node is up or removed (hostd nodes)",
            )
        held_count = _size(self._blocks_by_app.get(app_id, ()))
        if held_count >= (APP_PORTS_MAX if free_count > total_count // 4 else SMALL_APP_PORTS_MAX):
            raise BudgetExceeded(
                f"the app holds {held_count} ports, and gets no more of the {free_count} that are free",
                hint="scale a process type to 0; its ports are released after two minutes, if every node is up",
            )
        if is_last_eighth(free_count, total_count):  # Counting a team's ports takes a pass over all apps.
            check_team_share(
                "ports",
                held_count=self._team_port_count(app_id),
                free_count=free_count,
                total_count=total_count,
                hint="scale unused apps to 0; their ports are released after two minutes, if every node is up",
            )
        first = self._free_starts[-1]
        await self._reserve(PortReservation(first=first, last=first + PORTS_PER_BLOCK - 1, app_id=app_id, type=type))

    def _team_port_count(self, app_id: str) -> int:
        app = self._apps.get(app_id)
        if app is None or not app.team_id:
            return 0
        return sum(
            _size(self._blocks_by_app.get(id, ())) for id, other in self._apps.items() if other.team_id == app.team_id
        )

    async def _largest_holder(self) -> str:
        counts = Counter({app_id: _size(blocks) for app_id, blocks in self._blocks_by_app.items()})
        for app_id, count in counts.most_common(1):
            app = None
            with suppress(RecordUnreadable):
                app = await tables.APPS.get(self._store, app_id)
            return f"; app {app.name if app else app_id} holds the most, {count}"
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
            if new.type:
                self._blocks_by_app[new.app_id].append(new)
                self._free_starts.pop()
        else:
            await self._load()

    async def _refresh(self) -> None:
        if not self._is_loaded or await self._read_extra_ports() != self._extra_ports:
            await self._load()

    async def _read_extra_ports(self) -> range:
        """Return the ports beyond `APP_PORTS`. They stay as they were if their record is unreadable."""
        with suppress(RecordUnreadable):
            extra = await EXTRA_APP_PORTS.get(self._store)
            return extra.numbers if extra else range(0)
        return self._extra_ports

    async def _load(self) -> None:
        extra_ports = await self._read_extra_ports()
        listing = await tables.PORT_RESERVATIONS.list(self._store)
        self._cache = {int(name): item for name, item in listing.readable.items() if name.isdecimal()}
        self._unreadable = listing.unreadable
        self._blocks_by_app.clear()
        taken = {number for name in self._unreadable if name.isdecimal() for number in _possible_numbers(int(name))}
        for first, item in self._cache.items():
            taken.update([first], _numbers(item)[:OLD_PORTS_PER_BLOCK])
            if item.type:
                self._blocks_by_app[item.app_id].append(item)
        self._free_starts = [block.start for block in reversed(_all_blocks(extra_ports)) if taken.isdisjoint(block)]
        self._extra_ports, self._is_loaded = extra_ports, True
