"""Reserve host ports for one app across the whole cluster, so that a stale address never reaches another app.

A router knows a backend only as `HOST_IP:PORT`, and it keeps its table while it cannot reach the store. The invariant
is that every port in any router's table belongs to the same app on every host:

- A process type gets blocks of `APP_PORTS` before its first job starts, and hostd picks its ports only from them. A
  fixed port is reserved for the app that first uses it, for both TCP and UDP.
- Reservations are in the store, so they survive a reboot, a rebuilt node and a reused IP address.
- A reservation ends only after its app is deleted and the router of every node has confirmed that its table no longer
  has the port. A node that is down delays this until it returns or is removed.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Collection, Container

import msgspec

from controller import tables
from controller.model.apps import PortReservation
from discovery.client import Store, compare_missing, compare_value
from discovery.types import Delete, Put
from discovery.wire.errors import Conflict
from hostd.types import APP_PORTS, JobSpec
from router.client import backend_ports, request_backend_ports

log = logging.getLogger(__name__)

RESERVATIONS_PREFIX = "/ports/"
"""Reservations by first port. Backups omit them because they describe the routers of this cluster only."""
PORTS_PER_BLOCK = 8


class PortReservations:
    """The cluster's port reservations, which the controller leader manages."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self._cache: dict[int, PortReservation] = {}
        self._lock = asyncio.Lock()
        self._request_id = ""
        self._release_candidates: list[PortReservation] = []

    async def assign(self, spec: JobSpec, host_job_count: int) -> JobSpec:
        """Return the spec with its automatic ports confined to the blocks of its process type.

        `host_job_count` is the number of jobs of that type on the target host, including this one.

        Raises:
            Conflict: another app has reserved a fixed port, or no block is free.
            Unavailable: the store cannot be written.
        """
        app_id, type = spec.labels["app"], spec.labels["type"]
        automatic_port_count = sum(not port.number for port in spec.ports)
        async with self._lock:
            if not self._cache:
                await self._load()
            for port in spec.ports:
                if port.number:
                    await self._reserve_fixed(app_id, port.number)
            # Reserve ports for one extra job, because a host may not yet have freed those of a job that just ended.
            while len(blocks := self._blocks(app_id, type)) * PORTS_PER_BLOCK < automatic_port_count * (
                host_job_count + 1
            ):
                await self._reserve_block(app_id, type)
        ranges = tuple((block.first, block.last) for block in blocks)
        ports = tuple(port if port.number else msgspec.structs.replace(port, ranges=ranges) for port in spec.ports)
        return msgspec.structs.replace(spec, ports=ports)

    async def release_unused(self, app_ids: Container[str], node_addresses: Collection[str]) -> None:
        """Free the reservations of apps other than `app_ids` that no router uses. Raises `Unavailable`.

        Call it periodically. One call queries the routers, and the next one reads their replies.
        """
        async with self._lock:
            if self._release_candidates:
                replies = await backend_ports(self._store, self._request_id)
                if replies.keys() >= set(node_addresses):
                    await self._release(app_ids, frozenset().union(*replies.values()))
            await self._load()
            self._release_candidates = [
                reservation for reservation in self._cache.values() if reservation.app_id not in app_ids
            ]
            if self._release_candidates:
                self._request_id = secrets.token_hex(8)
                await request_backend_ports(self._store, self._request_id)

    async def _release(self, app_ids: Container[str], in_use: frozenset[int]) -> None:
        for reservation in self._release_candidates:
            if reservation.app_id not in app_ids and in_use.isdisjoint(range(reservation.first, reservation.last + 1)):
                self._cache.pop(reservation.first, None)
                await self._store.txn(
                    [
                        compare_value(
                            tables.PORT_RESERVATIONS.key(str(reservation.first)), msgspec.json.encode(reservation)
                        )
                    ],
                    [Delete(tables.PORT_RESERVATIONS.key(str(reservation.first)))],
                )
                log.info(
                    "released ports %d to %d of deleted app %s", reservation.first, reservation.last, reservation.app_id
                )

    def _blocks(self, app_id: str, type: str) -> list[PortReservation]:
        return [
            reservation
            for reservation in self._cache.values()
            if (reservation.app_id, reservation.type) == (app_id, type)
        ]

    async def _reserve_fixed(self, app_id: str, number: int) -> None:
        while number not in self._cache:
            await self._reserve(PortReservation(first=number, last=number, app_id=app_id))
        if self._cache[number].app_id != app_id:
            raise Conflict(
                f"port {number} is reserved for another app",
                hint="use another port, or port 0 with a route; a deleted app's ports are free after two minutes",
            )

    async def _reserve_block(self, app_id: str, type: str) -> None:
        starts = range(APP_PORTS.start, APP_PORTS.stop - PORTS_PER_BLOCK + 1, PORTS_PER_BLOCK)
        first = next((first for first in starts if first not in self._cache), None)
        if first is None:
            raise Conflict(
                f"all app ports ({APP_PORTS[0]} to {APP_PORTS[-1]}) are reserved",
                hint="delete unused apps; their ports are released once every node is up or removed (hostd nodes)",
            )
        await self._reserve(PortReservation(first=first, last=first + PORTS_PER_BLOCK - 1, app_id=app_id, type=type))

    async def _reserve(self, new: PortReservation) -> None:
        """Store a reservation. If its ports are taken, the cache was out of date and is reloaded instead."""
        if (
            await self._store.txn(
                [compare_missing(tables.PORT_RESERVATIONS.key(str(new.first)))],
                [Put(tables.PORT_RESERVATIONS.key(str(new.first)), msgspec.json.encode(new))],
            )
        ).succeeded:
            self._cache[new.first] = new
        else:
            await self._load()

    async def _load(self) -> None:
        stored = (
            msgspec.json.decode(item.value, type=PortReservation)
            for item in (await self._store.range(RESERVATIONS_PREFIX)).items
        )
        self._cache = {reservation.first: reservation for reservation in stored}
