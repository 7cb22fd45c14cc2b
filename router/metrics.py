"""Report each route's traffic to hostd, which includes it in its metrics.

HAProxy's counters are read only when hostd asks. They start from zero in each new process, and a backend that is reused
for another route keeps them. This module therefore adds the differences between readings to totals for each route.

Source: HAProxy 2.6 management manual, section 9.1.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Collection, Mapping
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import msgspec

from discovery.wire import histogram
from discovery.wire.errors import ServiceError
from discovery.wire.histogram import LatencyCounts
from hostd.types.stats import RouteStats
from router.haproxy import latency
from router.haproxy.process import Haproxy
from router.haproxy.runtime_api import RuntimeApi
from router.haproxy.stats import parse_stats
from router.routes import route_name
from router.types import UNKNOWN_OWNER, Route

log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 10.0
AVERAGE_RENEWAL_REQUESTS = 5 * 1024
"""The requests after which earlier ones weigh less than 1% in HAProxy's moving average over 1024 requests."""
LATENCY_ENTRIES_KEPT_MAX = 2000
"""A larger latency table is cleared after it has been read, so that routes cost time only while they have traffic."""
_STATUS_CLASSES = ("1xx", "2xx", "3xx", "4xx", "5xx", "other")
_COUNTERS = ("stot", "bin", "bout", "econ", "eresp", *(f"hrsp_{name}" for name in _STATUS_CLASSES))
_GAUGES = ("scur", "rtime", "iid")

Readings = dict[str, dict[str, int]]
"""Columns of `show stat`, by HAProxy's name for the backend."""


def app_name(service: str) -> str:
    """Return the app of a service that is named `APP-web` or `APP--NAME`. A system app's service has its name."""
    return service.partition("--")[0] if "--" in service else service.removesuffix("-web")


class RouteMetrics:
    """The traffic of each route through one router. `routes` is a live view of the current routes."""

    def __init__(self, haproxy: Haproxy, routes: Collection[Route]) -> None:
        self._haproxy = haproxy
        self._api = RuntimeApi(haproxy.settings)
        self._routes = routes
        self._lock = asyncio.Lock()
        self._has_reported = False
        self._totals: dict[str, Counter[str]] = {}
        self._latencies: dict[str, LatencyCounts] = {}
        """Both are by route ID."""
        # The remaining attributes describe the process `_pid`, and are keyed by its backend names.
        self._pid = 0
        self._route_ids: dict[str, str] = {}
        self._readings: Readings = {}
        self._inherited_requests: dict[str, int | None] = {}
        """The requests that a reused backend served for earlier routes, or `None` until it has been read."""
        self._latency_table: dict[int, int] | None = {}
        """The last reading of the process's latency table, or `None` if it may have been cleared since."""
        haproxy.before_reload = self._save_counters

    @asynccontextmanager
    async def changing_backends(self) -> AsyncIterator[None]:
        """Enclose each call to `Haproxy.apply`, so that no reading is attributed to the wrong route."""
        async with self._lock:
            try:
                yield
            finally:
                self._note_assignments()
            if None in self._inherited_requests.values():
                with suppress(ServiceError):  # The next reading is then the starting point.
                    await self._read()

    def _note_assignments(self) -> None:
        if self._pid != self._haproxy.pid:
            self._pid, self._route_ids, self._readings, self._inherited_requests = self._haproxy.pid, {}, {}, {}
            self._latency_table = {}
        for name, backend in self._haproxy.running_backends().items():
            if self._route_ids.get(name, backend.route_id) != backend.route_id:
                self._inherited_requests[name] = None
            self._route_ids[name] = backend.route_id

    async def _save_counters(self) -> None:
        """Read a process that is about to be replaced, so that the traffic since the last report is not lost."""
        if self._has_reported:
            with suppress(ServiceError):
                await self._read()

    async def _read(self) -> None:
        """Read all backends, and add their traffic since the last reading to the totals. Raises `Unavailable`."""
        readings = parse_stats(await self._api.command("show stat -1 2 -1"), _COUNTERS + _GAUGES)
        await self._read_latencies({reading["iid"]: name for name, reading in readings.items()})
        self._totals = {route.id: self._totals.get(route.id, Counter()) for route in self._routes}
        for name in self._route_ids.keys() & readings.keys():
            reading, previous = readings[name], self._readings.get(name, {})
            if self._inherited_requests.get(name, 0) is None:
                self._inherited_requests[name] = reading["stot"]
            elif (totals := self._totals.get(self._route_ids[name])) is not None:
                totals.update({column: reading[column] - previous.get(column, 0) for column in _COUNTERS})
            self._readings[name] = reading

    async def _read_latencies(self, backend_names: Mapping[int, str]) -> None:
        show = f"show table {latency.TABLE}"
        table = latency.parse_table(await self._api.command(show))
        earlier = table if self._latency_table is None else self._latency_table
        self._latency_table = table
        try:
            if len(table) > LATENCY_ENTRIES_KEPT_MAX:
                # This loses the responses since the reading. Entries that open streams still track keep their counts.
                self._latency_table = None
                remaining = await self._api.command(f"clear table {latency.TABLE};{show}")
                self._latency_table = latency.parse_table(remaining)
        finally:
            self._latencies = {route.id: self._latencies.get(route.id, ()) for route in self._routes}
            for backend_id, counts in latency.new_responses(earlier, table).items():
                name = backend_names.get(backend_id, "")
                route_id = self._route_ids.get(name, "")
                if route_id in self._latencies and self._inherited_requests.get(name, 0) is not None:
                    self._latencies[route_id] = histogram.add((self._latencies[route_id], counts))

    async def report(self) -> list[RouteStats]:
        """Return the traffic of each HTTP and TCP route. Raises `Unavailable` if HAProxy does not respond."""
        async with self._lock:
            await self._read()
            self._has_reported = True
            names = {backend.route_id: name for name, backend in self._haproxy.running_backends().items()}
            routes = (route for route in self._routes if route.id in names and route.owner != UNKNOWN_OWNER)
            return [self._stats(route, names[route.id]) for route in routes]

    def _stats(self, route: Route, backend_name: str) -> RouteStats:
        totals, reading = self._totals.get(route.id, Counter()), Counter(self._readings.get(backend_name))
        inherited_requests = self._inherited_requests.get(backend_name) or 0
        requests_needed = AVERAGE_RENEWAL_REQUESTS if inherited_requests else 1
        has_average = route.kind == "http" and reading["stot"] - inherited_requests >= requests_needed
        return RouteStats(
            app=app_name(route.service),
            app_id=route.owner,
            route_id=route.id,
            route=route_name(route),
            request_count=totals["stot"],
            active_count=reading["scur"],
            response_counts={name: totals[f"hrsp_{name}"] for name in _STATUS_CLASSES if route.kind == "http"},
            error_counts={"connect": totals["econ"], "response": totals["eresp"]},
            received_bytes=totals["bin"],
            sent_bytes=totals["bout"],
            response_time_s=reading["rtime"] / 1000 if has_average else None,
            latency_counts=self._latencies.get(route.id, ()),
        )

    async def serve(self, socket: Path) -> None:
        """Send `report` as JSON to each client of a Unix socket that only this user can use, until cancelled."""
        async with await asyncio.start_unix_server(self._reply, socket, start_serving=False) as server:
            socket.chmod(0o600)
            await server.serve_forever()

    async def _reply(self, _: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            async with asyncio.timeout(REPLY_TIMEOUT_S):
                writer.write(msgspec.json.encode(await self.report()))
                await writer.drain()
        except (OSError, ServiceError) as error:
            log.warning("failed to report the routes' traffic: %s", str(error) or "timed out")
        finally:
            writer.close()
